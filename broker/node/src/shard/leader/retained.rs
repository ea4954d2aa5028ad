//! Retained messages for new subscriptions of durable sessions: read slice by slice, and committed in the session's inbox.
//!
//! ```text
//! SUBSCRIBE ─► route confirmed ─► read a slice ─► commit what fits ─► next slice, or the next SUBSCRIBE's pass
//!                                   ▲    └─► nothing fits: parked ─┐
//!                                   └──── the client acknowledges ─┘
//! ```
//!
//! Invariants: a subscription has at most one reading, and a slice is committed before the next one is read. An UNSUBSCRIBE,
//! and a SUBSCRIBE that asks for the messages again, end the reading before they are in the log, so no slice of it comes after
//! them. Retained messages fill at most half of an inbox, so that neither they nor live messages are missed because of them,
//! unless the client takes so long that [`MAX_LIVE_COPIES`] come together.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use covey_core::shard::{Operation, Outcome, Publication, Session, ShardState};
use covey_types::OwnerEpoch;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::batch::Waiter;
use super::{Leader, Term};
use crate::publish::Reading;

/// SUBSCRIBEs that may wait for the messages of one filter. Further ones get no copies of their own.
const MAX_PASSES: u16 = 1000;
/// Most readings of a session that were parked and are in progress again.
const MAX_WOKEN: usize = 16;
/// Topics with live copies above which readings no longer wait for room. The shard notes them until a reading is complete, in a
/// row that it writes with each.
const MAX_LIVE_COPIES: usize = 1000;
/// Bytes of proposed slices of a session from which on its readings wait even then. Thousands of them may have a slice at once.
const MAX_HURRIED_BYTES: u64 = 4 << 20;

/// What is still to be read for a subscription.
#[derive(Debug, Clone)]
pub(super) struct Rest {
    /// Client id.
    client: Box<str>,
    /// Owner epoch of the connection.
    owner: OwnerEpoch,
    /// Filter of the subscription.
    filter: Box<str>,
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

/// Readings in progress.
#[derive(Default)]
pub(super) struct Readings {
    /// Connections that await retained messages, by client id.
    readers: HashMap<Box<str>, Reader>,
    /// Connections that have sent an UNSUBSCRIBE in this term. It may not be applied yet, and a later subscription of the filter
    /// must not inherit the position of the former one.
    pub(super) have_unsubscribed: HashSet<OwnerEpoch>,
    /// Slices that are being read; `None` for a reading that has ended.
    reads: FuturesUnordered<BoxFuture<'static, Option<Slice>>>,
}

/// A connection that awaits retained messages.
struct Reader {
    owner: OwnerEpoch,
    /// Its subscriptions that await them, by filter.
    wanted: HashMap<Box<str>, Wanted>,
    /// Readings that wait for room in the inbox, by filter, each with the bytes of its next message.
    parked: BTreeMap<Box<str>, (Rest, u64)>,
    /// Each subscription whose reading has begun has a clone.
    begun: Arc<()>,
    /// Each reading that was woken has a clone.
    woken: Arc<()>,
    /// Whether there are too many live copies to wait for room. What does not fit is then missed.
    is_hurried: bool,
    /// Slices that are proposed and have no outcome yet.
    proposed: Size,
}

#[derive(Default)]
struct Wanted {
    /// SUBSCRIBEs that still lack their copies ([MQTT-3.8.4-4]).
    passes: u16,
    /// Id of the call with the last of them. Its node sends it again on a new link.
    call: u64,
    /// Dropping it ends the reading, and takes it from [`Reader::begun`]; `None` until the route is confirmed.
    reading: Option<(DropGuard, Arc<()>)>,
}

impl Reader {
    /// Returns whether the inbox stays within one `part`-th of its limits with `more`. An empty one takes any message.
    fn has_room(&self, session: &Session, more: Size, part: u8) -> bool {
        let (inbox, limits) = (&session.inbox, session.profile.limits);
        let messages = inbox.len() + self.proposed.messages + more.messages;
        let bytes = inbox.bytes() + self.proposed.bytes + more.bytes;
        (self.is_hurried && self.proposed.bytes < MAX_HURRIED_BYTES)
            || messages <= 1
            || (messages <= limits.messages as usize / usize::from(part) && bytes <= limits.bytes / u64::from(part))
    }

    /// Returns the size of the first messages of a slice that fit into the inbox.
    fn fitting(&self, session: &Session, slice: &[Publication]) -> Size {
        let sums = slice.iter().scan(Size::default(), |sum, message| {
            *sum = Size { messages: sum.messages + 1, bytes: sum.bytes + message.queued_bytes() };
            Some(*sum)
        });
        sums.take_while(|sum| self.has_room(session, *sum, 2)).last().unwrap_or_default()
    }

    /// Returns a parked reading that may go on: the inbox is no more than a quarter full, and its next message fits.
    fn wake(&mut self, session: &Session) -> Option<Rest> {
        let (_, &(_, bytes)) = self.parked.first_key_value()?;
        let has_room = self.has_room(session, Size { messages: 1, bytes: 0 }, 4)
            && self.has_room(session, Size { messages: 1, bytes }, 2);
        if !has_room || Arc::strong_count(&self.woken) > MAX_WOKEN {
            return None;
        }
        let (_, (rest, _)) = self.parked.pop_first()?;
        Some(Rest { woken: Some(self.woken.clone()), ..rest })
    }

    /// Counts a pass as complete. Returns whether another one is wanted.
    fn end_pass(&mut self, filter: &str) -> bool {
        let Some(wanted) = self.wanted.get_mut(filter).filter(|wanted| wanted.passes > 1) else {
            self.wanted.remove(filter);
            return false;
        };
        wanted.passes -= 1;
        true
    }
}

impl Readings {
    /// Returns a slice that was read; `None` if none is being read.
    pub(super) async fn next(&mut self) -> Option<Slice> {
        while let Some(slice) = self.reads.next().await {
            if slice.is_some() {
                return slice;
            }
        }
        None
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
            let (wanted, parked, begun, woken, is_hurried, proposed) = Default::default();
            Reader { owner, wanted, parked, begun, woken, is_hurried, proposed }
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
        reader.parked.remove(filter);
        let wanted = reader.wanted.entry(filter.into()).or_default();
        let passes = (wanted.passes + u16::from(call > wanted.call)).min(MAX_PASSES);
        *wanted = Wanted { passes, call: call.max(wanted.call), reading: None };
    }

    /// Ends the readings for these filters of a connection.
    pub(super) fn end<'a>(&mut self, client: &str, owner: OwnerEpoch, filters: impl IntoIterator<Item = &'a Box<str>>) {
        let Some(reader) = self.readers.get_mut(client).filter(|reader| reader.owner == owner) else { return };
        for filter in filters {
            reader.wanted.remove(filter);
            reader.parked.remove(filter);
        }
        if reader.wanted.is_empty() && reader.proposed == Size::default() {
            self.readers.remove(client);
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
        self.have_unsubscribed.remove(&owner);
        if self.readers.get(client).is_some_and(|reader| reader.owner <= owner) {
            self.readers.remove(client);
        }
    }
}

impl Leader {
    /// Begins to read for a subscription, unless that is in progress or its connection has lost the session.
    pub(super) fn begin_reading(&self, term: &mut Term, client: Box<str>, owner: OwnerEpoch, filter: Box<str>) {
        let found = self.replica.state.lock().session_of(&client).and_then(|(_, session)| {
            let profile =
                Some(&session.profile).filter(|profile| profile.owner == owner && profile.holder.is_some())?;
            Some((profile.subscriptions.get(&filter)?.no_local, session.last_retained(&filter).map(Box::<str>::from)))
        });
        let (Some((no_local, last)), Ok(parsed)) = (found, filter.parse()) else { return };
        let last = last.filter(|_| !term.readings.have_unsubscribed.contains(&owner));
        let Some(reader) = term.readings.reader(&client, owner) else { return };
        let wanted = reader.wanted.entry(filter.clone()).or_default();
        if wanted.reading.is_some() {
            return;
        }
        let ended = CancellationToken::new();
        wanted.reading = Some((ended.clone().drop_guard(), reader.begun.clone()));
        let mut reading = Reading::new(parsed, &client, no_local);
        // An earlier connection or leader has got this far. A SUBSCRIBE of this term, applied or not, wants all messages.
        if let Some(last) = last.filter(|_| wanted.passes == 0) {
            reading = reading.behind(&last);
        }
        self.read_slice(term, Rest { client, owner, filter, ended, reading, woken: None });
    }

    fn read_slice(&self, term: &mut Term, rest: Rest) {
        let slice = self.context.read_retained(rest.reading.clone());
        term.readings.read(rest, slice);
    }

    /// Commits as much of a slice as fits into the inbox of the session. The rest is read again.
    pub(super) fn on_slice_read(&self, term: &mut Term, (mut rest, mut messages, next): Slice) {
        let Some(reader) = term.readings.readers.get_mut(&rest.client).filter(|_| !rest.ended.is_cancelled()) else {
            return;
        };
        let found =
            self.replica.state.lock().session_of(&rest.client).map(|(id, one)| (id, reader.fitting(one, &messages)));
        let Some((id, size)) = found else { return };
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
        reader.proposed.messages += size.messages;
        reader.proposed.bytes += size.bytes;
        (0..term.held.note_retained(id, rest.owner, &messages)).for_each(|_| self.context.on_outdated());
        let (client, owner, filter) = (rest.client.clone(), rest.owner, rest.filter.clone());
        let operation = Operation::DeliverRetained { client, owner, filter, messages, last };
        term.batch.push(operation, Waiter::Retained(Box::new(rest), size));
    }

    /// Reads the next slice after one was committed.
    pub(super) fn on_slice_committed(&self, term: &mut Term, rest: Rest, size: Size, outcome: &Outcome) {
        let reader = term.readings.readers.get_mut(&rest.client).filter(|reader| reader.owner == rest.owner);
        let Some(Reader { proposed, .. }) = reader else { return };
        proposed.messages = proposed.messages.saturating_sub(size.messages);
        proposed.bytes = proposed.bytes.saturating_sub(size.bytes);
        if let Some((_, session)) = self.replica.state.lock().session_of(&rest.client) {
            self.wake_readings(term, session);
        }
        match (rest.ended.is_cancelled(), outcome) {
            (false, Outcome::Known(true)) => self.read_slice(term, rest),
            // The subscription is gone, or another connection has taken the session.
            (false, _) => term.readings.end(&rest.client, rest.owner, [&rest.filter]),
            (true, _) => term.readings.end(&rest.client, rest.owner, []),
        }
    }

    /// Lets parked readings of a session go on, as far as its inbox has room.
    pub(super) fn wake_readings(&self, term: &mut Term, session: &Session) {
        let client = &session.profile.client;
        while let Some(rest) = term.readings.readers.get_mut(client).and_then(|reader| reader.wake(session)) {
            self.read_slice(term, rest);
        }
    }

    /// Looks at all parked readings, once a second: those that were woken may have ended before they could wake the next ones.
    pub(super) fn watch_readings(&self, term: &mut Term, state: &ShardState) {
        let mut sessions = Vec::new();
        for (client, reader) in term.readings.readers.iter_mut().filter(|(_, reader)| !reader.parked.is_empty()) {
            let Some((_, session)) = state.session_of(client) else { continue };
            reader.is_hurried |= session.live_copies() > MAX_LIVE_COPIES;
            sessions.push(session);
        }
        for session in sessions {
            self.wake_readings(term, session);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use covey_core::shard::{Claim, Entry, Limits};
    use covey_types::{ConnectionId, NodeEpoch, NodeId};
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn readings_that_do_not_wait_for_room_wait_for_their_proposed_slices() {
        let claim = Claim {
            client: "c".into(),
            principal: "p".into(),
            node: NodeId::new(1),
            epoch: NodeEpoch::FIRST,
            connection: ConnectionId::new(1),
            clean_start: false,
            expiry: 60,
            will: None,
            limits: Limits { messages: 10, bytes: 1000, subscriptions: 1 },
        };
        let (mut state, mut readings) = (ShardState::default(), Readings::default());
        state.apply(Entry { time: 0, operations: vec![Operation::Claim(claim)] }, &mut BTreeMap::new());
        let (session, reader) = (state.session_of("c").unwrap().1, readings.reader("c", OwnerEpoch::FIRST).unwrap());
        reader.is_hurried = true;
        let has_room = [MAX_HURRIED_BYTES - 1, MAX_HURRIED_BYTES].map(|bytes| {
            reader.proposed = Size { messages: 64, bytes };
            reader.has_room(session, Size { messages: 1, bytes: 1 }, 2)
        });
        assert_eq!(has_room, [true, false]);
    }

    #[tokio::test]
    async fn a_search_ends_with_its_reading() {
        let (mut readings, owner, filter) = (Readings::default(), OwnerEpoch::FIRST, Box::<str>::from("+/nothing"));
        let ended = CancellationToken::new();
        let reader = readings.reader("c", owner).unwrap();
        let wanted = Wanted { passes: 1, call: 1, reading: Some((ended.clone().drop_guard(), reader.begun.clone())) };
        reader.wanted.insert(filter.clone(), wanted);
        assert!(readings.is_reading("c"));
        let reading = Reading::new(filter.parse().unwrap(), "c", false);
        readings.read(
            Rest { client: "c".into(), owner, filter: filter.clone(), ended, reading, woken: None },
            Box::pin(pending()),
        );
        assert!(readings.next().now_or_never().is_none(), "it goes on");
        readings.end("c", owner, [&filter]);
        assert!(matches!(readings.next().now_or_never(), Some(None)));
        assert!(readings.readers.is_empty());
    }

    #[test]
    fn a_subscribe_that_its_node_repeats_counts_once() {
        let mut readings = Readings::default();
        for call in [7, 8, 7, 8] {
            readings.ask("c", OwnerEpoch::FIRST, "a", call);
        }
        assert_eq!(readings.readers["c"].wanted["a"].passes, 2);
    }
}
