//! Groups that have much to apply take turns (docs/adr/0055-scheduler.md).
//!
//! An entry can take 10 ms. If each group only yielded, every step of a heartbeat would wait for one entry of each of them.

use tokio::sync::Semaphore;
use tokio::task::yield_now;

/// Lets one busy group for each thread continue in a round of the runtime.
#[derive(Debug)]
pub(super) struct Turns(Semaphore);

impl Turns {
    /// Returns the turns for the present runtime.
    pub(super) fn new() -> Self {
        Self(Semaphore::new(tokio::runtime::Handle::current().metrics().num_workers()))
    }

    /// Waits behind the other busy groups, and then behind all ready tasks.
    pub(super) async fn next(&self) {
        // The semaphore is never closed.
        let _permit = self.0.acquire().await;
        yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_the_turns_of_two_groups() {
        let turns = Arc::new(Turns::new());
        let group = |turns: Arc<Turns>| tokio::spawn(async move { turns.next().await });
        let groups: Vec<_> = (0..8).map(|_| group(turns.clone())).collect();
        let mut done = 0;
        while done < groups.len() {
            yield_now().await;
            let before = std::mem::replace(&mut done, groups.iter().filter(|group| group.is_finished()).count());
            assert!(done <= before + 1, "{done} after {before}");
        }
    }
}
