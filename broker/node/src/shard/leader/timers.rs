//! Periodic work of the leader: it ends sessions that have expired, publishes wills, and notices that entries are stuck.

use std::time::Duration;

use covey_core::shard::{Operation, Session, SessionId, ShardState};
use covey_types::Knob;
use tracing::warn;

use super::batch::{Batch, Waiter};
use super::loads::Consumer;
use super::memory::Memory;
use super::{Leader, LinkState, Term};
use crate::membership::FormatLevel;
use crate::shard::link::LinkId;
use crate::state::ShardReplica;

/// If the oldest entry has no result within this time and that for its bytes, the leader drops its state and closes all links, so that nodes resend.
/// Resends are deduplicated.
const ENTRY_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Milliseconds after which an idle shard commits its time while a will is delayed.
const WILL_TIME_STEP: u64 = 2_000;
/// The same while only sessions, messages or exactly-once keys can expire.
const EXPIRY_TIME_STEP: u64 = 60_000;
/// Most operations for due sessions that are queued or in flight. Claims and publishes wait behind them.
const DUE_SLICE: Knob = Knob::new(1024, 1);

/// A pass over the sessions that have expired or whose will is due. It proposes a slice when the one before is applied.
#[derive(Debug, Default)]
pub(super) struct DueSessions {
    /// Sessions that were due when the pass began, and are in no slice yet.
    waiting: std::vec::IntoIter<SessionId>,
    /// True while a slice is queued or in flight.
    is_running: bool,
}

impl DueSessions {
    /// Begins a pass and returns its first slice. Returns no operations while a pass is running, so that each pass ends.
    fn begin(&mut self, state: &ShardState, now: u64) -> Vec<Operation> {
        if self.is_running {
            return Vec::new();
        }
        self.waiting = state.due_sessions(now).collect::<Vec<_>>().into_iter();
        self.next_slice(state, now)
    }

    /// Returns the next slice of the pass. An empty one ends it.
    fn next_slice(&mut self, state: &ShardState, now: u64) -> Vec<Operation> {
        let due = self.waiting.by_ref().filter_map(|id| due_operation(state.session(id)?, now));
        let slice: Vec<Operation> = due.take(DUE_SLICE.get()).collect();
        self.is_running = !slice.is_empty();
        slice
    }
}

/// Returns the operation that ends the session or queues its will; `None` if neither is due at shard time `now`.
pub(super) fn due_operation(session: &Session, now: u64) -> Option<Operation> {
    let (client, owner) = (&session.profile.client, session.profile.owner);
    if session.is_expired(now) {
        return Some(Operation::Expire { client: client.clone(), owner });
    }
    session.is_will_due(now).then(|| Operation::WillDue { client: client.clone(), owner })
}

/// Queues a slice of [`DueSessions`]. The outcome of its last operation continues the pass.
fn push_slice(batch: &mut Batch, mut slice: Vec<Operation>) {
    let Some(last) = slice.pop() else { return };
    batch.push_all(slice);
    batch.push(last, Waiter::DueSessions);
}

/// Returns whether the shard time `now` is to be committed. A new leader continues with the time of the last entry, so timers
/// would otherwise be late by all the time for which the shard was idle.
fn is_time_due(state: &ShardState, now: u64) -> bool {
    let idle = now.saturating_sub(state.time());
    if idle >= EXPIRY_TIME_STEP {
        return state.index_bytes() > 0 || state.has_offline_session() || state.key_bytes() > 0;
    }
    idle >= WILL_TIME_STEP && state.has_delayed_will()
}

/// Returns the operation that brings the exactly-once keys back to their limit; `None` if they are within it.
fn bound_keys(replica: &ShardReplica, memory: &Memory) -> Option<Operation> {
    let own = replica.state.lock().key_bytes();
    let keep_bytes = memory.key_limit(replica, own);
    (own > keep_bytes).then_some(Operation::ForgetKeys { keep_bytes })
}

impl Leader {
    /// Begins a pass over expired sessions and wills that are due, continues the search for expired messages, bounds the
    /// exactly-once keys, commits the time of an idle shard, and flushes deferred operations.
    pub(super) fn watch_timers(&self, term: &mut Term) {
        let now = term.batch.time();
        term.limits.sharing = self.sharing();
        if self.format_level.is_at_least(FormatLevel::FORGET_KEYS)
            && let Some(forget) = bound_keys(&self.replica, &self.memory)
        {
            term.batch.push(forget, Waiter::None);
        }
        let state = self.replica.state.lock();
        push_slice(&mut term.batch, term.due_sessions.begin(&state, now));
        if self.format_level.is_at_least(FormatLevel::DROP_EXPIRED) {
            term.loads.start(Consumer::Expiry, &self.bodies, || {
                let lacks_space = !self.usage.has_space_in(self.shard);
                let (expired, load) =
                    term.expiry.search(&state, term.deliveries.sent(), &term.shares, now, lacks_space);
                term.shares.on_expired(&expired);
                term.batch.push_all(expired);
                load
            });
        }
        if term.format_level >= FormatLevel::BOUNDED_ENTRIES && !term.batch.is_due() && is_time_due(&state, now) {
            term.batch.push(Operation::Sweep, Waiter::None);
        }
        self.watch_readings(term, &state);
        self.watch_memory(term, &state);
        self.watch_users(term, &state);
        term.deliveries.forget_ended(&state);
        term.held.forget_ended(&state);
        drop(state);
        self.publish_wills(term);
        self.continue_sweep(term);
        term.batch.flush();
    }

    /// Proposes the next slice of due sessions, after the one before was applied.
    pub(super) fn continue_due_sessions(&self, term: &mut Term) {
        let slice = term.due_sessions.next_slice(&self.replica.state.lock(), term.batch.time());
        push_slice(&mut term.batch, slice);
    }

    /// Gives the shard the format level of the cluster, before the operations that wait.
    pub(super) fn update_level(&self, term: &mut Term) {
        let level = self.format_level.get().min(FormatLevel::OWN);
        if level >= FormatLevel::ORDERED_CLAIMS && term.format_level < level {
            term.format_level = level;
            term.batch.push_first(Operation::Upgrade { level }, Waiter::None);
        }
    }

    /// Makes sure that another entry follows while the shard has work left from earlier ones.
    pub(super) fn continue_sweep(&self, term: &mut Term) {
        if !term.batch.is_due() && self.replica.state.lock().needs_sweep() {
            term.batch.push(Operation::Sweep, Waiter::None);
        }
    }

    /// Returns whether the oldest entry in flight has waited too long for its result.
    pub(super) fn is_stuck(&self, term: &Term) -> bool {
        let stuck = term.batch.oldest().is_some_and(|waited| waited > ENTRY_STALL_TIMEOUT);
        if stuck {
            warn!(
                shard = self.shard.get(),
                term = term.number,
                "no result for an entry within {ENTRY_STALL_TIMEOUT:?}; closing the links so that nodes resend"
            );
        }
        stuck
    }

    /// Proposes the end of epochs that meta has ended and this shard does not know to be over.
    pub(super) fn watch_nodes(&self, term: &mut Term) {
        // In the order in which the routes take these locks.
        let state = self.replica.state.lock();
        let meta = self.meta.state.read();
        for (node, member) in meta.members() {
            let known = state.ended_epoch(node);
            if let Some(epoch) = member.ended.filter(|ended| Some(*ended) > known) {
                term.batch.push(Operation::NodeDown { node, epoch }, Waiter::None);
                // A machine that vanished closes no connection: its members of shares must not keep their messages.
                let is_over = |state: &LinkState| state.node.is_some_and(|(on, under)| on == node && under <= epoch);
                let over = term.links.iter().filter(|(_, state)| is_over(state));
                let over: Vec<LinkId> = over.map(|(link, _)| *link).collect();
                for link in over {
                    term.shares.drop_link(link);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use covey_codec::QoS;
    use covey_core::shard::{Claim, Enqueue, Entry, Limits, Once, Publication, SenderSeq, Will};
    use covey_types::{ConnectionId, NodeEpoch, NodeId};

    use super::*;
    use crate::pressure::MemoryPressure;
    use crate::publish::message;

    fn apply(state: &mut ShardState, time: u64, operations: Vec<Operation>) {
        state.apply(Entry { time, operations }, &mut BTreeMap::<Vec<u8>, Vec<u8>>::new());
    }

    /// Returns the claim of a session that lasts 10 s, with a will that is delayed by 5 s.
    fn claim(client: usize, node: NodeId) -> Operation {
        Operation::Claim(Claim {
            client: client.to_string().into(),
            principal: "p".into(),
            node,
            epoch: NodeEpoch::FIRST,
            connection: ConnectionId::new(1),
            clean_start: false,
            expiry: 10,
            will: Some(Will { topic: "a".into(), qos: QoS::AtLeastOnce, retain: false, delay: 5, body: Bytes::new() }),
            limits: Limits { messages: 1, bytes: 1, subscriptions: 1 },
        })
    }

    /// Returns a shard with `count` such sessions, whose node went down at time 0.
    fn offline(count: usize) -> ShardState {
        let (mut state, node) = (ShardState::default(), NodeId::new(1));
        let down = Operation::NodeDown { node, epoch: NodeEpoch::FIRST };
        apply(&mut state, 0, (0..count).map(|client| claim(client, node)).chain([down]).collect());
        state
    }

    #[test]
    fn a_return_withdraws_a_will_only_before_it_is_due() {
        for (now, wills) in [(4999, 0), (5000, 1), (10_000, 1)] {
            let mut state = offline(1);
            let due = due_operation(state.session(1).unwrap(), now);
            apply(&mut state, now, due.into_iter().chain([claim(0, NodeId::new(2))]).collect());
            assert_eq!(state.wills_after(0).count(), wills, "{now}");
        }
    }

    #[test]
    fn due_sessions_are_proposed_in_slices_and_a_tick_repeats_none_that_is_on_its_way() {
        let (mut state, mut due) = (offline(DUE_SLICE.get() + 1), DueSessions::default());
        for now in [5000, 10_000] {
            let mut slice = due.begin(&state, now);
            for length in [DUE_SLICE.get(), 1] {
                assert_eq!(slice.len(), length, "{now}");
                assert!(due.begin(&state, now).is_empty(), "{now}");
                apply(&mut state, now, slice);
                slice = due.next_slice(&state, now);
            }
            assert!(slice.is_empty(), "{now}");
            assert_eq!(state.wills_after(0).count(), DUE_SLICE.get() + 1, "{now}");
        }
        assert_eq!(state.sessions().count(), 0);
    }

    #[test]
    fn an_idle_shard_commits_its_time_while_it_has_exactly_once_keys() {
        let mut state = ShardState::default();
        assert!(!is_time_due(&state, EXPIRY_TIME_STEP));
        apply(&mut state, 0, vec![Operation::Refuse(Once { key: "q:c:1".into(), number: 1, floor: 1 })]);
        assert_eq!([EXPIRY_TIME_STEP - 1, EXPIRY_TIME_STEP].map(|now| is_time_due(&state, now)), [false, true]);
    }

    #[test]
    fn the_rows_of_keys_that_are_never_used_again_stay_below_16_mib_and_the_budget_of_all_shards() {
        for (budget, has_pressure, expected) in [(128 << 20, false, 15), (8 << 20, false, 7), (128 << 20, true, 11)] {
            let pressure = MemoryPressure::default();
            let replicas: Vec<_> = (0..32).map(|_| ShardReplica::new(&pressure).0).collect();
            replicas[0].baselines.keys.follow(10 << 20, true);
            pressure.set_here(has_pressure);
            let (replica, memory) = (replicas[0].clone(), Memory::new(budget, replicas));
            let mut rows = BTreeMap::<Vec<u8>, Vec<u8>>::new();
            let counts = (1..=20).map(|number| {
                let key = format!("q:{}:{number}", "c".repeat(1 << 20)).into();
                let once = Some(Once { key, number: 1, floor: 0 });
                let publication = Publication { once, ..message::of_broker(message::text("a"), "1".into()) };
                let sender = SenderSeq { node: NodeId::new(1), epoch: NodeEpoch::FIRST, number, floor: 0 };
                let operations = vec![Operation::Enqueue(Enqueue { sender, publication })];
                replica.state.lock().apply(Entry { time: 0, operations }, &mut rows);
                let operations = bound_keys(&replica, &memory).into_iter().collect();
                replica.state.lock().apply(Entry { time: 0, operations }, &mut rows);
                rows.keys().filter(|key| key.starts_with(b"oq:")).count()
            });
            assert_eq!(counts.max(), Some(expected));
        }
    }
}
