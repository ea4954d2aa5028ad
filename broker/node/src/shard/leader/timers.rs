//! Periodic work of the leader: it ends sessions that have expired, publishes wills, and notices that entries are stuck.

use std::time::Duration;

use covey_core::shard::{Operation, ShardState};
use tracing::warn;

use super::batch::Waiter;
use super::{Leader, LinkState, Term};
use crate::membership::FormatLevel;
use crate::shard::link::LinkId;

/// If an entry has no result within this time, the leader drops its state and closes all links, so that nodes resend.
/// Resends are deduplicated.
const ENTRY_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Most bytes of the exactly-once keys of wills, and of those of QoS 2 publishers: about 50,000 each.
const MAX_KEY_BYTES: u64 = 16 << 20;
/// Milliseconds after which an idle shard commits its time while a will is delayed.
const WILL_TIME_STEP: u64 = 2_000;
/// The same while only sessions or messages can expire.
const EXPIRY_TIME_STEP: u64 = 60_000;

/// Returns whether the shard time `now` is to be committed. A new leader continues with the time of the last entry, so timers
/// would otherwise be late by all the time for which the shard was idle.
fn is_time_due(state: &ShardState, now: u64) -> bool {
    let idle = now.saturating_sub(state.time());
    let offline = || state.sessions().map(|(_, session)| &session.profile).filter(|profile| profile.holder.is_none());
    if idle >= EXPIRY_TIME_STEP {
        return state.index_bytes() > 0 || offline().next().is_some();
    }
    idle >= WILL_TIME_STEP && offline().any(|profile| profile.will.is_some())
}

/// Returns the operation that brings the exactly-once keys back to [`MAX_KEY_BYTES`]; `None` if they are within it.
fn bound_keys(state: &ShardState) -> Option<Operation> {
    (state.key_bytes() > MAX_KEY_BYTES).then_some(Operation::ForgetKeys { keep_bytes: MAX_KEY_BYTES })
}

impl Leader {
    /// Proposes the end of expired sessions and the wills that are due; again each second until applied, which is
    /// idempotent. Continues the search for expired messages, bounds the exactly-once keys, commits the time of an idle shard,
    /// and flushes deferred operations.
    pub(super) fn watch_timers(&self, term: &mut Term) {
        let now = term.batch.time();
        term.limits.held = self.held_shards();
        let state = self.replica.state.lock();
        for (_, session) in state.sessions() {
            let is_expired = session.is_expired(now);
            if !is_expired && !session.is_will_due(now) {
                continue;
            }
            let (client, owner) = (session.profile.client.clone(), session.profile.owner);
            let due =
                if is_expired { Operation::Expire { client, owner } } else { Operation::WillDue { client, owner } };
            term.batch.push(due, Waiter::None);
        }
        if self.format_level.is_at_least(FormatLevel::FORGET_KEYS)
            && let Some(forget) = bound_keys(&state)
        {
            term.batch.push(forget, Waiter::None);
        }
        if self.format_level.is_at_least(FormatLevel::DROP_EXPIRED) {
            for operation in term.expiry.search(&state, &term.bodies, term.deliveries.sent(), now) {
                term.batch.push(operation, Waiter::None);
            }
        }
        if term.format_level >= FormatLevel::BOUNDED_ENTRIES && !term.batch.is_due() && is_time_due(&state, now) {
            term.batch.push(Operation::Sweep, Waiter::None);
        }
        self.watch_readings(term, &state);
        self.watch_memory(term, &state);
        drop(state);
        self.publish_wills(term);
        self.continue_sweep(term);
        term.batch.flush();
    }

    /// Gives the shard the format level of the cluster, before the operations that wait.
    pub(super) fn update_level(&self, term: &mut Term) {
        for level in [FormatLevel::ORDERED_CLAIMS, FormatLevel::BOUNDED_ENTRIES] {
            if term.format_level < level && self.format_level.is_at_least(level) {
                term.format_level = level;
                term.batch.push_first(Operation::Upgrade { level }, Waiter::None);
            }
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
        let meta = self.meta.state.read();
        let state = self.replica.state.lock();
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

    use covey_core::shard::{Enqueue, Entry, Once, Publication, SenderSeq};
    use covey_types::{NodeEpoch, NodeId};

    use super::*;
    use crate::publish::message;

    #[test]
    fn the_rows_of_keys_that_are_never_used_again_stay_below_16_mib() {
        let (mut state, mut rows) = (ShardState::default(), BTreeMap::<Vec<u8>, Vec<u8>>::new());
        for number in 1..=20 {
            let key = format!("q:{}:{number}", "c".repeat(1 << 20)).into();
            let once = Some(Once { key, number: 1, floor: 0 });
            let publication = Publication { once, ..message::of_broker(message::text("a"), "1".into()) };
            let sender = SenderSeq { node: NodeId::new(1), epoch: NodeEpoch::FIRST, number, floor: 0 };
            let operations = vec![Operation::Enqueue(Enqueue { sender, publication })];
            state.apply(Entry { time: 0, operations }, &mut rows);
            let operations = bound_keys(&state).into_iter().collect();
            state.apply(Entry { time: 0, operations }, &mut rows);
        }
        assert_eq!(rows.keys().filter(|key| key.starts_with(b"oq:")).count(), 15);
    }
}
