//! Checks `spec.proxy`.

use std::collections::BTreeMap;

use covey_crds::{ClientAuth, Listener, ListenerTls, MqttClusterSpec, Protocol, Proxy, ProxyKind, Quantity, format};

use super::{Problems, resources};
use crate::cluster::build::PROXY_METRICS;

/// Distance between the port of a listener and the one on which a broker expects HAProxy. The ports follow from each other, so
/// that a listener keeps both when others are added or removed.
const DISTANCE: u16 = 10_000;
/// The same where HAProxy ends TLS. It differs, so that during a rollout no HAProxy sends plain text to a port with TLS.
const DISTANCE_WITHOUT_TLS: u16 = 20_000;
/// Memory for one connection. An idle one takes 4 KiB, one that transfers twice 16 KiB for its buffers.
const CONNECTION_BYTES: u64 = 32 << 10;
/// The same with the state and the two buffers of a TLS session.
const TLS_CONNECTION_BYTES: u64 = 96 << 10;

/// HAProxy between clients and brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatedProxy {
    pub kind: ProxyKind,
    /// Pods of a Deployment.
    pub replicas: u32,
    pub image: String,
    /// Connections that one pod accepts.
    pub max_connections: u64,
    /// Names of the listeners on which the client id chooses the broker.
    pub sticky: Vec<String>,
    /// Quantities by resource name, such as `cpu`.
    pub requests: BTreeMap<String, String>,
    pub limits: BTreeMap<String, String>,
    /// Whether a pod of it takes clients and reaches all brokers. [`super::validate`] returns false; a pass sets it.
    pub is_ready: bool,
}

pub(super) fn validate(spec: &MqttClusterSpec, image: &str, problems: &mut Problems) -> Option<ValidatedProxy> {
    let proxy = spec.proxy.as_ref()?;
    problems.range("proxy.replicas", proxy.replicas, 32);
    problems.expect(
        proxy.image.as_deref().is_none_or(|image| image.len() <= 512 && format::is_image(image)),
        "proxy.image must look like registry.example.org/haproxy:3.2, with tag or digest",
    );
    problems.expect(
        spec.network_policy.enabled,
        "proxy needs networkPolicy.enabled: true: others that reach the brokers' ports for HAProxy could name any address \
         as theirs",
    );
    let fits = |listener: &Listener| listener.name != PROXY_METRICS && is_free(spec, listener, DISTANCE);
    problems.expect(
        spec.listeners.iter().all(fits),
        "with proxy, brokers also listen on the port of each listener plus 10000, which must be free and at most 65535, and \
         no listener can be called proxy-metrics",
    );
    check_listeners(spec, proxy, problems);
    let each = if proxy.terminate_tls.is_empty() { CONNECTION_BYTES } else { TLS_CONNECTION_BYTES };
    let (requests, limits) = resources::validate("proxy.resources", &proxy.resources, problems);
    Some(ValidatedProxy {
        kind: proxy.kind,
        replicas: proxy.replicas,
        image: proxy.image.clone().unwrap_or_else(|| image.to_owned()),
        max_connections: Quantity::bytes(&proxy.resources.limits.memory).unwrap_or_default() / each,
        sticky: proxy.sticky_by_client_id.clone(),
        requests,
        limits,
        is_ready: false,
    })
}

/// Checks that HAProxy can do for each listener what it is named for.
fn check_listeners(spec: &MqttClusterSpec, proxy: &Proxy, problems: &mut Problems) {
    let named = |name: &String| spec.listeners.iter().find(|listener| listener.name == *name);
    let can_end = |tls: &ListenerTls| tls.client_auth == ClientAuth::None && tls.additional_secret_names.is_empty();
    problems.expect(
        proxy
            .terminate_tls
            .iter()
            .all(|name| named(name).and_then(|listener| listener.tls.as_ref()).is_some_and(can_end)),
        "proxy.terminateTls must name listeners with tls, with one certificate, and without tls.clientAuth: brokers \
         would not see the certificates of clients",
    );
    problems.expect(
        proxy.terminate_tls.iter().filter_map(named).all(|listener| is_free(spec, listener, DISTANCE_WITHOUT_TLS)),
        "with proxy.terminateTls, brokers listen on the port of the listener plus 20000, which must be free and \
         at most 65535",
    );
    let shows_connect = |listener: &Listener| match listener.protocol {
        Protocol::Mqtt => true,
        Protocol::Mqtts => proxy.terminate_tls.contains(&listener.name),
        Protocol::Ws | Protocol::Wss => false,
    };
    problems.expect(
        proxy.sticky_by_client_id.iter().all(|name| named(name).is_some_and(shows_connect)),
        "proxy.stickyByClientId must name listeners with the protocol mqtt, or with mqtts that are in \
         proxy.terminateTls",
    );
}

/// Returns whether there is a port at this distance from that of a listener, and no listener has it.
fn is_free(spec: &MqttClusterSpec, listener: &Listener, distance: u16) -> bool {
    listener.port.checked_add(distance).is_some_and(|port| spec.listeners.iter().all(|other| other.port != port))
}

/// Returns the port on which brokers expect HAProxy for a listener. `None` if there is no such port.
pub(super) fn port_for_proxy(proxy: &Proxy, listener: &Listener) -> Option<u16> {
    let ends_tls = proxy.terminate_tls.contains(&listener.name);
    listener.port.checked_add(if ends_tls { DISTANCE_WITHOUT_TLS } else { DISTANCE })
}

#[cfg(test)]
mod tests {
    use super::super::{ImageDefaults, pod_security, validate};
    use crate::cluster::build;
    use crate::cluster::evictions::Evictions;
    use crate::test_support::cluster;

    #[test]
    fn what_cannot_work_with_a_proxy_is_refused_in_sentences() {
        let port = |port: u16| format!("{{name: a, port: {port}}}");
        let secure = |proxy: &str, protocol: &str, port: u16, more: &str| {
            let listener = format!("{{name: a, protocol: {protocol}, port: {port}, tls: {{secretName: own{more}}}}}");
            format!("proxy: {{{proxy}}}, listeners: [{listener}, {{name: b, port: 22000}}]")
        };
        let (ends, both) = ("terminateTls: [a]", "terminateTls: [a], stickyByClientId: [a]");
        for (spec, sentence) in [
            (secure(ends, "mqtts", 8883, ", clientAuth: Required, clientCaSecretName: ca"), "without tls.clientAuth"),
            (secure(ends, "wss", 8883, ", clientAuth: Optional, clientCaSecretName: ca"), "without tls.clientAuth"),
            ("proxy: {terminateTls: [mqtt]}".to_owned(), "must name listeners with tls"),
            ("proxy: {terminateTls: [none]}".to_owned(), "must name listeners with tls"),
            (secure(ends, "mqtts", 2000, ""), "plus 20000"),
            (secure(ends, "mqtts", 45_536, ""), "plus 20000"),
            (secure("stickyByClientId: [a]", "mqtts", 8883, ""), "stickyByClientId must name"),
            (secure(both, "wss", 8883, ""), "stickyByClientId must name"),
            ("proxy: {stickyByClientId: [none]}".to_owned(), "stickyByClientId must name"),
            ("proxy: {replicas: 0}".to_owned(), "proxy.replicas must be between 1 and 32"),
            ("proxy: {image: haproxy}".to_owned(), "with tag or digest"),
            (
                "proxy: {resources: {limits: {memory: 1Mi}}}".to_owned(),
                "proxy.resources.limits.memory must be at least",
            ),
            ("proxy: {}, networkPolicy: {enabled: false}".to_owned(), "proxy needs networkPolicy.enabled: true"),
            (format!("proxy: {{}}, listeners: [{}]", port(60_000)), "must be free"),
            (format!("proxy: {{}}, listeners: [{}, {{name: b, port: 11883}}]", port(1883)), "must be free"),
            ("proxy: {}, listeners: [{name: proxy-metrics, port: 1883}]".to_owned(), "no listener can be called"),
        ] {
            let error = validate(&cluster(&format!("{{{spec}}}")), &ImageDefaults::default()).unwrap_err();
            assert!(error.to_string().contains(sentence), "{spec}: {error}");
        }
    }

    #[test]
    fn the_pods_fulfil_the_pod_security_standard_restricted_and_have_the_image_of_the_operator() {
        let validated = validate(&cluster("{proxy: {}}"), &ImageDefaults::default()).unwrap();
        let evictions = Evictions { protected: vec![], min_available: 0, protect_unready: false };
        let children = build::children(&validated, &evictions, &[], None);
        let pod = children.proxy.unwrap().deployment.unwrap().spec.unwrap().template.spec.unwrap();
        assert_eq!(pod_security::violations(&pod), Vec::<String>::new());
        assert_eq!(pod.containers[0].image.as_deref(), Some("haproxy:3.2"));
    }
}
