//! Interface of connections to access control and to metrics.

use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use covey_codec::{MqttStr, Packet, QoS, ReasonCode};
use covey_contract::access::{CertificateName, OnDenial, Quotas};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Closed, Rejected};

/// Authenticates clients.
pub trait Guard: Send + Sync + 'static {
    /// A user with its rights.
    type Principal: Principal;
    /// What the server remembers between two steps of an enhanced authentication.
    type Exchange: Send + Sync + 'static;

    /// Authenticates a client and checks that the user may use the client id. `certificate` has the names in the client's
    /// certificate, which the listener has verified; without one it is empty.
    ///
    /// # Errors
    /// Returns the reason code for CONNACK: 0x86 for an unknown user or a wrong password, 0x87 for a client id that the
    /// user may not use, 0x88 if no rules are loaded, 0x89 if too many password checks are queued or the address failed
    /// too often.
    fn authenticate(
        &self,
        username: Option<&str>,
        password: Option<&[u8]>,
        client_id: &str,
        peer: IpAddr,
        certificate: &[CertificateName],
    ) -> impl Future<Output = Result<Arc<Self::Principal>, ReasonCode>> + Send;

    /// Performs one step of an enhanced authentication (MQTT 5, 4.12). `exchange` is the state after the previous step, and
    /// `None` in the first one.
    ///
    /// # Errors
    /// Returns the codes of [`Guard::authenticate`], and 0x8C for a method that is not accepted.
    fn authenticate_step(
        &self,
        exchange: Option<Self::Exchange>,
        request: AuthRequest<'_>,
    ) -> Result<AuthStep<Self::Exchange, Self::Principal>, ReasonCode>;

    /// Returns the principal under the rules in force, or `None` if the user no longer exists or may no longer use the
    /// client id. It is the same one if its rights have not changed: connections then check nothing again.
    fn refresh(&self, principal: &Arc<Self::Principal>, client_id: &str) -> Option<Arc<Self::Principal>>;

    /// Reads the rules of the user again if they may be from a cache, for the next [`Guard::refresh`]. Returns `false` if their source does
    /// not answer.
    fn reload(&self, principal: &Self::Principal, client_id: &str, peer: IpAddr) -> impl Future<Output = bool> + Send;

    /// Returns the ban of a client, as text for the log; `None` if it may connect.
    fn ban_of(&self, username: &str, client_id: &str, peer: IpAddr) -> Option<String>;

    /// Returns the ban of all clients with this address, as text for the log. Their connections are closed before TLS.
    fn ban_of_address(&self, peer: IpAddr) -> Option<String>;

    /// Returns a receiver of the revision. It is notified whenever the result of [`Guard::refresh`], of [`Guard::ban_of`] or of
    /// an access check may have changed, and when a listener refuses certificates of connected clients.
    fn revision(&self) -> watch::Receiver<u64>;

    /// Keeps a denial for people who ask why a client is refused.
    fn record(&self, denial: Denial<'_>);
}

/// Something that a client was refused.
#[derive(Debug, Clone, Copy)]
pub struct Denial<'a> {
    /// User name; for a CONNECT the one that the client has sent.
    pub username: &'a str,
    /// Client id; for a CONNECT the one that the client has sent.
    pub client_id: &'a str,
    /// Address of the client.
    pub peer: IpAddr,
    /// [`Denial::CONNECT`], `publish`, `subscribe` or `will`.
    pub action: &'static str,
    /// Topic name or filter; empty for a CONNECT.
    pub topic: &'a str,
    /// Explanation for people.
    pub reason: &'a str,
}

impl Denial<'_> {
    /// The action of a refused CONNECT.
    pub const CONNECT: &'static str = "connect";
}

/// What a client presents in one step of an enhanced authentication. Its `Debug` output hides the data.
#[derive(Clone, Copy)]
pub struct AuthRequest<'a> {
    /// Authentication Method of CONNECT.
    pub method: &'a str,
    /// Authentication Data; empty if the packet has none.
    pub data: &'a [u8],
    /// The user name in CONNECT, and that of the connection in a re-authentication; "" if there is none.
    pub username: &'a str,
    /// Client id, given or assigned.
    pub client_id: &'a str,
    /// Address of the client.
    pub peer: IpAddr,
}

impl fmt::Debug for AuthRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthRequest").field("method", &self.method).finish_non_exhaustive()
    }
}

/// Result of one step of an enhanced authentication.
#[derive(Debug)]
pub enum AuthStep<E, P> {
    /// The client has to answer this Authentication Data.
    Challenge(E, Bytes),
    /// The client is this user. The server's last Authentication Data follows, if the method has any.
    Done(Arc<P>, Option<Bytes>),
}

/// A user with the rights of one revision of the rules.
pub trait Principal: Send + Sync + 'static {
    /// Returns the user name.
    fn name(&self) -> &str;

    /// Returns when the client must have logged in again, because its token ends; `None` if never.
    fn ends(&self) -> Option<Instant>;

    /// Returns whether the user is in the access document, so that every node has its rules.
    fn is_in_document(&self) -> bool;

    /// Returns whether any rule of the user allows something.
    fn has_rights(&self) -> bool;

    /// Returns an estimate of the bytes that only this login holds, such as the rules of its token. It is called in each turn of the
    /// connection, so it must be cheap.
    fn own_bytes(&self) -> usize;

    /// Returns what all clients of the user may take of this node together; `None` if there is no limit.
    fn quotas(&self) -> Option<Quotas>;

    /// Checks that the user may publish to the topic at this QoS and with this retain flag.
    ///
    /// # Errors
    /// Returns [`Denied`] if not.
    fn may_publish(&self, client_id: &str, topic: &str, qos: QoS, retain: bool) -> Result<(), Denied>;

    /// Checks that the user may receive every topic that the filter matches.
    ///
    /// # Errors
    /// Returns [`Denied`] if not.
    fn may_subscribe(&self, client_id: &str, filter: &str, qos: QoS) -> Result<(), Denied>;

    /// Returns whether the user may receive some of the topics that the filter matches. A shared subscription is
    /// allowed as a whole or not at all, since what one member may not receive would stay with it.
    fn may_subscribe_in_part(&self, client_id: &str, filter: &MqttStr, qos: QoS) -> bool;

    /// Returns whether the user may receive messages of the topic. Asked for deliveries that may come from a
    /// subscription which was allowed in part, or under other rules.
    fn may_receive(&self, client_id: &str, topic: &MqttStr) -> bool;
}

/// The rules of a user do not allow an action.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Denied {
    /// Number of the rule that denies it, counted from 1; `None` if no rule allows it.
    pub rule: Option<usize>,
    /// Name of the `MqttAcl` that has the rule; `None` for an own rule of the user.
    pub acl: Option<Box<str>>,
    /// The `onDenial` setting of the rule; `None` if the rule has none.
    pub on_denial: Option<OnDenial>,
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.rule, &self.acl) {
            (Some(rule), Some(acl)) => write!(f, "rule {rule} of MqttAcl {acl} denies it"),
            (Some(rule), None) => write!(f, "rule {rule} denies it"),
            (None, _) => f.write_str("no rule allows it"),
        }
    }
}

/// Receives the events of connections, to count them. Methods may be called from any task and must not block.
pub trait Observer: Send + Sync + 'static {
    /// A successful CONNACK was queued for a client.
    fn opened(&self);

    /// A connection that was [`Observer::opened`] ended.
    fn closed(&self, reason: Closed);

    /// A socket was closed before it was [`Observer::opened`].
    fn rejected(&self, reason: Rejected);

    /// A packet was received from a client.
    fn received(&self, packet: &Packet);

    /// A packet other than PUBLISH was queued for a client.
    fn sent(&self, packet: &Packet);

    /// A PUBLISH was queued for a client.
    fn delivered(&self, qos: QoS);

    /// Bytes were received from a client.
    fn bytes_received(&self, bytes: usize);

    /// Bytes were written to a client's socket.
    fn bytes_sent(&self, bytes: usize);

    /// The rules denied a publish.
    fn publish_denied(&self);

    /// The rules denied one filter of a SUBSCRIBE.
    fn subscribe_denied(&self);

    /// A subscription was ended because the rules changed.
    fn subscription_revoked(&self);

    /// A message was dropped because it exceeds the client's maximum packet size.
    fn dropped_too_large(&self, qos: QoS);

    /// A retained message of QoS 0 was dropped because the volume of the node is nearly full.
    fn dropped_no_room(&self);

    /// A QoS 0 message that waited behind a retained copy was dropped for a newer one of its topic.
    fn dropped_outdated(&self);

    /// A message was dropped because it expired while it waited for the client to take others.
    fn dropped_expired(&self, qos: QoS);

    /// A queued message or a will was dropped because the rules no longer allow its topic.
    fn dropped_not_allowed(&self, qos: QoS);
}
