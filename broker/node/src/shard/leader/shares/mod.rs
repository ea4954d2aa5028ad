//! Messages of shared subscriptions on their way to members: each to one connected member with room, in turn.
//!
//! Which member has a message is known here and on the member's node, and is not committed. When a new leader begins, the
//! nodes report what their members have. It waits [`REPORT_TIME`] for that before it hands out messages that the former
//! leader may have handed out; those get DUP.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_core::capacity::Shrink as _;
use covey_core::shard::{Inbox, Options, ShardState, Share, ShareId, Slot};
use covey_types::{InboxSeq, OwnerEpoch};
use tokio::time::Instant;
use tracing::info;

use super::delivery::Output;
use crate::shard::link::LinkId;
use crate::shard::wire::{FromShard, HeldMember, Item, SharedDelivery};

/// Time that a new leader leaves the nodes for their reports. They find it within a tenth of that.
const REPORT_TIME: Duration = Duration::from_millis(500);
/// Bytes of unacknowledged deliveries, per message of the window, from which on a member gets nothing more.
const BYTES_PER_MESSAGE: usize = 32 << 10;
/// Most expired messages of a share that are read in one turn of the leader, and removed by one operation.
const EXPIRED_PER_TURN: usize = 1000;

/// A connection that takes messages of a share.
#[derive(Debug)]
struct Taker {
    /// Link of its node.
    link: LinkId,
    /// Owner epoch of the connection.
    owner: OwnerEpoch,
    /// Most messages that it may have unacknowledged.
    window: usize,
    /// Bytes of each unacknowledged message, by sequence number.
    unacknowledged: BTreeMap<InboxSeq, usize>,
    /// Sum of the bytes in `unacknowledged`.
    bytes: usize,
    /// Its ticket in the turn; `None` if it waits for room.
    ticket: Option<u64>,
}

/// A connection that wants messages of a share. Its report is not kept: it would be out of date by the time of a `Join`.
#[derive(Debug, Clone, Copy)]
struct Opened {
    link: LinkId,
    owner: OwnerEpoch,
    window: u16,
}

/// Handing out the messages of one share.
#[derive(Debug, Default)]
struct Handout {
    /// Connected members by client id.
    takers: HashMap<Arc<str>, Taker>,
    /// Members that may have room, the one that has waited longest first, with their tickets. A ticket that its member does
    /// not have any more is void.
    turn: VecDeque<(Arc<str>, u64)>,
    /// Last ticket that was given.
    last_ticket: u64,
    /// Every message below this number was handed out.
    next: InboxSeq,
    /// Messages from `next` on that a member has, or had, from a former leader.
    reported: BTreeSet<InboxSeq>,
    /// Messages below `next` that come from members that are gone.
    returned: BTreeSet<InboxSeq>,
    /// A former leader may have handed out messages below this number.
    dup_below: InboxSeq,
    /// Reports that are awaited.
    awaits: Reports,
}

/// Reports of nodes about the messages that their members have.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reports {
    /// None.
    #[default]
    None,
    /// Of a node whose link has ended. It may be back at once, with members that still work: what they have is not handed
    /// out yet.
    OfNode,
    /// Of all nodes, after a change of leader: nothing is handed out yet.
    OfAll,
}

/// Handing out the messages of all shares, in one term.
#[derive(Debug, Default)]
pub(super) struct Shares {
    handouts: HashMap<ShareId, Handout>,
    /// Shares with new messages or new room.
    due: BTreeSet<ShareId>,
    /// Shares that have reached [`EXPIRED_PER_TURN`] or could not read a message, and wait for [`resume`](Self::resume).
    postponed: BTreeSet<ShareId>,
    /// Number from which the due shares are served: that of the first one that got nothing from a full link. So all get its room in turn.
    first: ShareId,
    /// The latest connection that was opened, member or not, by share and client id. A `Leave` and a `Join` of a former connection
    /// may still be on their way. An entry ends with its connection or its link.
    opened: HashMap<Box<str>, HashMap<Box<str>, Opened>>,
    /// When the awaited reports are complete; `None` if none are awaited, or the leader does not serve yet.
    reports_end: Option<Instant>,
}

/// What handing out leads to.
#[derive(Debug, Default)]
pub(super) struct Handed {
    /// Deliveries.
    pub(super) output: Vec<Output>,
    /// Messages that have expired and are to be removed.
    pub(super) expired: BTreeMap<ShareId, Vec<InboxSeq>>,
}

impl Handed {
    /// Returns whether the share has reached [`EXPIRED_PER_TURN`].
    fn is_at_limit(&self, id: ShareId) -> bool {
        self.expired.get(&id).is_some_and(|expired| expired.len() >= EXPIRED_PER_TURN)
    }
}

/// Returns the delivery for a slot over a link, with the DUP flag that is given; `None` if the message has expired, an error if it
/// cannot be read at present.
pub(super) trait Read: Fn(LinkId, InboxSeq, &Slot, bool) -> Result<Option<Item>, ()> {}

impl<F: Fn(LinkId, InboxSeq, &Slot, bool) -> Result<Option<Item>, ()>> Read for F {}

impl Shares {
    /// Begins a term with the shares that former leaders have served.
    pub(super) fn new(state: &ShardState) -> Self {
        let inherited = |(id, _)| (id, Handout { awaits: Reports::OfAll, ..Handout::default() });
        Self { handouts: state.shares().map(inherited).collect(), ..Self::default() }
    }

    /// Begins to wait for the reports: the nodes are served from now on.
    pub(super) fn await_reports(&mut self) {
        self.reports_end = Some(Instant::now() + REPORT_TIME);
    }

    /// Returns when [`end_reports`](Self::end_reports) is to be called; `None` for never.
    pub(super) fn reports_end(&self) -> Option<Instant> {
        self.reports_end
    }

    /// Hands out from now on what no node has reported.
    pub(super) fn end_reports(&mut self, state: &ShardState) {
        self.reports_end = None;
        for (id, handout) in self.handouts.iter_mut().filter(|(_, handout)| handout.awaits != Reports::None) {
            if handout.awaits == Reports::OfAll {
                handout.dup_below = state.share(*id).map_or(InboxSeq::FIRST, |share| share.inbox.next());
            }
            handout.awaits = Reports::None;
            self.due.insert(*id);
        }
    }

    /// Notes that the inbox with that number has changed, if it is one of a share.
    pub(super) fn touch(&mut self, id: ShareId) {
        if self.handouts.contains_key(&id) {
            self.due.insert(id);
        }
    }

    /// Lets a connection take messages, or changes its window. Does nothing if a later connection of the client is known.
    /// If the client is no member, the connection waits for [`on_join`](Self::on_join).
    pub(super) fn open(&mut self, link: LinkId, held: HeldMember, state: &ShardState) {
        let clients = self.opened.entry(held.share.clone()).or_default();
        if clients.get(&held.client).is_none_or(|known| known.owner <= held.owner) {
            clients.insert(held.client.clone(), Opened { link, owner: held.owner, window: held.window });
        }
        self.add_taker(link, held, state);
    }

    /// Lets the open connection of a client take messages of a share that it has joined.
    pub(super) fn on_join(&mut self, share: &str, client: &str, state: &ShardState) {
        let opened = self.opened.get(share).and_then(|clients| clients.get(client));
        let Some(&Opened { link, owner, window }) = opened else { return };
        let (share, client) = (share.into(), client.into());
        let held = HeldMember { share, client, owner, window, number: None, unacknowledged: BTreeSet::new() };
        self.add_taker(link, held, state);
    }

    fn add_taker(&mut self, link: LinkId, held: HeldMember, state: &ShardState) {
        let joined = state.share_of(&held.share).filter(|(_, share)| share.members.contains_key(&held.client));
        let Some((id, share)) = joined else {
            info!(client_id = %held.client, filter = %held.share, "the session is no member of its shared subscription");
            return;
        };
        self.handouts.entry(id).or_default().open(link, held, id, &share.inbox);
        self.due.insert(id);
    }

    /// Removes a connection from `opened`.
    fn forget(&mut self, share: &str, client: &str, owner: OwnerEpoch) {
        let Some(clients) = self.opened.get_mut(share) else { return };
        if clients.get(client).is_some_and(|opened| opened.owner == owner) {
            clients.remove(client);
            clients.shrink_if_sparse();
        }
        if clients.is_empty() {
            self.opened.remove(share);
            self.opened.shrink_if_sparse();
        }
    }

    /// Ends a connection's part in a share.
    pub(super) fn close(&mut self, share: &str, client: &str, owner: OwnerEpoch, state: &ShardState) {
        self.forget(share, client, owner);
        let Some((id, _)) = state.share_of(share) else { return };
        let Some(handout) = self.handouts.get_mut(&id) else { return };
        if handout.takers.get(client).is_some_and(|taker| taker.owner == owner) {
            handout.remove(client);
            self.due.insert(id);
        }
    }

    /// Ends the part of all connections behind a link that has ended. Their messages go to others after [`REPORT_TIME`],
    /// unless the node is back by then and reports them.
    pub(super) fn drop_link(&mut self, link: LinkId) {
        self.opened.retain(|_, clients| {
            clients.retain(|_, opened| opened.link != link);
            !clients.is_empty()
        });
        for handout in self.handouts.values_mut() {
            let gone = handout.takers.iter().filter(|(_, taker)| taker.link == link);
            let gone: Vec<Arc<str>> = gone.map(|(client, _)| client.clone()).collect();
            if !gone.is_empty() {
                for client in &gone {
                    handout.remove(client);
                }
                handout.awaits = handout.awaits.max(Reports::OfNode);
                self.reports_end = Some(Instant::now() + REPORT_TIME);
            }
        }
    }

    /// Notes that a member has acknowledged messages. Their removal from the inbox need not be committed.
    pub(super) fn acknowledge(&mut self, id: ShareId, client: &str, sequences: &[InboxSeq]) {
        if let Some(handout) = self.handouts.get_mut(&id) {
            for sequence in sequences {
                handout.acknowledge(client, *sequence);
            }
            self.due.insert(id);
        }
    }

    /// Returns whether a connection of the client takes messages of the share.
    pub(super) fn is_connected(&self, id: ShareId, client: &str) -> bool {
        self.handouts.get(&id).is_some_and(|handout| handout.takers.contains_key(client))
    }

    /// Returns the member that gets the next QoS 0 message, with its link, owner epoch and options. `None` if none is
    /// connected.
    pub(super) fn next_taker(&mut self, id: ShareId, share: &Share) -> Option<(LinkId, Arc<str>, OwnerEpoch, Options)> {
        let handout = self.handouts.get_mut(&id)?;
        let client = match handout.next_with_room(share) {
            Some(client) => {
                handout.turn.rotate_left(1);
                client
            }
            None => handout.takers.keys().find(|client| share.members.contains_key(&***client))?.clone(),
        };
        let taker = handout.takers.get(&client)?;
        Some((taker.link, client.clone(), taker.owner, share.members.get(&*client)?.options))
    }

    /// Returns whether [`hand_out`](Self::hand_out) has something to do.
    pub(super) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns whether shares wait for [`resume`](Self::resume).
    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Lets [`hand_out`](Self::hand_out) continue with the shares that it has postponed.
    pub(super) fn resume(&mut self) {
        self.due.append(&mut self.postponed);
    }

    /// Gives messages to members until there are no more messages or no more room. A share with many expired messages is
    /// postponed. `read` returns the delivery for a slot, as [`item`](super::delivery::item) does.
    pub(super) fn hand_out(&mut self, state: &ShardState, read: impl Read) -> Handed {
        let (mut handed, mut lower, mut next_first) = (Handed::default(), std::mem::take(&mut self.due), None);
        for id in lower.split_off(&self.first).into_iter().chain(lower) {
            let Some(share) = state.share(id) else {
                self.handouts.remove(&id);
                self.handouts.shrink_if_sparse();
                continue;
            };
            let handout = self.handouts.get_mut(&id).filter(|handout| handout.awaits < Reports::OfAll);
            let deliveries = handed.output.len();
            let is_unread = handout.is_some_and(|handout| handout.hand_out(id, share, &mut handed, &read));
            if is_unread || handed.is_at_limit(id) {
                self.postponed.insert(id);
            }
            if is_unread && next_first.is_none() {
                next_first = Some(if handed.output.len() > deliveries { id + 1 } else { id });
            }
        }
        self.first = next_first.unwrap_or(self.first);
        handed
    }
}

impl Handout {
    fn open(&mut self, link: LinkId, held: HeldMember, id: ShareId, inbox: &Inbox) {
        let window = usize::from(held.window.max(1));
        match self.takers.get_mut(&*held.client) {
            Some(known) if known.owner > held.owner => return,
            Some(known) if known.owner == held.owner && known.link == link => {
                known.window = window;
                return self.give_turn(&held.client);
            }
            Some(_) => self.remove(&held.client),
            None => {}
        }
        let unacknowledged = BTreeMap::new();
        let mut taker = Taker { link, owner: held.owner, window, unacknowledged, bytes: 0, ticket: None };
        // Messages of a former share with the same text have other numbers.
        let reported = if held.number == Some(id) { held.unacknowledged } else { BTreeSet::new() };
        for sequence in reported {
            let Some(slot) = inbox.get(sequence) else { continue };
            let size = slot.size as usize;
            taker.unacknowledged.insert(sequence, size);
            taker.bytes += size;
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
    fn remove(&mut self, client: &str) {
        let Some(taker) = self.takers.remove(client) else { return };
        for sequence in taker.unacknowledged.into_keys() {
            if sequence < self.next {
                self.returned.insert(sequence);
            } else {
                self.reported.remove(&sequence);
            }
        }
    }

    fn acknowledge(&mut self, client: &str, sequence: InboxSeq) {
        self.returned.remove(&sequence);
        if sequence >= self.next {
            // Until the acknowledgement is applied, the message is still in the inbox.
            self.reported.insert(sequence);
        }
        if let Some(taker) = self.takers.get_mut(client) {
            taker.bytes -= taker.unacknowledged.remove(&sequence).unwrap_or_default();
            self.give_turn(client);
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
        // Members that come and go leave void tickets.
        if self.turn.len() > 2 * self.takers.len() + 16 {
            let takers = &self.takers;
            self.turn.retain(|(client, ticket)| takers.get(client).is_some_and(|taker| taker.ticket == Some(*ticket)));
        }
    }

    /// Returns the member whose turn it is. Removes from the turn those without room, and those that have left the share. These keep
    /// their messages until their node closes them.
    fn next_with_room(&mut self, share: &Share) -> Option<Arc<str>> {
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

    /// Gives messages to members with room. Returns `true` if a message could not be read for one of them.
    fn hand_out(&mut self, id: ShareId, share: &Share, handed: &mut Handed, read: &impl Read) -> bool {
        // Members behind a link for which a message could not be read, and those links.
        let (mut skipped, mut failed) = (Vec::new(), Vec::new());
        let mut deliveries: BTreeMap<Arc<str>, Vec<Item>> = BTreeMap::new();
        while !handed.is_at_limit(id)
            && let Some(client) = self.next_with_room(share)
            && let Some(options) = share.members.get(&*client).map(|member| member.options)
            && let Some(link) = self.takers.get(&client).map(|taker| taker.link)
            && let Some((sequence, slot, dup)) = self.next_message(&share.inbox)
        {
            // The link has no room, or the body's row is not readable yet. Members behind other links go on.
            let found = if failed.contains(&link) { Err(()) } else { read(link, sequence, &slot, dup) };
            let Ok(found) = found else {
                skipped.extend(self.turn.pop_front());
                failed.extend((!failed.contains(&link)).then_some(link));
                continue;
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
                let size = item.body.as_ref().map_or(0, Bytes::len);
                // It may have the message from before its link was lost.
                taker.bytes -= taker.unacknowledged.insert(sequence, size).unwrap_or_default();
                taker.bytes += size;
            }
            self.turn.rotate_left(1);
            deliveries.entry(client).or_default().push(item);
        }
        for entry in skipped.into_iter().rev() {
            self.turn.push_front(entry);
        }
        for (client, items) in deliveries {
            let Some(taker) = self.takers.get(&client) else { continue };
            let (share, client) = (share.text().into(), Box::from(&*client));
            let delivery = SharedDelivery { share, number: id, client, owner: taker.owner, items };
            handed.output.push((taker.link, FromShard::DeliverShared(delivery)));
        }
        !failed.is_empty()
    }
}

impl Taker {
    fn has_room(&self) -> bool {
        self.unacknowledged.len() < self.window && self.bytes < self.window * BYTES_PER_MESSAGE
    }
}

#[cfg(test)]
mod tests;
