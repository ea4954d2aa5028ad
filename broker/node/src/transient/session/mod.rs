//! A transient session on the node of its connection: queue, subscriptions, and QoS 2 publishes of the client. It ends
//! with the connection. Methods do not send; they return the events for the connection.

mod live_copies;

use std::collections::{BTreeMap, BTreeSet};

use covey_codec::{MqttStr, PacketId};
use covey_core::capacity::Shrink as _;
use covey_core::shard::Publication;
use covey_core::subscriptions::Options;
use covey_core::topic::Filter;
use covey_mqtt::budget::Records;
use covey_mqtt::session::{Event, Subscription};
use covey_types::ConnectionId;

use self::live_copies::LiveCopies;
pub(crate) use self::live_copies::LiveCopy;
use super::filters::Filters;
use super::queue::Queue;

/// Most filters with which a live copy is compared. A session in which more await retained messages notes every copy.
const COMPARED_FILTERS: usize = 8;
/// Most levels that are compared, since thousands of sessions can have one deep filter. A copy is noted without a comparison if its topic
/// has more levels and the filter has more bytes. Such a note may be needless, and can displace an older one.
const COMPARED_LEVELS: usize = 128;
/// Requests for retained messages above which a repeated SUBSCRIBE joins the one before it.
const MAX_REQUESTS: usize = 1000;
/// Bytes of memory that the first queued request for a filter takes, with its [`Awaiting`].
const REQUEST_BYTES: usize = 512;
/// Bytes of memory that a repeated request or a live copy takes.
const RECORD_BYTES: usize = 192;

/// State of a transient session.
#[derive(Debug)]
pub(crate) struct TransientSession {
    /// The connection, which names the session in [`Filters`].
    connection: ConnectionId,
    /// Queue and deliveries in flight.
    pub(crate) queue: Queue,
    /// Packet ids of QoS 2 publishes from the client that are not released.
    receiving: BTreeSet<PacketId>,
    /// Subscriptions by their text.
    subscriptions: BTreeMap<MqttStr, Filter>,
    /// Subscriptions that await retained messages.
    awaiting: BTreeMap<MqttStr, Awaiting>,
    /// Live copies that were delivered meanwhile; `None` if there are none.
    live: Option<Box<LiveCopies>>,
    /// Highest retained index of a retained message that was sent; 0 before the first one.
    newest_retained: u64,
    /// Requests whose retained messages can be read, by their place in the queue.
    requests: BTreeMap<u64, Request>,
    /// True while a task sends retained messages.
    is_sending: bool,
    /// True if requests were queued since the last [`take_has_new_requests`](Self::take_has_new_requests).
    has_new_requests: bool,
    /// Counts the live copies and the queued requests, which the limit of subscriptions does not.
    records: Records,
}

/// A SUBSCRIBE that asks for retained messages.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// The subscription.
    pub(crate) wanted: Subscription,
    /// Its filter.
    pub(crate) filter: Filter,
    /// Number within the node.
    number: u64,
}

/// A subscription that awaits retained messages.
#[derive(Debug, Default)]
struct Awaiting {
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

impl TransientSession {
    /// Returns a session without subscriptions, for a client with this Receive Maximum.
    pub(crate) fn new(connection: ConnectionId, receive_maximum: u16, records: Records) -> Self {
        Self {
            connection,
            queue: Queue::new(receive_maximum),
            receiving: BTreeSet::new(),
            subscriptions: BTreeMap::new(),
            awaiting: BTreeMap::new(),
            live: None,
            newest_retained: 0,
            requests: BTreeMap::new(),
            is_sending: false,
            has_new_requests: false,
            records,
        }
    }

    fn charge_records(&mut self) {
        let first = self.requests.len().min(self.awaiting.len());
        let repeated = self.requests.len() - first;
        let live = self.live.as_ref().map_or(0, |live| live.len());
        self.records.set(REQUEST_BYTES * first + RECORD_BYTES * (live + repeated));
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
        let has_room = if self.subscriptions.contains_key(text) {
            filters.has_room_to_replace()
        } else {
            self.subscriptions.len() < limit && filters.has_room_for(filter)
        };
        if !has_room {
            return None;
        }
        let (change, is_new) = filters.insert(filter, self.connection, options);
        self.subscriptions.entry(text.clone()).or_insert_with(|| filter.clone());
        Some(Granted { change, is_new })
    }

    /// Removes a subscription and returns whether it existed.
    pub(crate) fn unsubscribe(&mut self, filters: &Filters, text: &MqttStr) -> bool {
        for place in self.awaiting.remove(text).map(|awaiting| awaiting.places).into_iter().flatten() {
            self.requests.remove(&place);
        }
        self.end_awaiting();
        let removed = self.subscriptions.remove(text);
        self.subscriptions.shrink_closely();
        removed.is_some_and(|filter| filters.remove(&filter, self.connection))
    }

    /// Gives the subscriptions to the node's filters for their removal, at the end of the session.
    pub(crate) fn forget(&mut self, filters: &Filters) {
        filters.forget(self.connection, std::mem::take(&mut self.subscriptions).into_values().collect());
    }

    /// Notes that a subscription awaits retained messages, which are to be read when all nodes know it.
    pub(crate) fn await_retained(&mut self, filters: &Filters, wanted: &Subscription, filter: Filter) -> Request {
        // Each SUBSCRIBE brings a copy of the text, and all requests for a filter share the first one.
        let filter = self.subscriptions.get(&wanted.filter).cloned().unwrap_or(filter);
        let wanted = Subscription { filter: filter.clone().into_inner(), ..wanted.clone() };
        let number = filters.next_request();
        let awaiting = self.awaiting.entry(wanted.filter.clone()).or_default();
        awaiting.requests.insert(number);
        Request { wanted, filter, number }
    }

    /// Queues requests whose subscription all nodes know. Returns whether a task that sends the messages must be started.
    pub(crate) fn queue_requests(&mut self, requests: Vec<Request>) -> bool {
        self.has_new_requests |= !requests.is_empty();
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
        self.charge_records();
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

    /// Returns whether requests were queued since the last call.
    pub(crate) fn take_has_new_requests(&mut self) -> bool {
        std::mem::take(&mut self.has_new_requests)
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
            Some(_) if self.live.as_ref().is_some_and(|live| live.replaces(request.number, found)) => {
                Admission::Outdated
            }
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
        self.end_awaiting();
    }

    /// Forgets the live copies and frees the maps if no subscription awaits retained messages any more.
    fn end_awaiting(&mut self) {
        if self.awaiting.is_empty() {
            self.live = None;
            self.awaiting.shrink_closely();
            self.requests.shrink_closely();
        }
        self.charge_records();
    }

    /// Ends all requests: the connection has ended.
    pub(crate) fn end_requests(&mut self) {
        self.awaiting.clear();
        self.requests.clear();
        self.end_awaiting();
    }

    /// Notes a live copy of a retained message, for subscriptions that still await their retained messages.
    pub(crate) fn note_live_copy(&mut self, copy: &LiveCopy<'_>) {
        let may_match = |filter: &MqttStr| {
            filter.len().min(copy.name.levels().len()) > COMPARED_LEVELS || copy.name.is_matched_by(filter.as_bytes())
        };
        if self.awaiting.len() > COMPARED_FILTERS || self.awaiting.keys().any(may_match) {
            self.live.get_or_insert_default().note(copy);
            self.charge_records();
        }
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
mod tests;
