//! The search for expired messages in the inboxes of offline sessions, and of shares without a connected member. The leader continues
//! it each second.
//!
//! The expiry of a message is in its body, which may be on disk. So only inboxes that are short of room are searched, each
//! turn has a budget, and an inbox is read again only when a message in it is due. A turn looks at the bodies in the cache first, and at the
//! others when their [load](super::loads) is complete.
//!
//! The work of a turn does not grow with the number of sessions. An inbox is [noted](Expiry::note) when it takes a message or loses its
//! client. A sweep through all inboxes, a part in each turn, finds those that need room for another reason.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;

use covey_core::shard::{Inbox, Limits, Operation, QuotaUse, Session, SessionId, ShardState, Share, ShareId, Slot};
use covey_types::{InboxSeq, Knob, OwnerEpoch};

use super::delivery::MAX_WINDOW;
use super::loads::{Load, Loaded};
use super::memory::is_near_backlog_limit;
use super::sent::{Sent, SentMessages};
use super::shares::Shares;

/// Budget of a turn. A message costs 1; reading it from its row costs [`ROW_COST`] and 1 per KiB more.
const BUDGET: usize = 4096;
const ROW_COST: usize = 3;
/// Most inboxes that a turn sweeps, and most that it searches. A look at one takes about 0.3 µs.
const INBOXES_PER_TURN: Knob = Knob::new(512, 4);
/// Subscription identifiers of a slot whose decoding costs 1.
const IDENTIFIERS_PER_COST: usize = 16;
/// Shard time at which a message without expiry is due.
const NEVER: u64 = u64::MAX;

/// The search of one term.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// Progress in the inboxes that needed room at the last look, and their keys in `schedule`.
    passes: BTreeMap<SessionId, (Pass, Place)>,
    /// The same inboxes, in the order in which they are searched.
    schedule: BTreeMap<Place, SessionId>,
    /// The last ticket in `schedule`.
    ticket: u64,
    /// Inboxes that the present sweep has not reached. It ends although new ones keep coming.
    unswept: Range<SessionId>,
    /// True if the shard was short of memory or disk space in the last turn.
    is_short: bool,
    /// Shard time of the last turn. That of the state lags behind it while the shard is idle.
    now: u64,
}

/// Shard time in milliseconds from which an inbox is to be searched, and a ticket that orders those with the same time.
type Place = (u64, u64);

/// One pass through an inbox.
#[derive(Debug, Clone, Copy)]
struct Pass {
    /// Last owner of the session; `None` for a share.
    owner: Option<OwnerEpoch>,
    /// Sequence number from which on messages were not looked at.
    next: InboxSeq,
    /// Shard time in milliseconds at which the first message before `next` expires.
    due: u64,
    /// Sequence number from which on no former leader has sent a QoS 2 message; `None` before the first turn.
    first_unsent: Option<InboxSeq>,
    /// Number of the oldest messages that the last turn has found expired.
    expired_at_head: usize,
}

impl Pass {
    fn new(owner: Option<OwnerEpoch>) -> Self {
        Self { owner, next: InboxSeq::FIRST, due: NEVER, first_unsent: None, expired_at_head: 0 }
    }

    /// Returns whether all messages were looked at.
    fn is_complete(&self, offline: Offline<'_>) -> bool {
        self.next == offline.inbox().0.next()
    }

    /// Returns the shard time from which the search of the inbox has work again.
    fn next_look(&self, offline: Offline<'_>, now: u64) -> u64 {
        if self.is_complete(offline) { self.due.max(now) } else { now }
    }
}

/// A session or a share that receives nothing at present.
#[derive(Clone, Copy)]
enum Offline<'a> {
    Session(&'a Session),
    Share(&'a Share),
}

impl<'a> Offline<'a> {
    /// Returns the session or share with this number, if it is offline.
    fn find(id: SessionId, state: &'a ShardState, shares: &Shares) -> Option<Self> {
        match state.session(id) {
            Some(session) => session.profile.holder.is_none().then_some(Self::Session(session)),
            None => state.share(id).filter(|_| shares.is_offline(id)).map(Self::Share),
        }
    }

    fn inbox(self) -> (&'a Inbox, Limits) {
        match self {
            Self::Session(session) => (&session.inbox, session.profile.limits),
            Self::Share(share) => (&share.inbox, share.limits()),
        }
    }

    fn owner(self) -> Option<OwnerEpoch> {
        match self {
            Self::Session(session) => Some(session.profile.owner),
            Self::Share(_) => None,
        }
    }

    /// Returns whether the inbox is half full, has refused a message or takes memory, disk space or a quota that `is_short`.
    fn needs_room(self, is_short: bool) -> bool {
        let (inbox, limits) = self.inbox();
        let is_half_full = inbox.len() >= limits.messages as usize / 2 || inbox.bytes() >= limits.bytes / 2;
        is_half_full || inbox.has_missed() || (is_short && !inbox.is_empty())
    }
}

/// Returns the operation that removes expired messages from the inbox of a share.
pub(super) fn drop_from_share(share: ShareId, sequences: Vec<InboxSeq>) -> Operation {
    Operation::AcknowledgeShared { share, client: Box::default(), sequences }
}

/// The inputs of one turn of the search, and its remaining budget.
struct Turn<'a> {
    state: &'a ShardState,
    loaded: &'a Loaded,
    sent: &'a SentMessages,
    now: u64,
    budget: usize,
    /// Cost of the large messages of the present inbox that exceeded their part of the budget.
    overdrawn: usize,
    /// Collects the bodies that are not in memory; `None` once they were loaded.
    load: Option<&'a mut Load>,
}

impl Expiry {
    /// Schedules an inbox if it needs room and has messages that were not looked at.
    pub(super) fn note(&mut self, id: SessionId, state: &ShardState, shares: &Shares) {
        let Some(offline) = self.needing_room(id, state, shares) else { return };
        let now = state.time().max(self.now);
        match self.pass_of(id, offline) {
            Some((pass, time)) if time <= now || pass.is_complete(offline) => {}
            Some((pass, _)) => self.put(id, pass, now),
            None => self.put(id, Pass::new(offline.owner()), now),
        }
    }

    /// Returns the pass through an inbox and the time for which it is scheduled; `None` if there is none, or the client has been back since.
    fn pass_of(&self, id: SessionId, offline: Offline<'_>) -> Option<(Pass, u64)> {
        let (pass, (time, _)) = *self.passes.get(&id)?;
        (pass.owner == offline.owner()).then_some((pass, time))
    }

    /// Schedules an inbox for a shard time, behind the others with that time.
    fn put(&mut self, id: SessionId, pass: Pass, time: u64) {
        self.forget(id);
        self.ticket += 1;
        self.passes.insert(id, (pass, (time, self.ticket)));
        self.schedule.insert((time, self.ticket), id);
    }

    fn forget(&mut self, id: SessionId) {
        if let Some((_, place)) = self.passes.remove(&id) {
            self.schedule.remove(&place);
        }
    }

    fn needing_room<'a>(&self, id: SessionId, state: &'a ShardState, shares: &Shares) -> Option<Offline<'a>> {
        let is_short = || self.is_short || state.quota_use(id).is_some_and(QuotaUse::is_near);
        Offline::find(id, state, shares).filter(|offline| offline.needs_room(is_short()))
    }

    /// Notes the next inboxes of the sweep, and forgets those among them that have ended or need no room any more.
    fn sweep(&mut self, state: &ShardState, shares: &Shares) {
        if self.unswept.is_empty() {
            self.unswept = 1..state.newest_inbox() + 1;
        }
        let (Range { start, end }, most) = (self.unswept.clone(), INBOXES_PER_TURN.get());
        let ids = state.inboxes_after(start - 1, most);
        self.unswept.start = ids.get(most - 1).map_or(end, |last| end.min(last + 1));
        let known = self.passes.range(start..self.unswept.start).map(|(id, _)| *id);
        for id in known.filter(|id| self.needing_room(*id, state, shares).is_none()).collect::<Vec<_>>() {
            self.forget(id);
        }
        for id in ids {
            self.note(id, state, shares);
        }
    }

    /// Continues the search at shard time `now` (milliseconds). Returns the operations that remove what it has found, and the load
    /// that it needs to complete the turn. `lacks_space` tells that a volume refuses messages for the shard.
    pub(super) fn search(
        &mut self,
        state: &ShardState,
        sent: &SentMessages,
        shares: &Shares,
        now: u64,
        lacks_space: bool,
    ) -> (Vec<Operation>, Load) {
        let (mut load, loaded) = (Load::default(), Loaded::default());
        let mut turn = Turn { state, loaded: &loaded, sent, now, budget: BUDGET, overdrawn: 0, load: Some(&mut load) };
        (self.now, self.is_short) = (now, lacks_space || is_near_backlog_limit(state));
        self.sweep(state, shares);
        let mut operations = Vec::new();
        let due = self.schedule.range(..=(now, u64::MAX)).map(|(_, id)| *id);
        for id in due.take(INBOXES_PER_TURN.get()).collect::<Vec<_>>() {
            if turn.budget == 0 {
                break;
            }
            let Some(offline) = self.needing_room(id, state, shares) else {
                self.forget(id);
                continue;
            };
            let mut pass = self.pass_of(id, offline).map_or_else(|| Pass::new(offline.owner()), |(pass, _)| pass);
            let decoded = Cell::new(0);
            operations.extend(turn.drop_expired(id, offline, &mut pass, &decoded));
            // Charged afterwards, or an inbox whose first slots take the whole budget would never get beyond them.
            turn.budget = turn.budget.saturating_sub(decoded.get() + std::mem::take(&mut turn.overdrawn));
            self.put(id, pass, pass.next_look(offline, now));
        }
        (operations, load)
    }

    /// Completes a turn with the bodies that were loaded for it, and returns the operations that remove the expired ones.
    pub(super) fn on_loaded(
        &mut self,
        loaded: &Loaded,
        state: &ShardState,
        sent: &SentMessages,
        shares: &Shares,
        now: u64,
    ) -> Vec<Operation> {
        let mut turn = Turn { state, loaded, sent, now, budget: BUDGET, overdrawn: 0, load: None };
        let search = |id: &SessionId| {
            let offline = Offline::find(*id, state, shares)?;
            let (mut pass, _) = self.pass_of(*id, offline)?;
            let operation = turn.drop_expired(*id, offline, &mut pass, &Cell::new(0));
            self.put(*id, pass, pass.next_look(offline, now));
            operation
        };
        loaded.inboxes.iter().filter_map(search).collect()
    }
}

impl Turn<'_> {
    /// Returns the operation that removes what [`search`](Self::search) finds; `None` if it finds nothing.
    fn drop_expired(
        &mut self,
        id: SessionId,
        offline: Offline<'_>,
        pass: &mut Pass,
        decoded: &Cell<usize>,
    ) -> Option<Operation> {
        let sequences = self.search(id, offline, pass, decoded);
        (!sequences.is_empty()).then(|| match offline {
            Offline::Session(session) => {
                Operation::DropExpired { session: id, owner: session.profile.owner, sequences }
            }
            Offline::Share(_) => drop_from_share(id, sequences),
        })
    }

    /// Returns expired messages of one inbox, oldest first. Adds the cost of the slots that it has decoded to `decoded`.
    fn search(&mut self, id: SessionId, offline: Offline<'_>, pass: &mut Pass, decoded: &Cell<usize>) -> Vec<InboxSeq> {
        let ((inbox, _), sent, now) = (offline.inbox(), self.sent, self.now);
        let sent = |sequence: InboxSeq, slot: &Slot| match offline {
            Offline::Session(session) => sent.before(id, session, sequence, slot),
            // No member gets an expired message, also if another one has had it.
            Offline::Share(_) => Sent::No,
        };
        let count = |(_, slot): &(InboxSeq, Slot)| {
            decoded.update(|cost| cost + 1 + slot.identifiers.len() / IDENTIFIERS_PER_COST);
        };
        let slots = |from| inbox.from(from).inspect(count);
        // A former leader has sent no more QoS 2 messages than a window holds.
        let oldest = slots(InboxSeq::FIRST).take(BUDGET);
        let mut held = oldest.filter(|(sequence, slot)| sent(*sequence, slot).may_hold_packet_id(slot));
        let first_unsent = *pass.first_unsent.get_or_insert_with(|| {
            held.nth(usize::from(MAX_WINDOW)).map_or_else(|| inbox.next(), |(sequence, _)| sequence)
        });
        // A delivery that has begun is completed ([MQTT-4.3.3-7]).
        let unsent = |from| {
            slots(from).filter(|(sequence, slot)| {
                let sent = sent(*sequence, slot);
                !slot.received && sent != Sent::Yes && (*sequence >= first_unsent || !sent.may_hold_packet_id(slot))
            })
        };
        let mut expired = Vec::new();
        if pass.due <= now {
            // The oldest messages usually expire first. They do not wait for the end of a long pass.
            let mut oldest = unsent(InboxSeq::FIRST).take_while(|(sequence, _)| *sequence < pass.next).peekable();
            while let Some((sequence, _)) = oldest.next_if(|(_, slot)| self.due(slot).is_some_and(|due| due <= now)) {
                expired.push(sequence);
            }
            if oldest.peek().is_some_and(|(_, slot)| self.state.cached_body(slot.body).is_none()) {
                // The other half is left for the pass.
                self.request(id, oldest.take(1 + 2 * pass.expired_at_head), self.budget / 2);
            }
            pass.expired_at_head = expired.len();
        }
        for (sequence, slot) in unsent(pass.next) {
            let Some(due) = self.due(&slot) else {
                self.request(id, unsent(sequence), self.budget);
                return expired;
            };
            pass.next = sequence.next();
            if due <= now {
                expired.push(sequence);
            } else {
                pass.due = pass.due.min(due);
            }
        }
        // The messages that were passed over stay sent for as long as the session is offline.
        pass.next = inbox.next();
        if pass.due <= now {
            *pass = Pass::new(pass.owner);
        }
        expired
    }

    /// Returns the shard time at which a message expires; `None` if the budget is used up or its body is not in memory.
    fn due(&mut self, slot: &Slot) -> Option<u64> {
        let body = self.loaded.body(slot.body, self.state).ok()?;
        self.budget = self.budget.checked_sub(1)?;
        Some(body.expires_at().unwrap_or(NEVER))
    }

    /// Adds the next messages of an inbox to the load, for this part of the budget.
    fn request(&mut self, id: SessionId, mut slots: impl Iterator<Item = (InboxSeq, Slot)>, part: usize) {
        let Some(load) = self.load.as_mut().filter(|_| part > 0) else { return };
        if load.inboxes.last() != Some(&id) {
            load.inboxes.push(id);
        }
        let rest = self.budget - part;
        while self.budget > rest
            && let Some((_, slot)) = slots.next()
        {
            let row_cost = if load.add(&slot, self.state) { ROW_COST + slot.size as usize / 1024 } else { 0 };
            // A large message must not take the part of the next request of its inbox, which would never get its turn.
            let charged = (1 + row_cost).min(self.budget - rest);
            self.budget -= charged;
            self.overdrawn += 1 + row_cost - charged;
        }
    }
}

#[cfg(test)]
mod tests;
