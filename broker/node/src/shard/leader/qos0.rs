//! QoS 0 messages for the sessions and shares of a shard. They enter no log, and so they overtake the inbox, where the retained
//! messages of a new subscription wait (docs/adr/0034-retained-order.md).
//!
//! Invariants: the live copy of a retained message is held while retained messages are on their way to the session, and all later
//! QoS 0 messages of that session are held behind it. A live copy that would follow a newer retained message is dropped, also if
//! a former leader has read that message, or if it was read for a former connection.
//! At a limit of bytes or time the held ones are sent. They may then overtake retained messages, or exceed what their link takes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::mem::take;
use std::time::Duration;

use covey_core::capacity::Shrink as _;
use covey_core::shard::{Publication, Qos0Receivers, Session, SessionId, ShardState};
use covey_mqtt::budget::{Budget, Charge};
use covey_mqtt::session::age;
use covey_types::{InboxSeq, Knob, OwnerEpoch};
use futures::future::{BoxFuture, FutureExt as _};
use tokio::time::{Instant, timeout};

use super::{Leader, Term, send};
use crate::membership::FormatLevel;
use crate::shard::link::LinkId;
use crate::shard::wire::{FromShard, Qos0Receiver, Qos0ToMany};
use crate::window::{forward_qos0, frames_for};

/// Bytes of the held messages of one session from which on no further one is held. They are released at once, so they must fit into the
/// 1,000 messages and the 1 MiB that a connection takes, even with two more packets of the default size.
const MAX_HELD_BYTES: usize = 192 << 10;
/// The same for all sessions of a shard. It is no knob, because the order of messages ends here.
const MAX_ALL_HELD_BYTES: usize = 8 << 20;
/// Most sessions with held messages. The leader looks at each of them every few milliseconds.
const MAX_HELD_SESSIONS: usize = 1024;
/// Longest time that a message is held. It exceeds the time after which a leader gives up on an entry of ordinary size.
const MAX_HELD_TIME: Duration = Duration::from_secs(15);
/// Receivers from which a frame is full. One with a long client id or many subscription identifiers counts as several.
const RECEIVERS_PER_FRAME: Knob = Knob::new(4096, 2);

/// A message that is delivered at QoS 0.
pub(super) struct Qos0<'a> {
    pub(super) topic: &'a str,
    pub(super) publisher: Option<&'a str>,
    pub(super) retain: bool,
    /// `None` without the retain flag, and from a node of an earlier version.
    pub(super) retained_index: Option<u64>,
    pub(super) receivers: Qos0Receivers,
    pub(super) expiry: Option<u32>,
    pub(super) body: &'a [u8],
}

/// A connection that gets a message at QoS 0.
#[derive(Clone)]
struct Receiver {
    link: LinkId,
    /// `None` for a member of a share, which gets no retained messages.
    session: Option<SessionId>,
    client: Box<str>,
    owner: OwnerEpoch,
    retain_as_published: bool,
    identifiers: Vec<u32>,
}

impl Receiver {
    /// Returns what it is charged in a window, in [plain frames](frames_for).
    fn frames(&self) -> usize {
        frames_for(self.client.len() + size_of_val(self.identifiers.as_slice()))
    }

    /// Moves its texts into a frame. `retain` is the flag of the message.
    fn take_for_frame(&mut self, retain: bool) -> Qos0Receiver {
        let (client, identifiers) = (take(&mut self.client), take(&mut self.identifiers));
        Qos0Receiver { client, owner: self.owner, retain: retain && self.retain_as_published, identifiers }
    }
}

/// Returns how many of the first receivers share a frame.
fn receivers_of_one_frame(receivers: &[Receiver]) -> usize {
    let mut frames = 0;
    let fills = |receiver: &Receiver| {
        frames += receiver.frames();
        frames >= RECEIVERS_PER_FRAME.get()
    };
    receivers.iter().position(fills).map_or(receivers.len(), |last| last + 1)
}

/// Order of QoS 0 messages and retained messages in one term.
pub(super) struct HeldCopies {
    /// Sessions with held messages.
    sessions: HashMap<SessionId, Held>,
    /// By session: the highest retained index of a retained message that was proposed for any of its connections.
    newest_retained: HashMap<SessionId, u64>,
    /// Highest retained index that any session may have from a former leader. The log does not record it.
    inherited: u64,
    /// Resolves to that index. Live copies are held until it has.
    inheriting: Option<BoxFuture<'static, u64>>,
    /// Counts the held messages of all sessions.
    window: Budget,
}

/// The held messages of one session.
struct Held {
    /// Owner epoch of the connection for which the last one was held.
    owner: OwnerEpoch,
    /// Oldest first.
    copies: VecDeque<HeldCopy>,
    /// Counts their bytes.
    window: Budget,
}

struct HeldCopy {
    receiver: Receiver,
    topic: Box<str>,
    retain: bool,
    retained_index: Option<u64>,
    expiry: Option<u32>,
    body: Box<[u8]>,
    /// Sequence number up to which the inbox has to be sent first; `None` while retained messages are being read.
    behind: Option<InboxSeq>,
    since: Instant,
    /// In the windows of the session and of the shard.
    _charges: [Charge; 2],
}

impl HeldCopies {
    /// `retained_index` resolves to a read index of the retained group; `None` if the shard has no sessions.
    pub(super) fn new(retained_index: Option<BoxFuture<'static, u64>>) -> Self {
        // A node that cannot reach the retained group must not delay the copies of other nodes for its whole term.
        let inheriting =
            retained_index.map(|index| timeout(MAX_HELD_TIME, index).map(Result::unwrap_or_default).boxed());
        let (sessions, newest_retained, inherited) = Default::default();
        Self { sessions, newest_retained, inherited, inheriting, window: Budget::new(MAX_ALL_HELD_BYTES) }
    }

    /// Resolves once, to the argument of [`Leader::on_inherited`], and from then on to `None`. Cancel safe.
    pub(super) async fn inherit(&mut self) -> Option<u64> {
        let index = self.inheriting.as_mut()?.await;
        self.inheriting = None;
        Some(index)
    }

    /// Returns whether no message waits for [`Leader::release_copies`].
    pub(super) fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Notes retained messages that are proposed for a session, and drops the held copies that they replace. Returns their number.
    pub(super) fn note_retained(&mut self, id: SessionId, messages: &[Publication]) -> usize {
        let Some(newest) = messages.iter().filter_map(|message| message.retained_index).max() else { return 0 };
        let known = self.newest_retained.entry(id).or_default();
        *known = newest.max(*known);
        let Some(held) = self.sessions.get_mut(&id) else { return 0 };
        let indexes: BTreeMap<_, _> = messages.iter().map(|message| (&message.topic, message.retained_index)).collect();
        let before = held.copies.len();
        held.copies
            .retain(|copy| copy.retained_index.is_none() || indexes.get(&copy.topic) <= Some(&copy.retained_index));
        before - held.copies.len()
    }

    /// Drops the held messages of a connection that has ended or lost its session.
    pub(super) fn close(&mut self, id: SessionId, owner: OwnerEpoch) {
        if self.sessions.get(&id).is_some_and(|held| held.owner <= owner) {
            self.sessions.remove(&id);
        }
    }

    /// Forgets the sessions that have ended, once they are most of those that it knows. Frees the memory of past holds.
    pub(super) fn forget_ended(&mut self, state: &ShardState) {
        self.sessions.shrink_if_sparse();
        if self.newest_retained.len() > 2 * state.session_count() {
            self.newest_retained.retain(|id, _| state.session(*id).is_some());
            self.newest_retained.shrink_if_sparse();
        }
    }

    /// Returns whether the session may have got a retained message, of any topic, that is newer than this retained index.
    fn has_retained_after(&self, id: SessionId, index: u64) -> bool {
        index < self.inherited || self.newest_retained.get(&id).is_some_and(|newest| index < *newest)
    }

    fn has_room(&self, id: SessionId) -> bool {
        let has_place = self.sessions.len() < MAX_HELD_SESSIONS;
        !self.window.is_exceeded() && self.sessions.get(&id).map_or(has_place, |held| !held.window.is_exceeded())
    }

    fn hold(&mut self, id: SessionId, receiver: Receiver, message: &Qos0<'_>, behind: Option<InboxSeq>) {
        let new = || Held { owner: receiver.owner, copies: VecDeque::new(), window: Budget::new(MAX_HELD_BYTES) };
        let held = self.sessions.entry(id).or_insert_with(new);
        // The end of the former connection may not be handled yet.
        held.owner = receiver.owner;
        let &Qos0 { topic, retain, retained_index, expiry, body, .. } = message;
        let names = topic.len() + receiver.client.len() + size_of_val(receiver.identifiers.as_slice());
        let bytes = size_of::<HeldCopy>() + names + body.len();
        held.copies.push_back(HeldCopy {
            receiver,
            topic: topic.into(),
            retain,
            retained_index,
            expiry,
            body: body.into(),
            behind,
            since: Instant::now(),
            _charges: [held.window.charge(bytes), self.window.charge(bytes)],
        });
    }
}

impl Held {
    /// Takes the messages that may be sent now.
    fn release(&mut self, term: &Term, id: SessionId, session: &Session) -> Vec<HeldCopy> {
        if self.copies.front().is_some_and(|copy| copy.behind.is_none())
            && let Some(end) = end_of_retained(term, id, session)
        {
            for copy in &mut self.copies {
                copy.behind.get_or_insert(end);
            }
        }
        let waits = |copy: &HeldCopy| {
            !copy.behind.is_some_and(|end| term.deliveries.has_sent(id, session, end))
                && copy.since.elapsed() < MAX_HELD_TIME
        };
        let count = self.copies.iter().position(waits).unwrap_or(self.copies.len());
        self.take_oldest(count)
    }

    fn take_oldest(&mut self, count: usize) -> Vec<HeldCopy> {
        let taken = self.copies.drain(..count).collect();
        // No budget counts empty places, and one message is enough to keep the queue.
        if self.copies.capacity() > 4 * self.copies.len() {
            self.copies.shrink_to(2 * self.copies.len());
        }
        taken
    }
}

impl Leader {
    /// Delivers a message to sessions that match at QoS 0, and to one member of each share that does, from the applied
    /// state.
    pub(super) fn on_qos0(&self, term: &mut Term, message: &Qos0<'_>) {
        let mut receivers = self.qos0_receivers(term, message);
        if message.retain || !term.held.is_empty() {
            receivers.retain(|receiver| self.may_send_now(term, receiver, message));
        }
        receivers.sort_by_key(|receiver| receiver.link);
        for of_link in receivers.chunk_by_mut(|one, other| one.link == other.link) {
            self.send_qos0(term, of_link, message.retain, message.expiry, message.body);
        }
    }

    /// Sends a message to receivers on one link, if that has room.
    fn send_qos0(
        &self,
        term: &mut Term,
        mut receivers: &mut [Receiver],
        retain: bool,
        expiry: Option<u32>,
        body: &[u8],
    ) {
        let Some((&link, state)) = receivers.first().and_then(|receiver| term.links.get_key_value(&receiver.link))
        else {
            return receivers.iter().for_each(|_| self.context.on_unreachable());
        };
        let Ok(body) = forward_qos0(&state.qos0_window, body, receivers.iter().map(Receiver::frames).sum()) else {
            return receivers.iter().for_each(|_| self.context.on_overrun());
        };
        let may_share = receivers.len() > 1 && self.format_level.is_at_least(FormatLevel::QOS0_TO_MANY);
        while !receivers.is_empty() {
            let part = receivers.split_off_mut(..receivers_of_one_frame(receivers)).unwrap_or_default();
            let receivers = part.iter_mut().map(|receiver| receiver.take_for_frame(retain)).collect();
            let message = Qos0ToMany { receivers, expiry, body: body.clone() };
            if may_share {
                send(term, link, FromShard::Qos0ToMany(message));
            } else {
                message.into_frames().for_each(|frame| send(term, link, frame));
            }
        }
    }

    fn qos0_receivers(&self, term: &mut Term, message: &Qos0<'_>) -> Vec<Receiver> {
        let (state, mut receivers) = (self.replica.state.lock(), Vec::new());
        let visit = |id, retain_as_published, identifiers: &[u32]| {
            if let Some(share) = state.share(id) {
                let Some((link, client, owner, options)) = term.shares.next_taker(id, share) else { return };
                let (client, identifiers) = (Box::from(&*client), options.identifier.into_iter().collect());
                let retain_as_published = options.retain_as_published;
                receivers.push(Receiver { link, session: None, client, owner, retain_as_published, identifiers });
            } else if let (Some((link, owner)), Some(session)) = (term.deliveries.link_of(id), state.session(id)) {
                let (client, identifiers) = (session.profile.client.clone(), identifiers.to_vec());
                receivers.push(Receiver { link, session: Some(id), client, owner, retain_as_published, identifiers });
            } else if let Some(holder) = state.session(id).and_then(|session| session.profile.holder)
                // With a link, the connection is just being opened.
                && !term.links.values().any(|link| link.node == Some((holder.node, holder.epoch)))
            {
                self.context.on_unreachable();
            }
        };
        state.qos0_matches(message.topic, message.publisher, message.receivers, visit);
        receivers
    }

    /// Returns `false` if the message is held for this receiver, or dropped.
    fn may_send_now(&self, term: &mut Term, receiver: &Receiver, message: &Qos0<'_>) -> bool {
        let Some(id) = receiver.session else { return true };
        let late = message.retained_index.filter(|index| term.held.has_retained_after(id, *index));
        if late.is_some_and(|index| self.drops_as_replaced(message.topic, index, message.body)) {
            return false;
        }
        let is_behind_others = term.held.sessions.contains_key(&id);
        if !message.retain && !is_behind_others {
            return true;
        }
        if !term.held.has_room(id) {
            let held = term.held.sessions.remove(&id);
            self.send_held(term, held.into_iter().flat_map(|held| held.copies));
            return true;
        }
        let state = self.replica.state.lock();
        let Some(session) = state.session(id) else { return true };
        let behind = end_of_retained(term, id, session);
        if !is_behind_others && behind.is_some_and(|end| term.deliveries.has_sent(id, session, end)) {
            return true;
        }
        term.held.hold(id, receiver.clone(), message, behind);
        false
    }

    /// Notes the highest retained index that former leaders may have read, and drops the held copies that were replaced up to it.
    pub(super) fn on_inherited(&self, term: &mut Term, inherited: u64) {
        term.held.inherited = inherited;
        for held in term.held.sessions.values_mut() {
            held.copies.retain(|copy| {
                let late = copy.retained_index.filter(|index| *index < inherited);
                !late.is_some_and(|index| self.drops_as_replaced(&copy.topic, index, &copy.body))
            });
        }
    }

    /// Returns whether a later write has replaced the message of a late live copy. If so, it counts the copy as dropped.
    fn drops_as_replaced(&self, topic: &str, index: u64, body: &[u8]) -> bool {
        let is_replaced = self.context.is_replaced(topic, index, body);
        if is_replaced {
            self.context.on_outdated();
        }
        is_replaced
    }

    /// Sends the held messages whose retained messages are sent.
    pub(super) fn release_copies(&self, term: &mut Term) {
        let (mut sessions, mut released) = (take(&mut term.held.sessions), Vec::new());
        {
            let state = self.replica.state.lock();
            sessions.retain(|id, held| {
                let Some(session) = state.session(*id) else { return false };
                released.extend(held.release(term, *id, session));
                !held.copies.is_empty()
            });
        }
        term.held.sessions = sessions;
        self.send_held(term, released);
    }

    /// Like other QoS 0 messages, those whose link has ended are lost.
    fn send_held(&self, term: &mut Term, copies: impl IntoIterator<Item = HeldCopy>) {
        for mut copy in copies {
            if age(&mut copy.expiry, copy.since.elapsed()) {
                self.context.on_expired(1);
            } else {
                self.send_qos0(term, &mut [copy.receiver], copy.retain, copy.expiry, &copy.body);
            }
        }
    }
}

/// Returns a sequence number behind all retained messages of the inbox; `None` while more are being read or committed,
/// while those of former leaders are unknown, or if no holder is attached.
fn end_of_retained(term: &Term, id: SessionId, session: &Session) -> Option<InboxSeq> {
    if term.held.inheriting.is_some() || term.readings.is_reading(&session.profile.client) {
        return None;
    }
    term.deliveries.link_of(id).map(|_| session.inbox.end_of_retained())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Holds a message for a connection of session 1.
    fn hold(held: &mut HeldCopies, owner: OwnerEpoch) {
        let (session, client, identifiers) = (Some(1), "c".into(), Vec::new());
        let receiver = Receiver { link: 1, session, client, owner, retain_as_published: false, identifiers };
        let (receivers, body) = (Qos0Receivers::SubscribedAtQos0, &[]);
        let message =
            Qos0 { topic: "t", publisher: None, retain: false, retained_index: None, receivers, expiry: None, body };
        held.hold(1, receiver, &message, None);
    }

    #[test]
    fn the_late_end_of_a_connection_drops_no_message_of_the_next_one() {
        let (mut held, former) = (HeldCopies::new(None), OwnerEpoch::FIRST);
        hold(&mut held, former);
        hold(&mut held, former.next());
        held.close(1, former);
        assert!(!held.is_empty());
        held.close(1, former.next());
        assert!(held.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_cannot_reach_the_retained_group_stops_waiting_for_it() {
        let (mut held, began) = (HeldCopies::new(Some(std::future::pending().boxed())), Instant::now());
        assert_eq!((held.inherit().await, began.elapsed()), (Some(0), MAX_HELD_TIME));
        assert_eq!(held.inherit().await, None);
    }

    #[test]
    fn the_retained_indexes_of_ended_sessions_are_released() {
        let mut held = HeldCopies { newest_retained: (0..20_000).map(|id| (id, 9)).collect(), ..HeldCopies::new(None) };
        held.forget_ended(&ShardState::default());
        assert_eq!(held.newest_retained.capacity(), 0);
    }

    #[test]
    fn a_queue_that_was_long_keeps_no_memory_for_that() {
        let mut held = HeldCopies::new(None);
        (0..4000).for_each(|_| hold(&mut held, OwnerEpoch::FIRST));
        let queue = held.sessions.get_mut(&1).unwrap();
        assert_eq!(queue.take_oldest(3999).len(), 3999);
        assert!((1..=4).contains(&queue.copies.capacity()), "{}", queue.copies.capacity());
    }
}
