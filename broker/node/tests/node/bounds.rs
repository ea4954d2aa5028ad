//! Bounds of a node as a whole: its memory, the windows of its receivers, and the sessions of a user.

use std::sync::atomic::Ordering;

use covey_codec::{QoS, ReasonCode};
use covey_mqtt::session::{Close, ConnectRequest, Ended, Event, Message, Published, Session, Sessions, Subscription};
use covey_node::DurableTotals;
use covey_types::{GroupId, ShardId};
use futures::FutureExt as _;

use crate::one_shard::{single_node, single_node_with};
use crate::shard_links::shard_of;
use crate::test_cluster::{TestCluster, filter, message, receive, request, until, within};

pub(crate) const ENDED: Ended = Ended { drop_will: true, expiry: None };
/// Messages of [`large`] that fill a window of 8 MiB.
const WINDOW: usize = 32;

fn large(topic: &str, qos: QoS) -> Message {
    Message { qos, ..message(topic, &"x".repeat(256 << 10)) }
}

/// Sends about this many bytes to the topic `down`, in messages that are small enough to fill a whole window.
fn send_small(session: &impl Session, bytes: usize) {
    (0..bytes / 3300).for_each(|_| drop(session.publish(message("down", &"x".repeat(3020)), None)));
}

/// Returns client ids of a shard.
pub(crate) fn clients_of(shard: u16, name: &str) -> impl Iterator<Item = String> {
    let ids = (0..).map(move |number| format!("{name}-{number}"));
    ids.filter(move |id| shard_of(id) == GroupId::shard(ShardId::new(shard)))
}

/// Returns two of the three voters of shard 0, a shard that keeps its majority without them, and another node.
fn majority_of_first_shard(cluster: &TestCluster) -> (Vec<usize>, u16, usize) {
    let voters = |shard| {
        let group = GroupId::shard(ShardId::new(shard));
        let leader = (0..5).find(|ordinal| cluster.node(*ordinal).leads(group)).unwrap();
        let voters = cluster.node(leader).group_status(group).voters;
        voters.values().map(|member| member.ordinal.get() as usize).collect::<Vec<_>>()
    };
    let majority = voters(0)[..2].to_vec();
    let sound = (1..8).find(|shard| !majority.iter().all(|ordinal| voters(*shard).contains(ordinal))).unwrap();
    let other = (0..5).find(|ordinal| !majority.contains(ordinal)).unwrap();
    (majority, sound, other)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_a_majority_holds_one_window_of_joins_however_often_members_connect() {
    let mut cluster = TestCluster::formed(5).await;
    let (stopped, sound, here) = majority_of_first_shard(&cluster);
    for ordinal in &stopped {
        cluster.stop(*ordinal).await;
    }
    let texts = (0..).map(|number| format!("$share/{}{number}/t", "g".repeat(60_000)));
    let mut shares =
        texts.filter(|share| shard_of(share) == GroupId::shard(ShardId::new(0))).map(|share| filter(&share));
    for client in clients_of(sound, "member").take(12) {
        let connected = cluster.admitted(here, &client).await;
        drop(connected.session.subscribe(shares.by_ref().take(16).collect()));
        connected.session.end(ENDED);
    }
    until("the requests are given up", || cluster.node(here).buffered_bytes() == 0).await;

    cluster.start(u32::try_from(stopped[0]).unwrap()).await;
    let last = cluster.admitted(here, &clients_of(sound, "last").next().unwrap()).await;
    within("the shard is back", last.session.subscribe(shares.take(1).collect())).await;
    assert_eq!(last.session.publish(message("t", "a"), None).await, Published::Accepted);
    // Each share has the message.
    let running = (0..5).filter(|ordinal| *ordinal != stopped[1]);
    let joined: usize = running
        .map(|ordinal| DurableTotals::default().steps(cluster.node(ordinal)).last().unwrap_or_default().queued)
        .sum();
    assert_eq!(joined, (8 << 20) / 60_256 + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_a_majority_holds_one_window_however_often_publishers_connect_and_stops_no_other() {
    let mut cluster = TestCluster::formed(5).await;
    let (stopped, sound, here) = majority_of_first_shard(&cluster);
    let mut workers = Vec::new();
    for (shard, topic) in [(0, "down"), (sound, "up")] {
        let worker = cluster.admitted(here, &clients_of(shard, "worker").next().unwrap()).await;
        worker.session.subscribe(vec![filter(topic)]).await;
        workers.push(worker);
    }
    for ordinal in &stopped {
        cluster.stop(*ordinal).await;
    }
    let publisher = clients_of(sound, "publisher").next().unwrap();
    for _ in 0..2 * WINDOW {
        let connected = cluster.admitted(here, &publisher).await;
        assert!(connected.session.publish(large("down", QoS::AtLeastOnce), None).now_or_never().is_none());
        connected.session.end(ENDED);
    }
    let publisher = cluster.admitted(here, &publisher).await;
    let published = within("the other shard takes a message", publisher.session.publish(message("up", "a"), None));
    assert_eq!(published.await, Published::Accepted);

    let last = publisher.session.publish(message("down", "last"), None);
    cluster.start(u32::try_from(stopped[0]).unwrap()).await;
    assert_eq!(within("the shard is back", last).await, Published::Accepted);
    let mut before = 0;
    while let (payload, packet) = receive(&mut workers[0]).await
        && payload != "last"
    {
        workers[0].session.acknowledge(packet);
        before += 1;
    }
    assert_eq!(before, WINDOW);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_whose_connection_ends_at_a_full_window_is_stored_only_if_it_is_routed() {
    let mut cluster = TestCluster::formed(5).await;
    let (stopped, sound, here) = majority_of_first_shard(&cluster);
    let worker = cluster.admitted(here, &clients_of(0, "worker").next().unwrap()).await;
    worker.session.subscribe(vec![filter("down")]).await;
    let mut ids = clients_of(sound, "client");
    let mut connect = async || cluster.admit(here, request(&ids.next().unwrap(), 0)).await;
    let (mut watcher, early, late) = (connect().await, connect().await, connect().await);
    watcher.session.subscribe(vec![filter("state")]).await;
    for ordinal in &stopped {
        cluster.stop(*ordinal).await;
    }
    let retained = |topic| Message { retain: true, ..message(topic, "on") };
    let stored = || cluster.node(here).retained_size().0;

    send_small(&early.session, (8 << 20) - 80_000);
    // These wait behind the SUBSCRIBE, so the retained message is stored before they have filled the window.
    let unanswered = early.session.subscribe(vec![filter("unused")]);
    send_small(&early.session, 190_000);
    drop((early.session.publish(retained("state"), None), unanswered));
    until("it is stored", || stored() == 1).await;
    drop(late.session.publish(retained("down"), None));
    for connected in [early, late] {
        connected.session.end(ENDED);
    }
    assert_eq!(receive(&mut watcher).await.0, "on");
    within("a later commit", watcher.session.publish(retained("later"), None)).await;
    until("that is applied", || stored() > 1).await;
    assert_eq!(stored(), 2, "the window was full when the other one came");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_does_not_wait_for_a_window_that_publishers_have_filled() {
    let mut cluster = TestCluster::formed(5).await;
    let (stopped, sound, here) = majority_of_first_shard(&cluster);
    let mut workers = Vec::new();
    for shard in [0, sound] {
        let worker = cluster.admitted(here, &clients_of(shard, "worker").next().unwrap()).await;
        let topics = if shard == 0 { &["state", "down"][..] } else { &["state"] };
        worker.session.subscribe(topics.iter().map(|topic| filter(topic)).collect()).await;
        workers.push(worker);
    }
    for ordinal in &stopped {
        cluster.stop(*ordinal).await;
    }
    // Any of these nodes may lead the shard of the device.
    for (ordinal, id) in (0..5).filter(|ordinal| !stopped.contains(ordinal)).zip(clients_of(sound, "publisher")) {
        let publisher = cluster.admitted(ordinal, &id).await;
        send_small(&publisher.session, 9 << 20);
    }
    let id = clients_of(sound, "device").next().unwrap();
    let device = || ConnectRequest { will: Some(message("state", "offline")), ..request(&id, 600) };
    cluster.admit(here, device()).await.session.end(Ended { drop_will: false, expiry: None });
    assert_eq!(receive(&mut workers[1]).await.0, "offline");
    cluster.admit(here, device()).await;
}

/// On one thread, no leader and no stream takes anything while the publisher runs.
#[tokio::test]
async fn qos_0_messages_beyond_the_window_of_a_shard_or_a_node_are_dropped_and_counted() {
    let cluster = TestCluster::formed(3).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (topic, expiry) in [("durable", 600), ("transient", 0)] {
        let subscriber = cluster.connect(1, topic, expiry).await;
        subscriber.session.subscribe(vec![filter(topic)]).await;
        for _ in 0..100 {
            publisher.session.publish(large(topic, QoS::AtMostOnce), None).now_or_never();
        }
        assert_eq!(cluster.counts.unrouted.swap(0, Ordering::Relaxed), 100 - WINDOW as u64, "{topic}");
        subscriber.session.end(ENDED);
        within("the window is empty", publisher.session.publish(message(topic, "behind them"), None)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_read_nothing_make_a_node_hold_no_more_than_twice_its_budget() {
    let mut cluster = TestCluster::configured(1, |config| config.mqtt.max_buffered_bytes = 1 << 20).await;
    cluster.form().await;
    cluster.all_serve().await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for expiry in [0, 600] {
        let mut subscribers = Vec::new();
        for number in 0..20 {
            let topic = format!("{expiry}/{number}");
            let subscriber = cluster.connect(0, &topic, expiry).await;
            subscriber.session.subscribe(vec![filter(&topic)]).await;
            // Equal payloads would be held once.
            publisher
                .session
                .publish(Message { payload: vec![number; 256 << 10].into(), ..message(&topic, "") }, None)
                .await;
            until("the subscriber has an event", || subscriber.events.waiting() > 0).await;
            subscribers.push(subscriber);
        }
        let held = cluster.node(0).buffered_bytes();
        assert!((1 << 20..=9 << 18).contains(&held), "{held} bytes");
        let last = subscribers.last_mut().unwrap().events.recv().await;
        assert!(matches!(last, Some(Event::Close(Close::MemoryLimit))), "{last:?}");
        for subscriber in subscribers {
            subscriber.session.end(ENDED);
        }
        until("the memory is released", || cluster.node(0).buffered_bytes() == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_message_is_held_once_for_all_clients_that_wait_for_it() {
    let cluster = single_node_with(|config| config.mqtt.max_buffered_bytes = 1 << 20).await;
    let publisher = cluster.admitted(0, "publisher").await;
    let retained = Message { retain: true, ..large("a", QoS::AtLeastOnce) };
    for (expiry, sent) in [(600, large("b", QoS::AtLeastOnce)), (600, large("c", QoS::AtMostOnce)), (0, retained)] {
        if sent.retain {
            publisher.session.publish(sent.clone(), None).await;
        }
        let mut fleet = Vec::new();
        for number in 0..20 {
            let device = cluster.admit(0, request(&format!("{}-{number}", sent.topic), expiry)).await;
            device.session.subscribe(vec![filter(&sent.topic)]).await;
            fleet.push(device);
        }
        if !sent.retain {
            publisher.session.publish(sent.clone(), None).await;
        }
        until("each device has an event", || fleet.iter().all(|device| device.events.waiting() > 0)).await;
        for device in &mut fleet {
            let event = device.events.try_recv();
            assert!(matches!(event, Some(Event::Deliver(delivery)) if *delivery.message == sent), "{}", sent.topic);
        }
        until("the memory is released", || cluster.node(0).buffered_bytes() == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_beyond_its_part_of_the_budget_ends_a_transient_session_and_is_released_at_once() {
    let cluster = single_node_with(|config| config.mqtt.max_buffered_bytes = 64 << 20).await;
    let slow = cluster.admit(0, request("slow", 0)).await;
    slow.session.subscribe(vec![filter("jobs")]).await;
    for count in 1..=60 {
        slow.session.publish(large("jobs", QoS::AtLeastOnce), None).await;
        assert_eq!(slow.events.is_closed(), count >= 32, "after {count} messages");
        assert!(count < 32 || cluster.node(0).buffered_bytes() < 2 << 20, "after {count} messages");
    }
}

/// With one thread, nothing is routed before the end.
#[tokio::test]
async fn publishes_that_wait_behind_a_retained_write_are_charged_when_their_connection_has_ended() {
    let cluster = single_node().await;
    let publisher = cluster.admitted(0, "publisher").await;
    drop(publisher.session.publish(Message { retain: true, ..message("state", "x") }, None));
    (0..4).for_each(|_| drop(publisher.session.publish(large("jobs", QoS::AtLeastOnce), None)));
    publisher.session.end(ENDED);
    assert!(cluster.node(0).buffered_bytes() > 1 << 20, "{}", cluster.node(0).buffered_bytes());
    until("they are routed", || cluster.node(0).buffered_bytes() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_topics_of_retained_messages_that_wait_for_a_transient_client_are_charged() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for topic in ["a".into(), "b".into(), "c".repeat(60_000)] {
        let retained = Message { retain: true, ..message(&topic, "x") };
        assert_eq!(publisher.session.publish(retained, None).await, Published::NoMatchingSubscribers);
    }
    let request = ConnectRequest { receive_maximum: 1, ..request("slow", 0) };
    let subscriber = cluster.sessions(0).connect(request).await.unwrap();
    subscriber.session.subscribe(vec![filter("#")]).await;
    until("the long topic is charged", || cluster.node(0).buffered_bytes() > 50_000).await;
    subscriber.session.end(ENDED);
    drop(subscriber.events);
    until("the memory is released", || cluster.node(0).buffered_bytes() == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_topic_is_not_copied_for_each_session_that_awaits_retained_messages() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let retain =
        async |topic: &str| publisher.session.publish(Message { retain: true, ..message(topic, "x") }, None).await;
    for topic in ["a", "b"] {
        retain(topic).await;
    }
    let mut subscribers = Vec::new();
    for number in 0..100 {
        let request = ConnectRequest { receive_maximum: 1, ..request(&format!("slow-{number}"), 0) };
        let subscriber = cluster.sessions(0).connect(request).await.unwrap();
        subscriber.session.subscribe(vec![filter("#")]).await;
        subscribers.push(subscriber);
    }
    assert_eq!(retain(&"c".repeat(60_000)).await, Published::Accepted);
    assert!(cluster.node(0).buffered_bytes() < 1 << 20, "{}", cluster.node(0).buffered_bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_durable_session_is_refused_above_the_quota_of_its_user_and_on_a_nearly_full_volume() {
    let mut cluster = TestCluster::configured(1, |config| config.sessions.max_per_user = 16).await;
    cluster.form().await;
    let ids: Vec<String> = clients_of(3, "device").take(4).collect();
    let connect = async |cluster: &TestCluster, request| {
        cluster.all_serve().await;
        until("the format level is known", || cluster.node(0).is_format_level_current()).await;
        cluster.sessions(0).connect(request).await.map(drop)
    };
    for (id, expected) in ids.iter().zip([Ok(()), Ok(()), Err(ReasonCode::QuotaExceeded)]) {
        assert_eq!(connect(&cluster, request(id, 600)).await, expected);
    }
    cluster.stop(0).await;
    cluster.start(0).await;
    assert_eq!(connect(&cluster, request(&ids[2], 600)).await, Err(ReasonCode::QuotaExceeded));
    assert_eq!(connect(&cluster, request(&ids[2], 0)).await, Ok(()), "a transient session does not count");
    assert_eq!(connect(&cluster, request(&ids[0], 600)).await, Ok(()), "a session is resumed");
    assert_eq!(connect(&cluster, ConnectRequest { principal: "other".into(), ..request(&ids[3], 600) }).await, Ok(()));

    assert_eq!(connect(&cluster, ConnectRequest { clean_start: true, ..request(&ids[0], 0) }).await, Ok(()));
    cluster.node(0).set_shortfall(1);
    assert_eq!(connect(&cluster, request(&ids[2], 600)).await, Err(ReasonCode::QuotaExceeded));
    cluster.node(0).set_shortfall(0);
    assert_eq!(connect(&cluster, request(&ids[2], 600)).await, Ok(()), "a removed session makes room");
}

/// Routes, retained messages and subscriptions have their topic in the key of a row, and the state store limits keys to 65,535 bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_topic_is_a_filter_and_a_retained_topic_also_after_a_restart_4_7_3_3() {
    let mut cluster = TestCluster::formed(1).await;
    let topics = ['a', 'b'].map(|last| format!("{}{last}", "x".repeat(usize::from(u16::MAX) - 1)));
    let worker = cluster.connect(0, "worker", 600).await;
    within("SUBACK", worker.session.subscribe(vec![filter(&topics[0])])).await;
    worker.session.end(ENDED);
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (topic, payload) in topics.iter().zip(["queued", "retained"]) {
        within("PUBACK", publisher.session.publish(Message { retain: true, ..message(topic, payload) }, None)).await;
    }
    drop((worker, publisher));
    cluster.stop(0).await;
    cluster.start(0).await;
    cluster.all_serve().await;
    assert_eq!(receive(&mut cluster.connect(0, "worker", 600).await).await.0, "queued");
    let mut reader = cluster.connect(0, "reader", 0).await;
    reader.session.subscribe(vec![filter(&topics[1])]).await;
    assert_eq!(receive(&mut reader).await.0, "retained");
}

/// A message between nodes has at most 20 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_starts_learns_more_transient_filters_than_one_message_holds() {
    let mut cluster = TestCluster::configured(3, |config| config.mqtt.max_buffered_bytes = 1 << 30).await;
    cluster.form().await;
    cluster.all_serve().await;
    let topic = |client: usize, number: usize| format!("{client}/{number}/{}", "x".repeat(65_000));
    let mut subscribers = Vec::new();
    for client in 0..21 {
        let subscriber = cluster.connect(0, &client.to_string(), 0).await;
        let filters = (0..16).map(|number| Subscription { retain_handling: 2, ..filter(&topic(client, number)) });
        assert_eq!(subscriber.session.subscribe(filters.collect()).await, [ReasonCode::GrantedQos1; 16]);
        subscribers.push(subscriber);
    }
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.all_serve().await;
    let publisher = cluster.admitted(1, "publisher").await;
    for (client, subscriber) in subscribers.iter_mut().enumerate() {
        assert_eq!(publisher.session.publish(message(&topic(client, 7), "1"), None).await, Published::Accepted);
        assert_eq!(receive(subscriber).await.0, "1");
    }
}

/// The node splits such requests into several operations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_with_thousands_of_filters_gets_their_codes_in_order() {
    let mut cluster = TestCluster::configured(3, |config| config.sessions.max_subscriptions = 2400).await;
    cluster.form().await;
    cluster.all_serve().await;
    let (mut worker, publisher) = (cluster.admitted(0, "worker").await, cluster.admitted(1, "publisher").await);
    let retained = Message { retain: true, ..message("device/2399", "retained") };
    assert_eq!(within("a PUBACK", publisher.session.publish(retained, None)).await, Published::NoMatchingSubscribers);

    let wanted = |number: usize| filter(&format!("device/{number}"));
    let codes = within("a SUBACK", worker.session.subscribe((0..2500).map(wanted).collect())).await;
    assert_eq!(codes, [vec![ReasonCode::GrantedQos1; 2400], vec![ReasonCode::QuotaExceeded; 100]].concat());
    assert_eq!(receive(&mut worker).await.0, "retained");
    let published = publisher.session.publish(message("device/2398", "live"), None);
    assert_eq!(within("a PUBACK", published).await, Published::Accepted);
    assert_eq!(receive(&mut worker).await.0, "live");

    let filters = (1..2500).map(|number| wanted(number).filter).collect();
    let codes = within("an UNSUBACK", worker.session.unsubscribe(filters)).await;
    assert_eq!(codes, [vec![ReasonCode::Success; 2399], vec![ReasonCode::NoSubscriptionExisted; 100]].concat());
}

/// On one thread, so that the test runs only when the task that routes has yielded.
#[tokio::test]
async fn other_tasks_run_while_the_queued_publishes_of_a_session_reach_many_subscribers() {
    let cluster = single_node().await;
    let mut subscribers = Vec::new();
    for number in 0..100 {
        let subscriber = cluster.connect(0, &format!("subscriber-{number}"), 0).await;
        subscriber.session.subscribe(vec![filter("news")]).await;
        subscribers.push(subscriber);
    }
    let publisher = cluster.connect(0, "publisher", 0).await;
    let unanswered = publisher.session.subscribe(vec![filter("unused")]);
    (0..900).for_each(|_| {
        drop(publisher.session.publish_unanswered(Message { qos: QoS::AtMostOnce, ..message("news", "") }));
    });
    drop(unanswered);
    while subscribers[0].events.waiting() == 0 {
        tokio::task::yield_now().await;
    }
    assert!(subscribers[0].events.waiting() < 900);
    until("all have arrived", || subscribers[0].events.waiting() == 900).await;
}
