//! Membership: formation, hello between nodes, joining with an empty disk, and the voters of the groups that this node
//! leads.
//!
//! ```text
//! no cluster id --Initialize (from the operator)--> member     the disk belongs to its cluster for good
//!       '--------Join (admitted by the meta leader)--> member
//! member --Resize (from the operator)--> retiring              a voter of no group, still serving its clients
//! retiring --Leave (from the operator, when its pod has stopped)--> removed
//! ```
//!
//! A removed node that starts again learns from a hello that it has left. It marks its disk, which is emptied at the next
//! start.

mod balance;
mod disks;
mod form;
mod handover;
mod hellos;
mod hung_disk;
mod identity;
mod join;
mod level;
mod recover;
mod resize;
mod voters;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::proto;
use covey_peer::Pool;
use covey_raft::{ChangeError, Purpose};
use covey_supervise::ticks;
use covey_types::{GroupId, NodeId, Ordinal};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::{info, warn};

pub use form::FormError;
pub use identity::{Identity, Obsolete};
pub(crate) use level::FormatLevel;
pub use recover::recover;
pub use resize::ResizeError;
pub(crate) use voters::{Roster, has_replica, voters_of};

use crate::lease::Report;
use crate::node::Node;

/// Interval at which a node tries to join, or checks the voters of the groups that it leads.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Forms the cluster, joins it and keeps the groups' voters.
#[derive(Debug)]
pub struct Membership {
    /// The node.
    node: Arc<Node>,
    /// Its identity.
    identity: Arc<Identity>,
    /// Connections to other nodes, also before they are members.
    pool: Pool,
    /// What the other nodes answer while this one asks to join.
    obstacle: Mutex<String>,
    /// Tells whether the disk of this node hangs.
    disk: Mutex<hung_disk::Detector>,
}

impl Membership {
    pub(crate) fn new(node: Arc<Node>, identity: Arc<Identity>, pool: Pool) -> Arc<Self> {
        Arc::new(Self { node, identity, pool, obstacle: Mutex::default(), disk: Mutex::default() })
    }

    /// Returns the identity of the node.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Answers a hello of another node, which has called from this address. A node that has left is told so.
    pub(crate) fn on_hello(&self, hello: &proto::HelloRequest, from: IpAddr) -> proto::HelloReply {
        let (reply, node) = (self.identity.on_hello(hello), NodeId::new(hello.node_id));
        if !reply.refused.is_empty() {
            return reply;
        }
        if self.node.meta.state.read().has_left(node) {
            return proto::HelloReply { left: true, ..reply };
        }
        if self.is_replaced(node) {
            let refused = format!("another disk has replaced this one as that of node {}", hello.ordinal);
            warn!(%node, ordinal = hello.ordinal, refused, "refused a node's hello");
            // A shard that this node does not hold may need the disk for its majority.
            let outdated = self.node.groups_held().eq(self.node.groups());
            return proto::HelloReply { refused, outdated, ..reply };
        }
        self.note_caller(node, Ordinal::new(hello.ordinal), from);
        reply
    }

    /// Directs the connections for an ordinal to a node that has called, unless that one was replaced.
    fn note_caller(&self, node: NodeId, ordinal: Ordinal, from: IpAddr) {
        match self.node.members_by_ordinal().get(&ordinal) {
            Some(member) if *member == node => self.pool.prefer(node, ordinal),
            Some(_) if self.is_removed(node) => return,
            _ => {}
        }
        self.pool.on_call(ordinal, from);
    }

    fn is_removed(&self, node: NodeId) -> bool {
        self.node.meta.state.read().member(node).is_some_and(|member| member.removed)
    }

    /// Returns whether a node was removed, and votes in no group that this node holds. Two disks that a recovery has given up are a
    /// majority of the voters that they know, so their entries must not reach the groups here.
    fn is_replaced(&self, node: NodeId) -> bool {
        self.is_removed(node)
            && !self.node.groups_held().any(|group| self.node.group_status(group).voters.contains_key(&node))
    }

    /// Returns what this node tells others about itself.
    pub(crate) fn report(&self) -> Report {
        let (heard, mut members) =
            (self.node.router.peers.heard(self.node.config.fence.lease / 2), self.node.members_by_ordinal());
        // On a saturated network the answers wait behind the data for seconds. That is not a cut.
        members.retain(|ordinal, node| heard.contains(node) || self.pool.is_connected(*node, *ordinal, Purpose::Watch));
        Report {
            can_lead: self.node.has_lease() && !self.disk.lock().hangs(),
            reaches: members.into_values().collect(),
            level: FormatLevel::OWN,
            cluster_level: self.node.format_level.get(),
            access_revision: self.node.access_revisions.own(),
        }
    }

    /// Joins while this disk belongs to no cluster, then keeps the voters of the groups that this node leads. Runs
    /// until shutdown.
    pub(crate) async fn run(self: Arc<Self>) {
        let work = async {
            while self.identity.cluster().is_none() {
                sleep(CHECK_INTERVAL).await;
                // The operator may have formed the cluster during the sleep.
                if self.identity.cluster().is_none() {
                    self.try_join().await;
                }
            }
            // A group that cannot commit its change must not hold up the others.
            join_all(self.node.groups().map(|group| self.keep_voters(group))).await;
        };
        self.node.tasks.shutdown().run_until_cancelled(Box::pin(work)).await;
    }

    /// Changes the members of a group whenever this node leads it and they are not the wanted ones. Never returns.
    async fn keep_voters(&self, group: GroupId) {
        let mut ticks = ticks(CHECK_INTERVAL);
        // A change takes many rounds. Its goal and its obstacle are logged only when they are new.
        let (mut goal, mut obstacle) = (None, None);
        loop {
            ticks.tick().await;
            let is_due = |roster: &Roster| !roster.staying.is_empty() && !self.node.has_wanted_members(group, roster);
            let Some(roster) = self.node.leads(group).then(|| self.node.roster()).filter(is_due) else {
                (goal, obstacle) = (None, None);
                continue;
            };
            if goal.as_ref() != Some(&roster) {
                let (voters, learners) = voters_of(group, &roster);
                info!(%group, voters = voters.len(), learners = learners.len(), "changing the group's members");
            }
            let error = self.change_members(group, &roster).await.err();
            match error.as_ref().filter(|_| error != obstacle) {
                Some(ChangeError::Behind(node)) => info!(%group, %node, "waiting for a node to catch up"),
                Some(error) => warn!(%group, %error, "failed to change the group's members; retrying"),
                None => {}
            }
            (goal, obstacle) = (Some(roster), error);
        }
    }

    /// Makes the next change towards the group's wanted voters and learners.
    async fn change_members(&self, group: GroupId, roster: &Roster) -> Result<(), ChangeError> {
        let (voters, mut learners) = voters_of(group, roster);
        let status = self.node.group_status(group);
        if voters.contains_key(&self.node.id) {
            // A former voter is a learner until the next change. Unless it hears of this commit, it asks for Pre-Votes forever.
            let leaves = |node: NodeId| !voters.contains_key(&node) && roster.nodes().any(|member| member == node);
            learners.extend(status.voters.into_iter().filter(|(node, _)| leaves(*node)));
            return self.node.raft.set_voters(group, voters, learners).await;
        }
        // A leader that removes itself leaves the group without one until an election. It lets the new voters in, and one
        // of them, as leader, removes it.
        if status.joint || !voters.keys().all(|voter| status.voters.contains_key(voter)) {
            let both = voters.into_iter().chain(status.voters).collect();
            return self.node.raft.set_voters(group, both, learners).await;
        }
        // A voter that is cut from the other new ones could not complete the change. One without a lease may not know of it, and undo it.
        let (voters, leased) = (voters.into_keys().collect::<Vec<_>>(), self.node.lease.leased());
        let electable = handover::electable(&self.ask_reached().await, &voters, &voters);
        let candidates =
            preferring(preferring(voters, |voter| electable.contains(voter)), |voter| leased.contains(voter));
        let Some(successor) = status.successor(candidates.into_iter()) else { return Ok(()) };
        self.node.raft.transfer_leader(group, successor).await?;
        info!(%group, %successor, "handed the leadership over, because this node is to leave the group");
        Ok(())
    }
}

/// Returns the preferred ones of the nodes; all of them if there are none.
pub(crate) fn preferring(mut nodes: Vec<NodeId>, is_preferred: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
    if nodes.iter().any(&is_preferred) {
        nodes.retain(is_preferred);
    }
    nodes
}
