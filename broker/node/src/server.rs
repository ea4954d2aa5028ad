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
use crate::shard::{FromShard, LeaderEnd, ToShard};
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
        let answers = self.network.frames_of(answers, FromShard::qos0_deliveries);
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
    pass_frames(attach, frames, &leader).await;
}

/// Passes frames to a leader. The stream is not read while that lags behind those which get no answer, since nothing else paces them.
/// The other node then drops QoS 0 messages, and keeps the changes of members for later.
async fn pass_frames(first: ToShard, mut frames: Messages<Frame>, leader: &LeaderEnd) {
    let (mut next, waiting, mut intake) = (Some(first), window::window(), Intake::default());
    while let Some(frame) = next.take() {
        let mut charge = None;
        if let Some(bytes) = unpaced_bytes(&frame) {
            waiting.relieved().await;
            charge = Some(waiting.charge(bytes));
        }
        if !leader.send(frame, charge) {
            return;
        }
        next = intake.next(&mut frames).await.and_then(|frame| frame::receive(frame).ok());
    }
}

/// Returns the bytes that a QoS 0 message or a change of a member is charged; `None` for other frames.
fn unpaced_bytes(frame: &ToShard) -> Option<usize> {
    match frame {
        ToShard::Qos0 { body, topic, publisher, .. } => {
            Some(window::qos0_size(body, window::frames_to_shard(topic, publisher.as_deref())))
        }
        ToShard::OpenMember(held) => Some(window::member_size(&held.share, &held.client)),
        ToShard::CloseMember { share, client, .. } => Some(window::member_size(share, client)),
        _ => None,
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use covey_core::shard::Qos0Receivers;
    use covey_types::OwnerEpoch;

    use super::*;
    use crate::publish::message;

    #[tokio::test(start_paused = true)]
    async fn frames_without_an_answer_are_not_read_while_the_leader_lags() {
        let close =
            ToShard::CloseMember { share: "s".repeat(60_000).into(), client: "c".into(), owner: OwnerEpoch::FIRST };
        let news = message::of_broker(message::text("news"), vec![0; 60_000].into());
        for frame in [close, ToShard::qos0(&news, news.body.clone(), Qos0Receivers::All)] {
            let ((to, mut inbound), replies) = (mpsc::unbounded_channel(), mpsc::unbounded_channel().0);
            let leader = LeaderEnd::open(1, to, replies).unwrap();
            let frames = futures::stream::repeat(frame::encode(&frame)).take(200).map(Ok).boxed();
            let mut passing = std::pin::pin!(pass_frames(frame, frames, &leader));
            assert!(tokio::time::timeout(Duration::from_secs(1), &mut passing).await.is_err());
            assert!((100..150).contains(&inbound.len()), "{} frames wait", inbound.len());
            while inbound.try_recv().is_ok() {}
            passing.await;
        }
    }
}
