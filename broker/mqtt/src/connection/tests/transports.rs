//! Whole connections over TLS and WebSocket, with streams that are split, ended or changed at every byte.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use covey_codec::packet::{Ack, Connect, Disconnect, Publish};
use covey_codec::{Packet, ProtocolVersion, QoS, ReasonCode, encode};
use covey_contract::config::WebSocket;
use futures::{SinkExt as _, StreamExt as _};
use rustls::ClientConfig;
use rustls::client::Resumption;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, copy, duplex, sink, split};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Message};

use super::client::{Client, Stream, connect, id, publish, subscribe, unsubscribe};
use super::counts::Count;
use super::fake::Call;
use super::{BOTH, Bench, SECOND, V5, limits};
use crate::connection::{Closed, Limits, Rejected};
use crate::listener::Transport;
use crate::listener::certificate::tests::trusted;

/// Bytes that a socket buffers.
const ROOM: usize = 16 * 1024;

/// What the network does to the bytes of a client. Positions count from the first byte of the first handshake.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// From here on the bytes arrive one at a time.
    SplitFrom(usize),
    /// The connection breaks in front of this byte.
    EndAt(usize),
    /// One bit of this byte is inverted.
    FlipAt(usize),
}

/// A kind of listener, and a client for it.
struct Port {
    name: &'static str,
    transport: Arc<Transport>,
    tls: TlsConnector,
}

/// What one connection has caused.
struct Served {
    calls: Vec<Call>,
    counts: Vec<Count>,
    /// Bytes that reached the listener.
    bytes: usize,
}

impl Port {
    fn new(name: &'static str) -> Self {
        let (certificate, client) = trusted();
        // All handshakes have the same length.
        let mut client = ClientConfig::clone(&client);
        client.resumption = Resumption::disabled();
        let transport = Transport {
            certificate: matches!(name, "mqtts" | "wss").then_some(certificate),
            web_socket: name.starts_with("ws").then(WebSocket::default),
            ..Transport::default()
        };
        Self { name, transport: Arc::new(transport), tls: Arc::new(client).into() }
    }

    fn with_handshakes() -> [Self; 3] {
        ["mqtts", "ws", "wss"].map(Self::new)
    }

    /// Makes the handshakes, sends the packets, and reads until the end.
    async fn talk(&self, socket: DuplexStream, packets: &[u8]) -> Result<(), Box<dyn Error>> {
        let mut io: Box<dyn Stream> = Box::new(socket);
        if self.transport.certificate.is_some() {
            io = Box::new(self.tls.connect("broker".try_into()?, io).await?);
        }
        if self.transport.web_socket.is_some() {
            let (mut frames, _) = client_async(request(), io).await?;
            frames.send(Message::binary(packets.to_vec())).await?;
            while let Some(Ok(Message::Binary(_))) = frames.next().await {}
        } else {
            io.write_all(packets).await?;
            io.flush().await?;
            copy(&mut io, &mut sink()).await?;
        }
        Ok(())
    }

    /// Serves one connection. Whatever it sends, it must end without a panic, be counted once, and end its session.
    async fn serve(&self, packets: &[u8], fault: Fault) -> Served {
        let (bench, (client, near), (far, server)) = (Bench::new(), duplex(ROOM), duplex(ROOM));
        let talking = Box::pin(timeout(30 * SECOND, self.talk(client, packets)));
        let serving = Box::pin(timeout(
            60 * SECOND,
            self.transport.clone().serve(server, bench.arrival(), bench.context.clone()),
        ));
        let (_, bytes, ended) = tokio::join!(talking, relay(near, far, fault), serving);
        let counts = bench.counts.all();
        let case = format!("{} {fault:?} {packets:02x?}: {counts:?}", self.name);
        assert!(ended.is_ok(), "the connection did not end: {case}");
        let panics = [Count::Closed(Closed::InternalError), Count::Rejected(Rejected::InternalError)];
        assert!(!panics.iter().any(|panic| counts.contains(panic)), "{case}");
        let ends = counts.iter().filter(|count| matches!(count, Count::Closed(_) | Count::Rejected(_)));
        assert_eq!(ends.count(), 1, "{case}");
        assert_eq!(bench.fake.ended().len(), bench.fake.set(|state| state.requests.len()), "{case}");
        Served { calls: bench.fake.calls(), counts, bytes }
    }
}

/// Returns the request with which a client opens a WebSocket.
fn request() -> ClientRequestBuilder {
    ClientRequestBuilder::new("ws://broker/mqtt".parse().unwrap()).with_sub_protocol("mqtt")
}

/// Forwards bytes both ways until one side ends, and returns how many the client's side has delivered.
async fn relay(client: DuplexStream, server: DuplexStream, fault: Fault) -> usize {
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (split(client), split(server));
    let mut position = 0;
    let upstream = async {
        let mut bytes = Vec::with_capacity(ROOM);
        while from_client.read_buf(&mut bytes).await? > 0 {
            let mut part = Vec::new();
            for byte in bytes.drain(..) {
                if fault == Fault::EndAt(position) {
                    return to_server.write_all(&part).await;
                }
                part.push(byte ^ (u8::from(fault == Fault::FlipAt(position)) << (position % 8)));
                if matches!(fault, Fault::SplitFrom(first) if first <= position) {
                    to_server.write_all(&std::mem::take(&mut part)).await?;
                    // Paused time goes on only when the listener has handled the byte.
                    sleep(Duration::from_millis(1)).await;
                }
                position += 1;
            }
            to_server.write_all(&part).await?;
        }
        Ok(())
    };
    tokio::select! {
        _ = upstream => {}
        _ = copy(&mut from_server, &mut to_client) => {}
    }
    position
}

/// Returns the packets of a client from CONNECT to DISCONNECT. They make six calls to its session.
fn conversation(version: ProtocolVersion) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    for packet in [
        Packet::Connect(Box::new(connect(version))),
        subscribe(1, &[("a/+", QoS::AtLeastOnce)]),
        Packet::Publish(publish(QoS::AtLeastOnce, 20)),
        Packet::Publish(publish(QoS::ExactlyOnce, 30)),
        Packet::PubRel(Ack::success(id(40))),
        Packet::PingReq,
        unsubscribe(50, &["a/+"]),
        Packet::Disconnect(Disconnect::new(ReasonCode::NORMAL_DISCONNECTION)),
    ] {
        encode(&packet, version, &mut bytes).unwrap();
    }
    bytes.to_vec()
}

#[tokio::test(start_paused = true)]
async fn handshakes_and_packets_may_arrive_byte_by_byte() {
    let whole = Port::new("mqtt").serve(&conversation(V5), Fault::None).await;
    assert_eq!(whole.calls.len(), 6, "{:?}", whole.calls);
    for port in Port::with_handshakes() {
        let split = port.serve(&conversation(V5), Fault::SplitFrom(0)).await;
        assert_eq!(split.calls, whole.calls, "{}: {:?}", port.name, split.counts);
    }
}

#[tokio::test(start_paused = true)]
async fn mutated_packets_have_the_same_effect_over_every_transport_split_at_every_byte() {
    let plain = Port::new("mqtt");
    for port in Port::with_handshakes() {
        // A record and a frame add fewer than 40 bytes to the packets.
        let handshakes = port.serve(&conversation(V5), Fault::None).await.bytes - conversation(V5).len() - 40;
        for packets in BOTH.map(conversation) {
            for (position, bit) in (0..packets.len()).flat_map(|position| (0..8).map(move |bit| (position, bit))) {
                let mut mutated = packets.clone();
                mutated[position] ^= 1 << bit;
                let expected = plain.serve(&mutated, Fault::None).await;
                let served = port.serve(&mutated, Fault::SplitFrom(handshakes)).await;
                assert_eq!(
                    (served.calls, served.counts),
                    (expected.calls, expected.counts),
                    "{} {mutated:02x?}",
                    port.name
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_ends_or_is_damaged_at_any_byte_invents_no_packet() {
    let packets = conversation(V5);
    for port in Port::with_handshakes() {
        let whole = port.serve(&packets, Fault::None).await;
        for fault in (0..whole.bytes).flat_map(|position| [Fault::EndAt(position), Fault::FlipAt(position)]) {
            let mut calls = port.serve(&packets, fault).await.calls;
            calls.retain(|call| !matches!(call, Call::End(_)));
            // Without TLS a changed bit may make another valid packet.
            let may_differ = matches!(fault, Fault::FlipAt(_)) && port.transport.certificate.is_none();
            assert!(may_differ || whole.calls.starts_with(&calls), "{} {fault:?}: {calls:?}", port.name);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_sends_nothing_is_no_violation_of_a_protocol() {
    for port in Port::with_handshakes() {
        let counts = port.serve(&conversation(V5), Fault::EndAt(0)).await.counts;
        assert_eq!(counts, [Count::Rejected(Rejected::Lost)], "{}", port.name);
    }
}

#[tokio::test(start_paused = true)]
async fn the_answer_to_a_close_frame_waits_until_the_disconnect_before_it_is_committed() {
    let (bench, (client, server)) = (Bench::new(), duplex(ROOM));
    let (port, arrival, context) = (Port::new("ws"), bench.arrival(), bench.context.clone());
    tokio::spawn(port.transport.serve(server, arrival, context));
    let (mut frames, _) = client_async(request(), client).await.unwrap();
    let frame = |packet| {
        let mut bytes = BytesMut::new();
        encode(&packet, V5, &mut bytes).unwrap();
        Message::binary(bytes.to_vec())
    };
    frames.send(frame(Packet::Connect(Box::new(connect(V5))))).await.unwrap();
    assert!(frames.next().await.unwrap().unwrap().is_binary(), "the CONNACK");
    bench.fake.set(|state| state.hold = true);
    frames.send(frame(Packet::Disconnect(Disconnect::new(ReasonCode::NORMAL_DISCONNECTION)))).await.unwrap();
    frames.send(Message::Close(None)).await.unwrap();
    timeout(SECOND, frames.next()).await.expect_err("nothing is committed");
    bench.fake.complete(0);
    assert!(timeout(SECOND, frames.next()).await.unwrap().unwrap().unwrap().is_close());
}

/// The task of the connection waits for its turn beyond the keep alive. It chooses at random what it handles first.
#[tokio::test(start_paused = true)]
async fn a_large_packet_that_has_arrived_over_tls_meanwhile_counts_for_the_keep_alive() {
    let port = Port::new("mqtts");
    for _ in 0..32 {
        let bench = Bench::with(Limits { max_packet_size: 256 << 10, held_bytes_max: 1 << 20, ..limits() });
        let (near, far) = duplex(256 << 10);
        let mut task = Box::pin(port.transport.clone().serve(far, bench.arrival(), bench.context.clone()));
        let admitted = async {
            let mut client = Client::new(port.tls.connect("broker".try_into().unwrap(), near).await.unwrap(), V5);
            client.send(Packet::Connect(Box::new(Connect { keep_alive: 2, ..connect(V5) }))).await;
            client.connack().await;
            client
        };
        let (mut client, _) = tokio::join!(admitted, timeout(SECOND, &mut task));
        client
            .send(Packet::Publish(Publish { payload: vec![0; 200_000].into(), ..publish(QoS::AtLeastOnce, 1) }))
            .await;
        sleep(10 * SECOND).await;
        tokio::spawn(task);
        client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
    }
}
