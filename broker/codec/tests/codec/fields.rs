//! Rules that hold for many fields alike: reserved flags, fields that a flag announces, and text.

use bytes::BytesMut;
use covey_codec::packet::{
    Connect, Publish, Subscribe, SubscribeProperties, Subscription, SubscriptionOptions, Unsubscribe,
    UnsubscribeProperties, Will,
};
use covey_codec::{DecodeError, MqttStr, Packet, PacketId, ProtocolVersion, encode};

use crate::corpus::{On, decoder, read};

const BOTH: [ProtocolVersion; 2] = [ProtocolVersion::V311, ProtocolVersion::V5];

#[test]
fn the_control_characters_and_the_66_noncharacters_are_disallowed_and_nothing_else_1_5_4() {
    let is_disallowed = |point: &char| text(&format!("a/{point}")).has_disallowed_code_point();
    let found: Vec<u32> = ('\u{1}'..=char::MAX).filter(is_disallowed).map(u32::from).collect();
    let ends_of_planes = (0..=16).flat_map(|plane| [(plane << 16) + 0xfffe, (plane << 16) + 0xffff]);
    assert_eq!(found, (1..=0x1f).chain(0x7f..=0x9f).chain(0xfdd0..=0xfdef).chain(ends_of_planes).collect::<Vec<_>>());
}

fn text(text: &str) -> MqttStr {
    MqttStr::new(text).unwrap()
}

fn encoded(packet: &Packet, version: ProtocolVersion) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    encode(packet, version, &mut bytes).unwrap();
    bytes.to_vec()
}

#[test]
fn reserved_flags_of_every_packet_type_are_refused_2_1_3_1() {
    for version in BOTH {
        // All that clients send, except PUBLISH. PUBREL, SUBSCRIBE and UNSUBSCRIBE have a flag that must be set.
        for (kind, required) in [(1, 0), (4, 0), (5, 0), (6, 2), (7, 0), (8, 2), (10, 2), (12, 0), (14, 0), (15, 0)] {
            if kind == 15 && version == ProtocolVersion::V311 {
                continue;
            }
            let on = if kind == 1 { On::New } else { On::Client };
            for flags in 0..16_u8 {
                let begun = decoder(version, on).decode(&mut BytesMut::from(&[kind << 4 | flags][..]));
                let clause = begun.as_ref().err().map(DecodeError::clause);
                assert_eq!(clause, (flags != required).then_some("MQTT-2.1.3-1"), "type {kind}, flags {flags}");
            }
        }
    }
}

#[test]
fn a_connect_has_exactly_the_fields_that_its_flags_announce_3_1_2_16() {
    for version in BOTH {
        for bits in 0..8_u8 {
            let [will, username, password] = [bits & 1 != 0, bits & 2 != 0, bits & 4 != 0];
            if password && !username && version == ProtocolVersion::V311 {
                continue;
            }
            let mut connect = Connect::new(version, text("c"));
            connect.will = will.then(|| Will { topic: text("w"), payload: "x".into(), ..Will::default() });
            connect.username = username.then(|| text("u"));
            connect.password = password.then(|| "p".into());
            let packet = Packet::Connect(Box::new(connect));
            let bytes = encoded(&packet, version);
            assert_eq!(read(version, On::New, &bytes), Ok(packet));
            // The last field, whichever it is, has three bytes.
            let mut fewer = bytes[..bytes.len() - 3].to_vec();
            fewer[1] -= 3;
            assert!(read(version, On::New, &fewer).is_err(), "{bits:#b}");
            let mut more = [&bytes[..], b"\0\x01x"].concat();
            more[1] += 3;
            assert!(read(version, On::New, &more).is_err(), "{bits:#b}");
        }
    }
}

/// Text that the test replaces in the encoded packet.
fn mark() -> MqttStr {
    text("@@")
}

fn connect(change: fn(&mut Connect, &mut Will)) -> (On, Packet) {
    let mut connect = Connect::new(ProtocolVersion::V5, text("c"));
    let mut will = Will { topic: text("w"), ..Will::default() };
    change(&mut connect, &mut will);
    connect.will = Some(will);
    (On::New, Packet::Connect(Box::new(connect)))
}

fn publish(change: fn(&mut Publish)) -> (On, Packet) {
    let mut publish = Publish { topic: text("t"), ..Publish::default() };
    change(&mut publish);
    (On::Client, Packet::Publish(publish))
}

#[test]
fn text_that_is_not_utf8_or_has_a_null_is_refused_in_every_field_1_5_4_1() {
    let packet_id = PacketId::new(1).unwrap();
    let subscriptions = vec![Subscription { filter: mark(), options: SubscriptionOptions::default() }];
    let subscribe = Subscribe { packet_id, properties: SubscribeProperties::default(), subscriptions };
    let unsubscribe = Unsubscribe { packet_id, properties: UnsubscribeProperties::default(), filters: vec![mark()] };
    for (on, packet) in [
        connect(|connect, _| connect.client_id = mark()),
        connect(|connect, _| connect.username = Some(mark())),
        connect(|connect, _| connect.properties.authentication_method = Some(mark())),
        connect(|connect, _| connect.properties.user_properties = vec![(mark(), text("v"))]),
        connect(|connect, _| connect.properties.user_properties = vec![(text("k"), mark())]),
        connect(|_, will| will.topic = mark()),
        connect(|_, will| will.properties.response_topic = Some(mark())),
        connect(|_, will| will.properties.content_type = Some(mark())),
        publish(|publish| publish.topic = mark()),
        publish(|publish| publish.properties.response_topic = Some(mark())),
        publish(|publish| publish.properties.content_type = Some(mark())),
        publish(|publish| publish.properties.user_properties = vec![(mark(), text("v"))]),
        publish(|publish| publish.properties.user_properties = vec![(text("k"), mark())]),
        (On::Client, Packet::Subscribe(subscribe)),
        (On::Client, Packet::Unsubscribe(unsubscribe)),
    ] {
        let bytes = encoded(&packet, ProtocolVersion::V5);
        let at = bytes.windows(2).position(|two| two == b"@@").unwrap();
        for (bad, clause) in [([0xc3, 0x28], "MQTT-1.5.4-1"), ([b'a', 0], "MQTT-1.5.4-2")] {
            let mut bytes = bytes.clone();
            bytes[at..at + 2].copy_from_slice(&bad);
            let error = read(ProtocolVersion::V5, on, &bytes).unwrap_err();
            assert_eq!(error.clause(), clause, "{packet:?}");
        }
    }
}
