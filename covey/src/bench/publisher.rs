//! A client that publishes numbered messages and remembers which of them the broker accepted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use covey_codec::packet::{Ack, Publish, PublishProperties};
use covey_codec::{MqttStr, Packet, PacketId, QoS, ReasonCode};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::Ended;
use super::connection::{ANSWER, Connection};
use super::count::Numbers;
use super::flow::Flow;
use super::message::Stamp;
use super::pace::Pace;

/// Time without a delivery after which a publisher goes on without those that are missing at QoS 0.
const WRITE_OFF: Duration = Duration::from_secs(1);
/// Message expiry of retained messages, in seconds.
const RETAINED_EXPIRY: u32 = 3600;

/// What a publisher is to do.
#[derive(Debug, Clone)]
pub(super) struct Task {
    pub(super) topic: MqttStr,
    pub(super) qos: QoS,
    pub(super) retain: bool,
    /// Bytes of each payload.
    pub(super) size: u32,
    /// Position among the publishers of the topic.
    pub(super) index: u32,
    /// Messages that may be on their way.
    pub(super) window: u32,
    /// How often each message is delivered; 0 if only later.
    pub(super) deliveries: u32,
    /// Messages after which the publisher ends.
    pub(super) most: u32,
}

/// Messages of a publisher.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// Number of messages.
    pub(super) count: u32,
    /// Those that the broker acknowledged, or that have QoS 0.
    pub(super) accepted: Numbers,
    /// Number of messages that were acknowledged with an error.
    pub(super) refused: u64,
    /// The first of these errors.
    pub(super) refusal: Option<ReasonCode>,
}

/// A publisher.
pub(super) struct Publisher {
    connection: Connection,
    task: Task,
    flow: Arc<Flow>,
    sent: Sent,
    /// Messages whose deliveries are no longer awaited.
    written_off: u64,
    /// Packet ids that may be used.
    free: Vec<PacketId>,
    /// Numbers of the messages that are not acknowledged.
    in_flight: HashMap<PacketId, u32>,
}

impl Publisher {
    pub(super) fn new(connection: Connection, task: Task, flow: Arc<Flow>) -> Self {
        let window = u16::try_from(task.window).unwrap_or(u16::MAX).min(connection.receive_maximum);
        let free = (1..=window).rev().filter_map(PacketId::new).collect();
        Self { connection, task, flow, sent: Sent::default(), written_off: 0, free, in_flight: HashMap::new() }
    }

    /// Publishes until `stop`, and waits for the acknowledgements. Returns what was sent also if the connection ended.
    pub(super) async fn run(mut self, mut pace: Pace, stop: CancellationToken) -> Ended<Sent> {
        let result = self.publish(&mut pace, &stop).await;
        (self.sent, result)
    }

    async fn publish(&mut self, pace: &mut Pace, stop: &CancellationToken) -> Result<()> {
        let mut pings = self.connection.pings();
        while !stop.is_cancelled() && self.sent.count < self.task.most {
            let now = Instant::now();
            let due = pace.due(self.sent.count, now);
            let has_room = self.has_room();
            if has_room && due <= now {
                self.send(pace.counts_from(due))?;
                if self.connection.is_full() {
                    self.connection.flush().await?;
                }
                continue;
            }
            self.connection.flush().await?;
            let wake = if has_room { due } else { now + WRITE_OFF };
            tokio::select! {
                read = self.connection.fill() => {
                    read?;
                    self.take_acknowledgements()?;
                }
                () = self.flow.moved.notified(), if !has_room => {}
                () = sleep_until(wake) => {
                    if has_room {
                        pace.waited(now, Instant::now());
                    } else if self.task.qos == QoS::AtMostOnce {
                        self.written_off += self.undelivered();
                    }
                }
                _ = pings.tick() => self.connection.put(&Packet::PingReq)?,
                () = stop.cancelled() => {}
            }
        }
        self.connection.flush().await?;
        while !self.in_flight.is_empty() {
            let Ok(read) = timeout(ANSWER, self.connection.fill()).await else {
                bail!("the broker did not acknowledge messages within {ANSWER:?}");
            };
            read?;
            self.take_acknowledgements()?;
            self.connection.flush().await?;
        }
        self.connection.leave(false).await
    }

    /// Returns how many messages are on their way.
    fn undelivered(&self) -> u64 {
        u64::from(self.sent.count).saturating_sub(self.flow.done() + self.written_off + self.sent.refused)
    }

    fn has_room(&self) -> bool {
        let is_delivered = self.task.deliveries == 0 || self.undelivered() < u64::from(self.task.window);
        is_delivered && (self.task.qos == QoS::AtMostOnce || !self.free.is_empty())
    }

    fn send(&mut self, since: Duration) -> Result<()> {
        let number = self.sent.count;
        let packet_id = if self.task.qos == QoS::AtMostOnce { None } else { self.free.pop() };
        let message_expiry_interval = self.task.retain.then_some(RETAINED_EXPIRY);
        let publish = Publish {
            qos: self.task.qos,
            retain: self.task.retain,
            properties: PublishProperties { message_expiry_interval, ..PublishProperties::default() },
            topic: self.task.topic.clone(),
            packet_id,
            payload: Stamp { publisher: self.task.index, number, since }.payload(self.task.size),
            ..Publish::default()
        };
        self.connection.put(&Packet::Publish(publish))?;
        match packet_id {
            Some(packet_id) => {
                self.in_flight.insert(packet_id, number);
            }
            None => {
                self.sent.accepted.insert(number);
            }
        }
        self.sent.count += 1;
        self.flow.sent(number, self.task.deliveries);
        Ok(())
    }

    fn take_acknowledgements(&mut self) -> Result<()> {
        while let Some(packet) = self.connection.next()? {
            match packet {
                Packet::PubAck(ack) => {
                    self.judge(&ack);
                    self.release(ack.packet_id);
                }
                Packet::PubRec(ack) => {
                    self.judge(&ack);
                    if ack.reason.is_error() {
                        self.release(ack.packet_id);
                    } else {
                        self.connection.put(&Packet::PubRel(Ack::success(ack.packet_id)))?;
                    }
                }
                Packet::PubComp(ack) => self.release(ack.packet_id),
                _ => {}
            }
        }
        Ok(())
    }

    fn judge(&mut self, ack: &Ack) {
        let Some(number) = self.in_flight.get(&ack.packet_id) else { return };
        if ack.reason.is_error() {
            self.sent.refused += 1;
            self.sent.refusal.get_or_insert(ack.reason);
        } else {
            self.sent.accepted.insert(*number);
        }
    }

    fn release(&mut self, packet_id: PacketId) {
        if self.in_flight.remove(&packet_id).is_some() {
            self.free.push(packet_id);
        }
    }
}
