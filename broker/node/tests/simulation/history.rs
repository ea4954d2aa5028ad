//! What happened in the simulation of this process: events for the checker, counts, and a digest of the trace.

use std::cell::RefCell;
use std::time::Duration;

use covey_codec::QoS;

use crate::Counts;
use crate::scheduler::now;

/// Number of a message, which is also its payload. Later messages have higher ones.
pub(crate) type MessageId = u32;
/// Number of a connection, and of its will as a message.
pub(crate) type ConnectionId = u32;

/// A session: a durable one lasts for the whole simulation, a transient one for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SessionId {
    Durable(usize),
    Transient(ConnectionId),
}

/// A PUBLISH that a client has received.
#[derive(Debug, Clone)]
pub(crate) struct Received {
    pub(crate) message: MessageId,
    pub(crate) topic: String,
    pub(crate) packet: u16,
    pub(crate) qos: QoS,
    pub(crate) dup: bool,
    /// Whether it is a retained copy.
    pub(crate) retain: bool,
}

#[derive(Debug)]
pub(crate) enum Event {
    /// CONNACK, with the filters that the session has.
    Connected { session: SessionId, connection: ConnectionId, has_will: bool, present: bool, filters: Vec<String> },
    /// The client has left a connection open and makes another one.
    Abandoned { connection: ConnectionId },
    /// One of the two sides has closed a connection.
    Closed { connection: ConnectionId },
    /// A connection got a subscription that it asked for after the CONNACK of its successor.
    GrantedToFormer { connection: ConnectionId },
    /// The first PUBLISH of a message.
    Published { message: MessageId, topic: String, retain: bool },
    /// A further PUBLISH of it, on a new connection.
    Repeated { message: MessageId, qos: QoS },
    /// Its connection has ended without an answer, and it is not repeated.
    GivenUp { message: MessageId },
    /// PUBACK or PUBREC.
    Acknowledged { message: MessageId },
    /// SUBSCRIBE or UNSUBSCRIBE. A session has one request at a time.
    Requested { session: SessionId, filter: String, subscribe: bool },
    /// SUBACK or UNSUBACK.
    Confirmed { session: SessionId },
    /// A delivery. It is not new if the client awaits PUBREL for its packet id.
    Delivered { session: SessionId, received: Received, is_new: bool },
    /// A node has sent an acknowledgement of any kind.
    Answered { node: usize, at: Duration },
    /// Nothing reaches a node in this time.
    CutOff { node: usize, from: Duration, until: Duration },
}

#[derive(Default)]
pub(crate) struct History {
    pub(crate) events: Vec<Event>,
    pub(crate) counts: Counts,
    /// Checksum of all events and all bytes between nodes, with their times.
    pub(crate) digest: u32,
    /// Last number of a message or a connection.
    numbered: u32,
}

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
}

pub(crate) fn record(event: Event) {
    let text = format!("{event:?}");
    tracing::debug!("{text}");
    trace(text.as_bytes());
    HISTORY.with_borrow_mut(|history| history.events.push(event));
}

/// Adds bytes and the present time to the digest.
pub(crate) fn trace(bytes: &[u8]) {
    let parts = [&now().as_millis().to_le_bytes(), bytes];
    HISTORY.with_borrow_mut(|history| history.digest = parts.into_iter().fold(history.digest, crc32c::crc32c_append));
}

pub(crate) fn count(name: &str) {
    HISTORY.with_borrow_mut(|history| *history.counts.entry(name.into()).or_default() += 1);
}

pub(crate) fn counted(name: &str) -> u64 {
    HISTORY.with_borrow(|history| history.counts.get(name).copied().unwrap_or(0))
}

/// Returns the number of a new message or connection.
pub(crate) fn next_number() -> u32 {
    HISTORY.with_borrow_mut(|history| {
        history.numbered += 1;
        history.numbered
    })
}

/// Returns the history so far and begins a new one.
pub(crate) fn take() -> History {
    HISTORY.take()
}
