//! Interface between a connection and the node for one session. Connections call it, the node implements it, and tests
//! replace it with a fake.
//!
//! ```text
//!  client <-> connection (protocol, order of acknowledgements)  <-> Sessions/Session (routes, leases, shards, queues)
//! ```

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_codec::packet::PublishProperties;
use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, PacketId, ProtocolVersion, QoS, ReasonCode};
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::budget::{Backlog, Room};
use crate::events;
use crate::scheduler::Scheduler;

/// Bytes that each filter of an unanswered SUBSCRIBE or UNSUBSCRIBE is charged besides its text, once by the connection and once by a
/// durable session. Several lists have it on its way into the log.
pub const REQUESTED_FILTER_BYTES: usize = 128;

/// Returns the bytes of memory that a PUBREC or PUBREL of a client is charged until its session has answered.
pub fn exchange_bytes(client_id: &str) -> usize {
    client_id.len() + 256
}

/// Returns the QoS at which a subscription is checked and granted. A shared one gets at most 1, since a QoS 2 delivery must not move to
/// another member ([MQTT-4.8.2-4], [MQTT-4.8.2-5]).
pub fn grantable_qos(filter: &str, asked: QoS) -> QoS {
    if is_shared(filter) { asked.min(QoS::AtLeastOnce) } else { asked }
}

/// Reduces a Message Expiry Interval in seconds by the time that the message has waited ([MQTT-3.3.2-6]). Returns whether the message has
/// expired. Less than a second changes nothing, so a message with an interval of 0 passes if it does not wait.
pub fn age(expiry: &mut Option<u32>, waited: Duration) -> bool {
    let waited = u32::try_from(waited.as_secs()).unwrap_or(u32::MAX);
    let Some(left) = expiry.as_mut().filter(|_| waited > 0) else { return false };
    *left = left.saturating_sub(waited);
    *left == 0
}

/// Request of an authenticated client to open its session.
#[derive(Debug, Clone)]
pub struct ConnectRequest {
    /// Client id of the CONNECT, or the one that the server assigned.
    pub client_id: MqttStr,
    /// Whether the server assigned the client id: such a session cannot be resumed.
    pub assigned: bool,
    /// User name. A session belongs to the principal that opened it.
    pub principal: Arc<str>,
    /// Protocol version of the CONNECT.
    pub version: ProtocolVersion,
    /// Clean Start, or Clean Session of MQTT 3.1.1.
    pub clean_start: bool,
    /// Effective session expiry, as sent in CONNACK; zero is a transient session.
    pub expiry: Duration,
    /// QoS 1 and 2 messages that may be in flight to the client.
    pub receive_maximum: u16,
    /// Will message, published by the node when the connection or the session ends.
    pub will: Option<Message>,
    /// Delay between the end of the connection and the will.
    pub will_delay: Duration,
    /// Revision of the access document under which the client was admitted; `None` for a user of another source.
    pub access_revision: Option<u64>,
}

/// An application message.
#[derive(Debug, Clone, PartialEq)]
pub struct Message {
    /// Topic name; a topic alias is already resolved.
    pub topic: MqttStr,
    /// Application message.
    pub payload: Bytes,
    /// Quality of service of this publish or delivery.
    pub qos: QoS,
    /// RETAIN flag.
    pub retain: bool,
    /// Properties without topic alias and subscription identifiers.
    pub properties: PublishProperties,
}

/// One filter of a SUBSCRIBE that the access rules allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    /// Topic filter.
    pub filter: MqttStr,
    /// Maximum QoS of deliveries.
    pub qos: QoS,
    /// No Local option (MQTT 5, 3.8.3.1).
    pub no_local: bool,
    /// Retain As Published option (MQTT 5, 3.8.3.1).
    pub retain_as_published: bool,
    /// Retain Handling option: 0 sends retained messages, 1 only for a new subscription, 2 never.
    pub retain_handling: u8,
    /// Subscription Identifier of the SUBSCRIBE.
    pub identifier: Option<u32>,
}

/// A message for the client.
#[derive(Debug)]
pub struct Delivery {
    /// Packet id chosen by the node, the same for every resend. `None` if the node needs no acknowledgement. A QoS 0 message
    /// from a queue has a packet id that the client never sees: the connection acknowledges the message itself once it is
    /// written.
    pub packet_id: Option<PacketId>,
    /// DUP flag: the message was sent before.
    pub dup: bool,
    /// The message is of a shared subscription, so `dup` may be about a delivery to another client.
    pub is_shared: bool,
    /// The message as the client receives it; its expiry is what was left at `since`. Other receivers may share it.
    pub message: Arc<Message>,
    /// Identifiers of the matching subscriptions.
    pub subscription_identifiers: Vec<u32>,
    /// Since when the message waits for the client; `None` without expiry. The connection reduces the expiry by that time
    /// ([MQTT-3.3.2-6]).
    pub since: Option<Instant>,
    /// Its place in the backlog of the connection; `None` until the node has admitted it there.
    pub room: Option<Room>,
}

impl Delivery {
    /// Returns a message that was not sent before and waits from now on. It has no packet id yet.
    pub fn new(message: impl Into<Arc<Message>>, subscription_identifiers: Vec<u32>) -> Self {
        let message: Arc<Message> = message.into();
        let since = message.properties.message_expiry_interval.map(|_| Instant::now());
        Self { packet_id: None, dup: false, is_shared: false, message, subscription_identifiers, since, room: None }
    }
}

/// Event from the node to a connection.
#[derive(Debug)]
pub enum Event {
    /// Send a message. Boxed, because queues keep some unused slots.
    Deliver(Box<Delivery>),
    /// Send PUBREL again for a QoS 2 message whose PUBREC was committed on an earlier connection ([MQTT-4.4.0-1]).
    Release(PacketId),
    /// Report when the stream has taken all earlier deliveries, so that the connection holds none of them.
    Flush(oneshot::Sender<()>),
    /// End the connection, which no longer owns the session. MQTT 5 clients get DISCONNECT with the reason.
    Close(Close),
    /// Report the filters of the session, each with the QoS that was requested on this connection.
    Survey(oneshot::Sender<Vec<(MqttStr, QoS)>>),
}

/// Reason why the node ends a connection, with the reason code of the DISCONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Close {
    /// Another connection took the client id (0x8E).
    TakenOver,
    /// The node was without a lease for longer than `closeClientsAfter` (0x89).
    Fenced,
    /// A task of the session panicked (0x83).
    Failed,
    /// The queue of a transient session is full (0x97).
    QueueFull,
    /// The node has no memory for a further message to this client (0x97).
    MemoryLimit,
}

/// Outcome of a publish that may now be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Published {
    /// Matching sessions have the message (0x00).
    Accepted,
    /// No session matched (0x10).
    NoMatchingSubscribers,
    /// No matching session had room for the message, or the retained messages are at their limit (0x97).
    QuotaExceeded,
}

/// How a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ended {
    /// Whether the will is discarded: the client sent DISCONNECT with reason 0x00 ([MQTT-3.14.4-3]).
    pub drop_will: bool,
    /// Session expiry of the DISCONNECT; `None` if it carried none.
    pub expiry: Option<Duration>,
}

impl Ended {
    /// Returns the end of a connection whose CONNECT is refused after its session was opened. It leaves no will, and no session unless that
    /// was `present` before (docs/adr/0095-refused-connects.md).
    pub fn refused(present: bool) -> Self {
        Self { drop_will: true, expiry: (!present).then_some(Duration::ZERO) }
    }
}

/// The node as connections use it.
pub trait Sessions: Send + Sync + 'static {
    /// An opened session.
    type Session: Session;

    /// Returns whether clients are served. If not, CONNECT is answered with 0x88 (MQTT 3.1.1: 3) before it is checked.
    fn is_serving(&self) -> bool;

    /// Returns the scheduler in which connections take turns with the node's other tasks of clients.
    fn scheduler(&self) -> &Scheduler;

    /// Resolves to the highest revision of the access document that another node enforces after the call. Nodes that do not answer within
    /// a second do not count.
    fn highest_access_revision(&self) -> impl Future<Output = u64> + Send;

    /// Opens or resumes a session. Taking a session over closes its former connection, on whichever node it is.
    ///
    /// # Errors
    /// Returns the reason code for CONNACK; 0x88 if the client's shard does not answer within 5 s.
    fn connect(
        &self,
        request: ConnectRequest,
    ) -> impl Future<Output = Result<Connected<Self::Session>, ReasonCode>> + Send;
}

/// An opened session.
#[derive(Debug)]
pub struct Connected<S> {
    /// Session Present of CONNACK.
    pub session_present: bool,
    /// Messages that the full queue of a resumed session did not take since its last CONNECT.
    pub missed: u64,
    /// Filters of a resumed session, which must be checked against the rules in force.
    pub filters: Vec<MqttStr>,
    /// Requests of the connection.
    pub session: S,
    /// Events for the connection.
    pub events: events::Receiver,
    /// Bytes of the messages that wait for the connection, and the budget of the node.
    pub backlog: Backlog,
}

/// One session, owned by one connection.
///
/// A request starts at the call, so requests keep the order of the calls. Its effect does not depend on its future: the
/// connection may call [`end`](Self::end) and drop the futures of the requests that have no answer yet.
///
/// A future that yields an acknowledgement resolves only if the node held its lease after the work was done. Without a
/// lease it waits for the next lease of the same epoch. If the epoch ends first, it never resolves, and `Event::Close` ends
/// the connection.
pub trait Session: Send + Sync + 'static {
    /// Returns whether there is room for a message. It is refused otherwise.
    fn has_room(&self, message: &Message) -> bool;

    /// Starts a publish. Messages enter every queue in the order of the calls. A QoS 0 publish waits for no session.
    /// `packet_id` is set for QoS 2; a resent id joins the publish that it started.
    fn publish(
        &self,
        message: Message,
        packet_id: Option<PacketId>,
    ) -> impl Future<Output = Published> + Send + 'static;

    /// Starts a publish of QoS 0 as [`publish`](Self::publish) does, without the cost of an answer.
    ///
    /// Returns a pause if many such messages wait. The connection reads nothing until it ends, or further ones would be dropped.
    fn publish_unanswered(&self, message: Message) -> Option<BoxFuture<'static, ()>> {
        drop(self.publish(message, None));
        None
    }

    /// Handles PUBREL from the client, which frees the packet id. Resolves to `false` if the id was not in use (0x92).
    fn release(&self, packet_id: PacketId) -> impl Future<Output = bool> + Send + 'static;

    /// Adds subscriptions. Resolves to one reason code per filter for SUBACK: the granted QoS or a failure.
    fn subscribe(&self, subscriptions: Vec<Subscription>) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static;

    /// Removes subscriptions. Resolves to one reason code per filter for UNSUBACK.
    fn unsubscribe(&self, filters: Vec<MqttStr>) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static;

    /// Completes deliveries after PUBACK, PUBCOMP, or PUBREC with an error, and those of QoS 0 that have a packet id. Unknown ids
    /// are ignored. The caller has checked that each packet fits the QoS of its delivery.
    fn acknowledge_all(&self, packet_ids: &[PacketId]);

    /// Completes one delivery, as [`acknowledge_all`](Self::acknowledge_all) does.
    fn acknowledge(&self, packet_id: PacketId) {
        self.acknowledge_all(&[packet_id]);
    }

    /// Returns whether the node has so many unanswered SUBSCRIBEs and UNSUBSCRIBEs that this client should have only a few.
    fn is_congested(&self) -> bool {
        false
    }

    /// Removes subscriptions that the rules no longer allow. Unlike after [`unsubscribe`](Self::unsubscribe), the client does not keep
    /// the unacknowledged messages of shared subscriptions.
    fn revoke(&self, filters: Vec<MqttStr>) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static {
        self.unsubscribe(filters)
    }

    /// Completes a delivery that the client may not receive any more. A message of a shared subscription goes to another member
    /// when this one has left.
    fn withhold(&self, packet_id: PacketId);

    /// Completes an unsent delivery of a shared subscription if its message has gone to another member, as it does after
    /// [`revoke`](Self::revoke). Returns whether it has done so.
    fn drop_if_returned(&self, packet_id: PacketId) -> bool;

    /// Handles PUBREC from the client. Resolves once it is committed, and PUBREL may be sent; `false` if the packet id
    /// is unknown (0x92).
    fn received(&self, packet_id: PacketId) -> impl Future<Output = bool> + Send + 'static;

    /// Reports that the connection sends nothing more, and names the deliveries above QoS 0 that it has taken and not sent. Those
    /// and all later ones can still expire, and get no DUP on the next connection. Called at most once, before [`end`](Self::end).
    fn report_unsent(&self, packet_ids: &[PacketId]);

    /// Ends the connection's ownership. Called exactly once, also if the connection broke.
    ///
    /// Returns a future that resolves when the end is committed, if the order of the end and what the client does next matters:
    /// for a durable session and for one with a will. It also waits for the queued publishes, and after a normal DISCONNECT for the
    /// changes of subscriptions. The end does not depend on the future.
    fn end(&self, ended: Ended) -> Option<BoxFuture<'static, ()>>;
}
