//! Bounds the time for which a task keeps its thread.
//!
//! The runtime makes a task yield after 128 operations, and not at all while its futures are ready without one. One message can have
//! thousands of receivers, so that would leave a node with one or two threads without heartbeats.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use covey_mqtt::crowding;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

/// Time of work after which other tasks run.
pub(crate) const TURN: Duration = Duration::from_millis(2);

/// Time that a task has worked since it last yielded for that reason.
#[derive(Debug, Default)]
pub(crate) struct Turn(Duration);

impl Turn {
    /// Returns whether the next [`run`](Self::run) yields.
    pub(crate) fn is_over(&self) -> bool {
        self.0 >= TURN
    }

    /// Does a piece of work. Yields before it if the earlier pieces have taken a [`TURN`], or have caused [`crowding`].
    pub(crate) async fn run<T>(&mut self, work: impl FnOnce() -> T) -> T {
        if self.is_over() {
            tokio::task::yield_now().await;
            self.0 = Duration::ZERO;
        }
        let (began, (done, is_crowded)) = (Instant::now(), crowding::watch(work));
        self.0 += if is_crowded { TURN } else { began.elapsed() };
        done
    }

    /// Waits for a future without tokio's budget, and counts the time that its polls take.
    ///
    /// Within the budget, only a few of many ready futures in a `FuturesUnordered` proceed, and all others are polled in vain.
    pub(crate) async fn poll_all<F: Future>(&mut self, futures: F) -> F::Output {
        let mut futures = pin!(unconstrained(futures));
        poll_fn(|cx| {
            let (began, polled) = (Instant::now(), futures.as_mut().poll(cx));
            self.0 += began.elapsed();
            polled
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use covey_mqtt::budget::{Backlog, Budget, Overdraft};
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_yields_after_it_has_crowded_a_connection() {
        let (mut turn, backlog) = (Turn::default(), Backlog::new(Overdraft::new(Budget::new(1 << 20)), "user"));
        let mut yields = || turn.run(|| backlog.report_crowding()).now_or_never().is_none();
        assert_eq!([yields(), yields()], [false, false]);
        let _waiting = backlog.admit_qos0(200_000);
        assert_eq!([yields(), yields()], [false, true]);
    }
}
