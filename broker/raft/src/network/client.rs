//! Sends the Raft requests of one group to one peer. openraft creates an instance per peer and purpose.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use covey_contract::proto;
use covey_types::{GroupId, NodeId};
use futures::StreamExt as _;
use futures::future::{BoxFuture, try_join};
use futures::stream::BoxStream;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RPCTypes,
    RaftNetworkFactory,
};
use openraft::raft::{SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::super::backlog::LogProgress;
use super::super::driver::{Snapshot, blocking};
use super::super::group::NodeContext;
use super::super::leadership::Transfer;
use super::super::raft::{Append, Types, Vote, decode, encode, encode_append};
use super::super::retention::Marks;
use super::super::snapshot::Frames;
use super::super::state_store::View;
use super::super::types::{Member, Purpose};
use super::heartbeat::HeartbeatStream;
use super::pacing::Pacer;
use super::pipeline::{Appended, Closing, Outgoing, Window, incoming};
use super::rate::Rate;
use super::wire::decode_stream_reply;
use super::{KIND_APPEND, KIND_PRE_VOTE, KIND_TRANSFER, KIND_VOTE};

/// Pause after a peer was not reachable.
const BACKOFF: Duration = Duration::from_millis(50);
/// Pause after a peer had no room for a snapshot.
const NO_ROOM_BACKOFF: Duration = Duration::from_secs(5);
/// A stream of entries is closed if its oldest request is unanswered for this long, plus the time for its bytes.
const APPEND_LIMIT: Duration = Duration::from_secs(5);

/// Creates the clients of one group.
#[derive(Clone)]
pub(in super::super) struct Factory {
    /// This node, and its connections to the others.
    pub(in super::super) context: Arc<NodeContext>,
    /// Id of the group.
    pub(in super::super) group: GroupId,
    /// Limits the bytes per second of sent snapshots.
    pub(in super::super) rate: Arc<Rate>,
    /// See [`Tuning::snapshot_timeout`](crate::Tuning::snapshot_timeout).
    pub(in super::super) snapshot_timeout: Duration,
    /// Shared with the upkeep of the log.
    pub(in super::super) marks: Arc<Marks>,
    /// How far the log is appended and committed.
    pub(in super::super) log: Arc<LogProgress>,
    /// Last transfer of the leadership that this node has begun.
    pub(in super::super) transfer: watch::Receiver<Option<Transfer>>,
    /// True if nodes read their replicas of this group. The leader then sends entries and commit indexes without delay.
    pub(in super::super) serves_reads: bool,
}

impl Factory {
    fn client(&self, target: NodeId, member: Member, beats: bool) -> Client {
        Client { factory: self.clone(), target, member, beats, heartbeats: None }
    }

    /// Reads the frames of a snapshot at the permitted rate. A node that cannot read its state ends, so that another one leads.
    fn frames(&self, view: View) -> BoxStream<'static, Bytes> {
        let next = async |(mut frames, factory): (Frames, Self)| {
            let read = blocking(move || Ok((frames.next().transpose()?, frames))).await;
            let fail = |error| factory.context.fail(factory.group, "failed to read the state for a snapshot", &error);
            let (frame, frames) = read.map_err(fail).ok()?;
            let frame = frame?;
            factory.rate.take(frame.len()).await;
            factory.marks.snapshot_frames.fetch_add(1, Ordering::Relaxed);
            Some((frame, (frames, factory)))
        };
        futures::stream::unfold((Frames::new(self.group, view), self.clone()), next).boxed()
    }
}

impl RaftNetworkFactory<Types> for Factory {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Client {
        self.client(target, *node, false)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Client {
        self.client(target, *node, true)
    }
}

/// Client of one peer.
pub(in super::super) struct Client {
    /// What all clients of the group share.
    factory: Factory,
    /// The peer.
    target: NodeId,
    /// Ordinal of the peer.
    member: Member,
    /// True if openraft uses this client for heartbeats only.
    beats: bool,
    /// The stream of the last heartbeat, if that was accepted.
    heartbeats: Option<HeartbeatStream>,
}

type RpcError = RPCError<Types>;

fn unreachable(error: &impl ToString) -> RpcError {
    Unreachable::from_string(error.to_string()).into()
}

fn network(error: &impl ToString) -> RpcError {
    NetworkError::from_string(error.to_string()).into()
}

/// Converts a status to openraft's error. Codes that mean that the peer is not available lead to a pause.
pub(super) fn failed(status: &Status) -> RpcError {
    match status.code() {
        Code::Unavailable
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::Unauthenticated
        | Code::PermissionDenied => unreachable(status),
        _ => network(status),
    }
}

impl Client {
    async fn peer(&self, purpose: Purpose) -> Result<covey_rpc::Client, RpcError> {
        // A node that still loads other groups answers no call. If it won an election, the others could not use their leader.
        if !self.factory.context.loaded.load(Ordering::Relaxed) {
            return Err(unreachable(&std::io::Error::other("this node is still loading its groups")));
        }
        let channel = self.factory.context.channels.channel(self.target, self.member.ordinal, purpose).await;
        channel.map_err(|error| unreachable(&error))
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<Types> {
        Timeout { action, id: self.factory.context.node, target: self.target, timeout }
    }

    fn request(&self, kind: u32, payload: Bytes) -> proto::RaftRequest {
        let (from, to) = (self.factory.context.node.get(), self.target.get());
        proto::RaftRequest { group: u32::from(self.factory.group.get()), from, kind, payload, to }
    }

    /// Sends a heartbeat on the stream of the last one, or on a new stream if that has ended.
    async fn heartbeat(&mut self, request: &Append) -> Appended {
        // A leader that cannot send entries must not keep the others from an election.
        self.peer(Purpose::Entries).await?;
        let request = self.request(KIND_APPEND, encode_append(request).map_err(|error| network(&error))?);
        let answered = match self.heartbeats.take() {
            Some(stream) => stream.send(request.clone()).await.ok(),
            None => None,
        };
        let (stream, reply) = match answered {
            Some(answered) => answered,
            None => self.open_heartbeats(request).await?,
        };
        let result = read_appended(&reply);
        // The peer ends the stream after a refusal.
        self.heartbeats = matches!(result, Ok(Ok(_))).then_some(stream);
        result
    }

    async fn open_heartbeats(
        &self,
        first: proto::RaftRequest,
    ) -> Result<(HeartbeatStream, proto::RaftReply), RpcError> {
        // A leader that hears neither answers nor pings must not keep the others from an election.
        let (peer, _) = try_join(self.peer(Purpose::Raft), self.peer(Purpose::Watch)).await?;
        HeartbeatStream::open(peer, first).await.map_err(|status| failed(&status))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        action: RPCTypes,
        kind: u32,
        payload: Bytes,
        limit: Duration,
    ) -> Result<T, RpcError> {
        let request = self.request(kind, payload);
        // A winner that cannot send its first entry would have the longest log, and refuse its vote to all others.
        let is_candidate = matches!(kind, KIND_VOTE | KIND_PRE_VOTE);
        let entries = async { if is_candidate { self.peer(Purpose::Entries).await.map(drop) } else { Ok(()) } };
        let exchange = async {
            let (peer, ()) = try_join(self.peer(Purpose::Raft), entries).await?;
            let reply = peer.raft(request).await.map_err(|status| failed(&status))?;
            read_reply(&reply)
        };
        match timeout(limit, exchange).await {
            Ok(result) => result,
            Err(_) => Err(self.timed_out(action, limit).into()),
        }
    }

    async fn open_append(&self, requests: Outgoing, window: Closing) -> Result<BoxStream<'static, Appended>, RpcError> {
        let overdue = self.timed_out(RPCTypes::AppendEntries, APPEND_LIMIT);
        let peer = self.peer(Purpose::Entries).await?;
        let replies = match timeout(APPEND_LIMIT, peer.append(requests)).await {
            Ok(Ok(replies)) => replies,
            Ok(Err(status)) => return Err(failed(&status)),
            Err(_) => return Err(overdue.into()),
        };
        let marks = Arc::clone(&self.factory.marks);
        let unless_given_up = move |answer: Appended| match answer {
            Ok(Ok(Some(end))) if end.index < marks.purge_up_to.load(Ordering::Relaxed) => {
                Err(network(&"the replica is too far behind, and needs a snapshot"))
            }
            answer => answer,
        };
        Ok(incoming(replies, window, overdue).map(unless_given_up).boxed())
    }

    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Result<SnapshotResponse<Types>, RpcError> {
        let peer = match self.peer(Purpose::Snapshot).await {
            Ok(peer) => peer,
            Err(error) => {
                // openraft takes a new snapshot for each attempt, and applies no entry meanwhile. This one would pin its tables.
                drop(snapshot);
                while self.peer(Purpose::Snapshot).await.is_err() {
                    sleep(BACKOFF).await;
                }
                return Err(error);
            }
        };
        let answer = self.transfer_snapshot(peer, vote, snapshot).await?;
        if answer.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
            self.factory.marks.lacks_room.store(true, Ordering::Relaxed);
            sleep(NO_ROOM_BACKOFF).await;
        }
        read_reply(&answer.map_err(|status| failed(&status))?)
    }

    /// Returns the answer of the peer. Fails if the transfer stalls.
    async fn transfer_snapshot(
        &self,
        peer: covey_rpc::Client,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<Result<proto::RaftReply, Status>, RpcError> {
        let _transfer = Arc::clone(&self.factory.marks.transfers);
        let group = u32::from(self.factory.group.get());
        let (from, to) = (self.factory.context.node.get(), self.target.get());
        let first = proto::SnapshotChunk { group, from, header: body(&(vote, snapshot.meta))?, data: Bytes::new(), to };
        let (taken, mut progress) = watch::channel(());
        let rest = self.factory.frames(snapshot.snapshot).map(move |data| {
            taken.send_replace(());
            proto::SnapshotChunk { group, from, header: Bytes::new(), data, to }
        });
        // `flatten` drops the frames, and `taken` with them, as soon as they end.
        let chunks = futures::stream::iter([first]).chain(futures::stream::iter([rest]).flatten()).boxed();
        let limit = self.factory.snapshot_timeout;
        let stalled = async {
            loop {
                match timeout(limit, progress.changed()).await {
                    Ok(Ok(())) => {}
                    // The receiver answers when it has loaded the state, which takes longer the more there is. The next snapshot
                    // would take as long. The connection ends if the receiver dies or its disk hangs.
                    Ok(Err(_)) => return std::future::pending().await,
                    Err(_) => return self.timed_out(RPCTypes::InstallSnapshot, limit),
                }
            }
        };
        tokio::select! {
            biased;
            answer = peer.snapshot(chunks) => Ok(answer),
            overdue = stalled => Err(overdue.into()),
        }
    }
}

/// Decodes a reply, or returns the error that it contains.
pub(super) fn read_reply<T: DeserializeOwned>(reply: &proto::RaftReply) -> Result<T, RpcError> {
    decode(payload_of(reply)?).map_err(|error| network(&error))
}

fn payload_of(reply: &proto::RaftReply) -> Result<&[u8], RpcError> {
    if reply.error.is_empty() { Ok(&reply.payload) } else { Err(network(&reply.error)) }
}

/// Decodes an answer on a stream `Append`.
pub(super) fn read_appended(reply: &proto::RaftReply) -> Appended {
    decode_stream_reply(payload_of(reply)?).map_err(|error| network(&error))
}

fn body<T: Serialize>(value: &T) -> Result<Bytes, RpcError> {
    encode(value).map_err(|error| network(&error))
}

impl NetStreamAppend<Types> for Client {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RpcError>>
    where
        S: futures::Stream<Item = Append> + openraft::OptionalSend + Unpin + 'static,
    {
        if self.beats {
            // openraft passes one heartbeat at a time, and the next one only after this call has ended.
            return Box::pin(async move {
                let Some(request) = input.next().await else { return Ok(futures::stream::empty().boxed()) };
                let overdue = self.timed_out(RPCTypes::AppendEntries, option.hard_ttl());
                let answer = timeout(overdue.timeout, self.heartbeat(&request)).await.map_err(|_| overdue)??;
                Ok(futures::stream::iter([Ok(answer)]).boxed())
            });
        }
        let Factory { log, transfer, serves_reads, .. } = &self.factory;
        let pacer = (!serves_reads).then(|| Pacer::new(Arc::clone(log), transfer.clone()));
        let window = match pacer.clone() {
            Some(pacer) => Window::new(pacer.pace(input)),
            None => Window::new(input),
        };
        let empty = self.request(KIND_APPEND, Bytes::new());
        let requests = Outgoing::new(Arc::clone(&window), empty, *serves_reads);
        let window = Closing::new(window);
        Box::pin(async move {
            let note = move |answer: &Appended| {
                if let (Some(pacer), Ok(Ok(Some(matched)))) = (&pacer, answer) {
                    pacer.on_answer(matched.index);
                }
            };
            let replies: BoxStream<'s, Appended> = self.open_append(requests, window).await?.inspect(note).boxed();
            Ok(replies)
        })
    }
}

impl NetVote<Types> for Client {
    async fn vote(&mut self, request: VoteRequest<Types>, option: RPCOption) -> Result<VoteResponse<Types>, RpcError> {
        self.call(RPCTypes::Vote, KIND_VOTE, body(&request)?, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        self.call(RPCTypes::Vote, KIND_PRE_VOTE, body(&request)?, option.hard_ttl()).await
    }
}

impl NetSnapshot<Types> for Client {
    type SnapshotData = View;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + openraft::OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            result = self.send_snapshot(vote, snapshot) => Ok(result?),
        }
    }
}

impl NetTransferLeader<Types> for Client {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RpcError> {
        self.call(RPCTypes::TransferLeader, KIND_TRANSFER, body(&request)?, option.hard_ttl()).await
    }
}

impl NetBackoff<Types> for Client {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}
