//! Writes the configuration of HAProxy, and the command that runs it. Pure. It uses nothing that HAProxy 2.6 does not know.
//!
//! In a pod the file does not change with the addresses of brokers: HAProxy finds them by DNS. The reasons for the settings
//! are in docs/adr/0017-haproxy.md.

use std::path::PathBuf;

use covey_contract::address::Block;
use covey_contract::config::Listener;
use covey_contract::names;

use super::{PROXY_METRICS, ValidatedCluster, names_of};
use crate::cluster::validate::ValidatedProxy;

/// Largest number of nodes of a cluster.
const NODES: u32 = 99;
/// Where brokers are named one by one, the file has a multiple of this many, so that few changes of size need a reload.
const NAMED: u32 = 10;
/// Reloads that a process survives with its clients.
const RELOADS: u32 = 8;
/// Connections for probes and metrics, beyond those of clients.
const RESERVE: u64 = 32;
/// Most connections of one address to the port of probes and metrics.
const RESERVE_OF_ONE: u64 = 8;
/// Most connections of one address to a listener, while less than an eighth of all connections is free.
const FEW: u64 = 16;

/// Where HAProxy runs, and where its files are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxySite {
    pub place: ProxyPlace,
    /// Name for all that a reload cannot change. HAProxy reloads only a configuration with the same name.
    pub template: String,
    /// The configuration file.
    pub file: PathBuf,
    /// A writable folder, for a copy of the configuration in force.
    pub state: PathBuf,
    /// Has a folder with certificate and key for each listener whose TLS ends at HAProxy.
    pub certificates: PathBuf,
}

/// The network of HAProxy and the brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyPlace {
    /// Each has an address of its own.
    Pod,
    /// All are on 127.0.0.1, and each adds its ordinal to the ports of the listeners.
    Loopback {
        /// Ordinal of HAProxy.
        ordinal: u16,
        /// Port of its metrics and probes.
        http: u16,
        /// The same of the broker with ordinal 0.
        brokers_http: u16,
    },
}

impl ProxySite {
    /// Returns the program and the arguments that run HAProxy and reload it when its files change.
    pub fn command(&self, cluster: &ValidatedCluster) -> Vec<String> {
        let drain = match self.place {
            ProxyPlace::Pod => cluster.drain.deadline.as_secs(),
            // The brokers stop with it.
            ProxyPlace::Loopback { .. } => 0,
        };
        let mut command = ["sh", "-c", include_str!("proxy.sh"), "proxy"].map(String::from).to_vec();
        command.extend([&self.file, &self.state].map(|path| path.display().to_string()));
        command.extend([self.template.clone(), drain.to_string()]);
        for listener in cluster.listeners.iter().filter(|listener| listener.proxy_ends_tls) {
            command.extend([names::TLS_CERT, names::TLS_KEY].map(|file| self.tls_file(listener, file)));
        }
        command
    }

    /// Returns the text of the configuration. It needs the environment that [`Self::command`] makes.
    pub fn config(&self, cluster: &ValidatedCluster, proxy: &ValidatedProxy) -> String {
        let mut parts = vec![format!("# template {}\n", self.template), global(proxy), defaults(self.place)];
        for listener in &cluster.listeners {
            let is_sticky = proxy.sticky.contains(&listener.name);
            parts.extend([self.frontend(listener, proxy, is_sticky), backend(listener, is_sticky)]);
            parts.extend(servers(self.place, cluster, listener, is_sticky));
        }
        parts.push(metrics(self.place, &cluster.listeners));
        parts.concat()
    }

    fn tls_file(&self, listener: &Listener, file: &str) -> String {
        self.certificates.join(&listener.name).join(file).display().to_string()
    }

    /// The backend has the name of the listener. HAProxy 3.3 and later refuse a frontend with the same name.
    fn frontend(&self, listener: &Listener, proxy: &ValidatedProxy, is_sticky: bool) -> String {
        let Listener { name, port, proxies, .. } = listener;
        let mut bind = match self.place {
            ProxyPlace::Pod => format!("\"${{BIND}}:{port}\" v4v6"),
            ProxyPlace::Loopback { ordinal, .. } => format!("127.0.0.1:{}", port.saturating_add(ordinal)),
        };
        if listener.proxy_ends_tls {
            let file = self.tls_file(listener, names::TLS_CERT).replace('\'', r"'\''");
            bind = format!("{bind} ssl crt '{file}' {TLS}");
        }
        let trusted = proxies.iter().map(Block::to_string).collect::<Vec<_>>().join(" ");
        // A proxy has the clients of many addresses.
        let (unless_trusted, trusted) = match trusted.as_str() {
            "" => (String::new(), String::new()),
            trusted => (
                format!(" !{{ src {trusted} }}"),
                format!("  tcp-request connection expect-proxy layer4 if {{ src {trusted} }}\n"),
            ),
        };
        let (client_id, most) = (if is_sticky { READ_CLIENT_ID } else { "" }, proxy.max_connections);
        let crowded = most - most / 8;
        format!(
            "
frontend {name}.clients
  bind {bind}
  tcp-request connection track-sc0 ipv6(::) table {PROXY_METRICS}
  tcp-request connection reject if {{ sc0_conn_cur gt {most} }}
  # The last eighth is for addresses with few connections. No broker sees a socket that is silent before its handshake.
  stick-table type ipv6 size {most} expire 1s store conn_cur
  tcp-request connection track-sc1 src,ipmask(32,64)
  tcp-request connection reject if {{ sc0_conn_cur gt {crowded} }} {{ sc1_conn_cur gt {FEW} }}{unless_trusted}
{trusted}{client_id}  default_backend {name}
"
        )
    }
}

/// The versions and ciphers that brokers accept. No tickets: their key would stay the same until a reload.
const TLS: &str = "ssl-min-ver TLSv1.2 ciphers ECDHE+AESGCM:ECDHE+CHACHA20 no-tls-tickets";

/// Waits for CONNECT. What HAProxy cannot parse goes to any broker, which answers it.
const READ_CLIENT_ID: &str = "  tcp-request inspect-delay 5s
  tcp-request content set-var(txn.client_id) req.payload(0,0),mqtt_field_value(connect,client_identifier) \
if { req.payload(0,0),mqtt_is_valid }
";

/// Without `hard-stop-after`, which would disconnect clients some time after each reload.
fn global(proxy: &ValidatedProxy) -> String {
    format!(
        "\
global
  log stdout format raw daemon notice
  maxconn {}
  # Start also where the limit of open files permits fewer connections.
  no strict-limits
  mworker-max-reloads {RELOADS}
  ssl-load-extra-del-ext
",
        proxy.max_connections + RESERVE
    )
}

const RESOLVERS: &str = "
resolvers kubernetes
  parse-resolv-conf
  accepted_payload_size 8192
  hold valid 1s
  # Without an answer the last addresses stay in use.
  hold timeout 1h
  hold refused 1h
  hold other 1h
";

/// Settings for all listeners. Brokers judge the keep alive of clients, so that only the kernel ends a silent connection,
/// after as much time as on a direct one.
fn defaults(place: ProxyPlace) -> String {
    let (resolvers, http) = match place {
        ProxyPlace::Pod => (RESOLVERS, format!(" port {}", names::PORT_HTTP)),
        ProxyPlace::Loopback { .. } => ("", String::new()),
    };
    format!(
        "{resolvers}
defaults
  log global
  mode tcp
  balance leastconn
  retries 3
  option redispatch 1
  timeout connect 5s
  # Until a client has a broker: for its PROXY header and its TLS handshake.
  timeout client 20s
  timeout server 20s
  timeout tunnel 24d
  timeout client-fin 10s
  timeout server-fin 10s
  option clitcpka
  clitcpka-idle 60s
  clitcpka-intvl 20s
  clitcpka-cnt 3
  option srvtcpka
  srvtcpka-idle 60s
  srvtcpka-intvl 20s
  srvtcpka-cnt 3
  # A broker that is not ready keeps its clients and gets no others. One that does not answer loses them.
  timeout check 2s
  option httpchk
  http-check connect{http}
  http-check send meth GET uri /readyz
  http-check expect status 200 error-status L7OKC
  # One of an earlier template may not have the port yet.
  http-check connect
  default-server check inter 2s fall 3 rise 1 on-marked-down shutdown-sessions send-proxy-v2
"
    )
}

fn backend(listener: &Listener, is_sticky: bool) -> String {
    let name = &listener.name;
    let balance =
        if is_sticky { "  balance hash var(txn.client_id)\n  hash-type consistent sdbm avalanche\n" } else { "" };
    format!(
        "
backend {name}
  # After a reload there is no broker until the name server has answered. Clients wait for that.
  tcp-request inspect-delay 3s
  tcp-request content accept if {{ nbsrv({name}) gt 0 }}
  tcp-request content accept if WAIT_END
{balance}"
    )
}

/// Returns the lines with the brokers. A hash chooses by position, and each process fills a template in another order.
fn servers(place: ProxyPlace, cluster: &ValidatedCluster, listener: &Listener, is_sticky: bool) -> Vec<String> {
    let ValidatedCluster { name, namespace, replicas, .. } = cluster;
    let (peers, port) = (names_of(cluster).peers_service, listener.proxy_port.unwrap_or(listener.port));
    let by_dns = |pod: &str| {
        format!("\"{pod}{peers}.{namespace}.svc.${{CLUSTER_DOMAIN}}:{port}\" resolvers kubernetes init-addr none")
    };
    match place {
        ProxyPlace::Pod if is_sticky => (0..replicas.next_multiple_of(NAMED))
            .map(|ordinal| format!("  server {name}-{ordinal} {}\n", by_dns(&format!("{name}-{ordinal}."))))
            .collect(),
        ProxyPlace::Pod => vec![format!("  server-template broker 1-{NODES} {}\n", by_dns(""))],
        ProxyPlace::Loopback { brokers_http, .. } => (0..*replicas)
            .map(|ordinal| {
                let [port, http] = [port, brokers_http].map(|first| u32::from(first) + ordinal);
                format!("  server {name}-{ordinal} 127.0.0.1:{port} port {http}\n")
            })
            .collect(),
    }
}

/// Metrics and probes. A pod is ready while it finds a ready broker for each listener.
fn metrics(place: ProxyPlace, listeners: &[Listener]) -> String {
    let fail = |listener: &Listener| format!("  monitor fail if {{ nbsrv({}) lt 1 }}\n", listener.name);
    let fails = listeners.iter().map(fail).collect::<Vec<_>>().concat();
    let bind = match place {
        ProxyPlace::Pod => format!("\"${{BIND}}:{}\" v4v6", names::PORT_HTTP),
        ProxyPlace::Loopback { http, .. } => format!("127.0.0.1:{http}"),
    };
    format!(
        "
frontend {PROXY_METRICS}
  mode http
  bind {bind}
  # Counts the clients of all listeners under ::, and those of this port by address. At maxconn probes would get no answer, and
  # the pod would be restarted.
  stick-table type ipv6 size 1k expire 1m store conn_cur
  tcp-request connection track-sc0 src
  tcp-request connection reject if {{ sc0_conn_cur gt {RESERVE_OF_ONE} }}
  timeout http-request 5s
  timeout client 10s
  monitor-uri /readyz
{fails}  http-request return status 200 if {{ path /livez }}
  http-request use-service prometheus-exporter if {{ path /metrics }}
"
    )
}

#[cfg(test)]
mod tests {
    use crate::cluster::build::proxy::site;
    use crate::cluster::validate::{ImageDefaults, validate};
    use crate::test_support::cluster;

    /// `tests/broker/tests/process/proxy` runs HAProxy with such files.
    #[test]
    fn the_file_finds_the_brokers_by_name_and_expects_headers_where_the_listener_does() {
        let spec = "{proxy: {terminateTls: [wss], stickyByClientId: [mqtt]}, \
                    listeners: [{name: mqtt, port: 1883}, {name: wss, protocol: wss, port: 8443, \
                    tls: {secretName: own}, proxyProtocol: {trusted: [10.0.0.0/8, 'fd00::/8']}}]}";
        let text = |spec: &str| {
            let validated = validate(&cluster(spec), &ImageDefaults::default()).unwrap();
            site("a".into()).config(&validated, validated.proxy.as_ref().unwrap())
        };
        insta::assert_snapshot!("haproxy", text(spec));
        assert_eq!(
            text("{proxy: {}}"),
            text("{proxy: {replicas: 3}, replicas: 9}"),
            "a larger cluster reloads no HAProxy"
        );
        assert!(text("{proxy: {resources: {limits: {memory: 512Mi}}}}").contains("sc0_conn_cur gt 16384 "));
    }
}
