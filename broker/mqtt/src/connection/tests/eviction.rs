//! Connections on a node that evicts those which hold many bytes.

use std::io::ErrorKind;
use std::time::Duration;

use covey_codec::{Packet, QoS, ReasonCode};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep};

use super::client::{Client, connect};
use super::counts::Count;
use super::deliver::delivery;
use super::handshake::{bench_for_large_connects, large};
use super::listener::{bind, until};
use super::memory::{bench, encoded, message, others};
use super::{Bench, SECOND, V5};
use crate::connection::{Closed, Rejected};
use crate::eviction::Demand;
use crate::listener::Transport;
use crate::session::Event;

/// Sets the threshold and wakes the connections, as a broker does.
fn evict(bench: &Bench, threshold: usize) {
    bench.context.eviction().set(Some(Demand { threshold, excess: usize::MAX }));
    bench.rules.notify();
}

/// Returns a client on a real socket with a small receive buffer, and a second handle of that socket.
async fn on_a_socket(bench: &Bench) -> (Client, TcpStream) {
    let (listener, socket) = (bind(bench, Transport::default()), TcpSocket::new_v4().unwrap());
    let address = listener.local_addr().unwrap();
    tokio::spawn(listener.run());
    socket.set_recv_buffer_size(4096).unwrap();
    let socket = socket.connect(address).await.unwrap().into_std().unwrap();
    let [first, second] = [socket.try_clone().unwrap(), socket].map(|socket| TcpStream::from_std(socket).unwrap());
    let mut client = Client::new(first, V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    (client, second)
}

/// Evicts from `threshold` on until the client is closed.
async fn until_evicted(bench: &Bench, threshold: usize) {
    until("the client is evicted", || {
        evict(bench, threshold);
        bench.context.eviction().count() == 1
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_the_connections_that_have_reached_the_threshold_are_closed() {
    let (bench, packet) = (bench(), encoded(&message(1, 16_000)));
    let mut clients = Vec::new();
    for bytes in [3000, 7000, 9000] {
        let mut client = bench.connect(V5).await;
        client.send_bytes(&packet[..bytes]).await;
        clients.push(client);
    }
    sleep(SECOND).await;
    for threshold in [8000, 1] {
        evict(&bench, threshold);
        assert_eq!(clients.pop().unwrap().expect_end(ReasonCode::QuotaExceeded).await, Duration::ZERO);
        clients.last_mut().unwrap().expect_silence(60 * SECOND).await;
    }
    bench.context.eviction().set(None);
    clients[0].send_bytes(&packet[3000..15_000]).await;
    clients[0].expect_silence(60 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn no_further_connection_is_closed_once_the_excess_is_freed() {
    let (bench, mut clients) = (bench(), Vec::new());
    for _ in 0..4 {
        let mut client = bench.connect(V5).await;
        client.send_bytes(&encoded(&message(1, 16_000))[..9000]).await;
        clients.push(client);
    }
    sleep(SECOND).await;
    bench.context.eviction().set(Some(Demand { threshold: 8000, excess: 10_000 }));
    sleep(60 * SECOND).await;
    assert_eq!((bench.clients.get(), bench.context.eviction().count()), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_grows_to_the_threshold_is_closed_without_a_sweep() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    evict(&bench, 8000);
    client.send(message(1, 7000)).await;
    client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all([message(2, 7000), message(3, 7000)]).await;
    assert_eq!(client.expect_end(ReasonCode::QuotaExceeded).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn messages_that_wait_for_a_connection_count() {
    let bench = bench();
    let (mut client, _queued) = (bench.connect(V5).await, bench.fake.backlog.admit(9000).unwrap());
    evict(&bench, 8000);
    assert_eq!(client.expect_end(ReasonCode::QuotaExceeded).await, Duration::ZERO);
}

#[tokio::test]
async fn a_socket_with_unsent_bytes_in_the_kernel_is_reset() {
    let bench = bench();
    let (_client, mut socket) = on_a_socket(&bench).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 50_000))).await;
    socket.peek(&mut [0]).await.unwrap();
    until_evicted(&bench, 32 << 10).await;
    assert_eq!(socket.read_to_end(&mut vec![]).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_socket_with_unread_bytes_in_the_kernel_is_evicted() {
    let bench = bench();
    let ((mut client, _socket), _others) = (on_a_socket(&bench).await, others(&bench, 1));
    // The connection reads at most 32 KiB of a packet that has no room.
    client.send_bytes(&encoded(&message(1, 200_000))[..60_000]).await;
    until_evicted(&bench, 50_000).await;
    client.expect_end(ReasonCode::QuotaExceeded).await;
}

#[tokio::test]
async fn a_full_socket_is_reset_at_its_close_only_during_an_eviction() {
    for is_evicting in [true, false] {
        let bench = bench();
        let ((_client, mut socket), _others) = (on_a_socket(&bench).await, others(&bench, 2));
        bench.context.eviction().set(is_evicting.then_some(Demand { threshold: usize::MAX, excess: 1 }));
        bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 8 << 20))).await;
        until("the client is closed", || bench.counts.has(Count::Closed(Closed::MemoryLimit))).await;
        assert_eq!(socket.read_exact(&mut vec![0; 32 << 10]).await.is_err(), is_evicting);
    }
}

#[tokio::test]
async fn a_client_that_holds_nothing_is_served_and_closed_in_order() {
    let bench = bench();
    let (mut client, _socket) = on_a_socket(&bench).await;
    evict(&bench, 1);
    client.ping().await;
    client.send(Packet::PingResp).await;
    client.expect_end(ReasonCode::ProtocolError).await;
}

#[tokio::test(start_paused = true)]
async fn an_eviction_ends_the_wait_of_a_large_connect_and_no_socket_lingers() {
    let bench = bench_for_large_connects(4500);
    let mut client = bench.socket(V5);
    client.send_bytes(&large(V5, 5000)).await;
    client.expect_silence(SECOND).await;
    let began = Instant::now();
    evict(&bench, 1 << 20);
    bench.all_over().await;
    assert_eq!((began.elapsed(), bench.counts.all()), (Duration::ZERO, vec![Count::Rejected(Rejected::Overload)]));
}
