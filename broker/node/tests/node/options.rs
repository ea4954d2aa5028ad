//! Effects of the subscription options on deliveries, in durable and in transient sessions (MQTT 5, 3.3 and 3.8).

use std::time::Duration;

use bytes::Bytes;
use covey_codec::packet::{PayloadFormat, PublishProperties};
use covey_codec::{PacketId, QoS, ReasonCode};
use covey_mqtt::session::{ConnectRequest, Connected, Delivery, Ended, Message, Session, Sessions, Subscription};

use crate::test_cluster::{TestCluster, delivery, filter, message, request, text};

/// A client of each kind of session, with its session expiry in seconds.
const CLIENTS: [(&str, u64); 2] = [("durable", 600), ("transient", 0)];
const EVERY_QOS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

async fn publish(publisher: &impl Session, message: Message) {
    let packet = (message.qos == QoS::ExactlyOnce).then(|| PacketId::new(1).unwrap());
    publisher.publish(message, packet).await;
    if let Some(packet) = packet {
        publisher.release(packet).await;
    }
}

/// Returns the next delivery, acknowledged.
async fn take(subscriber: &mut Connected<impl Session>) -> Delivery {
    let taken = delivery(subscriber).await;
    if let Some(packet) = taken.packet_id {
        subscriber.session.acknowledge(packet);
    }
    taken
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_arrives_at_the_lower_qos_of_publish_and_subscription_3_8_4_8() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (client, expiry) in CLIENTS {
        let mut subscriber = cluster.connect(0, client, expiry).await;
        for granted in EVERY_QOS {
            subscriber.session.subscribe(vec![Subscription { qos: granted, ..filter(client) }]).await;
            for published in EVERY_QOS {
                publish(&publisher.session, Message { qos: published, ..message(client, "x") }).await;
                let taken = take(&mut subscriber).await;
                assert_eq!(taken.message.qos, published.min(granted), "{client}: {published:?} for {granted:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transient_sessions_share_a_payload_and_get_their_own_qos_and_retain_flag() {
    let cluster = TestCluster::formed(1).await;
    let mut subscribers = Vec::new();
    for (number, qos) in EVERY_QOS.into_iter().cycle().take(12).enumerate() {
        let subscriber = cluster.connect(0, &format!("subscriber-{number}"), 0).await;
        let wanted = Subscription { qos, retain_as_published: number % 2 == 0, retain_handling: 2, ..filter("t") };
        subscriber.session.subscribe(vec![wanted.clone()]).await;
        subscribers.push((subscriber, wanted));
    }
    let publisher = cluster.connect(0, "publisher", 0).await;
    for retain in [false, true] {
        let buffer = Bytes::from(vec![b'x'; 16 << 10]);
        publish(&publisher.session, Message { retain, payload: buffer.slice(..5), ..message("t", "") }).await;
        assert!(buffer.is_unique(), "the deliveries keep the buffer from which the message was read");
        let mut payloads = Vec::new();
        for (subscriber, wanted) in &mut subscribers {
            let taken = take(subscriber).await.message;
            assert_eq!(
                (taken.qos, taken.retain),
                (wanted.qos.min(QoS::AtLeastOnce), retain && wanted.retain_as_published)
            );
            payloads.push(taken.payload.clone());
        }
        assert!(payloads.iter().all(|payload| payload == "xxxxx" && payload.as_ptr() == payloads[0].as_ptr()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_subscriptions_get_one_copy_with_all_identifiers_3_3_4_4() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (client, expiry) in CLIENTS {
        let mut subscriber = cluster.connect(0, client, expiry).await;
        let wanted = [("a", QoS::AtMostOnce, Some(1)), ("+", QoS::AtLeastOnce, Some(2)), ("#", QoS::AtMostOnce, None)];
        let wanted = wanted.map(|(level, qos, identifier)| Subscription {
            qos,
            identifier,
            ..filter(&format!("{client}/{level}"))
        });
        subscriber.session.subscribe(wanted.to_vec()).await;
        for payload in ["one", "two"] {
            publish(&publisher.session, message(&format!("{client}/a"), payload)).await;
        }
        for payload in ["one", "two"] {
            let Delivery { message, mut subscription_identifiers, .. } = take(&mut subscriber).await;
            subscription_identifiers.sort_unstable();
            assert_eq!((&message.payload[..], message.qos), (payload.as_bytes(), QoS::AtLeastOnce));
            assert_eq!(subscription_identifiers, [1, 2]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_local_keeps_a_clients_own_messages_from_it_3_8_3_3() {
    let cluster = TestCluster::formed(1).await;
    let other = cluster.connect(0, "other", 0).await;
    for (client, expiry) in CLIENTS {
        let mut own = cluster.connect(0, client, expiry).await;
        let (hidden, shown) = (format!("{client}/hidden"), format!("{client}/shown"));
        let wanted = vec![Subscription { no_local: true, ..filter(&hidden) }, filter(&shown)];
        own.session.subscribe(wanted).await;
        for qos in EVERY_QOS {
            publish(&own.session, Message { qos, ..message(&hidden, "own") }).await;
        }
        publish(&own.session, message(&shown, "own")).await;
        assert_eq!(take(&mut own).await.message.topic, shown.as_str());
        publish(&other.session, message(&hidden, "of another")).await;
        assert_eq!(take(&mut own).await.message.topic, hidden.as_str());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_local_keeps_a_clients_own_retained_messages_from_it_3_8_3_3() {
    let cluster = TestCluster::formed(1).await;
    let other = cluster.connect(0, "other", 0).await;
    for (client, expiry) in CLIENTS {
        let mut own = cluster.connect(0, client, expiry).await;
        let topics = ["of-another", "own"].map(|level| format!("{client}/{level}"));
        publish(&other.session, Message { retain: true, ..message(&topics[0], "x") }).await;
        publish(&own.session, Message { retain: true, ..message(&topics[1], "x") }).await;
        for (no_local, expected) in [(true, &topics[..1]), (false, &topics[..])] {
            own.session.subscribe(vec![Subscription { no_local, ..filter(&format!("{client}/+")) }]).await;
            let mut found = Vec::new();
            for _ in expected {
                found.push(take(&mut own).await.message.topic.to_string());
            }
            found.sort_unstable();
            assert_eq!(found, expected);
            let more = tokio::time::timeout(Duration::from_millis(300), own.events.recv()).await;
            assert!(more.is_err(), "{client}, {no_local}: {more:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_message_keeps_its_retain_flag_only_on_request_3_3_1_12() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (client, expiry) in CLIENTS {
        for retain_as_published in [false, true] {
            let topic = format!("{client}/{retain_as_published}");
            let mut subscriber = cluster.connect(0, &topic, expiry).await;
            let wanted = Subscription { retain_as_published, retain_handling: 2, ..filter(&topic) };
            subscriber.session.subscribe(vec![wanted]).await;
            for retain in [true, false] {
                publish(&publisher.session, Message { retain, ..message(&topic, "x") }).await;
                assert_eq!(take(&mut subscriber).await.message.retain, retain && retain_as_published, "{topic}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_and_wills_arrive_as_they_were_given_with_all_properties_3_3_2_15() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let properties = PublishProperties {
        payload_format_indicator: Some(PayloadFormat::Utf8),
        response_topic: Some(text("answer/here")),
        correlation_data: Some("1".into()),
        content_type: Some(text("text/plain")),
        user_properties: vec![(text("b"), text("1")), (text("a"), text("2")), (text("b"), text("1"))],
        ..PublishProperties::default()
    };
    for (client, expiry) in CLIENTS {
        let mut subscriber = cluster.connect(0, client, expiry).await;
        subscriber.session.subscribe(vec![filter(client)]).await;
        let given = Message { properties: properties.clone(), ..message(client, "x") };
        publish(&publisher.session, given.clone()).await;
        assert_eq!(*take(&mut subscriber).await.message, given);
        let with_will = ConnectRequest { will: Some(given.clone()), ..request("device", 0) };
        let device = cluster.sessions(0).connect(with_will).await.unwrap();
        device.session.end(Ended { drop_will: false, expiry: None });
        assert_eq!(*take(&mut subscriber).await.message, given);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_subscribe_replaces_the_subscription_3_8_4_3() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (client, expiry) in CLIENTS {
        let mut subscriber = cluster.connect(0, client, expiry).await;
        for (qos, identifier) in [(QoS::AtMostOnce, Some(1)), (QoS::AtLeastOnce, Some(2))] {
            subscriber.session.subscribe(vec![Subscription { qos, identifier, ..filter(client) }]).await;
        }
        for payload in ["one", "two"] {
            publish(&publisher.session, message(client, payload)).await;
            let taken = take(&mut subscriber).await;
            assert_eq!((&taken.message.payload[..], taken.message.qos), (payload.as_bytes(), QoS::AtLeastOnce));
            assert_eq!(taken.subscription_identifiers, [2]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_message_is_lost_while_a_subscription_is_replaced_3_8_4_4() {
    const COUNT: u32 = 200;
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (client, expiry) in CLIENTS {
        let mut subscriber = cluster.connect(0, client, expiry).await;
        let wanted = |qos| vec![Subscription { qos, retain_handling: 2, ..filter(client) }];
        subscriber.session.subscribe(wanted(QoS::AtLeastOnce)).await;
        let publishing = async {
            for number in 0..COUNT {
                publish(&publisher.session, message(client, &number.to_string())).await;
            }
        };
        let replacing = async {
            for qos in [QoS::ExactlyOnce, QoS::AtLeastOnce].into_iter().cycle().take(20) {
                subscriber.session.subscribe(wanted(qos)).await;
            }
        };
        tokio::join!(publishing, replacing);
        for number in 0..COUNT {
            assert_eq!(take(&mut subscriber).await.message.payload, number.to_string().as_bytes());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsubscribe_ends_exactly_the_subscriptions_that_it_names_3_10_4_1() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (client, expiry) in CLIENTS {
        let mut subscriber = cluster.connect(0, client, expiry).await;
        let filters = ["a", "+", "end"].map(|level| format!("{client}/{level}"));
        let wanted =
            (1..).zip(&filters).map(|(number, text)| Subscription { identifier: Some(number), ..filter(text) });
        subscriber.session.subscribe(wanted.collect()).await;
        let named = vec![text(&format!("{client}/#")), text(&filters[1])];
        let codes = subscriber.session.unsubscribe(named).await;
        assert_eq!(codes, [ReasonCode::NoSubscriptionExisted, ReasonCode::Success]);
        publish(&publisher.session, message(&filters[0], "x")).await;
        assert_eq!(take(&mut subscriber).await.subscription_identifiers, [1]);
        assert_eq!(subscriber.session.unsubscribe(vec![text(&filters[0])]).await, [ReasonCode::Success]);
        for topic in [&filters[0], &filters[2]] {
            publish(&publisher.session, message(topic, "x")).await;
        }
        assert_eq!(take(&mut subscriber).await.subscription_identifiers, [3]);
    }
}
