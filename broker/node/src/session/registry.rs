//! Registry of the sessions whose connections are on this node, and deliveries to them.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use covey_codec::QoS;
use covey_core::capacity::Shrink as _;
use covey_core::shard::{Once, Publication};
use covey_core::subscriptions::{Match, Matches};
use covey_core::topic::{Name, SplitName};
use covey_mqtt::budget::{Backlog, Budget};
use covey_mqtt::scheduler::Scheduler;
use covey_mqtt::session::{Close, Delivery, Event, Message};
use covey_types::{ConnectionId, InboxSeq, OwnerEpoch};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::local::{LocalSession, SessionState, Surveyed};
use super::payloads::Payloads;
use super::seen::Seen;
use crate::Observer;
use crate::publish::{RetainedMessages, message};
use crate::shard::{Acknowledgement, DeliverySink, Flush, FromShard, SharedDelivery};
use crate::transient::{Filters, LiveCopy};

/// Number of locks over which the exactly-once keys are spread, so that threads seldom wait for each other.
const KEY_LOCKS: usize = 32;

/// All sessions here.
pub(crate) struct Registry {
    /// Subscriptions of the transient sessions.
    filters: Arc<Filters>,
    /// Tells which live copies are outdated.
    retained: Arc<RetainedMessages>,
    /// Counts dropped messages.
    observer: Arc<dyn Observer>,
    /// Sessions by client id and by connection.
    sessions: Mutex<Sessions>,
    /// Exactly-once state of messages for transient sessions.
    seen: Mutex<Seen>,
    /// By the hash of an exactly-once key: locked while a message with that key is delivered.
    key_locks: [Mutex<()>; KEY_LOCKS],
    /// Counts the bytes that connections hold.
    budget: Budget,
    /// Gives the connections their turns.
    scheduler: Scheduler,
    /// Large payloads that wait for several connections.
    pub(super) payloads: Payloads,
}

/// The same sessions by two keys.
#[derive(Debug, Default)]
struct Sessions {
    /// By client id: the session with the newest owner epoch.
    clients: HashMap<Box<str>, Arc<LocalSession>>,
    /// By connection; includes those that are being taken over.
    connections: BTreeMap<ConnectionId, Arc<LocalSession>>,
    /// Number of the `connections` with a transient session.
    transient: usize,
    /// Number of the `connections` of each user of the access document that has some.
    by_user: BTreeMap<Arc<str>, u32>,
}

impl Sessions {
    fn add_connection(&mut self, session: Arc<LocalSession>) {
        self.transient += usize::from(!session.is_durable);
        if session.is_in_document {
            *self.by_user.entry(session.principal.clone()).or_default() += 1;
        }
        self.connections.insert(session.connection, session);
    }

    /// Returns `false` if the connection was removed before.
    fn remove_connection(&mut self, session: &LocalSession) -> bool {
        if self.connections.remove(&session.connection).is_none() {
            return false;
        }
        self.transient -= usize::from(!session.is_durable);
        if let Some(count) = self.by_user.get_mut(&session.principal).filter(|_| session.is_in_document) {
            *count -= 1;
            if *count == 0 {
                self.by_user.remove(&session.principal);
            }
        }
        true
    }
}

/// The retained message of which a message is the live copy.
#[derive(Clone, Copy)]
struct Retained<'a> {
    /// Its topic and its retained index.
    copy: &'a LiveCopy<'a>,
    /// The encoded message.
    body: &'a [u8],
}

/// One message with each pair of QoS and retain flag that its receivers get.
struct Variants {
    published: Arc<Message>,
    others: Vec<Arc<Message>>,
}

impl Variants {
    /// Charges the node for the message, once for all receivers and however long it waits for slow ones.
    fn new(mut message: Message, budget: &Budget) -> Self {
        message::charge(&mut message, budget);
        Self { published: Arc::new(message), others: Vec::new() }
    }

    /// Returns the message as a session with these subscriptions gets it.
    fn for_match(&mut self, matched: &Match) -> Arc<Message> {
        let published = &self.published;
        let (qos, retain) = (matched.qos.min(published.qos), matched.retain_as_published && published.retain);
        let is_it = |known: &&Arc<Message>| known.qos == qos && known.retain == retain;
        if let Some(known) = std::iter::once(published).chain(&self.others).find(is_it) {
            return known.clone();
        }
        let variant = Arc::new(Message { qos, retain, ..Message::clone(published) });
        self.others.push(variant.clone());
        variant
    }
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Registry").field("sessions", &self.sessions).finish_non_exhaustive()
    }
}

impl Registry {
    pub(crate) fn new(
        filters: Arc<Filters>,
        retained: Arc<RetainedMessages>,
        observer: Arc<dyn Observer>,
        budget: Budget,
        scheduler: Scheduler,
    ) -> Arc<Self> {
        let (sessions, seen, key_locks) = Default::default();
        let payloads = Payloads::new(budget.clone());
        Arc::new(Self { filters, retained, observer, sessions, seen, key_locks, budget, scheduler, payloads })
    }

    /// Forgets the exactly-once keys that are old at this time of the boot-time clock.
    pub(crate) fn forget_old_keys(&self, now: Duration) {
        self.seen.lock().forget_old(now);
    }

    /// Registers a session. If two connections have the same client id, the one with the older owner epoch is closed.
    pub(super) fn insert(&self, session: Arc<LocalSession>) {
        let loser = {
            let mut sessions = self.sessions.lock();
            sessions.add_connection(session.clone());
            match sessions.clients.get(&session.client) {
                Some(known) if known.owner > session.owner => Some(session),
                _ => sessions.clients.insert(session.client.clone(), session),
            }
        };
        if let Some(loser) = loser {
            self.evict(&loser, Close::TakenOver);
        }
    }

    /// Begins the removal of a session whose connection ends. The next CONNECT of its client still [finds it](Self::backlog_of).
    /// Returns `false` if it was already removed.
    pub(super) fn begin_removal(&self, session: &LocalSession) -> bool {
        self.sessions.lock().remove_connection(session)
    }

    /// Removes a session, unless that was done before.
    pub(super) fn remove(&self, session: &LocalSession) {
        {
            let mut sessions = self.sessions.lock();
            if sessions.clients.get(&session.client).is_some_and(|known| known.connection == session.connection) {
                sessions.clients.remove(&session.client);
                sessions.clients.shrink_if_sparse();
            }
            sessions.remove_connection(session);
        }
        if let SessionState::Transient(transient) = &mut *session.state.lock() {
            transient.forget(&self.filters);
        }
    }

    /// Removes a session and asks its connection to close. The end of the connection then changes nothing any more: another
    /// one has the session, or the shards end it with the epoch. [`LocalSession::close`] leaves the session to the connection.
    pub(super) fn evict(&self, session: &LocalSession, why: Close) {
        self.remove(session);
        session.close(why);
    }

    /// Removes all sessions and asks their connections to close.
    pub(crate) fn evict_all(&self, why: Close) {
        let all: Vec<Arc<LocalSession>> = self.sessions.lock().connections.values().cloned().collect();
        for session in &all {
            self.evict(session, why);
        }
    }

    /// Returns the number of transient sessions.
    pub(crate) fn transient(&self) -> usize {
        self.sessions.lock().transient
    }

    /// Returns the number of sessions per user of the access document. Other sources can have a user for each connection.
    pub(crate) fn by_user(&self) -> HashMap<String, u32> {
        self.sessions.lock().by_user.iter().map(|(user, count)| (user.to_string(), *count)).collect()
    }

    /// Asks the connections of a user for their subscriptions.
    pub(crate) fn survey(&self, username: &str) -> Vec<Surveyed> {
        let is_of_user = |session: &&Arc<LocalSession>| *session.principal == *username;
        // Connections are woken without the lock.
        let sessions: Vec<_> = self.sessions.lock().connections.values().filter(is_of_user).cloned().collect();
        sessions.iter().map(|session| session.survey()).collect()
    }

    /// Returns the number of sessions.
    pub(crate) fn len(&self) -> usize {
        self.sessions.lock().connections.len()
    }

    /// Returns the backlog of the connection here that has this client id.
    pub(super) fn backlog_of(&self, client: &str) -> Option<Backlog> {
        self.sessions.lock().clients.get(client).map(|session| session.backlog.clone())
    }

    fn find(&self, client: &str, owner: OwnerEpoch) -> Option<Arc<LocalSession>> {
        self.sessions.lock().clients.get(client).filter(|session| session.owner == owner).cloned()
    }

    /// Sends a QoS 0 message if there is room, else counts it as dropped.
    fn send_qos0(&self, session: &LocalSession, delivery: Box<Delivery>) {
        if !session.send_qos0(delivery) {
            self.observer.dropped_slow();
        }
    }

    /// Delivers a message of another node to the matching transient sessions and returns their number.
    pub(crate) fn deliver_from_peer(&self, message: &Publication) -> u32 {
        Name::borrowed(&message.topic).map_or(0, |name| self.deliver(&name, message))
    }

    /// Delivers a message with this topic name to the matching transient sessions and returns their number.
    pub(crate) fn deliver(&self, name: &Name<&str>, message: &Publication) -> u32 {
        let copy = message.retained_index.map(|index| LiveCopy::new(SplitName::new(name), index, &self.filters));
        let retained = copy.as_ref().map(|copy| Retained { copy, body: &message.body });
        let decode = || message::decode(&message.body, message.qos, message.retain, message.expiry);
        self.fan_out(name, message.publisher.as_deref(), message.once.as_ref(), retained, decode)
    }

    /// Does the same for a message that a client of this node has just published, and that is not retained.
    pub(crate) fn deliver_at_once(&self, name: &Name<&str>, message: &Message, publisher: &str) -> u32 {
        self.fan_out(name, Some(publisher), None, None, || Some(message::detached(message)))
    }

    /// Delivers the message that `copy` returns to the matching transient sessions, which share it, and returns their number;
    /// 1 for the repetition of a message that sessions here have had.
    fn fan_out(
        &self,
        name: &Name<&str>,
        publisher: Option<&str>,
        once: Option<&Once>,
        retained: Option<Retained<'_>>,
        copy: impl FnOnce() -> Option<Message>,
    ) -> u32 {
        let matches = self.matches(name, publisher);
        // Held to the end. Otherwise another thread could skip a repetition of this message and deliver the next one before it.
        let key_lock = |once: &Once| self.key_locks.get(crc32c::crc32c(once.key.as_bytes()) as usize % KEY_LOCKS);
        let _delivering = once.and_then(key_lock).map(Mutex::lock);
        if let Some(once) = once {
            // The filters of a session that has ended match until they are swept.
            let is_matched =
                matches.iter().any(|(connection, _)| self.sessions.lock().connections.contains_key(connection));
            if self.seen.lock().is_repeated(once, is_matched) {
                return 1;
            }
        }
        if matches.is_empty() {
            return 0;
        }
        let mut variants = copy().map(|message| Variants::new(message, &self.budget));
        let mut matched = 0;
        for (connection, found) in matches {
            let Some(session) = self.sessions.lock().connections.get(&connection).cloned() else { continue };
            matched += 1;
            if let Some(retained) = retained {
                session.note_live_copy(retained.copy);
            }
            if let Some(variants) = &mut variants {
                let delivery = Box::new(Delivery::new(variants.for_match(&found), found.identifiers));
                self.deliver_to(&session, delivery, retained);
            }
        }
        matched
    }

    /// Returns the matching transient sessions. The publisher's is looked up only if a subscription has No Local, and not while the
    /// filters are locked: others take the two locks in the opposite order.
    fn matches(&self, name: &Name<&str>, publisher: Option<&str>) -> Matches<ConnectionId> {
        let has_no_local = Cell::new(false);
        let all = self.filters.matches(name, |_| {
            has_no_local.set(true);
            false
        });
        let publisher = publisher.filter(|_| has_no_local.get());
        match publisher.and_then(|client| Some(self.sessions.lock().clients.get(client)?.connection)) {
            Some(own) if all.iter().any(|(found, _)| *found == own) => self.filters.matches(name, |found| found == own),
            _ => all,
        }
    }

    fn deliver_to(&self, session: &Arc<LocalSession>, delivery: Box<Delivery>, retained: Option<Retained<'_>>) {
        if delivery.message.qos > QoS::AtMostOnce {
            return session.queue(delivery, &self.scheduler);
        }
        let Some(Retained { copy, body }) = retained else { return self.send_qos0(session, delivery) };
        // Locked until it is sent: a newer retained message is either noted before, or sent behind it.
        if let SessionState::Transient(transient) = &*session.state.lock() {
            if transient.has_retained_after(copy.index)
                && self.retained.is_replaced(copy.name.as_str(), copy.index, body)
            {
                self.observer.dropped_outdated();
            } else {
                self.send_qos0(session, delivery);
            }
        }
    }
}

impl DeliverySink for Registry {
    fn on_overrun(&self) {
        self.observer.dropped_slow();
    }

    fn on_shard(&self, event: FromShard) -> Option<Acknowledgement> {
        match event {
            FromShard::Deliver { client, owner, items } => {
                let session = self.find(&client, owner)?;
                let mut state = session.state.lock();
                let SessionState::Durable(inflight) = &mut *state else { return None };
                let (events, sequences) = inflight.take(items);
                drop(state);
                session.charge_and_send(events, &self.payloads);
                (!sequences.is_empty()).then_some(Acknowledgement { client, owner, sequences })
            }
            FromShard::Qos0 { client, owner, retain, identifiers, expiry, body } => {
                let session = self.find(&client, owner)?;
                let mut message = message::decode(&body, QoS::AtMostOnce, retain, expiry)?;
                self.payloads.charge(&mut message);
                self.send_qos0(&session, Box::new(Delivery::new(message, identifiers)));
                None
            }
            FromShard::Lost { client, owner } => {
                if let Some(session) = self.find(&client, owner) {
                    self.evict(&session, Close::TakenOver);
                }
                None
            }
            FromShard::Attached
            | FromShard::Answer { .. }
            | FromShard::Enqueued { .. }
            | FromShard::Flush(_)
            | FromShard::Qos0ToMany(_)
            | FromShard::DeliverShared(_) => None,
        }
    }

    fn percent_used(&self) -> usize {
        self.budget.percent_used()
    }

    fn on_flush(&self, flush: &Flush, written: oneshot::Sender<()>) {
        if let Some(session) = self.find(&flush.client, flush.owner) {
            session.send(vec![Event::Flush(written)]);
        }
    }

    fn on_shared(&self, delivery: &SharedDelivery) -> Vec<InboxSeq> {
        // A connection that has ended leaves its messages to other members.
        let Some(session) = self.find(&delivery.client, delivery.owner) else { return Vec::new() };
        let taken = session.shares().take(delivery);
        let Ok((events, unreadable)) = taken else {
            session.close(Close::QueueFull);
            return Vec::new();
        };
        session.charge_and_send(events, &self.payloads);
        unreadable
    }
}
