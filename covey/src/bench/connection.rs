//! An MQTT 5 connection of a client that reads and writes many packets at once.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{Bytes, BytesMut};
use covey_codec::packet::{
    Connect, Disconnect, DisconnectProperties, Subscribe, SubscribeProperties, Subscription, SubscriptionOptions,
};
use covey_codec::{Decoder, MqttStr, Packet, PacketId, ProtocolVersion, QoS, ReasonCode, encode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, Interval, interval_at, timeout};

use super::address::{Brokers, Stream};

const V5: ProtocolVersion = ProtocolVersion::V5;
/// Time for each answer of the broker, and in which it must read what is sent.
pub(super) const ANSWER: Duration = Duration::from_secs(10);
/// Time in which a broker closes a connection after DISCONNECT.
const CLOSE: Duration = Duration::from_secs(1);
/// Keep alive in seconds, unless the broker demands another one.
const KEEP_ALIVE: u16 = 60;
/// Seconds for which a broker keeps the session of a client that did not end it.
const EXPIRY: u32 = 3600;
/// Largest payload in bytes, and largest packet.
pub(super) const LARGEST: u32 = 1 << 20;
const LARGEST_PACKET: usize = 2 << 20;
/// Bytes that are read at once, and written at once.
const READ: usize = 16 << 10;
const WRITE: usize = 64 << 10;

/// A client.
#[derive(Debug, Clone)]
pub(super) struct Client {
    /// Chooses the broker.
    pub(super) number: u32,
    pub(super) id: String,
    /// Whether its session outlives the connection.
    pub(super) is_durable: bool,
}

/// One connection.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    decoder: Decoder,
    input: BytesMut,
    output: BytesMut,
    /// Number of QoS 1 and 2 messages that the broker accepts unacknowledged.
    pub(super) receive_maximum: u16,
    /// Keep alive in seconds; not 0.
    keep_alive: u16,
}

impl Connection {
    /// Connects. Without `resumes` the client gets a new session.
    pub(super) async fn open(brokers: &Brokers, client: &Client, resumes: bool) -> Result<Self> {
        let address = brokers.of_client(client.number)?;
        let mut connect = Connect::new(V5, MqttStr::new(&client.id)?);
        connect.clean_start = !resumes;
        connect.keep_alive = KEEP_ALIVE;
        connect.properties.session_expiry_interval = client.is_durable.then_some(EXPIRY);
        connect.username = address.username.as_deref().map(MqttStr::new).transpose()?;
        connect.password = address.password.clone().map(Bytes::from);
        let entered = async { Self::enter(brokers.dial(address).await?, connect).await };
        let entered = timeout(ANSWER, entered).await.unwrap_or_else(|_| Err(anyhow!("no answer within {ANSWER:?}")));
        entered.with_context(|| format!("failed to connect to {address}"))
    }

    async fn enter(stream: Box<dyn Stream>, connect: Connect) -> Result<Self> {
        let decoder = Decoder::client(V5, LARGEST_PACKET);
        let (input, output) = (BytesMut::new(), BytesMut::new());
        let mut connection = Self { stream, decoder, input, output, receive_maximum: u16::MAX, keep_alive: KEEP_ALIVE };
        connection.put(&Packet::Connect(Box::new(connect)))?;
        connection.flush().await?;
        let Packet::ConnAck(answer) = connection.packet().await? else { bail!("CONNECT was not answered by CONNACK") };
        ensure!(answer.reason == ReasonCode::Success, "the broker refuses the client: {:?}", answer.reason);
        connection.receive_maximum = answer.properties.receive_maximum.unwrap_or(u16::MAX);
        // [MQTT-3.2.2-21]
        connection.keep_alive =
            answer.properties.server_keep_alive.filter(|seconds| *seconds > 0).unwrap_or(KEEP_ALIVE);
        Ok(connection)
    }

    /// Returns the times at which a PINGREQ is due.
    pub(super) fn pings(&self) -> Interval {
        let period = Duration::from_secs(self.keep_alive.into()) / 3;
        interval_at(Instant::now() + period, period)
    }

    /// Subscribes to a filter.
    pub(super) async fn subscribe(&mut self, filter: &str, qos: QoS) -> Result<()> {
        let packet_id = PacketId::new(1).context("packet id 0")?;
        let options = SubscriptionOptions { qos, ..SubscriptionOptions::default() };
        let subscriptions = vec![Subscription { filter: MqttStr::new(filter)?, options }];
        let properties = SubscribeProperties::default();
        self.put(&Packet::Subscribe(Subscribe { packet_id, properties, subscriptions }))?;
        self.flush().await?;
        let answer = timeout(ANSWER, self.packet()).await.context("SUBSCRIBE was not answered")??;
        let Packet::SubAck(answer) = answer else { bail!("SUBSCRIBE was not answered by SUBACK") };
        let granted = answer.reasons.first().copied().map(u8::from);
        ensure!(granted == Some(u8::from(qos)), "the broker does not grant {filter} at {qos:?}: {:?}", answer.reasons);
        Ok(())
    }

    /// Appends a packet to those that [`Connection::flush`] sends.
    pub(super) fn put(&mut self, packet: &Packet) -> Result<()> {
        Ok(encode(packet, V5, &mut self.output)?)
    }

    /// Returns whether enough is to be sent.
    pub(super) fn is_full(&self) -> bool {
        self.output.len() >= WRITE
    }

    /// Sends the packets that were put.
    pub(super) async fn flush(&mut self) -> Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        let written = async {
            self.stream.write_all_buf(&mut self.output).await?;
            self.stream.flush().await
        };
        Ok(timeout(ANSWER, written).await.map_err(|_| anyhow!("the broker did not read within {ANSWER:?}"))??)
    }

    /// Waits for more bytes. Cancel safe.
    pub(super) async fn fill(&mut self) -> Result<()> {
        self.input.reserve(READ);
        let read = self.stream.read_buf(&mut self.input).await?;
        ensure!(read > 0, "the broker closed the connection");
        Ok(())
    }

    /// Returns the next packet that has arrived as a whole.
    pub(super) fn next(&mut self) -> Result<Option<Packet>> {
        match self.decoder.decode(&mut self.input)? {
            Some(Packet::Disconnect(end)) => bail!("the broker disconnects the client: {:?}", end.reason),
            packet => Ok(packet),
        }
    }

    async fn packet(&mut self) -> Result<Packet> {
        loop {
            if let Some(packet) = self.next()? {
                return Ok(packet);
            }
            self.fill().await?;
        }
    }

    /// Disconnects, and ends the session unless it is kept. The broker is to close the connection: then the port on
    /// this side is free at once.
    pub(super) async fn leave(&mut self, keeps_session: bool) -> Result<()> {
        let session_expiry_interval = (!keeps_session).then_some(0);
        let properties = DisconnectProperties { session_expiry_interval, ..DisconnectProperties::default() };
        self.put(&Packet::Disconnect(Disconnect { reason: ReasonCode::NORMAL_DISCONNECTION, properties }))?;
        self.flush().await?;
        let closed = async {
            while self.fill().await.is_ok() {
                self.input.clear();
            }
        };
        // A broker that keeps the connection open is closed by the end of this value.
        timeout(CLOSE, closed).await.unwrap_or_default();
        Ok(())
    }
}
