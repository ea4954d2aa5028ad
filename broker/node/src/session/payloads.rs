//! Keeps one copy of a large payload for all connections that wait for it (docs/adr/0058-bursts.md).
//!
//! A shard sends a message once for each durable session, and each new subscription reads its own retained messages. These copies have
//! no common id, so they are recognised by their bytes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use covey_mqtt::budget::Budget;
use covey_mqtt::session::Message;
use parking_lot::Mutex;

use crate::publish::message;

/// Bytes of a payload from which on an equal one is looked for.
const LARGE: usize = 4 << 10;

/// Payloads by their CRC-32C. Of several with the same checksum it has the newest.
type Index = Arc<Mutex<BTreeMap<u32, Weak<Payload>>>>;

/// The large payloads that wait for connections of a node.
#[derive(Debug)]
pub(super) struct Payloads {
    index: Index,
    /// Counts the bytes that connections hold.
    budget: Budget,
}

/// A payload with its charge. It leaves the index when it is dropped.
struct Payload {
    bytes: Bytes,
    checksum: u32,
    index: Index,
}

/// The reference of one message to its payload.
struct Reference(Arc<Payload>);

impl Payloads {
    pub(super) fn new(budget: Budget) -> Self {
        Self { index: Index::default(), budget }
    }

    /// Charges the node for a message that was decoded for one receiver. If an equal large payload waits already, the message
    /// gets that one, and only the rest is charged.
    pub(super) fn charge(&self, message: &mut Message) {
        // A shared payload keeps the topic and properties of its first message in memory. The backlogs of other receivers do not count
        // those, so they must be small.
        let rest = message::size(message) - message.payload.len();
        if message.payload.len() < LARGE || rest > LARGE {
            return message::charge(message, &self.budget);
        }
        let checksum = crc32c::crc32c(&message.payload);
        // Not dropped under the lock: it may be the last reference by then.
        let known = self.index.lock().get(&checksum).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| known.bytes == message.payload) {
            // Topic and properties are parts of the same buffer as the payload, and would keep it.
            message.payload = Bytes::new();
            *message = message::detached(message);
            message.payload = Bytes::from_owner(Reference(known));
            self.budget.share(&mut message.payload, rest);
        } else {
            message::charge(message, &self.budget);
            let first = Arc::new(Payload { bytes: message.payload.clone(), checksum, index: self.index.clone() });
            self.index.lock().insert(checksum, Arc::downgrade(&first));
            message.payload = Bytes::from_owner(Reference(first));
        }
    }
}

impl AsRef<[u8]> for Reference {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        let mut index = self.index.lock();
        if index.get(&self.checksum).is_some_and(|newest| newest.strong_count() == 0) {
            index.remove(&self.checksum);
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_codec::packet::PublishProperties;
    use covey_codec::{MqttStr, QoS};

    use super::*;

    /// Returns a charged message whose topic has so many bytes of the buffer. The rest is its payload.
    fn charged(payloads: &Payloads, buffer: &Bytes, topic: usize) -> Message {
        let (topic, payload) = (MqttStr::from_utf8(buffer.slice(..topic)).unwrap(), buffer.slice(topic..));
        let mut message =
            Message { topic, payload, qos: QoS::AtLeastOnce, retain: false, properties: PublishProperties::default() };
        let given = message.clone();
        payloads.charge(&mut message);
        assert_eq!(message, given);
        message
    }

    #[test]
    fn equal_payloads_are_held_and_charged_once_until_the_last_is_dropped() {
        let payloads = Payloads::new(Budget::new(0));
        let buffers = [1, 1, 3000].map(|topic| Bytes::from(vec![b'a'; topic + 100_000]));
        let first = charged(&payloads, &buffers[0], 1);
        let once = payloads.budget.used();
        let second = charged(&payloads, &buffers[1], 1);
        drop(first);
        assert!(once > 99_000 && payloads.budget.used() == once);
        assert!(buffers[1].is_unique());
        let long_topic = charged(&payloads, &buffers[2], 3000);
        assert!((2000..3000).contains(&(payloads.budget.used() - once)));
        drop((second, long_topic));
        assert_eq!((payloads.budget.used(), payloads.index.lock().len()), (0, 0));
    }

    #[test]
    fn different_payloads_with_one_checksum_are_not_mixed_up() {
        // All bytes that end with their own CRC have the same one.
        let colliding =
            |byte| Bytes::from([&[byte; LARGE][..], &crc32c::crc32c(&[byte; LARGE]).to_le_bytes()].concat());
        let payloads = Payloads::new(Budget::new(0));
        let [first, second] = [1, 2].map(|byte| charged(&payloads, &colliding(byte), 0));
        assert_eq!(payloads.index.lock().len(), 1);
        drop(first);
        assert_eq!(charged(&payloads, &colliding(2), 0).payload.as_ptr(), second.payload.as_ptr());
    }

    #[test]
    fn a_payload_keeps_no_long_topic_of_another_message() {
        let payloads = Payloads::new(Budget::new(0));
        let [long, _short] = [60_000, 1].map(|topic| charged(&payloads, &vec![b'a'; topic + LARGE].into(), topic));
        drop(long);
        assert!(payloads.budget.used() < LARGE);
    }
}
