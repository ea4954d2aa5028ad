//! The stream on which the heartbeats of one group, or the coalesced ones, go to one peer. It saves the tasks of a call for each.
//!
//! Invariant: an answer belongs to the heartbeat that waits for it, since a read index rests on that. The future of a heartbeat
//! therefore owns the stream: if it is dropped at its timeout, the late answer is dropped with it.

use covey_contract::proto::{RaftReply, RaftRequest};
use covey_rpc::{Client, Messages};
use covey_types::NodeId;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::super::group::NodeContext;
use super::super::raft::encode;
use super::super::types::{Member, Purpose};
use super::KIND_COALESCED;
use super::client::read_reply;
use super::wire::{Coalesced, Confirmed};

/// Group in the request of a coalesced heartbeat. An earlier version refuses it as unknown, and does not read the payload.
const NO_GROUP: u32 = u32::MAX;

/// A stream `Append` without an unanswered request.
pub(in super::super) struct HeartbeatStream {
    requests: mpsc::Sender<RaftRequest>,
    /// The mutex is never locked. openraft requires a client to be `Sync`.
    replies: Mutex<Messages<RaftReply>>,
}

impl HeartbeatStream {
    /// Opens a stream with its first heartbeat, and waits for the answer.
    pub(super) async fn open(peer: Client, first: RaftRequest) -> Result<(Self, RaftReply), Status> {
        let (requests, outgoing) = mpsc::channel(1);
        requests.try_send(first).map_err(|_| ended())?;
        let replies = peer.append(ReceiverStream::new(outgoing)).await?;
        Self { requests, replies: Mutex::new(replies) }.answer().await
    }

    /// Sends a heartbeat and waits for the answer.
    pub(super) async fn send(self, request: RaftRequest) -> Result<(Self, RaftReply), Status> {
        self.requests.try_send(request).map_err(|_| ended())?;
        self.answer().await
    }

    async fn answer(mut self) -> Result<(Self, RaftReply), Status> {
        let reply = self.replies.get_mut().next().await.ok_or_else(ended)??;
        Ok((self, reply))
    }
}

/// Sends a coalesced heartbeat on the stream of the last one, or on a new stream. Returns `None` after any failure. The groups
/// then send their own heartbeats, which report the reason.
pub(in super::super) async fn send_coalesced(
    context: &NodeContext,
    node: NodeId,
    member: Member,
    stream: Option<HeartbeatStream>,
    heartbeat: &Coalesced,
) -> Option<(HeartbeatStream, Confirmed)> {
    let connect = |purpose| context.channels.channel(node, member.ordinal, purpose);
    // A leader that cannot send entries must not keep the others from an election.
    connect(Purpose::Entries).await.ok()?;
    let (from, to, payload) = (context.node.get(), node.get(), encode(heartbeat).ok()?);
    let request = RaftRequest { group: NO_GROUP, from, kind: KIND_COALESCED, payload, to };
    let answered = match stream {
        Some(stream) => stream.send(request).await,
        None => HeartbeatStream::open(connect(Purpose::Raft).await.ok()?, request).await,
    };
    let (stream, reply) = answered.ok()?;
    Some((stream, read_reply(&reply).ok()?))
}

fn ended() -> Status {
    Status::unavailable("the stream of heartbeats has ended")
}
