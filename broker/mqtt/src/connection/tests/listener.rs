//! Clients on a TCP port.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use covey_codec::{Packet, ProtocolVersion, QoS, ReasonCode};
use covey_contract::config::Rates;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::client::{Client, connect, publish};
use super::counts::Count;
use super::fake::{Node, Rules};
use super::{BOTH, Bench, limits};
use crate::connection::{Closed, Limits, Rejected};
use crate::listener::{Listener, Transport};

async fn dial(address: std::net::SocketAddr, version: ProtocolVersion) -> Client {
    let mut client = Client::new(TcpStream::connect(address).await.unwrap(), version);
    client.send(Packet::Connect(Box::new(connect(version)))).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
    client
}

pub(super) fn bind(bench: &Bench, transport: Transport) -> Listener<Node, Rules> {
    let any = "127.0.0.1:0".parse().unwrap();
    Listener::bind(any, transport, Arc::clone(&bench.context), bench.clients.clone()).unwrap()
}

/// Starts a listener that takes every loopback address for a proxy, and returns its address.
fn behind_a_proxy(bench: &Bench) -> std::net::SocketAddr {
    let listener = bind(bench, Transport { proxies: vec!["127.0.0.0/8".parse().unwrap()], ..Transport::default() });
    let address = listener.local_addr().unwrap();
    tokio::spawn(listener.run());
    address
}

pub(super) async fn until(what: &str, is_true: impl Fn() -> bool) {
    let waiting = async {
        while !is_true() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(5), waiting).await.expect(what);
}

/// Connects through a proxy that names `client`.
async fn forwarded(listener: std::net::SocketAddr, client: &str) -> TcpStream {
    let mut socket = TcpStream::connect(listener).await.unwrap();
    let header = format!("PROXY TCP4 {client} 192.0.2.1 40000 1883\r\n");
    socket.write_all(header.as_bytes()).await.unwrap();
    socket
}

#[tokio::test]
async fn one_port_serves_both_versions_until_it_drains() {
    let bench = Bench::new();
    let listener = bind(&bench, Transport::default());
    let address = listener.local_addr().unwrap();
    let accepting = tokio::spawn(listener.run());
    let mut clients = Vec::new();
    for version in BOTH {
        let mut client = dial(address, version).await;
        client.send(Packet::Publish(publish(QoS::AtLeastOnce, 1))).await;
        client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
        clients.push(client);
    }
    assert_eq!(bench.clients.get(), 2);
    let drain = bench.drain.clone();
    let drained = tokio::spawn(async move { drain.run(1000, Duration::from_secs(5)).await });
    for client in &mut clients {
        client.expect_end(ReasonCode::ServerShuttingDown).await;
    }
    drop(clients);
    timeout(Duration::from_secs(5), async { tokio::try_join!(accepting, drained) }).await.unwrap().unwrap();
    assert!(TcpStream::connect(address).await.is_err());
    assert_eq!(bench.counts.all().iter().filter(|count| **count == Count::Closed(Closed::Drain)).count(), 2);
}

#[tokio::test]
async fn a_client_behind_a_proxy_has_its_own_address() {
    let bench = Bench::new();
    let address = behind_a_proxy(&bench);
    let mut client = Client::new(forwarded(address, "192.0.2.7").await, ProtocolVersion::V5);
    client.send(Packet::Connect(Box::new(connect(ProtocolVersion::V5)))).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
    assert_eq!(*bench.rules.peer.lock(), Some("192.0.2.7".parse().unwrap()));

    // Without the header the address would be that of the proxy.
    let mut client = Client::new(TcpStream::connect(address).await.unwrap(), ProtocolVersion::V5);
    client.send(Packet::Connect(Box::new(connect(ProtocolVersion::V5)))).await;
    until("the client is refused at once", || bench.counts.has(Count::Rejected(Rejected::BadProtocol))).await;
}

#[tokio::test]
async fn an_address_that_connects_too_fast_is_refused_and_others_behind_its_proxy_are_served() {
    let rates = Rates { connections_per_address: NonZeroU32::new(1), ..Rates::default() };
    let bench = Bench::with(Limits { rates, ..limits() });
    let address = behind_a_proxy(&bench);
    let mut sockets = Vec::new();
    while !bench.counts.has(Count::Rejected(Rejected::ConnectionRate)) {
        assert!(sockets.len() < 50, "no connection was refused");
        sockets.push(forwarded(address, "192.0.2.7").await);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(sockets.len() > 10, "refused after {}, and ten may come at once", sockets.len());
    let mut client = Client::new(forwarded(address, "192.0.2.8").await, ProtocolVersion::V5);
    client.send(Packet::Connect(Box::new(connect(ProtocolVersion::V5)))).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
}

#[tokio::test]
async fn sockets_without_a_proxy_header_make_room_for_later_ones() {
    let bench = Bench::with(Limits { waiting_max: 4, ..limits() });
    let address = behind_a_proxy(&bench);
    let mut silent = VecDeque::new();
    for _ in 0..10 {
        silent.push_back(TcpStream::connect(address).await.unwrap());
        if silent.len() > 2 {
            let read = timeout(Duration::from_secs(5), silent.pop_front().unwrap().read(&mut [0; 8])).await;
            assert_eq!(read.expect("the oldest socket is closed at once").unwrap(), 0);
        }
    }
    assert_eq!(bench.counts.all(), [Count::Rejected(Rejected::Overload); 8]);
    let mut client = Client::new(forwarded(address, "192.0.2.7").await, ProtocolVersion::V5);
    client.send(Packet::Connect(Box::new(connect(ProtocolVersion::V5)))).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
}

#[tokio::test]
async fn one_address_cannot_take_all_places_with_sockets_that_have_a_header_and_sockets_that_have_none() {
    let bench = Bench::with(Limits { waiting_max: 4, ..limits() });
    let address = behind_a_proxy(&bench);
    let mut named = Vec::new();
    for _ in 0..2 {
        named.push(forwarded(address, "192.0.2.1").await);
        // The first byte of a CONNECT shows that the header was read.
        named.last_mut().unwrap().write_u8(0x10).await.unwrap();
        until("the header is read", || bench.counts.bytes_read() == named.len()).await;
    }
    let mut silent = [TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap()];
    let [first, second] = silent.each_mut().map(|socket| Box::pin(socket.read_u8()));
    let closed = timeout(Duration::from_secs(5), futures::future::select(first, second)).await;
    assert!(closed.is_ok(), "no place is left for a new socket");
    let mut client = Client::new(forwarded(address, "192.0.2.7").await, ProtocolVersion::V5);
    client.send(Packet::Connect(Box::new(connect(ProtocolVersion::V5)))).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
}

#[tokio::test]
async fn other_tasks_run_between_the_refusals_of_a_flood_of_sockets() {
    let bench = Bench::new();
    bench.rules.ban("127.0.0.1");
    let listener = bind(&bench, Transport::default());
    let _flood: Vec<_> =
        (0..200).map(|_| std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap()).collect();
    // The listener matches the time that other tasks take. With a paused clock they take none.
    tokio::time::pause();
    tokio::spawn(listener.run());
    let mut refused = 0;
    while refused < 200 {
        tokio::task::yield_now().await;
        let before = std::mem::replace(&mut refused, bench.counts.all().len());
        assert!(refused - before <= 2, "{} sockets were refused in one round of the runtime", refused - before);
    }
}

#[tokio::test]
async fn a_busy_node_refuses_many_sockets_in_each_round_of_the_runtime() {
    let bench = Bench::new();
    bench.rules.ban("127.0.0.1");
    let listener = bind(&bench, Transport::default());
    (0..1000).for_each(|_| drop(std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap()));
    tokio::time::pause();
    tokio::spawn(listener.run());
    let mut rounds = 0;
    while bench.counts.all().len() < 1000 {
        // Other tasks take this long.
        tokio::time::advance(Duration::from_millis(50)).await;
        rounds += 1;
    }
    // Tokio lets a task accept 128 sockets before it must yield.
    assert!(rounds <= 1000 / 128 + 4, "{rounds} rounds");
}

#[tokio::test]
async fn a_banned_address_is_closed_before_it_sends_anything() {
    let bench = Bench::new();
    bench.rules.ban("127.0.0.1");
    let listener = bind(&bench, Transport::default());
    let address = listener.local_addr().unwrap();
    tokio::spawn(listener.run());
    let mut socket = TcpStream::connect(address).await.unwrap();
    let read = timeout(Duration::from_secs(5), socket.read(&mut [0; 8])).await.expect("the socket is closed at once");
    assert_eq!(read.unwrap(), 0);
    assert_eq!(bench.counts.all(), [Count::Rejected(Rejected::Banned)]);
}
