//! Waits until this node's replica has applied a read index (Ongaro's thesis, section 6.4).
//!
//! The read index of a new leader is that of its first entry, which may not be committed yet. If that leader dies, the log of an
//! idle group never reaches the index, so a reader that waits long asks again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_types::GroupId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

/// Pause after a request that no leader has answered.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time after which a reader whose index is not applied asks again.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time after which a reader that still waits logs a warning, and between two of those.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Lets readers that wait at the same time share one request. A SUBSCRIBE has a reader for each of its filters, and a request costs
/// a round of heartbeats. A task of the node runs the rounds, since that of a client may wait long for its turn.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// Number of the last round that a reader has asked for.
    wanted: watch::Sender<u64>,
    /// Number of the last round that has begun.
    begun: AtomicU64,
    /// Number and index of the last round that has ended.
    ended: watch::Sender<(u64, u64)>,
}

impl Rounds {
    /// Resolves to the index of a round that begins after this call.
    ///
    /// An earlier round would not do: its index may be below a write that was acknowledged before the call.
    pub(crate) fn next(&self) -> impl Future<Output = u64> + use<> {
        let (number, mut ended) = (self.begun.load(Ordering::SeqCst) + 1, self.ended.subscribe());
        self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, number.max(*wanted)) < number);
        async move {
            let index = ended.wait_for(|(last, _)| *last >= number).await.map(|last| last.1);
            // An error means that the node has stopped.
            let Ok(index) = index else { return std::future::pending().await };
            index
        }
    }

    /// Runs `round` whenever readers wait. Never returns.
    pub(crate) async fn run<R: Future<Output = u64>>(&self, round: impl Fn() -> R) {
        let mut wanted = self.wanted.subscribe();
        for number in 1..u64::MAX {
            // Cannot fail: `self` owns the sender.
            drop(wanted.wait_for(|wanted| *wanted >= number).await);
            self.begun.store(number, Ordering::SeqCst);
            let index = round().await;
            self.ended.send_replace((number, index));
        }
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
    use std::sync::Arc;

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

    /// Returns rounds that take 10 ms. The index of each is the millisecond at which it begins.
    fn running(began: Instant) -> Arc<Rounds> {
        let rounds = Arc::new(Rounds::default());
        let round = move || async move {
            let index = began.elapsed().as_millis().try_into().unwrap();
            sleep(Duration::from_millis(10)).await;
            index
        };
        let runner = rounds.clone();
        tokio::spawn(async move { runner.run(round).await });
        rounds
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_the_next_round_and_never_one_that_is_under_way() {
        let began = Instant::now();
        let rounds = running(began);
        let read = async |at| {
            sleep_until(began + Duration::from_millis(at)).await;
            rounds.next().await
        };
        assert_eq!(join_all([0, 1, 5, 9, 11, 12, 50, 50].map(read)).await, [0, 10, 10, 10, 20, 20, 50, 50]);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(rounds.begun.load(Ordering::SeqCst), 4, "no round runs without a reader");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_does_not_run_holds_up_no_other() {
        let rounds = running(Instant::now());
        let mut stuck = Box::pin(rounds.next());
        assert!((&mut stuck).now_or_never().is_none());
        sleep(Duration::from_millis(1)).await;
        assert_eq!(timeout(Duration::from_secs(1), rounds.next()).await, Ok(10));
    }
}
