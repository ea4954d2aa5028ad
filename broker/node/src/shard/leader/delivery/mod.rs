//! Deliveries from the leader of a shard to the holders of its sessions: from the head of the inbox, within a window,
//! continued by acknowledgements. Nothing here is committed; a new leader sends the same messages under the same
//! sequence numbers.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use covey_core::capacity::Shrink as _;
use covey_core::shard::{ENTRY_WORK, Session, SessionId, ShardState};
use covey_mqtt::budget::Budget;
use covey_types::{InboxSeq, Knob, OwnerEpoch};

use super::bodies::{Wait, item};
use super::flow::{Pool, Unacknowledged};
use super::loads::{Load, Loaded, Room, Unloaded, has_room_for_load};
use super::sent::{Sent, SentMessages, awaits_pubrec};
use crate::session::PACKET_IDS;
use crate::shard::link::LinkId;
use crate::shard::wire::{Flush, FromShard, HeldSession, Item};
use crate::window::window;

/// Most unacknowledged deliveries of one session.
pub(super) const MAX_WINDOW: u16 = 128;
/// Bytes of unacknowledged deliveries of one session from which on nothing more is sent.
const MAX_UNACKNOWLEDGED_BYTES: Knob = Knob::new(1 << 20, 256);
/// Budget for expired messages between two calls of [`Deliveries::resume`] or [`Deliveries::on_loaded`]. A message costs 1, and 1 more per 4 KiB. They take no
/// room in a window, so without it a client that returns would have its whole inbox read in one turn, under the lock of the state.
const EXPIRED_BUDGET: Knob<u64> = Knob::new(1024, 2);

/// A session whose holder receives deliveries over a link.
#[derive(Debug)]
struct Outgoing {
    /// Link of the holder's node.
    link: LinkId,
    /// Client id.
    client: Box<str>,
    /// Owner epoch of the holder.
    owner: OwnerEpoch,
    /// Most unacknowledged deliveries, 1 to [`MAX_WINDOW`], and their bytes; 0 once the connection has ended.
    window: Room,
    /// Sequence number from which the next delivery is taken.
    next: InboxSeq,
    /// Sequence number behind the last message that was sent before these deliveries began, to another connection or over another link.
    earlier_end: InboxSeq,
    /// Sequence number behind the last message for which a PUBREL has to be resent.
    pubrel_end: InboxSeq,
    /// Deliveries that count in the window.
    unacknowledged: Unacknowledged,
    /// QoS 2 messages that were delivered as if a former leader or link had sent them. At most [`MAX_WINDOW`] can have begun.
    inherited: u16,
    /// QoS 2 messages before `next` whose PUBREC or removal may not be committed, oldest first.
    unreceived: Vec<InboxSeq>,
    /// Window of its link.
    read_window: Budget,
    /// True while the session is in `postponed`.
    is_postponed: bool,
}

impl Outgoing {
    /// Returns the window for the next delivery. A PUBREL must not wait for the Receive Maximum ([MQTT-3.3.4-10]), so the connection
    /// gets the publishes before it at once, and holds them back itself.
    fn next_window(&self) -> Room {
        if self.next < self.pubrel_end { Room { messages: MAX_WINDOW.into(), ..self.window } } else { self.window }
    }

    /// Returns whether the window has room for a delivery of this message.
    fn has_room(&self, sequence: InboxSeq, session: &Session) -> bool {
        // Packet ids repeat after `PACKET_IDS` sequence numbers. A new leader would send the head again under its id.
        self.unacknowledged.has_room(self.next_window()) && sequence.since(session.inbox.head()) < PACKET_IDS.get()
    }

    /// Notes that it waits for another attempt. Returns `false` if it did so before.
    fn postpone(&mut self) -> bool {
        !std::mem::replace(&mut self.is_postponed, true)
    }

    /// Returns the frame of these deliveries, and the flush that has to follow them.
    fn frames(&self, inbox: SessionId, items: Vec<Item>, needs_flush: bool) -> Vec<Output> {
        let Self { link, ref client, owner, .. } = *self;
        let mut frames = vec![(link, FromShard::Deliver { client: client.clone(), owner, items })];
        frames.extend(needs_flush.then(|| (link, FromShard::Flush(Flush { inbox, client: client.clone(), owner }))));
        frames
    }

    /// Returns whether the next QoS 2 message may be sent. A new leader completes only the first [`MAX_WINDOW`] of the inbox that have
    /// no PUBREC, and expired or withheld ones count there until their removal is committed.
    fn may_begin_qos2(&mut self, session: &Session) -> bool {
        if self.unreceived.len() >= usize::from(MAX_WINDOW) {
            self.forget_received(session);
        }
        self.unreceived.len() < usize::from(MAX_WINDOW)
    }

    /// Removes from `unreceived` the messages whose PUBREC or removal is committed, until [`MAX_WINDOW`] others are found.
    fn forget_received(&mut self, session: &Session) {
        let (most, mut found) = (usize::from(MAX_WINDOW), 0);
        self.unreceived.retain(|sequence| {
            let stays = found >= most || session.inbox.get(*sequence).is_some_and(|slot| awaits_pubrec(&slot));
            found += usize::from(stays);
            stays
        });
        self.unreceived.shrink_to(2 * self.unreceived.len().max(most));
    }
}

/// Deliveries of all sessions in one term.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// Sessions with an attached holder.
    sessions: HashMap<SessionId, Outgoing>,
    /// By link: counts the messages that the link has not taken. Without it a node that
    /// attaches would have a megabyte read for each of its sessions at once.
    read_windows: HashMap<LinkId, Budget>,
    /// Sessions that wait for another attempt, in the order in which they began to.
    postponed: VecDeque<SessionId>,
    /// Sessions that wait for a load.
    unloaded: Unloaded,
    /// What was sent to the sessions, over all their connections.
    sent: SentMessages,
    /// Sequence numbers to be committed as acknowledged or expired, by client id and owner epoch.
    acknowledged: HashMap<(Box<str>, OwnerEpoch), Vec<InboxSeq>>,
    /// Shard time in milliseconds, for message expiry.
    now: u64,
    /// Messages that were found expired since [`take_expired`](Self::take_expired).
    expired: u64,
    /// Used part of [`EXPIRED_BUDGET`].
    expired_cost: u64,
}

/// A frame for a link.
pub(super) type Output = (LinkId, FromShard);

impl Deliveries {
    /// Begins a term.
    pub(super) fn new(state: &ShardState) -> Self {
        Self { sent: SentMessages::new(state), ..Self::default() }
    }

    /// Returns what was sent in this term.
    pub(super) fn sent(&self) -> &SentMessages {
        &self.sent
    }

    /// Forgets what was sent to sessions that have ended.
    pub(super) fn forget_ended(&mut self, state: &ShardState) {
        self.sent.forget_ended(state);
    }

    /// Sets shard time, in milliseconds.
    pub(super) fn advance(&mut self, now: u64) {
        self.now = now;
    }

    /// Starts deliveries to a holder. The returned frames are its first deliveries, or `Lost` if it no longer holds
    /// the session.
    pub(super) fn open(&mut self, link: LinkId, pool: &Pool, held: HeldSession, state: &ShardState) -> Vec<Output> {
        let Some((id, session)) = state.session_held_by(&held.client, held.owner) else {
            return vec![(link, FromShard::Lost { client: held.client, owner: held.owner })];
        };
        let known = self.sessions.get(&id).is_some_and(|known| known.link == link && known.owner == held.owner);
        // The messages of a transient session do not pass through its shard.
        if !known && session.profile.durable {
            self.sessions.insert(
                id,
                Outgoing {
                    link,
                    client: held.client,
                    owner: held.owner,
                    window: Room {
                        messages: held.window.clamp(1, MAX_WINDOW).into(),
                        bytes: MAX_UNACKNOWLEDGED_BYTES.get(),
                    },
                    next: session.inbox.head(),
                    earlier_end: self.sent.end(id),
                    pubrel_end: pubrel_end(session),
                    unacknowledged: Unacknowledged::new(pool.clone()),
                    inherited: 0,
                    unreceived: Vec::new(),
                    read_window: self.read_windows.entry(link).or_insert_with(window).clone(),
                    is_postponed: false,
                },
            );
        }
        self.pump(id, state)
    }

    /// Stops deliveries to this owner and to older ones. Their acknowledgements that are not committed are dropped.
    pub(super) fn close(&mut self, id: SessionId, client: &str, owner: OwnerEpoch) {
        if self.sessions.get(&id).is_some_and(|outgoing| outgoing.owner <= owner) {
            self.sessions.remove(&id);
            self.sessions.shrink_if_sparse();
        }
        self.acknowledged.remove(&(client.into(), owner));
    }

    /// Sends nothing more to an owner whose connection has ended, before that is committed: it would count as sent.
    pub(super) fn stop(&mut self, client: &str, owner: OwnerEpoch, state: &ShardState) {
        if let Some((_, outgoing)) = self.of_owner(client, owner, state) {
            outgoing.window = Room::default();
        }
    }

    /// Stops the deliveries to an owner, and no longer counts those from `first` on as sent: its connection has ended before it could send
    /// them (docs/adr/0086-unsent-deliveries.md).
    pub(super) fn take_back(&mut self, client: &str, owner: OwnerEpoch, first: InboxSeq, state: &ShardState) {
        let Some((id, outgoing)) = self.of_owner(client, owner, state) else { return };
        outgoing.window = Room::default();
        let first = first.max(outgoing.earlier_end);
        self.sent.take_back(id, first);
    }

    /// Returns the session of a client and its deliveries, if those go to this owner.
    fn of_owner(&mut self, client: &str, owner: OwnerEpoch, state: &ShardState) -> Option<(SessionId, &mut Outgoing)> {
        let (id, _) = state.session_of(client)?;
        Some((id, self.sessions.get_mut(&id).filter(|outgoing| outgoing.owner == owner)?))
    }

    /// Stops all deliveries over a link that has ended.
    pub(super) fn drop_link(&mut self, link: LinkId) {
        self.sessions.retain(|_, outgoing| outgoing.link != link);
        self.sessions.shrink_if_sparse();
        self.read_windows.remove(&link);
    }

    /// Returns whether sessions wait for [`resume`](Self::resume).
    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Returns deliveries of the sessions that were postponed, as far as that is possible now. Renews [`EXPIRED_BUDGET`].
    pub(super) fn resume(&mut self, state: &ShardState) -> Vec<Output> {
        self.expired_cost = 0;
        let mut output = Vec::new();
        for id in std::mem::take(&mut self.postponed) {
            let Some(outgoing) = self.sessions.get_mut(&id) else { continue };
            if outgoing.is_postponed && outgoing.read_window.is_exceeded() {
                self.postponed.push_back(id);
            } else {
                outgoing.is_postponed = false;
                output.extend(self.pump(id, state));
            }
        }
        output
    }

    /// Returns whether sessions wait for [`select`](Self::select).
    pub(super) fn has_unloaded(&self) -> bool {
        !self.unloaded.is_empty()
    }

    /// Returns a load for the next sessions that wait. Those whose link has no room for it are postponed.
    pub(super) fn select(&mut self, state: &ShardState) -> Load {
        self.unloaded.select(state, |id, planned| {
            let (outgoing, session) = (self.sessions.get_mut(&id)?, state.session(id)?);
            if !has_room_for_load(&outgoing.read_window) {
                self.postponed.extend(outgoing.postpone().then_some(id));
                return None;
            }
            let room = outgoing.unacknowledged.room(outgoing.next_window(), planned);
            Some((session.inbox.from(outgoing.next).map(|(_, slot)| slot), room))
        })
    }

    /// Returns deliveries of the sessions that have waited for a load. Renews [`EXPIRED_BUDGET`].
    pub(super) fn on_loaded(&mut self, loaded: &Loaded, state: &ShardState) -> Vec<Output> {
        self.expired_cost = 0;
        let mut output = Vec::new();
        for id in &loaded.inboxes {
            self.unloaded.remove(*id);
            output.extend(self.pump_with(loaded, *id, state));
        }
        output
    }

    /// Takes in acknowledgements and returns the deliveries for which there is room now.
    pub(super) fn acknowledge(
        &mut self,
        client: Box<str>,
        owner: OwnerEpoch,
        sequences: Vec<InboxSeq>,
        state: &ShardState,
    ) -> Vec<Output> {
        let id = state.session_of(&client).map(|(id, _)| id);
        if let Some(outgoing) = id.and_then(|id| self.sessions.get_mut(&id)).filter(|known| known.owner == owner) {
            for sequence in &sequences {
                outgoing.unacknowledged.remove(*sequence);
            }
        }
        self.acknowledged.entry((client, owner)).or_default().extend(sequences);
        id.map(|id| self.pump(id, state)).unwrap_or_default()
    }

    /// Takes in the answer to a flush, if it is that of a session, and returns the deliveries for which there is room now.
    pub(super) fn on_flushed(&mut self, flush: &Flush, state: &ShardState) -> Vec<Output> {
        if let Some(outgoing) = self.sessions.get_mut(&flush.inbox).filter(|known| known.owner == flush.owner) {
            outgoing.unacknowledged.on_flushed();
        }
        self.pump(flush.inbox, state)
    }

    /// Returns whether acknowledgements wait to be committed.
    pub(super) fn has_acknowledged(&self) -> bool {
        !self.acknowledged.is_empty()
    }

    /// Takes the acknowledgements to commit: client id, owner epoch, and inclusive ranges of sequence numbers.
    pub(super) fn take_acknowledged(
        &mut self,
    ) -> impl Iterator<Item = (Box<str>, OwnerEpoch, Vec<(InboxSeq, InboxSeq)>)> + use<> {
        std::mem::take(&mut self.acknowledged).into_iter().flat_map(|((client, owner), mut sequences)| {
            sequences.sort_unstable();
            // A client that drains a backlog acknowledges more at a time than an entry should remove.
            sequences.chunks(ENTRY_WORK).map(|part| (client.clone(), owner, ranges(part))).collect::<Vec<_>>()
        })
    }

    /// Returns the number of messages that have expired since the last call.
    pub(super) fn take_expired(&mut self) -> u64 {
        std::mem::take(&mut self.expired)
    }

    /// Returns the link and the owner epoch to which deliveries of the session go; `None` if no holder is attached.
    pub(super) fn link_of(&self, id: SessionId) -> Option<(LinkId, OwnerEpoch)> {
        self.sessions.get(&id).map(|outgoing| (outgoing.link, outgoing.owner))
    }

    /// Returns whether no message of the inbox below `end` is still to be sent to the holder.
    pub(super) fn has_sent(&self, id: SessionId, session: &Session, end: InboxSeq) -> bool {
        // Messages also leave the inbox unsent, if a former connection has acknowledged them or they have expired.
        let first_unsent = self.sessions.get(&id).and_then(|outgoing| session.inbox.from(outgoing.next).next());
        first_unsent.is_none_or(|(sequence, _)| sequence >= end)
    }

    /// Returns the deliveries that the window allows now, as far as their bodies are in the cache.
    pub(super) fn pump(&mut self, id: SessionId, state: &ShardState) -> Vec<Output> {
        self.pump_with(&Loaded::default(), id, state)
    }

    fn pump_with(&mut self, loaded: &Loaded, id: SessionId, state: &ShardState) -> Vec<Output> {
        let (Some(outgoing), Some(session)) = (self.sessions.get_mut(&id), state.session(id)) else {
            return Vec::new();
        };
        // The effect that closes it may still be on its way. What is queued after the end never counts as sent.
        if !session.is_held_by(outgoing.owner) {
            return Vec::new();
        }
        // Only messages that have expired make it this long.
        if outgoing.unreceived.len() > usize::from(MAX_WINDOW) {
            outgoing.forget_received(session);
        }
        let (mut items, mut expired, mut wait, mut needs_flush) = (Vec::new(), Vec::new(), None, false);
        for (sequence, slot) in session.inbox.from(outgoing.next) {
            if wait.is_some() || !outgoing.has_room(sequence, session) {
                break;
            }
            let sent = self.sent.before(id, session, sequence, &slot);
            let is_inherited =
                sent != Sent::Yes && outgoing.inherited < MAX_WINDOW && self.sent.may_have_begun(id, sequence, &slot);
            let assumed = if is_inherited { Sent::Yes } else { sent };
            match item(sequence, &slot, assumed, self.now, state, loaded, &outgoing.read_window) {
                Ok(Some(_)) if awaits_pubrec(&slot) && !outgoing.may_begin_qos2(session) => break,
                Ok(Some(item)) => {
                    outgoing.inherited += u16::from(is_inherited);
                    let size = item.body.as_ref().map_or(0, Bytes::len) + size_of_val(slot.identifiers.as_slice());
                    needs_flush |= outgoing.unacknowledged.send(sequence, size);
                    items.push(Item { dup: sent != Sent::No, ..item });
                }
                // The message expired.
                Ok(None) => {
                    expired.push(sequence);
                    self.expired_cost += 1 + u64::from(slot.size) / 4096;
                    wait = (self.expired_cost >= EXPIRED_BUDGET.get()).then_some(Wait::Retry);
                }
                Err(reason) => {
                    wait = Some(reason);
                    break;
                }
            }
            outgoing.next = sequence.next();
            outgoing.unreceived.extend(awaits_pubrec(&slot).then_some(sequence));
        }
        match wait {
            Some(Wait::Load) => self.unloaded.push(id, expired.len()),
            Some(Wait::Retry) => self.postponed.extend(outgoing.postpone().then_some(id)),
            None => {}
        }
        self.expired += expired.len() as u64;
        if !expired.is_empty() {
            self.acknowledged.entry((outgoing.client.clone(), outgoing.owner)).or_default().extend(expired);
        }
        if items.is_empty() {
            return Vec::new();
        }
        self.sent.note(id, outgoing.next, state);
        outgoing.frames(id, items, needs_flush)
    }
}

/// Returns the sequence number behind the last message of a full window whose PUBREC is committed.
fn pubrel_end(session: &Session) -> InboxSeq {
    let (head, sent_end) = (session.inbox.head(), session.profile.dup_below);
    let window = session.inbox.from(head).take(MAX_WINDOW.into()).take_while(|(sequence, _)| *sequence < sent_end);
    window.filter(|(_, slot)| slot.received).last().map_or(head, |(sequence, _)| sequence.next())
}

/// Merges sorted numbers into inclusive ranges.
fn ranges(sorted: &[InboxSeq]) -> Vec<(InboxSeq, InboxSeq)> {
    let mut ranges: Vec<(InboxSeq, InboxSeq)> = Vec::new();
    for number in sorted {
        match ranges.last_mut() {
            Some((_, high)) if *number <= high.next() => *high = *number,
            _ => ranges.push((*number, *number)),
        }
    }
    ranges
}

#[cfg(test)]
mod tests;
