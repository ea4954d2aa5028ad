//! What hostile clients do. An attacker repeats one round until the attack is over.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use covey_codec::ProtocolVersion::{V5, V311};
use covey_codec::packet::{Ack, Connect, Publish, SubAck};
use covey_codec::{Decoder, MqttStr, Packet, QoS, encode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use futures::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::subscribers;
use super::target::{Target, address, encoded, exchange, new_client, publish, subscribe, text, until_closed};

/// A remaining length of 256 MiB, the most that MQTT can express.
const HUGE: [u8; 4] = [0xFF, 0xFF, 0xFF, 0x7F];
/// Publishes that an MQTT 5 client may have unacknowledged.
const RECEIVE_MAXIMUM: u16 = 64;
/// Bytes of payloads that a member of [`Crowd::Echoing`] has unacknowledged.
const ECHO_BYTES: usize = 200_000;
/// Topic of floods.
const FLOODED: &str = "hostile/flood";

/// One kind of attack.
#[derive(Debug, Clone, Copy)]
pub(super) enum Attack {
    /// Sockets that send nothing.
    Silence,
    /// A CONNECT that comes byte by byte and does not end.
    SlowConnect,
    /// A TLS handshake that does not end.
    HalfHandshake,
    /// An HTTP request with headers without end.
    EndlessRequest,
    /// Random bytes, to the socket and inside of TLS and WebSocket.
    RandomBytes,
    /// Packets that announce 256 MiB, before and after the client is admitted.
    HugePackets,
    /// CONNECTs with 100 kB of user properties, the name of the probes' user and a wrong password.
    WrongPasswords,
    /// Publishes at QoS 1 that all have one packet id.
    ReusedIds,
    /// A client that is admitted, and vanishes without closing its socket.
    Abandoned,
    /// Thousands of subscriptions, again and again.
    Subscriptions,
    /// Filters of 65,000 bytes in transient sessions.
    LongFilters,
    /// UNSUBSCRIBEs with 10,000 filters each.
    LongUnsubscribes,
    /// New durable sessions that subscribe and stay offline.
    Sessions,
    /// A durable session with 10,000 subscriptions that connects again and again.
    Resumes,
    /// Small messages at QoS 0, as fast as the broker takes them.
    Floods,
    /// Subscribers that read nothing of what is published at QoS 0.
    SlowReaders,
    /// Subscribers that acknowledge nothing of what is published at QoS 1.
    Unacknowledged,
    /// Publishes at QoS 2 that are never released.
    UnreleasedQos2,
    /// Retained messages, each to another topic.
    RetainedMessages,
    /// Retained messages at QoS 0 to one topic, as fast as the broker takes them.
    RetainedFloods,
    /// Subscriptions for which the broker looks at the topics of 2,000 retained messages, and none matches.
    Searches,
    /// Subscriptions that ask for those messages, in durable and transient sessions.
    Replays,
    /// Connections that take the same session over from each other.
    Takeovers,
}

impl Attack {
    /// Returns the address of the attackers; `None` is 127.0.0.1.
    ///
    /// A broker with rates reads the sockets of an attack long after its end, which would leave the next one no rate. So attacks that
    /// send many packets have an address each. Those before them in the enum open more sockets than `bind` has ports.
    pub(super) fn address(self) -> Option<Ipv4Addr> {
        (self as u8 >= Self::Subscriptions as u8).then(|| Ipv4Addr::new(127, 0, 1, self as u8))
    }

    /// Returns whether the attackers count answers. These attacks need a preparation, and are harmless if that fails.
    pub(super) fn counts_answers(self) -> bool {
        matches!(self, Self::Resumes | Self::Searches | Self::Replays)
    }

    /// Does it once. The broker may end it at any time, which is an error here.
    pub(super) async fn round(self, target: &Target, attacker: usize) -> Result<()> {
        match self {
            Self::Silence => until_closed(&mut target.dial(&target.sockets, attacker).await?).await,
            Self::SlowConnect => slow_connect(target, attacker).await,
            Self::HalfHandshake => half_handshake(target, attacker).await,
            Self::EndlessRequest => endless_request(target, attacker).await,
            Self::RandomBytes => random_bytes(target, attacker).await,
            Self::HugePackets => huge_packets(target, attacker).await,
            Self::WrongPasswords => wrong_password(target, attacker).await,
            Self::ReusedIds => repeat(target, attacker, QoS::AtLeastOnce, false).await,
            Self::Abandoned => abandon(target, attacker).await,
            Self::Subscriptions => subscribers::many_filters(target, attacker).await,
            Self::LongFilters => subscribers::long_filters(target, attacker).await,
            Self::LongUnsubscribes => subscribers::long_unsubscribes(target, attacker).await,
            Self::Sessions => subscribers::leave_session(target, attacker).await,
            Self::Resumes => subscribers::resume(target, attacker).await,
            Self::Floods => flood(target, attacker).await,
            Self::SlowReaders => unread(target, attacker, QoS::AtMostOnce, 200_000).await,
            Self::Unacknowledged => unread(target, attacker, QoS::AtLeastOnce, 1000).await,
            Self::UnreleasedQos2 => publishes(target, attacker, QoS::ExactlyOnce, false).await,
            Self::RetainedMessages => publishes(target, attacker, QoS::AtLeastOnce, true).await,
            Self::RetainedFloods => repeat(target, attacker, QoS::AtMostOnce, true).await,
            Self::Searches | Self::Replays if attacker == 0 => subscribers::retain(target).await,
            Self::Searches => subscribers::search(target, attacker).await,
            Self::Replays => subscribers::replay(target, attacker).await,
            Self::Takeovers => take_over(target, attacker).await,
        }
    }
}

/// Connections that all publish or subscribe, as fast as the broker answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Crowd {
    /// They publish small messages that have QoS 0 and no subscriber.
    Publishers,
    /// All members subscribe to them, with transient sessions.
    Transient,
    /// The same with durable sessions.
    Durable,
    /// The same at QoS 1.
    Acknowledging,
    /// Each has a durable session, and sends itself payloads of this many bytes at QoS 1.
    Echoing(usize),
    /// Each has a durable session, and repeats a SUBSCRIBE.
    Subscribing,
}

impl Crowd {
    /// Connects a member, and returns its attack. That ends with its connection.
    pub(super) async fn connect(self, target: &Target, member: usize) -> Result<impl Future<Output = ()> + use<>> {
        let mut stream = target.session(V5, member, !matches!(self, Self::Publishers | Self::Transient)).await?;
        let (topic, qos) = match self {
            Self::Publishers | Self::Transient | Self::Durable => (FLOODED.to_owned(), QoS::AtMostOnce),
            Self::Acknowledging => (FLOODED.to_owned(), QoS::AtLeastOnce),
            Self::Echoing(_) | Self::Subscribing => (format!("hostile/{member}"), QoS::AtLeastOnce),
        };
        if self != Self::Publishers {
            exchange(&mut stream, &subscribe(1, std::iter::once(topic.clone()), qos)?, 6).await?;
        }
        let (size, window) = match self {
            Self::Publishers | Self::Transient | Self::Durable => {
                let (deliveries, publishes) = stream.into_split();
                return Ok(flooding(publishes, deliveries)?.right_future());
            }
            Self::Acknowledging => (20, 20),
            Self::Echoing(size) => (size, u16::try_from((ECHO_BYTES / size).clamp(1, 20))?),
            Self::Subscribing => (0, 250),
        };
        let request = move |number| match self {
            Self::Subscribing => subscribe(number, std::iter::once(topic.clone()), qos),
            _ => publish(&topic, qos, number, size, false, V5),
        };
        Ok(acknowledged_flood(stream, window, request, target.answered.clone()).map(drop).left_future())
    }
}

async fn slow_connect(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.dial(&target.streams, attacker).await?;
    let connect = Connect::new(V5, text(&"x".repeat(1000))?);
    for byte in encoded(&Packet::Connect(Box::new(connect)), V5)? {
        stream.write_u8(byte).await?;
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn half_handshake(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.dial(&target.tls, attacker).await?;
    // A record of 16 KiB with the beginning of a ClientHello of 64 KiB.
    let begin = [22, 3, 1, 0x40, 0, 1, 0, 0xFF, 0xF0, 3, 3];
    stream.write_all(&begin).await?;
    stream.write_all(&[0; 16_000]).await?;
    until_closed(&mut stream).await
}

async fn endless_request(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.dial(&target.requests, attacker).await?;
    stream.write_all(b"GET /mqtt HTTP/1.1\r\nHost: localhost\r\n").await?;
    loop {
        stream.write_all(format!("X-Padding: {}\r\n", "x".repeat(1000)).as_bytes()).await?;
        sleep(Duration::from_millis(20)).await;
    }
}

async fn random_bytes(target: &Target, attacker: usize) -> Result<()> {
    for addresses in [&target.sockets, &target.streams] {
        let mut stream = target.dial(addresses, attacker).await?;
        let mut bytes = [0_u8; 4096];
        rand::fill(&mut bytes);
        stream.write_all(&bytes).await?;
        // It may be the beginning of something longer.
        tokio::time::timeout(Duration::from_millis(200), until_closed(&mut stream)).await.ok();
    }
    Ok(())
}

async fn huge_packets(target: &Target, attacker: usize) -> Result<()> {
    let is_admitted = attacker.is_multiple_of(2);
    let (mut stream, kind) = if is_admitted {
        (target.admitted(V5, attacker / 2).await?, 0x30)
    } else {
        (target.dial(&target.streams, attacker / 2).await?, 0x10)
    };
    stream.write_u8(kind).await?;
    stream.write_all(&HUGE).await?;
    stream.write_all(&vec![0; 1 << 20]).await?;
    until_closed(&mut stream).await
}

async fn wrong_password(target: &Target, attacker: usize) -> Result<()> {
    let (username, password) = (Some(text("other")?), Some(Bytes::from_static(b"wrong")));
    let mut connect = Connect { username, password, ..new_client(V5, attacker)? };
    // The broker refuses more than 256 before it checks the password.
    let (count, bytes) = if rand::random() { (256, 400) } else { (20_000, 0) };
    connect.properties.user_properties = vec![(MqttStr::default(), text(&"x".repeat(bytes))?); count];
    target.connect(connect, attacker).await.map(drop)
}

/// Sends one PUBLISH again and again, and reads nothing.
async fn repeat(target: &Target, attacker: usize, qos: QoS, retain: bool) -> Result<()> {
    let mut stream = target.admitted(V5, attacker).await?;
    let packets = publish("hostile/repeated", qos, 1, 1000, retain, V5)?.repeat(50);
    loop {
        stream.write_all(&packets).await?;
    }
}

async fn flood(target: &Target, attacker: usize) -> Result<()> {
    let mut subscriber = target.admitted(V5, attacker).await?;
    subscriber.write_all(&subscribe(1, std::iter::once(FLOODED.to_owned()), QoS::AtMostOnce)?).await?;
    flooding(target.admitted(V5, attacker).await?, subscriber)?.await;
    Ok(())
}

/// Returns a future that publishes at QoS 0 and discards what it reads, until one of the streams ends.
fn flooding<W: AsyncWrite + Unpin, R: AsyncRead + Unpin>(
    mut publisher: W,
    mut subscriber: R,
) -> Result<impl Future<Output = ()>> {
    let packets = publish(FLOODED, QoS::AtMostOnce, 1, 100, false, V5)?.repeat(500);
    Ok(async move {
        let publishing = async { while publisher.write_all(&packets).await.is_ok() {} };
        let mut nowhere = tokio::io::sink();
        tokio::select! {
            () = publishing => {}
            _ = tokio::io::copy(&mut subscriber, &mut nowhere) => {}
        }
    })
}

/// Keeps a window of requests unanswered, and acknowledges all deliveries. `request` encodes the one with a packet id.
async fn acknowledged_flood(
    mut stream: TcpStream,
    window: u16,
    request: impl Fn(u16) -> Result<Bytes>,
    answered: Arc<AtomicUsize>,
) -> Result<()> {
    let (mut input, mut output) = (BytesMut::with_capacity(8 << 10), BytesMut::new());
    for number in 1..=window {
        output.extend_from_slice(&request(number)?);
    }
    let (mut decoder, (mut reader, mut writer)) = (Decoder::client(V5, 1 << 20), stream.split());
    loop {
        tokio::select! {
            written = writer.write_buf(&mut output), if !output.is_empty() => drop(written?),
            read = reader.read_buf(&mut input) => anyhow::ensure!(read? > 0, "closed"),
        }
        while let Some(packet) = decoder.decode(&mut input)? {
            match packet {
                Packet::PubAck(Ack { packet_id, .. }) | Packet::SubAck(SubAck { packet_id, .. }) => {
                    answered.fetch_add(1, Ordering::Relaxed);
                    output.extend_from_slice(&request(packet_id.get())?);
                }
                Packet::Publish(Publish { packet_id: Some(id), .. }) => {
                    encode(&Packet::PubAck(Ack::success(id)), V5, &mut output)?;
                }
                _ => {}
            }
        }
    }
}

/// Publishes 20 MB or more to a subscriber that neither reads nor acknowledges.
async fn unread(target: &Target, attacker: usize, qos: QoS, size: usize) -> Result<()> {
    let topic = format!("hostile/unread/{attacker}");
    let mut subscriber = target.admitted(V5, attacker).await?;
    subscriber.write_all(&subscribe(1, std::iter::once(topic.clone()), qos)?).await?;
    // A client of MQTT 3.1.1 has no receive maximum.
    let (mut answers, mut publisher) = target.admitted(V311, attacker).await?.into_split();
    let publishing = async {
        for number in 1..=20_000 {
            publisher.write_all(&publish(&topic, qos, number, size, false, V311)?).await?;
        }
        Result::Ok(())
    };
    let mut nowhere = tokio::io::sink();
    tokio::select! {
        done = publishing => done,
        // The broker has ended the connection.
        closed = tokio::io::copy(&mut answers, &mut nowhere) => Ok(closed.map(drop)?),
    }
}

/// Publishes as much as a client may have unacknowledged, and leaves.
async fn publishes(target: &Target, attacker: usize, qos: QoS, retain: bool) -> Result<()> {
    let mut stream = target.admitted(V5, attacker).await?;
    let mut packets = BytesMut::new();
    for number in 1..=RECEIVE_MAXIMUM {
        let topic = format!("{}/hostile", rand::random::<u32>());
        packets.extend_from_slice(&publish(&topic, qos, number, 1000, retain, V5)?);
    }
    exchange(&mut stream, &packets, 4 * usize::from(RECEIVE_MAXIMUM)).await
}

async fn take_over(target: &Target, attacker: usize) -> Result<()> {
    let options = Options { clean_start: false, from: target.from, ..Options::anonymous("hostile-same") };
    let (client, _) = Client::open(address(&target.streams, attacker)?, &options).await?;
    target.opened.fetch_add(1, Ordering::Relaxed);
    client.closed(Duration::from_secs(1)).await.map(drop)
}

async fn abandon(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.dial(&target.streams, attacker).await?;
    let mut connect = Connect::new(V5, text(&format!("abandoned-{attacker}"))?);
    connect.keep_alive = 2;
    stream.write_all(&encoded(&Packet::Connect(Box::new(connect)), V5)?).await?;
    until_closed(&mut stream).await
}
