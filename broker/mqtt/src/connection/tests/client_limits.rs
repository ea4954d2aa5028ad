//! Limits that a client states in CONNECT, and that its connection ends with (3.1.2.11, 4.9).

use covey_codec::packet::{Ack, AckProperties, Connect, Publish, PublishProperties};
use covey_codec::{Packet, QoS, ReasonCode};

use super::client::{connect, id, publish, subscribe, text};
use super::counts::Count;
use super::deliver::{delivery, to_topic};
use super::{Bench, SECOND, V5, V311, limits};
use crate::connection::{Limits, Rejected};
use crate::session::Event;

#[tokio::test(start_paused = true)]
async fn a_refusal_that_the_client_has_no_room_for_closes_without_connack_3_1_2_24() {
    // A CONNACK without properties has 5 bytes.
    for (limit, is_told) in [(5, true), (4, false)] {
        let bench = Bench::new();
        let mut request = Connect { username: Some(text("nobody")), ..connect(V5) };
        request.properties.maximum_packet_size = Some(limit);
        let mut client = bench.socket(V5);
        client.send(Packet::Connect(Box::new(request))).await;
        if is_told {
            assert_eq!(client.connack().await.reason, ReasonCode::BadUserNameOrPassword);
        }
        client.expect_close().await;
        assert_eq!(bench.counts.all(), [Count::Rejected(Rejected::Auth)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_reason_is_left_out_of_puback_and_pubrec_where_it_does_not_fit_3_4_2_2() {
    type Answer = (QoS, fn(Ack) -> Packet);
    let answers: [Answer; 2] = [(QoS::AtLeastOnce, Packet::PubAck), (QoS::ExactlyOnce, Packet::PubRec)];
    // With the reason, both packets have 26 bytes.
    for (limit, reason_string) in [(26, Some(text("no rule allows it"))), (25, None)] {
        for (qos, packet) in answers {
            let bench = Bench::new();
            let mut request = connect(V5);
            request.properties.session_expiry_interval = Some(0);
            request.properties.maximum_packet_size = Some(limit);
            let mut client = bench.connect_with(request).await;
            client.send(Packet::Publish(Publish { topic: text("denied"), ..publish(qos, 1) })).await;
            let properties = AckProperties { reason_string: reason_string.clone(), ..AckProperties::default() };
            let expected = Ack { properties, ..Ack::new(id(1), ReasonCode::NotAuthorized) };
            assert_eq!(client.recv().await, packet(expected));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_publishes_wait_while_the_client_can_receive_no_more_4_9_0_3() {
    let bench = Bench::new();
    let mut client = bench.connect_with_receive_maximum(1).await;
    for packet in [1, 2] {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(packet), 0))).await;
    }
    assert!(matches!(client.recv().await, Packet::Publish(_)));
    client.ping().await;
    client.send(subscribe(1, &[("t", QoS::AtMostOnce)])).await;
    client.suback().await;
    client.send(Packet::Publish(publish(QoS::ExactlyOnce, 2))).await;
    client.expect_ack(Packet::PubRec, 2, ReasonCode::Success).await;
    client.send(Packet::PubRel(Ack::success(id(2)))).await;
    client.expect_ack(Packet::PubComp, 2, ReasonCode::Success).await;
    bench.fake.tell(Event::Release(id(9))).await;
    client.expect_ack(Packet::PubRel, 9, ReasonCode::Success).await;
    client.send(Packet::PubComp(Ack::success(id(9)))).await;
    client.expect_silence(SECOND).await;
    client.send(Packet::PubAck(Ack::success(id(1)))).await;
    let Packet::Publish(second) = client.recv().await else { panic!("no message") };
    assert_eq!(second.packet_id, Some(id(2)));
}

#[tokio::test(start_paused = true)]
async fn the_lower_of_max_inflight_and_receive_maximum_bounds_the_unacknowledged_deliveries() {
    for (version, receive_maximum, window) in [(V311, None, 2), (V5, None, 2), (V5, Some(3), 2), (V5, Some(1), 1)] {
        let bench = Bench::with(Limits { max_inflight: 2, ..limits() });
        let mut request = connect(version);
        request.properties.receive_maximum = receive_maximum;
        let mut client = bench.connect_with(request).await;
        for packet in 1..=3 {
            bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(packet), 0))).await;
        }
        for _ in 0..window {
            assert!(matches!(client.recv().await, Packet::Publish(_)));
        }
        client.expect_silence(SECOND).await;
        client.send(Packet::PubAck(Ack::success(id(1)))).await;
        assert!(matches!(client.recv().await, Packet::Publish(next) if next.packet_id == Some(id(window + 1))));
    }
}

/// Returns a PUBLISH with topic alias 1.
fn aliased(topic: &str) -> Packet {
    let properties = PublishProperties { topic_alias: Some(1), ..PublishProperties::default() };
    Packet::Publish(Publish { topic: text(topic), properties, ..publish(QoS::AtMostOnce, 0) })
}

#[tokio::test(start_paused = true)]
async fn topic_aliases_end_with_their_connection_3_3_2_7() {
    let bench = Bench::new();
    for is_first in [true, false] {
        let mut request = connect(V5);
        request.properties.topic_alias_maximum = Some(1);
        let mut client = bench.connect_with(request).await;
        bench.fake.tell(to_topic("jobs", 0)).await;
        let Packet::Publish(arrived) = client.recv().await else { panic!("no message") };
        assert_eq!((&*arrived.topic, arrived.properties.topic_alias), ("jobs", Some(1)));
        if is_first {
            client.send_all([aliased("t"), aliased("")]).await;
            client.ping().await;
        } else {
            client.send(aliased("")).await;
            client.expect_end(ReasonCode::ProtocolError).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_alias_never_makes_a_message_too_large() {
    let bench = Bench::new();
    let mut request = connect(V5);
    (request.properties.topic_alias_maximum, request.properties.maximum_packet_size) = (Some(1), Some(100));
    let mut client = bench.connect_with(request).await;
    // A PUBLISH to `t` has 2 bytes of header, 3 of topic, 2 of packet id and 1 of property length.
    for (packet, length) in [(1, 0), (2, 92)] {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(packet), length))).await;
        assert!(matches!(client.recv().await, Packet::Publish(publish) if publish.payload.len() == length));
    }
}

#[tokio::test(start_paused = true)]
async fn the_aliases_towards_a_client_take_few_bytes() {
    let bench = Bench::new();
    let mut request = connect(V5);
    request.properties.topic_alias_maximum = Some(32);
    let mut client = bench.connect_with(request).await;
    for (letter, length, alias) in [("a", 1000, Some(1)), ("b", 1000, Some(2)), ("c", 1000, None), ("d", 40, Some(3))] {
        bench.fake.tell(to_topic(&letter.repeat(length), 0)).await;
        let Packet::Publish(arrived) = client.recv().await else { panic!("no message") };
        assert_eq!((arrived.topic.len(), arrived.properties.topic_alias), (length, alias));
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_accepts_no_aliases_sends_none() {
    let bench = Bench::with(Limits { topic_alias_maximum: 0, ..limits() });
    let mut request = connect(V5);
    request.properties.topic_alias_maximum = Some(10);
    let mut client = bench.connect_with(request).await;
    bench.fake.tell(to_topic("jobs", 1)).await;
    let Packet::Publish(publish) = client.recv().await else { panic!("no message") };
    assert_eq!((&*publish.topic, publish.properties.topic_alias), ("jobs", None));
}
