//! Retained messages for new subscriptions of durable sessions: read slice by slice, and committed in the session's inbox.
//!
//! ```text
//! SUBSCRIBE ─► route confirmed ─► read a slice ─► commit what fits ─► next slice, or the next SUBSCRIBE's pass
//!                                   ▲    └─► nothing fits: parked ─┐
//!                                   └──── the client acknowledges ─┘
//! ```
//!
//! Invariants: a subscription has at most one reading, and a slice is committed before the next one is read. An UNSUBSCRIBE,
//! and a SUBSCRIBE that asks for the messages again, end the reading before they are in the log, and none begins until they are applied.
//! So no slice of an earlier reading comes after them. Retained messages fill at most half of an inbox, so that neither they nor live
//! messages are missed because of them, unless the client takes so long that [`MAX_LIVE_COPIES`] come together.
//!
//! A session has at most [`MAX_BEGUN`] readings, and one while the leader has [`MANY_READS`]; its other filters wait for those.
//! The slices of all sessions share one window.
//! While the memory of all queues or the quota of its user is short, a session gets no more than its client takes: [`allowance`].

mod allowance;
mod changes;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use covey_core::capacity::Shrink as _;
use covey_core::shard::{Operation, Outcome, Publication, Session, SessionId, ShardState};
use covey_types::{InboxSeq, Knob, OwnerEpoch};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::allowance::Allowance;
use self::changes::Changes;
use super::batch::Waiter;
use super::{Leader, Term};
use crate::publish::{Pace, Reading};
use crate::turn::Turn;

/// SUBSCRIBEs that may wait for the messages of one filter. Further ones get no copies of their own.
const MAX_PASSES: u16 = 1000;
/// Most readings of a session that were parked and are in progress again.
const MAX_WOKEN: usize = 16;
/// Topics with live copies above which readings no longer wait for room. The shard notes them until a reading is complete, in a
/// row that it writes with each.
const MAX_LIVE_COPIES: usize = 1000;
/// Most readings of a session. Each takes about a kilobyte and two copies of its filter, which is much more than its subscription is charged.
const MAX_BEGUN: Knob = Knob::new(128, 1);
/// Slices that are being read for all sessions, from which on a session begins a reading only if it has none. In a storm of SUBSCRIBEs the
/// readings then take no more memory than their sessions are charged, and no session waits for another one.
const MANY_READS: Knob = Knob::new(2048, 2);
/// Bytes that a proposed message takes besides those that it is charged in an inbox. The index of the queues takes as many for it.
const MESSAGE_BYTES: usize = 128;

/// What is still to be read for a subscription.
#[derive(Debug, Clone)]
pub(super) struct Rest {
    /// Client id.
    client: Arc<str>,
    /// Owner epoch of the connection.
    owner: OwnerEpoch,
    /// Filter of the subscription. It can have 65,535 bytes, so the tables of its reader share it.
    filter: Arc<str>,
    /// Cancelled when the reading has ended.
    ended: CancellationToken,
    /// The slices that are left.
    reading: Reading,
    /// Counts towards [`MAX_WOKEN`]; `None` unless the reading was parked and is in progress again.
    #[expect(dead_code, reason = "its reader counts the clones")]
    woken: Option<Arc<()>>,
}

/// A slice that was read, and the reading of the rest.
pub(super) type Slice = (Rest, Vec<Publication>, Option<Reading>);

/// Room that messages take in an inbox.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Size {
    messages: usize,
    bytes: u64,
}

impl Size {
    fn plus(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }

    fn minus(self, other: Self) -> Self {
        Self { messages: self.messages.saturating_sub(other.messages), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

/// Readings in progress.
#[derive(Default)]
pub(super) struct Readings {
    /// Connections that await retained messages, by client id.
    readers: HashMap<Box<str>, Reader>,
    /// SUBSCRIBEs and UNSUBSCRIBEs of this term.
    pub(super) changes: Changes,
    /// Slices that are being read; `None` for a reading that has ended.
    reads: FuturesUnordered<BoxFuture<'static, Option<Slice>>>,
    /// Messages in the slices of all sessions that are proposed and have no outcome yet.
    proposed: usize,
    /// Its window counts the slices that are proposed.
    pace: Arc<Pace>,
}

/// A connection that awaits retained messages.
struct Reader {
    owner: OwnerEpoch,
    /// Its subscriptions that await them, by filter.
    wanted: HashMap<Arc<str>, Wanted>,
    /// Filters whose route is confirmed, and whose reading waits for [`MAX_BEGUN`], by their [`Wanted::place`].
    queued: BTreeMap<u64, Arc<str>>,
    /// Readings that wait for room in the inbox, by filter, each with the bytes of its next message.
    parked: BTreeMap<Arc<str>, (Rest, u64)>,
    /// Each subscription whose reading has begun has a clone.
    begun: Arc<()>,
    /// Each reading that was woken has a clone.
    woken: Arc<()>,
    /// Whether there are too many live copies to wait for room. What does not fit is then missed.
    is_hurried: bool,
    /// Slices that are proposed and have no outcome yet.
    proposed: Size,
    /// The retained messages that were committed lie before this sequence number of the inbox.
    committed_before: InboxSeq,
}

#[derive(Default)]
struct Wanted {
    /// SUBSCRIBEs that still lack their copies ([MQTT-3.8.4-4]).
    passes: u16,
    /// Id of the call with the last of them. Its node sends it again on a new link.
    call: u64,
    /// Dropping it ends the reading, and takes it from [`Reader::begun`]; `None` until it begins.
    reading: Option<(DropGuard, Arc<()>)>,
    /// Its key in [`Reader::queued`], from the confirmation of the route until the reading begins.
    place: Option<u64>,
}

impl Reader {
    /// Returns whether the inbox stays within one `part`-th of its limits with `more`. An empty one takes any message.
    fn has_room(&self, session: &Session, more: Size, part: u8) -> bool {
        let (inbox, limits) = (&session.inbox, session.profile.limits);
        let messages = inbox.len() + self.proposed.messages + more.messages;
        let bytes = inbox.bytes() + self.proposed.bytes + more.bytes;
        self.is_hurried
            || messages <= 1
            || (messages <= limits.messages as usize / usize::from(part) && bytes <= limits.bytes / u64::from(part))
    }

    /// Returns the size of the first messages of a slice that fit into the inbox and the allowance.
    fn fitting(&self, session: &Session, slice: &[Publication], allowance: Allowance) -> Size {
        let mut sum = Size::default();
        for message in slice {
            let next = sum.plus(Size { messages: 1, bytes: message.queued_bytes() });
            if !(self.is_hurried || allowance.has_room_after(sum)) || !self.has_room(session, next, 2) {
                break;
            }
            sum = next;
        }
        sum
    }

    /// Returns a parked reading that may go on: the inbox is no more than a quarter full, and its next message fits.
    fn wake(&mut self, session: &Session, allowance: Allowance) -> Option<Rest> {
        let (_, &(_, bytes)) = self.parked.first_key_value()?;
        let has_room = (allowance.has_room_after(Size::default()) || self.is_hurried)
            && self.has_room(session, Size { messages: 1, bytes: 0 }, 4)
            && self.has_room(session, Size { messages: 1, bytes }, 2);
        if !has_room || Arc::strong_count(&self.woken) > MAX_WOKEN {
            return None;
        }
        let (_, (rest, _)) = self.parked.pop_first()?;
        Some(Rest { woken: Some(self.woken.clone()), ..rest })
    }

    /// Queues the reading of a filter, unless it is queued or in progress.
    fn queue(&mut self, filter: &str) {
        let filter = self.wanted.get_key_value(filter).map_or_else(|| filter.into(), |(known, _)| known.clone());
        let wanted = self.wanted.entry(filter.clone()).or_default();
        if wanted.reading.is_none() && wanted.place.is_none() {
            let place = self.queued.last_key_value().map_or(0, |(last, _)| last + 1);
            wanted.place = Some(place);
            self.queued.insert(place, filter);
        }
    }

    /// Begins the next queued reading unless `most` have begun. Returns its filter, its token, and whether a SUBSCRIBE has asked for it.
    fn begin(&mut self, most: usize) -> Option<(Arc<str>, CancellationToken, bool)> {
        if Arc::strong_count(&self.begun) > most {
            return None;
        }
        let (_, filter) = self.queued.pop_first()?;
        let (wanted, ended) = (self.wanted.get_mut(&filter)?, CancellationToken::new());
        (wanted.reading, wanted.place) = (Some((ended.clone().drop_guard(), self.begun.clone())), None);
        Some((filter, ended, wanted.passes > 0))
    }

    /// Ends the reading of a filter, whether it is queued, parked or in progress, and returns what was wanted.
    fn remove(&mut self, filter: &str) -> Option<Wanted> {
        self.parked.remove(filter);
        let wanted = self.wanted.remove(filter)?;
        self.wanted.shrink_closely();
        if let Some(place) = wanted.place {
            self.queued.remove(&place);
        }
        Some(wanted)
    }

    /// Counts a pass as complete. Returns whether another one is wanted.
    fn end_pass(&mut self, filter: &str) -> bool {
        let Some(wanted) = self.wanted.get_mut(filter).filter(|wanted| wanted.passes > 1) else {
            self.remove(filter);
            return false;
        };
        wanted.passes -= 1;
        true
    }
}

impl Readings {
    /// Returns the bytes that the proposed slices will take in the index of the queues.
    pub(super) fn proposed_index_bytes(&self) -> u64 {
        (MESSAGE_BYTES * self.proposed) as u64
    }

    /// Returns a slice that was read; `None` if none is being read. The searches count in the leader's `turn`.
    pub(super) async fn next(&mut self, turn: &mut Turn) -> Option<Slice> {
        while !self.reads.is_empty() {
            if let Some(slice) = turn.poll_all(self.reads.next()).await? {
                return Some(slice);
            }
        }
        None
    }

    /// Begins the next queued reading of a session, as far as [`MAX_BEGUN`] and [`MANY_READS`] allow.
    fn begin(&mut self, session: &Session) -> Option<(Arc<str>, CancellationToken, bool)> {
        let most = if self.reads.len() < MANY_READS.get() { MAX_BEGUN.get() } else { 1 };
        self.readers.get_mut(&session.profile.client).filter(|reader| session.is_held_by(reader.owner))?.begin(most)
    }

    /// Waits for the next slice until the reading ends. A client that subscribes again and again would otherwise leave
    /// ever more searches behind.
    fn read(&mut self, rest: Rest, slice: BoxFuture<'static, (Vec<Publication>, Option<Reading>)>) {
        self.reads.push(Box::pin(async move {
            let (messages, next) = rest.ended.run_until_cancelled(slice).await?;
            Some((rest, messages, next))
        }));
    }

    /// Returns the reader of a connection, which replaces that of an earlier one; `None` if a later one has the session.
    fn reader(&mut self, client: &str, owner: OwnerEpoch) -> Option<&mut Reader> {
        let new = || {
            let (wanted, queued, parked, begun, woken, is_hurried, proposed) = Default::default();
            Reader {
                owner,
                wanted,
                queued,
                parked,
                begun,
                woken,
                is_hurried,
                proposed,
                committed_before: InboxSeq::FIRST,
            }
        };
        let reader = self.readers.entry(client.into()).or_insert_with(new);
        if reader.owner < owner {
            *reader = new();
        }
        (reader.owner == owner).then_some(reader)
    }

    /// Notes a SUBSCRIBE that asks for the messages whether or not it is new. A reading in progress begins again after it.
    pub(super) fn ask(&mut self, client: &str, owner: OwnerEpoch, filter: &str, call: u64) {
        let Some(reader) = self.reader(client, owner) else { return };
        let former = reader.remove(filter).unwrap_or_default();
        let passes = (former.passes + u16::from(call > former.call)).min(MAX_PASSES);
        reader.wanted.insert(filter.into(), Wanted { passes, call: call.max(former.call), reading: None, place: None });
    }

    /// Ends the readings for these filters of a connection.
    pub(super) fn end(&mut self, client: &str, owner: OwnerEpoch, filters: impl IntoIterator<Item: AsRef<str>>) {
        let Some(reader) = self.readers.get_mut(client).filter(|reader| reader.owner == owner) else { return };
        for filter in filters {
            reader.remove(filter.as_ref());
        }
        self.remove_if_idle(client);
    }

    /// Forgets the reader of a client if it wants nothing and has no slice without an outcome.
    fn remove_if_idle(&mut self, client: &str) {
        if self.readers.get(client).is_some_and(|reader| reader.wanted.is_empty() && reader.proposed == Size::default())
        {
            self.remove(client);
        }
    }

    /// Returns whether retained messages are being read or committed for the client. A reading that begins later finds no message
    /// that is older than a live copy which arrives now.
    pub(super) fn is_reading(&self, client: &str) -> bool {
        self.readers
            .get(client)
            .is_some_and(|reader| reader.proposed.messages > 0 || Arc::strong_count(&reader.begun) > 1)
    }

    /// Ends all readings of a connection that has lost its session.
    pub(super) fn close(&mut self, client: &str, owner: OwnerEpoch) {
        self.changes.close(owner);
        if self.readers.get(client).is_some_and(|reader| reader.owner <= owner) {
            self.remove(client);
        }
    }

    fn remove(&mut self, client: &str) {
        self.readers.remove(client);
        self.readers.shrink_if_sparse();
    }
}

impl Leader {
    /// Queues readings for subscriptions whose routes are confirmed, unless the connection has lost the session, and begins the first ones.
    pub(super) fn begin_readings(
        &self,
        term: &mut Term,
        state: &ShardState,
        client: &str,
        owner: OwnerEpoch,
        filters: Vec<Box<str>>,
    ) {
        if filters.is_empty() {
            return;
        }
        let Some((_, session)) = state.session_held_by(client, owner) else { return };
        for filter in filters.into_iter().filter(|filter| session.profile.subscriptions.contains_key(filter)) {
            if !term.readings.changes.is_pending(owner, &filter) {
                let Some(reader) = term.readings.reader(client, owner) else { return };
                reader.queue(&filter);
            }
        }
        self.begin_queued(term, session);
    }

    /// Begins the queued readings of a session that have room.
    fn begin_queued(&self, term: &mut Term, session: &Session) {
        let (profile, mut shared) = (&session.profile, None);
        while let Some((filter, ended, is_asked)) = term.readings.begin(session) {
            let (Some(options), Ok(parsed)) = (profile.subscriptions.get(&*filter), filter.parse()) else {
                term.readings.end(&profile.client, profile.owner, [&filter]);
                continue;
            };
            let names = || [&profile.client, &profile.principal].map(|name| Arc::<str>::from(&**name));
            let ([client, user], pace) = (shared.get_or_insert_with(names).clone(), Some(term.readings.pace.clone()));
            let mut reading = Reading::new(parsed, user, options.no_local.then(|| client.clone()), pace);
            // An earlier connection or leader has got this far. A SUBSCRIBE of this term, applied or not, wants all messages.
            if let Some(last) = session.last_retained(&filter).filter(|_| !is_asked) {
                reading = reading.behind(last);
            }
            self.read_slice(term, Rest { client, owner: profile.owner, filter, ended, reading, woken: None });
        }
    }

    fn read_slice(&self, term: &mut Term, rest: Rest) {
        let slice = self.context.read_retained(rest.reading.clone());
        term.readings.read(rest, slice);
    }

    /// Commits as much of a slice as fits into the inbox of the session. The rest is read again.
    pub(super) fn on_slice_read(&self, term: &mut Term, (mut rest, mut messages, next): Slice) {
        let state = self.replica.state.lock();
        let held = state.session_held_by(&rest.client, rest.owner);
        let Some((id, session)) = held.filter(|_| !rest.ended.is_cancelled()) else { return };
        let Some(allowance) = self.allowance(term, &state, id) else { return };
        let Some(reader) = term.readings.readers.get_mut(&*rest.client) else { return };
        let size = reader.fitting(session, &messages, allowance);
        let mut last = false;
        if size.messages < messages.len() {
            let next_bytes = messages.drain(size.messages..).next().map_or(0, |next| next.queued_bytes());
            let Some(taken) = messages.last() else {
                reader.parked.insert(rest.filter.clone(), (Rest { woken: None, ..rest }, next_bytes));
                return;
            };
            rest.reading = next.unwrap_or(rest.reading).behind(&taken.topic);
        } else if let Some(next) = next {
            rest.reading = next;
        } else if reader.end_pass(&rest.filter) {
            rest.reading = rest.reading.again();
        } else {
            last = true;
        }
        reader.proposed = reader.proposed.plus(size);
        term.readings.proposed += size.messages;
        (0..term.held.note_retained(id, &messages)).for_each(|_| self.context.on_outdated());
        let (client, owner, filter) = ((*rest.client).into(), rest.owner, (*rest.filter).into());
        let operation = Operation::DeliverRetained { client, owner, filter, messages, last };
        let bytes = usize::try_from(size.bytes).unwrap_or_default() + MESSAGE_BYTES * size.messages;
        let charge = term.readings.pace.window.charge(bytes + rest.client.len() + rest.filter.len());
        let waiter = Waiter::Retained(Box::new(rest), size, Arc::new(charge));
        if last && size.messages == 0 {
            // Most filters have no retained messages. If this entry is lost, the next leader looks for them again. It may then
            // send a retained copy of a message that the session has got live.
            term.batch.defer(operation, waiter);
            self.begin_queued(term, session);
        } else {
            term.batch.push(operation, waiter);
        }
    }

    /// Reads the next slice after one was committed.
    pub(super) fn on_slice_committed(&self, term: &mut Term, rest: Rest, size: Size, outcome: &Outcome) {
        term.readings.proposed = term.readings.proposed.saturating_sub(size.messages);
        let reader = term.readings.readers.get_mut(&*rest.client).filter(|reader| reader.owner == rest.owner);
        let Some(Reader { proposed, committed_before, .. }) = reader else { return };
        *proposed = proposed.minus(size);
        let state = self.replica.state.lock();
        if let Some((id, session)) = state.session_of(&rest.client) {
            if size.messages > 0 {
                *committed_before = session.inbox.next();
            }
            self.wake_readings(term, &state, id);
        }
        drop(state);
        match (rest.ended.is_cancelled(), outcome) {
            (false, Outcome::Known(true)) => self.read_slice(term, rest),
            // The subscription is gone, or another connection has taken the session.
            (false, _) => term.readings.end(&rest.client, rest.owner, [&rest.filter]),
            (true, _) => term.readings.remove_if_idle(&rest.client),
        }
    }

    /// Lets parked readings of a session go on, as far as its inbox has room, and begins queued ones.
    pub(super) fn wake_readings(&self, term: &mut Term, state: &ShardState, id: SessionId) {
        let Some(session) = state.session(id) else { return };
        let Some(allowance) = self.allowance(term, state, id) else { return };
        while let Some(reader) = term.readings.readers.get_mut(&session.profile.client)
            && let Some(rest) = reader.wake(session, allowance)
        {
            self.read_slice(term, rest);
        }
        self.begin_queued(term, session);
    }

    /// Looks at all parked and queued readings, once a second: those that were woken may have ended before they could wake the next ones.
    pub(super) fn watch_readings(&self, term: &mut Term, state: &ShardState) {
        let mut sessions = Vec::new();
        let is_waiting = |reader: &Reader| !reader.parked.is_empty() || !reader.queued.is_empty();
        for (client, reader) in term.readings.readers.iter_mut().filter(|(_, reader)| is_waiting(reader)) {
            let Some((id, session)) = state.session_of(client) else { continue };
            reader.is_hurried |= !reader.parked.is_empty() && session.live_copies() > MAX_LIVE_COPIES;
            sessions.push(id);
        }
        for id in sessions {
            self.wake_readings(term, state, id);
        }
    }
}

#[cfg(test)]
mod tests;
