//! The bounds of connections, for a node and for each of its listeners.

use std::num::NonZeroU16;
use std::time::Duration;

use covey_contract::config::{Config, Flapping, Listener, Rates};

/// Bytes of unanswered packets of one client, unless a single packet may be larger.
const HELD_BYTES_MAX: usize = 1 << 20;

/// Largest CONNECT in bytes.
const CONNECT_SIZE_MAX: usize = 128 << 10;
/// Total bytes of the CONNECTs whose clients are not admitted yet.
const CONNECT_BYTES_MAX: usize = 16 << 20;
/// Sockets that may always wait for their admission.
const WAITING_MIN: usize = 1000;
/// Part of the clients of a node that may wait for their admission at once, after an outage.
const WAITING_SHARE: usize = 4;

/// Bounds of connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Clients that may be connected at once.
    pub max_connections: usize,
    /// Sockets whose clients are not admitted yet.
    pub waiting_max: usize,
    /// Largest packet in bytes that a client may send.
    pub max_packet_size: u32,
    /// Largest CONNECT in bytes. It is bounded separately, because its sender is not authenticated yet.
    pub connect_size_max: usize,
    /// Total bytes of the CONNECTs of clients that are not admitted yet, beyond the first KiB of each.
    pub connect_bytes_max: usize,
    /// Publishes at QoS 1 and 2 that a client may have unacknowledged; never zero.
    pub receive_maximum: u16,
    /// Deliveries at QoS 1 and 2 that any client may have unacknowledged; never zero.
    pub max_inflight: u16,
    /// Enables subscription identifiers. If false, the broker neither accepts nor sends them.
    pub subscription_identifiers: bool,
    /// Highest topic alias that a client may use. With 0 the broker sends no aliases either.
    pub topic_alias_maximum: u16,
    /// Bytes of unanswered packets of a client, for publishes and for other requests each. Above it the connection is
    /// not read. At least `max_packet_size`, so that one packet is always accepted.
    pub held_bytes_max: usize,
    /// Filters that one connection may subscribe to.
    pub max_subscriptions: usize,
    /// Whether a filter that the rules allow only in part may be subscribed to. What they deny is not delivered.
    pub grants_in_part: bool,
    /// Session expiry of an MQTT 5 client with Clean Start 0, a client id of its own and no Session Expiry Interval.
    pub expiry_when_unset: Duration,
    /// Upper bound of every session expiry, and the expiry of an MQTT 3.1.1 client with Clean Session 0.
    pub expiry_max: Duration,
    /// Upper bound of the keep alive of MQTT 5 clients, in seconds; `None` accepts any, including 0 (off).
    pub keep_alive_max: Option<u16>,
    /// Rates of clients.
    pub rates: Rates,
    /// When clients that connect again and again are banned; `None` if never.
    pub flapping: Option<Flapping>,
    /// Template of the Response Information, with `{username}` and `{clientId}`; `None` if clients get none.
    pub response_information: Option<String>,
    /// Time for each step of a new connection: the handshakes of its transport together, its CONNECT, and an enhanced authentication.
    pub connect_timeout: Duration,
    /// Unsent bytes in the kernel of all clients together for which more than 64 KiB wait there.
    pub send_buffer_bytes_max: usize,
    /// Time after which a client that reads nothing is closed.
    pub write_timeout: Duration,
    /// Time after which an MQTT 3.1.1 client is closed that has more publishes unacknowledged than the server holds.
    pub stall_timeout: Duration,
}

impl Limits {
    /// Returns the bounds of a configuration. The timeouts are fixed.
    pub fn from_config(config: &Config) -> Self {
        let max_connections = usize::try_from(config.mqtt.max_connections).unwrap_or(usize::MAX);
        Self {
            max_connections,
            waiting_max: (max_connections / WAITING_SHARE).max(WAITING_MIN),
            max_packet_size: config.mqtt.max_packet_size,
            connect_size_max: CONNECT_SIZE_MAX,
            connect_bytes_max: CONNECT_BYTES_MAX,
            receive_maximum: config.mqtt.receive_maximum.max(1),
            max_inflight: config.mqtt.max_inflight.map_or(u16::MAX, NonZeroU16::get),
            subscription_identifiers: config.mqtt.subscription_identifiers,
            topic_alias_maximum: config.mqtt.topic_alias_maximum,
            held_bytes_max: HELD_BYTES_MAX.max(usize::try_from(config.mqtt.max_packet_size).unwrap_or(usize::MAX)),
            max_subscriptions: usize::try_from(config.sessions.max_subscriptions).unwrap_or(usize::MAX),
            grants_in_part: config.mqtt.grants_in_part,
            expiry_when_unset: config.sessions.expiry_when_unset,
            expiry_max: config.sessions.expiry_max,
            keep_alive_max: Some(config.mqtt.max_keep_alive).filter(|seconds| *seconds > 0),
            rates: config.mqtt.rates,
            flapping: config.mqtt.flapping,
            response_information: config.mqtt.response_information.clone(),
            connect_timeout: Duration::from_secs(10),
            send_buffer_bytes_max: usize::try_from(config.mqtt.max_buffered_bytes).unwrap_or(usize::MAX),
            write_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(5),
        }
    }

    /// Returns these bounds with those that a listener sets.
    pub(super) fn of_listener(&self, listener: &Listener) -> Self {
        let max_connections = listener.max_connections.and_then(|count| usize::try_from(count).ok());
        Self {
            max_connections: max_connections.unwrap_or(self.max_connections),
            max_packet_size: listener.max_packet_size.unwrap_or(u32::MAX).min(self.max_packet_size),
            rates: listener.rates.or(self.rates),
            ..self.clone()
        }
    }
}
