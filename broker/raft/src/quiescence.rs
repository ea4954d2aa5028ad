//! Lets the engines of an idle group sleep (docs/adr/0068-quiescence.md).
//!
//! ```text
//!  active --no write for IDLE_AFTER, all replicas are current--> idle --all confirm--> quiescent
//!     ^---------------- a write, or a coalesced heartbeat without all confirmations --------'
//! ```
//!
//! A coalesced heartbeat names the idle groups of a leader. A follower confirms it without its engine, and suspends the election
//! timer of that engine.
//!
//! Invariant: a confirmation never counts for a commit or a read index. It only shows that a replica runs and follows.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use covey_types::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{Instant as _, ReadPolicy};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::leadership::QUORUM_TIMEOUTS;
use super::raft::{LogId, Raft, Vote};
use super::types::Member;

/// Time without a write after which a group is idle.
const IDLE_AFTER: Duration = Duration::from_millis(500);
/// Time after which a read makes its group active.
const SLOW_READ: Duration = Duration::from_millis(200);

/// Quiescence of one group on this node, as its leader and as a follower.
pub(super) struct Quiescence {
    raft: Raft,
    /// Time of the last [`activate`](Self::activate).
    active: Mutex<Instant>,
    confirmed: Mutex<Confirmations>,
    /// `Some` while the election timer is suspended.
    suspension: Mutex<Option<Suspension>>,
}

/// Times at which the leader has sent the last coalesced heartbeats that were confirmed.
#[derive(Default)]
struct Confirmations {
    by_replica: BTreeMap<NodeId, Instant>,
    by_majority: Option<Instant>,
}

/// The last confirmation of a follower.
struct Suspension {
    vote: Vote,
    since: Instant,
    /// Lease of the leader; zero once it is released.
    lease: Duration,
}

/// A group that this node leads, and whose replicas all have its whole log.
pub(super) struct Idle {
    /// Last entry of the log. It is of this leader.
    pub(super) last: LogId,
    /// The other replicas, voters and learners.
    pub(super) replicas: Vec<(NodeId, Member)>,
}

impl Quiescence {
    pub(super) fn new(raft: Raft) -> Self {
        Self { raft, active: Mutex::new(Instant::now()), confirmed: Mutex::default(), suspension: Mutex::default() }
    }

    /// Makes the group active: it has its own heartbeats from the next tick on.
    pub(super) fn activate(&self) {
        *self.active.lock() = Instant::now();
    }

    /// Waits for a read. It has its own round of heartbeats, so the group may stay quiescent, as meta does while it grants leases.
    /// If the engine hangs, the coalesced heartbeats must stop, or no follower would replace it.
    pub(super) async fn activate_if_slow<T>(&self, read: impl Future<Output = T>) -> T {
        let mut read = pin!(read);
        if let Ok(result) = timeout(SLOW_READ, &mut read).await {
            return result;
        }
        self.activate();
        read.await
    }

    /// Makes the group active, and waits until its engine accepts writes or this node stops leading.
    ///
    /// openraft refuses them unless a majority has answered the engine itself within the lease of a leader.
    pub(super) async fn wake(&self) {
        self.activate();
        let Some(confirmed) = self.confirmed_by_majority() else { return };
        // One deadline for all writes, so that they do not wait one by one.
        while confirmed.elapsed() < self.lease() * QUORUM_TIMEOUTS && self.has_slept(confirmed) {
            let round = self.raft.get_read_log_id(ReadPolicy::ReadIndex).await;
            if !matches!(round, Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) {
                return;
            }
        }
    }

    /// Returns whether the last answer of a majority to the engine is older than this confirmation.
    fn has_slept(&self, confirmed: Instant) -> bool {
        let acked = self.raft.metrics().borrow_watched().last_quorum_acked;
        acked.is_some_and(|acked| acked.elapsed() > confirmed.elapsed())
    }

    /// Returns `None` while the group is active. Only for the leader.
    pub(super) fn idle(&self) -> Option<Idle> {
        let idle_for = self.active.lock().elapsed().checked_sub(IDLE_AFTER)?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_applied.filter(|applied| Some(applied.index) == metrics.last_log_index)?;
        let (matched, answered) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
        // The answer shows that the replica runs, and that this engine does not hang with outdated metrics.
        let is_current = |node| {
            let answered = answered.get(node).copied().flatten();
            matched.get(node) == Some(&Some(last)) && answered.is_some_and(|sent| sent.elapsed() < idle_for)
        };
        let others = metrics.membership_config.membership().nodes().filter(|(node, _)| **node != metrics.id);
        let replicas = others.map(|(node, member)| is_current(node).then_some((*node, *member)));
        Some(Idle { last, replicas: replicas.collect::<Option<_>>()? })
    }

    /// Notes that a replica has confirmed the coalesced heartbeat that left at `sent`.
    pub(super) fn note_confirmed(&self, node: NodeId, sent: Instant) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let (membership, mut confirmed) = (metrics.membership_config.membership(), self.confirmed.lock());
        confirmed.by_replica.insert(node, sent);
        confirmed.by_replica.retain(|node, _| membership.get_node(node).is_some());
        let agrees = |voter: &&NodeId| **voter == metrics.id || confirmed.by_replica.get(voter) == Some(&sent);
        if membership.get_joint_config().iter().all(|voters| voters.iter().filter(agrees).count() * 2 > voters.len()) {
            confirmed.by_majority = Some(sent);
        }
    }

    /// Returns when the last coalesced heartbeat was sent that a majority has confirmed.
    pub(super) fn confirmed_by_majority(&self) -> Option<Instant> {
        self.confirmed.lock().by_majority
    }

    /// Returns whether that was within the lease of a leader.
    pub(super) fn has_lease(&self) -> bool {
        self.confirmed_by_majority().is_some_and(|sent| sent.elapsed() < self.lease())
    }

    /// Returns whether a replica has confirmed a coalesced heartbeat that was sent within the lease of a leader.
    pub(super) fn is_confirmed_by(&self, node: NodeId) -> bool {
        self.confirmed.lock().by_replica.get(&node).is_some_and(|sent| sent.elapsed() < self.lease())
    }

    /// Answers a coalesced heartbeat. Returns `true`, and suspends the election timer, if this replica follows the leader of the
    /// entry `last` and knows that entry to be committed.
    pub(super) fn confirm(&self, last: LogId) -> bool {
        let vote = Vote { leader_id: last.leader_id, committed: true };
        if self.position() != (vote, Some(last)) {
            return false;
        }
        let mut suspension = self.suspension.lock();
        if suspension.replace(Suspension { vote, since: Instant::now(), lease: self.lease() }).is_none() {
            self.raft.runtime_config().elect(false);
        }
        true
    }

    /// Stops honouring the lease of the leader. The timer does not resume at once, since all voters would then campaign together.
    pub(super) fn release(&self) {
        if let Some(suspension) = self.suspension.lock().as_mut() {
            suspension.lease = Duration::ZERO;
        }
    }

    /// Resumes the election timer if the vote has changed, or if the last confirmation is older than the lease plus the shortest
    /// election timeout. The engine then campaigns at once, unless it has heard a leader itself.
    pub(super) fn resume_if_due(&self) {
        let election_min = Duration::from_millis(self.raft.config().election_timeout_min);
        let is_due =
            |last: &mut Suspension| last.since.elapsed() >= last.lease + election_min || last.vote != self.position().0;
        let mut suspension = self.suspension.lock();
        if suspension.take_if(is_due).is_some() {
            self.raft.runtime_config().elect(true);
        }
    }

    /// Returns the vote of this replica and its last committed entry.
    fn position(&self) -> (Vote, Option<LogId>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.vote, metrics.local_committed)
    }

    /// Returns the lease of a leader, which is the longest election timeout.
    fn lease(&self) -> Duration {
        Duration::from_millis(self.raft.config().election_timeout_max)
    }
}
