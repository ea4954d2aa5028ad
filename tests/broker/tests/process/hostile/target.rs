//! The attacked broker's listeners, and the packets that attackers send to them.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use covey_codec::ProtocolVersion::{self, V5};
use covey_codec::packet::{
    Connect, Publish, PublishProperties, Subscribe, SubscribeProperties, Subscription, SubscriptionOptions,
};
use covey_codec::{Decoder, MqttStr, Packet, PacketId, QoS, encode};
use covey_tests::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

/// Seconds after which a retained message of an attacker expires.
const RETAINED_SECONDS: u32 = 5;

/// The reason code of a CONNACK that refuses a client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refused(pub(super) u8);

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "refused: {:#x}", self.0)
    }
}

/// Where attackers connect.
#[derive(Debug, Default, Clone)]
pub(super) struct Target {
    /// Addresses of the listeners: mqtt, mqtts, ws and wss.
    pub(super) sockets: Vec<String>,
    /// Addresses at which the same listeners take MQTT packets, because something else adds TLS and WebSocket.
    pub(super) streams: Vec<String>,
    /// Addresses of the listeners that await a TLS handshake.
    pub(super) tls: Vec<String>,
    /// Addresses at which listeners take HTTP requests.
    pub(super) requests: Vec<String>,
    /// Sockets that attackers have opened.
    pub(super) opened: Arc<AtomicUsize>,
    /// Address of the attackers; `None` is 127.0.0.1.
    pub(super) from: Option<Ipv4Addr>,
    /// Answers which show that attackers get what they ask for, such as the PUBACKs and SUBACKs of a crowd.
    pub(super) answered: Arc<AtomicUsize>,
}

impl Target {
    pub(super) fn count_answer(&self) {
        self.answered.fetch_add(1, Ordering::Relaxed);
    }

    /// Connects to one of the addresses.
    pub(super) async fn dial(&self, addresses: &[String], attacker: usize) -> Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        // The kernel would give each of thousands of sockets megabytes.
        socket.set_send_buffer_size(64 << 10)?;
        if let Some(from) = self.from {
            socket.bind((from, 0).into())?;
        }
        let stream = socket.connect(address(addresses, attacker)?.parse()?).await?;
        self.opened.fetch_add(1, Ordering::Relaxed);
        Ok(stream)
    }

    /// Connects as an MQTT client and returns its stream behind the CONNACK. A session outlives it by a second.
    pub(super) async fn admitted(&self, version: ProtocolVersion, attacker: usize) -> Result<TcpStream> {
        self.session(version, attacker, version == V5).await
    }

    pub(super) async fn session(
        &self,
        version: ProtocolVersion,
        attacker: usize,
        is_durable: bool,
    ) -> Result<TcpStream> {
        let mut connect = new_client(version, attacker)?;
        connect.properties.session_expiry_interval = is_durable.then_some(1);
        Ok(self.connect(connect, attacker).await?.0)
    }

    /// Sends the CONNECT. Returns the stream behind the CONNACK, and Session Present.
    pub(super) async fn connect(&self, connect: Connect, attacker: usize) -> Result<(TcpStream, bool)> {
        let (mut stream, version) = (self.dial(&self.streams, attacker).await?, connect.protocol_version);
        stream.write_all(&encoded(&Packet::Connect(Box::new(connect)), version)?).await?;
        // Type, remaining length, flags and reason, then the properties.
        let [_, remaining, flags, reason] = stream.read_u32().await?.to_be_bytes();
        anyhow::ensure!(reason == 0, Refused(reason));
        stream.read_exact(&mut vec![0; usize::from(remaining).saturating_sub(2)]).await?;
        Ok((stream, flags == 1))
    }
}

/// Returns a CONNECT with Clean Start and a random client id.
pub(super) fn new_client(version: ProtocolVersion, attacker: usize) -> Result<Connect> {
    let client_id = text(&format!("hostile-{attacker}-{}", rand::random::<u32>()))?;
    Ok(Connect { clean_start: true, ..Connect::new(version, client_id) })
}

pub(super) fn address(addresses: &[String], attacker: usize) -> Result<&str> {
    Ok(addresses.iter().cycle().nth(attacker).context("no address")?)
}

pub(super) fn text(text: &str) -> Result<MqttStr> {
    Ok(MqttStr::new(text)?)
}

pub(super) fn encoded(packet: &Packet, version: ProtocolVersion) -> Result<Bytes> {
    let mut bytes = BytesMut::new();
    encode(packet, version, &mut bytes)?;
    Ok(bytes.freeze())
}

pub(super) async fn until_closed(stream: &mut TcpStream) -> Result<()> {
    while stream.read(&mut [0; 1024]).await? > 0 {}
    Ok(())
}

/// Sends packets and waits for as many bytes as their answers have at least.
pub(super) async fn exchange(stream: &mut TcpStream, packets: &[u8], answers: usize) -> Result<()> {
    stream.write_all(packets).await?;
    stream.read_exact(&mut vec![0; answers]).await?;
    Ok(())
}

/// Reads this many packets, after which the broker sends nothing.
pub(super) async fn read_packets(stream: &mut TcpStream, count: usize) -> Result<Vec<Packet>> {
    let (mut decoder, mut input, mut packets) = (Decoder::client(V5, 1 << 20), BytesMut::new(), Vec::new());
    while packets.len() < count {
        match decoder.decode(&mut input)? {
            Some(packet) => packets.push(packet),
            None => anyhow::ensure!(stream.read_buf(&mut input).await? > 0, "closed"),
        }
    }
    Ok(packets)
}

pub(super) fn subscribe(number: u16, filters: impl Iterator<Item = String>, qos: QoS) -> Result<Bytes> {
    encoded(&subscribe_packet(number, filters, qos)?, V5)
}

pub(super) fn subscribe_packet(number: u16, filters: impl Iterator<Item = String>, qos: QoS) -> Result<Packet> {
    let mut wanted = Subscribe {
        packet_id: PacketId::new(number).context("packet id 0")?,
        properties: SubscribeProperties::default(),
        subscriptions: vec![],
    };
    for filter in filters {
        let options = SubscriptionOptions { qos, ..SubscriptionOptions::default() };
        wanted.subscriptions.push(Subscription { filter: text(&filter)?, options });
    }
    Ok(Packet::Subscribe(wanted))
}

/// Returns a PUBLISH with a payload of `size` bytes. A retained one expires after [`RETAINED_SECONDS`].
pub(super) fn publish(
    topic: &str,
    qos: QoS,
    number: u16,
    size: usize,
    retain: bool,
    version: ProtocolVersion,
) -> Result<Bytes> {
    let publish = Publish {
        qos,
        retain,
        topic: text(topic)?,
        packet_id: PacketId::new(number).filter(|_| qos > QoS::AtMostOnce),
        properties: PublishProperties {
            message_expiry_interval: retain.then_some(RETAINED_SECONDS),
            ..PublishProperties::default()
        },
        payload: vec![b'x'; size].into(),
        ..Publish::default()
    };
    encoded(&Packet::Publish(publish), version)
}
