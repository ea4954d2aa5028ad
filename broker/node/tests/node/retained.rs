//! Retained messages for new subscriptions.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::{QoS, ReasonCode};
use covey_mqtt::session::{ConnectRequest, Ended, Event, Message, Published, Session, Sessions, Subscription};
use covey_types::GroupId;
use futures::future::join_all;

use crate::client::Client;
use crate::one_shard::{
    self, SHARD, during, keep_clients, publish, single_node_with, subscribe, take, term_of, undisturbed,
};
use crate::test_cluster::{TestCluster, delivery, filter, message, receive, request, until, within};

const BROKEN: Ended = Ended { drop_will: false, expiry: None };

/// More than a queue of a transient session holds, and more than a connection's channel.
const COUNT: usize = 3000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_gets_any_number_of_retained_messages() {
    let cluster = TestCluster::formed(3).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for numbers in (0..COUNT).collect::<Vec<_>>().chunks(200) {
        let retained = |number: &usize| Message { retain: true, ..message(&format!("state/{number}"), "on") };
        join_all(numbers.iter().map(|number| publisher.session.publish(retained(number), None))).await;
    }
    for (kind, expiry) in [("transient", 0), ("durable", 600)] {
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce] {
            let mut subscriber = cluster.connect(1, &format!("{kind}-{}", u8::from(qos)), expiry).await;
            subscriber.session.subscribe(vec![Subscription { qos, ..filter("state/#") }]).await;
            let mut topics = BTreeSet::new();
            while topics.len() < COUNT {
                let event = tokio::time::timeout(Duration::from_secs(10), subscriber.events.recv()).await;
                let event = event.unwrap_or_else(|_| panic!("{kind}, {qos:?}: {} of {COUNT} came", topics.len()));
                let Some(Event::Deliver(delivery)) = event else { panic!("{kind}, {qos:?}: {event:?}") };
                assert!(delivery.message.retain && delivery.message.qos == qos);
                assert!(topics.insert(delivery.message.topic.to_string()), "it came twice");
                // The client does it at QoS 1, its connection at QoS 0.
                subscriber.session.acknowledge(delivery.packet_id.unwrap());
            }
            assert!(subscriber.events.try_recv().is_none());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_durable_session_gets_more_retained_messages_than_its_queue_holds() {
    let mut cluster = TestCluster::configured(1, |config| config.sessions.max_queued_messages = 100).await;
    cluster.form().await;
    cluster.all_serve().await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let topic = |number: usize| format!("state/{}/{number}", number % 20);
    let retained = |number| Message { retain: true, ..message(&topic(number), "on") };
    join_all((0..400).map(|number| publisher.session.publish(retained(number), None))).await;
    let mut subscriber = cluster.connect(0, "subscriber", 600).await;
    let filters = (0..20).map(|part| filter(&format!("state/{part}/+")));
    subscriber.session.subscribe(filters.chain([filter("live")]).collect()).await;
    let mut next = delivery(&mut subscriber).await;
    assert_eq!(publisher.session.publish(message("live", "now"), None).await, Published::Accepted, "there is room");
    let mut topics = BTreeSet::new();
    loop {
        assert!(topics.insert(next.message.topic.to_string()), "it came twice");
        subscriber.session.acknowledge(next.packet_id.unwrap());
        if topics.len() == 401 {
            return;
        }
        next = delivery(&mut subscriber).await;
    }
}

/// The queue takes 50 of them at a time. A new leader continues from the same state as a new connection does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_connection_gets_the_rest_of_the_retained_messages_and_none_again() {
    let mut cluster = TestCluster::configured(1, |config| config.sessions.max_queued_messages = 100).await;
    cluster.form().await;
    cluster.all_serve().await;
    until("the format level is known", || cluster.node(0).is_format_level_current()).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let retained = |number| Message { retain: true, ..message(&format!("state/{number}"), &format!("{number}")) };
    join_all((0..200).map(|number| publisher.session.publish(retained(number), None))).await;
    let mut first = cluster.connect(0, "subscriber", 600).await;
    first.session.subscribe(vec![filter("state/#")]).await;
    delivery(&mut first).await;
    let (mut second, mut payloads) = (cluster.connect(0, "subscriber", 600).await, BTreeSet::new());
    while payloads.len() < 200 {
        let (payload, packet) = receive(&mut second).await;
        assert!(payloads.insert(payload), "one came twice, after {} others", payloads.len());
        second.session.acknowledge(packet);
    }
}

/// After the resume, the reading for the last filter waits behind the others until the UNSUBSCRIBE has come.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsubscribe_repeats_no_retained_message_of_another_filter() {
    let mut cluster = TestCluster::configured(1, |config| config.sessions.max_queued_messages = 100).await;
    cluster.form().await;
    until("the format level is known", || cluster.node(0).is_format_level_current()).await;
    let publisher = cluster.admit(0, request("publisher", 0)).await;
    let topics = |prefix| (0..300).map(move |number| format!("{prefix}/{number}"));
    let retain = |topic: String| publisher.session.publish(Message { retain: true, ..message(&topic, &topic) }, None);
    join_all(topics("a").chain(topics("z")).map(retain)).await;
    let mut first = cluster.connect(0, "subscriber", 600).await;
    first.session.subscribe(vec![filter("z/#")]).await;
    delivery(&mut first).await;
    first.session.subscribe(topics("a").map(|topic| filter(&topic)).collect()).await;
    let (mut second, mut payloads) = (cluster.connect(0, "subscriber", 600).await, BTreeSet::new());
    second.session.unsubscribe(vec![filter("other").filter]).await;
    while payloads.len() < 600 {
        let (payload, packet) = receive(&mut second).await;
        assert!(payloads.insert(payload), "one came twice, after {} others", payloads.len());
        second.session.acknowledge(packet);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_wait_for_a_client_only_until_many_live_ones_are_noted() {
    let mut cluster = TestCluster::configured(1, |config| config.sessions.max_queued_messages = 4).await;
    cluster.form().await;
    cluster.all_serve().await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let retain =
        |topic: String, payload| publisher.session.publish(Message { retain: true, ..message(&topic, payload) }, None);
    join_all((0..10).map(|number| retain(format!("state/{number}"), "on"))).await;
    let mut subscriber = cluster.connect(0, "subscriber", 600).await;
    subscriber.session.subscribe(vec![filter("state/#")]).await;
    delivery(&mut subscriber).await;
    join_all((0..1100).map(|number| retain(format!("state/gone/{number}"), ""))).await;
    // Of the ten retained and 1,100 live messages the queue has taken four.
    until("the reading has ended", || cluster.counts.missed.load(Ordering::Relaxed) == 1106).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_of_many_subscribes_at_once_gets_its_copy_3_8_4_4() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    publisher.session.publish(Message { retain: true, ..message("state", "on") }, None).await;
    for (kind, expiry) in [("durable", 600), ("transient", 0)] {
        let mut subscriber = cluster.connect(0, kind, expiry).await;
        join_all((0..50).map(|_| subscriber.session.subscribe(vec![filter("state")]))).await;
        for _ in 0..50 {
            let (payload, packet) = receive(&mut subscriber).await;
            assert_eq!(payload, "on");
            subscriber.session.acknowledge(packet);
        }
        publisher.session.publish(message("state", "live"), None).await;
        assert_eq!(receive(&mut subscriber).await.0, "live", "{kind}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_expires_without_further_writes() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (topic, expiry) in [("state/short", 1), ("state/long", 100)] {
        let mut retained = Message { retain: true, ..message(topic, topic) };
        retained.properties.message_expiry_interval = Some(expiry);
        assert_eq!(publisher.session.publish(retained, None).await, Published::NoMatchingSubscribers);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut subscriber = cluster.connect(0, "subscriber", 0).await;
    subscriber.session.subscribe(vec![filter("state/+")]).await;
    let event = tokio::time::timeout(Duration::from_secs(5), subscriber.events.recv()).await.unwrap();
    let Some(Event::Deliver(delivery)) = event else { panic!("{event:?}") };
    assert_eq!(delivery.message.topic.as_str(), "state/long");
    let left = delivery.message.properties.message_expiry_interval;
    assert!(left.is_some_and(|left| (90..=99).contains(&left)), "{left:?}");
    let more = tokio::time::timeout(Duration::from_millis(300), subscriber.events.recv()).await;
    assert!(more.is_err(), "{more:?}");
}

/// The leader commits the time of the group every 30 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_does_not_give_a_retained_message_its_whole_expiry_again() {
    let mut cluster = TestCluster::formed(1).await;
    let mut retained = Message { retain: true, ..message("state", "on") };
    retained.properties.message_expiry_interval = Some(1000);
    cluster.connect(0, "publisher", 0).await.session.publish(retained, None).await;
    tokio::time::sleep(Duration::from_secs(32)).await;
    cluster.stop(0).await;
    cluster.start(0).await;
    let mut subscriber = cluster.admit(0, request("subscriber", 0)).await;
    subscriber.session.subscribe(vec![filter("state")]).await;
    let left = delivery(&mut subscriber).await.message.properties.message_expiry_interval;
    assert!(left.is_some_and(|left| left < 990), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_are_sent_as_the_subscription_asks_for_them_3_3_1_9() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    publisher.session.publish(Message { retain: true, ..message("state", "on") }, None).await;
    for (kind, expiry) in [("durable", 600), ("transient", 0)] {
        // Retain Handling, and whether the first and the second SUBSCRIBE get the message.
        for (retain_handling, expected) in [(0, [true, true]), (1, [true, false]), (2, [false, false])] {
            let mut subscriber = cluster.connect(0, &format!("{kind}-{retain_handling}"), expiry).await;
            for is_sent in expected {
                subscriber.session.subscribe(vec![Subscription { retain_handling, ..filter("state") }]).await;
                if is_sent {
                    let retained = delivery(&mut subscriber).await;
                    assert!(retained.message.retain);
                    subscriber.session.acknowledge(retained.packet_id.unwrap());
                }
                let more = tokio::time::timeout(Duration::from_millis(300), subscriber.events.recv()).await;
                assert!(more.is_err(), "{kind}, {retain_handling}: {more:?}");
            }
        }
    }
}

/// Returns what a new subscriber gets for `state/a`. The message of `state/b` comes behind it.
async fn retained(cluster: &TestCluster) -> Vec<String> {
    let mut subscriber = cluster.connect(0, "subscriber", 0).await;
    subscriber.session.subscribe(vec![filter("state/+")]).await;
    let mut found = Vec::new();
    loop {
        let (payload, _) = receive(&mut subscriber).await;
        if payload == "last" {
            subscriber.session.end(BROKEN);
            return found;
        }
        found.push(payload);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_retained_message_replaces_or_deletes_the_retained_one_3_3_1_8() {
    let cluster = TestCluster::formed(1).await;
    let first = cluster.connect(0, "first", 0).await;
    first.session.publish(Message { retain: true, ..message("state/b", "last") }, None).await;
    let steps = [
        ("one", QoS::AtLeastOnce, true, "one"),
        ("live", QoS::AtLeastOnce, false, "one"),
        ("", QoS::AtLeastOnce, false, "one"),
        ("two", QoS::AtMostOnce, true, "two"),
    ];
    for (payload, qos, retain, expected) in steps {
        first.session.publish(Message { qos, retain, ..message("state/a", payload) }, None).await;
        assert_eq!(retained(&cluster).await, [expected], "{payload:?}");
    }
    // It does not end with the session of its publisher ([MQTT-3.1.2-7] of 3.1.1).
    first.session.end(BROKEN);
    let mut second = cluster.connect(0, "second", 0).await;
    second.session.subscribe(vec![Subscription { retain_handling: 2, ..filter("state/a") }]).await;
    assert_eq!(retained(&cluster).await, ["two"]);
    second.session.publish(Message { retain: true, ..message("state/a", "") }, None).await;
    assert!(retained(&cluster).await.is_empty());
    let empty = delivery(&mut second).await.message;
    assert!(empty.payload.is_empty() && !empty.retain, "subscribers get it like any other message");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_is_retained_only_if_it_asks_for_it_3_1_2_14() {
    let cluster = TestCluster::formed(1).await;
    let mut watcher = cluster.connect(0, "watcher", 0).await;
    watcher.session.subscribe(vec![filter("gone/+")]).await;
    for retain in [false, true] {
        let will = Message { retain, ..message(&format!("gone/{retain}"), "x") };
        let device = cluster.sessions(0).connect(ConnectRequest { will: Some(will), ..request("device", 0) }).await;
        device.unwrap().session.end(BROKEN);
        receive(&mut watcher).await;
    }
    let mut late = cluster.connect(0, "late", 0).await;
    late.session.subscribe(vec![filter("gone/+")]).await;
    let retained = delivery(&mut late).await.message;
    assert!(retained.retain);
    assert_eq!(retained.topic, "gone/true");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_qos_2_publish_does_not_replace_a_newer_retained_message() {
    let cluster = TestCluster::formed(3).await;
    until("the versions are known", || (0..3).all(|ordinal| cluster.node(ordinal).is_format_level_current())).await;
    let state = |payload| Message { retain: true, ..message("state", payload) };
    let (mut first, mut second) = (Client::new("first", &[0]), Client::new("second", &[1]));
    first.publish(&cluster, state("older"), 1).await;
    second.publish(&cluster, state("newer"), 1).await;
    first.move_to(&[2]);
    first.publish(&cluster, state("older"), 1).await;
    let mut subscriber = cluster.admitted(0, "subscriber").await;
    subscriber.session.subscribe(vec![filter("state")]).await;
    assert_eq!(receive(&mut subscriber).await.0, "newer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_share_does_not_end_the_retained_messages_of_a_plain_subscription_to_its_filter() {
    let cluster = single_node_with(|config| {
        config.mqtt.max_buffered_bytes = 1 << 20;
        config.sessions.max_queued_messages = 10;
    })
    .await;
    let mut client = cluster.admitted(0, "client").await;
    let retained = |number: usize| Message { retain: true, ..message(&format!("state/{number:02}"), "on") };
    join_all((0..50).map(|number| publish(&client.session, retained(number)))).await;
    // Its queue is full after five messages, so the reading lasts until the client takes them.
    subscribe(&client.session, filter("state/#")).await;
    let shares = (0..900).map(|number| filter(&format!("$share/{number}/state/#"))).collect();
    let codes = within("SUBACK", client.session.subscribe(shares)).await;
    assert!(codes.contains(&ReasonCode::QuotaExceeded) && codes.contains(&ReasonCode::GrantedQos1));
    for _ in 0..50 {
        take(&mut client).await;
    }
}

/// Node 2 leads the shard and commits with node 1. It does not reach the leader of meta on node 0, so its route stays at QoS 0.
async fn raise_qos_behind_a_subscribe(cluster: &mut TestCluster) -> Option<()> {
    let terms = [term_of(cluster, GroupId::META, 0).await, term_of(cluster, GroupId::RETAINED, 1).await];
    let at_qos_0 = Subscription { qos: QoS::AtMostOnce, retain_handling: 2, ..filter("state/#") };
    let (writer, mut other) = (cluster.admitted(0, "writer").await, cluster.admitted(2, "other").await);
    let mut client = cluster.admitted(2, "client").await;
    publish(&writer.session, Message { retain: true, ..message("clock", "tick") }).await;
    within("SUBACK", other.session.subscribe(vec![at_qos_0, filter("clock")])).await;
    take(&mut other).await;

    cluster.links().cut(2, 0);
    cluster.links().delay(2, 1, Duration::from_millis(200));
    let last = || cluster.node(2).group_status(SHARD).last;
    let first =
        tokio::spawn(client.session.subscribe(vec![Subscription { qos: QoS::AtMostOnce, ..filter("state/#") }]));
    // The second SUBSCRIBE is queued before the first one is applied, and has an entry of its own.
    tokio::time::sleep(Duration::from_millis(150)).await;
    let is_set_up = last() > cluster.node(2).group_status(SHARD).applied && !first.is_finished();
    let second = tokio::spawn(client.session.subscribe(vec![filter("state/#")]));
    tokio::time::timeout(Duration::from_secs(2), first).await.ok().filter(|_| is_set_up)?.unwrap();
    cluster.links().delay(2, 1, Duration::ZERO);
    let writing = async {
        // A reading that has begun for the client ends before these three do.
        for _ in 0..3 {
            subscribe(&other.session, filter("clock")).await;
            take(&mut other).await;
        }
        publish(&writer.session, Message { retain: true, ..message("state/late", "late") }).await;
    };
    during(cluster, &terms, Box::pin(writing)).await.filter(|()| !second.is_finished())?;

    cluster.links().heal();
    assert_eq!(within("SUBACK", second).await.unwrap(), [ReasonCode::GrantedQos1]);
    let copy = delivery(&mut client).await;
    assert_eq!((copy.message.topic.as_str(), copy.message.retain), ("state/late", true));
    Some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscribe_that_raises_the_qos_gets_the_retained_messages_that_were_stored_before_its_suback() {
    undisturbed(keep_clients, raise_qos_behind_a_subscribe).await;
}

/// A ReadIndex round takes at least 100 ms here, so one for each filter would take 40 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_filters_of_a_transient_subscribe_share_one_read_index_and_a_later_subscribe_has_its_own() {
    let cluster = one_shard::cluster(keep_clients).await;
    let (writer, mut client) = (cluster.admitted(0, "writer").await, cluster.admit(1, request("client", 0)).await);
    let retained = |topic| Message { retain: true, ..message(topic, topic) };
    for topic in ["0", "399"] {
        publish(&writer.session, retained(topic)).await;
    }
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        cluster.links().delay(one, other, Duration::from_millis(50));
    }
    let began = tokio::time::Instant::now();
    within("SUBACK", client.session.subscribe((0..400).map(|number| filter(&number.to_string())).collect())).await;
    assert_eq!([take(&mut client).await, take(&mut client).await], ["0", "399"]);
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());

    // The client takes nothing, so the first request lasts while the second one is queued.
    let mut slow = cluster.admit(1, ConnectRequest { receive_maximum: 1, ..request("slow", 0) }).await;
    subscribe(&slow.session, filter("+")).await;
    let (_, first) = receive(&mut slow).await;
    publish(&writer.session, retained("later/on")).await;
    subscribe(&slow.session, filter("later/on")).await;
    slow.session.acknowledge(first);
    assert_eq!([take(&mut slow).await, take(&mut slow).await], ["399", "later/on"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_durable_subscribe_without_retained_messages_takes_one_entry_of_its_shard() {
    let cluster = one_shard::single_node().await;
    let client = cluster.admitted(0, "client").await;
    let entries = || cluster.node(0).group_status(SHARD).last;
    let (before, began) = (entries(), tokio::time::Instant::now());
    for number in 0..50 {
        subscribe(&client.session, filter(&number.to_string())).await;
        // The reading of the filter ends meanwhile.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The leader commits what it has deferred once a second.
    assert!(entries() - before <= 50 + 3 + began.elapsed().as_secs(), "{}", entries() - before);
}
