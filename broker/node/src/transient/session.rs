//! A transient session on the node of its connection: queue, subscriptions, and QoS 2 publishes of the client. It ends
//! with the connection. Methods do not send; they return the events for the connection.

use std::collections::{BTreeMap, BTreeSet};

use covey_codec::{MqttStr, PacketId};
use covey_core::shard::Publication;
use covey_core::subscriptions::Options;
use covey_core::topic::{Filter, Name};
use covey_mqtt::session::{Delivery, Event, Subscription};
use covey_types::ConnectionId;

use super::filters::Filters;
use crate::session::{Full, Queue};

/// Topics of live copies that are remembered while subscriptions await retained messages. They matter until this node has
/// applied the writes, after which it does not read the messages that they replace.
const LIVE_COPIES: usize = 1000;
/// Most bytes of those topics.
const LIVE_COPY_BYTES: usize = 1 << 20;
/// Requests for retained messages above which a repeated SUBSCRIBE joins the one before it.
const MAX_REQUESTS: usize = 1000;

/// State of a transient session.
#[derive(Debug)]
pub(crate) struct TransientSession {
    /// The connection, which names the session in [`Filters`].
    connection: ConnectionId,
    /// Queue and deliveries in flight.
    queue: Queue,
    /// Packet ids of QoS 2 publishes from the client that are not released.
    receiving: BTreeSet<PacketId>,
    /// Subscriptions by their text.
    subscriptions: BTreeMap<MqttStr, Filter>,
    /// Subscriptions that await retained messages.
    awaiting: BTreeMap<MqttStr, Awaiting>,
    /// Live copies that were delivered meanwhile.
    live: LiveCopies,
    /// Highest retained index of a retained message that was sent; 0 before the first one.
    newest_retained: u64,
    /// Number of the last SUBSCRIBE that asked for retained messages.
    last_request: u64,
    /// Requests whose retained messages can be read, by their place in the queue.
    requests: BTreeMap<u64, Request>,
    /// True while a task sends retained messages.
    is_sending: bool,
}

/// A SUBSCRIBE that asks for retained messages.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// The subscription.
    pub(crate) wanted: Subscription,
    /// Its filter.
    pub(crate) filter: Filter,
    /// Number within the session.
    number: u64,
}

/// A subscription that awaits retained messages.
#[derive(Debug)]
struct Awaiting {
    /// Its filter.
    filter: Filter,
    /// Numbers of the SUBSCRIBEs that ask for them: each gets its own copies ([MQTT-3.8.4-3]).
    requests: BTreeSet<u64>,
    /// Places of those that are in the queue.
    places: BTreeSet<u64>,
}

/// A subscription that was added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Granted {
    /// Change of the filters that other nodes must know before the SUBACK.
    pub(crate) change: u64,
    /// True if the session had no subscription with this filter.
    pub(crate) is_new: bool,
}

/// What is to be done with a retained message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Push it now: it is sent at once.
    Send,
    /// Ask again when the client has taken a message. Until then a newer live copy may come, which it must not follow.
    Wait,
    /// Skip it: a live copy of the same topic is as new.
    Outdated,
    /// End the request: the subscription was removed or the connection has ended.
    Unwanted,
}

/// The newest live copies of retained messages.
#[derive(Debug, Default)]
struct LiveCopies {
    /// By topic: the highest retained index, and the number of the last request before that copy.
    topics: BTreeMap<Box<str>, (u64, u64)>,
    /// Bytes of the topics.
    bytes: usize,
}

impl LiveCopies {
    fn note(&mut self, topic: &str, index: u64, last_request: u64) {
        let known = self.topics.entry(topic.into()).or_insert_with(|| {
            self.bytes += topic.len();
            (0, 0)
        });
        *known = (*known).max((index, last_request));
        while (self.topics.len() > LIVE_COPIES || self.bytes > LIVE_COPY_BYTES)
            && let Some(oldest) = self.topics.iter().min_by_key(|(_, known)| **known).map(|(topic, _)| topic.clone())
        {
            self.bytes -= oldest.len();
            self.topics.remove(&oldest);
        }
    }

    /// Returns whether a live copy of the topic was delivered since the request that is as new as the message.
    fn replaces(&self, request: &Request, found: &Publication) -> bool {
        let known = self.topics.get(&found.topic);
        known.is_some_and(|(index, before)| Some(*index) >= found.retained_index && *before >= request.number)
    }
}

impl TransientSession {
    /// Returns a session without subscriptions, for a client with this Receive Maximum.
    pub(crate) fn new(connection: ConnectionId, receive_maximum: u16) -> Self {
        Self {
            connection,
            queue: Queue::new(receive_maximum),
            receiving: BTreeSet::new(),
            subscriptions: BTreeMap::new(),
            awaiting: BTreeMap::new(),
            live: LiveCopies::default(),
            newest_retained: 0,
            last_request: 0,
            requests: BTreeMap::new(),
            is_sending: false,
        }
    }

    /// Reserves the packet id of a QoS 2 publish. Returns `false` if it was reserved and not released.
    pub(crate) fn begin_qos2(&mut self, packet: PacketId) -> bool {
        self.receiving.insert(packet)
    }

    /// Frees the packet id of a QoS 2 publish. Returns `false` if it was not reserved.
    pub(crate) fn release(&mut self, packet: PacketId) -> bool {
        self.receiving.remove(&packet)
    }

    /// Adds or replaces a subscription. Returns `None` if the session has `limit` subscriptions, or the node has no room.
    pub(crate) fn subscribe(
        &mut self,
        filters: &Filters,
        text: &MqttStr,
        filter: &Filter,
        options: Options,
        limit: usize,
    ) -> Option<Granted> {
        if !self.subscriptions.contains_key(text)
            && (self.subscriptions.len() >= limit || !filters.has_room_for(filter))
        {
            return None;
        }
        let (change, is_new) = filters.insert(filter, self.connection, options);
        self.subscriptions.insert(text.clone(), filter.clone());
        Some(Granted { change, is_new })
    }

    /// Removes a subscription and returns whether it existed.
    pub(crate) fn unsubscribe(&mut self, filters: &Filters, text: &MqttStr) -> bool {
        for place in self.awaiting.remove(text).map(|awaiting| awaiting.places).into_iter().flatten() {
            self.requests.remove(&place);
        }
        self.subscriptions.remove(text).is_some_and(|filter| filters.remove(&filter, self.connection))
    }

    /// Removes the subscriptions from the node's filters, at the end of the session.
    pub(crate) fn forget(&self, filters: &Filters) {
        for filter in self.subscriptions.values() {
            filters.remove(filter, self.connection);
        }
    }

    /// Notes that a subscription awaits retained messages, which are to be read when all nodes know it.
    pub(crate) fn await_retained(&mut self, wanted: &Subscription, filter: Filter) -> Request {
        self.last_request += 1;
        let awaiting = self.awaiting.entry(wanted.filter.clone()).or_insert_with(|| Awaiting {
            filter: filter.clone(),
            requests: BTreeSet::new(),
            places: BTreeSet::new(),
        });
        awaiting.requests.insert(self.last_request);
        Request { wanted: wanted.clone(), filter, number: self.last_request }
    }

    /// Queues requests whose subscription all nodes know. Returns whether a task that sends the messages must be started.
    pub(crate) fn queue_requests(&mut self, requests: Vec<Request>) -> bool {
        for request in requests {
            // The subscription may have been removed meanwhile.
            let awaiting = self.awaiting.get_mut(&request.wanted.filter);
            let Some(awaiting) = awaiting.filter(|awaiting| awaiting.requests.contains(&request.number)) else {
                continue;
            };
            let is_full = self.requests.len() >= MAX_REQUESTS;
            let former = awaiting.places.last().filter(|_| is_full).and_then(|place| self.requests.get_mut(place));
            if let Some(former) = former {
                awaiting.requests.remove(&former.number);
                *former = request;
            } else {
                awaiting.places.insert(request.number);
                self.requests.insert(request.number, request);
            }
        }
        !self.requests.is_empty() && !std::mem::replace(&mut self.is_sending, true)
    }

    /// Takes the oldest request. After `None` the task must end.
    pub(crate) fn next_request(&mut self) -> Option<Request> {
        let next = self.requests.pop_first();
        self.is_sending = next.is_some();
        let (place, request) = next?;
        if let Some(awaiting) = self.awaiting.get_mut(&request.wanted.filter) {
            awaiting.places.remove(&place);
        }
        Some(request)
    }

    /// Returns whether the request still awaits retained messages: its subscription and the connection exist.
    pub(crate) fn awaits(&self, request: &Request) -> bool {
        let awaiting = self.awaiting.get(&request.wanted.filter);
        awaiting.is_some_and(|awaiting| awaiting.requests.contains(&request.number))
    }

    /// Returns what is to be done with a retained message that was read for the request.
    pub(crate) fn admit_retained(&self, request: &Request, found: &Publication) -> Admission {
        let awaiting = self.awaiting.get(&request.wanted.filter);
        match awaiting.filter(|awaiting| awaiting.requests.contains(&request.number)) {
            None => Admission::Unwanted,
            Some(_) if self.live.replaces(request, found) => Admission::Outdated,
            Some(_) if self.queue.has_room() => Admission::Send,
            Some(_) => Admission::Wait,
        }
    }

    /// Notes a retained message that is sent now.
    pub(crate) fn note_retained(&mut self, found: &Publication) {
        self.newest_retained = self.newest_retained.max(found.retained_index.unwrap_or_default());
    }

    /// Returns whether a retained message was sent, of any topic, that is newer than this retained index.
    pub(crate) fn has_retained_after(&self, index: u64) -> bool {
        index < self.newest_retained
    }

    /// Ends a request: all its retained messages are sent.
    pub(crate) fn end_request(&mut self, request: &Request) {
        if let Some(awaiting) = self.awaiting.get_mut(&request.wanted.filter) {
            awaiting.requests.remove(&request.number);
            if awaiting.requests.is_empty() {
                self.awaiting.remove(&request.wanted.filter);
            }
        }
        if self.awaiting.is_empty() {
            self.live = LiveCopies::default();
        }
    }

    /// Ends all requests: the connection has ended.
    pub(crate) fn end_requests(&mut self) {
        self.awaiting.clear();
        self.requests.clear();
    }

    /// Notes a live copy of a retained message, for subscriptions that still await their retained messages.
    pub(crate) fn note_live_copy(&mut self, name: &Name, index: u64) {
        if self.awaiting.values().any(|awaiting| awaiting.filter.matches(name)) {
            self.live.note(name.as_str(), index, self.last_request);
        }
    }

    /// Queues a QoS 1 or 2 message and returns what may be sent now.
    ///
    /// # Errors
    /// Returns [`Full`] if the queue has no room: the session must be closed with 0x97.
    pub(crate) fn push(&mut self, delivery: Box<Delivery>) -> Result<Vec<Event>, Full> {
        self.queue.push(delivery)?;
        Ok(self.queue.pump())
    }

    /// Ends deliveries and returns what may be sent now. Unknown packet ids are ignored.
    pub(crate) fn acknowledge(&mut self, packets: &[PacketId]) -> Vec<Event> {
        for packet in packets {
            self.queue.acknowledge(*packet);
        }
        self.queue.pump()
    }

    /// Returns whether a delivery with this packet id is unacknowledged.
    pub(crate) fn is_unacknowledged(&self, packet: PacketId) -> bool {
        self.queue.is_unacknowledged(packet)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use covey_codec::QoS;
    use covey_codec::packet::PublishProperties;
    use covey_mqtt::session::Message;

    use super::*;
    use crate::publish::message;

    const OPTIONS: Options =
        Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };

    fn wanted(text: &str) -> Subscription {
        Subscription {
            filter: MqttStr::new(text).unwrap(),
            qos: QoS::AtLeastOnce,
            no_local: false,
            retain_as_published: false,
            retain_handling: 0,
            identifier: None,
        }
    }

    fn subscribed(filters: &Filters, text: &str) -> (TransientSession, MqttStr, Request) {
        let mut session = TransientSession::new(ConnectionId::new(1), 10);
        let (text, filter) = (MqttStr::new(text).unwrap(), text.parse().unwrap());
        assert!(session.subscribe(filters, &text, &filter, OPTIONS, 1).unwrap().is_new);
        let request = session.await_retained(&wanted(&text), filter);
        (session, text, request)
    }

    fn retained(topic: &str, index: u64) -> Publication {
        Publication {
            topic: topic.into(),
            qos: QoS::AtLeastOnce,
            retain: true,
            publisher: None,
            expiry: None,
            retained_index: Some(index),
            once: None,
            body: Bytes::new(),
        }
    }

    #[test]
    fn an_older_retained_copy_never_follows_a_newer_live_one() {
        let filters = Filters::new(u64::MAX);
        let (mut session, _, request) = subscribed(&filters, "a/+");
        // Live copies of two publishers arrive in another order than the retained group stored them.
        session.note_live_copy(&"a/b".parse().unwrap(), 9);
        session.note_live_copy(&"a/b".parse().unwrap(), 7);
        session.note_live_copy(&"b".parse().unwrap(), 9);
        let admit = |topic, index| session.admit_retained(&request, &retained(topic, index));
        assert_eq!([admit("a/b", 8), admit("a/b", 9)], [Admission::Outdated; 2]);
        assert_eq!([admit("a/b", 10), admit("a/c", 8)], [Admission::Send; 2]);
    }

    #[test]
    fn live_copies_are_bounded_in_bytes() {
        let filters = Filters::new(u64::MAX);
        let (mut session, _, request) = subscribed(&filters, "#");
        let topic = |index: u64| format!("{index}{}", "x".repeat(60_000));
        (1..=100).for_each(|index| session.note_live_copy(&topic(index).parse().unwrap(), index));
        let admit = |index| session.admit_retained(&request, &retained(&topic(index), index));
        assert_eq!([admit(50), admit(100)], [Admission::Send, Admission::Outdated]);
    }

    #[test]
    fn each_subscribe_gets_its_copies() {
        let filters = Filters::new(u64::MAX);
        let (mut session, _, first) = subscribed(&filters, "a");
        let second = session.await_retained(&wanted("a"), "a".parse().unwrap());
        session.end_request(&first);
        let admit = |request| session.admit_retained(request, &retained("a", 8));
        assert_eq!([admit(&first), admit(&second)], [Admission::Unwanted, Admission::Send]);
    }

    #[test]
    fn a_repeated_subscribe_gets_what_came_live_before_it() {
        let filters = Filters::new(u64::MAX);
        let (mut session, _, first) = subscribed(&filters, "a");
        session.note_live_copy(&"a".parse().unwrap(), 8);
        let second = session.await_retained(&wanted("a"), "a".parse().unwrap());
        let admit = |request| session.admit_retained(request, &retained("a", 8));
        assert_eq!([admit(&first), admit(&second)], [Admission::Outdated, Admission::Send]);
    }

    #[test]
    fn one_task_serves_all_requests_and_their_number_is_bounded() {
        let filters = Filters::new(u64::MAX);
        let (mut session, _, first) = subscribed(&filters, "a");
        assert!(session.queue_requests(vec![first]));
        for _ in 0..2 * MAX_REQUESTS {
            let request = session.await_retained(&wanted("a"), "a".parse().unwrap());
            assert!(!session.queue_requests(vec![request]), "a task is running");
        }
        assert_eq!(session.requests.len(), MAX_REQUESTS);
        while let Some(request) = session.next_request() {
            session.end_request(&request);
        }
        assert!(session.awaiting.is_empty());
        let request = session.await_retained(&wanted("a"), "a".parse().unwrap());
        assert!(session.queue_requests(vec![request]));
    }

    #[test]
    fn a_retained_message_waits_until_it_can_be_sent_at_once() {
        let filters = Filters::new(u64::MAX);
        let (mut session, text, request) = subscribed(&filters, "a");
        let message = message::decode(
            &message::encode(&Message {
                topic: text,
                payload: Bytes::new(),
                qos: QoS::AtLeastOnce,
                retain: false,
                properties: PublishProperties::default(),
            }),
            QoS::AtLeastOnce,
            false,
            None,
        )
        .unwrap();
        for _ in 0..10 {
            session.push(Box::new(Delivery::new(message.clone(), vec![]))).unwrap();
        }
        assert_eq!(session.admit_retained(&request, &retained("a", 8)), Admission::Wait, "the window is 10");
        assert!(session.acknowledge(&[PacketId::new(2).unwrap()]).is_empty());
        assert_eq!(session.admit_retained(&request, &retained("a", 8)), Admission::Send);
    }

    #[test]
    fn a_removed_subscription_awaits_nothing_and_leaves_room() {
        let filters = Filters::new(u64::MAX);
        let (mut session, text, request) = subscribed(&filters, "a");
        session.queue_requests(vec![request.clone()]);
        let (other, filter) = (MqttStr::new("b").unwrap(), "b".parse().unwrap());
        assert_eq!(session.subscribe(&filters, &other, &filter, OPTIONS, 1), None);
        assert!(session.awaits(&request));
        assert!(session.unsubscribe(&filters, &text));
        assert!(!session.unsubscribe(&filters, &text) && !session.awaits(&request));
        assert_eq!(session.admit_retained(&request, &retained("a", 1)), Admission::Unwanted);
        assert!(session.requests.is_empty() && !session.queue_requests(vec![request]));
        assert!(session.subscribe(&filters, &other, &filter, OPTIONS, 1).is_some());
        session.forget(&filters);
        assert!(filters.matches(&"b".parse().unwrap(), |_| false).is_empty());
    }
}
