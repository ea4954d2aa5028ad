//! The first entry of a group, which names its voters (docs/adr/0053-first-entry.md).
//!
//! Invariant: it has the same log id on all nodes, so no leader makes a follower delete it. openraft's own `initialize` puts the id of the
//! node into the log id. A follower then deletes the entry as a conflict, and cannot campaign until it has that of the leader.

use std::collections::BTreeMap;

use covey_types::NodeId;
use openraft::EntryPayload;

use super::group::{Group, chain};
use super::raft::{Append, LogId, Membership, Vote};
use super::types::{InitializeError, Member};

/// The bits that mark the id of a founder. The id of a node begins with 0b10, the variant of a UUID.
const FOUNDER_BITS: u64 = 0b11 << 62;

/// Returns the leader of term 0, in whose name each node appends the first entry. Its id is above that of every node, so a new
/// replica accepts it. Other members give another id, so entries with the same log id have the same content.
pub(super) fn founder(members: impl Iterator<Item = NodeId>) -> NodeId {
    NodeId::new(FOUNDER_BITS | members.fold(0, |mixed, member| mixed ^ member.get()))
}

/// Returns the leader that the engine reports for a term, unless that is the founder.
pub(super) fn elected(leader: Option<NodeId>, term: u64) -> Option<NodeId> {
    leader.filter(|_| term > 0)
}

impl Group {
    /// Appends the first entry, durably. A replica that has an entry or has voted is left as it is. The module `failover` then
    /// replaces the [`founder`] like any leader that is gone.
    pub(super) async fn initialize(&self, members: &BTreeMap<NodeId, Member>) -> Result<(), InitializeError> {
        if self.raft.is_initialized().await.map_err(|_| InitializeError::Stopped)? {
            return Ok(());
        }
        let voters = Membership::new(vec![members.keys().copied().collect()], members.clone())
            .map_err(|error| InitializeError::Refused { group: self.id, reason: chain(&error) })?;
        let vote = Vote::new_committed(0, founder(members.keys().copied()));
        let entry =
            openraft::Entry { log_id: LogId::new(vote.leader_id, 0), payload: EntryPayload::Membership(voters) };
        let append = Append { vote, prev_log_id: None, leader_commit: None, entries: vec![entry] };
        // A refusal means that a candidate or a leader was heard in the meantime.
        self.raft.append_entries(append).await.map(drop).map_err(|_| InitializeError::Stopped)
    }
}
