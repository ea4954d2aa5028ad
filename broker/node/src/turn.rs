//! Bounds the time for which a task keeps its thread.
//!
//! The runtime makes a task yield after 128 operations, and not at all while its futures are ready without one. One message can have
//! thousands of receivers, so that would leave a node with one or two threads without heartbeats.

use std::time::Duration;

use tokio::time::Instant;

/// Time of work after which other tasks run.
pub(crate) const TURN: Duration = Duration::from_millis(2);

/// Time that a task has worked since it last yielded for that reason.
#[derive(Debug, Default)]
pub(crate) struct Turn(Duration);

impl Turn {
    /// Does a piece of work. Yields before it if the earlier pieces have taken a [`TURN`].
    pub(crate) async fn run<T>(&mut self, work: impl FnOnce() -> T) -> T {
        if self.0 >= TURN {
            tokio::task::yield_now().await;
            self.0 = Duration::ZERO;
        }
        let (began, done) = (Instant::now(), work());
        self.0 += began.elapsed();
        done
    }
}
