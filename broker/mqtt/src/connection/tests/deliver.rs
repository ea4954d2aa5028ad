//! Deliveries to a client (4.3) and other events of the session.

use std::sync::Arc;

use covey_codec::packet::{Ack, Connect, PayloadFormat, Publish, PublishProperties};
use covey_codec::{Packet, PacketId, QoS, ReasonCode};
use tokio::time::sleep;

use super::client::{Client, connect, id, publish, subscribe, text, unsubscribe};
use super::counts::Count;
use super::fake::Call;
use super::{BOTH, Bench, SECOND, V5, V311, limits};
use crate::connection::{Closed, Limits};
use crate::session::{Close, Delivery, Ended, Event, Message};

/// Returns a message to `t` with a payload of this length.
#[expect(clippy::unnecessary_box_returns, reason = "an event takes the box")]
pub(super) fn delivery(qos: QoS, packet_id: Option<u16>, length: usize) -> Box<Delivery> {
    let properties = PublishProperties::default();
    let message = Message { topic: text("t"), payload: vec![1; length].into(), qos, retain: false, properties };
    Box::new(Delivery { packet_id: packet_id.map(id), ..Delivery::new(message, Vec::new()) })
}

/// Returns a delivery at QoS 0 with this many bytes of payload.
pub(super) fn to_topic(topic: &str, length: usize) -> Event {
    let mut told = delivery(QoS::AtMostOnce, None, length);
    Arc::make_mut(&mut told.message).topic = text(topic);
    Event::Deliver(told)
}

#[tokio::test(start_paused = true)]
async fn a_message_arrives_with_the_id_and_flags_that_the_session_gave() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        let mut told = delivery(QoS::AtLeastOnce, Some(49_151), 3);
        told.dup = true;
        Arc::make_mut(&mut told.message).retain = true;
        told.subscription_identifiers = vec![7, 268_435_455];
        bench.fake.tell(Event::Deliver(told)).await;
        let expected = Publish {
            dup: true,
            qos: QoS::AtLeastOnce,
            retain: true,
            topic: text("t"),
            packet_id: Some(id(49_151)),
            properties: PublishProperties {
                subscription_identifiers: if version == V5 { vec![7, 268_435_455] } else { Vec::new() },
                ..PublishProperties::default()
            },
            payload: vec![1; 3].into(),
        };
        assert_eq!(client.recv().await, Packet::Publish(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn the_properties_of_a_message_reach_the_client_unchanged_and_in_order_3_3_2_17() {
    let properties = PublishProperties {
        payload_format_indicator: Some(PayloadFormat::Utf8),
        response_topic: Some(text("answer")),
        correlation_data: Some("1".into()),
        content_type: Some(text("text/plain")),
        user_properties: vec![(text("b"), text("1")), (text("a"), text("2")), (text("b"), text("1"))],
        ..PublishProperties::default()
    };
    for (version, expected) in [(V5, properties.clone()), (V311, PublishProperties::default())] {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        let mut told = delivery(QoS::AtMostOnce, None, 1);
        Arc::make_mut(&mut told.message).properties = properties.clone();
        bench.fake.tell(Event::Deliver(told)).await;
        let Packet::Publish(arrived) = client.recv().await else { panic!("no message") };
        assert_eq!(arrived.properties, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_puback_reaches_the_session_before_an_unsubscribe_in_the_same_write() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(1), 1))).await;
    client.recv().await;
    client.send_all([Packet::PubAck(Ack::success(id(1))), unsubscribe(1, &["$share/g/t"])]).await;
    client.recv().await;
    assert_eq!(bench.fake.calls(), [Call::Acknowledge(id(1)), Call::Unsubscribe(vec![text("$share/g/t")])]);
}

#[tokio::test(start_paused = true)]
async fn a_puback_reaches_the_session_before_a_publish_in_the_same_write() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(1), 1))).await;
    client.recv().await;
    client.send_all([Packet::PubAck(Ack::success(id(1))), Packet::Publish(publish(QoS::AtMostOnce, 0))]).await;
    client.ping().await;
    assert!(matches!(bench.fake.calls()[..], [Call::Acknowledge(_), Call::Publish(..)]));
}

/// Returns packet id and expiry of the next message.
async fn expiring(client: &mut Client) -> (Option<PacketId>, Option<u32>) {
    let Packet::Publish(publish) = client.recv().await else { panic!("no message") };
    (publish.packet_id, publish.properties.message_expiry_interval)
}

#[tokio::test(start_paused = true)]
async fn time_that_a_message_waits_for_its_client_counts_towards_its_expiry_3_3_2_5() {
    let bench = Bench::new();
    let mut client = bench.connect_with_receive_maximum(1).await;
    for (packet, expiry, dup) in [(1, 3, false), (2, 3, false), (5, 3, true), (3, 10, false), (4, 3, true)] {
        let mut message = Arc::unwrap_or_clone(delivery(QoS::AtLeastOnce, None, 0).message);
        message.properties.message_expiry_interval = Some(expiry);
        let told =
            Delivery { packet_id: Some(id(packet)), dup, is_shared: packet == 5, ..Delivery::new(message, Vec::new()) };
        bench.fake.tell(Event::Deliver(Box::new(told))).await;
    }
    assert_eq!(expiring(&mut client).await, (Some(id(1)), Some(3)));
    sleep(4 * SECOND).await;
    client.send(Packet::PubAck(Ack::success(id(1)))).await;
    assert_eq!(expiring(&mut client).await, (Some(id(3)), Some(6)));
    client.send(Packet::PubAck(Ack::success(id(3)))).await;
    assert_eq!(expiring(&mut client).await, (Some(id(4)), Some(0)), "it may have been sent before");
    assert_eq!(bench.fake.calls(), [2, 5, 1, 3].map(|packet| Call::Acknowledge(id(packet))));
    let expired = || Count::Expired(QoS::AtLeastOnce);
    assert_eq!(bench.counts.all(), [Count::Opened, expired(), expired()]);
}

#[tokio::test(start_paused = true)]
async fn a_topic_is_sent_once_to_a_client_that_accepts_aliases_3_3_2_3_4() {
    let bench = Bench::new();
    let mut request = connect(V5);
    request.properties.topic_alias_maximum = Some(1);
    request.properties.maximum_packet_size = Some(100);
    let mut client = bench.connect_with(request).await;
    let mut send = async |topic: &str, length: usize| {
        bench.fake.tell(to_topic(topic, length)).await;
        match client.recv().await {
            Packet::Publish(publish) => (publish.topic.to_string(), publish.properties.topic_alias),
            other => panic!("{other:?}"),
        }
    };
    // With the alias it would have 102 bytes.
    assert_eq!(send("jobs", 91).await, ("jobs".into(), None));
    assert_eq!(send("jobs", 1).await, ("jobs".into(), Some(1)));
    assert_eq!(send("jobs", 1).await, (String::new(), Some(1)));
    assert_eq!(send("other", 1).await, ("other".into(), None));
    let mut plain = bench.connect(V5).await;
    bench.fake.tell(to_topic("jobs", 1)).await;
    let Packet::Publish(publish) = plain.recv().await else { panic!("no message") };
    assert_eq!(publish.properties.topic_alias, None);
}

#[tokio::test(start_paused = true)]
async fn puback_and_pubcomp_tell_the_session_and_pubrec_is_committed_before_pubrel_4_3_3() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(1), 0))).await;
        bench.fake.tell(Event::Deliver(delivery(QoS::ExactlyOnce, Some(2), 0))).await;
        client.recv().await;
        client.recv().await;
        client.send(Packet::PubAck(Ack::success(id(1)))).await;
        client.ping().await;
        bench.fake.set(|state| state.hold = true);
        client.send(Packet::PubRec(Ack::success(id(2)))).await;
        client.expect_silence(SECOND).await;
        bench.fake.complete(0);
        client.expect_ack(Packet::PubRel, 2, ReasonCode::Success).await;
        client.send(Packet::PubComp(Ack::success(id(2)))).await;
        client.ping().await;
        let expected = [Call::Acknowledge(id(1)), Call::Received(id(2)), Call::Acknowledge(id(2))];
        assert_eq!(bench.fake.calls(), expected);
    }
}

/// Messages of the session and of its shared subscriptions come from several shards.
#[tokio::test(start_paused = true)]
async fn no_more_is_sent_than_the_client_can_receive_3_3_4_9() {
    let bench = Bench::new();
    let mut client = bench.connect_with_receive_maximum(2).await;
    for packet in [1, 49_152, 2, 49_153] {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(packet), 0))).await;
    }
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 0))).await;
    let mut next = async || match client.recv().await {
        Packet::Publish(publish) => publish.packet_id.map(PacketId::get),
        other => panic!("{other:?}"),
    };
    assert_eq!([next().await, next().await, next().await], [Some(1), Some(49_152), None], "QoS 0 does not count");
    client.send(Packet::PubAck(Ack::success(id(49_152)))).await;
    let Packet::Publish(publish) = client.recv().await else { panic!("no message") };
    assert_eq!(publish.packet_id, Some(id(2)));
    client.expect_silence(SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_ends_names_the_deliveries_that_it_has_not_sent() {
    let bench = Bench::new();
    let mut client = bench.connect_with_receive_maximum(1).await;
    let deliver = |qos, packet| Event::Deliver(delivery(qos, Some(packet), 0));
    let (one, two) = (QoS::AtLeastOnce, QoS::ExactlyOnce);
    let close = Event::Close(Close::Fenced);
    for event in [deliver(one, 1), deliver(two, 2), close, deliver(QoS::AtMostOnce, 3), deliver(one, 4)] {
        bench.fake.tell(event).await;
    }
    assert!(matches!(client.recv().await, Packet::Publish(_)));
    assert!(matches!(client.recv().await, Packet::Disconnect(_)));
    assert_eq!(bench.fake.set(|state| state.unsent.clone()), [id(2), id(4)]);
}

/// The job of a share has the client's only place, so the retained copy waits.
#[tokio::test(start_paused = true)]
async fn the_newest_live_copy_at_qos_0_follows_a_retained_copy_that_waits_for_the_receive_maximum() {
    let bench = Bench::new();
    let mut client = bench.connect_with_receive_maximum(1).await;
    let mut retained = delivery(QoS::AtLeastOnce, Some(1), 2);
    Arc::make_mut(&mut retained.message).retain = true;
    let job = |packet| delivery(QoS::AtLeastOnce, Some(packet), 1);
    let queued = [job(49_152), retained, job(49_153), delivery(QoS::AtMostOnce, Some(2), 3)];
    for event in
        queued.map(Event::Deliver).into_iter().chain([to_topic("other", 4), to_topic("t", 5), to_topic("t", 6)])
    {
        bench.fake.tell(event).await;
    }
    let length = async |client: &mut Client| match client.recv().await {
        Packet::Publish(publish) => publish.payload.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!([length(&mut client).await, length(&mut client).await], [1, 4], "other topics do not wait");
    client.expect_silence(SECOND).await;
    assert!(bench.counts.has(Count::Outdated));
    let _held = bench.fake.backlog.admit_qos0(150_000).unwrap();
    let is_crowded = || crate::crowding::watch(|| bench.fake.backlog.report_crowding()).1;
    assert!(!is_crowded(), "a message that waits for its client slows down the senders");

    client.send(Packet::PubAck(Ack::success(id(49_152)))).await;
    assert_eq!([length(&mut client).await, length(&mut client).await, length(&mut client).await], [2, 3, 6]);
    client.expect_silence(SECOND).await;
    assert!(is_crowded());
}

#[tokio::test(start_paused = true)]
async fn a_packet_that_came_with_an_acknowledgement_is_handled_after_a_large_message() {
    let bench = Bench::new();
    let mut client = bench.connect_with_receive_maximum(1).await;
    for packet in [1, 2] {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(packet), 70_000))).await;
    }
    assert!(matches!(client.recv().await, Packet::Publish(_)));
    // The PUBACK releases the second message, which fills the output before the PINGREQ is decoded.
    client.send_all([Packet::PubAck(Ack::success(id(1))), Packet::PingReq]).await;
    assert!(matches!(client.recv().await, Packet::Publish(_)));
    assert_eq!(client.recv().await, Packet::PingResp);
}

#[tokio::test(start_paused = true)]
async fn a_message_of_qos_0_out_of_a_queue_is_acknowledged_by_the_connection() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, Some(7), 0))).await;
    let Packet::Publish(publish) = client.recv().await else { panic!("no message") };
    assert_eq!(publish.packet_id, None);
    assert_eq!(bench.fake.calls(), [Call::Acknowledge(id(7))]);
}

#[tokio::test(start_paused = true)]
async fn a_queued_message_of_a_revoked_subscription_is_not_sent() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.rules.deny("t");
    // The connection learns of the new rules meanwhile.
    client.expect_silence(SECOND).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(1), 0))).await;
    client.expect_silence(SECOND).await;
    assert_eq!(bench.fake.calls(), [Call::Withhold(id(1))]);
    assert!(bench.counts.has(Count::NotAllowed(QoS::AtLeastOnce)));
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_gone_to_another_member_is_not_sent() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.rules.deny("$share/g/+");
    bench.fake.set(|state| state.returned = vec![id(49_152)]);
    // The connection learns of the new rules meanwhile.
    client.expect_silence(SECOND).await;
    for packet in [49_152, 49_153] {
        let job = Delivery { is_shared: true, ..*delivery(QoS::AtLeastOnce, Some(packet), 0) };
        bench.fake.tell(Event::Deliver(job.into())).await;
    }
    assert!(matches!(client.recv().await, Packet::Publish(job) if job.packet_id == Some(id(49_153))));
    assert_eq!(bench.fake.calls(), []);
}

#[tokio::test(start_paused = true)]
async fn a_filter_that_is_allowed_in_part_is_granted_and_what_is_denied_withheld() {
    for grants_in_part in [false, true] {
        let bench = Bench::with(Limits { grants_in_part, ..limits() });
        bench.rules.deny("+");
        bench.rules.deny("t");
        let mut client = bench.connect(V5).await;
        client.send(subscribe(1, &[("+", QoS::AtLeastOnce), ("t", QoS::AtLeastOnce)])).await;
        let granted = if grants_in_part { ReasonCode::GrantedQos1 } else { ReasonCode::NotAuthorized };
        assert_eq!(client.suback().await.reasons, [granted, ReasonCode::NotAuthorized]);
        if !grants_in_part {
            continue;
        }
        bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(1), 0))).await;
        let mut allowed = delivery(QoS::AtMostOnce, None, 0);
        Arc::make_mut(&mut allowed.message).topic = text("u");
        bench.fake.tell(Event::Deliver(allowed)).await;
        assert!(matches!(client.recv().await, Packet::Publish(publish) if publish.topic == text("u")));
        assert!(bench.counts.has(Count::NotAllowed(QoS::AtLeastOnce)));
        // Other rules leave a subscription that is still allowed in part.
        bench.rules.deny("u");
        client.expect_silence(SECOND).await;
        assert!(matches!(&bench.fake.calls()[..], [Call::Subscribe(_), Call::Withhold(packet)] if *packet == id(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn pubrels_leave_in_the_order_of_their_pubrecs_4_6_0_4() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all((1..=3).map(|packet| Packet::PubRec(Ack::success(id(packet))))).await;
    client.ping().await;
    bench.fake.complete(1);
    bench.fake.complete(2);
    client.expect_silence(SECOND).await;
    bench.fake.complete(0);
    for packet in 1..=3 {
        client.expect_ack(Packet::PubRel, packet, ReasonCode::Success).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pubrec_with_an_error_ends_the_message_without_pubrel_4_3_3() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::ExactlyOnce, Some(3), 0))).await;
    client.recv().await;
    client.send(Packet::PubRec(Ack::new(id(3), ReasonCode::UnspecifiedError))).await;
    client.ping().await;
    assert_eq!(bench.fake.calls(), [Call::Acknowledge(id(3))]);
}

#[tokio::test(start_paused = true)]
async fn a_pubrec_with_an_unknown_id_gets_pubrel_0x92_3_6_2_1() {
    for version in BOTH {
        let bench = Bench::new();
        bench.fake.set(|state| state.known = false);
        let mut client = bench.connect(version).await;
        client.send(Packet::PubRec(Ack::success(id(3)))).await;
        let code = if version == V5 { ReasonCode::PacketIdentifierNotFound } else { ReasonCode::Success };
        client.expect_ack(Packet::PubRel, 3, code).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pubrec_that_comes_before_the_redelivery_gets_no_pubrel_4_3_3_6() {
    let bench = Bench::new();
    bench.fake.set(|state| state.present = true);
    let mut client = bench.connect_with(Connect { clean_start: false, ..connect(V5) }).await;
    client.send(Packet::PubRec(Ack::success(id(3)))).await;
    client.expect_silence(SECOND).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::ExactlyOnce, Some(3), 0))).await;
    assert!(matches!(client.recv().await, Packet::Publish(_)));
    client.send(Packet::PubRec(Ack::success(id(3)))).await;
    client.expect_ack(Packet::PubRel, 3, ReasonCode::Success).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_whose_pubrec_was_committed_before_is_released_again_4_4_0_1() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Release(id(11))).await;
    client.expect_ack(Packet::PubRel, 11, ReasonCode::Success).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_over_the_clients_maximum_packet_size_is_dropped_as_if_taken_3_1_2_25() {
    let bench = Bench::new();
    let mut hello = Connect { ..connect(V5) };
    hello.properties.maximum_packet_size = Some(100);
    let mut client = bench.connect_with(hello).await;
    // A PUBLISH to `t` has 2 bytes of header, 3 of topic, 2 of packet id and 1 of property length.
    for (packet, length) in [(1, 93), (2, 92), (3, 5000)] {
        bench.fake.tell(Event::Deliver(delivery(QoS::ExactlyOnce, Some(packet), length))).await;
    }
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 101))).await;
    let Packet::Publish(arrived) = client.recv().await else { panic!("expected publish") };
    assert_eq!(arrived.packet_id, Some(id(2)));
    client.ping().await;
    let dropped = |packet| Call::Acknowledge(id(packet));
    assert_eq!(bench.fake.calls(), [dropped(1), dropped(3)]);
    let too_large = |qos| Count::TooLarge(qos);
    let expected = [QoS::ExactlyOnce, QoS::ExactlyOnce, QoS::AtMostOnce].map(too_large);
    assert_eq!(bench.counts.all()[1..], expected);
}

#[tokio::test(start_paused = true)]
async fn a_qos_2_delivery_that_cannot_be_repeated_is_released_4_3_3_10() {
    let bench = Bench::new();
    let mut hello = connect(V5);
    hello.properties.maximum_packet_size = Some(100);
    let mut client = bench.connect_with(hello).await;
    bench.rules.deny("t");
    // The connection learns of the new rules meanwhile.
    client.expect_silence(SECOND).await;
    for (packet, topic, length) in [(1, "t", 0), (2, "u", 5000)] {
        let mut told = delivery(QoS::ExactlyOnce, Some(packet), length);
        told.dup = true;
        Arc::make_mut(&mut told.message).topic = text(topic);
        bench.fake.tell(Event::Deliver(told)).await;
        client.expect_ack(Packet::PubRel, packet, ReasonCode::Success).await;
        assert_eq!(bench.fake.calls().last(), Some(&Call::Received(id(packet))));
        client.send(Packet::PubComp(Ack::success(id(packet)))).await;
        client.ping().await;
        assert_eq!(bench.fake.calls().last(), Some(&Call::Acknowledge(id(packet))));
    }
}

#[tokio::test(start_paused = true)]
async fn the_node_ends_a_connection_with_the_reason_it_gives() {
    let cases = [
        (Close::TakenOver, ReasonCode::SessionTakenOver, Closed::TakenOver),
        (Close::Fenced, ReasonCode::ServerBusy, Closed::Fenced),
        (Close::Failed, ReasonCode::ImplementationSpecificError, Closed::InternalError),
        (Close::QueueFull, ReasonCode::QuotaExceeded, Closed::QueueFull),
    ];
    for (close, code, counted) in cases {
        for version in BOTH {
            let bench = Bench::new();
            let mut client = bench.connect(version).await;
            bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 0))).await;
            bench.fake.tell(Event::Close(close)).await;
            assert!(matches!(client.recv().await, Packet::Publish(_)));
            client.expect_end(code).await;
            assert_eq!(bench.counts.all(), [Count::Opened, Count::Closed(counted)]);
            assert_eq!(bench.fake.ended(), [Ended { drop_will: false, expiry: None }]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_that_the_node_lets_go_of_ends_the_connection() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.drop_events();
    client.expect_end(ReasonCode::ServerShuttingDown).await;
}

#[tokio::test(start_paused = true)]
async fn an_acknowledgement_of_another_qos_is_a_protocol_error_4_3() {
    type Wrong = (QoS, fn(Ack) -> Packet);
    let wrong: [Wrong; 4] = [
        (QoS::ExactlyOnce, Packet::PubAck),
        (QoS::ExactlyOnce, Packet::PubComp),
        (QoS::AtLeastOnce, Packet::PubRec),
        (QoS::AtLeastOnce, Packet::PubComp),
    ];
    for version in BOTH {
        for (qos, packet) in wrong {
            let bench = Bench::new();
            let mut client = bench.connect(version).await;
            bench.fake.tell(Event::Deliver(delivery(qos, Some(1), 0))).await;
            client.recv().await;
            client.send(packet(Ack::success(id(1)))).await;
            client.expect_end(ReasonCode::ProtocolError).await;
            assert!(!bench.fake.calls().contains(&Call::Acknowledge(id(1))), "{qos:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pubcomp_for_a_delivery_of_an_earlier_connection_is_taken_4_4_0_1() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Release(id(11))).await;
    client.expect_ack(Packet::PubRel, 11, ReasonCode::Success).await;
    client.send(Packet::PubComp(Ack::success(id(11)))).await;
    client.ping().await;
    assert_eq!(bench.fake.calls(), [Call::Acknowledge(id(11))]);
}
