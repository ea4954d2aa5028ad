//! An observer for tests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_core::access::{Action, Decision};

use crate::access::{AuthMethod, AuthResult, Observer, Source, SourceResult};

/// What was reported, as far as a test asks.
#[derive(Debug, Default)]
pub(in crate::access) struct Counts {
    pub(super) cached: AtomicU64,
    pub(super) allowed: AtomicU64,
    pub(super) unmatched: AtomicU64,
    pub(super) enforced: AtomicU64,
    pub(super) load_failures: AtomicU64,
    pub(super) rejected: AtomicU64,
}

impl Observer for Counts {
    fn authenticated(&self, _result: AuthResult) {}

    fn checked(&self, method: AuthMethod, _duration: Duration) {
        if method == AuthMethod::Cache {
            self.cached.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn decided(&self, action: Action, decision: Decision) {
        let counted = match (action, decision) {
            (Action::Subscribe, Decision::Allowed(_)) => &self.allowed,
            (Action::Subscribe, Decision::NoMatch) => &self.unmatched,
            _ => return,
        };
        counted.fetch_add(1, Ordering::Relaxed);
    }

    fn enforced(&self, revision: u64) {
        self.enforced.store(revision, Ordering::Relaxed);
    }

    fn load_failed(&self) {
        self.load_failures.fetch_add(1, Ordering::Relaxed);
    }

    fn source_asked(&self, _source: Source, _result: SourceResult) {}

    fn source_down(&self, _source: Source, _is_down: bool) {}

    fn rejected(&self, revision: u64) {
        self.rejected.store(revision, Ordering::Relaxed);
    }
}
