//! Connections on a node that evicts those which hold many bytes.

use std::io::ErrorKind;
use std::time::Duration;

use covey_codec::packet::Connect;
use covey_codec::{MqttStr, Packet, QoS, ReasonCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use super::client::{Client, connect};
use super::counts::Count;
use super::deliver::delivery;
use super::listener::{bind, until};
use super::memory::{bench, encoded, message, others};
use super::{Bench, SECOND, V5};
use crate::connection::{Closed, Rejected};
use crate::eviction::Demand;
use crate::listener::Transport;
use crate::session::Event;

/// Evicts one client if the clients hold more than `tolerated` bytes in total. Returns whether a client was evicted.
fn evict(bench: &Bench, tolerated: usize) -> bool {
    bench.context.eviction().evict(Demand { excess: 1, tolerated }) == 1
}

/// Returns a socket with a small receive buffer that is connected to a new listener.
async fn dial(bench: &Bench, transport: Transport) -> TcpStream {
    let (listener, socket) = (bind(bench, transport), TcpSocket::new_v4().unwrap());
    let address = listener.local_addr().unwrap();
    tokio::spawn(listener.run());
    socket.set_recv_buffer_size(4096).unwrap();
    socket.connect(address).await.unwrap()
}

/// Returns a client on a real socket, and a second handle of that socket.
async fn on_a_socket(bench: &Bench) -> (Client, TcpStream) {
    let socket = dial(bench, Transport::default()).await.into_std().unwrap();
    let [first, second] = [socket.try_clone().unwrap(), socket].map(|socket| TcpStream::from_std(socket).unwrap());
    let mut client = Client::new(first, V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    (client, second)
}

/// Returns the CONNECT of the user `ann`.
fn ann(client_id: &str) -> Connect {
    let (username, password) = (Some(MqttStr::new("ann").unwrap()), Some("secret".into()));
    Connect { username, password, ..Connect::new(V5, MqttStr::new(client_id).unwrap()) }
}

#[tokio::test(start_paused = true)]
async fn the_clients_of_the_largest_user_are_closed_first_and_small_ones_never() {
    let (bench, packet) = (bench(), encoded(&message(1, 16_000)));
    let mut clients = Vec::new();
    // In the reverse order of their eviction.
    for (is_ann, bytes) in [(false, 3000), (false, 6000), (true, 8000), (false, 7000)] {
        let mut client = bench.connect_with(if is_ann { ann("worker") } else { connect(V5) }).await;
        client.send_bytes(&packet[..bytes]).await;
        clients.push(client);
    }
    sleep(SECOND).await;
    for _ in 0..3 {
        assert!(evict(&bench, 0));
        assert_eq!(clients.pop().unwrap().expect_end(ReasonCode::QuotaExceeded).await, Duration::ZERO);
        clients.last_mut().unwrap().expect_silence(10 * SECOND).await;
    }
    assert!(!evict(&bench, 0));
}

#[tokio::test(start_paused = true)]
async fn publishes_that_wait_for_the_cluster_count() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all([message(2, 7000), message(3, 7000)]).await;
    sleep(SECOND).await;
    assert!(evict(&bench, 13_000));
    assert_eq!(client.expect_end(ReasonCode::QuotaExceeded).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn messages_that_wait_for_a_connection_count_up_to_its_allowance() {
    let bench = bench();
    let (mut client, _queued) = (bench.connect(V5).await, bench.fake.backlog.admit(900_000).unwrap());
    client.ping().await;
    assert!(!evict(&bench, 17_000) && evict(&bench, 16_000));
    assert_eq!(client.expect_end(ReasonCode::QuotaExceeded).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_rules_of_a_login_count_for_an_eviction_and_not_in_the_budget() {
    let bench = bench();
    bench.rules.add_user("of-token");
    let mut client = bench.connect_with(Connect { username: MqttStr::new("of-token").ok(), ..ann("c1") }).await;
    sleep(SECOND).await;
    assert_eq!((bench.context.eviction().census().rule_bytes, bench.fake.backlog.node().used()), (50_000, 0));
    assert!(!evict(&bench, 50_000) && evict(&bench, 49_999));
    assert_eq!(client.expect_end(ReasonCode::QuotaExceeded).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_unused_room_of_a_large_packet_counts_as_reserved() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    client.send_bytes(&encoded(&message(1, 200_000))[..40_000]).await;
    sleep(SECOND).await;
    assert!((160_000..161_000).contains(&bench.context.eviction().census().reserved_bytes));
    assert!(evict(&bench, 200_000));
}

#[tokio::test]
async fn a_socket_with_unsent_bytes_in_the_kernel_is_reset() {
    let bench = bench();
    let (_client, mut socket) = on_a_socket(&bench).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 50_000))).await;
    socket.peek(&mut [0]).await.unwrap();
    until("the client is evicted", || evict(&bench, 32 << 10)).await;
    assert_eq!(socket.read_to_end(&mut vec![]).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    until("its end is counted", || bench.counts.has(Count::Closed(Closed::MemoryLimit))).await;
}

#[tokio::test]
async fn a_client_that_is_not_read_is_evicted_for_its_bytes_in_the_kernel() {
    let bench = bench();
    let ((mut client, _socket), _others) = (on_a_socket(&bench).await, others(&bench, 1));
    // The connection reads at most 32 KiB of a packet that has no room.
    client.send_bytes(&encoded(&message(1, 200_000))[..60_000]).await;
    until("the client is evicted", || evict(&bench, 50_000)).await;
    until("its end is counted", || bench.counts.has(Count::Closed(Closed::MemoryLimit))).await;
}

#[tokio::test]
async fn a_client_with_an_empty_socket_reads_why_it_is_evicted() {
    let bench = bench();
    let ((mut client, _socket), _queued) = (on_a_socket(&bench).await, bench.fake.backlog.admit(9000).unwrap());
    client.ping().await;
    assert!(evict(&bench, 0));
    client.expect_end(ReasonCode::QuotaExceeded).await;
}

#[tokio::test]
async fn a_socket_that_waits_for_its_login_is_reset_and_gets_no_session() {
    let bench = bench();
    let mut socket = dial(&bench, Transport::default()).await;
    socket.write_all(&encoded(&Packet::Connect(Box::new(ann("slow"))))).await.unwrap();
    socket.write_all(&vec![0; 50_000]).await.unwrap();
    until("the login has begun", || bench.rules.peer.lock().is_some()).await;
    until("the client is evicted", || evict(&bench, 40_000)).await;
    assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    until("it is counted", || !bench.counts.all().is_empty()).await;
    assert_eq!(bench.counts.all(), [Count::Rejected(Rejected::Overload)]);
}

#[tokio::test]
async fn an_evicted_handshake_counts_as_overload() {
    let web_socket = Some(covey_contract::config::WebSocket::default());
    for transport in [Transport::default(), Transport { web_socket, ..Transport::default() }] {
        let bench = bench();
        let mut socket = dial(&bench, transport).await;
        until("it is accepted", || bench.context.eviction().census().clients == 1).await;
        // On this thread the task cannot read the bytes first.
        socket.write_all(&[0; 10_000]).await.unwrap();
        assert!((0..1_000_000).any(|_| evict(&bench, 0)));
        until("it is counted", || bench.counts.has(Count::Rejected(Rejected::Overload))).await;
    }
}
