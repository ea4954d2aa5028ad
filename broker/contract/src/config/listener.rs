//! The ports for clients in the configuration file.

use serde::{Deserialize, Serialize};

use super::Rates;
use crate::address::Block;

/// A port for clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Listener {
    /// Name, used as the label `listener` of metrics. The certificate is in the folder of this name in `paths.listeners`.
    pub name: String,
    /// Transport.
    #[serde(default)]
    pub protocol: Protocol,
    /// TCP port of ordinal 0; the node listens on `port + ordinal * peers.portStep`.
    pub port: u16,
    /// Number of certificates besides the first, for other server names; at most 7.
    #[serde(default, skip_serializing_if = "is_default")]
    pub additional_certificates: usize,
    /// Certificates of clients, with TLS.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_auth: ClientAuth,
    /// Requests that are accepted, with WebSocket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub web_socket: WebSocket,
    /// Proxies that begin each connection with a PROXY header. Other clients must not send one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxies: Vec<Block>,
    /// TCP port of ordinal 0 for the cluster's own proxy: every connection to it begins with a PROXY header, whatever its
    /// address is. The network has to keep others away.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxy_port: Option<u16>,
    /// Whether connections to `proxyPort` have no TLS, because the proxy has ended it. Ignored with `clientAuth`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxy_ends_tls: bool,
    /// Credentials that the listener accepts; sources of users are asked in this order. `None`: [`Credentials::ALL`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub authentication: Option<Vec<Credentials>>,
    /// Connected clients per node. They count towards `mqtt.maxConnections` too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_connections: Option<u32>,
    /// Largest packet in bytes, if it is less than `mqtt.maxPacketSize`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_packet_size: Option<u32>,
    /// Rates that replace those of `mqtt.rates`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rates: Rates,
}

impl Listener {
    /// Returns a listener for MQTT over TCP.
    pub fn new(name: &str, port: u16) -> Self {
        Self {
            name: name.into(),
            protocol: Protocol::Mqtt,
            port,
            additional_certificates: 0,
            client_auth: ClientAuth::None,
            web_socket: WebSocket::default(),
            proxies: vec![],
            proxy_port: None,
            proxy_ends_tls: false,
            authentication: None,
            max_connections: None,
            max_packet_size: None,
            rates: Rates::default(),
        }
    }
}

/// Returns whether a field can be left out: a broker of an earlier version does not know those that are new.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A way in which a client proves who it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credentials {
    /// The password of a user of the access document, in CONNECT.
    Password,
    /// SCRAM-SHA-256 with the password of a user of the access document.
    Scram,
    /// The certificate of a user of the access document.
    X509,
    /// The ServiceAccount token of a user of the access document.
    ServiceAccount,
    /// A token of `authentication.jwt`.
    Jwt,
    /// A password in the database of `authentication.sql`.
    Sql,
    /// A password that the service of `authentication.http` accepts.
    Http,
    /// None.
    Anonymous,
}

impl Credentials {
    /// All kinds, in the default order.
    pub const ALL: &[Self] = &[
        Self::Password,
        Self::Scram,
        Self::X509,
        Self::ServiceAccount,
        Self::Jwt,
        Self::Sql,
        Self::Http,
        Self::Anonymous,
    ];
}

/// Transport of a listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    #[default]
    Mqtt,
    /// TLS.
    Mqtts,
    /// WebSocket.
    Ws,
    /// WebSocket over TLS.
    Wss,
}

impl Protocol {
    /// Returns the scheme of URIs, which is the value of the label `protocol` too.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Mqtts => "mqtts",
            Self::Ws => "ws",
            Self::Wss => "wss",
        }
    }

    /// Returns whether connections are encrypted.
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Mqtts | Self::Wss)
    }

    /// Returns whether MQTT is carried in WebSocket frames.
    pub fn has_web_socket(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }
}

/// How a listener with TLS treats the certificates of clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAuth {
    /// They are not asked for one.
    #[default]
    None,
    /// One that is presented must be valid.
    Optional,
    /// Without a valid one the handshake fails.
    Required,
}

/// Requests for a WebSocket that are accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct WebSocket {
    /// Path of the request.
    pub path: String,
    /// Values of the header `Origin` that are accepted. Empty: any, and none.
    pub origins: Vec<String>,
}

impl Default for WebSocket {
    fn default() -> Self {
        Self { path: "/mqtt".into(), origins: vec![] }
    }
}
