//! Waits until this node's replica has applied a read index (Ongaro's thesis, section 6.4).
//!
//! The read index of a new leader is that of its first entry, which may not be committed yet. If that leader dies, the log of an
//! idle group never reaches the index, so a reader that waits long asks again.

use std::time::Duration;

use tokio::time::{sleep, timeout};

/// Pause after a request that no leader has answered.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Time after which a reader whose index is not applied asks again.
const PATIENCE: Duration = Duration::from_secs(1);

/// Returns a read index once it is applied. `ask` requests one from the leader, and `apply` waits until one is applied.
///
/// Each answer covers all writes that were acknowledged before the call. The lowest one counts, so that a replica that lags does
/// not chase a growing log.
pub(super) async fn applied<A, W>(ask: impl Fn() -> A, apply: impl Fn(u64) -> W) -> u64
where
    A: Future<Output = Option<u64>>,
    W: Future,
{
    let mut lowest = None;
    loop {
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

    use tokio::time::{Instant, sleep_until};

    use super::*;

    /// Reads with these answers of leaders, of which the last repeats, from a replica that applies one entry a second.
    async fn read(answers: &[Option<u64>]) -> u64 {
        let (began, left) = (Instant::now(), RefCell::new(answers.iter()));
        let ask = || ready(left.borrow_mut().next().or_else(|| answers.last()).copied().flatten());
        let reading = applied(ask, |index| sleep_until(began + Duration::from_secs(index)));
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
}
