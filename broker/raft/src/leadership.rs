//! Tells the node who leads a group, and whether this node can act as its leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_types::{GroupId, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::formation::elected;
use super::group::{NodeContext, chain};
use super::quiescence::Quiescence;
use super::raft::{LeaderId, LogId, Raft, Types, Vote};
use super::types::Leadership;

/// Number of the longest election timeouts for which a leader may go without an answer of a majority. openraft refuses commands
/// after one, but stays leader until it sees a higher term. With four, a busy machine does not make the node close its links.
pub(super) const QUORUM_TIMEOUTS: u32 = 4;

/// A transfer of this node's leadership.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    /// This node, and the term in which it has resigned.
    pub(super) from: LeaderId,
    /// This node itself if it has no successor.
    pub(super) to: NodeId,
}

/// The part of the engine's metrics that decides which nodes a replica watches. The rest changes with each entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ballot {
    pub(super) vote: Vote,
    /// The entry that names the voters.
    membership: Option<LogId>,
}

impl Ballot {
    pub(super) fn of(server: &RaftServerMetrics<Types>) -> Self {
        Self { vote: server.vote, membership: *server.membership_config.log_id() }
    }
}

/// Publishes the [`Leadership`] and the [`Ballot`] of one group; one task per group.
pub(super) struct Watcher {
    /// Id of the group.
    pub(super) group: GroupId,
    /// Handle of the engine.
    pub(super) raft: Raft,
    /// Leader that proposed the last applied entry.
    pub(super) applied_leader: watch::Receiver<Option<LeaderId>>,
    /// Last transfer that this node has begun.
    pub(super) transfer: watch::Receiver<Option<Transfer>>,
    pub(super) ballot: watch::Sender<Ballot>,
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
                publish(&self.ballot, Ballot::of(&server));
                (server.state, server.vote.leader_id, elected(server.current_leader, server.vote.leader_id.term))
            };
            // With an applied entry of this leader in this term, the state machine has everything before it.
            let is_ready = state == ServerState::Leader && *self.applied_leader.borrow_and_update() == Some(leader_id);
            confirmed = is_ready.then(|| confirmed.max(self.last_confirmation()).unwrap_or_else(Instant::now));
            let remaining = confirmed.and_then(|at| (self.election_max * QUORUM_TIMEOUTS).checked_sub(at.elapsed()));
            let has_majority = remaining.is_some();
            let ours =
                has_majority && self.transfer.borrow_and_update().is_none_or(|transfer| transfer.from != leader_id);
            let changed = publish(&self.leadership, Leadership { term: leader_id.term, leader, ours });
            if changed && is_ready && !has_majority {
                tracing::warn!(group = %self.group, "no majority of the voters answers; this node stops leading the group");
            }
            // A leader that has lost its majority serves again soon after it is back.
            let recheck = remaining.unwrap_or_default().max(self.election_max / 8);
            let alive = tokio::select! {
                changed = server.changed() => changed.is_ok(),
                changed = self.applied_leader.changed() => changed.is_ok(),
                changed = self.transfer.changed() => changed.is_ok(),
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

/// Sends a value unless it equals the last one. Returns whether it was sent.
fn publish<T: Copy + PartialEq>(sender: &watch::Sender<T>, value: T) -> bool {
    sender.send_if_modified(|last| std::mem::replace(last, value) != value)
}

/// Resolves when this node has learned of a new leader since `known`, other than `leader`; never on a node without a replica of the group.
///
/// The term alone does not show that: it rises with the vote for a candidate, and one term can have several leaders.
pub async fn until_replaced(mut leadership: watch::Receiver<Leadership>, leader: NodeId, known: Leadership) {
    let is_new = |now: &Leadership| (now.term, now.leader) != (known.term, known.leader);
    let is_replaced = |now: &Leadership| is_new(now) && now.leader.is_some_and(|now| now != leader);
    if leadership.wait_for(is_replaced).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Waits for the answer of `leader`. Returns `None` once it is [replaced](until_replaced): a request to a node that has fallen silent
/// stays open for seconds, and its successor serves long before.
///
/// `known` must be from before `leader` was chosen, so before the request whose answer has named it.
pub async fn unless_replaced<T>(
    leadership: watch::Receiver<Leadership>,
    leader: NodeId,
    known: Leadership,
    answer: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        answer = answer => Some(answer),
        () = until_replaced(leadership, leader, known) => None,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_leader_is_replaced_when_another_one_becomes_known() {
        let [asked, other] = [1, 2].map(|id| Some(NodeId::new(id)));
        let leadership = |(term, leader)| Leadership { term, leader, ours: false };
        let is_replaced = |known, now| {
            let (_sender, receiver) = watch::channel(leadership(now));
            until_replaced(receiver, NodeId::new(1), leadership(known)).now_or_never().is_some()
        };
        for known in [(5, asked), (5, other), (6, None), (6, asked)] {
            assert!(is_replaced(known, (6, other)), "{known:?}");
            assert!([known, (7, None), (7, asked)].iter().all(|now| !is_replaced(known, *now)), "{known:?}");
        }
        let without_replica = watch::channel(Leadership::default()).1;
        assert!(until_replaced(without_replica, NodeId::new(1), Leadership::default()).now_or_never().is_none());
    }
}
