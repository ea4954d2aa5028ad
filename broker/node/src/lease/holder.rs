//! Takes the epochs of this node and renews its lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_core::meta::{Answer, Command};
use covey_raft::{ProposeError, RaftGroups, Response};
use covey_supervise::ticks;
use covey_types::{GroupId, NodeEpoch, NodeId};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, trace, warn};

use super::validity::{Lease, State};
use super::wire::{Grant, Renewal, Verdict};
use crate::clock;
use crate::membership::Identity;
use crate::usage::{ClusterUsage, Usage};

/// Callbacks of the holder into the node.
pub(crate) trait HolderContext: Send + Sync + 'static {
    /// Asks the meta leader for a lease; `None` if it was not reached or did not answer in time.
    fn renew(&self, renewal: Renewal) -> BoxFuture<'static, Option<Grant>>;
    /// Returns the members that this node has heard within half a lease.
    fn reaches(&self) -> Vec<NodeId>;
    /// Waits until the filters of all other nodes' transient sessions are known here, as of a point after the call.
    fn fetch_filters(&self) -> BoxFuture<'static, ()>;
    /// Returns the highest incarnation of this node that has got an epoch, as of the meta entries applied here.
    fn last_incarnation(&self) -> Option<u64>;
    /// Handles a new epoch: numbers begin at 1.
    fn on_epoch(&self, epoch: NodeEpoch);
    /// Handles the end of an epoch: its clients are closed.
    fn on_epoch_end(&self, epoch: NodeEpoch);
}

/// Takes epochs and renews their leases; one task per node.
#[derive(Debug)]
pub(crate) struct Holder<S> {
    /// The lease that this task writes.
    pub lease: Arc<Lease>,
    /// Access to meta.
    pub raft: RaftGroups,
    /// This node and this process.
    pub identity: Arc<Identity>,
    /// Is exchanged with the other nodes in renewals and grants.
    pub usage: Arc<ClusterUsage>,
    /// Length of a lease.
    pub duration: Duration,
    /// Time after the end of a lease at which the epoch ends.
    pub close_clients_after: Duration,
    /// The node around the holder.
    pub context: Arc<S>,
    /// Stops the task.
    pub shutdown: CancellationToken,
}

/// Renewals of one epoch.
#[derive(Debug, Default)]
struct Progress {
    /// Number of the last renewal.
    sequence: u64,
    /// Boot-time clock at which each unanswered renewal was sent, by number; the 64 newest.
    sent: BTreeMap<u64, Duration>,
    /// Boot-time clock until which a new lease, or one after a lapse, will be valid once it is prepared. Further grants extend
    /// it. `None` if the lease is in use or was not granted.
    preparing: Option<Duration>,
}

impl Progress {
    /// Extends the lease that is being prepared. Returns `false` if there is none, or if it has lapsed: SUBACKs may not have waited
    /// for this node since, so the filters that it has fetched are not complete.
    fn extend_preparation(&mut self, until: Duration, now: Duration) -> bool {
        let Some(preparing) = self.preparing.as_mut().filter(|preparing| now < **preparing) else { return false };
        *preparing = until.max(*preparing);
        true
    }
}

/// Next step of the holder after the answer to a renewal.
#[derive(Debug)]
enum Next {
    /// The next renewal: the lease was extended, or refused for now.
    Renew,
    /// A new lease is to be prepared, for which meta has to be applied up to `commit`.
    Prepare { commit: u64 },
    /// The epoch is over.
    End,
}

/// Obstacle of a node to which meta gives no epoch.
const REFUSED: &str = "this node is not a member, or a later process of its disk has an epoch";
/// Obstacle of a node that gets no answer from meta.
const NO_LEADER: &str = "no leader of the meta group answers";
/// Most unanswered renewals. It bounds those to a leader that does not answer.
const MAX_RENEWALS: usize = 16;

/// Returns the epoch in the answer to `NodeUp`, or why there is none.
fn epoch_of(answer: &Result<Response, ProposeError>) -> Result<NodeEpoch, &'static str> {
    let response = answer.as_ref().map_err(|_| NO_LEADER)?;
    match Answer::decode(&response.bytes) {
        Some(Answer::Epoch(epoch)) => Ok(epoch),
        _ => Err(REFUSED),
    }
}

/// Renewals in progress.
type Asking = FuturesUnordered<BoxFuture<'static, Option<Grant>>>;

impl<S: HolderContext> Holder<S> {
    /// Runs until shutdown: takes an epoch, renews its lease, ends it when it is lost for good, and takes the next.
    pub(crate) async fn run(self) {
        // The first epoch is never used. A restored disk repeats the number of a start, and meta answers it with the open epoch of
        // that other process. Shards would take the messages of this one for repetitions, and acknowledge them without storing them.
        let mut former = self.take_epoch(None).await;
        while let Some(epoch) = self.take_epoch(former).await {
            info!(epoch = epoch.get(), "epoch begun");
            self.context.on_epoch(epoch);
            self.lease.state.send_modify(|state| *state = State { epoch: Some(epoch), ..State::default() });
            let stopped = self.renew_until_over(epoch).await;
            self.lease.state.send_modify(|state| *state = State::default());
            self.context.on_epoch_end(epoch);
            if stopped {
                break;
            }
            warn!(epoch = epoch.get(), "epoch over: its clients are closed");
            former = Some(epoch);
        }
        // An earlier end of this task would count as its failure.
        self.shutdown.cancelled().await;
    }

    /// Proposes `NodeUp` until meta assigns an epoch; `None` at shutdown or when the lease is released.
    async fn take_epoch(&self, former: Option<NodeEpoch>) -> Option<NodeEpoch> {
        let (node, incarnation, mut known) = (self.identity.node(), self.identity.incarnation(), None);
        loop {
            let command = Command::NodeUp { node, incarnation, former }.encode();
            // A repetition is harmless. A leader that is cut off may never answer.
            let asked = tokio::time::timeout(self.duration, self.raft.propose_at_leader(GroupId::META, command));
            let answer = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return None,
                () = self.lease.released.cancelled() => return None,
                answer = asked => answer.unwrap_or(Err(ProposeError::Unknown)),
            };
            let obstacle = match epoch_of(&answer) {
                Ok(epoch) => return Some(epoch),
                Err(obstacle) => obstacle,
            };
            debug!(?answer, "no epoch yet");
            if let Some(last) = self.context.last_incarnation() {
                self.identity.end_if_started_before(last);
            }
            if known.replace(obstacle) != Some(obstacle) {
                info!(obstacle, "no epoch yet; asking again");
            }
            tokio::select! {
                () = self.shutdown.cancelled() => return None,
                () = tokio::time::sleep(Duration::from_millis(100)) => {}
            }
        }
    }

    /// Renews the lease of one epoch. Returns `true` at shutdown or when the lease is released, `false` when the epoch is over.
    async fn renew_until_over(&self, epoch: NodeEpoch) -> bool {
        let mut progress = Progress::default();
        let mut asking: Asking = FuturesUnordered::new();
        let mut preparing: FuturesUnordered<BoxFuture<'static, ()>> = FuturesUnordered::new();
        let mut applied = self.raft.applied(GroupId::META);
        let mut tick = ticks(self.duration / 6);
        loop {
            tokio::select! {
                () = self.shutdown.cancelled() => return true,
                () = self.lease.released.cancelled() => return true,
                _ = tick.tick() => self.ask(epoch, &mut progress, &asking),
                // A nudge stays pending until there is room for its renewal.
                () = self.lease.nudge.notified(), if asking.len() < MAX_RENEWALS => self.ask(epoch, &mut progress, &asking),
                Ok(()) = applied.changed(), if asking.len() < 2 => self.on_applied(epoch, &mut progress, &asking),
                Some(grant) = asking.next() => {
                    trace!(?grant, "renewal answered");
                    match grant.map_or(Next::Renew, |grant| self.on_grant(grant, &mut progress)) {
                        Next::Renew => {}
                        // This drops a former preparation.
                        Next::Prepare { commit } => preparing = [self.prepare(commit)].into_iter().collect(),
                        Next::End => return false,
                    }
                }
                Some(()) = preparing.next() => self.on_prepared(&mut progress),
            }
            // An epoch that never had a lease has no clients to close.
            // A node that is granted leases keeps them while it prepares, which may take until another epoch has ended.
            let until = self.lease.state.borrow().until.map(|until| until.max(progress.preparing.unwrap_or_default()));
            if until.is_some_and(|until| clock::now() > until + self.close_clients_after) {
                return false;
            }
        }
    }

    /// Tells the meta leader of an applied entry. If renewals have failed, the entry may be the first one of a new leader, which
    /// is asked for a lease at once.
    fn on_applied(&self, epoch: NodeEpoch, progress: &mut Progress, asking: &Asking) {
        let is_fresh = self.lease.state.borrow().until > Some(clock::now() + self.duration * 2 / 3);
        if is_fresh { asking.push(self.send(epoch, None)) } else { self.ask(epoch, progress, asking) }
    }

    /// Sends a renewal, unless too many are unanswered.
    fn ask(&self, epoch: NodeEpoch, progress: &mut Progress, asking: &Asking) {
        if asking.len() >= MAX_RENEWALS {
            return;
        }
        progress.sequence += 1;
        progress.sent.insert(progress.sequence, clock::now());
        while progress.sent.len() > 64 {
            progress.sent.pop_first();
        }
        asking.push(self.send(epoch, Some(progress.sequence)));
    }

    /// Tells the meta leader how far this node has applied meta, for which SUBACKs wait. With a `sequence` it asks for a lease.
    fn send(&self, epoch: NodeEpoch, sequence: Option<u64>) -> BoxFuture<'static, Option<Grant>> {
        let applied = *self.raft.applied(GroupId::META).borrow();
        let (node, reaches) = (self.identity.node(), self.context.reaches());
        let usage = if sequence.is_some() { self.usage.own() } else { Usage::default() };
        self.context.renew(Renewal { node, epoch, sequence, applied, reaches, usage })
    }

    /// Extends the lease that is in use or in preparation, or begins a new one.
    fn on_grant(&self, grant: Grant, progress: &mut Progress) -> Next {
        let Some(sent) = grant.sequence.and_then(|sequence| progress.sent.remove(&sequence)) else {
            return Next::Renew;
        };
        self.usage.on_grant(grant.usage);
        let (commit, leased, anew) = match grant.verdict {
            Verdict::Granted { commit, leased, anew } => (commit, leased, anew),
            Verdict::Refused => return Next::Renew,
            Verdict::Ended => return Next::End,
        };
        let until = sent + self.duration;
        if !anew && progress.extend_preparation(until, clock::now()) {
            return Next::Renew;
        }
        if anew || progress.preparing.is_some() || !self.lease.state.borrow().is_valid() {
            progress.preparing = Some(until);
            return Next::Prepare { commit };
        }
        self.lease.state.send_modify(|state| {
            state.until = state.until.max(Some(until));
            if Some(sent) >= state.granted {
                state.granted = Some(sent);
                (state.leased, state.commit) = (leased, commit);
            }
        });
        Next::Renew
    }

    /// Waits for what a new lease requires: meta applied up to the grant, and the transient filters of the other nodes.
    ///
    /// The log reaches `commit` even if the leader dies: a grantor answers only after its leader has applied its first entry.
    fn prepare(&self, commit: u64) -> BoxFuture<'static, ()> {
        let (raft, context) = (self.raft.clone(), self.context.clone());
        Box::pin(async move {
            raft.await_applied(GroupId::META, commit).await;
            context.fetch_filters().await;
        })
    }

    /// Starts to use a new lease.
    fn on_prepared(&self, progress: &mut Progress) {
        info!("lease held");
        let until = progress.preparing.take();
        self.lease.state.send_modify(|state| state.until = state.until.max(until));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preparation_does_not_outlive_a_lapse() {
        let seconds = Duration::from_secs;
        let mut progress = Progress { preparing: Some(seconds(3)), ..Progress::default() };
        assert!(progress.extend_preparation(seconds(5), seconds(2)));
        assert!(progress.extend_preparation(seconds(7), seconds(4)));
        assert!(!progress.extend_preparation(seconds(11), seconds(8)));
    }

    #[test]
    fn a_refusal_and_a_leader_that_does_not_answer_are_told_apart() {
        let answered = |answer: Answer| epoch_of(&Ok(Response { index: 1, bytes: answer.encode() }));
        assert_eq!(answered(Answer::Epoch(NodeEpoch::new(7))), Ok(NodeEpoch::new(7)));
        assert_eq!(answered(Answer::Refused), Err(REFUSED));
        assert_eq!(epoch_of(&Err(ProposeError::NotLeader(None))), Err(NO_LEADER));
    }
}
