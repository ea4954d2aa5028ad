//! State machine of the retained group: the newest retained message of each topic, on every node.

mod entry;
mod fences;
mod written;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use covey_codec::{MqttStr, QoS};
use covey_types::{Knob, NodeEpoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::rows::{self, Rows, Unreadable};
use crate::topic::{Filter, Name, Names, Position};
pub use entry::{Entry, FINAL_RETAINED_REFUSALS, Outcome, Refusal, Write};
use fences::Fences;
pub use fences::FencingToken;
use written::Written;

/// Most writes in one entry. A node proposes one entry at a time, so it awaits the outcomes of no more than these.
pub const MAX_WRITES: usize = 128;
/// Most messages in a slice.
const SLICE_MESSAGES: Knob = Knob::new(64, 1);
/// Bytes of messages from which on a slice ends.
const SLICE_BYTES: usize = 1 << 20;
/// Most topics that are looked at for a slice, whether they match or not.
const SLICE_VISITS: Knob = Knob::new(256, 2);
/// Bytes of the topics that were looked at from which on a slice ends.
const SLICE_TOPIC_BYTES: usize = 64 << 10;
/// Bytes that a message is charged besides its body, for its place in the maps. Its topic is a part of the body.
const MESSAGE_OVERHEAD: u64 = 400;
/// Most expired messages that an entry removes, to bound its work.
const EXPIRED_PER_ENTRY: usize = 1000;
/// Bytes of their topics from which on it removes no more. An entry stores half as much at most, so the removal keeps up.
const EXPIRED_TOPIC_BYTES: usize = 2 << 20;
/// Most exactly-once keys that an entry forgets for their age, and most fences.
const FORGOTTEN_PER_ENTRY: Knob = Knob::new(500, 1);
/// Most bytes before the topic in a PUBLISH: type, remaining length, and the length of the topic.
const BEFORE_TOPIC: usize = 1 + 4 + 2;

/// Value of a row `t`: a retained message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Log index at which it was stored. Live copies of the same PUBLISH carry it too.
    pub index: u64,
    /// QoS of the PUBLISH.
    pub qos: QoS,
    /// Group time at which it was stored, in milliseconds.
    pub arrived: u64,
    /// Message expiry in seconds, counted from `arrived`; `None` for none.
    pub expiry: Option<u32>,
    /// The message as an encoded MQTT 5 PUBLISH, and the client id of its publisher behind it.
    pub body: Bytes,
}

/// Value of a row `p`: the newest epoch of a node and the number of its last write.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Sender {
    /// Newest epoch of which the node has sent a write.
    #[serde(with = "covey_types::zero_is_none")]
    epoch: Option<NodeEpoch>,
    /// Number of the last write of that epoch.
    last: u64,
    /// Numbers among the last [`MAX_WRITES`] that did not fit. They follow the other fields if there are any; earlier versions
    /// do not read that far.
    #[serde(skip)]
    refused: BTreeSet<u64>,
}

impl Sender {
    fn encode(&self) -> Vec<u8> {
        if self.refused.is_empty() { rows::encode(self) } else { rows::encode(&(self, &self.refused)) }
    }

    fn write_row(&self, node: NodeId, rows: &mut dyn Rows) {
        rows.put(rows::key(b'p', &[node.get()]), self.encode());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (sender, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        if rest.is_empty() { Some(sender) } else { Some(Self { refused: postcard::from_bytes(rest).ok()?, ..sender }) }
    }

    /// Notes the outcome of the next write.
    fn advance(&mut self, outcome: Outcome) {
        self.last += 1;
        self.refused.remove(&self.last.saturating_sub(MAX_WRITES as u64));
        if outcome == Outcome::Full {
            self.refused.insert(self.last);
        }
    }
}

/// State of the retained group.
#[derive(Debug, Default)]
pub struct RetainedState {
    /// Group time of the last entry, in milliseconds.
    time: u64,
    /// Retained messages by topic.
    messages: Names<Message>,
    /// Bytes that the messages are charged: body and [`MESSAGE_OVERHEAD`] each.
    bytes: u64,
    /// Group time at which messages expire, in milliseconds, with their topics.
    expiring: BTreeSet<(u64, Name)>,
    /// Last write of each node.
    senders: BTreeMap<NodeId, Sender>,
    /// Nodes of which the current entry has a new write.
    dirty_senders: BTreeSet<NodeId>,
    /// Writes with an exactly-once key that were stored, or refused for good.
    written: Written,
    /// Newest connection of each client that has written to a topic.
    fences: Fences,
    /// Most bytes, for entries without a limit.
    limit: u64,
}

impl RetainedState {
    /// Returns an empty state. `limit`, in bytes, applies only to entries that have none.
    pub fn new(limit: u64) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Applies the log entry at `index` and returns one outcome per write.
    pub fn apply(&mut self, index: u64, entry: Entry, rows: &mut dyn Rows) -> Vec<Outcome> {
        self.time = self.time.max(entry.time);
        rows.put(rows::key(b'm', &[]), rows::encode(&self.time));
        self.expire(if entry.bounds_expiry { EXPIRED_TOPIC_BYTES } else { usize::MAX }, rows);
        if entry.recovered {
            self.written.shrink_to(0);
            self.fences.shrink_to(0, rows);
        }
        if let Some(through) = entry.forget_through {
            self.forget_through(through, rows);
        }
        let limit = entry.limit.unwrap_or(self.limit);
        let apply = |write: Write| {
            let is_read = entry.bounds_expiry || write.once.is_some();
            match self.write(index, write, limit, rows) {
                // The oldest versions, which set neither, cannot read this answer.
                Outcome::Repeated { .. } if !is_read => Outcome::Stored,
                outcome => outcome,
            }
        };
        let outcomes = entry.writes.into_iter().map(apply).collect();
        self.write_dirty(rows);
        outcomes
    }

    /// Writes the rows that several writes of an entry can change.
    fn write_dirty(&mut self, rows: &mut dyn Rows) {
        self.written.write_dirty(rows);
        while let Some(node) = self.dirty_senders.pop_first() {
            self.senders.entry(node).or_default().write_row(node, rows);
        }
    }

    /// Returns whether it remembers a write with an exactly-once key.
    pub fn has_keys(&self) -> bool {
        !self.written.is_empty()
    }

    /// Returns whether an entry with this [`Entry::forget_through`] would forget an exactly-once key or a fence.
    pub fn remembers_through(&self, index: u64) -> bool {
        [self.written.oldest(), self.fences.oldest()].into_iter().flatten().any(|oldest| oldest <= index)
    }

    fn forget_through(&mut self, index: u64, rows: &mut dyn Rows) {
        let is_due = |oldest: Option<u64>| oldest.is_some_and(|oldest| oldest <= index);
        for _ in 0..FORGOTTEN_PER_ENTRY.get() {
            if is_due(self.written.oldest()) {
                self.written.forget_oldest();
            }
            if is_due(self.fences.oldest()) {
                self.fences.forget_oldest(rows);
            }
        }
    }

    fn write(&mut self, index: u64, mut write: Write, limit: u64, rows: &mut dyn Rows) -> Outcome {
        let sender = self.senders.entry(write.node).or_default();
        let epoch = Some(write.epoch);
        if epoch < sender.epoch {
            return Outcome::Stale;
        }
        if epoch > sender.epoch {
            // In all versions the row keeps the former epoch if this write has a gap. No node causes that: it sends a batch
            // only when the one before is committed, so the log has number 1 of an epoch first.
            if self.dirty_senders.remove(&write.node) {
                sender.write_row(write.node, rows);
            }
            *sender = Sender { epoch, ..Sender::default() };
        }
        let (once, token) = (write.once.take(), write.token);
        let is_final = write.refusal == Refusal::Final;
        let repeated = once.as_ref().and_then(|once| self.written.outcome_of(once));
        let repeated = repeated.filter(|outcome| is_final || *outcome != Outcome::Full);
        let known = repeated.or_else(|| token.filter(|token| self.fences.rejects(*token)).map(|_| Outcome::Fenced));
        if write.number <= sender.last {
            let is_refused = sender.refused.contains(&write.number);
            return known.unwrap_or_else(|| if is_refused { Outcome::Full } else { self.stored_before(&write) });
        }
        if write.number > sender.last + 1 {
            return Outcome::Gap { expected: sender.last + 1 };
        }
        let node = write.node;
        let (outcome, once) = match write.topic.parse() {
            Ok(name) => (known.unwrap_or_else(|| self.store(index, name, write, limit, rows)), once),
            Err(_) => (Outcome::Stored, None),
        };
        self.senders.entry(node).or_default().advance(outcome);
        self.dirty_senders.insert(node);
        if let Some(once) = once.filter(|_| outcome == Outcome::Stored || (outcome == Outcome::Full && is_final)) {
            self.written.note(once, index, outcome);
        }
        if let Some(token) = token.filter(|_| outcome == Outcome::Stored) {
            self.fences.raise(token, index, rows);
        }
        outcome
    }

    /// Answers the repetition of a stored write. With the index of the repetition, its live copies would hide a later message.
    fn stored_before(&self, write: &Write) -> Outcome {
        let present = write.topic.parse().ok().and_then(|name| self.messages.get(&name));
        present.map_or(Outcome::Stored, |message| Outcome::Repeated {
            index: message.index.saturating_sub(u64::from(message.body != write.body)),
        })
    }

    fn store(&mut self, index: u64, name: Name, write: Write, limit: u64, rows: &mut dyn Rows) -> Outcome {
        if write.empty {
            self.remove(&name, rows);
            return Outcome::Stored;
        }
        let message = Message { index, qos: write.qos, arrived: self.time, expiry: write.expiry, body: write.body };
        let total = self.bytes + size(&message);
        if total > limit && total - self.messages.get(&name).map_or(0, size) > limit {
            return Outcome::Full;
        }
        rows.put(topic_key(&write.topic), rows::encode(&message));
        self.insert(name, message);
        Outcome::Stored
    }

    fn insert(&mut self, name: Name, message: Message) {
        let name = message.share_topic(name);
        self.bytes += size(&message);
        let expiring = message.expires_at().map(|due| (due, name.clone()));
        if let Some(former) = self.messages.insert(name.clone(), message) {
            self.release(&name, &former);
        }
        // After the release, since both messages can expire at the same time.
        self.expiring.extend(expiring);
    }

    fn remove(&mut self, name: &Name, rows: &mut dyn Rows) {
        let Some(message) = self.messages.remove(name) else { return };
        self.release(name, &message);
        rows.delete(topic_key(name.as_str()));
    }

    /// Forgets the bytes and the expiry of a message that was replaced or removed.
    fn release(&mut self, name: &Name, message: &Message) {
        self.bytes -= size(message);
        if let Some(due) = message.expires_at() {
            self.expiring.remove(&(due, name.clone()));
        }
    }

    /// Removes messages that have expired, so that they make room, until their topics have `topic_bytes`.
    fn expire(&mut self, mut topic_bytes: usize, rows: &mut dyn Rows) {
        for _ in 0..EXPIRED_PER_ENTRY {
            let Some((_, name)) = self.expiring.first().filter(|(due, _)| *due <= self.time).cloned() else { return };
            self.remove(&name, rows);
            topic_bytes = topic_bytes.saturating_sub(name.as_bytes().len());
            if topic_bytes == 0 {
                return;
            }
        }
    }

    /// Restores the state from all rows.
    ///
    /// # Errors
    /// Returns [`Unreadable`] for a row of an unknown kind, and for a key or value that cannot be decoded.
    pub fn restore(limit: u64, stored: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Result<Self, Unreadable> {
        let mut state = Self::new(limit);
        for (key, value) in stored {
            let kind = key.first().copied().unwrap_or_default();
            let unreadable = Unreadable { kind: char::from(kind) };
            match kind {
                b'm' => state.time = rows::decode(kind, &value)?,
                b'p' => {
                    let ([node], sender) = rows::numbers(&key).zip(Sender::decode(&value)).ok_or(unreadable)?;
                    state.senders.insert(NodeId::new(node), sender);
                }
                b'o' => {
                    let name = key.get(1..).and_then(|name| std::str::from_utf8(name).ok()).ok_or(unreadable)?;
                    state.written.insert(name.into(), rows::decode(kind, &value)?);
                }
                b'f' => {
                    let [key] = rows::numbers(&key).ok_or(unreadable)?;
                    state.fences.insert(key, rows::decode(kind, &value)?);
                }
                b't' => {
                    let topic = key.get(1..).and_then(|topic| std::str::from_utf8(topic).ok());
                    let name = topic.and_then(|topic| topic.parse::<Name>().ok()).ok_or(unreadable)?;
                    let message: Message = rows::decode(kind, &value)?;
                    state.insert(name, message);
                }
                _ => return Err(unreadable),
            }
        }
        Ok(state)
    }

    /// Returns the next retained messages whose topic matches the filter, in a fixed order of topics, from the one
    /// behind `after` on: up to 64, or 1 MiB, or those among 256 topics or 64 KiB of topics, which may be none. They were stored up to
    /// the log index `as_of` and have not expired at group time `now` (milliseconds); `expiry` of each is what remains
    /// of it. The second value is `after` for the next slice, or `None` if there are no more.
    pub fn slice(
        &self,
        filter: &Filter,
        after: Option<&Position>,
        as_of: u64,
        now: u64,
    ) -> (Vec<(Name, Message)>, Option<Position>) {
        let (mut found, mut bytes, mut visits, mut topic_bytes, mut last) = (Vec::new(), 0, 0, 0, None);
        self.messages.search(filter, after, |name, message| {
            visits += 1;
            // Each visit also reads the filter.
            topic_bytes += name.as_bytes().len().max(filter.as_bytes().len());
            if let Some(message) = message.filter(|message| message.index <= as_of).and_then(|message| message.at(now))
            {
                bytes += message.body.len();
                found.push((name.clone(), message));
            }
            let has_room = found.len() < SLICE_MESSAGES.get() && bytes < SLICE_BYTES;
            if has_room && visits < SLICE_VISITS.get() && topic_bytes < SLICE_TOPIC_BYTES {
                return ControlFlow::Continue(());
            }
            last = Some(Position::behind(name.as_bytes()));
            ControlFlow::Break(())
        });
        (found, last)
    }

    /// Returns the retained message of a topic as [`slice`](Self::slice) does; `None` if it is not the one with that index.
    pub fn get(&self, topic: &str, index: u64, now: u64) -> Option<Message> {
        self.messages.get(&topic.parse().ok()?).filter(|message| message.index == index)?.at(now)
    }

    /// Returns the log index of the topic's message, expired or not; `None` if it has none.
    pub fn index_of(&self, topic: &str) -> Option<u64> {
        self.messages.get(&topic.parse().ok()?).map(|message| message.index)
    }

    /// Returns the bytes by which a write would raise [`bytes`](Self::bytes); 0 if it would not.
    pub fn growth(&self, write: &Write) -> u64 {
        let present = write.topic.parse().ok().and_then(|name| self.messages.get(&name)).map_or(0, size);
        if write.empty { 0 } else { (write.body.len() as u64 + MESSAGE_OVERHEAD).saturating_sub(present) }
    }

    /// Returns whether messages have expired at group time `now` (milliseconds) that the next entry removes.
    pub fn has_expired(&self, now: u64) -> bool {
        self.expiring.first().is_some_and(|(due, _)| *due <= now)
    }

    /// Returns whether a message has an expiry.
    pub fn can_expire(&self) -> bool {
        !self.expiring.is_empty()
    }

    /// Returns group time of the last entry, in milliseconds.
    pub fn time(&self) -> u64 {
        self.time
    }

    /// Returns the number of retained messages.
    pub fn len(&self) -> usize {
        self.messages.len()
    }

    /// Returns whether there are no retained messages.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns the bytes that the messages are charged.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Message {
    /// Returns the same name as a part of the body, so that a long topic takes no memory beyond its charge.
    fn share_topic(&self, name: Name) -> Name {
        let topic = name.as_bytes();
        let found = (0..=BEFORE_TOPIC).find_map(|at| self.body.get(at..at + topic.len()).filter(|part| *part == topic));
        let shared = found.and_then(|part| MqttStr::from_utf8(self.body.slice_ref(part)).ok());
        shared.and_then(|text| Name::new(text).ok()).unwrap_or(name)
    }

    /// Returns the group time at which it expires, in milliseconds; `None` for a message without expiry.
    fn expires_at(&self) -> Option<u64> {
        self.expiry.map(|expiry| self.arrived.saturating_add(u64::from(expiry) * 1000))
    }

    /// Returns the message with the expiry that is left at group time `now` (milliseconds), in started seconds; `None` if it has
    /// expired.
    fn at(&self, now: u64) -> Option<Self> {
        let left = self.expires_at().map(|due| due.saturating_sub(now).div_ceil(1000));
        let expiry = left.map(|left| u32::try_from(left).unwrap_or(u32::MAX));
        (expiry != Some(0)).then(|| Self { expiry, ..self.clone() })
    }
}

/// Bytes that a message is charged.
fn size(message: &Message) -> u64 {
    message.body.len() as u64 + MESSAGE_OVERHEAD
}

fn topic_key(topic: &str) -> rows::Key {
    rows::key_with_text(b't', &[], topic)
}

#[cfg(test)]
mod tests;
