//! The failure detector of one group: tells when the connection to another voter has ended.
//!
//! All groups of a node share one such connection per peer ([`Channels::ended`]).

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use covey_types::{NodeId, Ordinal};
use futures::StreamExt as _;
use futures::stream::{BoxStream, unfold};
use tokio::time::{Instant, sleep};
use tokio_stream::StreamMap;

use super::types::Channels;

/// Time for which a node is suspected after its connection has ended. Its last requests can arrive later, on other connections.
pub(super) const SUSPICION: Duration = Duration::from_millis(250);
/// Pause before a node is tried again that is not reachable.
const PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Detector {
    channels: Arc<dyn Channels>,
    /// For each watched node, a stream that yields whenever a connection to it ends.
    ends: StreamMap<(NodeId, Ordinal), BoxStream<'static, ()>>,
    /// Time of the last end, by node.
    ended: BTreeMap<NodeId, Instant>,
}

impl Detector {
    pub(super) fn new(channels: Arc<dyn Channels>) -> Self {
        Self { channels, ends: StreamMap::new(), ended: BTreeMap::new() }
    }

    /// Watches exactly these nodes from now on.
    pub(super) fn watch(&mut self, nodes: Vec<(NodeId, Ordinal)>) {
        let mut former = std::mem::take(&mut self.ends);
        for peer in nodes {
            self.ends.insert(peer, former.remove(&peer).unwrap_or_else(|| ends(Arc::clone(&self.channels), peer)));
        }
    }

    /// Returns whether a connection to this node has ended within [`SUSPICION`].
    fn suspects(&self, node: NodeId) -> bool {
        self.ended.get(&node).is_some_and(|ended| ended.elapsed() < SUSPICION)
    }

    /// Waits until this node is suspected. A node that was never reached is not. Cancel safe.
    pub(super) async fn until_suspected(&mut self, node: NodeId) {
        while !self.suspects(node) {
            self.note_next_end().await;
        }
    }

    /// Runs `work`, and keeps watching meanwhile. An end that was noted later would look recent.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return result,
                () = self.note_next_end() => {}
            }
        }
    }

    async fn note_next_end(&mut self) {
        let Some(((node, _), ())) = self.ends.next().await else { return pending().await };
        self.note_end(node);
    }

    /// Notes that a connection to this node has ended.
    pub(super) fn note_end(&mut self, node: NodeId) {
        self.ended.retain(|_, ended| ended.elapsed() < SUSPICION);
        self.ended.insert(node, Instant::now());
    }
}

fn ends(channels: Arc<dyn Channels>, (node, ordinal): (NodeId, Ordinal)) -> BoxStream<'static, ()> {
    let next = move |channels: Arc<dyn Channels>| async move {
        while channels.ended(node, ordinal).await.is_err() {
            sleep(PAUSE).await;
        }
        Some(((), channels))
    };
    unfold(channels, next).boxed()
}
