//! A steady load whose clients go from broker to broker as real ones do, and record every message.
//!
//! Eight streams have a durable publisher and a durable subscriber each, half of them at QoS 2. A visitor writes retained
//! messages, and reads them with new sessions and subscriptions. Invariant: a client leaves a broker that answers PINGREQ only
//! if it roams, so that a connection which is open and gets nothing fails the test.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use covey_checker::SessionId;
use covey_codec::packet::{Ack, Publish};
use covey_codec::{MqttStr, Packet, PacketId, QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::wait::until;
use futures::future::try_join_all;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::LIMIT;
use super::ledger::{Flow, Ledger};

/// Number of streams. Each has one message on its way at most.
pub(super) const STREAMS: u64 = 8;
/// Added to the number of a stream for the session of its publisher.
const PUBLISHER: usize = 100;
/// Time between two messages of a stream: 200 a second in all.
const PACE: Duration = Duration::from_millis(40);
/// Time between two visits.
const VISIT: Duration = Duration::from_millis(250);
/// Silence after which a client sends PINGREQ, and after which it gives the broker up.
const SILENCE: Duration = Duration::from_millis(1500);
/// Packets after which a subscriber that roams drops its connection.
const ROAM: u32 = 400;
/// Retained topics. A write without an answer is over long before its topic has its next turn.
const TOPICS: u64 = 256;

/// Returns the options of a client with a durable session.
pub(crate) fn durable(client_id: &str) -> Options {
    Options { clean_start: false, ..Options::anonymous(client_id) }
}

/// Returns the next packet; `None` if the connection has ended or the broker does not answer PINGREQ.
async fn next(client: &mut Client) -> Option<Packet> {
    loop {
        let packet = if let Ok(packet) = timeout(SILENCE, client.packet(Duration::MAX)).await {
            packet
        } else {
            client.send(&Packet::PingReq).await.ok()?;
            client.packet(SILENCE).await
        };
        match packet.ok()? {
            Packet::PingResp => {}
            Packet::Disconnect(_) => return None,
            packet => return Some(packet),
        }
    }
}

/// Sends a packet and returns the reason code of its acknowledgement; `None` if the connection is lost.
async fn ask(client: &mut Client, packet: &Packet) -> Option<ReasonCode> {
    client.send(packet).await.ok()?;
    loop {
        if let Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack) = next(client).await? {
            return Some(ack.reason);
        }
    }
}

/// Returns the number of a message.
pub(super) fn number_of(message: &Publish) -> Result<u64> {
    Ok(str::from_utf8(&message.payload)?.trim().parse()?)
}

/// Returns a message of 200 bytes.
pub(super) fn numbered(topic: &str, qos: QoS, number: u64) -> Result<Publish> {
    let (topic, packet_id) = (MqttStr::new(topic)?, PacketId::new(u16::try_from(number % 65_535 + 1)?));
    Ok(Publish { topic, qos, packet_id, payload: format!("{number:200}").into(), ..Publish::default() })
}

struct Stream {
    /// Also the number of its subscriber's session.
    number: usize,
    /// Topic, and the end of the client ids.
    name: String,
    qos: QoS,
    /// Whether the subscriber drops its connection now and then.
    roams: bool,
}

/// The clients and their history.
pub(super) struct Load {
    addresses: Vec<String>,
    streams: Vec<Stream>,
    /// Retained messages that the visitor has read back.
    visits: Cell<u64>,
    /// Once this is set, publishers begin no further message.
    is_ending: Cell<bool>,
    ledger: Ledger,
}

impl Load {
    /// Creates the sessions and the subscriptions.
    pub(super) async fn new(addresses: Vec<String>) -> Result<Self> {
        let (mut streams, ledger) = (Vec::new(), Ledger::default());
        for number in 0..usize::try_from(STREAMS)? {
            let qos = if number.is_multiple_of(2) { QoS::AtLeastOnce } else { QoS::ExactlyOnce };
            let name = format!("stream-{number}");
            let (mut client, present) = Client::anywhere(&addresses, &durable(&format!("to-{name}")), LIMIT).await?;
            let session = ledger.connected(Some(number), present);
            ledger.subscribe(&mut client, session, &name, qos).await?;
            let (_, present) = Client::anywhere(&addresses, &durable(&format!("from-{name}")), LIMIT).await?;
            ledger.connected(Some(PUBLISHER + number), present);
            streams.push(Stream { number, name, qos, roams: (number as u64) < STREAMS / 2 });
        }
        Ok(Self { addresses, streams, visits: Cell::new(0), is_ending: Cell::new(false), ledger })
    }

    /// Runs the load during `faults` and until all that was acknowledged has arrived. Then the checker judges its history.
    pub(super) async fn during(&self, faults: impl Future<Output = Result<()>>) -> Result<()> {
        let streams = try_join_all(self.streams.iter().map(async |stream| {
            tokio::try_join!(self.publish(stream), self.receive(stream)).with_context(|| stream.name.clone())
        }));
        let faults = async {
            self.flows().await?;
            faults.await?;
            self.flows().await?;
            self.is_ending.set(true);
            let is_drained = async || self.streams.iter().all(|stream| self.flow(stream).is_drained()).then_some(());
            until("the last messages arrive", LIMIT, is_drained).await
        };
        let outcome = tokio::select! {
            ended = streams => ended.map(drop),
            ended = self.visit() => ended,
            ended = Box::pin(faults) => ended,
        };
        self.ledger.judge(outcome)
    }

    /// Waits until each stream has delivered all that is acknowledged now and ten messages more, and a visit has succeeded.
    pub(super) async fn flows(&self) -> Result<()> {
        let goals: Vec<u64> = self.streams.iter().map(|stream| self.flow(stream).acknowledged + 10).collect();
        let visits = self.visits.get();
        let behind = || {
            let streams = self.streams.iter().zip(&goals);
            let behind = streams.filter(|(stream, goal)| self.flow(stream).arrived < **goal);
            let mut behind: Vec<_> =
                behind.map(|(stream, _)| format!("{} {:?}", stream.name, self.flow(stream))).collect();
            behind.extend((self.visits.get() == visits).then(|| "the visitor".to_owned()));
            behind
        };
        let flows = until("messages flow", LIMIT, async || behind().is_empty().then_some(())).await;
        flows.with_context(|| format!("behind: {:?}", behind()))
    }

    /// Returns the number of acknowledged messages.
    pub(super) fn acknowledged(&self) -> u64 {
        self.sum(|flow| flow.acknowledged)
    }

    /// Returns the counts as a line of text.
    pub(super) fn counts(&self) -> String {
        let (arrived, again) = (self.sum(|flow| flow.arrived), self.sum(|flow| flow.again));
        let (acknowledged, visits, connections) = (self.acknowledged(), self.visits.get(), self.ledger.connections());
        format!(
            "{acknowledged} acknowledged, {arrived} arrived, {again} again, {visits} retained, {connections} connections"
        )
    }

    fn flow(&self, stream: &Stream) -> Flow {
        self.ledger.flow(&stream.name)
    }

    fn sum(&self, count: impl Fn(Flow) -> u64) -> u64 {
        self.streams.iter().map(|stream| count(self.flow(stream))).sum()
    }

    /// Tries the brokers in turn until one admits the client. `resumed` is the number of the session that must be present.
    async fn connect(&self, options: &Options, resumed: Option<usize>) -> (Client, SessionId) {
        let mut turn = rand::random_range(0..self.addresses.len());
        loop {
            turn = (turn + 1) % self.addresses.len();
            if let Ok(Ok((client, answer))) = timeout(SILENCE * 2, Client::open(&self.addresses[turn], options)).await
                && answer.reason == ReasonCode::Success
            {
                return (client, self.ledger.connected(resumed, answer.session_present));
            }
            sleep(PACE).await;
        }
    }

    async fn publish(&self, stream: &Stream) -> Result<()> {
        let options = durable(&format!("from-{}", stream.name));
        let resumed = Some(PUBLISHER + stream.number);
        let mut client = self.connect(&options, resumed).await.0;
        let mut pace = interval(PACE);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.is_ending.get() {
            let number = self.ledger.publish(&stream.name, false);
            let mut message = numbered(&stream.name, stream.qos, number)?;
            loop {
                pace.tick().await;
                let answer = ask(&mut client, &Packet::Publish(message.clone())).await;
                message.dup = answer.is_none();
                match answer {
                    Some(ReasonCode::Success) => break,
                    // The volume of this broker is nearly full.
                    Some(ReasonCode::QuotaExceeded) => {}
                    Some(other) => bail!("message {number} got {other:?}"),
                    None => self.ledger.repeat(number, stream.qos),
                }
                client = self.connect(&options, resumed).await.0;
            }
            self.ledger.acknowledge(number);
            let release = Packet::PubRel(Ack::success(message.packet_id.context("no packet id")?));
            while stream.qos == QoS::ExactlyOnce && ask(&mut client, &release).await.is_none() {
                client = self.connect(&options, resumed).await.0;
            }
        }
        Ok(())
    }

    async fn receive(&self, stream: &Stream) -> Result<()> {
        let options = durable(&format!("to-{}", stream.name));
        // Packet ids of QoS 2 between PUBLISH and PUBREL, which a client keeps over its connections ([MQTT-4.3.3-10]).
        let mut unreleased = BTreeSet::new();
        loop {
            let (mut client, session) = self.connect(&options, Some(stream.number)).await;
            let mut packets = 0;
            while let Some(packet) = next(&mut client).await {
                let answer = match packet {
                    Packet::Publish(message) => {
                        let id = message.packet_id.context("no packet id")?;
                        ensure!(message.qos == stream.qos, "a message came at {:?}", message.qos);
                        let is_once = stream.qos == QoS::ExactlyOnce;
                        let is_new = !is_once || unreleased.insert(id.get());
                        self.ledger.arrive(session, number_of(&message)?, &message, is_new)?;
                        if is_once { Packet::PubRec(Ack::success(id)) } else { Packet::PubAck(Ack::success(id)) }
                    }
                    Packet::PubRel(ack) => {
                        unreleased.remove(&ack.packet_id.get());
                        Packet::PubComp(Ack::success(ack.packet_id))
                    }
                    other => bail!("unexpected {other:?}"),
                };
                packets += 1;
                if (stream.roams && packets == ROAM) || client.send(&answer).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Writes a retained message, and demands it from a new subscription on any broker, again and again.
    async fn visit(&self) -> Result<()> {
        for turn in 0_u64.. {
            sleep(VISIT).await;
            let topic = format!("state/{}", turn % TOPICS);
            let number = self.ledger.publish(&topic, true);
            let message = Publish { retain: true, ..numbered(&topic, QoS::AtLeastOnce, number)? };
            // The clean start ends the former session, and with it its subscription and its route.
            let (mut writer, _) = self.connect(&Options::anonymous("visitor"), None).await;
            let answer = ask(&mut writer, &Packet::Publish(message)).await;
            if !matches!(answer, Some(ReasonCode::Success | ReasonCode::NoMatchingSubscribers)) {
                continue;
            }
            self.ledger.acknowledge(number);
            let options = Options { clean_start: turn.is_multiple_of(2), ..durable("visitor") };
            let (mut reader, session) = self.connect(&options, None).await;
            let subscribed = self.ledger.subscribe(&mut reader, session, &topic, QoS::AtLeastOnce);
            let Ok(Ok(())) = timeout(SILENCE * 2, subscribed).await else { continue };
            let found = match reader.delivery(Duration::ZERO).await {
                Ok(Some(message)) => Some(Packet::Publish(message)),
                _ => next(&mut reader).await,
            };
            if let Some(Packet::Publish(found)) = found {
                self.ledger.arrive(session, number_of(&found)?, &found, true)?;
                // The checker accepts an older copy that has DUP. A new session must not get one.
                ensure!(number_of(&found)? == number, "{topic} has {}, not {number}", number_of(&found)?);
                self.visits.set(self.visits.get() + 1);
            }
        }
        Ok(())
    }
}
