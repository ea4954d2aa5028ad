//! Hands out the messages of one share to its connected members.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use covey_core::capacity::Shrink as _;
use covey_core::shard::{Inbox, Share, ShareId, Slot};
use covey_types::{InboxSeq, OwnerEpoch};

use super::{Handed, Read};
use crate::shard::leader::bodies::Wait;
use crate::shard::leader::flow::{Pool, Unacknowledged};
use crate::shard::leader::loads::Room;
use crate::shard::link::LinkId;
use crate::shard::wire::{Flush, FromShard, HeldMember, Item, SharedDelivery};

/// Bytes of unacknowledged deliveries, per message of the window, from which on a member gets nothing more.
const BYTES_PER_MESSAGE: usize = 32 << 10;
/// Most members behind full links that a share skips in one turn of the leader.
const SKIPPED_PER_TURN: usize = 256;
/// Most members whose room counts for a load. It has no more messages than that.
const COUNTED_MEMBERS: usize = 1024;

/// A connection that takes messages of a share.
#[derive(Debug)]
pub(super) struct Taker {
    /// Link of its node.
    pub(super) link: LinkId,
    /// Owner epoch of the connection.
    pub(super) owner: OwnerEpoch,
    /// Most messages and bytes that it may have unacknowledged.
    window: Room,
    /// Deliveries that count in the window.
    unacknowledged: Unacknowledged,
    /// Its ticket in the turn; `None` if it waits for room.
    ticket: Option<u64>,
}

/// Handing out the messages of one share.
#[derive(Debug, Default)]
pub(super) struct Handout {
    /// Connected members by client id.
    pub(super) takers: HashMap<Arc<str>, Taker>,
    /// Members that may have room, the one that has waited longest first, with their tickets. A ticket that its member does
    /// not have any more is void.
    pub(super) turn: VecDeque<(Arc<str>, u64)>,
    /// True if the last attempt has skipped [`SKIPPED_PER_TURN`] members. One that is reached then gets all that it has room for, since
    /// its next turn is several attempts away.
    is_crowded: bool,
    /// Last ticket that was given.
    last_ticket: u64,
    /// Every message below this number was handed out.
    next: InboxSeq,
    /// Messages from `next` on that a member has, or had, from a former leader.
    reported: BTreeSet<InboxSeq>,
    /// Messages of members that are gone. Each is below `next` or in `reported`.
    pub(super) returned: BTreeSet<InboxSeq>,
    /// A former leader may have handed out messages below this number.
    pub(super) dup_below: InboxSeq,
    /// Reports that are awaited.
    pub(super) awaits: Reports,
}

/// Reports of nodes about the messages that their members have.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reports {
    /// None.
    #[default]
    None,
    /// Of a node whose link has ended. It may be back at once, with members that still work: what they have is not handed
    /// out yet.
    OfNode,
    /// Of all nodes, after a change of leader: nothing is handed out yet.
    OfAll,
}

impl Handout {
    /// Returns the handout of a share that a former leader has served.
    pub(super) fn inherited() -> Self {
        Self { awaits: Reports::OfAll, ..Self::default() }
    }

    pub(super) fn open(&mut self, link: LinkId, pool: &Pool, held: HeldMember, id: ShareId, inbox: &Inbox) {
        let messages = usize::from(held.window.max(1));
        let window = Room { messages, bytes: messages * BYTES_PER_MESSAGE };
        match self.takers.get_mut(&*held.client) {
            Some(known) if known.owner > held.owner => return,
            Some(known) if known.owner == held.owner && known.link == link => {
                known.window = window;
                return self.give_turn(&held.client);
            }
            Some(_) => self.remove(&held.client),
            None => {}
        }
        let unacknowledged = Unacknowledged::new(pool.clone());
        let mut taker = Taker { link, owner: held.owner, window, unacknowledged, ticket: None };
        // Messages of a former share with the same text have other numbers.
        let reported = if held.number == Some(id) { held.unacknowledged } else { BTreeSet::new() };
        for sequence in reported {
            let Some(slot) = inbox.get(sequence) else { continue };
            taker.unacknowledged.inherit(sequence, slot.size as usize);
            self.returned.remove(&sequence);
            if sequence >= self.next {
                self.reported.insert(sequence);
            }
        }
        let client: Arc<str> = held.client.into();
        self.takers.insert(client.clone(), taker);
        self.give_turn(&client);
    }

    /// Removes a member; what it has not acknowledged is handed out again.
    pub(super) fn remove(&mut self, client: &str) {
        let Some(taker) = self.takers.remove(client) else { return };
        self.returned.extend(taker.unacknowledged.sequences());
        self.takers.shrink_closely();
        // Only a member that is removed leaves a void ticket.
        if self.turn.len() > 2 * self.takers.len() {
            let takers = &self.takers;
            self.turn.retain(|(client, ticket)| takers.get(client).is_some_and(|taker| taker.ticket == Some(*ticket)));
        }
        self.turn.shrink_closely();
    }

    pub(super) fn acknowledge(&mut self, client: &str, sequence: InboxSeq) {
        self.returned.remove(&sequence);
        if sequence >= self.next {
            // Until the acknowledgement is applied, the message is still in the inbox.
            self.reported.insert(sequence);
        }
        if let Some(taker) = self.takers.get_mut(client) {
            taker.unacknowledged.remove(sequence);
            self.give_turn(client);
        }
    }

    /// Forgets messages that have expired while no member was connected.
    pub(super) fn forget(&mut self, sequences: &[InboxSeq]) {
        for sequence in sequences {
            self.returned.remove(sequence);
        }
    }

    pub(super) fn on_flushed(&mut self, flush: &Flush) {
        if let Some(taker) = self.takers.get_mut(&*flush.client).filter(|taker| taker.owner == flush.owner) {
            taker.unacknowledged.on_flushed();
            self.give_turn(&flush.client);
        }
    }

    /// Puts a member at the end of the turn, unless it is in it.
    fn give_turn(&mut self, client: &str) {
        let name = self.takers.get_key_value(client).map(|(client, _)| client.clone());
        if let Some(taker) = self.takers.get_mut(client).filter(|taker| taker.ticket.is_none()) {
            self.last_ticket += 1;
            taker.ticket = Some(self.last_ticket);
            self.turn.extend(name.map(|name| (name, self.last_ticket)));
        }
    }

    /// Returns the member whose turn it is. Removes from the turn those without room, and those that have left the share. These keep
    /// their messages until their node closes them.
    pub(super) fn next_with_room(&mut self, share: &Share) -> Option<Arc<str>> {
        while let Some((client, ticket)) = self.turn.front() {
            if let Some(taker) = self.takers.get_mut(client).filter(|taker| taker.ticket == Some(*ticket)) {
                if taker.has_room() && share.members.contains_key(&**client) {
                    return Some(client.clone());
                }
                taker.ticket = None;
            }
            self.turn.pop_front();
        }
        None
    }

    /// Returns the next message that no member has, and whether one may have had it: first what came back.
    fn next_message(&mut self, inbox: &Inbox) -> Option<(InboxSeq, Slot, bool)> {
        while self.awaits == Reports::None
            && let Some(sequence) = self.returned.first().copied()
        {
            match inbox.get(sequence) {
                Some(slot) => return Some((sequence, slot, true)),
                None => self.returned.pop_first(),
            };
        }
        loop {
            let (sequence, slot) = inbox.from(self.next).next()?;
            // These have left the inbox since they were reported.
            while self.reported.first().is_some_and(|first| *first < sequence) {
                self.reported.pop_first();
            }
            if !self.reported.remove(&sequence) {
                return Some((sequence, slot, sequence < self.dup_below));
            }
            self.next = sequence.next();
        }
    }

    /// Notes that a message of [`next_message`](Self::next_message) was handed out or has expired.
    fn taken(&mut self, sequence: InboxSeq) {
        if !self.returned.remove(&sequence) {
            self.next = sequence.next();
        }
    }

    /// Returns skipped members to the front of the turn. Too many go to its end, so that the next attempt reaches the others.
    fn put_back(&mut self, skipped: Vec<(Arc<str>, u64)>) {
        let count = skipped.len();
        self.is_crowded = count >= SKIPPED_PER_TURN;
        self.turn.extend(skipped);
        self.turn.rotate_right(if self.is_crowded { 0 } else { count });
    }

    /// Gives messages to members with room. Returns what the share waits for if a message could not be read for one of them.
    pub(super) fn hand_out(
        &mut self,
        id: ShareId,
        share: &Share,
        handed: &mut Handed,
        read: &impl Read,
    ) -> Option<Wait> {
        // Members behind a link for which a message could not be read.
        let (mut skipped, mut wait) = (Vec::new(), None);
        let mut deliveries: BTreeMap<Arc<str>, (Vec<Item>, bool)> = BTreeMap::new();
        while !handed.is_at_limit(id)
            && skipped.len() < SKIPPED_PER_TURN
            && let Some(client) = self.next_with_room(share)
            && let Some(options) = share.members.get(&*client).map(|member| member.options)
            && let Some(link) = self.takers.get(&client).map(|taker| taker.link)
            && let Some((sequence, slot, dup)) = self.next_message(&share.inbox)
        {
            let texts = if deliveries.contains_key(&client) { 0 } else { share.text().len() + client.len() };
            let found = match read(link, sequence, &slot, dup, texts) {
                Ok(found) => found,
                // All members would miss this body.
                Err(Wait::Load) => {
                    wait = Some(Wait::Load);
                    break;
                }
                // Members behind other links go on.
                Err(Wait::Retry) => {
                    wait = Some(Wait::Retry);
                    skipped.extend(self.turn.pop_front());
                    continue;
                }
            };
            self.taken(sequence);
            let Some(mut item) = found else {
                handed.expired.entry(id).or_default().push(sequence);
                continue;
            };
            item.qos = item.qos.min(options.qos);
            item.retain &= options.retain_as_published;
            item.identifiers = options.identifier.into_iter().collect();
            if let Some(taker) = self.takers.get_mut(&client) {
                // It may have the message from before its link was lost.
                taker.unacknowledged.remove(sequence);
                let (items, needs_flush) = deliveries.entry(client).or_default();
                *needs_flush |= taker.unacknowledged.send(sequence, item.body.as_ref().map_or(0, Bytes::len));
                items.push(item);
            }
            if !self.is_crowded {
                self.turn.rotate_left(1);
            }
        }
        self.put_back(skipped);
        for (client, (items, needs_flush)) in deliveries {
            let Some(&Taker { link, owner, .. }) = self.takers.get(&client) else { continue };
            let (share, client) = (share.text().into(), Box::<str>::from(&*client));
            let flush = needs_flush.then(|| FromShard::Flush(Flush { inbox: id, client: client.clone(), owner }));
            let deliver = FromShard::DeliverShared(SharedDelivery { share, number: id, client, owner, items });
            handed.output.extend([deliver].into_iter().chain(flush).map(|frame| (link, frame)));
        }
        wait
    }

    /// Returns what is left of the windows of the members in the turn that pass a test, after `planned` bytes for others.
    pub(super) fn room(&self, share: &Share, planned: usize, counts: impl Fn(&Taker) -> bool) -> Room {
        let members = self.turn.iter().filter(|(client, _)| share.members.contains_key(&**client));
        let takers = members
            .filter_map(|(client, ticket)| self.takers.get(client).filter(|taker| taker.ticket == Some(*ticket)));
        takers.filter(|taker| taker.has_room() && counts(taker)).take(COUNTED_MEMBERS).fold(
            Room::default(),
            |sum, taker| {
                let room = taker.unacknowledged.room(taker.window, planned + sum.bytes);
                Room { messages: sum.messages + room.messages, bytes: sum.bytes + room.bytes }
            },
        )
    }

    /// Returns the messages that [`next_message`](Self::next_message) would return one after the other.
    pub(super) fn next_slots<'a>(&'a self, inbox: &'a Inbox) -> impl Iterator<Item = Slot> + 'a {
        let returned = self.returned.iter().take_while(|_| self.awaits == Reports::None);
        let others = inbox.from(self.next).filter(|(sequence, _)| !self.reported.contains(sequence));
        returned.filter_map(|sequence| inbox.get(*sequence)).chain(others.map(|(_, slot)| slot))
    }
}

impl Taker {
    fn has_room(&self) -> bool {
        self.unacknowledged.has_room(self.window)
    }
}
