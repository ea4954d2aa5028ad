//! Replaces a leader that is gone before the election timeout notices it.
//!
//! A replica depends on one node: its leader, the candidate for which it has voted, or the successor to which it transfers its
//! leadership. When the [`Detector`] suspects a leader or a candidate, the replica stops honouring its lease, and the voters
//! campaign in turns. Each campaign begins with a Pre-Vote, which the voters that still hear the leader refuse (module `heard`), so a
//! broken connection between two nodes changes nothing. A leader whose successor is suspected campaigns again, and so
//! does a candidate that has not won in its turn (docs/adr/0080-elections-that-fail.md).
//!
//! A leader that only a minority answers resigns. Its followers would otherwise refuse their votes to the majority for good
//! (docs/adr/0076-lasting-partitions.md).
//!
//! Heartbeats and election timeouts cover whatever this does not, for example a leader that was never reached. Therefore they can
//! be long, and an idle group costs little (docs/adr/0016-failure-detector.md, docs/adr/0069-failures-during-a-handover.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_types::{NodeId, Ordinal};
use futures::FutureExt as _;
use futures::future::join;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::detector::{Detector, SUSPICION};
use super::formation::founder;
use super::group::{Group, NodeContext};
use super::leadership::{Transfer, unless_replaced};
use super::raft::{LeaderId, LogId, Types, Vote};
use super::types::Leadership;

/// Time that a voter has for its campaign before the next one begins. An election takes two round trips and an fsync.
const TURN: Duration = Duration::from_millis(100);
/// Turns of each voter. After that the election timeout decides.
const ROUNDS: u32 = 3;
/// Pause between the loss of a leader and a campaign. openraft honours even a released lease until the clock has moved on from the
/// last message.
const SETTLE: Duration = Duration::from_millis(1);

/// Candidates whose Pre-Vote this node has refused, each with the time of its request. The next voter need not wait for the end of
/// their turns.
///
/// A spare follower usually lacks the last entries (docs/adr/0077-spare-followers.md), and a candidate can notice a failure long before
/// the others.
#[derive(Debug, Default)]
pub(super) struct Refused(watch::Sender<BTreeMap<NodeId, Instant>>);

impl Refused {
    /// Time for which a request counts. Of three voters, a candidate repeats it every second turn.
    const MEMORY: Duration = TURN.saturating_mul(3);

    fn note(&self, candidate: NodeId) {
        self.0.send_modify(|asked| {
            asked.retain(|_, at| at.elapsed() < Self::MEMORY);
            asked.insert(candidate, Instant::now());
        });
    }

    /// Waits for a turn of each of these voters, or until all of them were refused.
    async fn await_turns_of(&self, voters: &[NodeId]) {
        let has_asked =
            |asked: &BTreeMap<_, Instant>, voter| asked.get(voter).is_some_and(|at| at.elapsed() < Self::MEMORY);
        let mut asked = self.0.subscribe();
        let all_have_asked = asked.wait_for(|asked| voters.iter().all(|voter| has_asked(asked, voter)));
        drop(timeout(turns(voters.len()), all_have_asked).await);
    }
}

fn turns(count: usize) -> Duration {
    TURN.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

/// Campaigns if the group is new, and then watches the node on which this replica depends. Ends when the group stops.
pub(super) async fn run(group: Arc<Group>, context: Arc<NodeContext>) {
    // Neither a campaign nor a connection to the leader is possible without the members.
    let wait = group.raft.wait(None);
    let Ok(known) = wait.metrics(|metrics| metrics.membership_config.log_id().is_some(), "members").await else {
        return;
    };
    let founder = founder(known.membership_config.membership().voter_ids());
    let first_election = group.replace(context.node, founder);
    if let Some(Err(_)) =
        unless_replaced(group.leadership.clone(), founder, Leadership::default(), first_election).await
    {
        return;
    }
    let mut detector = Detector::new(Arc::clone(&context.channels));
    let (mut ballot, mut transfer, mut losses) =
        (group.ballot.clone(), group.transfer.subscribe(), group.heard.losses());
    // The last leader that this node has known, and the last vote at which it has campaigned again.
    let (mut last_leader, mut retried) = (None, None);
    loop {
        let vote = ballot.borrow_and_update().vote;
        let voted = vote.leader_id;
        let leads = vote.committed && voted.node_id == context.node;
        if vote.committed {
            last_leader = Some(voted);
        }
        let retries =
            retried != Some(vote) && last_leader.is_some_and(|last| campaigns_again(context.node, vote, last));
        let successor =
            transfer.borrow_and_update().filter(|transfer| transfer.from == voted).map(|transfer| transfer.to);
        let is_running = tokio::select! {
            biased;
            changed = ballot.changed() => changed.is_ok(),
            changed = transfer.changed() => changed.is_ok(),
            changed = losses.changed() => {
                // The turns begin anew, since messages of the leader may have spoiled them.
                if *losses.borrow() == Some(voted) {
                    detector.note_end(voted.node_id);
                }
                changed.is_ok()
            }
            campaigned = sleep(TURN).then(|()| group.campaign(vote, 1)), if retries => {
                retried = Some(vote);
                campaigned.is_ok()
            }
            resigned = group.resign_in_a_minority(voted), if leads && successor.is_none() => resigned.is_ok(),
            handled = group.handle_failure(&mut detector, context.node, voted, successor) => handled.is_ok(),
        };
        if !is_running {
            return;
        }
    }
}

/// Returns whether `node` campaigns if this vote lasts for a turn. `last` is the last leader that it has known.
fn campaigns_again(node: NodeId, vote: Vote, last: LeaderId) -> bool {
    let voted = vote.leader_id;
    // A candidate of the same term with a higher id deposes a leader. It rarely wins, since it lacks the entries of that leader.
    let is_deposed = last.node_id == node && last.term == voted.term;
    // Its requests may be lost or refused, while the others wait for it.
    let is_candidate = voted.node_id == node && voted.term <= last.term + u64::from(ROUNDS);
    !vote.committed && (is_deposed || is_candidate)
}

/// Returns whether `vote` is for an earlier campaign of this candidate. openraft also takes over such a vote from a refusal.
fn asks_again(candidate: LeaderId, vote: Vote) -> bool {
    !vote.committed && vote.leader_id.node_id == candidate.node_id && vote.leader_id.term < candidate.term
}

impl Group {
    /// Waits for a failure of the node on which this replica depends, and replaces that node.
    async fn handle_failure(
        &self,
        detector: &mut Detector,
        node: NodeId,
        voted: LeaderId,
        successor: Option<NodeId>,
    ) -> Result<(), Fatal<Types>> {
        let needed = successor.unwrap_or(voted.node_id);
        detector.watch(self.watched(node, needed));
        detector.until_suspected(needed).await;
        if successor.is_some() {
            self.abort_transfer(Transfer { from: voted, to: needed }).await?;
        } else {
            detector.during(self.replace(node, needed)).await?;
        }
        // One failure is handled once.
        detector.during(sleep(SUSPICION)).await;
        Ok(())
    }

    /// Returns the nodes to watch. A voter watches all others, since a new leader can fail before a connection to it is open.
    fn watched(&self, node: NodeId, needed: NodeId) -> Vec<(NodeId, Ordinal)> {
        // Not `status`, whose metrics change after those of the ballot.
        let stored = Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config);
        let membership = stored.membership();
        let is_voter = membership.voter_ids().any(|voter| voter == node);
        let watched = membership.voter_ids().filter(|voter| *voter != node && (is_voter || *voter == needed));
        watched.filter_map(|voter| Some((voter, membership.get_node(&voter)?.ordinal))).collect()
    }

    /// Steps down and campaigns.
    ///
    /// Until an election timeout, openraft lets a leader that has resigned neither campaign nor vote for another node than its successor.
    /// So the engine is given the request that the successor would have sent. That is safe: the answer goes nowhere, and a real
    /// request is still checked against the log. The campaign is then for a later term than that of the successor, which therefore
    /// cannot depose the winner when it returns.
    async fn abort_transfer(&self, Transfer { from, to }: Transfer) -> Result<(), Fatal<Types>> {
        let resigned = Vote { leader_id: from, committed: true };
        if self.vote().await? != resigned {
            return Ok(());
        }
        tracing::info!(group = %self.id, successor = %to, "lost the connection to the successor; starting an election");
        let request = VoteRequest {
            vote: Vote::new(from.term + 1, to),
            last_log_id: Some(LogId::new(from, u64::MAX)),
            leadership_transfer_from: Some(resigned),
        };
        // Both are queued at once: the new vote cancels this future.
        let trigger = self.raft.trigger();
        join(self.raft.vote(request), trigger.elect(true)).await.1
    }

    /// Resigns once a voter has answered for an election timeout in which no majority has. Without a follower this node holds up no
    /// election, and keeps its term for when the others return.
    ///
    /// A transfer to this node itself ends the heartbeats and releases the followers. Any other successor would campaign without a
    /// Pre-Vote, and could depose the leader of the majority when the partition heals.
    async fn resign_in_a_minority(&self, from: LeaderId) -> Result<(), Fatal<Types>> {
        let (mut leadership, mut was_minority) = (self.leadership.clone(), false);
        loop {
            if leadership.borrow().ours {
                was_minority = false;
                leadership.wait_for(|now| !now.ours).await.map_err(|_| Fatal::Stopped)?;
            }
            let is_minority = self.leads_a_minority();
            if is_minority && was_minority {
                break;
            }
            was_minority = is_minority;
            sleep(self.election_max).await;
        }
        let _alone = self.transferring.lock().await;
        tracing::warn!(group = %self.id, "only a minority of the voters answers; resigning, so that the others can elect a leader");
        self.raft.trigger().transfer_leader(from.node_id).await?;
        self.transfer.send_replace(Some(Transfer { from, to: from.node_id }));
        Ok(())
    }

    /// Returns whether another voter has answered within the lease of a leader, but no majority.
    fn leads_a_minority(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let answered = |voter| *metrics.heartbeat.as_ref()?.get(&voter)?;
        // An election needs the voters that leave until their removal is committed.
        let configs = [&metrics.membership_config, &metrics.committed_membership_config];
        let voters = configs.into_iter().flat_map(|config| config.membership().voter_ids());
        let mut others = voters.filter(|voter| *voter != metrics.id);
        others.any(|voter| answered(voter).is_some_and(|sent| sent.elapsed() < self.election_max))
            && metrics.last_quorum_acked.is_none_or(|sent| sent.elapsed() >= self.election_max)
    }

    /// Campaigns in place of a leader or candidate that is gone, in turns with the other voters, until one of them is elected.
    async fn replace(&self, node: NodeId, gone: NodeId) -> Result<(), Fatal<Types>> {
        let vote = self.vote().await?;
        if vote.leader_id.node_id != gone {
            return Ok(());
        }
        self.release(vote).await?;
        let mut voters: Vec<NodeId> = self.status().voters.into_keys().filter(|voter| *voter != gone).collect();
        // The groups of one leader are spread over the others.
        let first = usize::from(self.id.get()) % voters.len().max(1);
        voters.rotate_left(first);
        let Some(before) = voters.iter().position(|voter| *voter == node).and_then(|place| voters.get(..place)) else {
            return Ok(());
        };
        if vote.leader_id.term > 0 {
            tracing::info!(group = %self.id, leader = %gone, "lost the connection to the leader; starting an election");
        }
        join(self.refused.await_turns_of(before), sleep(SETTLE)).await;
        self.campaign(vote, voters.len()).await
    }

    /// Stops honouring the lease of the leader that has this vote.
    async fn release(&self, vote: Vote) -> Result<(), Fatal<Types>> {
        self.quiescence.release();
        // openraft then grants the vote of this node although the lease of the leader is not over.
        let release = TransferLeaderRequest::new(vote, vote.leader_id.node_id, None);
        // A refusal means that there is a new vote.
        drop(self.raft.handle_transfer_leader(release).await?);
        // Only now, so that the engine handles a waiting Pre-Vote after the release.
        self.heard.forget(vote.leader_id);
        Ok(())
    }

    /// Answers a Pre-Vote. It is refused while this node leads, or hears a leader.
    pub(super) async fn pre_vote(&self, request: VoteRequest<Types>) -> Result<VoteResponse<Types>, Fatal<Types>> {
        let (candidate, last_of_candidate) = (request.vote.leader_id, request.last_log_id);
        self.release_if_stepped_down(candidate.node_id, last_of_candidate).await?;
        self.heard.await_verdict().await;
        let mut response = self.raft.pre_vote(request).await.map_err(|_| Fatal::Stopped)?;
        // The engines of a quiescent group take the lease of its leader for expired.
        let leads = self.leadership.borrow().ours && self.quiescence.has_lease();
        response.vote_granted &= !leads && !self.heard.is_recent();
        let is_awaited = asks_again(candidate, response.vote);
        if !response.vote_granted {
            self.refused.note(candidate.node_id);
        } else if is_awaited {
            // After a slow fsync the vote has only just left. If this answer overtook it, the candidate would give up a won term.
            sleep(TURN / 2).await;
        }
        // The candidate has lost the leader too, and cannot get this vote. Without a campaign both would wait.
        if last_of_candidate < response.last_log_id && (is_awaited || self.has_had_its_turn(response.vote)) {
            self.raft.trigger().elect(true).await?;
        }
        Ok(response)
    }

    /// Stops honouring the lease of this node's leader if that is the candidate: a leader that campaigns has stepped down. Its `last`
    /// entry shows that the request is not from before its election.
    async fn release_if_stepped_down(&self, candidate: NodeId, last: Option<LogId>) -> Result<(), Fatal<Types>> {
        let own = self.vote().await?;
        let has_led = candidate == own.leader_id.node_id && last.is_some_and(|last| last.leader_id == own.leader_id);
        if has_led { self.release(own).await } else { Ok(()) }
    }

    /// Returns whether this node has campaigned at this vote, and still hears no leader.
    fn has_had_its_turn(&self, vote: Vote) -> bool {
        *self.campaigned.lock() == Some(vote) && !self.heard.is_recent()
    }

    /// Campaigns now, and then once in `all` turns, while this node's vote is `vote`.
    async fn campaign(&self, vote: Vote, all: usize) -> Result<(), Fatal<Types>> {
        *self.campaigned.lock() = Some(vote);
        for _ in 0..ROUNDS {
            // Another vote: somebody is elected, or about to be.
            if self.vote().await? != vote {
                break;
            }
            self.raft.trigger().elect(true).await?;
            sleep(turns(all)).await;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_voter_skips_the_turns_of_candidates_that_it_has_just_refused() {
        let (refused, [first, second]) = (Refused::default(), [1, 2].map(NodeId::new));
        let wait = async |voters: &[NodeId]| {
            let began = Instant::now();
            refused.await_turns_of(voters).await;
            began.elapsed()
        };
        let ask = async {
            sleep(TURN / 10).await;
            refused.note(first);
        };
        assert_eq!(join(wait(&[first]), ask).await.0, TURN / 10);
        assert_eq!(wait(&[first]).await, Duration::ZERO);
        assert_eq!(wait(&[first, second]).await, TURN * 2);
        sleep(Refused::MEMORY).await;
        assert_eq!(wait(&[first]).await, TURN);
    }
}
