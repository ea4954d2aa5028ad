//! State of a group on this node, for probes, metrics, rollouts and the choice of voters.

use std::collections::BTreeMap;

use covey_types::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};

use super::formation::elected;
use super::group::Group;
use super::raft::LogId;
use super::types::{GroupStatus, Member};

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

impl Group {
    /// Returns the index of the last checkpoint that the engine knows of.
    pub(super) fn reported_checkpoint(&self) -> u64 {
        index(self.raft.metrics().borrow_watched().snapshot)
    }

    /// Returns the index up to which the entries of this node's log are known to be committed.
    pub(super) fn local_commit(&self) -> u64 {
        index(self.raft.metrics().borrow_watched().local_committed)
    }

    /// Returns the state that the engine last reported.
    pub(super) fn status(&self) -> GroupStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let named = |ids: Vec<NodeId>| -> BTreeMap<NodeId, Member> {
            ids.into_iter().map(|id| (id, membership.get_node(&id).copied().unwrap_or_default())).collect()
        };
        let last = metrics.last_log_index.unwrap_or(0);
        let leads = metrics.state == ServerState::Leader;
        let replication = metrics.replication.as_ref().filter(|_| leads);
        let lag = replication.into_iter().flatten().filter(|(id, _)| **id != metrics.id);
        let answers = metrics.heartbeat.iter().flatten().filter(|(id, _)| leads && **id != metrics.id);
        let unconfirmed = answers.filter(|(id, sent)| sent.is_none() || !self.quiescence.is_confirmed_by(**id));
        let quiescent = leads && self.quiescence.has_lease() && unconfirmed.clone().next().is_none();
        let silent =
            unconfirmed.filter(|(_, sent)| sent.as_ref().is_none_or(|sent| sent.elapsed() > self.election_max));
        GroupStatus {
            term: metrics.current_term,
            leader: elected(metrics.current_leader, metrics.current_term),
            commit: index(metrics.cluster_committed.max(metrics.local_committed)),
            applied: *self.progress.applied.borrow(),
            last,
            snapshot: index(self.store.last_checkpoint()),
            purged: index(metrics.purged),
            voters: named(membership.voter_ids().collect()),
            learners: named(membership.non_write_voter_ids().collect()),
            joint: membership.get_joint_config().len() > 1,
            lag: lag.map(|(id, matched)| (*id, matched.map(|at| last.saturating_sub(at.index)))).collect(),
            silent: silent.map(|(id, _)| *id).collect(),
            quiescent,
        }
    }
}
