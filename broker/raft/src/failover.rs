//! Replaces a leader that is gone before the election timeout notices it.
//!
//! A node holds one connection to each leader that it follows. When it ends, the node stops honouring the lease of that
//! leader, and the voters campaign in turns. Each campaign begins with a Pre-Vote, which the voters that still hear the
//! leader refuse ([`Heard`]), so a broken connection between two nodes changes nothing. Heartbeats and election timeouts
//! cover whatever this does not, for example a leader that was never reached. Therefore they can be long, and an idle
//! group costs little (docs/adr/0016-failure-detector.md).

use std::sync::Arc;
use std::time::Duration;

use covey_types::NodeId;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::formation::founder;
use super::group::{Group, NodeContext};
use super::leadership::unless_replaced;
use super::raft::{Types, Vote};

/// Time that a voter has for its campaign before the next one begins. An election takes two round trips and an fsync.
const TURN: Duration = Duration::from_millis(100);
/// Turns of each voter. After that the election timeout decides.
const ROUNDS: u32 = 3;
/// Pause before a leader is tried again that is not reachable.
const PAUSE: Duration = Duration::from_millis(250);

/// Time at which this node heard the leader of a group last. A node that has heard it within the lease refuses Pre-Votes.
///
/// openraft's lease does not suffice: once released, it stays released for the rest of the term. Two connections that break
/// hours apart could then depose a healthy leader.
#[derive(Debug)]
pub(super) struct Heard {
    /// Time for which a message of the leader counts.
    lease: Duration,
    /// When the last one was answered. `None` if the connection to the leader has ended since.
    last: Mutex<Option<Instant>>,
}

impl Heard {
    pub(super) fn new(lease: Duration) -> Self {
        Self { lease, last: Mutex::default() }
    }

    /// Notes a heartbeat or entries of the leader.
    pub(super) fn note(&self) {
        *self.last.lock() = Some(Instant::now());
    }

    fn forget(&self) {
        *self.last.lock() = None;
    }

    /// Returns whether the leader was heard within its lease.
    pub(super) fn is_recent(&self) -> bool {
        self.last.lock().is_some_and(|last| last.elapsed() < self.lease)
    }
}

/// Campaigns if the group is new, and then watches its leaders. Ends when the group stops.
pub(super) async fn run(group: Arc<Group>, context: Arc<NodeContext>) {
    // Neither a campaign nor a connection to the leader is possible without the members.
    let wait = group.raft.wait(None);
    let Ok(known) = wait.metrics(|metrics| metrics.membership_config.log_id().is_some(), "members").await else {
        return;
    };
    if group.replace(context.node, founder(known.membership_config.membership().voter_ids())).await.is_err() {
        return;
    }
    let mut leadership = group.leadership.clone();
    loop {
        let leader = leadership.borrow_and_update().leader.filter(|leader| *leader != context.node);
        let changed = match leader {
            None => leadership.changed().await,
            Some(leader) => tokio::select! {
                changed = leadership.changed() => changed,
                () = until_gone(&group, &context, leader) => match group.replace(context.node, leader).await {
                    Ok(()) => continue,
                    Err(_) => return,
                },
            },
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Waits until a connection to the leader has ended.
async fn until_gone(group: &Group, context: &NodeContext, leader: NodeId) {
    loop {
        let ordinal = group.status().voters.get(&leader).map(|member| member.ordinal);
        if let Some(ordinal) = ordinal
            && context.channels.ended(leader, ordinal).await.is_ok()
        {
            return;
        }
        sleep(PAUSE).await;
    }
}

impl Group {
    /// Campaigns in place of a leader that is gone, in turns with the other voters, until one of them is elected.
    async fn replace(&self, node: NodeId, gone: NodeId) -> Result<(), Fatal<Types>> {
        let vote = self.vote().await?;
        if vote.leader_id.node_id != gone {
            return Ok(());
        }
        self.heard.forget();
        self.quiescence.release();
        // openraft then grants the vote of this node although the lease of the leader is not over.
        let release = TransferLeaderRequest::new(vote, gone, None);
        // A refusal means that there is a new vote.
        drop(self.raft.handle_transfer_leader(release).await?);
        let mut voters: Vec<NodeId> = self.status().voters.into_keys().filter(|voter| *voter != gone).collect();
        // The groups of one leader are spread over the others.
        let first = usize::from(self.id.get()) % voters.len().max(1);
        voters.rotate_left(first);
        let turns = (0..).zip(&voters).find(|(_, voter)| **voter == node).map(|(turns, _)| turns);
        let (Some(turns), Ok(all)) = (turns, u32::try_from(voters.len())) else { return Ok(()) };
        if vote.leader_id.term > 0 {
            tracing::info!(group = %self.id, leader = %gone, "lost the connection to the leader; starting an election");
        }
        // The successor has to be watched from its election on.
        unless_replaced(self.leadership.clone(), gone, self.campaign(vote, turns, all)).await.unwrap_or(Ok(()))
    }

    /// Waits for `turns` turns, and then campaigns once in `all` turns while this node's vote is `vote`.
    async fn campaign(&self, vote: Vote, turns: u32, all: u32) -> Result<(), Fatal<Types>> {
        sleep(TURN * turns).await;
        for _ in 0..ROUNDS {
            // Another vote: somebody is elected, or about to be.
            if self.vote().await? != vote {
                break;
            }
            self.raft.trigger().elect(true).await?;
            sleep(TURN * all).await;
        }
        Ok(())
    }

    /// Returns the vote of this node, when the engine has worked off its queue. Its metrics show a vote only when that is on the
    /// disk; until then the node would disturb an election that is under way.
    pub(super) async fn vote(&self) -> Result<Vote, Fatal<Types>> {
        // Not `with_raft_state`, which logs an error if its caller has given up meanwhile.
        let (answer, vote) = oneshot::channel();
        self.raft.external_request(move |state| _ = answer.send(*state.vote_ref())).await?;
        vote.await.map_err(|_| Fatal::Stopped)
    }
}
