//! The calling end of a connection.

use bytes::Bytes;
use covey_contract::proto::{
    AwaitRouteReply, AwaitRouteRequest, Frame, HelloReply, HelloRequest, JoinReply, JoinRequest, ProposeReply,
    ProposeRequest, RaftReply, RaftRequest, ReadIndexReply, ReadIndexRequest, SnapshotChunk,
};
use futures::future::ready;
use futures::stream::{BoxStream, once};
use futures::{Stream, StreamExt as _};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use crate::frames::{self, Liveness};
use crate::grpc;
use crate::message::{Messages, decode_all, encode, only};
use crate::method::Method;

/// Calls another broker over one connection; cheap to clone. It never connects again.
///
/// Each call fails with the status that the [`Service`](crate::Service) returns, or with `UNAVAILABLE` when the connection ends.
/// The other broker may have handled a call that fails. Dropping the future or the replies of a call cancels it.
#[derive(Debug, Clone)]
pub struct Client {
    transport: Transport,
    /// Cancelled when the connection has ended.
    ended: CancellationToken,
}

#[derive(Debug, Clone)]
enum Transport {
    Frames(frames::Client),
    Grpc(Channel),
}

impl Client {
    /// Sends frames over a new byte stream. The stream is closed when all clones and all calls are dropped.
    pub fn over_frames(io: impl AsyncRead + AsyncWrite + Send + 'static, liveness: Liveness) -> Self {
        let ended = CancellationToken::new();
        Self { transport: Transport::Frames(frames::Client::start(io, liveness, ended.clone())), ended }
    }

    /// Sends gRPC requests. The caller cancels `ended` when the connection of the channel ends.
    pub fn over_grpc(channel: Channel, ended: CancellationToken) -> Self {
        Self { transport: Transport::Grpc(channel), ended }
    }

    /// Returns "frames" or "grpc", for logs.
    pub fn protocol(&self) -> &'static str {
        match self.transport {
            Transport::Frames(_) => "frames",
            Transport::Grpc(_) => "grpc",
        }
    }

    /// Returns whether the connection has ended.
    pub fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// Waits for the end of the connection.
    pub async fn ended(&self) {
        self.ended.cancelled().await;
    }

    /// Exchanges the identities of both nodes. It is the first call on a connection.
    pub async fn hello(&self, request: HelloRequest) -> Result<HelloReply, Status> {
        self.unary(Method::Hello, encode(request)).await
    }

    /// Asks to admit a node with an empty disk.
    pub async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status> {
        self.unary(Method::Join, encode(request)).await
    }

    /// Asks for a vote or a pre-vote, or transfers a leadership.
    pub async fn raft(&self, request: RaftRequest) -> Result<RaftReply, Status> {
        self.unary(Method::Raft, encode(request)).await
    }

    /// Sends the entries or the heartbeats of one group. Replies are in the order of the requests.
    pub async fn append(
        &self,
        requests: impl Stream<Item = RaftRequest> + Send + 'static,
    ) -> Result<Messages<RaftReply>, Status> {
        self.streaming(Method::Append, requests.map(encode).boxed()).await.map(decode_all)
    }

    /// Sends a snapshot of one group, and waits until it is installed.
    pub async fn snapshot(&self, chunks: BoxStream<'static, SnapshotChunk>) -> Result<RaftReply, Status> {
        only(self.streaming(Method::Snapshot, chunks.map(encode).boxed()).await?).await
    }

    /// Forwards a proposal to the leader of a group.
    pub async fn propose(&self, request: ProposeRequest) -> Result<ProposeReply, Status> {
        self.unary(Method::Propose, encode(request)).await
    }

    /// Asks the leader of a group for a read index.
    pub async fn read_index(&self, request: ReadIndexRequest) -> Result<ReadIndexReply, Status> {
        self.unary(Method::ReadIndex, encode(request)).await
    }

    /// Opens a link to the leader of a shard.
    pub async fn shard(&self, frames: impl Stream<Item = Frame> + Send + 'static) -> Result<Messages<Frame>, Status> {
        self.streaming(Method::Shard, frames.map(encode).boxed()).await.map(decode_all)
    }

    /// Renews a lease. An empty frame asks for the report of the node instead.
    pub async fn renew(&self, request: Frame) -> Result<Frame, Status> {
        self.unary(Method::Renew, encode(request)).await
    }

    /// Opens the stream to the transient sessions of the node.
    pub async fn transient(
        &self,
        frames: impl Stream<Item = Frame> + Send + 'static,
    ) -> Result<Messages<Frame>, Status> {
        self.streaming(Method::Transient, frames.map(encode).boxed()).await.map(decode_all)
    }

    /// Waits until every node that may hold a lease has applied the meta group up to an index.
    pub async fn await_route(&self, request: AwaitRouteRequest) -> Result<AwaitRouteReply, Status> {
        self.unary(Method::AwaitRoute, encode(request)).await
    }

    async fn unary<T: Message + Default>(&self, method: Method, request: Bytes) -> Result<T, Status> {
        only(self.streaming(method, once(ready(request)).boxed()).await?).await
    }

    async fn streaming(&self, method: Method, requests: BoxStream<'static, Bytes>) -> Result<Messages<Bytes>, Status> {
        match &self.transport {
            Transport::Frames(client) => client.call(method as u32, requests),
            Transport::Grpc(channel) => grpc::call(channel.clone(), method, requests).await,
        }
    }
}
