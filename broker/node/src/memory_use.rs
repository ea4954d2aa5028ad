//! Use of the limits of memory for sessions, subscriptions, queues and wills, for metrics (docs/adr/0029-queue-memory.md).

use covey_types::GroupId;

use crate::node::Node;

/// State of sessions that has a limit of memory of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryKind {
    /// Subscriptions of the transient sessions on the node.
    TransientSubscriptions,
    /// Subscriptions of durable sessions and shares in the fullest shard that the node leads.
    DurableSubscriptions,
    /// The index of the queues of all shards that the node has in memory.
    Queues,
    /// Wills in the fullest shard that the node leads.
    Wills,
    /// Durable sessions in the fullest shard that the node leads.
    DurableSessions,
    /// Messages that wait for the transient sessions of unreachable nodes. Every node holds all of them.
    Hints,
}

/// Use of one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUse {
    /// Bytes that are charged.
    pub used: u64,
    /// Bytes at which refusals begin. Short queues and small wills are still taken, so `used` can be higher.
    pub limit: u64,
}

impl MemoryUse {
    /// Returns the use of a limit on this node.
    pub fn read(node: &Node, kind: MemoryKind) -> Self {
        let led = node.groups_led().filter_map(GroupId::as_shard);
        match kind {
            MemoryKind::TransientSubscriptions => node.filters.memory_use(),
            MemoryKind::DurableSubscriptions => node.memory().subscription_use(led),
            MemoryKind::Queues => node.memory().queue_use(&node.shard_ids().collect::<Vec<_>>()),
            MemoryKind::Wills => node.memory().will_use(led),
            MemoryKind::DurableSessions => node.memory().session_use(led),
            MemoryKind::Hints => node.handoff.memory_use(),
        }
    }
}
