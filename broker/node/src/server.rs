//! The peer service: requests of other brokers. The caller is authenticated by its certificate and its hello.

use std::net::SocketAddr;
use std::sync::Arc;

use covey_contract::proto::{self, Frame};
use covey_mqtt::scheduler::Class;
use covey_raft::RaftGroups;
use covey_rpc::{Messages, Service};
use covey_types::GroupId;
use futures::StreamExt as _;
use tokio::sync::mpsc;
use tonic::Status;

use crate::channel::{outgoing, tell};
use crate::frame;
use crate::intake::Intake;
use crate::lease;
use crate::membership::Membership;
use crate::network::Network;
use crate::node::Node;
use crate::shard::{FromShard, ToShard};
use crate::tasks::Tasks;
use crate::transient::Incoming;
use crate::window;

/// Implements the service `Peer`.
#[derive(Debug)]
struct PeerService {
    /// Serves the calls of the Raft groups.
    raft: RaftGroups,
    /// Passes requests on to the lease grantor and the shard leaders of this node.
    network: Arc<Network>,
    /// Serves the streams of transient sessions.
    incoming: Arc<Incoming>,
    /// Serves `hello`, `join` and the report.
    membership: Arc<Membership>,
    /// Starts the tasks of streams.
    tasks: Tasks,
}

#[tonic::async_trait]
impl Service for PeerService {
    fn hello(&self, request: proto::HelloRequest, from: SocketAddr) -> proto::HelloReply {
        self.membership.on_hello(&request, from.ip())
    }

    async fn join(&self, request: proto::JoinRequest) -> Result<proto::JoinReply, Status> {
        Ok(self.membership.on_join(&request).await)
    }

    async fn raft(&self, request: proto::RaftRequest) -> Result<proto::RaftReply, Status> {
        // After a vote a replica takes the first members only from a leader, which may fail before it has sent them.
        let lacks_members = |group| self.raft.status(GroupId::new(group)).voters.is_empty();
        if self.membership.identity().cluster().is_none() && u16::try_from(request.group).is_ok_and(lacks_members) {
            return Err(Status::failed_precondition("this node is in no cluster yet"));
        }
        self.raft.serve_raft(request).await
    }

    fn append(&self, requests: Messages<proto::RaftRequest>) -> Messages<proto::RaftReply> {
        self.raft.serve_append(requests)
    }

    async fn snapshot(&self, chunks: Messages<proto::SnapshotChunk>) -> Result<proto::RaftReply, Status> {
        self.raft.serve_snapshot(chunks).await
    }

    async fn propose(&self, request: proto::ProposeRequest) -> Result<proto::ProposeReply, Status> {
        self.network.note_called();
        Ok(self.raft.serve_propose(request).await)
    }

    async fn read_index(&self, request: proto::ReadIndexRequest) -> Result<proto::ReadIndexReply, Status> {
        Ok(self.raft.serve_read_index(request).await)
    }

    fn shard(&self, frames: Messages<Frame>) -> Messages<Frame> {
        let (replies, answers) = mpsc::unbounded_channel::<FromShard>();
        let serving = serve_shard(self.network.clone(), frames, replies);
        self.tasks.spawn("shard link", serving);
        let answers = self.network.frames_of(answers, |answer| matches!(answer, FromShard::Qos0 { .. }));
        answers.map(|answer| Ok(frame::encode(&answer))).boxed()
    }

    async fn renew(&self, request: Frame) -> Result<Frame, Status> {
        // An empty frame asks for this node's report, not for a lease.
        if request.data.is_empty() {
            return Ok(frame::encode(&self.membership.report()));
        }
        self.network.note_called();
        let renewal = frame::decode(&request)?;
        let grant = self.network.ask_grantor(|answer| lease::Request::Renew(renewal, answer)).await;
        let grant = grant.ok_or_else(not_leader)?;
        Ok(frame::encode(&grant))
    }

    fn transient(&self, frames: Messages<Frame>) -> Messages<Frame> {
        let (out, answers) = mpsc::unbounded_channel();
        let serving = self.incoming.clone().serve(frames, out.clone());
        let serving = self.tasks.scheduler().run(Class::Link, serving);
        self.tasks.spawn("transient stream", async move {
            if let Err(status) = serving.await {
                tell(&out, Err(status));
            }
        });
        outgoing(answers).boxed()
    }

    async fn await_route(&self, request: proto::AwaitRouteRequest) -> Result<proto::AwaitRouteReply, Status> {
        let confirmed = self.network.ask_grantor(|answer| lease::Request::AwaitRoute(request.index, answer)).await;
        confirmed.ok_or_else(not_leader)?;
        Ok(proto::AwaitRouteReply::default())
    }
}

fn not_leader() -> Status {
    Status::unavailable("not the meta leader")
}

/// Forwards frames of another node to the shard's leader here, until either side ends the link. The leader drops
/// `replies` if it does not lead.
async fn serve_shard(network: Arc<Network>, mut frames: Messages<Frame>, replies: mpsc::UnboundedSender<FromShard>) {
    let Some(Ok(attach)) = frames.next().await.map(frame::receive::<ToShard>) else { return };
    let ToShard::Attach { shard, .. } = &attach else { return };
    let Some(leader) = network.link_to_leader(*shard, replies) else { return };
    let (mut next, qos0_window, mut intake) = (Some(attach), window::window(), Intake::default());
    while let Some(mut frame) = next.take() {
        if let ToShard::Qos0 { body, topic, publisher, .. } = &mut frame {
            // The stream is not read while the leader lags, and the other node drops what it cannot send.
            qos0_window.relieved().await;
            let frames = window::frames_to_shard(topic, publisher.as_deref());
            *body = window::charge_qos0(&qos0_window, std::mem::take(body), frames);
        }
        if !leader.send(frame) {
            return;
        }
        next = intake.next(&mut frames).await.and_then(|frame| frame::receive(frame).ok());
    }
}

/// Returns the service of the peer port.
pub fn peer_service(node: &Node, membership: Arc<Membership>) -> Arc<dyn Service> {
    Arc::new(PeerService {
        raft: node.raft.clone(),
        network: node.network.clone(),
        incoming: node.incoming.clone(),
        membership,
        tasks: node.tasks.clone(),
    })
}
