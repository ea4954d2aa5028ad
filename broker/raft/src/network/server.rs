//! Answers the Raft requests of other nodes. The node's service calls it after the peer was authenticated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use covey_contract::log_limited;
use covey_contract::proto;
use covey_types::GroupId;
use futures::future::{OptionFuture, ready};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::errors::Fatal;
use openraft::raft::{AppendError, AppendResult, TransferLeaderRequest, VoteRequest};
use serde::Serialize;
use tokio::time::Instant;
use tonic::Status;
use tracing::warn;

use super::super::driver::{Snapshot, blocking};
use super::super::group::{Group, chain};
use super::super::heard::Hearing;
use super::super::raft::{Append, DecodeError, SnapshotMeta, Types, Vote, decode, decode_append, encode};
use super::super::snapshot::{Receiver, meta_of};
use super::wire::{Coalesced, Confirmed, HeartbeatReply, decode_vote_request, encode_stream_reply};
use super::{KIND_APPEND, KIND_PRE_VOTE, KIND_TRANSFER, KIND_VOTE};
use crate::types::StoreError;

/// Time for which the snapshots of a group are refused after one did not fit. Each attempt fills the volume.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(30);
/// Shortest time between two warnings about snapshots that have failed for another reason. The leader tries again at once.
const WARNING_PAUSE: Duration = Duration::from_secs(30);

fn malformed(error: &DecodeError) -> Status {
    log_limited!(WARN, %error, "failed to read a Raft message of another broker; check that all run the same version");
    Status::invalid_argument(error.to_string())
}

fn stopped(error: &impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

fn reply<T: Serialize>(value: &T) -> Result<proto::RaftReply, Status> {
    reply_with(encode(value))
}

fn reply_with(encoded: Result<Bytes, DecodeError>) -> Result<proto::RaftReply, Status> {
    let payload = encoded.map_err(|error| Status::internal(error.to_string()))?;
    Ok(proto::RaftReply { payload, error: String::new() })
}

/// Handles a single call: a vote, a pre-vote, a leadership transfer, or a heartbeat of an earlier version.
pub(in super::super) async fn call(group: &Group, request: proto::RaftRequest) -> Result<proto::RaftReply, Status> {
    let raft = &group.raft;
    match request.kind {
        KIND_APPEND => {
            let request = decode_append(&request.payload).map_err(|error| malformed(&error))?;
            let leader = request.vote.leader_id;
            let response = raft.append_entries(request).await.map_err(|error| stopped(&error))?;
            if !matches!(response, Err(AppendError::HigherVote(_))) {
                group.heard.note_call(leader);
            }
            reply(&HeartbeatReply::from(response))
        }
        KIND_VOTE => {
            let own = group.vote().await.map_err(|error| stopped(&error))?;
            let request = decode_vote_request(&request.payload, own).map_err(|error| malformed(&error))?;
            reply(&raft.vote(request).await.map_err(|error| stopped(&error))?)
        }
        KIND_PRE_VOTE => {
            let request: VoteRequest<Types> = decode(&request.payload).map_err(|error| malformed(&error))?;
            reply(&group.pre_vote(request).await.map_err(|error| stopped(&error))?)
        }
        KIND_TRANSFER => {
            let request: TransferLeaderRequest<Types> = decode(&request.payload).map_err(|error| malformed(&error))?;
            group.quiescence.release();
            reply(&raft.handle_transfer_leader(request).await.map_err(|error| stopped(&error))?)
        }
        other => Err(Status::unimplemented(format!("unknown request kind {other}"))),
    }
}

/// Handles a coalesced heartbeat. `hearings` belong to its stream, and `served` returns a group if it runs on this node.
pub(in super::super) fn coalesced(
    payload: &[u8],
    hearings: &mut BTreeMap<GroupId, Hearing>,
    served: impl Fn(GroupId) -> Option<Arc<Group>>,
) -> Result<proto::RaftReply, Status> {
    let mut confirmed = Confirmed::new();
    for (id, last) in decode::<Coalesced>(payload).map_err(|error| malformed(&error))? {
        if let Some(group) = served(id)
            && group.quiescence.confirm(last)
        {
            hearings.entry(id).or_insert_with(|| group.heard.open()).note(last.leader_id);
            confirmed.push(id);
        }
    }
    reply(&confirmed)
}

/// Handles the entries or heartbeats of one group, in the order of the stream; ends at the first error.
pub(in super::super) async fn append<S>(
    group: &Group,
    first: &proto::RaftRequest,
    rest: S,
) -> Result<BoxStream<'static, Result<proto::RaftReply, Status>>, Status>
where
    S: Stream<Item = Result<proto::RaftRequest, Status>> + Send + Unpin + 'static,
{
    // A leader without an answer sends its entries again on a new stream. The engine's queue keeps those of the former one, so
    // this waits until it is worked off.
    group.vote().await.map_err(|error| stopped(&error))?;
    let (id, to) = (first.group, first.to);
    let first = decode_append(&first.payload).map_err(|error| malformed(&error))?;
    let leader = first.vote.leader_id;
    let rest = rest.map(move |request| decode_next(request, id, to)).take_while(|request| ready(request.is_some()));
    let rest = rest.filter_map(ready);
    let has_entries = Arc::new(AtomicBool::new(false));
    let note_entries = {
        let has_entries = Arc::clone(&has_entries);
        move |request: &Append| _ = has_entries.fetch_or(!request.entries.is_empty(), Relaxed)
    };
    let input = futures::stream::iter([first]).chain(rest).inspect(note_entries);
    let output = group.raft.stream_append(input.boxed());
    // Not the group: the state store is closed when nobody uses it, and the stream ends only with its connection.
    let hearing = group.heard.open();
    let answer = move |result: Result<AppendResult<Types>, Fatal<Types>>| {
        let result = result.map_err(|fatal| stopped(&fatal))?;
        if !matches!(result, Err(AppendError::HigherVote(_))) {
            hearing.note(leader);
        }
        reply_with(encode_stream_reply(result))
    };
    // The answers wait, and not the requests: unread ones would count in the window of the connection, which the other groups share.
    let backlog = Arc::clone(&group.backlog);
    let when_room = move |answer| {
        let room = has_entries.load(Relaxed).then(|| Arc::clone(&backlog));
        async move {
            if let Some(backlog) = room {
                backlog.room().await;
            }
            answer
        }
    };
    Ok(output.map(answer).then(when_room).boxed())
}

fn decode_next(request: Result<proto::RaftRequest, Status>, group: u32, to: u64) -> Option<Append> {
    let request =
        request.ok().filter(|request| (request.group, request.to, request.kind) == (group, to, KIND_APPEND))?;
    decode_append(&request.payload).map_err(|error| malformed(&error)).ok()
}

/// Receives a snapshot and installs it.
pub(in super::super) async fn snapshot<S>(
    group: &Group,
    header: Bytes,
    mut chunks: S,
) -> Result<proto::RaftReply, Status>
where
    S: Stream<Item = Result<proto::SnapshotChunk, Status>> + Send + Unpin + 'static,
{
    let (vote, meta): (Vote, SnapshotMeta) = decode(&header).map_err(|error| malformed(&error))?;
    if group.lacked_room.lock().is_some_and(|since| since.elapsed() < NO_ROOM_PAUSE) {
        return Err(Status::resource_exhausted(StoreError::NoRoom.to_string()));
    }
    let (id, store) = (group.id, Arc::clone(&group.store));
    let mut receiver = step(group, move || Receiver::new(id, &store)).await?;
    while let Some(chunk) = chunks.next().await {
        let frame = chunk?.data;
        receiver = step(group, move || receiver.take(frame).map(|()| receiver)).await?;
    }
    let snapshot = step(group, move || receiver.finish()).await?;
    if meta_of(&snapshot) != meta {
        return Err(Status::invalid_argument("the head of the snapshot differs from the request"));
    }
    install(group, vote, Snapshot { meta, snapshot }).await
}

/// Installs a snapshot when no other group does, because a group may hold two states meanwhile (docs/adr/0085-snapshot-memory.md). The
/// meta group skips this lock, because leases depend on it.
///
/// The wait is here and not in the state machine: once the engine has the snapshot, it answers no vote until that is installed.
async fn install(group: &Group, vote: Vote, snapshot: Snapshot) -> Result<proto::RaftReply, Status> {
    let turn =
        OptionFuture::from((group.id != GroupId::META).then(|| Arc::clone(&group.installing).lock_owned())).await;
    let raft = group.raft.clone();
    // The engine goes on if the leader cancels its call, so a task holds the lock.
    let installed = tokio::spawn(async move {
        let _turn = turn;
        raft.install_full_snapshot(vote, snapshot).await
    });
    reply(&installed.await.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| stopped(&error))?)
}

/// Does a step of receiving a snapshot, on the blocking pool.
async fn step<T: Send + 'static>(
    group: &Group,
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Status> {
    let done = blocking(move || Ok(work())).await.map_err(|error| Status::internal(error.to_string()))?;
    done.map_err(|error| {
        if matches!(error, StoreError::NoRoom) {
            warn!(group = %group.id, %error, pause = ?NO_ROOM_PAUSE, "this replica cannot catch up");
            *group.lacked_room.lock() = Some(Instant::now());
            return Status::resource_exhausted(error.to_string());
        }
        if group.warned_of_snapshot.lock().is_none_or(|since| since.elapsed() >= WARNING_PAUSE) {
            warn!(group = %group.id, error = chain(&error), "failed to receive a snapshot; the leader sends it again");
            *group.warned_of_snapshot.lock() = Some(Instant::now());
        }
        Status::data_loss(chain(&error))
    })
}
