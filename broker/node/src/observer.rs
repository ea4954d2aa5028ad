//! Events of the node that are counted outside it.

use std::time::Duration;

/// Counts events of the node. Methods may be called from any task and must not block.
pub trait Observer: Send + Sync + 'static {
    /// A QoS 0 message was dropped because its receiver is not reachable.
    fn dropped_unreachable(&self);
    /// A QoS 0 message was dropped because too many bytes of its publisher wait to be routed, or too many wait for a
    /// link to a shard or a node.
    fn dropped_unrouted(&self);
    /// A retained message of QoS 0 was dropped because the retained messages are at their limit, or a will was not queued because the
    /// volume is nearly full.
    fn dropped_no_room(&self);
    /// A QoS 0 message was dropped because its subscriber has got a newer retained message of the topic, or a retained publish
    /// because a later connection of its client has written to the topic.
    fn dropped_outdated(&self);
    /// A QoS 0 message was dropped because the client's connection is too slow.
    fn dropped_slow(&self);
    /// `count` full inboxes did not take a message.
    fn missed(&self, count: u64);
    /// `count` messages expired in inboxes, or before they were routed.
    fn expired(&self, count: u64);
    /// `count` messages were in the inbox of a session or a share when it ended.
    fn discarded(&self, count: u64);
    /// A publish at QoS 1 or 2 may be acknowledged, `after` its arrival.
    fn acknowledged(&self, after: Duration);
    /// The client of a durable session has resumed it after the session was offline for this time.
    fn returned(&self, offline: Duration);
}
