//! Tells the node who leads a group, and whether this node can act as its leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_types::{GroupId, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::formation::elected;
use super::group::{NodeContext, chain};
use super::quiescence::Quiescence;
use super::raft::{LeaderId, Raft};
use super::types::Leadership;

/// Number of the longest election timeouts for which a leader may go without an answer of a majority. openraft refuses commands
/// after one, but stays leader until it sees a higher term. With four, a busy machine does not make the node close its links.
pub(super) const QUORUM_TIMEOUTS: u32 = 4;

/// Publishes the [`Leadership`] of one group; one task per group.
pub(super) struct Watcher {
    /// Id of the group.
    pub(super) group: GroupId,
    /// Handle of the engine.
    pub(super) raft: Raft,
    /// Leader that proposed the last applied entry.
    pub(super) applied_leader: watch::Receiver<Option<LeaderId>>,
    /// Last term in which this node began to transfer its leadership.
    pub(super) resigned: watch::Receiver<Option<u64>>,
    /// Receives the result.
    pub(super) leadership: watch::Sender<Leadership>,
    /// Has the confirmations that the engine does not see.
    pub(super) quiescence: Arc<Quiescence>,
    /// The longest election timeout.
    pub(super) election_max: Duration,
    /// Options of the node.
    pub(super) context: Arc<NodeContext>,
}

impl Watcher {
    /// Runs until the group stops, and calls `fatal` if the engine ends by itself.
    pub(super) async fn run(mut self) {
        let mut server = self.raft.server_metrics();
        // When a majority was last known to follow this node; `None` while it does not lead.
        let mut confirmed: Option<Instant> = None;
        loop {
            let (state, leader_id, leader) = {
                let server = server.borrow_watched();
                (server.state, server.vote.leader_id, elected(server.current_leader, server.vote.leader_id.term))
            };
            // With an applied entry of this leader in this term, the state machine has everything before it.
            let is_ready = state == ServerState::Leader && *self.applied_leader.borrow_and_update() == Some(leader_id);
            confirmed = is_ready.then(|| confirmed.max(self.last_confirmation()).unwrap_or_else(Instant::now));
            let remaining = confirmed.and_then(|at| (self.election_max * QUORUM_TIMEOUTS).checked_sub(at.elapsed()));
            let has_majority = remaining.is_some();
            let ours = has_majority && *self.resigned.borrow_and_update() != Some(leader_id.term);
            let current = Leadership { term: leader_id.term, leader, ours };
            let changed = self.leadership.send_if_modified(|last| std::mem::replace(last, current) != current);
            if changed && is_ready && !has_majority {
                tracing::warn!(group = %self.group, "no majority of the voters answers; this node stops leading the group");
            }
            // A leader that has lost its majority serves again soon after it is back.
            let recheck = remaining.unwrap_or_default().max(self.election_max / 8);
            let alive = tokio::select! {
                changed = server.changed() => changed.is_ok(),
                changed = self.applied_leader.changed() => changed.is_ok(),
                changed = self.resigned.changed() => changed.is_ok(),
                () = sleep(recheck), if is_ready => true,
                () = self.context.stop.cancelled() => false,
            };
            if !alive {
                return self.end();
            }
        }
    }

    /// Returns when the last request was sent that a majority has answered; now if this node is the only voter.
    fn last_confirmation(&self) -> Option<Instant> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.membership_config.membership().voter_ids().eq([self.context.node]) {
            return Some(Instant::now());
        }
        Instant::now().checked_sub(metrics.last_quorum_acked?.elapsed()).max(self.quiescence.confirmed_by_majority())
    }

    fn end(&self) {
        self.leadership.send_modify(|last| *last = Leadership { term: last.term, leader: None, ours: false });
        if !self.context.stopping.load(Ordering::Relaxed) && !self.context.stop.is_cancelled() {
            let state = self.raft.metrics().borrow_watched().running_state.clone();
            let reason = state.err().map_or_else(|| "the Raft engine ended".to_owned(), |error| chain(&error));
            tracing::error!(group = %self.group, reason, "a group cannot continue; the process ends");
            (self.context.fatal)(self.group, &reason);
        }
    }
}

/// Resolves when another node than `leader` is known to lead a term after `term`; never on a node without a replica of the group.
pub async fn until_replaced(mut leadership: watch::Receiver<Leadership>, leader: NodeId, term: u64) {
    let is_replaced = |now: &Leadership| now.term > term && now.leader.is_some_and(|now| now != leader);
    if leadership.wait_for(is_replaced).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Waits for the answer of `leader`. Returns `None` once another node leads a later term: a request to a node that has fallen silent
/// stays open for seconds, and its successor serves long before.
pub async fn unless_replaced<T>(
    leadership: watch::Receiver<Leadership>,
    leader: NodeId,
    answer: impl Future<Output = T>,
) -> Option<T> {
    let term = leadership.borrow().term;
    tokio::select! {
        biased;
        answer = answer => Some(answer),
        () = until_replaced(leadership, leader, term) => None,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_leader_is_replaced_only_when_another_node_leads_a_later_term() {
        let [asked, other] = [1, 2].map(NodeId::new);
        let is_replaced = |term, leader| {
            let (_known, leadership) = watch::channel(Leadership { term, leader, ours: false });
            until_replaced(leadership, asked, 5).now_or_never().is_some()
        };
        assert!(is_replaced(6, Some(other)));
        assert!(!is_replaced(5, Some(other)) && !is_replaced(6, None) && !is_replaced(6, Some(asked)));
        let without_replica = watch::channel(Leadership::default()).1;
        assert!(until_replaced(without_replica, asked, 0).now_or_never().is_none());
    }
}
