//! The rates of clients in the configuration file.

use std::num::NonZeroU32;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::durations::seconds;

/// What clients may do in a second. What comes in ten seconds may come at once; `None` is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Rates {
    /// New connections of one IPv4 address or one IPv6 network (/64). Further ones are closed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_per_address: Option<NonZeroU32>,
    /// Publishes of one connection. Above it the connection is not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publishes_per_client: Option<NonZeroU32>,
    /// Bytes of the packets of one connection. Above it the connection is not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_client: Option<NonZeroU32>,
    /// Logins of one user. Further ones are refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_per_user: Option<NonZeroU32>,
    /// Publishes of all clients of one user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publishes_per_user: Option<NonZeroU32>,
    /// Bytes of these publishes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_user: Option<NonZeroU32>,
    /// Publishes of all clients of one address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publishes_per_address: Option<NonZeroU32>,
    /// Bytes of these publishes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_address: Option<NonZeroU32>,
    /// New connections of one listener. Further ones are closed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_per_listener: Option<NonZeroU32>,
    /// Publishes of all clients of one listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publishes_per_listener: Option<NonZeroU32>,
    /// Bytes of these publishes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_listener: Option<NonZeroU32>,
}

impl Rates {
    /// Returns these rates, with those of `others` where none is set.
    #[must_use]
    pub fn or(self, others: Self) -> Self {
        Self {
            connections_per_address: self.connections_per_address.or(others.connections_per_address),
            publishes_per_client: self.publishes_per_client.or(others.publishes_per_client),
            bytes_per_client: self.bytes_per_client.or(others.bytes_per_client),
            connections_per_user: self.connections_per_user.or(others.connections_per_user),
            publishes_per_user: self.publishes_per_user.or(others.publishes_per_user),
            bytes_per_user: self.bytes_per_user.or(others.bytes_per_user),
            publishes_per_address: self.publishes_per_address.or(others.publishes_per_address),
            bytes_per_address: self.bytes_per_address.or(others.bytes_per_address),
            connections_per_listener: self.connections_per_listener.or(others.connections_per_listener),
            publishes_per_listener: self.publishes_per_listener.or(others.publishes_per_listener),
            bytes_per_listener: self.bytes_per_listener.or(others.bytes_per_listener),
        }
    }
}

/// When a broker bans a client that connects again and again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Flapping {
    /// Connections that a client may open in a minute.
    pub connects_per_minute: u32,
    /// Duration of the ban.
    #[serde(rename = "banSeconds", with = "seconds")]
    pub ban: Duration,
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    #[test]
    fn only_rates_that_are_set_are_in_the_file_and_none_is_zero() {
        let config = |rates: &str| {
            Config::parse(&format!("cluster: {{name: prod, uid: u-1, replicas: 3}}\nmqtt: {{rates: {{{rates}}}}}\n"))
        };
        let limited = config("publishesPerClient: 5").unwrap();
        assert_eq!(limited.mqtt.rates, Rates { publishes_per_client: NonZeroU32::new(5), ..Rates::default() });
        let text = limited.to_yaml().unwrap();
        assert!(text.contains("publishesPerClient: 5") && !text.contains("bytesPerClient"), "{text}");
        assert!(["PerUser", "PerAddress", "PerListener"].iter().all(|rate| !text.contains(rate)), "{text}");
        assert_eq!(Config::parse(&text).unwrap(), limited);
        assert!(!config("").unwrap().to_yaml().unwrap().contains("rates"));
        assert!(!text.contains("flapping"), "{text}");
        assert!(config("publishesPerClient: 0").is_err());
    }
}
