//! How fast clients may connect and publish: rates of a cluster and its listeners, flapping, and quotas of users.

use std::num::NonZeroU32;

use covey_contract::access;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::value::{Quantity, Time, at_least, between};

/// Returns the validation rules of `mqtt.rates`. Only the operator checks the same for a listener, because Kubernetes 1.33 finds these
/// rules too expensive in a list.
pub(crate) fn validations() -> Value {
    let rule = |field| json!({"rule": at_least(&format!("self.{field}"), "1Ki"), "message": format!("rates.{field} must be at least 1Ki")});
    ["bytesPerClient", "bytesPerUser", "bytesPerAddress", "bytesPerListener"].into_iter().map(rule).collect()
}

/// What clients may do in a second. What comes in ten seconds may come at once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Rates {
    /// New connections per second of one IPv4 address or one IPv6 network (/64), 1 to 100000. Each broker counts for itself, and closes further ones before TLS and CONNECT. Default: any number, because a gateway or a load balancer without the PROXY protocol has one address for all its clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100_000))]
    pub connections_per_address: Option<u32>,
    /// Messages per second that one client may publish, 1 to 1000000. A faster client is read more slowly and loses nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub publishes_per_client: Option<u32>,
    /// Bytes per second that one client may send, at least 1Ki. A faster client is read more slowly and loses nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_client: Option<Quantity>,
    /// Logins per second of one user at one broker, 1 to 100000. Further ones are refused with 0x9F. It holds for users of every source, and not for anonymous clients. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100_000))]
    pub connections_per_user: Option<u32>,
    /// Messages per second that all clients of one user may publish to one broker, 1 to 1000000. It holds for users of every source, beside the quotas of an MqttUser, and not for anonymous clients. Faster clients are read more slowly and lose nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub publishes_per_user: Option<u32>,
    /// Bytes per second that all clients of one user may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_user: Option<Quantity>,
    /// Messages per second that all clients of one IPv4 address or one IPv6 network (/64) may publish to one broker, 1 to 1000000. Faster clients are read more slowly and lose nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub publishes_per_address: Option<u32>,
    /// Bytes per second that all clients of one IPv4 address or one IPv6 network (/64) may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_address: Option<Quantity>,
    /// New connections per second of one listener of one broker, 1 to 100000. Further ones are closed before TLS and CONNECT. Strangers can use it up, so set connectionsPerAddress too. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 100_000))]
    pub connections_per_listener: Option<u32>,
    /// Messages per second that all clients of one listener may publish to one broker, 1 to 1000000. Faster clients are read more slowly and lose nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub publishes_per_listener: Option<u32>,
    /// Bytes per second that all clients of one listener may publish to one broker, at least 1Ki. Faster clients are read more slowly and lose nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_listener: Option<Quantity>,
}

/// Bans of clients that connect again and again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": between("self.ban", "1s", "1h"), "message": "mqtt.flapping.ban must be between 1s and 1h"},
])))]
pub struct Flapping {
    /// Connections that one client id of a user may open to one broker in a minute, 1 to 10000; default 15. The next attempt begins the ban.
    #[schemars(range(min = 1, max = 10_000))]
    pub connects_per_minute: u32,
    /// How long that broker refuses the client, 1s to 1h; default 5m.
    pub ban: Time,
}

impl Default for Flapping {
    fn default() -> Self {
        Self { connects_per_minute: 15, ban: Time::new("5m") }
    }
}

/// What all clients of a user may take of each broker together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": at_least("self.bytesPerSecond", "1Ki"), "message": "quotas.bytesPerSecond must be at least 1Ki"},
])))]
pub struct Quotas {
    /// Clients that may be connected to one broker, 1 to 1000000. Further ones are refused with 0x97; a lower number disconnects none. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub connections: Option<u32>,
    /// Messages per second that they may publish to one broker, 1 to 1000000. Faster clients are read more slowly and lose nothing. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub publishes_per_second: Option<u32>,
    /// Bytes per second that they may publish to one broker, at least 1Ki. Default: any number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<Quantity>,
}

impl Quotas {
    /// Returns the quotas as the access document has them.
    ///
    /// # Errors
    /// A sentence if one of them is too low or malformed.
    pub fn to_access(&self) -> Result<access::Quotas, String> {
        let limit = |field: &str, least: u64, value: Option<u64>| match value {
            Some(value) if value < least => Err(format!("quotas.{field} must be a number of at least {least}")),
            // No broker reads more than 4 GiB a second.
            _ => Ok(value.and_then(|value| NonZeroU32::new(u32::try_from(value).unwrap_or(u32::MAX)))),
        };
        let bytes = self.bytes_per_second.as_ref().map(|bytes| bytes.bytes().unwrap_or(0));
        Ok(access::Quotas {
            connections: limit("connections", 1, self.connections.map(u64::from))?,
            publishes_per_second: limit("publishesPerSecond", 1, self.publishes_per_second.map(u64::from))?,
            bytes_per_second: limit("bytesPerSecond", 1024, bytes)?,
        })
    }
}
