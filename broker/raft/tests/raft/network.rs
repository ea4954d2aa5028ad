//! Connections between the nodes of a test over loopback, and partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use covey_contract::proto;
use covey_contract::proto::peer_server::Peer;
use covey_raft::{ChannelError, Channels, Purpose, RaftGroups};
use covey_types::{NodeId, Ordinal};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::{Mutex, RwLock};
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

/// Addresses of the nodes, and which of them are isolated.
#[derive(Default)]
pub(crate) struct Net {
    pub(crate) addresses: RwLock<BTreeMap<u32, SocketAddr>>,
    /// Nodes that neither reach others nor are reached.
    cut: RwLock<BTreeSet<u64>>,
    /// Nodes to which a new connection neither succeeds nor fails.
    pub(crate) silent: RwLock<BTreeSet<u64>>,
    /// Nodes that get no connection for their entries; all others work.
    pub(crate) without_entries: RwLock<BTreeSet<u64>>,
    /// Pairs of nodes: the first one's connection for watching the second one has ended, all others work.
    pub(crate) unwatched: RwLock<BTreeSet<(u64, u64)>>,
    /// By pair of nodes: each group of the first one that watches the second one holds a clone.
    pub(crate) watching: RwLock<BTreeMap<(u64, u64), Arc<()>>>,
    /// Nodes that take 200 ms for each request with large entries.
    pub(crate) slow: RwLock<BTreeSet<u64>>,
    /// If true, followers process each append request, but the leader receives an error instead of the reply.
    pub(crate) loses_answers: AtomicBool,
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

    fn check(&self, a: u64, b: u64) -> Result<(), Status> {
        let cut = self.cut.read();
        if cut.contains(&a) || cut.contains(&b) { Err(Status::unavailable("cut")) } else { Ok(()) }
    }
}

/// One node's connections.
pub(crate) struct Wire {
    pub(crate) net: Arc<Net>,
    pub(crate) node: u64,
    pub(crate) cached: Mutex<BTreeMap<(u32, Purpose), (SocketAddr, Channel)>>,
}

impl Channels for Wire {
    fn channel(
        &self,
        node: NodeId,
        ordinal: Ordinal,
        purpose: Purpose,
    ) -> BoxFuture<'_, Result<Channel, ChannelError>> {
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
            {
                return Ok(channel.clone());
            }
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(Duration::from_secs(1));
            let channel = endpoint.connect().await?;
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

type Frames = BoxStream<'static, Result<proto::Frame, Status>>;

fn unused<T>() -> Result<T, Status> {
    Err(Status::unimplemented("not in this test"))
}

#[tonic::async_trait]
impl Peer for Service {
    type AppendStream = BoxStream<'static, Result<proto::RaftReply, Status>>;
    type ShardStream = Frames;
    type TransientStream = Frames;

    async fn hello(&self, _: Request<proto::HelloRequest>) -> Result<Response<proto::HelloReply>, Status> {
        unused()
    }

    async fn join(&self, _: Request<proto::JoinRequest>) -> Result<Response<proto::JoinReply>, Status> {
        unused()
    }

    async fn raft(&self, request: Request<proto::RaftRequest>) -> Result<Response<proto::RaftReply>, Status> {
        let request = request.into_inner();
        let from = request.from;
        self.net.check(from, self.node)?;
        let reply = self.cluster.serve_raft(request).await?;
        self.net.check(from, self.node)?;
        Ok(Response::new(reply))
    }

    async fn append(
        &self,
        request: Request<Streaming<proto::RaftRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (net, node) = (Arc::clone(&self.net), self.node);
        let requests = request.into_inner().then(move |request| {
            let net = Arc::clone(&net);
            async move {
                let request = request?;
                if request.payload.len() > 1024 && net.slow.read().contains(&node) {
                    sleep(Duration::from_millis(200)).await;
                }
                net.check(request.from, node)?;
                Ok(request)
            }
        });
        let net = Arc::clone(&self.net);
        let replies = self.cluster.serve_append(requests.boxed());
        let replies = replies.map(move |reply| {
            net.check(node, node)?;
            if net.loses_answers.load(Ordering::Relaxed) { Err(Status::unavailable("lost")) } else { reply }
        });
        Ok(Response::new(replies.boxed()))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        self.net.snapshots_sent.fetch_add(1, Ordering::Relaxed);
        let (net, node) = (Arc::clone(&self.net), self.node);
        let chunks = request.into_inner().map(move |chunk| {
            let chunk = chunk?;
            net.check(chunk.from, node)?;
            Ok(chunk)
        });
        self.cluster.serve_snapshot(chunks.boxed()).await.map(Response::new)
    }

    async fn propose(&self, request: Request<proto::ProposeRequest>) -> Result<Response<proto::ProposeReply>, Status> {
        self.net.check(self.node, self.node)?;
        Ok(Response::new(self.cluster.serve_propose(request.into_inner()).await))
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::ReadIndexReply>, Status> {
        self.net.check(self.node, self.node)?;
        Ok(Response::new(self.cluster.serve_read_index(request.into_inner()).await))
    }

    async fn shard(&self, _: Request<Streaming<proto::Frame>>) -> Result<Response<Frames>, Status> {
        unused()
    }

    async fn renew(&self, _: Request<proto::Frame>) -> Result<Response<proto::Frame>, Status> {
        unused()
    }

    async fn transient(&self, _: Request<Streaming<proto::Frame>>) -> Result<Response<Frames>, Status> {
        unused()
    }

    async fn await_route(
        &self,
        _: Request<proto::AwaitRouteRequest>,
    ) -> Result<Response<proto::AwaitRouteReply>, Status> {
        unused()
    }
}
