//! The peer service of a node, with counts of the calls that it has received.

use std::net::SocketAddr;
use std::sync::Arc;

use covey_contract::proto::{
    AwaitRouteReply, AwaitRouteRequest, Frame, HelloReply, HelloRequest, JoinReply, JoinRequest, ProposeReply,
    ProposeRequest, RaftReply, RaftRequest, ReadIndexReply, ReadIndexRequest, SnapshotChunk,
};
use covey_rpc::{Messages, Service};
use covey_types::GroupId;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::Status;

use crate::history::count;

pub(crate) const SNAPSHOTS: &str = "snapshots received";
/// Name of the count of Pre-Votes, votes and transfers of leadership.
pub(crate) const VOTES: &str = "requests of elections";
/// Name of the count of requests with entries or the heartbeat of one group. Meta does not count, since each lease needs a round.
pub(crate) const APPENDS: &str = "append requests outside meta";

pub(crate) struct Counting(pub(crate) Arc<dyn Service>);

#[tonic::async_trait]
impl Service for Counting {
    async fn snapshot(&self, chunks: Messages<SnapshotChunk>) -> Result<RaftReply, Status> {
        self.0.snapshot(chunks).await.inspect(|_| count(SNAPSHOTS))
    }

    fn hello(&self, request: HelloRequest, from: SocketAddr) -> HelloReply {
        self.0.hello(request, from)
    }
    async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status> {
        self.0.join(request).await
    }
    async fn raft(&self, request: RaftRequest) -> Result<RaftReply, Status> {
        count(VOTES);
        self.0.raft(request).await
    }
    async fn propose(&self, request: ProposeRequest) -> Result<ProposeReply, Status> {
        self.0.propose(request).await
    }
    async fn read_index(&self, request: ReadIndexRequest) -> Result<ReadIndexReply, Status> {
        self.0.read_index(request).await
    }
    async fn renew(&self, request: Frame) -> Result<Frame, Status> {
        self.0.renew(request).await
    }
    async fn await_route(&self, request: AwaitRouteRequest) -> Result<AwaitRouteReply, Status> {
        self.0.await_route(request).await
    }
    fn append(&self, requests: Messages<RaftRequest>) -> Messages<RaftReply> {
        let note = |request: &RaftRequest| {
            if u16::try_from(request.group).is_ok_and(|group| GroupId::new(group) != GroupId::META) {
                count(APPENDS);
            }
        };
        self.0.append(requests.inspect_ok(note).boxed())
    }
    fn shard(&self, requests: Messages<Frame>) -> Messages<Frame> {
        self.0.shard(requests)
    }
    fn transient(&self, requests: Messages<Frame>) -> Messages<Frame> {
        self.0.transient(requests)
    }
}
