//! The section `mqtt` of the configuration.

use std::num::{NonZeroU16, NonZeroU32};

use serde::{Deserialize, Serialize};

use super::{Flapping, Rates};

/// Limits of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Mqtt {
    /// Connected clients per node.
    pub max_connections: u32,
    /// Largest packet in bytes; at most 16 MiB.
    pub max_packet_size: u32,
    /// Publishes at QoS 1 and 2 that a client may have unacknowledged.
    pub receive_maximum: u16,
    /// Deliveries at QoS 1 and 2 that a client may have unacknowledged; `None` leaves that to the client and its session.
    pub max_inflight: Option<NonZeroU16>,
    /// Highest topic alias that a client may use; 0 means none.
    pub topic_alias_maximum: u16,
    /// Enables subscription identifiers (MQTT 5, 3.8.2.1.2).
    pub subscription_identifiers: bool,
    /// Bytes of retained messages in the cluster.
    pub max_retained_bytes: u64,
    /// Retained messages per second that a node reads for the subscriptions of one user; `None` is no limit.
    pub retained_rate_per_user: Option<NonZeroU32>,
    /// Bytes that the connections of a node may hold together before it slows them down and closes those that are behind.
    pub max_buffered_bytes: u64,
    /// Longest keep alive of MQTT 5 clients in seconds; 0 accepts any, and none.
    pub max_keep_alive: u16,
    /// If true, the broker grants a filter that the rules allow only in part, and withholds the denied messages.
    pub grants_in_part: bool,
    /// Rates of clients.
    pub rates: Rates,
    /// `None` if clients may connect as often as they like.
    pub flapping: Option<Flapping>,
    /// Response Information for clients that ask for it; `{username}` and `{clientId}` are replaced. `None`: they get none.
    pub response_information: Option<String>,
}

impl Default for Mqtt {
    fn default() -> Self {
        Self {
            max_connections: 20_000,
            max_packet_size: 256 * 1024,
            receive_maximum: 64,
            max_inflight: None,
            topic_alias_maximum: 32,
            subscription_identifiers: true,
            max_retained_bytes: 256 << 20,
            retained_rate_per_user: None,
            max_buffered_bytes: 128 << 20,
            max_keep_alive: 0,
            grants_in_part: false,
            rates: Rates::default(),
            flapping: None,
            response_information: None,
        }
    }
}
