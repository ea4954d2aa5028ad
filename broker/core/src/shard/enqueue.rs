//! Messages into inboxes: deduplicated by sender number and by exactly-once key, and bounded by the limits of the
//! inbox.

use covey_codec::QoS;
use covey_types::OwnerEpoch;
use serde::{Deserialize, Serialize};

use super::bodies::{Body, References};
use super::command::{Enqueue, Outcome, Publication, SenderSeq};
use super::session::{SessionId, Slot, slot_key};
use super::state::{Effect, ShardState};
use crate::rows::{self, Rows};
use crate::subscriptions::{self, Match, Matches};
use crate::topic::Name;

/// Format level from which a shard applies [`Operation::Refuse`](super::Operation::Refuse), and forgets the number of a QoS 2 publish
/// that has matched nothing.
pub const FINAL_REFUSALS: u32 = 9;
/// Bytes that a queued message is charged besides its body and topic.
const SLOT_BYTES: usize = 64;

/// Which sessions and shares get a message outside the log. Sent as its number: the lowest QoS that is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
#[repr(u8)]
pub enum Qos0Receivers {
    /// Those whose matching subscriptions all have QoS 0. The others get the message by an [`Enqueue`].
    SubscribedAtQos0 = 1,
    /// All that match.
    All = 3,
}

impl From<Qos0Receivers> for u8 {
    fn from(receivers: Qos0Receivers) -> Self {
        receivers as Self
    }
}

impl TryFrom<u8> for Qos0Receivers {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        match number {
            1 => Ok(Self::SubscribedAtQos0),
            3 => Ok(Self::All),
            _ => Err("the number stands for no receivers"),
        }
    }
}

impl Publication {
    /// Returns the bytes that an inbox is charged for the message.
    pub fn queued_bytes(&self) -> u64 {
        (self.body.len() + self.topic.len() + SLOT_BYTES) as u64
    }
}

impl ShardState {
    /// Applies [`Operation::Enqueue`](super::command::Operation::Enqueue).
    pub(super) fn enqueue(&mut self, enqueue: Enqueue, rows: &mut dyn Rows) -> Outcome {
        let Enqueue { sender, publication } = enqueue;
        match self.check_number(sender) {
            // The shard does not remember that a message has matched nothing. Reporting it as queued would hide the refusal of
            // another shard.
            Some(Outcome::Enqueued { accepted: 1, .. }) if self.matching(&publication).is_empty() => {
                return Outcome::Enqueued { matched: 0, accepted: 0 };
            }
            Some(answer) => return answer,
            None => {}
        }
        let (matched, accepted) = match &publication.once {
            Some(once) if self.keys.is_refused(once) => (1, 0),
            // The message was counted before, perhaps under another sender. Its true count is not kept.
            Some(once) if self.keys.is_repeated(once, self.header.time) => (1, 1),
            _ => self.offer(publication, rows),
        };
        if matched > 0 && accepted == 0 {
            self.senders.entry(sender.node).or_default().rejected.insert(sender.number);
        }
        Outcome::Enqueued { matched, accepted }
    }

    /// Queues a new message. Returns the number of inboxes that it has matched, and of those that had room.
    fn offer(&mut self, publication: Publication, rows: &mut dyn Rows) -> (u32, u32) {
        let matches = self.matching(&publication);
        self.note_live_copies(&publication, &matches);
        let once = publication.once.clone();
        let matched = u32::try_from(matches.len()).unwrap_or(u32::MAX);
        let accepted = self.store(publication, matches, false, rows);
        if accepted < matched {
            self.effects.push(Effect::Missed(u64::from(matched - accepted)));
        }
        // A repetition counts as queued. If no inbox here has the message, that would hide the refusal of this shard or another.
        if let Some(once) = once.filter(|_| accepted == 0)
            && (matched > 0 || (self.format_level >= FINAL_REFUSALS && !once.is_will()))
        {
            self.keys.forget(&once);
        }
        (matched, accepted)
    }

    /// Checks the sequence number. Returns the outcome for a duplicate, a gap or an ended epoch; `None` if this is the
    /// next message of its sender.
    fn check_number(&mut self, next: SenderSeq) -> Option<Outcome> {
        let epoch = Some(next.epoch);
        let sender = self.senders.entry(next.node).or_default();
        if epoch <= sender.ended || epoch < sender.epoch {
            return Some(Outcome::Stale);
        }
        if epoch > sender.epoch {
            sender.epoch = epoch;
            sender.last = 0;
            sender.rejected.clear();
        }
        self.dirty.senders.insert(next.node);
        sender.rejected = sender.rejected.split_off(&next.floor);
        if next.number <= sender.last {
            let accepted = u32::from(!sender.rejected.contains(&next.number));
            return Some(Outcome::Enqueued { matched: 1, accepted });
        }
        if next.number > sender.last + 1 {
            return Some(Outcome::Gap { expected: sender.last + 1 });
        }
        sender.last = next.number;
        None
    }

    /// Returns the sessions and shares with a match at QoS 1 or 2, each once.
    fn matching(&self, message: &Publication) -> Matches<SessionId> {
        let Ok(name) = Name::borrowed(&message.topic) else { return Matches::new() };
        let mut matches = self.subscribers(&name, message.publisher.as_deref());
        // QoS 0 is not logged: those subscriptions are served by `qos0_matches`.
        matches.retain(|(_, matched)| matched.qos.min(message.qos) > QoS::AtMostOnce);
        matches
    }

    /// Appends the message to every matching inbox that has room; returns the number of those. `is_retained` marks a retained
    /// message for a new subscription.
    fn store(
        &mut self,
        message: Publication,
        matches: Matches<SessionId>,
        is_retained: bool,
        rows: &mut dyn Rows,
    ) -> u32 {
        let identifier_bytes = if self.has_bounded_entries() { size_of::<u32>() } else { 0 };
        let body = self.header.last_body + 1;
        let mut references = References::default();
        for (id, matched) in matches {
            let is_admitted = self.has_room_for_slot(id, matched.identifiers.len(), is_retained)
                && self.has_room_in_quota(id, is_retained);
            let Some((inbox, limits)) = self.inbox_mut(id) else { continue };
            let size = message.queued_bytes() + (identifier_bytes * matched.identifiers.len()) as u64;
            if !is_admitted || !inbox.has_room(limits, size) {
                inbox.counters.missed += 1;
                self.dirty.counters.insert(id);
                continue;
            }
            let slot = Slot {
                body,
                size: u32::try_from(size).unwrap_or(u32::MAX),
                qos: matched.qos.min(message.qos),
                retain: matched.retain_as_published && message.retain,
                received: false,
                identifiers: matched.identifiers,
            };
            references.size = slot.size;
            let (row, index_bytes) = (rows::encode(&slot), slot.summary().index_bytes());
            let sequence = inbox.push(slot);
            self.slot_bytes += index_bytes;
            self.update_queued_bytes(id, |bytes| bytes + u64::from(references.size));
            rows.add(slot_key(id, sequence), row);
            self.dirty.counters.insert(id);
            self.effects.push(Effect::Ready(id));
            references.count += 1;
            references.is_awaited = references.is_awaited || !self.is_offline(id);
        }
        if references.count > 0 {
            self.header.last_body = body;
            let arrived = self.header.time;
            let stored = Body { topic: message.topic, arrived, expiry: message.expiry, data: message.body };
            self.bodies.insert(body, stored, &references, rows);
        }
        references.count
    }

    /// Applies [`Operation::DeliverRetained`](super::command::Operation::DeliverRetained): skips copies that are not newer than a
    /// live copy of the same topic.
    pub(super) fn deliver_retained(
        &mut self,
        client: &str,
        owner: OwnerEpoch,
        filter: &str,
        mut messages: Vec<Publication>,
        last: bool,
        rows: &mut dyn Rows,
    ) -> Outcome {
        let keeps_position = self.has_bounded_entries();
        let Some((id, session)) = self.held(client, owner) else { return Outcome::Stale };
        let Some(options) = session.profile.subscriptions.get(filter).copied() else { return Outcome::Known(false) };
        let Some(awaited) = session.awaiting.get(filter) else { return Outcome::Known(false) };
        let position = messages.last().filter(|_| keeps_position && !last).map(|message| message.topic.clone());
        messages.retain(|message| {
            awaited.live.is_newer(&message.topic, message.retained_index) && !session.awaiting.is_replaced(message)
        });
        if last {
            self.change_awaiting(id, |awaiting| awaiting.remove(filter));
        } else if let Some(topic) = position {
            self.note_position(id, filter, &topic);
        }
        self.dirty.subscriptions.insert((id, filter.into()));
        let mut missed = 0;
        for message in messages {
            // [MQTT-3.3.1-8] of MQTT 3.1.1: a retained message for a new subscription is sent with the retain flag.
            let matched = Match { retain_as_published: true, ..options.into() };
            let message = Publication { retain: true, ..message };
            missed += u64::from(self.store(message, Matches::from_iter([(id, matched)]), true, rows) == 0);
        }
        if missed > 0 {
            self.effects.push(Effect::Missed(missed));
        }
        Outcome::Known(true)
    }

    /// Calls `visit` for each online session, and each share, that gets the message at QoS 0, outside the log. The
    /// arguments of `visit` are the session or share, whether any matching subscription has Retain As Published, and
    /// the subscription identifiers.
    pub fn qos0_matches(
        &self,
        topic: &str,
        publisher: Option<&str>,
        receivers: Qos0Receivers,
        mut visit: impl FnMut(SessionId, bool, &[u32]),
    ) {
        // The leader asks this for each message at QoS 1 and 2.
        if receivers == Qos0Receivers::SubscribedAtQos0 && self.qos0_subscriptions == 0 {
            return;
        }
        let Ok(name) = Name::borrowed(topic) else { return };
        for (id, matched) in self.subscribers(&name, publisher) {
            if !self.is_offline(id) && (receivers == Qos0Receivers::All || matched.qos == QoS::AtMostOnce) {
                visit(id, matched.retain_as_published, &matched.identifiers);
            }
        }
    }

    /// Returns the sessions and shares with a matching subscription. `publisher` is the client id for No Local.
    fn subscribers(&self, name: &Name<&str>, publisher: Option<&str>) -> Matches<SessionId> {
        let mut matches = subscriptions::matching(&self.tree, name, |id| self.is_of(id, publisher));
        matches.retain(|(id, _)| !self.discarded_subscriptions.contains_key(id));
        matches
    }

    /// Returns whether the session has no holder; `false` for a share.
    fn is_offline(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|session| session.profile.holder.is_none())
    }

    /// Returns whether the session is that of the client; `false` without a client.
    fn is_of(&self, id: SessionId, client: Option<&str>) -> bool {
        client.is_some() && self.sessions.get(&id).map(|session| &*session.profile.client) == client
    }
}
