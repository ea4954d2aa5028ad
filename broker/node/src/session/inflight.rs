//! Deliveries of a durable session that its client has not acknowledged.
//!
//! The queue is with the shard's leader. The packet id follows from the sequence number, so every leader sends a message under
//! the same id. Packet ids above 49,151 are for shared subscriptions.

use std::collections::BTreeMap;

use covey_codec::{PacketId, QoS};
use covey_mqtt::session::{Close, Delivery, Event};
use covey_types::{InboxSeq, Knob};

use crate::publish::message;
use crate::shard::Item;

/// Highest packet id of deliveries.
pub(crate) const LAST_PACKET: u16 = 49_151;
/// Number of the packet ids that a durable session uses in turn.
pub(crate) const PACKET_IDS: Knob<u64> = Knob::new(LAST_PACKET as u64, 7);

/// Returns the packet id of a number that counts deliveries: 1 + `number` mod [`PACKET_IDS`].
pub(crate) fn packet_of(number: u64) -> Option<PacketId> {
    u16::try_from(1 + number % PACKET_IDS.get()).ok().and_then(PacketId::new)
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

    /// Returns the sequence number from which on the connection has sent no PUBLISH above QoS 0. It sends those in order, and has not
    /// sent the `unsent` ones.
    pub(super) fn first_unsent(&self, unsent: &[PacketId]) -> InboxSeq {
        unsent.iter().filter_map(|packet| self.sequence(*packet)).chain(self.next).min().unwrap_or(InboxSeq::FIRST)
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

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::session) fn item(sequence: u64) -> Item {
        let body = Some(message::encode(&message::sample()));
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
        let (events, again) = durable.take(vec![item(5 + PACKET_IDS.get()), item(6 + PACKET_IDS.get())]);
        assert!(matches!(events[..], [Event::Close(_)]) && again.is_empty(), "{events:?}");
        assert_eq!(durable.acknowledge(packet_of(5).unwrap()), Some(InboxSeq::new(5)));
        assert!(durable.take(vec![item(7 + PACKET_IDS.get())]).0.is_empty());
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
    fn what_the_connection_does_not_name_as_unsent_counts_as_sent() {
        let mut durable = Inflight::default();
        assert_eq!(durable.first_unsent(&[]), InboxSeq::FIRST);
        durable.take(vec![item(5), item(6), item(7)]);
        let (of_a_share, [six, seven]) =
            (PacketId::new(49_152).unwrap(), [6, 7].map(|number| packet_of(number).unwrap()));
        assert_eq!(durable.first_unsent(&[of_a_share, six, seven]), InboxSeq::new(6));
        durable.acknowledge(seven);
        assert_eq!(durable.first_unsent(&[of_a_share]), InboxSeq::new(8));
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
        assert!((1..PACKET_IDS.get()).all(|number| packet_of(number) != first));
        assert_eq!(packet_of(PACKET_IDS.get()), first);
    }
}
