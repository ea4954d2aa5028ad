//! The offline sessions of a shard, ordered by the time at which they expire or their will is due.
//!
//! The leader asks for them every second, which must not cost a pass over all sessions. Invariant: between two entries the index
//! agrees with the profiles. It has no rows, and no operation depends on it.

use std::collections::{BTreeMap, BTreeSet};

use super::session::{Session, SessionId};
use super::state::ShardState;

/// The next timer of an offline session.
#[derive(Debug, Clone, Copy)]
struct Timer {
    /// Shard time in milliseconds at which it expires or its will is due, whichever is first.
    due: u64,
    has_will: bool,
}

/// The timers of all offline sessions.
#[derive(Debug, Default)]
pub(super) struct Timers {
    by_session: BTreeMap<SessionId, Timer>,
    by_time: BTreeSet<(u64, SessionId)>,
    /// Number of those with a will.
    wills: usize,
}

impl Timers {
    /// Sets the timer of a session whose profile has changed. `None` is a session that was removed.
    pub(super) fn update(&mut self, id: SessionId, session: Option<&Session>) {
        if let Some(former) = self.by_session.remove(&id) {
            self.by_time.remove(&(former.due, id));
            self.wills -= usize::from(former.has_will);
        }
        let Some((session, due)) = session.and_then(|session| Some((session, session.next_due()?))) else { return };
        let has_will = session.profile.will.is_some();
        self.by_session.insert(id, Timer { due, has_will });
        self.by_time.insert((due, id));
        self.wills += usize::from(has_will);
    }
}

impl ShardState {
    /// Returns the sessions that have expired or whose will is due at shard time `now` (milliseconds), the earliest first.
    pub fn due_sessions(&self, now: u64) -> impl Iterator<Item = SessionId> {
        self.timers.by_time.range(..=(now, SessionId::MAX)).map(|(_, id)| *id)
    }

    /// Returns whether a session is offline.
    pub fn has_offline_session(&self) -> bool {
        !self.timers.by_session.is_empty()
    }

    /// Returns whether an offline session has a will.
    pub fn has_delayed_will(&self) -> bool {
        self.timers.wills > 0
    }
}
