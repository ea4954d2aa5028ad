//! Connections between the nodes of a test over loopback, and partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use covey_contract::proto;
use covey_raft::{ChannelError, Channels, Purpose, RaftGroups};
use covey_rpc::{Client, Liveness, Messages};
use covey_types::{NodeId, Ordinal};
use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::Status;

/// Kind of a request for a vote.
pub(crate) const VOTE: u32 = 2;

/// Addresses of the nodes, and which of them are isolated.
#[derive(Default)]
pub(crate) struct Net {
    pub(crate) addresses: RwLock<BTreeMap<u32, SocketAddr>>,
    /// Nodes that neither reach others nor are reached.
    cut: RwLock<BTreeSet<u64>>,
    /// Pairs of nodes that do not reach each other.
    pub(crate) cut_pairs: RwLock<BTreeSet<(u64, u64)>>,
    /// Nodes to which a new connection neither succeeds nor fails.
    pub(crate) silent: RwLock<BTreeSet<u64>>,
    /// Nodes that get no connection for their entries; all others work.
    pub(crate) without_entries: RwLock<BTreeSet<u64>>,
    /// Pairs of nodes: the first one's connection for watching the second one has ended, all others work.
    pub(crate) unwatched: RwLock<BTreeSet<(u64, u64)>>,
    /// By pair of nodes: each group of the first one that watches the second one holds a clone.
    pub(crate) watching: RwLock<BTreeMap<(u64, u64), Arc<()>>>,
    /// Pairs of nodes: the second one gets no Pre-Votes, votes and transfers from the first one.
    pub(crate) lost_calls: RwLock<BTreeSet<(u64, u64)>>,
    /// Number of the next requests for a vote that are lost. Pre-Votes are not.
    pub(crate) lost_votes: AtomicUsize,
    /// Nodes that get no replies to Pre-Votes, votes and transfers.
    pub(crate) lost_replies: RwLock<BTreeSet<u64>>,
    /// Nodes that take 200 ms for each request with large entries.
    pub(crate) slow: RwLock<BTreeSet<u64>>,
    /// If true, followers process each append request, but the leader receives an error instead of the reply.
    pub(crate) loses_answers: AtomicBool,
    /// Nodes that refuse coalesced heartbeats, as an earlier version does.
    pub(crate) without_quiescence: RwLock<BTreeSet<u64>>,
    /// Nodes whose engines seem to hang: only their coalesced heartbeats arrive.
    pub(crate) hanging: RwLock<BTreeSet<u64>>,
    /// Number of requests with entries or with the heartbeat of one group.
    pub(crate) appends: AtomicUsize,
    pub(crate) last_coalesced: Mutex<proto::RaftRequest>,
    /// Nodes that refuse each snapshot after its first frame, as if their volume were full.
    pub(crate) without_room: RwLock<BTreeSet<u64>>,
    pub(crate) snapshots_sent: AtomicUsize,
    /// Number of times that a node asked for a channel to another one.
    pub(crate) asked: AtomicUsize,
}

impl Net {
    pub(crate) fn cut(&self, node: u64) {
        self.cut.write().insert(node);
    }

    pub(crate) fn heal(&self) {
        self.cut.write().clear();
    }

    pub(crate) fn heal_all_but(&self, node: u64) {
        self.cut.write().retain(|cut| *cut == node);
    }

    fn note_append(&self, request: &proto::RaftRequest) -> Result<(), Status> {
        if u16::try_from(request.group).is_ok() {
            self.appends.fetch_add(1, Ordering::Relaxed);
            if self.hanging.read().contains(&request.from) {
                return Err(Status::unavailable("hanging"));
            }
        } else if self.without_quiescence.read().contains(&request.to) {
            return Err(Status::not_found("the group does not run on this node"));
        } else {
            self.last_coalesced.lock().clone_from(request);
        }
        Ok(())
    }

    fn check(&self, a: u64, b: u64) -> Result<(), Status> {
        let cut = self.cut.read();
        let is_pair = [(a, b), (b, a)].iter().any(|pair| self.cut_pairs.read().contains(pair));
        if is_pair || cut.contains(&a) || cut.contains(&b) { Err(Status::unavailable("cut")) } else { Ok(()) }
    }
}

/// One node's connections.
pub(crate) struct Wire {
    pub(crate) net: Arc<Net>,
    pub(crate) node: u64,
    pub(crate) cached: Mutex<BTreeMap<(u32, Purpose), (SocketAddr, Client)>>,
}

impl Channels for Wire {
    fn channel(&self, node: NodeId, ordinal: Ordinal, purpose: Purpose) -> BoxFuture<'_, Result<Client, ChannelError>> {
        self.net.asked.fetch_add(1, Ordering::Relaxed);
        let ordinal = ordinal.get();
        Box::pin(async move {
            if self.net.silent.read().contains(&node.get()) {
                return std::future::pending().await;
            }
            self.net.check(self.node, node.get())?;
            if purpose == Purpose::Entries && self.net.without_entries.read().contains(&self.node) {
                return Err("no connection for entries".into());
            }
            let address = *self.net.addresses.read().get(&ordinal).ok_or("no address")?;
            if let Some((known, channel)) = self.cached.lock().get(&(ordinal, purpose))
                && *known == address
                && !channel.has_ended()
            {
                return Ok(channel.clone());
            }
            let socket = TcpStream::connect(address).await?;
            socket.set_nodelay(true)?;
            let channel = Client::over_frames(socket, Liveness::DEFAULT);
            channel.hello(proto::HelloRequest::default()).await?;
            self.cached.lock().insert((ordinal, purpose), (address, channel.clone()));
            Ok(channel)
        })
    }

    fn ended(&self, node: NodeId, _: Ordinal) -> BoxFuture<'_, Result<(), ChannelError>> {
        Box::pin(async move {
            if !self.watches(node) {
                return Err("not reachable".into());
            }
            let _watching = Arc::clone(self.net.watching.write().entry((self.node, node.get())).or_default());
            while self.watches(node) {
                sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        })
    }
}

impl Wire {
    fn watches(&self, node: NodeId) -> bool {
        let pair = (self.node, node.get());
        self.net.check(pair.0, pair.1).is_ok() && !self.net.unwatched.read().contains(&pair)
    }
}

/// The requests that a node answers.
pub(crate) struct Service {
    pub(crate) cluster: RaftGroups,
    pub(crate) net: Arc<Net>,
    pub(crate) node: u64,
}

#[tonic::async_trait]
impl covey_rpc::Service for Service {
    fn hello(&self, _: proto::HelloRequest, _: SocketAddr) -> proto::HelloReply {
        proto::HelloReply::default()
    }

    async fn raft(&self, request: proto::RaftRequest) -> Result<proto::RaftReply, Status> {
        let from = request.from;
        self.net.check(from, self.node)?;
        let is_lost_vote = request.kind == VOTE
            && self
                .net
                .lost_votes
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
                .is_ok();
        if is_lost_vote || self.net.lost_calls.read().contains(&(from, self.node)) {
            return Err(Status::unavailable("lost"));
        }
        let reply = self.cluster.serve_raft(request).await?;
        self.net.check(from, self.node)?;
        if self.net.lost_replies.read().contains(&from) { Err(Status::unavailable("lost")) } else { Ok(reply) }
    }

    fn append(&self, requests: Messages<proto::RaftRequest>) -> Messages<proto::RaftReply> {
        let (net, node) = (Arc::clone(&self.net), self.node);
        let requests = requests.then(move |request| {
            let net = Arc::clone(&net);
            async move {
                let request = request?;
                if request.payload.len() > 1024 && net.slow.read().contains(&node) {
                    sleep(Duration::from_millis(200)).await;
                }
                net.check(request.from, node)?;
                net.note_append(&request)?;
                Ok(request)
            }
        });
        let net = Arc::clone(&self.net);
        let replies = self.cluster.serve_append(requests.boxed());
        let replies = replies.map(move |reply| {
            net.check(node, node)?;
            if net.loses_answers.load(Ordering::Relaxed) { Err(Status::unavailable("lost")) } else { reply }
        });
        replies.boxed()
    }

    async fn snapshot(&self, mut chunks: Messages<proto::SnapshotChunk>) -> Result<proto::RaftReply, Status> {
        self.net.snapshots_sent.fetch_add(1, Ordering::Relaxed);
        if self.net.without_room.read().contains(&self.node) {
            chunks.by_ref().take(2).count().await;
            return Err(Status::resource_exhausted("no room"));
        }
        let (net, node) = (Arc::clone(&self.net), self.node);
        let chunks = chunks.map(move |chunk| {
            let chunk = chunk?;
            net.check(chunk.from, node)?;
            Ok(chunk)
        });
        self.cluster.serve_snapshot(chunks.boxed()).await
    }

    async fn propose(&self, request: proto::ProposeRequest) -> Result<proto::ProposeReply, Status> {
        self.net.check(self.node, self.node)?;
        Ok(self.cluster.serve_propose(request).await)
    }

    async fn read_index(&self, request: proto::ReadIndexRequest) -> Result<proto::ReadIndexReply, Status> {
        self.net.check(self.node, self.node)?;
        Ok(self.cluster.serve_read_index(request).await)
    }
}
