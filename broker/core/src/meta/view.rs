//! Read access to the state of the meta group.

use covey_codec::QoS;
use covey_types::{NodeEpoch, NodeId, Ordinal, ShardId};

use super::{Header, Hints, Member, MetaState};
use crate::subscriptions::{Matches, receivers};
use crate::topic::Name;

/// Bytes that the row of a route or of a member takes on disk at most, besides a filter.
const ROW_BYTES: u64 = 64;

impl MetaState {
    /// Estimates the bytes that all rows take on disk.
    pub fn row_bytes(&self) -> u64 {
        self.filter_bytes + self.hints.bytes() + ROW_BYTES * (self.routes.len() + self.members.len()) as u64
    }

    /// Returns the cluster id and the counters.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// All nodes that ever were members, removed ones included.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members.iter().map(|(node, member)| (*node, member))
    }

    /// The nodes that are members, without removed ones.
    pub fn present_members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members().filter(|(_, member)| !member.removed)
    }

    /// Returns the number of nodes that the cluster is to have; `None` if it was never told, and then no member retires.
    pub fn size(&self) -> Option<u32> {
        self.size
    }

    /// Returns whether the member with this ordinal is to leave the cluster.
    pub fn retires(&self, ordinal: Ordinal) -> bool {
        self.size.is_some_and(|size| ordinal.get() >= size)
    }

    /// Returns whether the node has left, and no other node has its ordinal: what its disk holds is not needed any more.
    pub fn has_left(&self, node: NodeId) -> bool {
        let Some(left) = self.members.get(&node).filter(|member| member.removed) else { return false };
        !self.present_members().any(|(_, member)| member.ordinal == left.ordinal)
    }

    /// Returns a node that is or was a member.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// Returns the messages that wait for unreachable nodes.
    pub fn hints(&self) -> &Hints {
        &self.hints
    }

    /// Returns the open epoch of a node and the log index of the newest hint for it; `None` if it has no hint.
    pub fn last_hint_for(&self, node: NodeId) -> Option<(NodeEpoch, u64)> {
        let epoch = self.member(node)?.open_epoch()?;
        Some((epoch, self.hints.last_index(epoch)?))
    }

    /// Returns the shards with a subscription that matches the name, each with its highest QoS over all matching
    /// filters.
    pub fn matches(&self, name: &Name<impl AsRef<str>>) -> Matches<ShardId, QoS> {
        receivers(&self.tree, name, |_, qos| Some(*qos), |highest, qos| *highest = (*highest).max(*qos))
    }

    /// Returns the routes of a shard in the order of their filters, from `first` on.
    pub fn routes_from(&self, shard: ShardId, first: &str) -> impl Iterator<Item = (&str, QoS)> + use<'_> {
        let first = (shard, Box::<str>::from(first));
        self.routes
            .range(first..)
            .take_while(move |((owner, _), _)| *owner == shard)
            .map(|((_, filter), qos)| (&**filter, *qos))
    }

    /// Returns the number of the last fence or change of a shard's routes; 0 before the first.
    pub fn order_of(&self, shard: ShardId) -> u64 {
        self.fences.get(&shard).copied().unwrap_or_default()
    }

    /// Returns the highest QoS of a shard's subscriptions with exactly this filter; `None` if there is no route.
    pub fn route(&self, shard: ShardId, filter: &str) -> Option<QoS> {
        self.routes.get(&(shard, filter.into())).copied()
    }
}
