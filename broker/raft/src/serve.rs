//! Requests between nodes: handlers of the peer service, and calls to the leader of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_contract::proto;
use covey_rpc::{Client, Messages};
use covey_types::{GroupId, NodeId};
use futures::StreamExt;
use futures::future::BoxFuture;
use tonic::Status;

use super::RaftGroups;
use super::group::Group;
use super::leadership::unless_replaced;
use super::network::{KIND_COALESCED, forward, server, transfer_time};
use super::types::{ProposeError, Purpose, ReadError, Response};

fn group_id(group: u32) -> GroupId {
    GroupId::new(u16::try_from(group).unwrap_or(u16::MAX))
}

impl RaftGroups {
    /// Returns the group of a request. A request for another node id is refused: if this node answered for the lost
    /// disk of its ordinal, it would vote twice.
    fn served(&self, to: u64, group: u32) -> Result<Arc<Group>, Status> {
        let to = NodeId::new(to);
        if to != self.node() {
            return Err(Status::failed_precondition(format!("this is node {}, not {to}", self.node())));
        }
        self.group(group_id(group)).ok_or_else(|| Status::not_found("the group does not run on this node"))
    }

    /// Handles `Raft`: votes, leadership transfers, and heartbeats of earlier versions. The caller has authenticated the peer as a
    /// member.
    ///
    /// # Errors
    /// Returns a status for another node id, an unknown group or kind, and if the engine has stopped.
    pub fn serve_raft(&self, request: proto::RaftRequest) -> BoxFuture<'_, Result<proto::RaftReply, Status>> {
        Box::pin(async move {
            let group = self.served(request.to, request.group)?;
            server::call(&group, request).await
        })
    }

    /// Handles `Append`: log entries or heartbeats of one group, or coalesced heartbeats, answered in order. The stream of replies ends with a status
    /// for another node id, an unknown group or a malformed first request, and if the engine has stopped.
    pub fn serve_append(&self, mut requests: Messages<proto::RaftRequest>) -> Messages<proto::RaftReply> {
        let this = self.clone();
        // The first request may come long after the stream was opened.
        let replies = futures::stream::once(async move {
            let Some(first) = requests.next().await else { return futures::stream::empty().boxed() };
            let opened = async {
                let first = first?;
                if first.kind == KIND_COALESCED {
                    return Ok(this.serve_coalesced(futures::stream::iter([Ok(first)]).chain(requests).boxed()));
                }
                let group = this.served(first.to, first.group)?;
                server::append(&group, &first, requests).await
            };
            opened.await.unwrap_or_else(|status| futures::stream::iter([Err(status)]).boxed())
        });
        replies.flatten().boxed()
    }

    fn serve_coalesced(self, requests: Messages<proto::RaftRequest>) -> Messages<proto::RaftReply> {
        let mut hearings = BTreeMap::new();
        let mut answer = move |request: proto::RaftRequest| {
            server::coalesced(&request.payload, &mut hearings, |group| self.served(request.to, group.get().into()).ok())
        };
        requests.map(move |request| answer(request?)).boxed()
    }

    /// Handles `Snapshot`; answers when the snapshot is installed.
    ///
    /// # Errors
    /// Returns a status for another node id, an unknown group, a damaged or incomplete snapshot, and if the engine has
    /// stopped.
    pub fn serve_snapshot(
        &self,
        mut chunks: Messages<proto::SnapshotChunk>,
    ) -> BoxFuture<'_, Result<proto::RaftReply, Status>> {
        Box::pin(async move {
            let first = chunks.next().await.ok_or_else(|| Status::invalid_argument("the stream has no chunk"))??;
            let group = self.served(first.to, first.group)?;
            server::snapshot(&group, first.header, chunks).await
        })
    }

    /// Handles `Propose`: a command that another node forwards to the leader.
    pub fn serve_propose(&self, request: proto::ProposeRequest) -> BoxFuture<'_, proto::ProposeReply> {
        Box::pin(async move { forward::propose_reply(self.propose(group_id(request.group), request.command).await) })
    }

    /// Handles `ReadIndex`: a read index for another node.
    pub fn serve_read_index(&self, request: proto::ReadIndexRequest) -> BoxFuture<'_, proto::ReadIndexReply> {
        Box::pin(async move { forward::read_index_reply(&self.read_index(group_id(request.group)).await) })
    }

    async fn leader_client(&self, group: &Group, leader: NodeId) -> Option<Client> {
        let status = group.status();
        let member = status.voters.get(&leader).or_else(|| status.learners.get(&leader))?;
        let channel = self.inner.shared.channels.channel(leader, member.ordinal, Purpose::Data).await;
        channel.inspect_err(|error| tracing::debug!(%leader, %error, "failed to connect to the leader")).ok()
    }

    /// Proposes a command here or at the leader, following its hints; each node is asked once. There is no timeout:
    /// the caller sets one, and must treat a command without an answer as [`ProposeError::Unknown`].
    ///
    /// # Errors
    /// Returns [`ProposeError`] if no leader is known or reached, or the fate of the command is unknown. That is so as soon as
    /// another node has replaced the leader that was asked.
    pub fn propose_at_leader(&self, id: GroupId, command: Bytes) -> BoxFuture<'_, Result<Response, ProposeError>> {
        Box::pin(async move {
            let group = self.group(id).ok_or(ProposeError::Stopped)?;
            let mut asked = BTreeSet::new();
            let known = *group.leadership.borrow();
            let mut next = known.leader;
            while let Some(leader) = next.filter(|leader| asked.insert(*leader)) {
                let asking = async {
                    if leader == self.node() {
                        return group.propose(command.clone(), None).await;
                    }
                    let peer = self.leader_client(&group, leader).await.ok_or(ProposeError::NotLeader(next))?;
                    let request = proto::ProposeRequest { group: u32::from(id.get()), command: command.clone() };
                    forward::read_propose(peer.propose(request).await)
                };
                let result =
                    unless_replaced(self.leadership(id), leader, known, asking).await.ok_or(ProposeError::Unknown)?;
                match result {
                    Err(ProposeError::NotLeader(hint)) => next = hint,
                    other => return other,
                }
            }
            Err(ProposeError::NotLeader(next))
        })
    }

    /// Proposes a command as [`propose_at_leader`](Self::propose_at_leader) does, and waits for `patience` and for two
    /// [transfers](transfer_time) of the command: to the leader, and from there to a follower. Returns `None` if the command was
    /// refused or its fate is unknown.
    pub async fn propose_within(&self, id: GroupId, command: Bytes, patience: Duration) -> Option<Response> {
        let limit = patience + 2 * transfer_time(command.len());
        tokio::time::timeout(limit, self.propose_at_leader(id, command)).await.ok()?.ok()
    }

    /// Returns a read index, from here or from the leader, following its hints; each node is asked once.
    ///
    /// # Errors
    /// Returns [`ReadError`] if no leader is known, reached or confirmed by a majority, or if another node replaces it first.
    pub fn read_index_at_leader(&self, id: GroupId) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(async move {
            let group = self.group(id).ok_or(ReadError::Stopped)?;
            let mut asked = BTreeSet::new();
            let known = *group.leadership.borrow();
            let mut next = known.leader;
            while let Some(leader) = next.filter(|leader| asked.insert(*leader)) {
                let asking = async {
                    if leader == self.node() {
                        return group.read_index().await;
                    }
                    let peer = self.leader_client(&group, leader).await.ok_or(ReadError::NotLeader(next))?;
                    let request = proto::ReadIndexRequest { group: u32::from(id.get()) };
                    forward::read_read_index(peer.read_index(request).await)
                };
                let result =
                    unless_replaced(self.leadership(id), leader, known, asking).await.ok_or(ReadError::NoQuorum)?;
                match result {
                    Err(ReadError::NotLeader(hint)) => next = hint,
                    other => return other,
                }
            }
            Err(ReadError::NotLeader(next))
        })
    }
}
