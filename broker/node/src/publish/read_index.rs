//! Waits until this node's replica has applied a read index (Ongaro's thesis, section 6.4).
//!
//! The read index of a new leader is that of its first entry, which may not be committed yet. If that leader dies, the log of an
//! idle group never reaches the index, so a reader that waits long asks again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_types::GroupId;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// Pause after a request that no leader has answered.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time after which a reader whose index is not applied asks again.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time after which a reader that still waits logs a warning, and between two of those.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Lets readers that wait at the same time share one request. A SUBSCRIBE has a reader for each of its filters, and a request costs
/// a round of heartbeats.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// Number of the last round that has begun.
    begun: AtomicU64,
    /// Number and index of the last round that has ended.
    ended: watch::Sender<(u64, u64)>,
    /// Locked during a round.
    running: Mutex<()>,
}

impl Rounds {
    /// Returns the index of a round that began after this future was first polled. Runs `round` if no other reader has done so.
    ///
    /// An earlier round would not do: its index may be below a write that was acknowledged before the call.
    pub(super) async fn share(&self, round: impl Future<Output = u64>) -> u64 {
        let too_early = self.begun.load(Ordering::SeqCst);
        let mut ended = self.ended.subscribe();
        // Readers do not take their index one after the other under the lock: each of them may wait long for its turn to run.
        let _running = tokio::select! {
            biased;
            Ok(last) = ended.wait_for(|(number, _)| *number > too_early) => return last.1,
            running = self.running.lock() => running,
        };
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let index = round.await;
        self.ended.send_replace((number, index));
        index
    }
}

/// Returns a read index once it is applied. `ask` requests one from the leader, and `apply` waits until one is applied.
/// `effect` begins the warning about a long wait, and says what clients notice.
///
/// Each answer covers all writes that were acknowledged before the call. The lowest one counts, so that a replica that lags does
/// not chase a growing log.
pub(crate) async fn applied<A, W>(group: GroupId, effect: &str, ask: impl Fn() -> A, apply: impl Fn(u64) -> W) -> u64
where
    A: Future<Output = Option<u64>>,
    W: Future,
{
    let (mut lowest, mut warn_at) = (None, Instant::now() + WARNING_INTERVAL);
    loop {
        if Instant::now() >= warn_at {
            warn_at = Instant::now() + WARNING_INTERVAL;
            warn!(
                index = lowest,
                "{effect}, because the {group} group has no leader or this node's replica of it is behind"
            );
        }
        lowest = lowest.into_iter().chain(ask().await).min();
        match lowest {
            Some(index) if timeout(PATIENCE, apply(index)).await.is_ok() => return index,
            Some(_) => {}
            None => sleep(RETRY_DELAY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use futures::future::{FutureExt as _, join_all};
    use tokio::time::sleep_until;

    use super::*;

    /// Reads with these answers of leaders, of which the last repeats, from a replica that applies one entry a second.
    async fn read(answers: &[Option<u64>]) -> u64 {
        let (began, left) = (Instant::now(), RefCell::new(answers.iter()));
        let ask = || ready(left.borrow_mut().next().or_else(|| answers.last()).copied().flatten());
        let reading =
            applied(GroupId::RETAINED, "a test waits", ask, |index| sleep_until(began + Duration::from_secs(index)));
        timeout(Duration::from_secs(10), reading).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_index_that_the_log_never_reaches_gives_way_to_that_of_the_next_leader() {
        assert_eq!(read(&[None, Some(1000), None, Some(2)]).await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_lags_keeps_its_first_read_index() {
        assert_eq!(read(&[Some(3), Some(1000)]).await, 3);
    }

    /// Starts a reader at this millisecond. Its round takes 10 ms, and its index is the time at which the round begins.
    async fn shared(rounds: &Rounds, began: Instant, at: u64) -> u64 {
        sleep_until(began + Duration::from_millis(at)).await;
        let round = async {
            let index = began.elapsed().as_millis().try_into().unwrap();
            sleep(Duration::from_millis(10)).await;
            index
        };
        rounds.share(round).await
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_the_next_round_and_never_one_that_is_under_way() {
        let (rounds, began) = (Rounds::default(), Instant::now());
        let indexes = join_all([0, 1, 5, 9, 11, 12, 50].map(|at| shared(&rounds, began, at))).await;
        assert_eq!(indexes, [0, 10, 10, 10, 20, 20, 50]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_gives_up_leaves_the_round_to_the_next() {
        let (rounds, began) = (Rounds::default(), Instant::now());
        let impatient = timeout(Duration::from_millis(5), shared(&rounds, began, 0));
        let (first, second) = tokio::join!(impatient, shared(&rounds, began, 1));
        assert_eq!((first.ok(), second), (None, 5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_does_not_run_keeps_no_other_from_the_index_of_their_round() {
        let rounds = Rounds::default();
        let reader = |index| Box::pin(rounds.share(tokio::task::yield_now().map(move |()| index)));
        let mut readers = [1, 2, 3, 4].map(reader);
        assert!(readers.iter_mut().all(|reader| reader.now_or_never().is_none()));
        let [first, second, _waiting, last] = readers;
        assert_eq!((first.await, second.await, last.now_or_never()), (1, 2, Some(2)));
    }
}
