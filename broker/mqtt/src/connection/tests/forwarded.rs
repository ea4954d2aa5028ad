//! Texts of a publisher that its subscribers could not read (MQTT 5, 5.4.9).

use covey_codec::packet::{Publish, Will, WillProperties};
use covey_codec::{MqttStr, Packet, ProtocolVersion, QoS, ReasonCode};

use super::client::{connect, publish, text};
use super::counts::Count;
use super::fake::Call;
use super::{Bench, V5, V311};
use crate::connection::{Closed, Rejected};

/// Returns a message for each field of a version that subscribers get, with this text in that field.
fn with_text(content: &str) -> [(ProtocolVersion, Publish); 6] {
    let with = |change: fn(&mut Publish, MqttStr)| {
        let mut message = publish(QoS::AtLeastOnce, 1);
        change(&mut message, text(content));
        message
    };
    [
        (V311, with(|message, content| message.topic = content)),
        (V5, with(|message, content| message.topic = content)),
        (V5, with(|message, content| message.properties.response_topic = Some(content))),
        (V5, with(|message, content| message.properties.content_type = Some(content))),
        (V5, with(|message, content| message.properties.user_properties = vec![(content, text("v"))])),
        (V5, with(|message, content| message.properties.user_properties = vec![(text("k"), content)])),
    ]
}

fn connect_with_will(
    version: ProtocolVersion,
    Publish { topic, payload, qos, retain, properties, .. }: Publish,
) -> Packet {
    let properties = WillProperties {
        response_topic: properties.response_topic,
        content_type: properties.content_type,
        user_properties: properties.user_properties,
        ..WillProperties::default()
    };
    let mut request = connect(version);
    request.will = Some(Will { topic, payload, qos, retain, properties });
    Packet::Connect(Box::new(request))
}

#[tokio::test(start_paused = true)]
async fn a_publish_with_a_control_character_in_a_text_reaches_no_session_5_4_9() {
    for (version, message) in with_text("a\n") {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        client.send(Packet::Publish(message)).await;
        client.expect_end(ReasonCode::MalformedPacket).await;
        assert!(bench.counts.has(Count::Closed(Closed::ProtocolError)));
        assert!(!bench.fake.calls().iter().any(|call| matches!(call, Call::Publish(..))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_will_with_a_control_character_in_a_text_opens_no_session_5_4_9() {
    for (version, message) in with_text("a\n") {
        let bench = Bench::new();
        let mut client = bench.socket(version);
        client.send(connect_with_will(version, message)).await;
        if version == V5 {
            assert_eq!(client.connack().await.reason, ReasonCode::MalformedPacket);
        }
        client.expect_close().await;
        assert_eq!(bench.counts.all(), [Count::Rejected(Rejected::BadProtocol)]);
    }
}

#[tokio::test(start_paused = true)]
async fn other_characters_beyond_ascii_pass() {
    for (version, message) in with_text("\u{feff}部门 \u{1f600}") {
        let bench = Bench::new();
        let mut client = bench.socket(version);
        client.send(connect_with_will(version, message.clone())).await;
        assert_eq!(client.connack().await.reason, ReasonCode::Success);
        client.send(Packet::Publish(message)).await;
        client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
    }
}
