//! The deliveries in flight to the client, and the acknowledgement that each expects next (MQTT 5, 4.3).
//!
//! ```text
//! qos 1: Sent --PUBACK--> done
//! qos 2: Sent --PUBREC--> Received --PUBCOMP--> done
//! ```
//!
//! Invariant: only a packet for a delivery that this connection has sent ends it. Otherwise a client could free the window of its session
//! without reading, and the connection would hold all messages of that session.

use std::collections::{BTreeMap, VecDeque};

use covey_codec::{PacketId, QoS};
use tokio::sync::oneshot;

use super::close::Ending;
use crate::session::{Delivery, Message};

/// Most unanswered flushes. A session has one, and one for each of its 64 shares. Each further join or leader can add one.
const MAX_FLUSHES: usize = 128;

/// Progress of one delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// PUBLISH was sent; PUBACK or PUBREC is expected.
    Sent(QoS),
    /// PUBREC was received or PUBREL was resent; PUBCOMP is expected.
    Received,
}

/// A delivery or a flush. Both wait in one queue while the client is at its receive maximum.
#[derive(Debug)]
pub(super) enum Outgoing {
    Delivery(Box<Delivery>),
    /// See [`Event::Flush`](crate::session::Event::Flush).
    Flush(oneshot::Sender<()>),
}

impl Outgoing {
    fn message(&self) -> Option<&Message> {
        match self {
            Self::Delivery(delivery) => Some(&delivery.message),
            Self::Flush(_) => None,
        }
    }

    fn qos0_message(&self) -> Option<&Message> {
        self.message().filter(|message| message.qos == QoS::AtMostOnce)
    }
}

/// Result of [`Deliveries::admit`].
#[derive(Debug)]
pub(super) enum Admitted {
    /// It may be sent now.
    Now(Outgoing),
    /// It is kept.
    Later,
    /// It is kept, and an older QoS 0 message of its topic is dropped.
    Instead,
}

/// Deliveries above QoS 0 whose last acknowledgement is missing, and those that wait until the client may receive more.
///
/// The session's own messages and those of each shared subscription come from several shards, and each of them keeps to the
/// client's receive maximum. Together they may exceed it.
#[derive(Debug)]
pub(super) struct Deliveries {
    /// Progress of each delivery that was sent.
    stages: BTreeMap<PacketId, Stage>,
    /// Deliveries that were not sent, and the flushes behind them, oldest first.
    waiting: VecDeque<Outgoing>,
    /// Number of the QoS 0 messages in `waiting`. They are directly behind a retained copy of their topic.
    held_qos0: u32,
    /// Flushes, each with the bytes of the output that have to be written first.
    flushes: Vec<(usize, oneshot::Sender<()>)>,
    /// Receive Maximum of the client ([MQTT-3.3.4-9]).
    receive_maximum: u16,
    /// True if the session was resumed, so that it may have deliveries of an earlier connection.
    is_resumed: bool,
}

impl Deliveries {
    pub(super) fn new(receive_maximum: u16, is_resumed: bool) -> Self {
        let (stages, waiting, held_qos0, flushes) = Default::default();
        Self { stages, waiting, held_qos0, flushes, receive_maximum, is_resumed }
    }

    /// Decides whether something may be sent now. Otherwise it is kept for [`next`](Self::next).
    pub(super) fn admit(&mut self, outgoing: Outgoing) -> Admitted {
        if let Some(message) = outgoing.qos0_message() {
            return match self.predecessor(message) {
                Some(position) => self.hold_behind(position, outgoing),
                None => Admitted::Now(outgoing),
            };
        }
        if self.waiting.is_empty() && self.has_room_for(&outgoing) {
            return Admitted::Now(outgoing);
        }
        self.waiting.push_back(outgoing);
        Admitted::Later
    }

    /// Returns the position of the last retained copy that waits with the topic of a QoS 0 message. If that copy came after the
    /// message, the client would keep the older value (docs/adr/0034-retained-order.md).
    fn predecessor(&self, message: &Message) -> Option<usize> {
        let precedes =
            |earlier: &Message| earlier.retain && earlier.qos > QoS::AtMostOnce && earlier.topic == message.topic;
        self.waiting.iter().rposition(|earlier| earlier.message().is_some_and(precedes))
    }

    /// Keeps a QoS 0 message behind a retained copy, in place of a live one that waits there. Those out of a queue all stay: they
    /// have packet ids, and the window of the session bounds them.
    fn hold_behind(&mut self, position: usize, outgoing: Outgoing) -> Admitted {
        let held = self.waiting.iter().skip(position + 1).take_while(|held| held.qos0_message().is_some());
        let last = position + held.count();
        let is_live = |held: &&mut Outgoing| matches!(held, Outgoing::Delivery(held) if held.packet_id.is_none());
        if let Some(former) = self.waiting.get_mut(last).filter(is_live) {
            *former = outgoing;
            return Admitted::Instead;
        }
        self.waiting.insert(last + 1, outgoing);
        self.held_qos0 += 1;
        Admitted::Later
    }

    /// Takes the oldest of what was kept, if that may be sent now.
    pub(super) fn next(&mut self) -> Option<Outgoing> {
        let next = if self.has_room_for(self.waiting.front()?) { self.waiting.pop_front()? } else { return None };
        self.held_qos0 -= u32::from(next.qos0_message().is_some());
        if self.waiting.is_empty() {
            self.waiting = VecDeque::new();
        }
        Some(next)
    }

    /// Takes the deliveries that were kept, oldest first.
    pub(super) fn take_waiting(&mut self) -> impl Iterator<Item = Box<Delivery>> + use<> {
        self.held_qos0 = 0;
        std::mem::take(&mut self.waiting).into_iter().filter_map(|outgoing| match outgoing {
            Outgoing::Delivery(delivery) => Some(delivery),
            Outgoing::Flush(_) => None,
        })
    }

    /// Returns whether a QoS 0 message waits for an acknowledgement of the client.
    pub(super) fn holds_qos0(&self) -> bool {
        self.held_qos0 > 0
    }

    /// Returns whether a further flush may be kept.
    pub(super) fn may_keep_flush(&self) -> bool {
        let waiting = self.waiting.iter().filter(|outgoing| matches!(outgoing, Outgoing::Flush(_)));
        self.flushes.len() + waiting.count() < MAX_FLUSHES
    }

    /// Answers a flush when this many further bytes are written.
    pub(super) fn flush_after(&mut self, bytes: usize, written: oneshot::Sender<()>) {
        self.flushes.push((bytes, written));
        self.note_written(0);
    }

    /// Answers the flushes that have waited for no more than these bytes.
    pub(super) fn note_written(&mut self, bytes: usize) {
        self.flushes.iter_mut().for_each(|(left, _)| *left = left.saturating_sub(bytes));
        for (_, written) in self.flushes.extract_if(.., |(left, _)| *left == 0) {
            // Fails if the node no longer waits for it.
            written.send(()).ok();
        }
        self.flushes.shrink_to_fit();
    }

    pub(super) fn has_unacknowledged(&self) -> bool {
        !self.stages.is_empty()
    }

    /// Returns whether a delivery awaits its PUBACK or PUBREC.
    pub(super) fn awaits_receipt(&self, id: PacketId) -> bool {
        matches!(self.stages.get(&id), Some(Stage::Sent(_)))
    }

    /// Returns whether a delivery awaits its PUBCOMP.
    pub(super) fn awaits_completion(&self, id: PacketId) -> bool {
        self.stages.get(&id) == Some(&Stage::Received)
    }

    /// Returns whether a PUBREC gets its PUBREL. One for a PUBLISH of an earlier connection does not, because that PUBLISH must
    /// not be sent again after a PUBREL ([MQTT-4.3.3-6]). The client repeats its PUBREC when the PUBLISH comes.
    pub(super) fn may_release(&self, id: PacketId) -> bool {
        !self.is_resumed || self.stages.contains_key(&id)
    }

    fn has_room_for(&self, outgoing: &Outgoing) -> bool {
        outgoing.message().is_none_or(|message| message.qos == QoS::AtMostOnce)
            || self.stages.len() < usize::from(self.receive_maximum)
    }

    /// Records a sent PUBLISH above QoS 0.
    pub(super) fn sent(&mut self, id: PacketId, qos: QoS) {
        self.stages.insert(id, Stage::Sent(qos));
    }

    /// Records a PUBREL for a delivery of an earlier connection.
    pub(super) fn released(&mut self, id: PacketId) {
        self.stages.insert(id, Stage::Received);
    }

    /// Handles PUBACK, and returns whether it ends a delivery. An unknown identifier is ignored: it may be that of an earlier connection.
    ///
    /// # Errors
    /// Fails if the delivery is of QoS 2.
    pub(super) fn acknowledged(&mut self, id: PacketId) -> Result<bool, Ending> {
        match self.stages.get(&id) {
            Some(Stage::Sent(QoS::AtLeastOnce)) | None => Ok(self.stages.remove(&id).is_some()),
            Some(_) => Err(Ending::protocol_error("puback for a delivery of qos 2 [MQTT-4.3.3-3]")),
        }
    }

    /// Handles PUBREC, and returns whether it ends a delivery. It does if it is `refused`: its reason code is an error.
    ///
    /// # Errors
    /// Fails if the delivery is of QoS 1.
    pub(super) fn received(&mut self, id: PacketId, refused: bool) -> Result<bool, Ending> {
        match self.stages.get_mut(&id) {
            Some(Stage::Sent(QoS::ExactlyOnce) | Stage::Received) if refused => {
                return Ok(self.stages.remove(&id).is_some());
            }
            Some(stage @ (Stage::Sent(QoS::ExactlyOnce) | Stage::Received)) => *stage = Stage::Received,
            None => {}
            Some(Stage::Sent(_)) => {
                return Err(Ending::protocol_error("pubrec for a delivery of qos 1 [MQTT-4.3.2-3]"));
            }
        }
        Ok(false)
    }

    /// Handles PUBCOMP, and returns whether it ends a delivery.
    ///
    /// # Errors
    /// Fails if the delivery is of QoS 1 or its PUBREC is missing.
    pub(super) fn completed(&mut self, id: PacketId) -> Result<bool, Ending> {
        match self.stages.get(&id) {
            Some(Stage::Received) | None => Ok(self.stages.remove(&id).is_some()),
            Some(Stage::Sent(_)) => Err(Ending::protocol_error("pubcomp before pubrec [MQTT-4.3.3-4]")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_that_have_waited_leave_no_capacity() {
        let (mut deliveries, first) = (Deliveries::new(1, false), PacketId::new(1).unwrap());
        deliveries.sent(first, QoS::AtLeastOnce);
        let (topic, payload, retain, properties) = Default::default();
        let message = Message { topic, payload, qos: QoS::AtLeastOnce, retain, properties };
        for _ in 0..100 {
            deliveries.admit(Outgoing::Delivery(Delivery::new(message.clone(), vec![]).into()));
        }
        deliveries.acknowledged(first).unwrap();
        assert_eq!(std::iter::from_fn(|| deliveries.next()).count(), 100);
        assert_eq!(deliveries.waiting.capacity(), 0);
    }
}
