//! State and connections that all sessions of a node share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use covey_contract::config::Config;
use covey_core::shard::Limits;
use covey_mqtt::budget::{Budget, Overdraft};
use covey_types::{NodeEpoch, NodeId};
use tokio_util::task::TaskTracker;

use super::registry::Registry;
use super::unanswered::Unanswered;
use super::will_wait::WillWait;
use crate::Observer;
use crate::access_revisions::AccessRevisions;
use crate::lease::{EpochOver, Lease};
use crate::membership::FormatLevel;
use crate::publish::{RetainedMessages, Router};
use crate::shard::ShardClient;
use crate::tasks::Tasks;
use crate::transient::{Filters, Handoff, Incoming};
use crate::usage::ClusterUsage;

/// Parts of the node that sessions use.
pub(crate) struct SessionContext {
    /// This node.
    pub(crate) node: NodeId,
    /// The broker's configuration.
    pub(crate) config: Arc<Config>,
    /// This node's epoch and lease.
    pub(crate) lease: Arc<Lease>,
    /// Which operations all members can apply.
    pub(crate) format_level: FormatLevel,
    /// Tells whether another node has newer access rules.
    pub(crate) access_revisions: Arc<AccessRevisions>,
    /// Sends publishes to their receivers.
    pub(crate) router: Arc<Router>,
    /// Stores retained messages, and reads them for new subscriptions.
    pub(crate) retained: Arc<RetainedMessages>,
    /// All sessions of this node.
    pub(crate) registry: Arc<Registry>,
    /// Subscriptions of the transient sessions.
    pub(crate) filters: Arc<Filters>,
    /// Knows which nodes have the newest filters.
    pub(crate) incoming: Arc<Incoming>,
    /// Keeps new connections and retained messages behind hints.
    pub(crate) handoff: Arc<Handoff>,
    /// Counts dropped messages, and measures acknowledgements.
    pub(crate) observer: Arc<dyn Observer>,
    /// Has the budget, which counts the bytes that connections hold.
    pub(crate) overdraft: Overdraft,
    /// Counts the SUBSCRIBEs and UNSUBSCRIBEs of durable sessions that have no answer.
    pub(crate) request_window: Budget,
    /// Publishes that wait for their acknowledgement.
    pub(crate) unanswered: Unanswered,
    /// Lets wills wait for the publishes of their connections.
    pub(crate) will_wait: WillWait,
    /// Work that outlives its connection: ends that follow their publishes, and changes of durable subscriptions.
    pub(crate) deferred_ends: TaskTracker,
    /// Knows whether the volumes have space for a message.
    pub(crate) usage: Arc<ClusterUsage>,
    /// Number of the next connection.
    pub(crate) connections: AtomicU64,
    /// Starts the tasks of sessions.
    pub(crate) tasks: Tasks,
}

impl std::fmt::Debug for SessionContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionContext").field("node", &self.node).finish_non_exhaustive()
    }
}

impl SessionContext {
    /// Returns the client of the shard that a client id belongs to.
    pub(super) fn shard_client_of(&self, client: &str) -> &Arc<ShardClient> {
        self.router.shard_client_of(client)
    }

    /// Returns what the configuration allows one session to hold.
    pub(super) fn limits(&self) -> Limits {
        let sessions = &self.config.sessions;
        Limits {
            messages: sessions.max_queued_messages,
            bytes: sessions.max_queued_bytes,
            subscriptions: sessions.max_subscriptions,
        }
    }

    /// Waits until the change of this node's transient filters is known on every node that may hold a lease, and the sessions
    /// here have all messages that were acknowledged before the call.
    pub(super) async fn known_everywhere(&self, epoch: NodeEpoch, change: u64) -> Result<(), EpochOver> {
        let mut leased = self.lease.leased_from_now(epoch).await?;
        leased.retain(|node| *node != self.node);
        self.incoming.until_hints_delivered(self.lease.commit()).await;
        let patience = self.config.fence.lease / 6;
        loop {
            tokio::select! {
                () = self.incoming.known_by(&leased, change) => return Ok(()),
                // A node that does not answer may have lost its lease in the meantime.
                () = tokio::time::sleep(patience) => {
                    leased = self.lease.leased_from_now(epoch).await?;
                    leased.retain(|node| *node != self.node);
                }
            }
        }
    }
}
