//! A client that receives the messages of a topic, acknowledges and counts them, and measures how long they took.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use covey_codec::packet::{Ack, Publish};
use covey_codec::{Packet, QoS};
use hdrhistogram::Histogram;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::Ended;
use super::address::Brokers;
use super::connection::{Client, Connection};
use super::count::Arrivals;
use super::flow::Flow;
use super::message::Stamp;
use super::report::{histogram, micros};

/// Pause before each attempt to resume a session.
const RETRY: Duration = Duration::from_millis(100);
/// Seconds without a packet after which a subscriber that awaits messages asks with a PINGREQ, and after which it gives the broker up.
/// The run waits longer than that for missing messages, or those behind a silent broker would count as lost.
const ASK_AFTER: u32 = 2;
const SILENT_AFTER: u32 = 7;

/// What a subscriber received.
pub(super) struct Received {
    /// By publisher of the topic.
    pub(super) arrivals: Vec<Arrivals>,
    /// Latencies in microseconds.
    pub(super) latencies: Histogram<u64>,
    /// Time of the last message since the begin of the run.
    pub(super) last: Duration,
    /// True if the client had no connection at the end of the run.
    pub(super) is_cut_off: bool,
}

/// A subscriber.
pub(super) struct Subscriber {
    brokers: Arc<Brokers>,
    client: Client,
    connection: Connection,
    /// Publishers of the topic.
    flows: Vec<Arc<Flow>>,
    /// Highest number of messages of a publisher.
    most: u32,
    received: Received,
}

impl Subscriber {
    pub(super) fn new(
        brokers: Arc<Brokers>,
        client: Client,
        connection: Connection,
        flows: Vec<Arc<Flow>>,
        most: u32,
    ) -> Result<Self> {
        let arrivals = flows.iter().map(|_| Arrivals::default()).collect();
        let received = Received { arrivals, latencies: histogram()?, last: Duration::ZERO, is_cut_off: false };
        Ok(Self { brokers, client, connection, flows, most, received })
    }

    /// Receives until `finish`. The latency of a message that was sent before `from`, a time since `begin`, counts from
    /// then. If the connection ends, a durable session is resumed. Returns what was received, and the first error.
    pub(super) async fn run(mut self, begin: Instant, from: Duration, finish: CancellationToken) -> Ended<Received> {
        let mut result = Ok(());
        while let Err(error) = self.receive(begin, from, &finish).await {
            result = result.and(Err(error));
            if !self.client.is_durable || finish.run_until_cancelled(self.resume()).await.is_none() {
                self.received.is_cut_off = true;
                break;
            }
        }
        (self.received, result)
    }

    /// Tries one broker after the other until one accepts the client.
    async fn resume(&mut self) {
        loop {
            sleep(RETRY).await;
            self.client.number += 1;
            if let Ok(connection) = Connection::open(&self.brokers, &self.client, true).await {
                self.connection = connection;
                return;
            }
        }
    }

    async fn receive(&mut self, begin: Instant, from: Duration, finish: &CancellationToken) -> Result<()> {
        let (mut pings, mut seconds, mut silent) = (self.connection.pings(), interval(Duration::from_secs(1)), 0);
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Before the first read too: messages may have arrived together with CONNACK.
            self.take(begin.elapsed(), from)?;
            self.connection.flush().await?;
            tokio::select! {
                read = self.connection.fill() => {
                    read?;
                    silent = 0;
                }
                _ = seconds.tick() => silent = self.count_silence(silent)?,
                _ = pings.tick() => self.connection.put(&Packet::PingReq)?,
                () = finish.cancelled() => return self.connection.leave(false).await,
            }
        }
    }

    /// Returns the seconds for which the broker has been silent while messages were due, given those of a second ago.
    fn count_silence(&mut self, before: u32) -> Result<u32> {
        if !self.flows.iter().any(|flow| flow.has_undelivered()) {
            return Ok(0);
        }
        let silent = before + 1;
        ensure!(silent < SILENT_AFTER, "the broker did not answer a PINGREQ within {}s", SILENT_AFTER - ASK_AFTER);
        if silent == ASK_AFTER {
            self.connection.put(&Packet::PingReq)?;
        }
        Ok(silent)
    }

    fn take(&mut self, now: Duration, from: Duration) -> Result<()> {
        while let Some(packet) = self.connection.next()? {
            match packet {
                Packet::Publish(message) => {
                    self.count(&message, now, from)?;
                    self.acknowledge(&message)?;
                }
                Packet::PubRel(release) => self.connection.put(&Packet::PubComp(Ack::success(release.packet_id)))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn count(&mut self, message: &Publish, now: Duration, from: Duration) -> Result<()> {
        let stamp = Stamp::read(&message.payload)?;
        let publisher = stamp.publisher as usize;
        let arrivals = self.received.arrivals.get_mut(publisher).filter(|_| stamp.number < self.most);
        let arrivals = arrivals.context("a message arrived that this program did not send")?;
        if arrivals.add(stamp.number, message.dup) {
            self.received.latencies.saturating_record(micros(now.saturating_sub(stamp.since.max(from))));
            self.received.last = now;
            if let Some(flow) = self.flows.get(publisher) {
                flow.completed(stamp.number);
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, message: &Publish) -> Result<()> {
        let Some(packet_id) = message.packet_id else { return Ok(()) };
        let ack = Ack::success(packet_id);
        self.connection.put(&if message.qos == QoS::ExactlyOnce { Packet::PubRec(ack) } else { Packet::PubAck(ack) })
    }
}
