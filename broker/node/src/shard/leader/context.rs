//! Callbacks that a shard's leader makes into the node.

use std::time::Duration;

use covey_core::meta::Command;
use covey_core::shard::Publication;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use crate::publish::{DueWill, Reading};

/// Callbacks of a leader into the node.
pub(crate) trait LeaderContext: Send + Sync + 'static {
    /// Commits a command in meta, retrying until it has an answer, and waits until it is applied here. Returns its log
    /// index, or `None` if meta refused it.
    fn propose_meta(&self, command: Command) -> BoxFuture<'static, Option<u64>>;
    /// Waits until every node that may hold a lease has applied meta up to the index.
    fn await_route(&self, index: u64) -> BoxFuture<'static, ()>;
    /// Returns the log index up to which this node has applied meta.
    fn meta_applied(&self) -> u64;
    /// Reads the next slice of retained messages; the second value is the reading of the rest, `None` if that was all.
    fn read_retained(&self, reading: Reading) -> BoxFuture<'static, (Vec<Publication>, Option<Reading>)>;
    /// Resolves to an index of the retained group that covers all writes before the call, once this node has applied it.
    fn retained_index(&self) -> BoxFuture<'static, u64>;
    /// Returns whether a later write has replaced or deleted the retained message of a live copy. This node must have applied `index`.
    fn is_replaced(&self, topic: &str, index: u64, body: &[u8]) -> bool;
    /// Publishes a will, retrying; returns when every shard and peer that it matched has answered.
    /// `routed` is dropped once the will is stored and on its way to them, or discarded.
    fn publish_will(&self, due: DueWill, routed: oneshot::Sender<()>) -> BoxFuture<'static, ()>;
    /// Asks the shard of the client's session whether it has the subscription; `None` if that is not known.
    fn has_subscription(&self, client: Box<str>, filter: Box<str>) -> BoxFuture<'static, Option<bool>>;
    /// Returns whether a further durable session may be opened for a user who has this many in the shard.
    fn has_room_for_session(&self, of_user: usize) -> bool;
    /// Counts a QoS 0 message that was dropped because the leader, a link or its receiver lags.
    fn on_overrun(&self);
    /// Counts a QoS 0 message that was dropped because its link has ended, or the node of its receiver has none.
    fn on_unreachable(&self);
    /// Counts a QoS 0 message that was dropped because a newer retained message has overtaken it.
    fn on_outdated(&self);
    /// Counts messages that full inboxes did not take.
    fn on_missed(&self, count: u64);
    /// Counts messages that expired in inboxes.
    fn on_expired(&self, count: u64);
    /// Counts and logs the messages that were in the inbox of a session or a share when it ended.
    fn on_discarded(&self, owner: &str, count: u64);
    /// Counts a client that has resumed its session after this time.
    fn on_returned(&self, offline: Duration);
}
