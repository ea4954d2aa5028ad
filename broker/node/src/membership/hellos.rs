//! Repeated hellos: a node tells the others how far its log is durable, and writes down what they have said.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_log::segment::Position;
use covey_raft::Purpose;
use covey_supervise::sleep_period;
use covey_types::{NodeId, Ordinal};
use futures::future::join_all;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::Membership;

/// Pause between the hellos while the log grows. A copy that was made after the last one is not recognised.
const INTERVAL: Duration = Duration::from_millis(500);
/// Least time between two writes of what the others have said.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time for one hello, with the connection. A node that does not answer holds up the next hellos to the others for this long.
const TIMEOUT: Duration = Duration::from_secs(1);

impl Membership {
    /// Says hello to each member that does not know the end of this node's log, until shutdown.
    pub(crate) async fn repeat_hellos(self: Arc<Self>) {
        let shutdown = self.node.tasks.shutdown().clone();
        let mut told = BTreeMap::new();
        let mut saved = Instant::now();
        while !shutdown.is_cancelled() {
            let members = self.node.members_by_ordinal();
            // A node that was removed after its last hello gets no lease, and only the reply to a hello tells it why.
            if !self.node.has_lease() {
                told.clear();
            }
            self.tell_position(&members, &mut told).await;
            if saved.elapsed() >= SAVE_INTERVAL {
                self.save_disks(members.into_values().collect()).await;
                saved = Instant::now();
            }
            shutdown.run_until_cancelled(sleep_period(INTERVAL)).await;
        }
    }

    /// `told` has the position that each member knows.
    async fn tell_position(&self, members: &BTreeMap<Ordinal, NodeId>, told: &mut BTreeMap<NodeId, Position>) {
        let position = self.identity.log().position();
        let uninformed = members.iter().filter(|(_, node)| **node != self.node.id && told.get(node) != Some(&position));
        let hellos = uninformed.map(|(ordinal, node)| async move {
            self.say_hello(*ordinal, Some(*node)).await.then_some((*node, position))
        });
        let answered = join_all(hellos).await;
        told.extend(answered.into_iter().flatten());
    }

    /// Returns whether the node has answered.
    pub(super) async fn say_hello(&self, ordinal: Ordinal, node: Option<NodeId>) -> bool {
        let hello = async {
            // The pool tries again, and logs why it cannot connect.
            let channel = self.pool.channel(node, ordinal, Purpose::Data).await.ok()?;
            self.identity.greet(channel).await.ok()
        };
        matches!(timeout(TIMEOUT, hello).await, Ok(Some(_)))
    }

    async fn save_disks(&self, members: BTreeSet<NodeId>) {
        let identity = self.identity.clone();
        let saved = tokio::task::spawn_blocking(move || identity.save_disks(&members)).await;
        if let Ok(Err(error)) = saved {
            warn!(%error, "failed to write down what is known about the disks of the other nodes; trying again");
        }
    }
}
