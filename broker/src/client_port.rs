//! The ports for clients: how each is served, and what status and metrics report of it.

use std::sync::Arc;

use covey_contract::address::Block;
use covey_contract::config::{ClientAuth, Config, Listener};
use covey_contract::proto::ListenerCertificate;
use covey_mqtt::connection::ClientCount;
use covey_mqtt::listener::{Certificate, Tickets, Transport};
use covey_peer::Tls;

/// A port for clients; cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ClientPort {
    pub(crate) settings: Arc<Listener>,
    /// `None` without TLS.
    pub(crate) certificate: Option<Certificate>,
    /// Clients that are connected.
    pub(crate) clients: ClientCount,
}

impl ClientPort {
    /// Returns the ports of a configuration. Reads their certificates, which blocks on file I/O.
    pub(crate) fn all(config: &Config, tls: &Tls) -> Vec<Self> {
        let tls = tls.clone();
        let tickets = Tickets::new(Arc::new(move || tls.shared_secret()));
        let port = |settings: &Listener| {
            let folder = config.paths.listeners.join(&settings.name);
            let has_tls = settings.protocol.has_tls();
            Self {
                certificate: has_tls.then(|| Certificate::open(settings, &folder, tickets.clone())),
                settings: Arc::new(settings.clone()),
                clients: ClientCount::default(),
            }
        };
        config.listeners.iter().map(port).collect()
    }

    /// Returns the TCP ports to listen on, each with how its sockets become streams of packets: that for clients, and that
    /// for the cluster's own proxy if there is one.
    pub(crate) fn sockets(&self) -> Vec<(u16, Transport)> {
        let mut sockets = vec![(self.settings.port, self.transport(self.settings.proxies.clone()))];
        let mut of_proxy = self.transport(Block::ALL.to_vec());
        // Without TLS nobody would check the certificates of clients.
        if self.settings.proxy_ends_tls && self.settings.client_auth == ClientAuth::None {
            of_proxy.certificate = None;
        }
        sockets.extend(self.settings.proxy_port.map(|number| (number, of_proxy)));
        sockets
    }

    fn transport(&self, proxies: Vec<Block>) -> Transport {
        let Listener { protocol, web_socket, .. } = &*self.settings;
        Transport {
            certificate: self.certificate.clone(),
            web_socket: protocol.has_web_socket().then(|| web_socket.clone()),
            proxies,
        }
    }

    /// Returns the certificate that it presents, for the operator. `None` without TLS.
    pub(crate) fn report(&self) -> Option<ListenerCertificate> {
        let status = self.certificate.as_ref()?.status();
        Some(ListenerCertificate {
            listener: self.settings.name.clone(),
            sha256: status.fingerprint,
            not_after: status.not_after,
            problem: status.problem,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_of_the_proxy_demands_a_header_from_every_address() {
        let of_clients = Listener { proxies: vec!["10.0.0.0/8".parse().unwrap()], ..Listener::new("mqtt", 1883) };
        let port = |settings: &Listener| ClientPort {
            settings: Arc::new(settings.clone()),
            certificate: None,
            clients: ClientCount::default(),
        };
        let sockets = |settings: &Listener| -> Vec<(u16, Vec<Block>)> {
            port(settings).sockets().into_iter().map(|(number, transport)| (number, transport.proxies)).collect()
        };
        let own = (1883, of_clients.proxies.clone());
        assert_eq!(sockets(&of_clients), std::slice::from_ref(&own));
        let proxied = Listener { proxy_port: Some(11_883), ..of_clients };
        assert_eq!(sockets(&proxied), [own, (11_883, Block::ALL.to_vec())]);
        for address in ["192.0.2.7", "2001:db8::7"] {
            assert!(Block::ALL.iter().any(|block| block.contains(address.parse().unwrap())), "{address}");
        }
    }
}
