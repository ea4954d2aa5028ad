//! Parses and checks `spec.listeners`.

use covey_contract::{config, names};
use covey_crds::{ClientAuth, Credentials, Listener, ListenerTls, MqttClusterSpec, Protocol, format};

use super::{Problems, network, proxy, rates};

/// The Secrets with the certificates of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerSecrets {
    pub listener: String,
    /// Names of the Secrets with a certificate and its key, that of the default one first.
    pub certificates: Vec<String>,
    /// Name of the Secret with the authorities of clients. Absent if these present no certificates.
    pub client_ca: Option<String>,
}

/// A Secret, and its keys with the names of the files that the broker reads, in the order in which to write them.
pub type SecretFiles<'a> = (&'a str, [(&'static str, &'static str); 2]);

impl ListenerSecrets {
    /// Returns the Secrets and the files in the listener's folder.
    pub fn files(&self) -> impl Iterator<Item = SecretFiles<'_>> {
        let own = names::LISTENER_CERTIFICATES.map(|(chain, key)| [(names::TLS_KEY, key), (names::TLS_CERT, chain)]);
        let of_clients = [(names::TLS_CRL, names::CLIENT_CRL), (names::TLS_CA, names::CLIENT_CA)];
        self.certificates
            .iter()
            .map(String::as_str)
            .zip(own)
            .chain(self.client_ca.iter().map(move |name| (name.as_str(), of_clients)))
    }
}

pub(super) fn validate(spec: &MqttClusterSpec, problems: &mut Problems) -> Vec<config::Listener> {
    problems.expect(!spec.listeners.is_empty(), "listeners must name at least one listener");
    problems.expect(spec.listeners.len() <= 8, "listeners must not be more than 8");
    for (position, listener) in spec.listeners.iter().enumerate() {
        check_port(listener, problems);
        let earlier = || spec.listeners.iter().take(position);
        problems.expect(!earlier().any(|other| other.name == listener.name), "every listener needs a unique name");
        problems.expect(!earlier().any(|other| other.port == listener.port), "every listener needs a unique port");
    }
    spec.listeners.iter().map(|listener| parse(listener, spec, problems)).collect()
}

fn check_port(listener: &Listener, problems: &mut Problems) {
    let name = listener.name.as_str();
    problems.expect(
        format::is_port_name(name),
        "a listener's name is a port name: lower case letters, digits and single dashes, a letter first",
    );
    problems
        .expect(!["peer", "admin", "http"].contains(&name), "peer, admin and http are names of the broker's own ports");
    problems.expect(listener.port >= 1024, "the port of a listener must be between 1024 and 65535");
    problems.expect(
        ![names::PORT_PEER, names::PORT_ADMIN, names::PORT_HTTP].contains(&listener.port),
        "7883, 7884 and 9464 are the broker's own ports",
    );
}

/// Returns the protocol as the broker's configuration has it.
pub(crate) fn protocol_of(listener: &Listener) -> config::Protocol {
    match listener.protocol {
        Protocol::Mqtt => config::Protocol::Mqtt,
        Protocol::Mqtts => config::Protocol::Mqtts,
        Protocol::Ws => config::Protocol::Ws,
        Protocol::Wss => config::Protocol::Wss,
    }
}

fn parse(listener: &Listener, spec: &MqttClusterSpec, problems: &mut Problems) -> config::Listener {
    let protocol = protocol_of(listener);
    problems.expect(
        protocol.has_tls() == listener.tls.is_some(),
        "listeners[].tls is needed for the protocols mqtts and wss, and only for them",
    );
    problems.expect(
        protocol.has_web_socket() || listener.web_socket.is_none(),
        "listeners[].webSocket needs the protocol ws or wss",
    );
    if let Some(tls) = &listener.tls {
        check_tls(tls, problems);
    }
    let requests = listener.web_socket.clone().unwrap_or_default();
    let is_path = |path: &str| path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._~/-".contains(&byte));
    problems.expect(
        requests.path.starts_with('/') && requests.path.len() <= 253 && is_path(&requests.path),
        "webSocket.path must look like /mqtt",
    );
    problems.expect(requests.origins.len() <= 16, "webSocket.origins must not have more than 16 entries");
    let trusted = listener.proxy_protocol.as_ref().map(|proxy| proxy.trusted.as_slice());
    problems.expect(
        trusted.is_none_or(|trusted| !trusted.is_empty()),
        "proxyProtocol.trusted must name at least one block of addresses",
    );
    config::Listener {
        name: listener.name.clone(),
        protocol,
        port: listener.port,
        additional_certificates: listener.tls.as_ref().map_or(0, |tls| tls.additional_secret_names.len()),
        client_auth: match listener.tls.as_ref().map_or(ClientAuth::None, |tls| tls.client_auth) {
            ClientAuth::None => config::ClientAuth::None,
            ClientAuth::Optional => config::ClientAuth::Optional,
            ClientAuth::Required => config::ClientAuth::Required,
        },
        web_socket: config::WebSocket { path: requests.path, origins: requests.origins },
        proxies: network::blocks("proxyProtocol.trusted", trusted.unwrap_or_default(), problems),
        proxy_port: spec.proxy.as_ref().and_then(|proxy| proxy::port_for_proxy(proxy, listener)),
        proxy_ends_tls: spec.proxy.as_ref().is_some_and(|proxy| proxy.terminate_tls.contains(&listener.name)),
        authentication: authentication(listener, spec, problems),
        max_connections: listener
            .max_connections_per_node
            .inspect(|count| problems.range("listeners[].maxConnectionsPerNode", *count, 1_000_000)),
        max_packet_size: max_packet_size(listener, spec, problems),
        rates: rates::validate("listeners[]", &listener.rates.clone().unwrap_or_default(), problems),
    }
}

/// Returns the credentials that a listener names, and checks that a client can have each of them there.
fn authentication(
    listener: &Listener,
    spec: &MqttClusterSpec,
    problems: &mut Problems,
) -> Option<Vec<config::Credentials>> {
    let (named, sources) = (listener.authentication.as_ref()?, &spec.authentication);
    problems.expect(!named.is_empty(), "listeners[].authentication must not be empty: leave it out to accept all");
    let has_certificates = listener.tls.as_ref().is_some_and(|tls| tls.client_auth != ClientAuth::None);
    let parse = |credentials: &Credentials| {
        let (parsed, needs) = match credentials {
            Credentials::Password => (config::Credentials::Password, None),
            Credentials::Scram => (config::Credentials::Scram, None),
            Credentials::ServiceAccount => (config::Credentials::ServiceAccount, None),
            Credentials::X509 => (config::Credentials::X509, Some(("tls.clientAuth", has_certificates))),
            Credentials::Jwt => (config::Credentials::Jwt, Some(("authentication.jwt", sources.jwt.is_some()))),
            Credentials::Sql => (config::Credentials::Sql, Some(("authentication.sql", sources.sql.is_some()))),
            Credentials::Http => (config::Credentials::Http, Some(("authentication.http", sources.http.is_some()))),
            Credentials::Anonymous => (config::Credentials::Anonymous, Some(("acl.anonymous", spec.acl.anonymous))),
        };
        if let Some((field, is_set)) = needs {
            problems
                .expect(is_set, &format!("listener {} accepts {credentials:?}, which needs {field}", listener.name));
        }
        parsed
    };
    Some(named.iter().map(parse).collect())
}

fn max_packet_size(listener: &Listener, spec: &MqttClusterSpec, problems: &mut Problems) -> Option<u32> {
    let bytes = problems.bytes("listeners[].maxPacketSize", listener.max_packet_size.as_ref()?);
    let fits = (1024..=spec.mqtt.max_packet_size.bytes()?).contains(&bytes);
    problems.expect(fits, "listeners[].maxPacketSize must be between 1Ki and mqtt.maxPacketSize");
    u32::try_from(bytes).ok()
}

fn check_tls(tls: &ListenerTls, problems: &mut Problems) {
    problems.expect(format::is_object_name(&tls.secret_name), "tls.secretName must be the name of a Secret");
    let additional = &tls.additional_secret_names;
    problems.expect(
        additional.len() < names::LISTENER_CERTIFICATES.len(),
        "tls.additionalSecretNames must not be more than 7",
    );
    problems.expect(
        additional.iter().all(|name| format::is_object_name(name)),
        "tls.additionalSecretNames must be names of Secrets",
    );
    problems.expect(
        tls.client_ca_secret_name.as_deref().is_none_or(format::is_object_name),
        "tls.clientCaSecretName must be the name of a Secret",
    );
    problems.expect(
        (tls.client_auth == ClientAuth::None) != tls.client_ca_secret_name.is_some(),
        "tls.clientCaSecretName is needed for clientAuth Optional and Required, and only for them",
    );
}

/// Returns the Secrets of the listeners that have TLS.
pub(super) fn secrets(spec: &MqttClusterSpec) -> Vec<ListenerSecrets> {
    let secrets = |listener: &Listener| {
        listener.tls.as_ref().map(|tls| ListenerSecrets {
            listener: listener.name.clone(),
            certificates: tls.secret_names(),
            client_ca: tls.client_ca_secret_name.clone(),
        })
    };
    spec.listeners.iter().filter_map(secrets).collect()
}
