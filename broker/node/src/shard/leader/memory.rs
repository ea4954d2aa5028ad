//! Limits of the memory that sessions, subscriptions, queues and wills take on every replica (docs/adr/0029-queue-memory.md).
//!
//! Subscriptions and wills are spread evenly, so each shard has an equal part of their limits. A few queues can hold most messages, so
//! the shards of a node share one limit for those: each may grow by an equal part of what is free, and its leader renews that grant.
//! For backlogs it goes by the fullest voter of the shard.
//!
//! [Memory pressure](crate::pressure) lowers all limits but those of queues, since an offline session never gets a message that it has missed.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_core::shard::{Claim, Operation, Profile, QueueLimits, ShardState, Will};
use covey_core::topic::PATTERN_LEVELS;
use covey_types::{ConnectionId, GroupId, NodeEpoch, NodeId, ShardId};
use tracing::warn;

use super::flow::Pool;
use super::{Leader, Term};
use crate::membership::{FormatLevel, Roster, has_replica, voters_of};
use crate::memory_use::MemoryUse;
use crate::state::ShardReplica;

/// Bytes up to which a will is admitted although larger ones have filled their half of the limit.
const SMALL_WILL_BYTES: u64 = 1024 + Will::FIXED_BYTES;

/// Most bytes of the exactly-once keys of wills in one shard, and of those of QoS 2 publishers: about 50,000 publishers, and at least as many wills.
const MAX_KEY_BYTES: u64 = 16 << 20;

/// Memory of a node for the state of its shards.
#[derive(Debug)]
pub(crate) struct Memory {
    /// The budget of the node's connections in bytes: an eighth of its memory limit.
    budget: u64,
    /// All shards, by number.
    replicas: Vec<Arc<ShardReplica>>,
}

impl Memory {
    pub(crate) fn new(budget: u64, replicas: Vec<Arc<ShardReplica>>) -> Self {
        Self { budget, replicas }
    }

    fn shards(&self) -> u64 {
        self.replicas.len() as u64
    }

    /// Returns the most bytes of the subscriptions of a shard.
    fn subscription_limit(&self, shard: &ShardReplica) -> u64 {
        shard.baselines.subscriptions.cap(2 * self.budget / self.shards())
    }

    /// Returns the bytes of the durable sessions of a shard from which new ones are refused.
    fn session_limit(&self, shard: &ShardReplica) -> u64 {
        shard.baselines.sessions.cap(2 * self.budget / self.shards())
    }

    /// Returns the most bytes of each kind of exactly-once keys in a shard that has `own` bytes of them. A forgotten key can double a
    /// message, so a shard is held to its equal part only while all shards together exceed the budget. Locks each shard in turn.
    pub(super) fn key_limit(&self, shard: &ShardReplica, own: u64) -> u64 {
        let part = self.budget / self.shards();
        let total = || self.replicas.iter().map(|replica| replica.state.lock().key_bytes()).sum::<u64>();
        let limit = if own > part && total() > self.budget { part.min(MAX_KEY_BYTES) } else { MAX_KEY_BYTES };
        shard.baselines.keys.wide_cap(MAX_KEY_BYTES).min(limit)
    }

    /// Returns a pool for the deliveries of one shard to one node. That node is taken to have the same budget.
    pub(super) fn pool(&self, format_level: FormatLevel) -> Pool {
        Pool::new(usize::try_from(self.budget).unwrap_or(usize::MAX), self.replicas.len(), format_level)
    }

    /// Returns the part of one shard of the memory for wills.
    pub(super) fn will_part(&self) -> u64 {
        self.budget / self.shards()
    }

    /// Returns the bytes of the wills of a shard from which small ones are refused.
    fn small_will_limit(&self, shard: &ShardReplica) -> u64 {
        shard.baselines.wills.cap(self.will_part())
    }

    /// The same for large ones.
    fn large_will_limit(&self, shard: &ShardReplica) -> u64 {
        shard.baselines.wills.cap(self.will_part() / 2)
    }

    /// Returns the limits of the index of all queues of the node.
    fn queue_limits(&self) -> QueueLimits {
        QueueLimits { backlogs: 2 * self.budget / 8 * 7, all: 2 * self.budget }
    }

    /// Returns one shard's part of the bytes that backlogs leave to the queues of clients that keep up.
    pub(super) fn queue_reserve(&self) -> u64 {
        let QueueLimits { backlogs, all } = self.queue_limits();
        (all - backlogs) / self.shards()
    }

    /// Returns the bytes of the index of the queues of these shards.
    fn index_bytes(&self, shards: &[ShardId]) -> u64 {
        shards.iter().filter_map(|shard| self.replicas.get(shard.index())).map(|replica| replica.index_bytes()).sum()
    }

    /// Returns the bytes of the index of all queues on this node, and on the fullest of it and the other voters.
    fn totals(&self, sharing: &Sharing) -> Totals {
        let own = self.index_bytes(&sharing.held);
        let others = sharing.voters.iter().map(|voter| self.index_bytes(&voter.here) + voter.elsewhere);
        Totals { own, fullest: others.fold(own, u64::max) }
    }

    /// Returns the use of a limit in that one of these shards which has the least room.
    fn fullest(
        &self,
        shards: impl Iterator<Item = ShardId>,
        used: fn(&ShardState) -> u64,
        limit: fn(&Self, &ShardReplica) -> u64,
    ) -> MemoryUse {
        let of = |shard: &Arc<ShardReplica>| MemoryUse { used: used(&shard.state.lock()), limit: limit(self, shard) };
        let uses = shards.filter_map(|shard| self.replicas.get(shard.index())).map(of);
        let unused = || MemoryUse { used: 0, limit: self.replicas.first().map_or(0, |shard| limit(self, shard)) };
        uses.max_by_key(|one| i128::from(one.used) - i128::from(one.limit)).unwrap_or_else(unused)
    }

    /// Returns the use of the limit of subscriptions in the fullest of these shards.
    pub(crate) fn subscription_use(&self, shards: impl Iterator<Item = ShardId>) -> MemoryUse {
        self.fullest(shards, ShardState::subscription_bytes, Self::subscription_limit)
    }

    /// Returns the use of the limit of durable sessions in the fullest of these shards.
    pub(crate) fn session_use(&self, shards: impl Iterator<Item = ShardId>) -> MemoryUse {
        self.fullest(shards, ShardState::session_bytes, Self::session_limit)
    }

    /// Returns the use of the limit for large wills in the fullest of these shards.
    pub(crate) fn will_use(&self, shards: impl Iterator<Item = ShardId>) -> MemoryUse {
        self.fullest(shards, ShardState::will_bytes, Self::large_will_limit)
    }

    /// Returns the use of the limit for backlogs by the queues of all these shards.
    pub(crate) fn queue_use(&self, shards: &[ShardId]) -> MemoryUse {
        MemoryUse { used: self.index_bytes(shards), limit: self.queue_limits().backlogs }
    }

    /// Returns new limits for a shard whose index has `own` bytes, unless the present ones are near enough. New limits overtake
    /// the `proposed` bytes of retained messages in the batch, so they do not take the room of those away.
    fn grant(&self, own: u64, proposed: u64, totals: Totals, present: Option<QueueLimits>) -> Option<QueueLimits> {
        // Returns the limit for the shard, and by how much it may be off. Without the lower bound of that, each message would
        // need a new grant once little is free.
        let part = |limit: u64, total: u64| match limit.checked_sub(total).map(|free| free / self.shards()) {
            Some(part) => (own + part, (part / 2).max(self.budget >> 12)),
            None => (0, 0),
        };
        let limits = self.queue_limits();
        let (backlogs, mut all) = (part(limits.backlogs, totals.fullest), part(limits.all, totals.own));
        if let Some(present) = present.filter(|_| proposed > 0) {
            all.0 = all.0.max(present.all.min(own + proposed));
        }
        let is_near = |present: u64, (wanted, slack): (u64, u64)| present.abs_diff(wanted) <= slack;
        let is_kept = present.is_some_and(|present| is_near(present.backlogs, backlogs) && is_near(present.all, all));
        (!is_kept).then_some(QueueLimits { backlogs: backlogs.0, all: all.0 })
    }
}

/// The queues with which those of a shard share the limits of its voters.
#[derive(Debug)]
pub(super) struct Sharing {
    /// Shards whose queues count on this node.
    held: Vec<ShardId>,
    /// The voters that have queues which this node lacks.
    voters: Vec<VoterQueues>,
}

/// The queues of another voter.
#[derive(Debug, Default)]
struct VoterQueues {
    /// Its shards that this node holds too, and reads itself.
    here: Vec<ShardId>,
    /// Bytes of the index of its other shards, as their leaders have reported them.
    elsewhere: u64,
}

/// Bytes of the index of all queues of a node.
#[derive(Debug, Clone, Copy)]
struct Totals {
    own: u64,
    /// Of the fullest voter. Reports come late, so it can exceed the limits. It therefore stops only backlogs, and no client that keeps up.
    fullest: u64,
}

/// Limits of a shard as far as its leader knows.
#[derive(Debug)]
pub(super) struct Limits {
    /// The limit of subscriptions that the shard has, or that this term has proposed.
    subscriptions: Option<u64>,
    /// The same for queues.
    pub(super) queues: Option<QueueLimits>,
    /// As of the last tick.
    pub(super) sharing: Sharing,
    /// Wills that are on their way into the log.
    pub(super) wills: WillBytes,
    /// Epoch and connection of the last claim that this term has admitted or a former one has applied, by node.
    last_admitted: BTreeMap<NodeId, (NodeEpoch, ConnectionId)>,
    /// True while the warning that subscriptions are near their limit need not be repeated.
    has_warned_of_subscriptions: bool,
    /// The same for queues.
    has_warned_of_queues: bool,
    /// The same for the patterns of filters.
    has_warned_of_patterns: bool,
}

impl Limits {
    pub(super) fn of(state: &ShardState, sharing: Sharing) -> Self {
        Self {
            sharing,
            subscriptions: state.subscription_limit(),
            queues: state.queue_limits(),
            wills: WillBytes::default(),
            last_admitted: state.last_claims().clone(),
            has_warned_of_subscriptions: false,
            has_warned_of_queues: false,
            has_warned_of_patterns: false,
        }
    }
}

/// Bytes of the wills of claims that are admitted and have no outcome yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WillBytes {
    /// Bytes by which these wills exceed those that they replace.
    growth: u64,
    /// Bytes of the wills that they replace. Those may be due, and then stay until their receivers have answered.
    replaced: u64,
}

impl WillBytes {
    /// Counts a will of `bytes` in place of one of `former` bytes in a shard that holds `held`, and returns what it has counted.
    /// Returns `None` if there is no room.
    ///
    /// A will that is no larger than the former one has room up to twice the part of the shard. So all clients of a dead node can return, but a
    /// client that keeps taking its own session over cannot pile up due wills.
    fn admit(&mut self, memory: &Memory, shard: &ShardReplica, held: u64, bytes: u64, former: u64) -> Option<Self> {
        let limit =
            if bytes <= SMALL_WILL_BYTES { memory.small_will_limit(shard) } else { memory.large_will_limit(shard) };
        let (held, growth) = (held + self.growth, bytes.saturating_sub(former));
        let has_room = (growth == 0 || held < limit) && held + self.replaced < 2 * memory.will_part();
        has_room.then(|| {
            self.growth += growth;
            self.replaced += bytes - growth;
            Self { growth, replaced: bytes - growth }
        })
    }

    /// Stops counting the will of a claim that has its outcome. The state of the shard counts it from then on.
    pub(super) fn settle(&mut self, admitted: Self) {
        self.growth -= admitted.growth;
        self.replaced -= admitted.replaced;
    }
}

/// Returns whether the index of all queues has nine tenths of the limit for backlogs. The shard's limit shrinks to what it
/// holds as the node fills, so this becomes true also for a shard that holds little.
pub(super) fn is_near_backlog_limit(state: &ShardState) -> bool {
    state.queue_limits().is_some_and(|limits| state.index_bytes() >= limits.backlogs / 10 * 9)
}

/// Returns whether `bytes` have risen above nine tenths of `limit` since the last call.
fn has_come_near(bytes: u64, limit: u64, was_near: &mut bool) -> bool {
    let is_near = bytes > limit / 10 * 9;
    !std::mem::replace(was_near, is_near) && is_near
}

impl Leader {
    /// Returns the queues with which the shard shares its limits now.
    pub(super) fn sharing(&self) -> Sharing {
        let (own, roster) = (self.raft.node(), self.meta.roster(&self.raft));
        let voters = |shard| voters_of(GroupId::shard(shard), &roster).0;
        let shards: Vec<_> =
            self.raft.groups().into_iter().filter_map(GroupId::as_shard).map(|id| (id, voters(id))).collect();
        let of_voter = |node: NodeId| {
            let mut queues = VoterQueues::default();
            for (shard, voters) in shards.iter().filter(|(_, voters)| voters.contains_key(&node)) {
                if voters.contains_key(&own) {
                    queues.here.push(*shard);
                } else {
                    queues.elsewhere += self.usage.index_bytes_elsewhere(*shard);
                }
            }
            queues
        };
        let others = voters(self.shard).into_keys().map(of_voter).filter(|queues| queues.elsewhere > 0);
        Sharing { held: self.held_shards(&roster), voters: others.collect() }
    }

    /// Returns all shards but those that this node has given up and not unloaded yet. An empty one counts in any case, because the
    /// node may get its replica, and fill it, before the next call.
    fn held_shards(&self, roster: &Roster) -> Vec<ShardId> {
        let is_held = |shard: &ShardId| {
            self.memory.index_bytes(&[*shard]) == 0
                || has_replica(&self.raft, self.raft.node(), GroupId::shard(*shard), roster)
        };
        self.raft.groups().into_iter().filter_map(GroupId::as_shard).filter(is_held).collect()
    }

    /// Frees the memory of the shard if this node has no replica of it any more.
    pub(super) async fn unload_if_given_up(&self) {
        let group = GroupId::shard(self.shard);
        if !has_replica(&self.raft, self.raft.node(), group, &self.meta.roster(&self.raft)) {
            self.raft.unload(group).await;
        }
    }

    /// Gives the shard the limits that follow from the memory of this node, before the operations that wait.
    pub(super) fn update_limits(&self, term: &mut Term) {
        let bytes = self.memory.subscription_limit(&self.replica);
        if term.format_level >= FormatLevel::BOUNDED_ENTRIES && term.limits.subscriptions.replace(bytes) != Some(bytes)
        {
            term.batch.replace_limit(Operation::LimitSubscriptions { bytes });
        }
        if self.format_level.is_at_least(FormatLevel::QUEUE_LIMITS)
            && let Some(limits) = self.memory.grant(
                self.replica.index_bytes(),
                term.readings.proposed_index_bytes(),
                self.memory.totals(&term.limits.sharing),
                term.limits.queues,
            )
        {
            term.limits.queues = Some(limits);
            term.batch.replace_limit(Operation::LimitQueues(limits));
        }
    }

    /// Logs when subscriptions, their patterns or queues come near their limit.
    pub(super) fn watch_memory(&self, term: &mut Term, state: &ShardState) {
        let (shard, bytes, limit) =
            (self.shard.get(), state.subscription_bytes(), self.memory.subscription_limit(&self.replica));
        if has_come_near(bytes, limit, &mut term.limits.has_warned_of_subscriptions) {
            warn!(
                shard,
                bytes,
                limit,
                "the subscriptions of the shard are near their limit, above which new ones get 0x97; raise the memory limit"
            );
        }
        let (levels, limit) = (state.pattern_levels() as u64, PATTERN_LEVELS as u64);
        if has_come_near(levels, limit, &mut term.limits.has_warned_of_patterns) {
            warn!(
                shard,
                levels,
                limit,
                "the patterns of the shard's deep filters are near their limit, above which new ones get 0x97; find the \
                 clients that subscribe with + to more than ten levels"
            );
        }
        let (bytes, limit) = (self.memory.totals(&term.limits.sharing).fullest, self.memory.queue_limits().backlogs);
        if has_come_near(bytes, limit, &mut term.limits.has_warned_of_queues) {
            warn!(
                shard,
                bytes,
                limit,
                "the queues of a node with this shard are near their memory limit, above which offline sessions and long \
                 queues miss messages; start their consumers, or raise the memory limit"
            );
        }
    }

    /// Counts the will of a claim until [`WillBytes::settle`], and returns what it has counted. Returns `None` if there is no room for
    /// the session or the will. `former` is the session that the client id has now.
    ///
    /// A resent claim takes no room. Its first copy may have used up the last, and a refusal would not undo the takeover.
    pub(super) fn admit_claim(
        &self,
        term: &mut Term,
        state: &ShardState,
        claim: &Claim,
        former: Option<&Profile>,
    ) -> Option<WillBytes> {
        let place = (claim.epoch, claim.connection);
        if term.limits.last_admitted.get(&claim.node).is_some_and(|last| place <= *last) {
            return Some(WillBytes::default());
        }
        let adds_session = claim.expiry > 0 && !former.is_some_and(|former| former.durable);
        if adds_session && !self.has_room_for_session(state, claim) {
            return None;
        }
        let former_will = former.and_then(|former| former.will.as_deref()).map_or(0, Will::bytes);
        let counted = match &claim.will {
            Some(will) => {
                term.limits.wills.admit(&self.memory, &self.replica, state.will_bytes(), will.bytes(), former_will)?
            }
            None => WillBytes::default(),
        };
        term.limits.last_admitted.insert(claim.node, place);
        Some(counted)
    }

    fn has_room_for_session(&self, state: &ShardState, claim: &Claim) -> bool {
        state.session_bytes() < self.memory.session_limit(&self.replica)
            && self.usage.has_space_for_client(self.shard, Some(claim.node))
            && self.context.has_room_for_session(state.durable_sessions_of(&claim.principal))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pressure::MemoryPressure;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_client_that_keeps_taking_itself_over_cannot_pile_up_wills() {
        let (shard, _) = ShardReplica::new(&MemoryPressure::default());
        let memory = Memory::new(8 * MIB, vec![shard.clone()]);
        let mut wills = WillBytes::default();
        assert!(wills.admit(&memory, &shard, 8 * MIB, 100, 0).is_none(), "the limit is reached");
        let admitted: Vec<_> = (0..100).map_while(|_| wills.admit(&memory, &shard, 8 * MIB, MIB, MIB)).collect();
        assert_eq!(admitted.len(), 8, "each present will can be replaced once");
        for one in admitted {
            wills.settle(one);
        }
        assert!(wills.admit(&memory, &shard, 16 * MIB, MIB, MIB).is_none(), "the former ones are still due");
        assert!(wills.admit(&memory, &shard, 8 * MIB, MIB, MIB).is_some(), "they were published");
    }

    #[test]
    fn a_shard_may_grow_by_its_part_of_what_is_free_and_a_small_change_needs_no_new_grant() {
        let memory = Memory::new(128 * MIB, (0..8).map(|_| ShardReplica::new(&MemoryPressure::default()).0).collect());
        let grant =
            |own, proposed, total, present| memory.grant(own, proposed, Totals { own: total, fullest: total }, present);
        let first = grant(0, 0, 0, None);
        assert_eq!(first, Some(QueueLimits { backlogs: 28 * MIB, all: 32 * MIB }));
        assert_eq!(grant(10 * MIB, 0, 10 * MIB, first), None);
        assert_eq!(grant(64 * MIB, 0, 64 * MIB, first), Some(QueueLimits { backlogs: 84 * MIB, all: 88 * MIB }));
        assert_eq!(grant(0, 0, 224 * MIB, first), Some(QueueLimits { backlogs: 0, all: 4 * MIB }), "others grew");
        assert_eq!(
            grant(MIB, 0, 232 * MIB, first),
            Some(QueueLimits { backlogs: 0, all: 4 * MIB }),
            "no backlog grows"
        );
        let all = |proposed| grant(0, proposed, 224 * MIB, first).map(|limits| limits.all);
        assert_eq!([MIB, 9 * MIB].map(all), [Some(4 * MIB), Some(9 * MIB)], "proposed messages keep their room");
        assert_eq!(grant(0, 99 * MIB, 0, first), None, "and get no more");
        let behind_a_full_voter = memory.grant(0, 0, Totals { own: 0, fullest: 300 * MIB }, first);
        assert_eq!(behind_a_full_voter, Some(QueueLimits { backlogs: 0, all: 32 * MIB }));
    }
}
