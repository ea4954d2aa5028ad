//! All other members, as the targets of this node's publishes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_codec::QoS;
use covey_core::meta::Member;
use covey_core::topic::Name;
use covey_types::{NodeEpoch, NodeId};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::outgoing::{Outgoing, PeerDialer, Signals};
use crate::state::MetaReplica;
use crate::tasks::Tasks;

/// One [`Outgoing`] per other member.
#[derive(Debug)]
pub(crate) struct Peers {
    /// This node.
    own: NodeId,
    /// Members, and the end of their epochs.
    meta: Arc<MetaReplica>,
    /// Other members, each with the token that stops its task.
    others: RwLock<BTreeMap<NodeId, (Arc<Outgoing>, CancellationToken)>>,
    signals: Arc<Signals>,
}

impl Peers {
    pub(crate) fn new(own: NodeId, meta: Arc<MetaReplica>) -> Arc<Self> {
        Arc::new(Self { own, meta, others: RwLock::default(), signals: Arc::default() })
    }

    /// Keeps a stream to every member; returns when `over` is cancelled. [`end_epoch`](Self::end_epoch) has to follow.
    pub(crate) async fn run(
        &self,
        epoch: NodeEpoch,
        dial: Arc<impl PeerDialer>,
        ping: Duration,
        tasks: Tasks,
        over: CancellationToken,
    ) {
        let mut changes = self.meta.changes();
        let start = |node| {
            let (peer, stop) = (Outgoing::new(self.own, node, self.signals.clone()), over.child_token());
            let (runner, dial) = (peer.clone(), dial.clone());
            tasks.spawn_lasting_until("peer", stop.clone(), async move { runner.run(epoch, dial, ping).await });
            (peer, stop)
        };
        loop {
            self.follow_members(&over, start);
            tokio::select! {
                () = over.cancelled() => return,
                _ = changes.changed() => {}
                () = self.signals.epoch_named.notified() => {}
            }
        }
    }

    /// Drops all streams, and their messages without an answer. The lease must be void, since a publish matches no other
    /// node from now on, and the token of [`run`](Self::run) must be cancelled.
    pub(crate) fn end_epoch(&self) {
        for (peer, _) in std::mem::take(&mut *self.others.write()).into_values() {
            peer.abandon();
        }
    }

    /// Starts streams to new members, ends those to removed ones, and drops what is kept for epochs that are over.
    fn follow_members(&self, over: &CancellationToken, start: impl Fn(NodeId) -> (Arc<Outgoing>, CancellationToken)) {
        let state = self.meta.state.read();
        let mut peers = self.others.write();
        // Under the lock, or a stream of this epoch could be left to the next one.
        if over.is_cancelled() {
            return;
        }
        for (node, member) in state.members().filter(|(node, _)| *node != self.own) {
            if member.removed {
                if let Some((peer, stop)) = peers.remove(&node) {
                    stop.cancel();
                    peer.forget_if_gone(member);
                }
                continue;
            }
            let (peer, _) = peers.entry(node).or_insert_with(|| start(node));
            peer.forget_if_gone(member);
        }
    }

    /// Returns the nodes with transient sessions that match the topic, each with the highest QoS.
    pub(crate) fn wanting(&self, name: &Name<impl AsRef<str>>) -> Vec<(Arc<Outgoing>, QoS)> {
        let peers = self.others.read();
        peers.values().filter_map(|(peer, _)| peer.wants(name).map(|qos| (peer.clone(), qos))).collect()
    }

    /// Returns whether the window of any node is full.
    pub(crate) fn has_full_window(&self) -> bool {
        self.others.read().values().any(|(peer, _)| peer.window().is_exceeded())
    }

    /// Returns the nodes that have sent a frame within the time.
    pub(crate) fn heard(&self, within: Duration) -> Vec<NodeId> {
        let peers = self.others.read();
        peers.iter().filter(|(_, (peer, _))| peer.is_heard(within)).map(|(node, _)| *node).collect()
    }

    /// Returns the nodes that have sent no frame within the time, or have no stream.
    pub(super) fn silent_for(&self, time: Duration) -> Vec<(NodeId, Arc<Outgoing>)> {
        let peers = self.others.read();
        peers
            .iter()
            .filter(|(_, (peer, _))| !peer.is_heard(time))
            .map(|(node, (peer, _))| (*node, peer.clone()))
            .collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.others.read().is_empty()
    }

    /// Returns whether any node has a transient subscription above QoS 0.
    pub(super) fn any_needs_receipts(&self) -> bool {
        self.others.read().values().any(|(peer, _)| peer.needs_receipts())
    }

    /// Waits until a message awaits its receipt.
    pub(super) async fn until_receipts_awaited(&self) {
        while !self.others.read().values().any(|(peer, _)| peer.awaits_receipts()) {
            self.signals.receipt_awaited.notified().await;
        }
    }

    /// Has the further messages to each node wait for those of its hints that are applied here.
    pub(super) fn announce_hints(&self) {
        let state = self.meta.state.read();
        for (node, (peer, _)) in &*self.others.read() {
            if let Some(hint) = state.last_hint_for(*node) {
                peer.announce(hint);
            }
        }
    }

    /// Waits until, for each other node whose epoch is open now, its filters are known here or that epoch has ended.
    ///
    /// That includes nodes without a lease: they keep their transient sessions, and serve them again if they get a lease in the
    /// same epoch. A SUBACK of a later epoch waits for this node instead, as long as it is leased.
    pub(crate) async fn sync_all(&self) {
        let open: Vec<(NodeId, NodeEpoch)> = {
            let state = self.meta.state.read();
            let others = state.present_members().filter(|(node, _)| *node != self.own);
            others.filter_map(|(node, member)| Some((node, member.open_epoch()?))).collect()
        };
        for (node, epoch) in open {
            tokio::select! {
                () = self.sync(node) => {}
                () = self.until_ended(node, epoch) => {}
            }
        }
    }

    async fn until_ended(&self, node: NodeId, epoch: NodeEpoch) {
        let is_open = || self.meta.state.read().member(node).and_then(Member::open_epoch) == Some(epoch);
        let mut changes = self.meta.changes();
        while is_open() && changes.changed().await.is_ok() {}
    }

    /// Waits until the node's filters are known here, as of a point after this call began.
    async fn sync(&self, node: NodeId) {
        let present = || self.others.read().get(&node).map(|(peer, _)| peer.clone());
        loop {
            if let Some(peer) = present() {
                // The epoch may end in the meantime, and another stream replace this one.
                let replaced = async {
                    while present().is_some_and(|present| Arc::ptr_eq(&present, &peer)) {
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                };
                tokio::select! {
                    () = peer.sync() => return,
                    () = replaced => {}
                }
            } else {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}
