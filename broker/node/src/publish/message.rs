//! Encoding of messages in log, state and frames: an MQTT 5 PUBLISH.

use bytes::{Bytes, BytesMut};
use covey_codec::packet::{Publish, PublishProperties, PublishRef};
use covey_codec::{Decoder, MqttStr, Packet, ProtocolVersion, QoS, encode_head};
use covey_contract::log_limited;
use covey_core::shard::Publication;
use covey_mqtt::budget::Budget;
use covey_mqtt::session::Message;

/// Largest stored message in bytes, larger than any `maxPacketSize`.
const MAX_ENCODED: usize = 32 << 20;
/// Bytes that a decoded message is charged besides its texts and payload.
pub(crate) const MESSAGE_OVERHEAD: usize = 256;
const USER_PROPERTY_OVERHEAD: usize = size_of::<(MqttStr, MqttStr)>();

/// Encodes topic, payload and properties. QoS and flags are not part of the body.
#[expect(
    clippy::expect_used,
    reason = "texts and data were decoded from fields of 65,535 bytes, the packet is within MAX_ENCODED"
)]
pub(crate) fn encode(message: &Message) -> Bytes {
    let Message { topic, payload, properties, .. } = message;
    let publish =
        PublishRef { dup: false, qos: QoS::AtMostOnce, retain: false, topic, packet_id: None, properties, payload };
    let mut bytes = BytesMut::with_capacity(publish.encoded_len(ProtocolVersion::V5).expect("a decoded message fits"));
    encode_head(publish, ProtocolVersion::V5, &mut bytes).expect("it has a length");
    bytes.extend_from_slice(payload);
    bytes.freeze()
}

/// Returns a message of a client as shards and other nodes get it.
pub(crate) fn publication(message: &Message, publisher: &str) -> Publication {
    Publication {
        topic: message.topic.as_str().into(),
        qos: message.qos,
        retain: message.retain,
        publisher: Some(publisher.into()),
        expiry: message.properties.message_expiry_interval,
        retained_index: None,
        once: None,
        body: encode(message),
    }
}

/// Returns a message of QoS 0 that no client has published.
pub(crate) fn of_broker(topic: MqttStr, payload: Bytes) -> Publication {
    let (qos, retain) = (QoS::AtMostOnce, false);
    let message = Message { topic, payload, qos, retain, properties: PublishProperties::default() };
    let (topic, body) = (message.topic.as_str().into(), encode(&message));
    Publication { topic, qos, retain, publisher: None, expiry: None, retained_index: None, once: None, body }
}

/// Returns the expiry in seconds that the publisher gave a stored message, if it gave one.
pub(crate) fn given_expiry(body: &Bytes) -> Option<u32> {
    decode_publish(body)?.properties.message_expiry_interval
}

/// Decodes a stored message and sets QoS, retain flag and remaining expiry (seconds). Returns `None` for a body that
/// [`encode`] did not write.
pub(crate) fn decode(body: &Bytes, qos: QoS, retain: bool, expiry: Option<u32>) -> Option<Message> {
    let Publish { topic, payload, mut properties, .. } = decode_publish(body)?;
    properties.message_expiry_interval = expiry;
    Some(Message { topic, payload, qos, retain, properties })
}

/// Returns a copy with bytes of its own. The fields of a message are parts of the buffer from which it was read, and would keep all of that.
pub(crate) fn detached(message: &Message) -> Message {
    let given = &message.properties;
    let properties = PublishProperties {
        payload_format_indicator: given.payload_format_indicator,
        message_expiry_interval: given.message_expiry_interval,
        topic_alias: None,
        response_topic: given.response_topic.as_ref().map(MqttStr::detached),
        correlation_data: given.correlation_data.as_deref().map(Bytes::copy_from_slice),
        subscription_identifiers: Vec::new(),
        content_type: given.content_type.as_ref().map(MqttStr::detached),
        user_properties: given
            .user_properties
            .iter()
            .map(|(name, value)| (name.detached(), value.detached()))
            .collect(),
    };
    let (topic, payload) = (message.topic.detached(), Bytes::copy_from_slice(&message.payload));
    Message { topic, payload, qos: message.qos, retain: message.retain, properties }
}

fn decode_publish(body: &[u8]) -> Option<Publish> {
    let mut bytes = BytesMut::from(body);
    let Ok(Some(Packet::Publish(publish))) = Decoder::client(ProtocolVersion::V5, MAX_ENCODED).decode(&mut bytes)
    else {
        log_limited!(
            ERROR,
            bytes = body.len(),
            "a stored message cannot be decoded and is not delivered; please report this"
        );
        return None;
    };
    Some(publish)
}

/// Returns the bytes of memory that a decoded message is charged where messages wait.
pub(crate) fn size(message: &Message) -> usize {
    let properties = &message.properties;
    let length = |text: &Option<MqttStr>| text.as_ref().map_or(0, MqttStr::len);
    let texts = length(&properties.response_topic) + length(&properties.content_type);
    let user = properties.user_properties.iter().map(|(name, value)| name.len() + value.len() + USER_PROPERTY_OVERHEAD);
    let data = properties.correlation_data.as_ref().map_or(0, Bytes::len);
    MESSAGE_OVERHEAD + message.topic.len() + message.payload.len() + texts + user.sum::<usize>() + data
}

/// Charges the node for a decoded message, once for all clones of it.
pub(crate) fn charge(message: &mut Message, node: &Budget) {
    let size = size(message);
    node.share(&mut message.payload, size);
}

/// Returns a message as the retained group stores it: the client id of its publisher follows the packet. A version that
/// does not know this reads only the packet.
pub(super) fn with_publisher(body: &Bytes, publisher: &str) -> Bytes {
    [&body[..], publisher.as_bytes()].concat().into()
}

/// Returns the packet of a retained message, and the client id of its publisher; `None` for a will, and for a message
/// that an earlier version stored.
pub(super) fn split_publisher(mut stored: Bytes) -> (Bytes, Option<Box<str>>) {
    let publisher = stored.split_off(packet_len(&stored));
    let publisher = std::str::from_utf8(&publisher).ok().filter(|publisher| !publisher.is_empty()).map(Box::from);
    (stored, publisher)
}

/// Returns the body of a QoS 0 frame for a shard: the retained index, if the message has one, follows the packet. A version
/// that does not know this reads only the packet.
pub(crate) fn with_retained_index(message: &Publication) -> Bytes {
    let with = |index: u64| [&message.body[..], &index.to_be_bytes()].concat().into();
    message.retained_index.map_or_else(|| message.body.clone(), with)
}

/// Returns the packet and the retained index of a body from [`with_retained_index`].
pub(crate) fn split_retained_index(body: &[u8]) -> (&[u8], Option<u64>) {
    let (packet, index) = body.split_at(packet_len(body));
    (packet, index.try_into().ok().map(u64::from_be_bytes))
}

/// Returns whether a stored message has no payload. With the retain flag it then deletes the message of its topic. Returns
/// `None` for a body that [`encode`] did not write.
pub(super) fn is_empty(body: &[u8]) -> Option<bool> {
    decode_publish(body).map(|publish| publish.payload.is_empty())
}

/// Returns the length of the packet with which the bytes begin (MQTT 5, 2.1.4), but not more than there are.
pub(super) fn packet_len(bytes: &[u8]) -> usize {
    let mut remaining = 0;
    for (place, byte) in bytes.iter().skip(1).take(4).enumerate() {
        remaining |= usize::from(byte & 0x7f) << (7 * place);
        if byte & 0x80 == 0 {
            return (2 + place + remaining).min(bytes.len());
        }
    }
    bytes.len()
}

/// Wraps a text that was validated as an MQTT string before; any other text becomes empty.
pub(crate) fn text(value: &str) -> MqttStr {
    MqttStr::new(value).unwrap_or_default()
}

/// Returns the bytes that a delivery is charged: its message, and the identifiers of all subscriptions that matched.
pub(crate) fn delivery_size(delivery: &covey_mqtt::session::Delivery) -> usize {
    size(&delivery.message) + size_of_val(delivery.subscription_identifiers.as_slice())
}

/// Returns the bytes of the lists of a delivery, of which each receiver may have its own copy.
pub(crate) fn copied_size(delivery: &covey_mqtt::session::Delivery) -> usize {
    size_of_val(delivery.message.properties.user_properties.as_slice())
        + size_of_val(delivery.subscription_identifiers.as_slice())
}

/// Returns a small message of QoS 1 for tests.
#[cfg(test)]
pub(crate) fn sample() -> Message {
    let (topic, payload) = (text("a"), Bytes::from_static(b"x"));
    Message { topic, payload, qos: QoS::AtLeastOnce, retain: false, properties: PublishProperties::default() }
}

#[cfg(test)]
mod tests {
    use covey_codec::packet::PublishProperties;

    use super::*;

    #[test]
    fn a_message_survives_storage_and_its_expiry_is_what_is_left() {
        let properties = PublishProperties {
            message_expiry_interval: Some(60),
            response_topic: Some(text("answer/here")),
            user_properties: vec![(text("k"), text("v"))],
            ..PublishProperties::default()
        };
        let message = Message {
            topic: text("部门/消息"),
            payload: Bytes::from_static(b"x"),
            qos: QoS::AtLeastOnce,
            retain: true,
            properties,
        };
        let stored = encode(&message);
        assert_eq!(given_expiry(&stored), Some(60));
        let back = decode(&stored, QoS::AtLeastOnce, true, Some(30)).unwrap();
        let mut expected = message;
        expected.properties.message_expiry_interval = Some(30);
        assert_eq!(back, expected);
    }

    #[test]
    fn the_retained_index_follows_the_packet() {
        let plain = of_broker(text("a"), Bytes::from_static(b"x"));
        let read = |body| decode(body, QoS::AtMostOnce, true, None).unwrap();
        let indexed = with_retained_index(&Publication { retained_index: Some(7), ..plain.clone() });
        assert_eq!(split_retained_index(&indexed), (&plain.body[..], Some(7)));
        assert_eq!(read(&indexed), read(&plain.body), "as an earlier version reads it");
        assert_eq!(split_retained_index(&with_retained_index(&plain)), (&plain.body[..], None));
    }

    #[test]
    fn the_publisher_of_a_retained_message_follows_the_packet() {
        let packet = Bytes::from_static(b"\x30\x05\x00\x01a\x00x");
        let stored = with_publisher(&packet, "client");
        assert_eq!(stored, &b"\x30\x05\x00\x01a\x00xclient"[..]);
        assert_eq!(decode(&stored, QoS::AtMostOnce, true, None), decode(&packet, QoS::AtMostOnce, true, None));
        assert_eq!(split_publisher(stored), (packet.clone(), Some("client".into())));
        assert_eq!(split_publisher(packet.clone()), (packet, None), "stored by an earlier version");
        for length in [0, 1, 127, 128, 20_000] {
            let message = Message {
                topic: text("a"),
                payload: vec![0x80; length].into(),
                qos: QoS::AtLeastOnce,
                retain: true,
                properties: PublishProperties::default(),
            };
            let packet = encode(&message);
            assert_eq!(split_publisher(with_publisher(&packet, "é")), (packet, Some("é".into())), "{length}");
        }
    }
}
