//! Hands the commands of a group to its engine in order, and keeps gaps out of a [`Pipeline`].
//!
//! openraft refuses a command while no majority has answered for the longest election timeout, and accepts the next one as
//! soon as a majority answers. It also accepts commands in a later term, after another leader has removed earlier ones.
//! Invariant: the committed commands of a pipeline are a prefix of those that it has proposed.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use covey_types::{GroupId, Knob};
use futures::FutureExt as _;
use openraft::errors::{ClientWriteError, ForwardToLeader};
use tokio::sync::{mpsc, oneshot};

use super::RaftGroups;
use super::backlog::Backlog;
use super::quiescence::Quiescence;
use super::raft::{Answer, Command, LeaderId, Raft, Written};
use super::types::{ProposeError, Response};

/// Bytes from which a command is left out if its caller gives up while it waits for the backlog.
const LARGE_COMMAND: Knob = Knob::new(16 << 10, 0);

/// Proposes commands that do not wait for each other, in one term of this node as the leader of a group.
///
/// A command is committed only if all earlier ones of the pipeline are. After a failure the caller needs a new pipeline.
#[derive(Debug)]
pub struct Pipeline {
    raft: RaftGroups,
    group: GroupId,
    state: Arc<PipelineState>,
}

/// State that the commands of a pipeline share.
#[derive(Debug)]
pub(super) struct PipelineState {
    /// The only leader that may append them. Its log loses entries only at the end.
    leader: LeaderId,
    /// True once a command has failed.
    has_failed: AtomicBool,
}

/// A command and the receiver of its result.
pub(super) struct Proposal {
    /// Command for the state machine.
    pub(super) command: Bytes,
    /// Pipeline of the command; `None` if it depends on no other.
    pub(super) pipeline: Option<Arc<PipelineState>>,
    /// Receives the result.
    pub(super) answer: oneshot::Sender<Written>,
}

impl Proposal {
    /// Returns whether it is left out if its caller gives up. The commands of a pipeline must have no gap.
    fn is_dispensable(&self) -> bool {
        self.pipeline.is_none() && self.command.len() >= LARGE_COMMAND.get()
    }

    fn is_needed(&self) -> bool {
        !(self.is_dispensable() && self.answer.is_closed())
    }
}

impl RaftGroups {
    /// Returns a new pipeline for the term in which this node leads the group.
    pub fn pipeline(&self, group: GroupId, term: u64) -> Pipeline {
        let leader = LeaderId { term, node_id: self.node() };
        let state = Arc::new(PipelineState { leader, has_failed: AtomicBool::new(false) });
        Pipeline { raft: self.clone(), group, state }
    }
}

impl Pipeline {
    /// Proposes a command as [`RaftGroups::propose`] does.
    ///
    /// # Errors
    /// Also resolves to [`ProposeError::NotLeader`] if the term is over or an earlier command of the pipeline has failed.
    pub fn propose(
        &self,
        command: Bytes,
    ) -> impl Future<Output = Result<Response, ProposeError>> + Send + 'static + use<> {
        self.raft.submit(self.group, command, Some(Arc::clone(&self.state)))
    }
}

/// Proposes commands one after the other, while the backlog has room.
pub(super) async fn run(
    raft: Raft,
    backlog: Arc<Backlog>,
    quiescence: Arc<Quiescence>,
    mut queue: mpsc::UnboundedReceiver<Proposal>,
) {
    let mut waiting = VecDeque::new();
    loop {
        if waiting.is_empty() {
            waiting.shrink_to(1);
            let Some(proposal) = queue.recv().await else { return };
            waiting.push_back(proposal);
        }
        if backlog.room().now_or_never().is_none() {
            await_room(&backlog, &mut queue, &mut waiting).await;
        }
        let Some(Proposal { command, pipeline, answer }) = waiting.pop_front() else { continue };
        quiescence.wake().await;
        let is_running = if let Some(pipeline) = pipeline {
            write_in(&raft, pipeline, command, answer).await
        } else {
            let answer = Answer::new(move |written: Written| drop(answer.send(written)));
            raft.write(Command(command)).responder(answer).await.is_ok()
        };
        if !is_running {
            // Queued commands were never submitted, but for their callers their fate is unknown.
            return;
        }
    }
}

/// Waits until the backlog has room, and moves the queued commands to `waiting` meanwhile. Removes the large commands whose callers have
/// timed out: each caller proposes its command again, so the copies would grow without a bound.
async fn await_room(
    backlog: &Backlog,
    queue: &mut mpsc::UnboundedReceiver<Proposal>,
    waiting: &mut VecDeque<Proposal>,
) {
    let mut room = pin!(backlog.room());
    loop {
        tokio::select! {
            biased;
            () = &mut room => return waiting.retain(Proposal::is_needed),
            Some(next) = queue.recv() => {
                if next.is_dispensable() {
                    waiting.retain(Proposal::is_needed);
                }
                waiting.push_back(next);
            }
        }
    }
}

/// Submits a command of a pipeline, and waits until the engine has appended or refused it, which takes no fsync. Returns `false`
/// if the engine has stopped.
async fn write_in(raft: &Raft, pipeline: Arc<PipelineState>, command: Bytes, answer: oneshot::Sender<Written>) -> bool {
    if pipeline.has_failed.load(Ordering::Acquire) {
        drop(answer.send(Err(ClientWriteError::ForwardToLeader(ForwardToLeader::empty()))));
        return true;
    }
    let leader = pipeline.leader;
    let answer = Answer::new(move |written: Written| {
        pipeline.has_failed.fetch_or(written.is_err(), Ordering::Release);
        drop(answer.send(written));
    });
    if raft.write(Command(command)).with_leader(leader).responder(answer).await.is_err() {
        return false;
    }
    // openraft does not report an append. It takes requests in order and answers a refusal at once, so `has_failed` is
    // up to date when it has run this one.
    raft.with_raft_state(|_| ()).await.is_ok()
}
