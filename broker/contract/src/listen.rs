//! Opens the ports of operator and broker, for clients with IPv4 and with IPv6 addresses.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::{TcpListener, TcpSocket};

/// Connections that the kernel completes before they are accepted; `net.core.somaxconn` may lower it. With the usual 128, most
/// clients of a dead broker lose their SYN at the next one, and send it again only after a second or more.
const BACKLOG: u32 = 4096;

/// Listens on an address. 0.0.0.0 means all addresses of both families, or of IPv4 where the kernel has no IPv6.
///
/// # Errors
/// If the address cannot be bound, for example because the port is in use.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip() == Ipv4Addr::UNSPECIFIED {
        // Linux accepts IPv4 on a socket of all IPv6 addresses, unless net.ipv6.bindv6only is set.
        if let Ok(listener) = bind((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
            return Ok(listener);
        }
    }
    bind(address)
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of the former process may be in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_port_on_all_addresses_is_reached_by_ipv4_and_by_ipv6() {
        let listener = listen((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await.is_ok() {
            TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await.unwrap();
        }
    }

    #[tokio::test]
    async fn hundreds_of_clients_connect_before_the_first_is_accepted() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        for _ in 0..500 {
            let connecting = TcpStream::connect(listener.local_addr().unwrap());
            tokio::time::timeout(std::time::Duration::from_secs(10), connecting).await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn a_port_in_use_is_an_error_and_one_address_stays_one() {
        let one = listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = one.local_addr().unwrap();
        assert_eq!(address.ip(), Ipv4Addr::LOCALHOST);
        assert_eq!(listen(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
