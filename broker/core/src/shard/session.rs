//! One session of a shard: its holder, subscriptions and inbox.

use std::collections::BTreeMap;

use covey_codec::QoS;
use covey_types::{ConnectionId, InboxSeq, NodeEpoch, NodeId, OwnerEpoch};
use serde::{Deserialize, Serialize};

use super::awaiting::Awaiting;
use super::command::Will;
use super::rare::Rare;
use super::slots::{Removed, Slots};
use super::unreleased::Receiving;
use crate::rows;
use crate::subscriptions::Options;

/// Number of a session, or of a shared subscription, within its shard: counted from 1 and never reused.
pub type SessionId = u64;

/// Limits of a session. They are part of the claim, so that every replica applies the same ones whatever its
/// configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Most messages in the inbox.
    pub messages: u32,
    /// Most bytes in the inbox.
    pub bytes: u64,
    /// Most subscriptions.
    pub subscriptions: u32,
}

/// The connection that holds a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Node of the connection.
    pub node: NodeId,
    /// Epoch of that node.
    pub epoch: NodeEpoch,
    /// The connection.
    pub connection: ConnectionId,
}

/// Value of a row `s`: what changes with connections.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    /// Client id.
    pub client: Box<str>,
    /// User name of the client that opened the session.
    pub principal: Box<str>,
    /// Owner epoch of the last claim, increasing over all claims of the shard. Operations with an older one are
    /// refused.
    pub owner: OwnerEpoch,
    /// Connection that holds the session; `None` while it is offline.
    pub holder: Option<Holder>,
    /// Session Present of the last claim, kept to answer a repeated claim.
    pub present: bool,
    /// True if the shard holds subscriptions and inbox; false for a transient session, which its node holds.
    pub durable: bool,
    /// Session expiry in seconds, counted from the loss of the holder; 0 for a session that ends with its connection.
    pub expiry: u32,
    /// Shard time in milliseconds at which the holder was lost; `None` while the session is online. Shard time 0 is
    /// stored like `None` and counts the same.
    #[serde(with = "covey_types::zero_is_none")]
    pub offline_since: Option<u64>,
    /// Will of the last connection; `None` if there is none or it was published or discarded.
    pub will: Option<Box<Will>>,
    /// Limits from the last claim.
    pub limits: Limits,
    /// Subscriptions by filter. Empty in the row from format level 4 on, where each has a row `u`.
    pub subscriptions: BTreeMap<Box<str>, Options>,
    /// Deliveries with a lower sequence number may have been sent to an earlier connection. Others have DUP 0.
    pub dup_below: InboxSeq,
    /// Owner epoch of the claim that created the session. Distinguishes its QoS 2 numbers from those of an earlier
    /// session with the same client id.
    pub created_by: OwnerEpoch,
    /// True while the subscriptions are stored in the rows `s` and `a`, as below format level 4, and not in rows `u`.
    #[serde(skip)]
    pub(super) has_inline_filters: bool,
}

/// Value of a row `i`: a message in an inbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot<I = Vec<u32>> {
    /// Id of the message's body.
    pub body: u64,
    /// Bytes that the inbox is charged for it.
    pub size: u32,
    /// QoS of the delivery: the lower one of publish and subscription. 0 only for a retained message.
    pub qos: QoS,
    /// Retain flag of the delivery.
    pub retain: bool,
    /// PUBREC is committed: the body is released and only PUBREL is sent.
    pub received: bool,
    /// Subscription identifiers.
    pub identifiers: I,
}

/// A slot with only the number of its subscription identifiers.
pub(super) type Summary = Slot<usize>;

impl<I> Slot<I> {
    /// Returns the slot with its identifiers in another form.
    pub(super) fn with<J>(&self, identifiers: J) -> Slot<J> {
        let Self { body, size, qos, retain, received, .. } = *self;
        Slot { body, size, qos, retain, received, identifiers }
    }
}

impl Slot {
    pub(super) fn summary(&self) -> Summary {
        self.with(self.identifiers.len())
    }
}

/// Value of a row `n`: counters that must survive the removal of slots.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Sequence number of the next message.
    pub next: InboxSeq,
    /// Messages that did not fit since the last claim.
    pub missed: u64,
}

/// Messages for one client, in the order of their sequence numbers.
#[derive(Debug, Default)]
pub struct Inbox {
    pub(super) slots: Slots,
    /// Sum of the slots' sizes in bytes.
    pub(super) bytes: u64,
    /// Counters that outlive the slots.
    pub(super) counters: Counters,
}

/// A session. Only durable sessions have subscriptions and an inbox here.
#[derive(Debug)]
pub struct Session {
    /// Holder, limits and subscriptions.
    pub profile: Profile,
    /// Messages that wait for the client.
    pub inbox: Inbox,
    /// QoS 2 publishes from the client that are not released.
    pub(super) receiving: Rare<Receiving>,
    /// Subscriptions that await their retained messages.
    pub(super) awaiting: Rare<Awaiting>,
    /// Bytes of all its filters.
    pub(super) filter_bytes: usize,
}

impl Session {
    pub(super) fn new(mut profile: Profile) -> Self {
        let filter_bytes = profile.subscriptions.keys().map(|filter| filter.len()).sum();
        profile.has_inline_filters = filter_bytes > 0;
        let (inbox, receiving, awaiting) = Default::default();
        Self { profile, inbox, receiving, awaiting, filter_bytes }
    }

    /// Returns the bytes of all its filters.
    pub fn filter_bytes(&self) -> usize {
        self.filter_bytes
    }

    /// Returns the topic of the last retained message that a subscription has got, if more are to come.
    pub fn last_retained(&self, filter: &str) -> Option<&str> {
        self.awaiting.get(filter)?.after.as_deref()
    }

    /// Writes the row of a subscription, or deletes it if there is none with this filter.
    pub(super) fn write_subscription(&self, id: SessionId, filter: &str, rows: &mut dyn rows::Rows) {
        let key = subscription_key(id, filter);
        let Some(options) = self.profile.subscriptions.get(filter) else { return rows.delete(key) };
        let awaited = self.awaiting.get(filter).map(|awaited| (&awaited.live, &awaited.after));
        rows.put(key, rows::encode(&(options, awaited)));
    }

    /// Returns whether the connection with this owner epoch holds the session.
    pub fn is_held_by(&self, owner: OwnerEpoch) -> bool {
        self.profile.owner == owner && self.profile.holder.is_some()
    }

    /// Returns the number of topics that are noted for its subscriptions that await retained messages.
    pub fn live_copies(&self) -> usize {
        self.awaiting.live_copies()
    }

    /// Returns whether the session is offline and its expiry has passed at shard time `now` (milliseconds).
    pub fn is_expired(&self, now: u64) -> bool {
        self.is_offline_for(self.profile.expiry, now)
    }

    /// Returns whether the session is offline and its will is due at shard time `now` (milliseconds).
    pub fn is_will_due(&self, now: u64) -> bool {
        self.profile.will.as_ref().is_some_and(|will| self.is_offline_for(will.delay, now))
    }

    /// Returns the shard time in milliseconds at which the session expires or its will is due; `None` while it is online.
    pub(super) fn next_due(&self) -> Option<u64> {
        let Profile { expiry, will, .. } = &self.profile;
        self.time_after(will.as_ref().map_or(*expiry, |will| will.delay.min(*expiry)))
    }

    /// Returns whether the session is offline and has been for at least `seconds` at shard time `now` (milliseconds).
    fn is_offline_for(&self, seconds: u32, now: u64) -> bool {
        self.time_after(seconds).is_some_and(|time| now >= time)
    }

    /// Returns the shard time in milliseconds at which the session has been offline for `seconds`; `None` while it is online.
    fn time_after(&self, seconds: u32) -> Option<u64> {
        let since = self.profile.offline_since.unwrap_or_default();
        self.profile.holder.is_none().then(|| since.saturating_add(u64::from(seconds) * 1000))
    }
}

impl Inbox {
    /// Returns the number of slots, those that only await PUBCOMP included.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether there are no slots.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the bytes that the slots are charged.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether a message did not fit since the last claim.
    pub fn has_missed(&self) -> bool {
        self.counters.missed > 0
    }

    /// Slots with a sequence number of at least `from`, oldest first.
    pub fn from(&self, from: InboxSeq) -> impl Iterator<Item = (InboxSeq, Slot)> {
        self.slots.from(from)
    }

    /// Returns the slot with that sequence number.
    pub fn get(&self, sequence: InboxSeq) -> Option<Slot> {
        self.from(sequence).next().filter(|(found, _)| *found == sequence).map(|(_, slot)| slot)
    }

    /// Returns the sequence number of the oldest slot, or of the next message if there is none.
    pub fn head(&self) -> InboxSeq {
        self.slots.first().unwrap_or(self.counters.next)
    }

    /// Returns a sequence number from which on no slot has the retain flag. Replicas may differ in it after a restart.
    pub fn end_of_retained(&self) -> InboxSeq {
        self.slots.end_of_retained()
    }

    /// Returns the sequence number that the next message gets.
    pub fn next(&self) -> InboxSeq {
        self.counters.next
    }

    /// Returns whether a message of `size` bytes fits. An empty inbox takes one message of any size.
    pub(super) fn has_room(&self, limits: Limits, size: u64) -> bool {
        self.is_empty()
            || (self.slots.len() < limits.messages as usize && self.bytes.saturating_add(size) <= limits.bytes)
    }

    /// Appends a slot and returns its sequence number.
    pub(super) fn push(&mut self, slot: Slot) -> InboxSeq {
        let sequence = self.counters.next;
        self.counters.next = sequence.next();
        self.bytes += u64::from(slot.size);
        self.slots.push((sequence, slot));
        sequence
    }

    /// Removes and returns the slots between `low` and `high`, both inclusive.
    pub(super) fn remove_range(&mut self, low: InboxSeq, high: InboxSeq) -> Removed {
        let removed = self.slots.retain(low..=high, |_, _| false);
        self.uncharge(removed)
    }

    /// Removes and returns the oldest slots, at most `count`.
    pub(super) fn remove_oldest(&mut self, count: usize) -> Removed {
        let last = self.slots.sequences().take(count).last();
        last.map(|last| self.remove_range(InboxSeq::FIRST, last)).unwrap_or_default()
    }

    /// Removes and returns the slots with these ascending sequence numbers, if `may_go` returns true for them.
    pub(super) fn remove(&mut self, sequences: &[InboxSeq], may_go: impl Fn(&Summary) -> bool) -> Removed {
        let removed = self.slots.remove(sequences, may_go);
        self.uncharge(removed)
    }

    fn uncharge(&mut self, removed: Removed) -> Removed {
        self.bytes = self.bytes.saturating_sub(removed.iter().map(|(_, slot)| u64::from(slot.size)).sum());
        removed
    }

    /// Notes that the PUBREC for a slot is committed, and returns the slot as it was.
    pub(super) fn set_received(&mut self, sequence: InboxSeq) -> Option<Slot> {
        self.slots.set_received(sequence)
    }
}

/// Returns the key of the row that stores a slot.
pub(super) fn slot_key(session: SessionId, sequence: InboxSeq) -> rows::Key {
    rows::key(b'i', &[session, sequence.get()])
}

/// Returns the key of the row that stores a subscription.
pub(super) fn subscription_key(session: SessionId, filter: &str) -> rows::Key {
    rows::key_with_text(b'u', &[session], filter)
}
