//! The QoS 1 and 2 messages of a transient session.
//!
//! The queue always takes [`QUEUE_MESSAGES`] and [`QUEUE_BYTES`]. More than that is a *burst*, which it holds while the node has room
//! and the client keeps acknowledging (docs/adr/0058-bursts.md).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use covey_codec::PacketId;
use covey_core::capacity::Shrink as _;
use covey_mqtt::session::{Delivery, Event};

use crate::publish::message;
use crate::session::{Full, LAST_PACKET};

/// Most unacknowledged deliveries, as for a durable session.
const MAX_WINDOW: u16 = 128;
/// Bytes of unacknowledged deliveries above which no further one is sent, as for a durable session.
const WINDOW_BYTES: usize = 1 << 20;
/// Waiting messages that the queue always takes.
const QUEUE_MESSAGES: usize = 1000;
/// Bytes of waiting messages that the queue always takes. An empty queue takes one message of any size.
const QUEUE_BYTES: usize = 1 << 20;
/// Time between two checks of a burst, in which the client has to acknowledge a message.
const PATIENCE: Duration = Duration::from_secs(2);
/// Longest time for which a burst is held. A client that stays too slow must not keep the room from others.
const BURST_TIMEOUT: Duration = Duration::from_mins(10);
/// Bytes of the largest unacknowledged message for which the client gets one more second: 64 kbit/s.
const SLOW_LINK_BYTES: usize = 8 << 10;

/// Queue and unacknowledged deliveries of a transient session.
#[derive(Debug)]
pub(crate) struct Queue {
    /// Most unacknowledged deliveries, 1 to [`MAX_WINDOW`].
    window: u16,
    /// Messages that were not sent yet, oldest first. Boxed, since unused capacity is not charged.
    waiting: VecDeque<Box<Delivery>>,
    /// Bytes of the messages in `waiting`.
    bytes: usize,
    /// Bytes of each unacknowledged delivery.
    unacknowledged: BTreeMap<PacketId, usize>,
    /// Their sum.
    unacknowledged_bytes: usize,
    /// The last packet id, from which the next one is derived.
    last: u16,
    /// True while a task checks the burst.
    is_watched: bool,
    /// True if the client has acknowledged a message since the last check.
    has_progress: bool,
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
            is_watched: false,
            has_progress: false,
        }
    }

    /// Queues a QoS 1 or 2 message; its packet id is assigned when it is sent.
    ///
    /// # Errors
    /// Returns [`Full`] and drops all waiting messages if they are a burst for which the node has no room.
    pub(crate) fn push(
        &mut self,
        delivery: Box<Delivery>,
        has_room_for_burst: impl FnOnce() -> bool,
    ) -> Result<(), Full> {
        self.bytes += message::delivery_size(&delivery);
        self.waiting.push_back(delivery);
        if self.has_burst() && !has_room_for_burst() { Err(self.overflow()) } else { Ok(()) }
    }

    /// Returns the time after which the caller must [check](Self::check_burst) the burst; `None` if there is none, or a check is due already.
    pub(crate) fn watch_burst(&mut self) -> Option<Duration> {
        if self.is_watched || !self.has_burst() {
            return None;
        }
        (self.is_watched, self.has_progress) = (true, false);
        let largest = self.unacknowledged.values().max().copied().unwrap_or_default();
        Some(PATIENCE + Duration::from_secs((largest / SLOW_LINK_BYTES) as u64))
    }

    /// Returns the time until the next check; `None` if the burst is over. `is_unread` means that the connection had work
    /// left, behind which deliveries or acknowledgements may have waited.
    ///
    /// # Errors
    /// Returns [`Full`] and drops all waiting messages if the client has acknowledged nothing, or the burst is too old.
    pub(crate) fn check_burst(&mut self, age: Duration, is_unread: bool) -> Result<Option<Duration>, Full> {
        self.is_watched = false;
        let may_wait = (self.has_progress || is_unread) && age < BURST_TIMEOUT;
        if self.has_burst() && !may_wait { Err(self.overflow()) } else { Ok(self.watch_burst()) }
    }

    fn has_burst(&self) -> bool {
        self.waiting.len() > QUEUE_MESSAGES || (self.bytes > QUEUE_BYTES && self.waiting.len() > 1)
    }

    /// Frees the room of the waiting messages at once. Otherwise the next session with a burst would find none either.
    fn overflow(&mut self) -> Full {
        (self.waiting, self.bytes) = Default::default();
        Full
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
        self.waiting.shrink_closely();
        events
    }

    /// Returns the next packet id that is not in use.
    fn free_packet(&mut self) -> Option<PacketId> {
        loop {
            let packet = PacketId::new(1 + self.last % LAST_PACKET)?;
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
        self.has_progress |= size.is_some();
        size.is_some()
    }

    /// Notes that the client has acknowledged a message of a shared subscription. Those of this queue may wait behind such messages.
    pub(crate) fn note_progress(&mut self) {
        self.has_progress = true;
    }

    /// Returns whether a delivery with this packet id is unacknowledged.
    pub(crate) fn is_unacknowledged(&self, packet: PacketId) -> bool {
        self.unacknowledged.contains_key(&packet)
    }
}

#[cfg(test)]
mod tests {
    use covey_mqtt::session::Message;

    use super::*;
    use crate::publish::message::sample;
    use crate::session::packet_of;

    fn waiting() -> Delivery {
        Delivery::new(sample(), vec![])
    }

    #[test]
    fn a_transient_queue_is_bounded_and_keeps_to_the_window() {
        let mut transient = holding(QUEUE_MESSAGES, &sample());
        assert!(transient.pump().is_empty());
        assert!(transient.acknowledge(packet_of(1).unwrap()));
        assert_eq!(transient.pump().len(), 1);
        assert_eq!(transient.push(waiting().into(), || false), Ok(()));
        assert_eq!(transient.watch_burst(), None);
        assert_eq!(transient.push(waiting().into(), || false), Err(Full));
        assert_eq!(transient.waiting.capacity(), 0);
    }

    /// Returns a queue with a full window of two messages, behind which so many wait.
    fn holding(count: usize, message: &Message) -> Queue {
        let mut queue = Queue::new(2);
        (0..2 + count).for_each(|_| queue.push(Delivery::new(message.clone(), vec![]).into(), || true).unwrap());
        assert_eq!(queue.pump().len(), 2);
        queue
    }

    #[test]
    fn a_burst_is_kept_while_the_client_acknowledges_or_is_not_read() {
        let mut queue = holding(2 * QUEUE_MESSAGES, &sample());
        assert_eq!([queue.watch_burst(), queue.watch_burst()], [Some(PATIENCE), None]);
        assert!(queue.acknowledge(packet_of(1).unwrap()));
        assert_eq!(queue.check_burst(PATIENCE, false), Ok(Some(PATIENCE)));
        assert_eq!(queue.check_burst(PATIENCE, true), Ok(Some(PATIENCE)));
        assert!(!queue.acknowledge(packet_of(1).unwrap()));
        assert_eq!(queue.check_burst(PATIENCE, false), Err(Full));
    }

    #[test]
    fn no_burst_is_kept_for_more_than_ten_minutes() {
        let mut queue = holding(2 * QUEUE_MESSAGES, &sample());
        assert!(queue.acknowledge(packet_of(1).unwrap()));
        assert_eq!(queue.check_burst(Duration::from_mins(10), true), Err(Full));
    }

    #[test]
    fn a_large_message_has_time_to_cross_a_slow_link() {
        let mut queue = holding(5, &Message { payload: vec![0; 256 << 10].into(), ..sample() });
        assert_eq!(queue.watch_burst(), Some(Duration::from_secs(34)));
    }

    #[test]
    fn a_burst_that_is_over_leaves_no_check_and_no_capacity() {
        let mut queue = holding(20_000, &sample());
        queue.watch_burst().unwrap();
        while let Some(packet) = queue.unacknowledged.keys().next().copied() {
            queue.acknowledge(packet);
            queue.pump();
        }
        assert_eq!(queue.check_burst(PATIENCE, false), Ok(None));
        assert!(queue.waiting.capacity() <= 8, "{}", queue.waiting.capacity());
    }

    #[test]
    fn a_transient_queue_is_bounded_in_bytes_of_all_kinds() {
        let mut large = sample();
        let text = message::text(&"x".repeat(50_000));
        large.properties.user_properties = vec![(text.clone(), text); 2];
        let mut transient = Queue::new(MAX_WINDOW);
        let (mut sent, mut waited) = (0, 0);
        while transient.push(Box::new(Delivery::new(large.clone(), vec![])), || false).is_ok() {
            sent += transient.pump().len();
            waited = transient.waiting.len();
        }
        assert_eq!((sent, waited), (6, 5), "1 MiB of unacknowledged messages, and 1 MiB that waits");
        transient.push(waiting().into(), || false).unwrap();
        assert!(transient.pump().is_empty());
        assert!(transient.acknowledge(packet_of(1).unwrap()));
        assert_eq!(transient.pump().len(), 1);
    }

    /// Queues a message and returns the packet id under which it is sent at once.
    fn sent(queue: &mut Queue) -> PacketId {
        queue.push(waiting().into(), || false).unwrap();
        match queue.pump().pop() {
            Some(Event::Deliver(delivery)) => delivery.packet_id.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_packet_id_is_not_used_again_before_it_is_acknowledged_2_2_1_4() {
        let mut transient = Queue::new(2);
        let kept = sent(&mut transient);
        for _ in 0..=LAST_PACKET {
            let next = sent(&mut transient);
            assert_ne!(next, kept);
            assert!(transient.acknowledge(next));
        }
    }
}
