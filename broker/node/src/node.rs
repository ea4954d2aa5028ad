//! One broker of the cluster, as the rest of the process sees it: its sessions, its groups and its state.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_codec::MqttStr;
use covey_contract::config::Config;
use covey_core::meta::Command;
use covey_raft::{ChangeError, GroupStatus, RaftGroups, RowReader};
use covey_types::{GroupId, NodeId, Ordinal, ShardId};
use futures::future::BoxFuture;
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use crate::access_revisions::AccessRevisions;
use crate::lease::{Lease, Request};
use crate::membership::{FormatLevel, Roster, has_replica, preferring, voters_of};
use crate::network::Network;
use crate::pressure::TRANSIENT_DIVISOR;
use crate::publish::{Attempt, Fill, RetainedMessages, Router, message};
use crate::session::{NodeSessions, Surveyed};
use crate::shard::Memory;
use crate::state::{MetaReplica, ShardReplica};
use crate::tasks::Tasks;
use crate::transient::{Filters, Handoff, Incoming};
use crate::usage::ClusterUsage;

/// A replica that lacks at most this many entries counts as in sync.
const IN_SYNC_LAG: u64 = 100;
// A rollout must not wait for a follower that only awaits its next batch.
const _: () = assert!(IN_SYNC_LAG >= 2 * covey_raft::BATCH_ENTRIES);
/// Time for the ends of drained connections when the node stops: a will waits up to 4 s, and its commit may take an election.
const DEFERRED_ENDS: Duration = Duration::from_secs(6);
/// Time for other nodes to take over leaderships when the node stops.
const HANDOVER: Duration = Duration::from_secs(5);
/// Time for meta to commit the end of this node's epoch when the node stops.
const EPOCH_END: Duration = Duration::from_secs(1);
/// Pause before that end is proposed again.
const RETRY: Duration = Duration::from_millis(20);

/// One broker of the cluster.
pub struct Node {
    /// Node id, made once per data directory.
    pub(crate) id: NodeId,
    /// The broker's configuration.
    pub(crate) config: Arc<Config>,
    /// The Raft groups.
    pub(crate) raft: RaftGroups,
    /// Applied state of the meta group: members, epochs and routes.
    pub(crate) meta: Arc<MetaReplica>,
    /// Applied state of each shard, by shard number; without meaning where this node has no replica.
    pub(crate) replicas: Vec<Arc<ShardReplica>>,
    /// Which entries all members can apply.
    pub(crate) format_level: FormatLevel,
    /// Which access document this node enforces.
    pub(crate) access_revisions: Arc<AccessRevisions>,
    /// This node's epoch and lease.
    pub(crate) lease: Arc<Lease>,
    /// Space and memory on all replicas.
    pub(crate) usage: Arc<ClusterUsage>,
    /// Sends publishes to shards, other nodes and local sessions.
    pub(crate) router: Arc<Router>,
    /// Writes and reads the retained messages.
    pub(crate) retained: Arc<RetainedMessages>,
    /// Sessions of this node, as connections use them.
    pub(crate) sessions: NodeSessions,
    /// Subscriptions of the transient sessions on this node.
    pub(crate) filters: Arc<Filters>,
    /// Streams on which other nodes publish to the transient sessions here.
    pub(crate) incoming: Arc<Incoming>,
    /// Passes messages for transient sessions through meta while their node is unreachable.
    pub(crate) handoff: Arc<Handoff>,
    /// Reaches the services of other nodes.
    pub(crate) network: Arc<Network>,
    /// Starts tasks, and waits for them at the end.
    pub(crate) tasks: Tasks,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Node {
    /// Returns the node id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the broker's configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the sessions of this node, as connections use them.
    pub fn sessions(&self) -> NodeSessions {
        self.sessions.clone()
    }

    /// Returns whether this node holds a valid lease now.
    pub fn has_lease(&self) -> bool {
        self.lease.valid_epoch().is_some()
    }

    /// Returns whether a member may hold a lease, by the count of the meta leader; `None` unless this node leads meta.
    pub fn may_hold_lease(&self, member: NodeId) -> BoxFuture<'_, Option<bool>> {
        Box::pin(self.network.ask_grantor(move |answer| Request::MayHoldLease(member, answer)))
    }

    /// Returns whether this node knows that all members read the entries of its version.
    pub fn is_format_level_current(&self) -> bool {
        self.format_level.is_current()
    }

    /// Returns the number of sessions that connections of this node hold.
    pub fn sessions_here(&self) -> usize {
        self.router.sessions.len()
    }

    /// Returns the number of sessions on this node, by the name of their user in the access document. Other users are omitted.
    pub fn clients_by_user(&self) -> HashMap<String, u32> {
        self.router.sessions.by_user()
    }

    /// Asks the clients of a user that are connected to this node for their subscriptions.
    pub fn survey(&self, username: &str) -> Vec<Surveyed> {
        self.router.sessions.survey(username)
    }

    /// Returns the number of transient sessions on this node.
    pub fn transient_sessions(&self) -> usize {
        self.router.sessions.transient()
    }

    /// Returns the number of durable sessions in the shards that this node leads.
    pub fn durable_sessions(&self) -> usize {
        let led = self.replicas.iter().zip(self.shard_ids()).filter(|(_, shard)| self.leads(GroupId::shard(*shard)));
        led.map(|(replica, _)| replica.state.lock().durable_sessions()).sum()
    }

    /// Returns the number of members that this node hears, itself included, and the number of members of the cluster.
    pub fn members_heard(&self) -> (usize, usize) {
        let members = self.meta.state.read().present_members().count();
        (1 + self.router.peers.heard(self.config.fence.lease).len(), members)
    }

    /// Returns the ordinals of the other members that this node hears and that stay in the cluster.
    pub fn others_heard(&self) -> Vec<Ordinal> {
        let (heard, size) = (self.router.peers.heard(self.config.fence.lease), self.cluster_size());
        let others = self.members_by_ordinal().into_iter().filter(|(_, node)| heard.contains(node));
        others.map(|(ordinal, _)| ordinal).filter(|ordinal| size.is_none_or(|size| ordinal.get() < size)).collect()
    }

    /// Publishes a message of the broker itself at QoS 0. A node without a lease publishes nothing.
    pub fn announce(&self, topic: MqttStr, payload: Bytes) {
        if let Some(epoch) = self.lease.valid_epoch() {
            drop(self.router.route(&message::of_broker(topic, payload), Attempt::First, Fill::Window, epoch));
        }
    }

    /// Sets the bytes by which the free space of the volume is below the reserve; 0 while it is not. The caller repeats it at intervals.
    ///
    /// With a shortfall this node refuses messages that have to be stored, and new durable sessions in the shards that it leads, so
    /// that what is queued can be delivered and acknowledged. If its queues are at least that large, all nodes refuse them for its shards.
    pub fn set_shortfall(&self, bytes: u64) {
        self.usage.set_shortfall(bytes);
    }

    /// Sets whether the process is above its memory watermark (docs/adr/0081-memory-watermark.md).
    ///
    /// While it is, durable sessions, their subscriptions, wills and retained messages stop growing, and transient subscriptions have a
    /// quarter of their limit. The other nodes follow about a second later. The connections of this node have a quarter of their budget.
    pub fn set_memory_pressure(&self, is_high: bool) {
        self.usage.pressure.set_here(is_high);
        let (whole, packet) = (self.config.mqtt.max_buffered_bytes, u64::from(self.config.mqtt.max_packet_size));
        // A queued message that exhausted the budget by itself would close its subscriber at each connection.
        let budget = if is_high { (whole / TRANSIENT_DIVISOR).max(packet).min(whole) } else { whole };
        self.sessions.budget().set_limit(usize::try_from(budget).unwrap_or(usize::MAX));
    }

    /// Returns the bytes that the connections of this node hold.
    pub fn buffered_bytes(&self) -> usize {
        self.sessions.budget().used()
    }

    /// Returns the memory of this node for the state of its shards.
    pub(crate) fn memory(&self) -> Memory {
        Memory::new(self.config.mqtt.max_buffered_bytes, self.replicas.clone())
    }

    /// Returns the number of publishes at QoS 1 and 2 that have waited for their acknowledgement since before the previous
    /// call.
    pub fn stalled_publishes(&self) -> usize {
        self.sessions.unanswered().end_round()
    }

    /// Returns the number of shards to whose leader this node has had no link for ten seconds. Durable sessions of such a
    /// shard get no deliveries here, and publishes to them are not acknowledged.
    pub fn unreachable_shards(&self) -> usize {
        self.router.shards.iter().filter(|shard| shard.is_unreachable()).count()
    }

    /// Returns the number of retained messages and the bytes that they are charged.
    pub fn retained_size(&self) -> (usize, u64) {
        self.retained.size()
    }

    /// Returns the members that were not removed, by ordinal, as of the meta entries applied here.
    pub fn members_by_ordinal(&self) -> BTreeMap<Ordinal, NodeId> {
        self.meta.members_by_ordinal()
    }

    /// Returns the members that were not removed, and which of them may vote, as of the meta entries applied here.
    pub(crate) fn roster(&self) -> Roster {
        self.meta.roster(&self.raft)
    }

    /// Returns the number of nodes that the cluster is to have, as of the meta entries applied here; `None` if it was
    /// never told.
    pub fn cluster_size(&self) -> Option<u32> {
        self.meta.state.read().size()
    }

    /// Returns whether the voters and learners of a group that this node leads are those that the roster requires.
    pub(crate) fn has_wanted_members(&self, group: GroupId, roster: &Roster) -> bool {
        let (voters, learners) = voters_of(group, roster);
        let status = self.raft.status(group);
        // A joint change that an earlier leader left unfinished is still to be completed.
        !status.joint && status.voters == voters && status.learners == learners
    }

    /// Groups that this node leads and whose voters or learners are still to be changed.
    pub fn groups_changing(&self) -> impl Iterator<Item = GroupId> {
        let roster = self.roster();
        self.groups_elected_for().filter(move |group| !self.has_wanted_members(*group, &roster))
    }

    /// Returns whether this node is a member, as of the meta entries applied here.
    pub fn is_member(&self) -> bool {
        self.meta.state.read().member(self.id).is_some_and(|member| !member.removed)
    }

    /// All groups of the cluster.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        [GroupId::META, GroupId::RETAINED].into_iter().chain(self.shard_ids().map(GroupId::shard))
    }

    /// Returns what this node knows about a group.
    pub fn group_status(&self, group: GroupId) -> GroupStatus {
        self.raft.status(group)
    }

    /// Returns a reader of a group's applied rows; `None` after [`stop`](Self::stop), which waits for the readers.
    pub fn rows(&self, group: GroupId) -> Option<RowReader> {
        self.raft.rows(group)
    }

    /// Returns the leader of a group, as far as this node knows. It cannot know that of a group that it does not hold.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        self.raft.leadership(group).borrow().leader
    }

    /// Returns whether the group has a leader that can commit, as far as this node can tell: it hears the leader and a
    /// majority of the voters. The engine itself goes on to name the last leader when the others are gone.
    pub fn has_leader(&self, group: GroupId) -> bool {
        let heard = self.router.peers.heard(self.config.fence.lease);
        let hears = |node: &NodeId| *node == self.id || heard.contains(node);
        let status = self.raft.status(group);
        let voters = status.voters.keys().filter(|voter| hears(voter)).count();
        status.leader.as_ref().is_some_and(hears) && voters * 2 > status.voters.len()
    }

    /// Returns whether this node leads the group.
    pub fn leads(&self, group: GroupId) -> bool {
        self.raft.leadership(group).borrow().ours
    }

    /// Groups of which this node is a voter or a learner.
    pub fn groups_held(&self) -> impl Iterator<Item = GroupId> {
        let roster = self.roster();
        self.groups().filter(move |group| has_replica(&self.raft, self.id, *group, &roster))
    }

    /// Groups that this node leads.
    pub fn groups_led(&self) -> impl Iterator<Item = GroupId> {
        self.groups().filter(|group| self.leads(*group))
    }

    /// Groups whose elected leader this node is, also if no majority follows it now. Only the leader can report on the voters.
    /// A leader that has handed over and was removed never learns of its successor, so only the groups that it holds count.
    fn groups_elected_for(&self) -> impl Iterator<Item = GroupId> {
        self.groups_held().filter(|group| self.leader_of(*group) == Some(self.id))
    }

    pub(crate) fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        ShardId::all(self.config.cluster.shards)
    }

    /// Returns the voters that lack more than `IN_SYNC_LAG` entries, are not heard, or are no members any more, for each group
    /// that this node leads and that has such voters. A lost disk was in sync until its end, and its group has a copy less
    /// until another voter has taken its place. It is named by the member that has its ordinal now, if there is one.
    pub fn voters_behind(&self) -> BTreeMap<GroupId, Vec<NodeId>> {
        let members = self.members_by_ordinal();
        let behind = |group: GroupId| {
            let status = self.raft.status(group);
            let if_behind = |(node, lag): (&NodeId, &Option<u64>)| {
                let member = members.get(&status.voters.get(node)?.ordinal);
                let lags = lag.is_none_or(|lag| lag > IN_SYNC_LAG) || status.silent.contains(node);
                (lags || member != Some(node)).then(|| *member.unwrap_or(node))
            };
            let voters: Vec<NodeId> = status.lag.iter().filter_map(if_behind).collect();
            (!voters.is_empty()).then_some((group, voters))
        };
        self.groups_elected_for().filter_map(behind).collect()
    }

    /// Transfers the leadership of a group to a voter, and returns when that one leads.
    ///
    /// # Errors
    /// Returns [`ChangeError`] if this node does not lead, or the voter lacks entries or did not take over in time.
    pub fn transfer_leader(&self, group: GroupId, to: NodeId) -> BoxFuture<'_, Result<(), ChangeError>> {
        self.raft.transfer_leader(group, to)
    }

    /// Transfers every leadership to the voter that answers and lacks the fewest entries. Voters with a lease are preferred, since a
    /// node without one may not reach meta, which the new leader of a shard needs. A transfer that fails is logged and skipped.
    pub fn transfer_leaders(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let led: Vec<GroupId> = self.groups_led().collect();
            for group in led {
                let (status, leased) = (self.raft.status(group), self.lease.leased());
                let others = status.voters.keys().copied().filter(|node| *node != self.id).collect();
                // A node that has just died still has its lease.
                let others = preferring(others, |node| leased.contains(node) && status.is_close(*node, IN_SYNC_LAG));
                if let Some(to) = status.successor(others.into_iter())
                    && let Err(error) = self.transfer_leader(group, to).await
                {
                    debug!(%group, %error, "leadership not transferred");
                }
            }
        })
    }

    /// Prepares [`stop`](Self::stop) once the clients are closed: waits for the ends of their connections and for their last changes
    /// of subscriptions, transfers the leaderships, and ends the epoch. The node serves no client afterwards. Each step has a timeout,
    /// since a group may have no majority.
    pub fn prepare_stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // `stop` would cancel these ends, and their wills would come only with the end of this node's epoch.
            if timeout(DEFERRED_ENDS, self.sessions.finish_deferred_ends()).await.is_err() {
                info!("the ends of some connections were not committed in time, their wills come late");
            }
            if timeout(HANDOVER, self.transfer_leaders()).await.is_err() {
                info!("some leaderships were not transferred in time, their groups hold elections");
            }
            if timeout(EPOCH_END, self.end_epoch()).await.is_err() {
                info!("the end of the epoch was not committed in time, SUBACKs wait until the lease has expired");
            }
        })
    }

    /// Ends the epoch, first here and then in meta. Otherwise each SUBACK of a new filter would wait until the lease has expired,
    /// just when the clients of this node subscribe elsewhere.
    async fn end_epoch(&self) {
        let Some(epoch) = self.lease.release().await else { return };
        let command = Command::NodeDown { node: self.id, epoch }.encode();
        while self.raft.propose_at_leader(GroupId::META, command.clone()).await.is_err() {
            sleep(RETRY).await;
        }
    }

    /// Waits until all tasks have ended, and stops the groups. The token of [`StartOptions`](crate::StartOptions) must
    /// be cancelled before: the tasks end with it.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.tasks.finish().await;
            self.raft.stop().await;
        })
    }
}
