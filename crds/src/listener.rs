//! `spec.listeners`: the ports that clients connect to.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::format::{OBJECT, PORT};
use crate::network::{address_blocks, sources};
use crate::rates::Rates;
use crate::value::Quantity;

/// A port that MQTT clients connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": "(self.protocol in ['mqtts', 'wss']) == has(self.tls)",
     "message": "listeners[].tls is needed for the protocols mqtts and wss, and only for them"},
    {"rule": "self.protocol in ['ws', 'wss'] || !has(self.webSocket)",
     "message": "listeners[].webSocket needs the protocol ws or wss"},
])))]
pub struct Listener {
    /// Unique name of the port: at most 15 lower case letters, digits and single dashes.
    #[schemars(length(min = 1, max = 15), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{PORT}') && !self.contains('--')"),
         "message": "a listener's name is a port name: lower case letters, digits and single dashes, a letter first"},
        {"rule": "!(self in ['peer', 'admin', 'http'])", "message": "peer, admin and http are names of the broker's own ports"}
    ])))]
    pub name: String,
    /// Transport of MQTT 5.0 and 3.1.1: mqtt (TCP, the default), mqtts (TLS), ws (WebSocket) or wss (WebSocket over TLS).
    #[serde(default)]
    pub protocol: Protocol,
    /// Unique TCP port of the pods and of the Service, 1024 to 65535.
    #[schemars(range(min = 1024, max = 65535), extend("x-kubernetes-validations" = json!([
        {"rule": "!(self in [7883, 7884, 9464])", "message": "7883, 7884 and 9464 are the broker's own ports"}
    ])))]
    pub port: u16,
    /// Certificates, for the protocols mqtts and wss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<ListenerTls>,
    /// Which requests are accepted, for the protocols ws and wss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_socket: Option<WebSocket>,
    /// Load balancers that tell the address of the client with the PROXY protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Credentials that this port accepts: Password, Scram, X509 and ServiceAccount for MqttUsers; Jwt, Sql and Http for the sources in spec.authentication, which are asked in this order; Anonymous. Default: all that the cluster has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 8), extend("x-kubernetes-list-type" = "set"))]
    pub authentication: Option<Vec<Credentials>>,
    /// Client connections that one node accepts on this port, 1 to 1000000. They count towards mqtt.maxConnectionsPerNode too, which is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    pub max_connections_per_node: Option<u32>,
    /// Largest MQTT packet that a client may send to this port, from 1Ki to mqtt.maxPacketSize, which is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_packet_size: Option<Quantity>,
    /// Rates of the clients of this port. Each that is set replaces that of mqtt.rates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rates: Option<Rates>,
    /// Sources that may connect to this port, 1 to 16, with the fields of a NetworkPolicyPeer: podSelector, namespaceSelector, ipBlock. Absent: anyone. Enforced by the NetworkPolicy of spec.networkPolicy. A change does not restart pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "sources")]
    pub from: Option<Vec<Map<String, Value>>>,
}

impl Default for Listener {
    fn default() -> Self {
        Self {
            name: "mqtt".into(),
            protocol: Protocol::Mqtt,
            port: covey_contract::names::PORT_MQTT,
            tls: None,
            web_socket: None,
            proxy_protocol: None,
            authentication: None,
            max_connections_per_node: None,
            max_packet_size: None,
            rates: None,
            from: None,
        }
    }
}

/// Transport of a listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Mqtt,
    Mqtts,
    Ws,
    Wss,
}

/// A way in which a client proves who it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Credentials {
    Password,
    Scram,
    X509,
    ServiceAccount,
    Jwt,
    Sql,
    Http,
    Anonymous,
}

/// Certificates of a listener.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": "(self.clientAuth == 'None') != has(self.clientCaSecretName)",
     "message": "tls.clientCaSecretName is needed for clientAuth Optional and Required, and only for them"},
])))]
pub struct ListenerTls {
    /// Name of a Secret of type kubernetes.io/tls in this namespace, for example one of cert-manager. A new certificate is used within about a minute, and no client is disconnected.
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{OBJECT}')"), "message": "tls.secretName must be the name of a Secret"}
    ])))]
    pub secret_name: String,
    /// Names of up to 7 more Secrets of type kubernetes.io/tls, for other host names. A client gets the first certificate that is valid for the name that it asks for (SNI), and otherwise that of secretName.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 7), inner(length(min = 1, max = 253)), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.all(name, name.matches('{OBJECT}'))"), "message": "tls.additionalSecretNames must be names of Secrets"}
    ])))]
    pub additional_secret_names: Vec<String>,
    /// Whether clients present a certificate: None (the default), Optional (a wrong one is refused) or Required. A client whose certificate names an MqttUser with authentication.x509 needs no password.
    #[serde(default)]
    pub client_auth: ClientAuth,
    /// Name of a Secret with the authorities of clients in the key ca.crt and, if some certificates are revoked, their revocation lists in the key ca.crl.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = json!([
        {"rule": format!("self.matches('{OBJECT}')"), "message": "tls.clientCaSecretName must be the name of a Secret"}
    ])))]
    pub client_ca_secret_name: Option<String>,
}

impl ListenerTls {
    /// Returns the names of the Secrets with the listener's certificates, that of the default one first.
    pub fn secret_names(&self) -> Vec<String> {
        std::iter::once(&self.secret_name).chain(&self.additional_secret_names).cloned().collect()
    }
}

/// Whether clients present a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ClientAuth {
    #[default]
    None,
    Optional,
    Required,
}

/// Requests for a WebSocket that are accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct WebSocket {
    /// Path of the URL that clients use; default /mqtt.
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = json!([
        {"rule": "self.matches('^/[A-Za-z0-9._~/-]*$')", "message": "webSocket.path must look like /mqtt"}
    ])))]
    pub path: String,
    /// Origins of the pages that may connect, such as https://shop.example.org; at most 16. Default: any, and clients that are no browsers. With a list, only these pages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(min = 1, max = 253)))]
    pub origins: Vec<String>,
}

impl Default for WebSocket {
    fn default() -> Self {
        Self { path: "/mqtt".into(), origins: vec![] }
    }
}

/// Load balancers that use the PROXY protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = json!([
    {"rule": "size(self.trusted) > 0", "message": "proxyProtocol.trusted must name at least one block of addresses"},
])))]
pub struct ProxyProtocol {
    /// Blocks of addresses of the load balancers, 1 to 16. Connections from there must begin with a PROXY header of version 1 or 2, and others must not.
    #[schemars(schema_with = "address_blocks")]
    pub trusted: Vec<String>,
}
