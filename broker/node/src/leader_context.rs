//! The node, as the leaders of its shards use it.

use std::sync::Arc;
use std::time::Duration;

use covey_contract::log_limited;
use covey_contract::rate::{NAME_BYTES, cut};
use covey_core::meta::{Answer, Command};
use covey_core::shard::Publication;
use covey_raft::RaftGroups;
use covey_types::GroupId;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tracing::warn;

use crate::Observer;
use crate::network::Network;
use crate::publish::{DueWill, Reading, RetainedMessages, WillPublisher};
use crate::shard::LeaderContext;
use crate::tally::Tally;

/// Pause before another attempt at something that must succeed.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Timeout of a proposal in meta: the leader may have lost its majority, so the next one is asked.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Implements [`LeaderContext`].
pub(crate) struct NodeLeaderContext {
    /// The Raft groups.
    pub(crate) raft: RaftGroups,
    /// Reaches the meta leader.
    pub(crate) network: Arc<Network>,
    /// Reads retained messages.
    pub(crate) retained: Arc<RetainedMessages>,
    /// Publishes wills.
    pub(crate) wills: Arc<WillPublisher>,
    /// Counts messages that full inboxes did not take, or that expired in them.
    pub(crate) observer: Arc<dyn Observer>,
    /// Length of a lease.
    pub(crate) lease: Duration,
    /// Most durable sessions of one user in one shard.
    pub(crate) sessions_per_user: usize,
    /// One abandoned session misses every message that matches it.
    pub(crate) missed: Tally,
}

impl LeaderContext for NodeLeaderContext {
    fn propose_meta(&self, command: Command) -> BoxFuture<'static, Option<u64>> {
        let (raft, command) = (self.raft.clone(), command.encode());
        Box::pin(async move {
            loop {
                if let Some(response) = raft.propose_within(GroupId::META, command.clone(), PROPOSE_TIMEOUT).await {
                    raft.await_applied(GroupId::META, response.index).await;
                    let done = Answer::decode(&response.bytes) == Some(Answer::Done);
                    return done.then_some(response.index);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
    }

    fn await_route(&self, index: u64) -> BoxFuture<'static, ()> {
        let (network, lease) = (self.network.clone(), self.lease);
        Box::pin(async move {
            while !network.await_route(index, lease).await {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
    }

    fn meta_applied(&self) -> u64 {
        *self.raft.applied(GroupId::META).borrow()
    }

    fn read_retained(&self, reading: Reading) -> BoxFuture<'static, (Vec<Publication>, Option<Reading>)> {
        let retained = self.retained.clone();
        Box::pin(async move { retained.read(reading).await })
    }

    fn retained_index(&self) -> BoxFuture<'static, u64> {
        Box::pin(self.retained.read_index())
    }

    fn is_replaced(&self, topic: &str, index: u64, body: &[u8]) -> bool {
        self.retained.is_replaced(topic, index, body)
    }

    fn publish_will(&self, due: DueWill, routed: oneshot::Sender<()>) -> BoxFuture<'static, ()> {
        let wills = self.wills.clone();
        Box::pin(async move { wills.publish(due, routed).await })
    }

    fn has_subscription(&self, client: Box<str>, filter: Box<str>) -> BoxFuture<'static, Option<bool>> {
        let shard = self.wills.router.shard_client_of(&client).clone();
        Box::pin(async move { shard.has_subscription(client, filter).await })
    }

    fn has_room_for_session(&self, of_user: usize) -> bool {
        of_user < self.sessions_per_user
    }

    fn on_overrun(&self) {
        self.observer.dropped_unrouted();
    }

    fn on_unreachable(&self) {
        self.observer.dropped_unreachable();
    }

    fn on_outdated(&self) {
        self.observer.dropped_outdated();
    }

    fn on_missed(&self, count: u64) {
        if let Some(count) = self.missed.add(count) {
            warn!(count, "full queues did not take messages");
        }
        self.observer.missed(count);
    }

    fn on_expired(&self, count: u64) {
        self.observer.expired(count);
    }

    fn on_discarded(&self, owner: &str, count: u64) {
        let owner = cut(&owner, NAME_BYTES);
        log_limited!(INFO, owner, count, "a session or a shared subscription has ended with messages in its queue");
        self.observer.discarded(count);
    }

    fn on_returned(&self, offline: Duration) {
        self.observer.returned(offline);
    }
}
