//! Redelivery on the next connection of a durable session (MQTT 5, 4.3 and 4.4).

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::{PacketId, QoS, ReasonCode};
use covey_mqtt::session::{ConnectRequest, Connected, Ended, Event, Message, Published, Session, Subscription};
use covey_types::GroupId;
use futures::future::join_all;
use tokio::time::sleep;

use crate::one_shard::{self, publish, subscribe};
use crate::test_cluster::{TestCluster, delivery, filter, message, receive, request, text, until, within};

const BROKEN: Ended = Ended { drop_will: false, expiry: None };
/// Time after which a message with an expiry of one second has just expired.
const PAST_A_SECOND: Duration = Duration::from_millis(1020);

fn expiring(payload: &str, seconds: u32) -> Message {
    let mut job = message("jobs", payload);
    job.properties.message_expiry_interval = Some(seconds);
    job
}

fn exactly_once(filter_text: &str) -> Subscription {
    Subscription { qos: QoS::ExactlyOnce, ..filter(filter_text) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_not_acknowledged_comes_again_in_order_under_its_identifiers_4_4_0_1() {
    let cluster = TestCluster::formed(1).await;
    let mut worker = cluster.connect(0, "worker", 600).await;
    worker.session.subscribe(vec![exactly_once("jobs")]).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let mut sent = Vec::new();
    for number in 1..=6 {
        let packet = (number % 2 == 0).then(|| PacketId::new(number).unwrap());
        let qos = if packet.is_some() { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
        publisher.session.publish(Message { qos, ..message("jobs", &number.to_string()) }, packet).await;
        let first = delivery(&mut worker).await;
        assert!(!first.dup);
        sent.push((first.packet_id, first.message));
    }
    // What was started is completed, also without the subscription ([MQTT-3.10.4-3]).
    assert_eq!(worker.session.unsubscribe(vec![text("jobs")]).await, [ReasonCode::Success]);
    worker.session.end(BROKEN);
    let mut worker = cluster.connect(0, "worker", 600).await;
    for first in sent {
        let again = delivery(&mut worker).await;
        assert!(again.dup);
        assert_eq!((again.packet_id, again.message), first);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_only_released_again_once_its_pubrec_has_come_4_3_3_6() {
    let cluster = TestCluster::formed(1).await;
    let mut worker = cluster.connect(0, "worker", 600).await;
    worker.session.subscribe(vec![exactly_once("jobs")]).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let publish = |payload, packet| {
        let job = Message { qos: QoS::ExactlyOnce, ..message("jobs", payload) };
        publisher.session.publish(job, PacketId::new(packet))
    };
    publish("one", 1).await;
    let (_, packet) = receive(&mut worker).await;
    assert!(worker.session.received(packet).await);
    for _ in 0..2 {
        worker.session.end(BROKEN);
        worker = cluster.connect(0, "worker", 600).await;
        let event = tokio::time::timeout(Duration::from_secs(10), worker.events.recv()).await.unwrap();
        assert!(matches!(event, Some(Event::Release(released)) if released == packet), "{event:?}");
    }
    worker.session.acknowledge(packet);
    worker.session.end(BROKEN);
    let mut worker = cluster.connect(0, "worker", 600).await;
    publish("two", 2).await;
    assert_eq!(receive(&mut worker).await.0, "two");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_qos_2_publish_that_is_repeated_after_a_reconnect_arrives_once_4_3_3_10() {
    let cluster = TestCluster::formed(1).await;
    let mut subscribers = [cluster.connect(0, "durable", 600).await, cluster.connect(0, "transient", 0).await];
    for subscriber in &subscribers {
        subscriber.session.subscribe(vec![exactly_once("jobs")]).await;
    }
    let packet = PacketId::new(5);
    let job = |payload| Message { qos: QoS::ExactlyOnce, ..message("jobs", payload) };
    for _ in 0..3 {
        let publisher = cluster.connect(0, "publisher", 600).await;
        assert_eq!(publisher.session.publish(job("one"), packet).await, Published::Accepted);
        publisher.session.end(BROKEN);
    }
    let publisher = cluster.connect(0, "publisher", 600).await;
    assert!(publisher.session.release(packet.unwrap()).await);
    assert_eq!(publisher.session.publish(job("two"), packet).await, Published::Accepted);
    for subscriber in &mut subscribers {
        for payload in ["one", "two"] {
            assert_eq!(receive(subscriber).await.0, payload);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_qos_2_publish_reaches_a_durable_subscription_at_qos_0_once_4_3_3_10() {
    let cluster = one_shard::single_node().await;
    until("the versions are known", || cluster.node(0).is_format_level_current()).await;
    let mut display = cluster.connect(0, "display", 600).await;
    display.session.subscribe(vec![Subscription { qos: QoS::AtMostOnce, ..filter("jobs/+") }]).await;
    // The messages of this topic enter the log of the shard, and the others do not.
    let worker = cluster.connect(0, "worker", 600).await;
    worker.session.subscribe(vec![exactly_once("jobs/2")]).await;
    for packet in [1, 2, 1, 2, 3] {
        let publisher = cluster.connect(0, "publisher", 600).await;
        let job = Message { qos: QoS::ExactlyOnce, ..message(&format!("jobs/{packet}"), "") };
        assert_eq!(publisher.session.publish(job, PacketId::new(packet)).await, Published::Accepted);
        publisher.session.end(BROKEN);
    }
    for topic in ["jobs/1", "jobs/2", "jobs/3"] {
        assert_eq!(delivery(&mut display).await.message.topic.as_str(), topic);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_waits_for_its_client_has_less_expiry_left_and_none_at_its_end_3_3_2_6() {
    let cluster = TestCluster::formed(1).await;
    let worker = cluster.connect(0, "worker", 600).await;
    worker.session.subscribe(vec![filter("jobs")]).await;
    worker.session.end(BROKEN);
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (payload, expiry) in [("short", 1), ("long", 100)] {
        assert_eq!(publisher.session.publish(expiring(payload, expiry), None).await, Published::Accepted);
    }
    sleep(PAST_A_SECOND).await;
    let mut worker = cluster.connect(0, "worker", 600).await;
    expect_aged(&mut worker, "long").await;
}

/// Receives a message that was published with an expiry of 100 s, and has waited for at least a second.
async fn expect_aged(client: &mut Connected<impl Session>, payload: &str) {
    let arrived = delivery(client).await;
    let left = arrived.message.properties.message_expiry_interval;
    assert_eq!(arrived.message.payload, payload);
    assert!(left.is_some_and(|left| (60..=99).contains(&left)), "{left:?}");
    client.session.acknowledge(arrived.packet_id.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_behind_a_full_window_is_not_sent_just_after_its_expiry_3_3_2_5() {
    let cluster = one_shard::single_node().await;
    let mut worker = cluster.admit(0, ConnectRequest { receive_maximum: 1, ..request("worker", 600) }).await;
    subscribe(&worker.session, filter("jobs")).await;
    let publisher = cluster.admit(0, request("publisher", 0)).await;
    for job in [message("jobs", "first"), expiring("short", 1), expiring("long", 100)] {
        assert_eq!(publish(&publisher.session, job).await, Published::Accepted);
    }
    let (_, first) = receive(&mut worker).await;
    sleep(PAST_A_SECOND).await;
    worker.session.acknowledge(first);
    expect_aged(&mut worker, "long").await;
}

/// The publishes wait for a SUBSCRIBE of their client, and that for a node which it cannot reach.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_in_the_queue_of_its_publisher_counts_towards_the_expiry_of_a_message_3_3_2_5() {
    let starting = one_shard::cluster(|config| config.fence.lease = Duration::from_secs(30));
    let cluster = Box::pin(starting).await;
    let mut subscribers =
        [cluster.admit(0, request("durable", 600)).await, cluster.admit(0, request("transient", 0)).await];
    for subscriber in &subscribers {
        subscribe(&subscriber.session, filter("jobs")).await;
    }
    let publisher = cluster.admit(0, request("publisher", 0)).await;
    cluster.links().cut(0, 1);
    let _suback = publisher.session.subscribe(vec![filter("answers")]);
    let jobs = [expiring("short", 1), expiring("long", 100), Message { retain: true, ..expiring("retained", 100) }];
    let answers = join_all(jobs.map(|job| publisher.session.publish(job, None)));
    sleep(PAST_A_SECOND).await;
    cluster.links().heal();
    assert_eq!(within("PUBACKs", answers).await, [Published::Accepted; 3]);
    for subscriber in &mut subscribers {
        expect_aged(subscriber, "long").await;
        expect_aged(subscriber, "retained").await;
    }
    assert_eq!(cluster.counts.expired.load(Ordering::Relaxed), 1);
    let mut reader = cluster.admit(0, request("reader", 0)).await;
    subscribe(&reader.session, filter("jobs")).await;
    expect_aged(&mut reader, "retained").await;
}

/// The retained group counts the expiry from its commit on, so new subscribers get the last message. With one thread, all of them
/// are queued before the first is stored, and share its write.
#[tokio::test]
async fn retained_messages_whose_write_outlasts_their_expiry_also_reach_present_subscribers() {
    let starting = one_shard::cluster(|config| config.fence.lease = Duration::from_secs(30));
    let cluster = Box::pin(starting).await;
    cluster.lead(GroupId::RETAINED, 1).await;
    let mut client = cluster.admit(0, request("client", 0)).await;
    subscribe(&client.session, Subscription { retain_handling: 2, ..filter("jobs") }).await;
    cluster.links().cut(0, 1);
    for number in 0..100 {
        let state = Message { retain: true, qos: QoS::AtMostOnce, ..expiring(&number.to_string(), 2) };
        drop(client.session.publish(state, None));
    }
    sleep(2 * PAST_A_SECOND).await;
    cluster.links().heal();
    for number in 0..100 {
        assert_eq!(delivery(&mut client).await.message.payload, number.to_string());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_messages_make_room_in_the_queue_of_an_offline_session() {
    let mut cluster = TestCluster::configured(1, |config| {
        // With one shard the end of the worker is committed before the claim of the publisher.
        config.cluster.shards = 1;
        config.sessions.max_queued_messages = 3;
    })
    .await;
    cluster.form().await;
    cluster.all_serve().await;
    let worker = cluster.admitted(0, "worker").await;
    worker.session.subscribe(vec![filter("jobs")]).await;
    worker.session.end(BROKEN);
    let publisher = cluster.admitted(0, "publisher").await;
    for job in [message("jobs", "first"), expiring("short", 1), expiring("second", 600)] {
        assert_eq!(publisher.session.publish(job, None).await, Published::Accepted);
    }
    until("a message has expired", || cluster.counts.expired.load(Ordering::Relaxed) == 1).await;
    for (payload, expected) in [("third", Published::Accepted), ("fourth", Published::QuotaExceeded)] {
        assert_eq!(publisher.session.publish(message("jobs", payload), None).await, expected);
    }
    let mut worker = cluster.admitted(0, "worker").await;
    for payload in ["first", "second", "third"] {
        assert_eq!(receive(&mut worker).await.0, payload);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_has_lost_its_session_gets_no_pubcomp() {
    let cluster = TestCluster::formed(1).await;
    let (former, packet) = (cluster.connect(0, "publisher", 600).await, PacketId::new(7).unwrap());
    former.session.publish(Message { qos: QoS::ExactlyOnce, ..message("jobs", "1") }, Some(packet)).await;
    let present = cluster.connect(0, "publisher", 600).await;
    // The shard answers in the order of the calls.
    tokio::select! {
        biased;
        _ = former.session.release(packet) => panic!("PUBCOMP for a packet id that is still reserved"),
        is_known = present.session.release(packet) => assert!(is_known),
    }
}
