//! The events of a history, in the order in which they happened.
//!
//! A client records a packet before it sends it, and after it has received it.

use std::time::Duration;

use covey_codec::QoS;

/// Filter that only connections ask for whose session was taken over.
pub const FORMER_FILTER: &str = "former";
/// Filter of a client that reads all retained messages at the end.
pub const EVERYTHING: &str = "#";

/// Number of a message, which is also its payload. Later messages have higher ones.
pub type MessageId = u64;
/// Number of a connection, and of its will as a message.
pub type ConnectionId = u64;

/// A session: a durable one lasts until its client has [restarted](Event::Restarted), a transient one for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SessionId {
    Durable(usize),
    Transient(ConnectionId),
}

/// A PUBLISH that a client has received.
#[derive(Debug, Clone)]
pub struct Received {
    pub message: MessageId,
    pub topic: String,
    pub packet: u16,
    pub qos: QoS,
    pub dup: bool,
    /// Set on a retained copy.
    pub retain: bool,
}

/// One step of a history.
#[derive(Debug, Clone)]
pub enum Event {
    /// CONNACK, with the filters that the session has. Only the simulation sees those.
    Connected {
        session: SessionId,
        connection: ConnectionId,
        has_will: bool,
        present: bool,
        filters: Option<Vec<String>>,
    },
    /// The client has left a connection open and makes another one.
    Abandoned { connection: ConnectionId },
    /// One of the two sides has closed a connection.
    Closed { connection: ConnectionId },
    /// DISCONNECT. It may be lost, so the will may be published or not. [`Event::Closed`] follows.
    Disconnecting { connection: ConnectionId },
    /// The node has committed that DISCONNECT under its lease, and no other claim of the client can have come first. `messages`
    /// were sent before it and have no answer; a durable session subscribes to their topic for the whole history.
    Disconnected { connection: ConnectionId, messages: Vec<MessageId> },
    /// The node that has committed this DISCONNECT has lost its lease or its process since.
    Lapsed { connection: ConnectionId },
    /// A CONNECT with Clean Start for a durable session got no answer. Its claim may be applied at any later time.
    CleanStartUnanswered { client: usize },
    /// A client has a new durable session in place of its former one: it has asked for that, or it has found no subscription.
    /// [`Event::Connected`] follows. The client never leaves the first filter of a session, and its filters have no wildcards.
    Restarted { client: usize, session: SessionId, clean_start: bool },
    /// A connection got a subscription that it asked for after the CONNACK of its successor.
    GrantedToFormer { connection: ConnectionId },
    /// The first PUBLISH of a message.
    Published { message: MessageId, topic: String, retain: bool },
    /// A further PUBLISH of it, on a new connection.
    Repeated { message: MessageId, qos: QoS },
    /// Its connection has ended without an answer, and it is not repeated.
    GivenUp { message: MessageId },
    /// PUBACK or PUBREC. For a retained message of QoS 0 it is that of a later publish on the same connection.
    Acknowledged { message: MessageId },
    /// Messages of this topic may be refused from now on.
    MayOverflow { topic: String },
    /// PUBACK or PUBREC with reason 0x97: the queues of all receivers were full, or the retained messages at their limit.
    Refused { message: MessageId },
    /// SUBSCRIBEs may be refused from now on. A refusal is recorded as an UNSUBSCRIBE with its answer.
    MayRefuseFilters,
    /// The brokers of this history have only a few packet ids, which come round all the time.
    FewPacketIds,
    /// SUBSCRIBE or UNSUBSCRIBE. A session has one request at a time.
    Requested { session: SessionId, filter: String, subscribe: bool },
    /// SUBACK or UNSUBACK.
    Confirmed { session: SessionId },
    /// A delivery. It is not new if the client awaits PUBREL for its packet id.
    Delivered { session: SessionId, received: Received, is_new: bool },
    /// A delivery of a QoS 0 message. All messages of its topic come from one connection.
    DeliveredAtQos0 { session: SessionId, message: MessageId, topic: String },
    /// A retained or live copy for a subscription at QoS 0, for which the history has no [`Event::Requested`].
    Displayed { connection: ConnectionId, received: Received },
    /// A delivery of a shared subscription.
    SharedDelivered { message: MessageId, dup: bool },
    /// PUBACK of a member for such a delivery.
    SharedCompleted { message: MessageId },
    /// A node has sent an acknowledgement of any kind.
    Answered { node: usize, at: Duration },
    /// Nothing reaches a node in this time.
    CutOff { node: usize, from: Duration, until: Duration },
    /// CONNECT with a will that only transient sessions subscribe to, with this filter. `has_will` is `false` for it.
    WillLeft { connection: ConnectionId, filter: String },
    /// All events before this one have happened by this time.
    Time(Duration),
    /// A message expires no earlier than this. It follows its [`Event::Published`].
    Expires { message: MessageId, at: Duration },
    /// A connection has held its session at least until this time. Its will has a delay, and `has_will` is `false` for it.
    Held { connection: ConnectionId, at: Duration, will_delay: Duration, expiry: Duration },
    /// CONNACK of the next connection after such a one. No other claim of the client can have reached the shard since `former` was accepted.
    Returned { former: ConnectionId, present: bool },
    /// The cluster is whole, and has had the time to publish the wills of all connections that have ended.
    Settled,
}
