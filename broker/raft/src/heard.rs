//! Decides whether a follower still hears its leader, and so refuses Pre-Votes.
//!
//! The connections of a leader that fails do not end together. Its last messages can arrive after the failure detector has reported it,
//! and a leader that receives nothing keeps sending. Such a message counts only while its stream is open
//! (docs/adr/0080-elections-that-fail.md).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::raft::LeaderId;

/// Time by which a voter may notice the failure of the leader later than a candidate, and still grant its Pre-Vote.
const SKEW: Duration = Duration::from_millis(50);
/// A message that comes within this time after the end of the connection may be the leader's last one.
const LATE: Duration = Duration::from_millis(100);
/// Time for which such a message counts. With the default timing, a leader that runs sends the next one before then.
const LATE_LEASE: Duration = Duration::from_millis(250);

/// Time at which this node heard the leader of a group last. A node that has heard it within the lease refuses Pre-Votes.
///
/// openraft's lease does not suffice: once released, it stays released for the rest of the term. Two connections that break
/// hours apart could then depose a healthy leader.
#[derive(Debug)]
pub(super) struct Heard {
    /// Time for which a message of the leader counts, and for which a leader stays suspected.
    lease: Duration,
    state: Mutex<State>,
    /// Notified with each change of the last message.
    changed: Notify,
    /// The suspected leader whose stream has ended last.
    lost: watch::Sender<Option<LeaderId>>,
}

#[derive(Debug, Default)]
struct State {
    /// The last message; `None` if the leader has been lost since.
    last: Option<Message>,
    /// The leader that was suspected last, and since when.
    suspected: Option<(LeaderId, Instant)>,
    /// Number of streams so far.
    streams: u64,
}

#[derive(Debug)]
struct Message {
    leader: LeaderId,
    /// Id of its [`Hearing`]; `None` for a single call.
    stream: Option<u64>,
    /// Time until which it counts.
    until: Instant,
}

/// One stream on which a leader is heard. Dropping it notes the end of the stream.
#[derive(Debug)]
pub(super) struct Hearing {
    heard: Arc<Heard>,
    id: u64,
}

impl State {
    /// Returns whether this leader has come under suspicion within this time.
    fn suspects(&self, leader: LeaderId, within: Duration) -> bool {
        self.suspected.is_some_and(|(suspected, since)| suspected == leader && since.elapsed() < within)
    }
}

impl Heard {
    pub(super) fn new(lease: Duration) -> Self {
        Self { lease, state: Mutex::default(), changed: Notify::new(), lost: watch::Sender::default() }
    }

    /// Notes the beginning of a stream.
    pub(super) fn open(self: &Arc<Self>) -> Hearing {
        let mut state = self.state.lock();
        state.streams += 1;
        Hearing { heard: Arc::clone(self), id: state.streams }
    }

    /// Notes the heartbeat of an earlier version, which has no stream.
    pub(super) fn note_call(&self, leader: LeaderId) {
        self.note(leader, None);
    }

    fn note(&self, leader: LeaderId, stream: Option<u64>) {
        let mut state = self.state.lock();
        let lease = if state.suspects(leader, LATE) { self.lease.min(LATE_LEASE) } else { self.lease };
        state.last = Some(Message { leader, stream, until: Instant::now() + lease });
        self.changed.notify_waiters();
    }

    /// Forgets the last message, and suspects this leader. A suspicion is not prolonged, so that it ends for a leader that runs.
    pub(super) fn forget(&self, leader: LeaderId) {
        let mut state = self.state.lock();
        state.last = None;
        if !state.suspects(leader, self.lease) {
            state.suspected = Some((leader, Instant::now()));
        }
        self.changed.notify_waiters();
    }

    /// Returns a receiver that changes whenever a suspected leader was heard again, and the stream of its last message ends.
    pub(super) fn losses(&self) -> watch::Receiver<Option<LeaderId>> {
        self.lost.subscribe()
    }

    /// Waits for at most [`SKEW`] until the leader is heard again or counts as gone. A refused Pre-Vote would cost a turn.
    pub(super) async fn await_verdict(&self) {
        let changed = self.changed.notified();
        if self.is_recent() {
            _ = timeout(SKEW, changed).await;
        }
    }

    /// Returns whether the leader was heard within its lease.
    pub(super) fn is_recent(&self) -> bool {
        self.state.lock().last.as_ref().is_some_and(|last| Instant::now() < last.until)
    }
}

impl Hearing {
    /// Notes a heartbeat or entries of the leader.
    pub(super) fn note(&self, leader: LeaderId) {
        self.heard.note(leader, Some(self.id));
    }
}

impl Drop for Hearing {
    fn drop(&mut self) {
        let mut state = self.heard.state.lock();
        let leader = state.last.as_ref().filter(|last| last.stream == Some(self.id)).map(|last| last.leader);
        if leader.is_some_and(|leader| state.suspects(leader, self.heard.lease)) {
            state.last = None;
            self.heard.changed.notify_waiters();
            self.heard.lost.send_replace(leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_types::NodeId;
    use tokio::time::sleep;

    use super::*;

    const LEASE: Duration = Duration::from_millis(620);
    const LEADER: LeaderId = LeaderId { term: 5, node_id: NodeId::new(1) };

    /// Hears a leader on a stream that ends at once, and returns whether that has lost it.
    fn is_lost_with_its_stream(heard: &Arc<Heard>, leader: LeaderId) -> bool {
        let losses = heard.losses();
        heard.open().note(leader);
        assert_eq!(losses.has_changed().unwrap(), !heard.is_recent());
        !heard.is_recent()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_leader_that_outlives_its_connection_gets_a_lease_again() {
        let heard = Heard::new(LEASE);
        heard.forget(LEADER);
        for lease in [LATE_LEASE, LEASE] {
            heard.note_call(LEADER);
            sleep(lease * 9 / 10).await;
            assert!(heard.is_recent(), "{lease:?}");
            sleep(lease / 10).await;
            assert!(!heard.is_recent(), "{lease:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_a_stream_loses_only_a_leader_that_is_suspected() {
        let heard = Arc::new(Heard::new(LEASE));
        assert!(!is_lost_with_its_stream(&heard, LEADER));
        heard.forget(LEADER);
        assert!(!is_lost_with_its_stream(&heard, LeaderId { term: 6, ..LEADER }));
        assert!(is_lost_with_its_stream(&heard, LEADER));
        sleep(LEASE / 2).await;
        heard.forget(LEADER);
        sleep(LEASE / 2).await;
        assert!(!is_lost_with_its_stream(&heard, LEADER));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_stream_of_the_last_message_counts() {
        let heard = Arc::new(Heard::new(LEASE));
        heard.forget(LEADER);
        let [first, second] = [heard.open(), heard.open()];
        first.note(LEADER);
        second.note(LEADER);
        drop(first);
        assert!(heard.is_recent());
        drop(second);
        assert!(!heard.is_recent());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pre_vote_waits_briefly_for_the_failure_detector() {
        let heard = Arc::new(Heard::new(LEASE));
        let wait = async || {
            let began = Instant::now();
            heard.await_verdict().await;
            began.elapsed()
        };
        let stream = heard.open();
        stream.note(LEADER);
        assert_eq!(wait().await, SKEW);
        let events: [&dyn Fn(); 2] = [&|| stream.note(LEADER), &|| heard.forget(LEADER)];
        for event in events {
            let happen = async {
                sleep(SKEW / 2).await;
                event();
            };
            assert_eq!(tokio::join!(wait(), happen).0, SKEW / 2);
        }
        assert_eq!(wait().await, Duration::ZERO);
    }
}
