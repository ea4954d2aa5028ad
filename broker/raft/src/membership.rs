//! Membership and leadership of a group: growth, replacement and transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use covey_types::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as _};
use tokio::time::{Instant, timeout};

use super::group::{Group, chain};
use super::leadership::Transfer;
use super::raft::{LeaderId, Types};
use super::types::{ChangeError, Member};

/// Most entries that a learner may lack to become a voter; it gets the rest while the change is committed.
const CLOSE: u64 = 1_000;
/// Most entries that a follower may lack to receive the leadership; it gets the rest before it campaigns.
const AT_THE_TAIL: u64 = 256;
/// Time that a follower has to come that close.
const TAIL_WAIT: Duration = Duration::from_secs(2);

type WriteError = RaftError<Types, ClientWriteError<Types>>;

fn refused(error: WriteError) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => ChangeError::NotLeader(forward.leader_id),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))) => {
            ChangeError::InProgress
        }
        RaftError::APIError(other) => ChangeError::Refused(chain(&other)),
        RaftError::Fatal(_) => ChangeError::Stopped,
    }
}

impl Group {
    /// Changes the members, and gives up when this node does not lead.
    ///
    /// openraft answers a change only when its entry is applied or removed from this node's log. If the next leader removes this
    /// node from the group, neither ever happens.
    pub(super) async fn set_voters(
        &self,
        voters: BTreeMap<NodeId, Member>,
        learners: BTreeMap<NodeId, Member>,
    ) -> Result<(), ChangeError> {
        let mut leadership = self.leadership.clone();
        let now = *leadership.borrow();
        if !now.ours {
            return Err(ChangeError::NotLeader(now.leader));
        }
        tokio::select! {
            // A change that removes this node succeeds and ends the leadership.
            biased;
            changed = self.change_members(voters, learners) => changed,
            lost = leadership.wait_for(|now| !now.ours) => {
                Err(lost.map_or(ChangeError::Stopped, |now| ChangeError::NotLeader(now.leader)))
            }
        }
    }

    /// Adds learners, changes the voters in one joint change if the new ones are close, and removes all other learners.
    async fn change_members(
        &self,
        voters: BTreeMap<NodeId, Member>,
        learners: BTreeMap<NodeId, Member>,
    ) -> Result<(), ChangeError> {
        self.quiescence.wake().await;
        let wanted: BTreeMap<NodeId, Member> = voters.iter().chain(&learners).map(|(id, m)| (*id, *m)).collect();
        let status = self.status();
        let known: BTreeMap<NodeId, Member> =
            status.voters.iter().chain(&status.learners).map(|(id, m)| (*id, *m)).collect();
        for (id, member) in &wanted {
            if known.get(id) != Some(member) {
                self.add_node(*id, *member, known.contains_key(id)).await?;
            }
        }
        let status = self.status();
        // The leader itself may be a learner, and has no lag.
        let is_ready =
            |id: &NodeId| status.voters.contains_key(id) || id == self.raft.node_id() || status.is_close(*id, CLOSE);
        let behind = voters.keys().copied().find(|id| !is_ready(id));
        let ids: BTreeSet<NodeId> = voters.keys().copied().collect();
        let current: BTreeSet<NodeId> = status.voters.keys().copied().collect();
        if behind.is_none() && (status.joint || ids != current) {
            let change = ChangeMembers::ReplaceAllVoters(ids);
            self.raft.change_membership(change, true).await.map_err(refused)?;
        }
        let leavers: BTreeSet<NodeId> =
            self.status().learners.keys().filter(|id| !wanted.contains_key(id)).copied().collect();
        if !leavers.is_empty() {
            self.raft.change_membership(ChangeMembers::RemoveNodes(leavers), true).await.map_err(refused)?;
        }
        behind.map_or(Ok(()), |id| Err(ChangeError::Behind(id)))
    }

    /// Adds a learner, or changes the ordinal of a known node.
    async fn add_node(&self, id: NodeId, member: Member, moved: bool) -> Result<(), ChangeError> {
        let result = if moved {
            let nodes = BTreeMap::from([(id, member)]);
            self.raft.change_membership(ChangeMembers::SetNodes(nodes), true).await
        } else {
            self.raft.add_learner(id, member, false).await
        };
        result.map(drop).map_err(refused)
    }

    /// Waits until a follower has just answered and lacks at most [`AT_THE_TAIL`] entries.
    async fn await_tail(&self, id: NodeId) -> Result<(), ChangeError> {
        // The metrics of a quiescent group do not change.
        self.quiescence.activate();
        // The engine sends no heartbeat to a follower that has answered within this time.
        let recent = Duration::from_millis(self.raft.config().heartbeat_min_interval.unwrap_or(0));
        let (asked, mut metrics) = (Instant::now(), self.raft.metrics());
        let mut needs_heartbeat = true;
        loop {
            let status = self.status();
            let answered = metrics.borrow_watched().heartbeat.as_ref().and_then(|answered| *answered.get(&id)?);
            if answered.is_some_and(|sent| sent.elapsed() <= asked.elapsed() + recent)
                && status.is_close(id, AT_THE_TAIL)
            {
                return Ok(());
            }
            // Only a leader reports lags.
            if status.lag.is_empty() {
                return Err(ChangeError::NotLeader(status.leader));
            }
            if std::mem::take(&mut needs_heartbeat) {
                self.raft.trigger().heartbeat().await.map_err(|_| ChangeError::Stopped)?;
            }
            metrics.changed().await.map_err(|_| ChangeError::Stopped)?;
        }
    }

    /// Transfers the leadership. Commands are refused from then on, until a node leads in a higher term.
    pub(super) async fn transfer_leader(&self, to: NodeId) -> Result<(), ChangeError> {
        let _alone = self.transferring.lock().await;
        let status = self.status();
        // `ours` shows a resignation a little later.
        let has_resigned = self.transfer.borrow().is_some_and(|last| last.from.term == status.term);
        if has_resigned || !self.leadership.borrow().ours {
            return Err(ChangeError::NotLeader(status.leader));
        }
        if status.leader == Some(to) {
            return Ok(());
        }
        if !status.voters.contains_key(&to) {
            return Err(ChangeError::Behind(to));
        }
        timeout(TAIL_WAIT, self.await_tail(to)).await.map_err(|_| ChangeError::Behind(to))??;
        let mut leadership = self.leadership.clone();
        let before = leadership.borrow().term;
        let from = LeaderId { term: before, node_id: *self.raft.node_id() };
        self.raft.trigger().transfer_leader(to).await.map_err(|_| ChangeError::Stopped)?;
        // Only now, since the caller may drop this future. An engine that was not told keeps sending heartbeats, so no other
        // node would be elected in place of this one.
        self.transfer.send_replace(Some(Transfer { from, to }));
        let landed = leadership.wait_for(|now| now.term > before && now.leader.is_some());
        match timeout(self.election_max * 4, landed).await {
            Ok(Ok(now)) if now.leader == Some(to) => Ok(()),
            Ok(Ok(_)) | Err(_) => Err(ChangeError::NotTaken(to)),
            Ok(Err(_)) => Err(ChangeError::Stopped),
        }
    }
}
