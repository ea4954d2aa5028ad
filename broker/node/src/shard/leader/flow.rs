//! Flow control of deliveries: bounds what a shard makes a node hold for clients that read slowly (docs/adr/0060-flow-control.md).
//!
//! ```text
//! leader   Deliver … Deliver, Flush ─►   node: waits until the client's socket has taken them   ─► Flushed   leader goes on
//! ```
//!
//! Invariant: a receiver is paused only while a `Flush` is unanswered, so it needs no acknowledgement to go on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use covey_mqtt::budget::{ALLOWANCE, Budget, Charge};
use covey_types::InboxSeq;

use super::loads::Room;
use crate::membership::FormatLevel;
use crate::publish::message::MESSAGE_OVERHEAD;

/// Unflushed bytes below which a receiver is never paused, whatever its node holds.
const THRESHOLD_MIN: usize = ALLOWANCE / 2;
/// Multiple of a pool's limit above which its node counts as short of memory. Its own report may still be on its way.
const OVERCOMMIT: usize = 3;

/// The memory that the node of one link has for the unflushed deliveries of this shard; cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Counts the unflushed bytes of all receivers.
    unflushed: Budget,
    /// Least threshold while the node has memory to spare. Small writes to thousands of fast clients cost much more time.
    floor: usize,
    /// True while the node reports that it is short of memory.
    is_throttled: AtomicBool,
    format_level: FormatLevel,
}

impl Pool {
    /// Returns an empty pool. `budget` is the node's budget for connections in bytes, and `shards` is the number of shards.
    /// The pool pauses no receiver below [`FormatLevel::FLUSHES`].
    pub(super) fn new(budget: usize, shards: usize, format_level: FormatLevel) -> Self {
        let (unflushed, floor) = (Budget::new(budget / 4 / shards), (budget / 2048).max(THRESHOLD_MIN));
        Self(Arc::new(Shared { unflushed, floor, format_level, is_throttled: false.into() }))
    }

    /// Notes whether the node is short of memory.
    pub(super) fn set_throttled(&self, is_throttled: bool) {
        self.0.is_throttled.store(is_throttled, Relaxed);
    }

    /// Returns the unflushed bytes at which a receiver is paused, once `planned` further bytes are sent to others.
    ///
    /// It is half of what is free, so slow receivers end up with equal parts and leave room for a fast one (Choudhury and Hahne,
    /// "Dynamic queue length thresholds for shared-memory packet switches", 1998).
    fn threshold(&self, planned: usize) -> usize {
        if !self.0.format_level.is_at_least(FormatLevel::FLUSHES) {
            return usize::MAX;
        }
        let (used, limit) = (self.0.unflushed.used() + planned, self.0.unflushed.limit());
        let is_short = self.0.is_throttled.load(Relaxed) || used > OVERCOMMIT * limit;
        (limit.saturating_sub(used) / 2).max(if is_short { THRESHOLD_MIN } else { self.0.floor })
    }
}

/// Progress of a delivery towards the client's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The leader has sent no `Flush` after it.
    Sent,
    /// The leader has sent a `Flush` after it, and waits for the answer.
    Flushing,
    /// The node has written it, so it no longer counts in the pool.
    Flushed,
}

/// The deliveries from one inbox to one connection that are not acknowledged.
#[derive(Debug)]
pub(super) struct Unacknowledged {
    /// Bytes and stage of each.
    deliveries: BTreeMap<InboxSeq, (u32, Stage)>,
    /// Sum of their bytes.
    bytes: usize,
    /// Bytes that count in the pool.
    unflushed: Charge,
    /// True while a `Flush` is unanswered.
    is_flushing: bool,
    pool: Pool,
}

impl Unacknowledged {
    pub(super) fn new(pool: Pool) -> Self {
        Self { deliveries: BTreeMap::new(), bytes: 0, unflushed: pool.0.unflushed.charge(0), is_flushing: false, pool }
    }

    /// Returns whether a receiver with this window may be sent a further message.
    pub(super) fn has_room(&self, window: Room) -> bool {
        let is_paused = self.is_flushing && self.is_at_threshold();
        self.deliveries.len() < window.messages && self.bytes < window.bytes && !is_paused
    }

    /// Estimates what a receiver with this window can be sent, after `planned` bytes for others.
    pub(super) fn room(&self, window: Room, planned: usize) -> Room {
        let credit = self.pool.threshold(planned).saturating_sub(self.unflushed.bytes());
        Room {
            messages: window.messages.saturating_sub(self.deliveries.len()).min(1 + credit / MESSAGE_OVERHEAD),
            bytes: window.bytes.saturating_sub(self.bytes).min(credit),
        }
    }

    /// Notes a delivery of `size` bytes. Returns whether a `Flush` has to follow it.
    #[must_use]
    pub(super) fn send(&mut self, sequence: InboxSeq, size: usize) -> bool {
        self.insert(sequence, size, Stage::Sent);
        self.unflushed.set(self.unflushed.bytes() + size + MESSAGE_OVERHEAD);
        let needs_flush = !self.is_flushing && self.is_at_threshold();
        if needs_flush {
            self.is_flushing = true;
            self.advance(Stage::Sent, Stage::Flushing);
        }
        needs_flush
    }

    /// Notes a delivery that a former leader or link has sent. It does not count in the pool.
    pub(super) fn inherit(&mut self, sequence: InboxSeq, size: usize) {
        self.insert(sequence, size, Stage::Flushed);
    }

    /// Notes the answer to the `Flush`.
    pub(super) fn on_flushed(&mut self) {
        self.is_flushing = false;
        let flushed = self.advance(Stage::Flushing, Stage::Flushed);
        self.release(flushed);
    }

    /// Forgets a delivery, if it is known.
    pub(super) fn remove(&mut self, sequence: InboxSeq) {
        let Some((size, stage)) = self.deliveries.remove(&sequence) else { return };
        self.bytes -= size as usize;
        if stage != Stage::Flushed {
            self.release(size as usize + MESSAGE_OVERHEAD);
        }
    }

    pub(super) fn sequences(&self) -> impl Iterator<Item = InboxSeq> {
        self.deliveries.keys().copied()
    }

    fn is_at_threshold(&self) -> bool {
        self.unflushed.bytes() >= self.pool.threshold(0)
    }

    #[expect(clippy::cast_possible_truncation, reason = "a message has at most 32 MiB")]
    fn insert(&mut self, sequence: InboxSeq, size: usize, stage: Stage) {
        let former = self.deliveries.insert(sequence, (size as u32, stage));
        debug_assert!(former.is_none(), "a delivery is noted twice");
        self.bytes += size;
    }

    /// Moves all deliveries of one stage to the next. Returns the bytes that the pool was charged for them.
    fn advance(&mut self, from: Stage, to: Stage) -> usize {
        let mut charged = 0;
        for (size, stage) in self.deliveries.values_mut().filter(|(_, stage)| *stage == from) {
            *stage = to;
            charged += *size as usize + MESSAGE_OVERHEAD;
        }
        charged
    }

    fn release(&mut self, bytes: usize) {
        self.unflushed.set(self.unflushed.bytes() - bytes);
    }
}

#[cfg(test)]
impl Default for Pool {
    /// Returns a pool that pauses no receiver.
    fn default() -> Self {
        Self::new(0, 1, FormatLevel::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Room = Room { messages: 128, bytes: 1 << 20 };
    /// Bytes that a message is charged.
    const CHARGE: usize = 4096;

    fn pool(limit: usize) -> Pool {
        let level = FormatLevel::default();
        level.raise_to(FormatLevel::FLUSHES);
        Pool::new(4 * limit, 1, level)
    }

    /// Sends messages while there is room. Returns their number and that of the flushes.
    fn fill(receiver: &mut Unacknowledged) -> (usize, usize) {
        let (mut sent, mut flushes) = (0, 0);
        while receiver.has_room(WINDOW) {
            let next = receiver.sequences().last().map_or(InboxSeq::FIRST, InboxSeq::next);
            flushes += usize::from(receiver.send(next, CHARGE - MESSAGE_OVERHEAD));
            sent += 1;
        }
        (sent, flushes)
    }

    #[test]
    fn a_receiver_gets_its_window_without_a_flush_from_a_free_pool_and_from_a_cluster_with_earlier_versions() {
        let former = FormatLevel::default();
        former.raise_to(FormatLevel::FLUSHES - 1);
        for pool in [pool(4 << 20), Pool::new(0, 1, former)] {
            assert_eq!(fill(&mut Unacknowledged::new(pool)), (128, 0));
        }
    }

    #[test]
    fn receivers_hold_the_pool_and_their_minimum_and_release_all_of_it() {
        let pool = pool(1 << 20);
        let mut fleet: Vec<_> = (0..100).map(|_| Unacknowledged::new(pool.clone())).collect();
        let sent: Vec<_> = fleet.iter_mut().map(|receiver| fill(receiver).0 * CHARGE).collect();
        assert!(sent.iter().sum::<usize>() <= (1 << 20) + 100 * THRESHOLD_MIN, "{sent:?}");
        assert_eq!(sent.last(), Some(&THRESHOLD_MIN));
        fleet[0].on_flushed();
        for receiver in &mut fleet {
            receiver.remove(InboxSeq::FIRST);
        }
        drop(fleet);
        assert_eq!(pool.0.unflushed.used(), 0);
    }

    #[test]
    fn a_flush_covers_only_the_deliveries_before_it() {
        let mut receiver = Unacknowledged::new(pool(0));
        assert_eq!(fill(&mut receiver), (2, 1));
        receiver.remove(InboxSeq::FIRST);
        assert_eq!(fill(&mut receiver), (1, 0), "an acknowledgement makes room too");
        receiver.on_flushed();
        assert_eq!(fill(&mut receiver), (1, 1));
        receiver.on_flushed();
        assert_eq!(fill(&mut receiver), (2, 1));
    }

    #[test]
    fn a_receiver_is_not_paused_without_a_flush_when_others_have_filled_the_pool() {
        let pool = pool(1 << 20);
        let (mut first, mut other) = (Unacknowledged::new(pool.clone()), Unacknowledged::new(pool));
        assert!(!first.send(InboxSeq::FIRST, 100_000));
        assert!(other.send(InboxSeq::FIRST, 1 << 20));
        assert_eq!(fill(&mut first), (1, 1));
    }

    #[test]
    fn a_full_pool_gives_larger_portions_unless_the_node_is_short_of_memory() {
        let pool = pool(32 << 20);
        let mut other = Unacknowledged::new(pool.clone());
        assert!(other.send(InboxSeq::FIRST, 32 << 20));
        for (is_throttled, bytes) in [(true, 8 << 10), (false, 64 << 10)] {
            pool.set_throttled(is_throttled);
            assert_eq!(fill(&mut Unacknowledged::new(pool.clone())), (bytes / CHARGE, 1));
        }
        assert!(!other.send(InboxSeq::FIRST.next(), 64 << 20));
        assert_eq!(fill(&mut Unacknowledged::new(pool)), (2, 1), "also without a report");
    }
}
