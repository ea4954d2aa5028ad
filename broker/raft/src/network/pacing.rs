//! Sends entries in batches to a spare follower: one whose answers come after the commit (docs/adr/0077-spare-followers.md).
//!
//! A request costs two messages, an fsync and several wake-ups, however many entries it has. So the stream to such a follower pauses
//! after each request. Invariant: the pause ends when a commit is late, so it delays none by more than two round trips of that follower.

use std::sync::Arc;
use std::time::Duration;

use covey_supervise::sleep_period;
use futures::stream::unfold;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::super::backlog::{LogProgress, Tail};
use super::super::leadership::Transfer;
use super::super::raft::{Append, LeaderId};

/// Mean length of a pause. The pauses of all groups end together, so their batches share a write and an fsync.
const PAUSE: Duration = Duration::from_millis(50);
/// Entries after which a leader sends a batch to a follower that its commits do not need. A healthy follower can lack that many.
pub const BATCH_ENTRIES: u64 = 48;
/// Bytes of entries that do the same, so that a batch holds up other groups only briefly.
const BATCH_BYTES: u64 = 128 << 10;
/// Round trips of the spare follower after which a commit is late.
const LATE_ROUND_TRIPS: u32 = 2;

/// Paces one stream of append requests.
pub(super) struct Pacer {
    log: Arc<LogProgress>,
    transfer: watch::Receiver<Option<Transfer>>,
    /// True if the leader had already committed the entries that this follower acknowledged last.
    is_spare: watch::Sender<bool>,
    timing: Mutex<Timing>,
}

#[derive(Debug, Default)]
struct Timing {
    /// Last index of the request that is being timed, and when it was sent.
    timed: Option<(u64, Instant)>,
    /// Time that the last such request has taken.
    round_trip: Duration,
}

impl Pacer {
    /// `transfer` has the last transfer of the group's leadership.
    pub(super) fn new(log: Arc<LogProgress>, transfer: watch::Receiver<Option<Transfer>>) -> Arc<Self> {
        Arc::new(Self { log, transfer, is_spare: watch::Sender::new(false), timing: Mutex::default() })
    }

    /// Returns the requests with pauses between them. openraft reads the log when it is polled, so a request after a pause has all
    /// entries since the last one.
    pub(super) fn pace(
        self: Arc<Self>,
        requests: impl Stream<Item = Append> + Send + Unpin,
    ) -> impl Stream<Item = Append> + Send {
        unfold((self, requests, None), |(pacer, mut requests, sent)| async move {
            if let Some((leader, last)) = sent {
                pacer.pause(leader, last).await;
            }
            let request: Append = requests.next().await?;
            let sent = request.entries.last().map(|entry| (request.vote.leader_id, entry.log_id.index));
            if let Some((_, last)) = sent {
                pacer.timing.lock().timed.get_or_insert_with(|| (last, Instant::now()));
            }
            Some((request, (pacer, requests, sent)))
        })
    }

    /// Notes that the follower has the entries up to this index. The engine must not know that yet.
    pub(super) fn on_answer(&self, matched: u64) {
        let mut timing = self.timing.lock();
        if let Some((_, sent)) = timing.timed.take_if(|(last, _)| *last <= matched) {
            timing.round_trip = sent.elapsed();
        }
        self.set_spare(self.log.tail.borrow().committed >= matched);
    }

    fn set_spare(&self, is_spare: bool) {
        self.is_spare.send_if_modified(|was| std::mem::replace(was, is_spare) != is_spare);
    }

    /// Waits after a request whose last entry has the index `sent`. A follower that is needed or catches up gets the next one at once.
    async fn pause(&self, leader: LeaderId, sent: u64) {
        if !*self.is_spare.borrow() || self.log.tail.borrow().last > sent {
            return;
        }
        let (mut is_spare, mut transfer) = (self.is_spare.subscribe(), self.transfer.clone());
        tokio::select! {
            biased;
            () = self.until_late_or_full() => {}
            () = sleep_period(PAUSE) => {}
            _ = is_spare.wait_for(|is_spare| !is_spare) => {}
            // The successor campaigns only when it has all entries.
            _ = transfer.wait_for(|last| last.is_some_and(|last| last.from == leader)) => {}
        }
    }

    /// Resolves when an entry is not committed in time, or when the entries since the call fill a batch.
    async fn until_late_or_full(&self) {
        let mut tail = self.log.tail.subscribe();
        let began = *tail.borrow();
        let is_full = |now: &Tail| now.last >= began.last + BATCH_ENTRIES || now.bytes >= began.bytes + BATCH_BYTES;
        loop {
            let waiting = tail.wait_for(|now| now.last > now.committed || is_full(now)).await.map(|now| *now);
            let Some(waiting) = waiting.ok().filter(|now| !is_full(now)) else { return };
            let patience = self.timing.lock().round_trip * LATE_ROUND_TRIPS;
            let committed = tail.wait_for(|now| now.committed >= waiting.last || is_full(now));
            if timeout(patience, committed).await.is_err() {
                return self.set_spare(false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_types::NodeId;
    use futures::FutureExt as _;
    use futures::stream::{BoxStream, repeat_with};
    use openraft::{EntryPayload, Vote};
    use tokio::time::sleep;

    use super::super::super::raft::LogId;
    use super::*;

    const LEADER: LeaderId = LeaderId { term: 1, node_id: NodeId::new(1) };
    const ROUND_TRIP: Duration = Duration::from_millis(3);

    /// The stream to one follower. Each request has the last entry of the log.
    struct Line {
        pacer: Arc<Pacer>,
        requests: BoxStream<'static, Append>,
        transfer: watch::Sender<Option<Transfer>>,
    }

    impl Line {
        /// Returns a stream that has sent the entry 1, and whose answer came after the commit or before it.
        async fn new(is_late: bool) -> Self {
            let (log, transfer) = (Arc::<LogProgress>::default(), watch::Sender::new(None));
            let pacer = Pacer::new(Arc::clone(&log), transfer.subscribe());
            let request = move || {
                let log_id = LogId::new(LEADER, log.tail.borrow().last);
                let entries = vec![openraft::Entry { log_id, payload: EntryPayload::Blank }];
                Append { vote: Vote::new_committed(1, LEADER.node_id), prev_log_id: None, entries, leader_commit: None }
            };
            let mut line = Self { requests: Arc::clone(&pacer).pace(repeat_with(request)).boxed(), pacer, transfer };
            line.append(1, 0);
            assert!(line.sends());
            sleep(ROUND_TRIP).await;
            line.pacer.log.tail.send_modify(|tail| tail.committed = u64::from(is_late));
            line.pacer.on_answer(1);
            line
        }

        async fn paused() -> Self {
            let mut line = Self::new(true).await;
            assert!(!line.sends());
            line
        }

        fn append(&self, entries: u64, bytes: u64) {
            self.pacer.log.tail.send_modify(|tail| (tail.last, tail.bytes) = (tail.last + entries, tail.bytes + bytes));
        }

        fn commit(&self) {
            self.pacer.log.tail.send_modify(|tail| tail.committed = tail.last);
        }

        fn sends(&mut self) -> bool {
            self.requests.next().now_or_never().is_some()
        }

        async fn wait(&mut self) -> Duration {
            let began = Instant::now();
            self.requests.next().await.unwrap();
            began.elapsed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_that_is_needed_or_catches_up_gets_each_request_at_once() {
        assert!(Line::new(false).await.sends());
        let mut behind = Line::new(true).await;
        behind.append(5, 0);
        behind.commit();
        assert!(behind.sends());
    }

    #[tokio::test(start_paused = true)]
    async fn a_spare_follower_gets_nothing_while_the_others_commit_in_time() {
        let mut line = Line::paused().await;
        for _ in 0..8 {
            line.append(1, 100);
            assert!(timeout(ROUND_TRIP, line.requests.next()).await.is_err());
            line.commit();
        }
        let rest = line.wait().await;
        assert!((PAUSE / 2..=PAUSE * 3 / 2).contains(&(ROUND_TRIP * 8 + rest)) && rest > ROUND_TRIP * 2, "{rest:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_that_is_late_by_two_round_trips_ends_the_pauses() {
        let mut line = Line::paused().await;
        line.append(1, 100);
        assert_eq!(line.wait().await, ROUND_TRIP * 2);
        assert!(line.sends());
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_batch_a_transfer_and_an_answer_that_was_needed_end_a_pause() {
        let events: [fn(&Line); 4] = [
            |line| line.append(BATCH_ENTRIES, 0),
            |line| line.append(1, BATCH_BYTES),
            |line| _ = line.transfer.send_replace(Some(Transfer { from: LEADER, to: NodeId::new(2) })),
            |line| line.pacer.on_answer(2),
        ];
        for (number, event) in events.into_iter().enumerate() {
            let mut line = Line::paused().await;
            event(&line);
            line.commit();
            assert!(line.sends(), "event {number}");
        }
    }
}
