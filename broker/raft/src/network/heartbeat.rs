//! The stream on which the heartbeats of one group go to one peer. It saves the tasks of a call for each.
//!
//! Invariant: an answer belongs to the heartbeat that waits for it, since a read index rests on that. The future of a heartbeat
//! therefore owns the stream: if it is dropped at its timeout, the late answer is dropped with it.

use covey_contract::proto::{RaftReply, RaftRequest};
use covey_rpc::{Client, Messages};
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// A stream `Append` without an unanswered request.
pub(super) struct HeartbeatStream {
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

fn ended() -> Status {
    Status::unavailable("the stream of heartbeats has ended")
}
