//! Lets one CONNECT of a user and a client id at a time claim its session.
//!
//! The outcome of a claim has all filters of the session, up to 1 MiB. Thousands of connections with one client id would otherwise fill
//! the queue of its shard and the link to its leader with copies of them. Other users get no filters, and must not hold up the owner.

use std::collections::HashMap;
use std::sync::Arc;

use covey_core::capacity::Shrink as _;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// Name of the user, and client id.
type Claimant = Arc<(Box<str>, Box<str>)>;

/// The lines of the claimants that have a claim in progress.
#[derive(Debug, Default)]
pub(super) struct ClaimTurns(Arc<Mutex<HashMap<Claimant, Line>>>);

#[derive(Debug, Default)]
struct Line {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// Number of those that hold the lock or wait for it.
    places: usize,
}

/// A place in a line, until it is dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    lines: Arc<Mutex<HashMap<Claimant, Line>>>,
    claimant: Claimant,
    /// `None` while it waits.
    guard: Option<OwnedMutexGuard<()>>,
}

impl ClaimTurns {
    /// Waits until the earlier turns of the claimant are dropped. Cancel safe.
    pub(super) async fn wait(&self, principal: &str, client: &str) -> Turn {
        let claimant: Claimant = Arc::new((principal.into(), client.into()));
        let lock = {
            let mut lines = self.0.lock();
            let line = lines.entry(Arc::clone(&claimant)).or_default();
            line.places += 1;
            Arc::clone(&line.lock)
        };
        let mut turn = Turn { lines: Arc::clone(&self.0), claimant, guard: None };
        turn.guard = Some(lock.lock_owned().await);
        turn
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut lines = self.lines.lock();
        let Some(line) = lines.get_mut(&self.claimant) else { return };
        line.places -= 1;
        if line.places == 0 {
            lines.remove(&self.claimant);
            lines.shrink_if_sparse();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_client_id_has_one_turn_at_a_time_and_leaves_nothing_behind() {
        let turns = ClaimTurns::default();
        let first = turns.wait("ann", "a").await;
        let is_free = |user, client| turns.wait(user, client).now_or_never().is_some();
        assert!(!is_free("ann", "a") && is_free("ann", "b") && is_free("bob", "a"));
        drop(first);
        assert!(is_free("ann", "a"));
        assert!(turns.0.lock().is_empty());
    }
}
