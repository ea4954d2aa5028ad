//! Forgets the exactly-once keys and fences of the retained group [`RETENTION`] after their last change, and the unused keys of the transient
//! sessions here (docs/adr/0092-retention.md). Shards forget theirs by shard time.
//!
//! The clock of the retained group stands still unless a message can expire. So each node notes how far the log was at which time, and the leader
//! proposes a log index. A node that has started less than a week ago proposes none.

use std::sync::Arc;
use std::time::Duration;

use covey_core::dedup::RETENTION;
use covey_core::retained::Entry;
use covey_raft::RaftGroups;
use covey_supervise::sleep_period;
use covey_types::GroupId;

use crate::clock;
use crate::marks::Marks;
use crate::membership::FormatLevel;
use crate::node::Node;
use crate::session::Registry;
use crate::state::RetainedReplica;

/// Time between two looks, and for a proposal.
const INTERVAL: Duration = Duration::from_secs(10);

/// The parts of a node that the task uses.
pub(crate) struct Retention {
    raft: RaftGroups,
    retained: Arc<RetainedReplica>,
    sessions: Arc<Registry>,
    format_level: FormatLevel,
}

impl Retention {
    pub(crate) fn new(node: &Node, retained: Arc<RetainedReplica>) -> Self {
        let (raft, sessions) = (node.raft.clone(), node.router.sessions.clone());
        Self { raft, retained, sessions, format_level: node.format_level.clone() }
    }

    /// Never returns; one task per node.
    pub(crate) async fn run(self) {
        let mut indexes = Marks::new(RETENTION);
        loop {
            sleep_period(INTERVAL).await;
            // Read before the time, so that no entry counts as older than it is.
            let (applied, now) = (self.raft.status(GroupId::RETAINED).applied, clock::now());
            self.sessions.forget_old_keys(now);
            if let Some(index) = indexes.note(now, applied) {
                self.forget_through(index).await;
            }
        }
    }

    /// Proposes entries until the retained group remembers nothing through this log index. After a failure the next look goes on.
    async fn forget_through(&self, index: u64) {
        while self.format_level.is_at_least(FormatLevel::RETENTION)
            && self.raft.leadership(GroupId::RETAINED).borrow().ours
            && self.retained.try_read().is_ok_and(|state| state.remembers_through(index))
        {
            let time = self.retained.time_for_entry();
            let entry = Entry { time, bounds_expiry: true, forget_through: Some(index), ..Entry::default() };
            if self.raft.propose_within(GroupId::RETAINED, entry.encode(), INTERVAL).await.is_none() {
                return;
            }
        }
    }
}
