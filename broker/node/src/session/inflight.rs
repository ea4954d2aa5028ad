//! Deliveries of one connection that its client has not acknowledged.
//!
//! Durable: the queue is with the shard's leader. The packet id follows from the sequence number, so every leader
//! sends a message under the same id. Transient: the queue is here. Both use packet ids up to 49,151; higher ones are
//! for shared subscriptions.

use std::collections::{BTreeMap, VecDeque};

use covey_codec::{PacketId, QoS};
use covey_mqtt::session::{Close, Delivery, Event};
use covey_types::InboxSeq;

use crate::publish::message;
use crate::shard::Item;

/// Highest packet id of deliveries.
pub(crate) const PACKET_IDS: u64 = 49_151;
/// Most unacknowledged deliveries of a transient session, as for a durable one.
const MAX_WINDOW: u16 = 128;
/// Most messages in the queue of a transient session.
const QUEUE_MESSAGES: usize = 1000;
/// Most bytes in the queue of a transient session; an empty queue takes one message of any size.
const QUEUE_BYTES: usize = 1 << 20;
/// Bytes of unacknowledged deliveries of a transient session above which no further one is sent, as for a durable one.
const WINDOW_BYTES: usize = 1 << 20;

/// Returns the packet id of a number that counts deliveries: 1 + `number` mod [`PACKET_IDS`].
pub(super) fn packet_of(number: u64) -> Option<PacketId> {
    u16::try_from(1 + number % PACKET_IDS).ok().and_then(PacketId::new)
}

/// Deliveries of a durable session over one connection.
#[derive(Debug, Default)]
pub(super) struct Inflight {
    /// Sequence numbers of unacknowledged deliveries, by packet id.
    unacknowledged: BTreeMap<PacketId, InboxSeq>,
    /// Lowest sequence number that was not sent on this connection; `None` before anything was sent.
    next: Option<InboxSeq>,
    /// True once the connection was told to close. Nothing is taken after that, or the message before it would count as sent.
    is_closing: bool,
}

impl Inflight {
    /// Takes in deliveries of a leader and drops those that this connection has sent already, as a new leader repeats
    /// them. Returns the events for the connection, and the sequence numbers to acknowledge to the leader: those that
    /// were acknowledged before, those that have expired unsent, and those that cannot be decoded.
    pub(super) fn take(&mut self, items: Vec<Item>) -> (Vec<Event>, Vec<InboxSeq>) {
        let (mut events, mut again) = (Vec::with_capacity(items.len()), Vec::new());
        for item in items {
            if self.is_closing {
                break;
            }
            let Some(packet) = packet_of(item.sequence.get()) else { continue };
            if self.next.is_some_and(|next| item.sequence < next) {
                if self.unacknowledged.get(&packet) != Some(&item.sequence) {
                    again.push(item.sequence);
                }
                continue;
            }
            // A new leader has removed a message as expired that the client still holds, and the packet ids have come round. Its late
            // PUBACK would acknowledge this one.
            if self.unacknowledged.contains_key(&packet) {
                events.push(Event::Close(Close::QueueFull));
                self.is_closing = true;
                continue;
            }
            self.next = Some(item.sequence.next());
            // The leader could not tell whether this connection had begun the delivery before the message expired.
            if item.expiry == Some(0) && !item.dup {
                again.push(item.sequence);
                continue;
            }
            match delivery(packet, &item) {
                Some(event) => {
                    self.unacknowledged.insert(packet, item.sequence);
                    events.push(event);
                }
                None => again.push(item.sequence),
            }
        }
        (events, again)
    }

    /// Ends a delivery and returns its sequence number; `None` for an unknown packet id.
    pub(super) fn acknowledge(&mut self, packet: PacketId) -> Option<InboxSeq> {
        self.unacknowledged.remove(&packet)
    }

    /// Returns the sequence number of an unacknowledged delivery.
    pub(super) fn sequence(&self, packet: PacketId) -> Option<InboxSeq> {
        self.unacknowledged.get(&packet).copied()
    }
}

/// Returns the event for a delivery; `None` if its body cannot be decoded.
pub(super) fn delivery(packet: PacketId, item: &Item) -> Option<Event> {
    let Some(body) = &item.body else { return Some(Event::Release(packet)) };
    let message = message::decode(body, item.qos, item.retain, item.expiry)?;
    Some(Event::Deliver(Box::new(Delivery {
        packet_id: Some(packet),
        dup: item.dup && item.qos > QoS::AtMostOnce,
        ..Delivery::new(message, item.identifiers.clone())
    })))
}

/// The queue has no room for a QoS 1 or 2 message: the session must be closed with 0x97.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Full;

/// Queue and unacknowledged deliveries of a transient session.
#[derive(Debug)]
pub(crate) struct Queue {
    /// Most unacknowledged deliveries, 1 to [`MAX_WINDOW`].
    window: u16,
    /// Messages that were not sent yet, oldest first. Boxed, since the queue keeps its capacity.
    waiting: VecDeque<Box<Delivery>>,
    /// Bytes of the messages in `waiting`.
    bytes: usize,
    /// Bytes of each unacknowledged delivery.
    unacknowledged: BTreeMap<PacketId, usize>,
    /// Their sum.
    unacknowledged_bytes: usize,
    /// The last packet id, from which the next one is derived.
    last: u16,
}

impl Queue {
    /// Returns an empty queue for a client with this Receive Maximum.
    pub(crate) fn new(window: u16) -> Self {
        Self {
            window: window.clamp(1, MAX_WINDOW),
            waiting: VecDeque::new(),
            bytes: 0,
            unacknowledged: BTreeMap::new(),
            unacknowledged_bytes: 0,
            last: 1,
        }
    }

    /// Queues a QoS 1 or 2 message; its packet id is assigned when it is sent.
    ///
    /// # Errors
    /// Returns [`Full`] if the message does not fit.
    pub(crate) fn push(&mut self, delivery: Box<Delivery>) -> Result<(), Full> {
        let size = message::delivery_size(&delivery);
        if self.waiting.len() >= QUEUE_MESSAGES || (self.bytes + size > QUEUE_BYTES && !self.waiting.is_empty()) {
            return Err(Full);
        }
        self.bytes += size;
        self.waiting.push_back(delivery);
        Ok(())
    }

    /// Takes the deliveries that the window allows now, with packet ids.
    pub(crate) fn pump(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while self.may_send() {
            let Some(mut delivery) = self.waiting.pop_front() else { break };
            let size = message::delivery_size(&delivery);
            self.bytes -= size;
            delivery.packet_id = self.free_packet();
            if let Some(packet) = delivery.packet_id {
                self.unacknowledged.insert(packet, size);
                self.unacknowledged_bytes += size;
            }
            events.push(Event::Deliver(delivery));
        }
        events
    }

    /// Returns the next packet id that is not in use.
    fn free_packet(&mut self) -> Option<PacketId> {
        loop {
            let packet = packet_of(self.last.into())?;
            self.last = packet.get();
            if !self.unacknowledged.contains_key(&packet) {
                return Some(packet);
            }
        }
    }

    /// Returns whether a message that is pushed now is sent at once.
    pub(crate) fn has_room(&self) -> bool {
        self.waiting.is_empty() && self.may_send()
    }

    /// Returns whether the client may get another message now.
    fn may_send(&self) -> bool {
        self.unacknowledged.len() < usize::from(self.window) && self.unacknowledged_bytes < WINDOW_BYTES
    }

    /// Ends a delivery. Returns `false` for an unknown packet id.
    pub(crate) fn acknowledge(&mut self, packet: PacketId) -> bool {
        let size = self.unacknowledged.remove(&packet);
        self.unacknowledged_bytes -= size.unwrap_or_default();
        size.is_some()
    }

    /// Returns whether a delivery with this packet id is unacknowledged.
    pub(crate) fn is_unacknowledged(&self, packet: PacketId) -> bool {
        self.unacknowledged.contains_key(&packet)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use bytes::Bytes;
    use covey_codec::packet::PublishProperties;
    use covey_mqtt::session::Message;

    use super::*;

    fn message() -> Message {
        Message {
            topic: message::text("a"),
            payload: Bytes::from_static(b"x"),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: PublishProperties::default(),
        }
    }

    fn waiting() -> Delivery {
        Delivery::new(message(), vec![])
    }

    pub(in crate::session) fn item(sequence: u64) -> Item {
        let body = Some(message::encode(&message()));
        Item {
            sequence: InboxSeq::new(sequence),
            qos: QoS::AtLeastOnce,
            dup: false,
            retain: false,
            identifiers: vec![],
            expiry: None,
            body,
        }
    }

    #[test]
    fn a_packet_id_that_the_client_still_holds_is_not_given_to_another_message() {
        let mut durable = Inflight::default();
        durable.take(vec![item(5)]);
        let (events, again) = durable.take(vec![item(5 + PACKET_IDS), item(6 + PACKET_IDS)]);
        assert!(matches!(events[..], [Event::Close(_)]) && again.is_empty(), "{events:?}");
        assert_eq!(durable.acknowledge(packet_of(5).unwrap()), Some(InboxSeq::new(5)));
        assert!(durable.take(vec![item(7 + PACKET_IDS)]).0.is_empty());
    }

    #[test]
    fn a_new_leader_repeats_and_the_client_sees_each_message_once() {
        let mut durable = Inflight::default();
        assert_eq!(durable.take(vec![item(5), item(6)]).0.len(), 2);
        assert_eq!(durable.acknowledge(packet_of(5).unwrap()), Some(InboxSeq::new(5)));
        let (events, again) = durable.take(vec![item(5), item(6), item(7)]);
        assert_eq!(events.len(), 1, "only 7 is new");
        assert_eq!(again, [InboxSeq::new(5)], "5 was acknowledged, which the new leader does not know");
    }

    #[test]
    fn an_expired_message_is_dropped_unless_its_delivery_may_have_begun() {
        let expired = |sequence, dup| Item { qos: QoS::ExactlyOnce, dup, expiry: Some(0), ..item(sequence) };
        let mut durable = Inflight::default();
        let (events, done) = durable.take(vec![expired(4, true), Item { expiry: Some(1), ..expired(5, false) }]);
        assert_eq!((events.len(), done), (2, vec![]));
        let (events, done) = durable.take(vec![expired(5, false), expired(6, false)]);
        assert_eq!((events.len(), done), (0, vec![InboxSeq::new(6)]));
    }

    #[test]
    fn a_message_of_qos_0_out_of_a_queue_is_done_when_the_connection_has_written_it() {
        let mut durable = Inflight::default();
        let (events, done) = durable.take(vec![Item { qos: QoS::AtMostOnce, dup: true, ..item(3) }]);
        assert!(matches!(&events[..], [Event::Deliver(delivery)] if !delivery.dup), "{events:?}");
        assert_eq!(done, []);
        assert_eq!(durable.acknowledge(packet_of(3).unwrap()), Some(InboxSeq::new(3)));
    }

    #[test]
    fn packet_ids_stay_below_those_of_shared_groups() {
        for sequence in [0, 1, 49_150, 49_151, 49_152, u64::MAX] {
            let id = packet_of(sequence).unwrap().get();
            assert!((1..=49_151).contains(&id), "{sequence} {id}");
        }
    }

    #[test]
    fn a_packet_id_comes_again_only_after_all_others() {
        let first = packet_of(0);
        assert!((1..PACKET_IDS).all(|number| packet_of(number) != first));
        assert_eq!(packet_of(PACKET_IDS), first);
    }

    #[test]
    fn a_transient_queue_is_bounded_and_keeps_to_the_window() {
        let mut transient = Queue::new(2);
        for _ in 0..QUEUE_MESSAGES {
            transient.push(waiting().into()).unwrap();
        }
        assert_eq!(transient.push(waiting().into()), Err(Full));
        let sent = transient.pump();
        assert_eq!(sent.len(), 2);
        assert!(transient.pump().is_empty());
        assert!(transient.acknowledge(packet_of(1).unwrap()));
        assert_eq!(transient.pump().len(), 1);
    }

    #[test]
    fn a_transient_queue_is_bounded_in_bytes_of_all_kinds() {
        let mut large = message();
        let text = message::text(&"x".repeat(50_000));
        large.properties.user_properties = vec![(text.clone(), text); 2];
        let mut transient = Queue::new(MAX_WINDOW);
        let mut sent = 0;
        while transient.push(Box::new(Delivery::new(large.clone(), vec![]))).is_ok() {
            sent += transient.pump().len();
        }
        assert_eq!((sent, transient.waiting.len()), (6, 5), "1 MiB of unacknowledged messages, and 1 MiB that waits");
        assert!(transient.acknowledge(packet_of(1).unwrap()));
        assert_eq!(transient.pump().len(), 1);
    }

    /// Queues a message and returns the packet id under which it is sent at once.
    fn sent(queue: &mut Queue) -> PacketId {
        queue.push(waiting().into()).unwrap();
        match queue.pump().pop() {
            Some(Event::Deliver(delivery)) => delivery.packet_id.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_packet_id_is_not_used_again_before_it_is_acknowledged_2_2_1_4() {
        let mut transient = Queue::new(2);
        let kept = sent(&mut transient);
        for _ in 0..=PACKET_IDS {
            let next = sent(&mut transient);
            assert_ne!(next, kept);
            assert!(transient.acknowledge(next));
        }
    }
}
