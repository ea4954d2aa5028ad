//! The limits of the memory that subscriptions, queues, wills and durable sessions take on a node.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_mqtt::session::{ConnectRequest, Connected, Ended, Message, Published, Session, Sessions};
use covey_node::{MemoryKind, MemoryUse, NodeSession};
use covey_types::{GroupId, ShardId};
use futures::future::{join_all, join3};

use crate::bounds::{ENDED, clients_of};
use crate::one_shard::{disconnect, publish, single_node, single_node_with, subscribe, take};
use crate::test_cluster::{TestCluster, filter, message, receive, request, until, within};

/// Waits until the first node reports a use within `used`, and checks the limit that it reports.
async fn expect_use(cluster: &TestCluster, kind: MemoryKind, used: RangeInclusive<u64>, limit: u64) {
    let read = || MemoryUse::read(cluster.node(0), kind);
    until(&format!("{kind:?} use {used:?} bytes; at first {:?}", read()), || used.contains(&read().used)).await;
    assert_eq!(read().limit, limit, "{kind:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_subscriptions_are_refused_when_their_memory_is_used_up_and_present_ones_are_not() {
    let cluster = single_node_with(|config| config.mqtt.max_buffered_bytes = 1 << 20).await;
    let wanted = |number: usize| filter(&format!("{number}/{}", "x".repeat(50_000)));
    // Bytes that the subscription `wanted(15)` is charged with its filter.
    let charge = 7 * 50_003 + 128 + 768;
    for (client, expiry, kind, limit) in [
        ("transient", 0, MemoryKind::TransientSubscriptions, 1 << 20),
        ("durable", 600, MemoryKind::DurableSubscriptions, 2 << 20),
    ] {
        let session = cluster.connect(0, client, expiry).await;
        let subscribe = async |wanted| session.session.subscribe(wanted).await;
        let codes = subscribe((0..16).map(wanted).collect()).await;
        assert_eq!([codes[0], codes[15]], [ReasonCode::GrantedQos1, ReasonCode::QuotaExceeded], "{client}");
        expect_use(&cluster, kind, limit - charge..=limit, limit).await;
        assert_eq!(subscribe(vec![wanted(0)]).await, [ReasonCode::GrantedQos1], "{client}");
        if expiry > 0 {
            let share = filter(&format!("$share/g/{}", wanted(16).filter));
            assert_eq!(subscribe(vec![share]).await, [ReasonCode::QuotaExceeded]);
        }
        session.session.unsubscribe((0..16).map(|number| wanted(number).filter).collect()).await;
        assert_eq!(subscribe(vec![wanted(15)]).await, [ReasonCode::GrantedQos1], "{client}");
        expect_use(&cluster, kind, charge..=charge, limit).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_keeps_a_shared_subscription_only_if_the_share_has_granted_its_last_subscribe() {
    let cluster = small_node().await;
    let share = |name: &str| filter(&clients_of(0, &format!("$share/{name}/jobs")).next().unwrap());
    let (given_up, granted_later, refused) = (share("given-up"), share("later"), share("refused"));
    let worker = clients_of(1, "worker").next().unwrap();
    let session = cluster.admitted(0, &worker).await.session;
    subscribe(&session, given_up.clone()).await;
    let hoarder = cluster.admitted(0, &clients_of(0, "hoarder").next().unwrap()).await.session;
    within("SUBACK", hoarder.subscribe((0..100).map(|number| filter(&number.to_string())).collect())).await;

    let first = session.subscribe(vec![granted_later.clone(), refused]);
    let making_room = session.unsubscribe(vec![given_up.filter]);
    let second = session.subscribe(vec![granted_later.clone()]);
    let (first, _, second) = within("the answers", join3(first, making_room, second)).await;
    assert_eq!((first, second), (vec![ReasonCode::QuotaExceeded; 2], vec![ReasonCode::GrantedQos1]));
    disconnect(&session).await;
    assert_eq!(cluster.admitted(0, &worker).await.filters, [granted_later.filter]);
}

/// Without the limit, one client could make each match of a topic take hundreds of milliseconds.
#[tokio::test(flavor = "multi_thread")]
async fn deep_filters_with_new_patterns_are_refused_at_their_limit_and_ordinary_ones_are_not() {
    let cluster = single_node().await;
    let deep = |bits: u16| {
        filter(&(0..16).map(|level| if bits >> level & 1 == 0 { "a" } else { "+" }).collect::<Vec<_>>().join("/"))
    };
    for (client, expiry) in [("transient", 0), ("durable", 600)] {
        let session = cluster.connect(0, client, expiry).await;
        let codes = session.session.subscribe((1..=600).map(deep).collect()).await;
        assert_eq!(codes.iter().position(|code| *code == ReasonCode::QuotaExceeded), Some(512), "{client}");
        assert_eq!(session.session.subscribe(vec![filter("a/+/b/#")]).await, [ReasonCode::GrantedQos1], "{client}");
        session.session.unsubscribe(vec![deep(1).filter]).await;
        assert_eq!(session.session.subscribe(vec![deep(600)]).await, [ReasonCode::GrantedQos1], "{client}");
    }
}

/// Returns a node with eight shards whose connections have a budget of 128 KiB.
async fn small_node() -> TestCluster {
    single_node_with(|config| (config.cluster.shards, config.mqtt.max_buffered_bytes) = (8, 128 << 10)).await
}

/// Returns a small node with this number of retained messages below `state/`.
async fn node_with_retained_states(count: usize) -> TestCluster {
    let cluster = small_node().await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let retained = |number| Message { retain: true, ..message(&format!("state/{number}"), "on") };
    join_all((0..count).map(|number| publisher.session.publish(retained(number), None))).await;
    cluster
}

/// Publishes until a message is refused, and returns the number of those before it.
async fn fill(cluster: &TestCluster, topic: &str) -> usize {
    let publisher = cluster.admitted(0, "publisher").await;
    for count in 0..3000 {
        if within("an answer", publisher.session.publish(message(topic, "x"), None)).await != Published::Accepted {
            return count;
        }
    }
    panic!("no message was refused");
}

/// Backlogs may take 224 KiB: 1,792 messages, or 448 that four shards hold each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_share_one_limit_of_memory_and_abandoned_ones_do_not_stop_a_client_that_keeps_up() {
    for (shards, expected) in [(0..1, 1792), (0..4, 448)] {
        let mut cluster = small_node().await;
        let ids: Vec<String> = shards.filter_map(|shard| clients_of(shard, "abandoned").next()).collect();
        for id in &ids {
            let abandoned = cluster.connect(0, id, 600).await;
            abandoned.session.subscribe(vec![filter("backlog")]).await;
            abandoned.session.end(ENDED);
        }
        let taken = fill(&cluster, "backlog").await;
        assert!(taken.abs_diff(expected) <= expected / 20, "{taken} for {expected}");
        expect_use(&cluster, MemoryKind::Queues, 200 << 10..=256 << 10, 224 << 10).await;
        cluster.stop(0).await;
        cluster.start(0).await;
        cluster.all_serve().await;
        assert!(fill(&cluster, "backlog").await < 10, "the limit holds after a restart");

        let mut worker = cluster.connect(0, "worker", 600).await;
        worker.session.subscribe(vec![filter("jobs")]).await;
        let publisher = cluster.connect(0, "publisher", 0).await;
        assert_eq!(publisher.session.publish(message("jobs", "job"), None).await, Published::Accepted);
        assert_eq!(receive(&mut worker).await.0, "job");
        drop((worker, publisher));
        cluster.stop(0).await;
    }
}

/// Node 2 alone holds both shard 0 and shard 2. Backlogs may take 224 KiB, and the first one takes three quarters of that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limit_of_all_queues_holds_on_a_follower_whose_leaders_lack_its_other_shards() {
    let mut cluster = TestCluster::configured(5, |config| config.mqtt.max_buffered_bytes = 128 << 10).await;
    cluster.form().await;
    cluster.settled().await;
    for (shard, leader) in [(0, 0), (2, 4)] {
        cluster.lead(GroupId::shard(ShardId::new(shard)), leader).await;
        let offline = cluster.admitted(0, &clients_of(shard, "offline").next().unwrap()).await;
        subscribe(&offline.session, filter(&format!("backlog/{shard}"))).await;
        disconnect(&offline.session).await;
    }
    let publisher = cluster.admit(0, request("publisher", 0)).await.session;
    for _ in 0..1344 / 32 {
        let published = join_all((0..32).map(|_| publish(&publisher, message("backlog/2", "x")))).await;
        assert_eq!(published, [Published::Accepted; 32]);
    }
    // The rest takes 9 s at this pace, and a leader learns of the other shards within 3 s.
    let mut pace = tokio::time::interval(Duration::from_millis(20));
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let used = || MemoryUse::read(cluster.node(2), MemoryKind::Queues).used;
    while publish(&publisher, message("backlog/0", "x")).await == Published::Accepted {
        assert!(used() < 232 << 10, "the follower has {} bytes", used());
        pace.tick().await;
    }
    until("the follower is at its limit", || used() > 216 << 10).await;
}

/// All queues together hold 2,048 messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_wait_for_a_slow_client_instead_of_filling_the_memory_of_all_queues() {
    let cluster = node_with_retained_states(2500).await;
    let mut slow = cluster.connect(0, "slow", 600).await;
    slow.session.subscribe(vec![filter("state/#")]).await;
    let mut fast = cluster.connect(0, "fast", 600).await;
    fast.session.subscribe(vec![filter("state/#")]).await;
    for subscriber in [&mut fast, &mut slow] {
        for _ in 0..2500 {
            take(subscriber).await;
            let queues = MemoryUse::read(cluster.node(0), MemoryKind::Queues);
            assert!(queues.used < queues.limit, "{queues:?}");
        }
    }
    assert_eq!(cluster.counts.missed.load(Ordering::Relaxed), 0);
}

/// The backlog leaves room for 192 messages: for the client's window of 100, and for a slice of 64.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_that_a_fast_client_has_acknowledged_take_no_room_from_a_backlog() {
    let cluster = node_with_retained_states(2500).await;
    let ids: Vec<String> = clients_of(2, "client").take(2).collect();
    let offline = cluster.connect(0, &ids[0], 600).await;
    offline.session.subscribe(vec![filter("backlog")]).await;
    offline.session.end(ENDED);
    let publisher = cluster.admitted(0, "publisher").await;
    for _ in 0..1600 {
        assert_eq!(publisher.session.publish(message("backlog", "x"), None).await, Published::Accepted);
    }
    let mut fast = cluster.connect(0, &ids[1], 600).await;
    fast.session.subscribe(vec![filter("state/#")]).await;
    for _ in 0..2500 {
        take(&mut fast).await;
        let queues = MemoryUse::read(cluster.node(0), MemoryKind::Queues);
        assert!(queues.used < queues.limit, "{queues:?}");
    }
}

/// Fills the memory of all queues with those of three connected clients that acknowledge nothing, and returns these.
async fn exhaust_queues(cluster: &TestCluster) -> Vec<Connected<NodeSession>> {
    let mut stuck = Vec::new();
    for id in clients_of(2, "stuck").take(3) {
        let client = cluster.admit(0, ConnectRequest { receive_maximum: 1, ..request(&id, 600) }).await;
        client.session.subscribe(vec![filter(&id)]).await;
        fill(cluster, &id).await;
        stuck.push(client);
    }
    expect_use(cluster, MemoryKind::Queues, 256 << 10..=260 << 10, 224 << 10).await;
    stuck
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_keeps_up_misses_nothing_while_the_memory_of_all_queues_is_used_up() {
    let cluster = small_node().await;
    let _stuck = exhaust_queues(&cluster).await;
    let mut worker = cluster.connect(0, "worker", 600).await;
    worker.session.subscribe(vec![filter("jobs")]).await;
    let publisher = cluster.admitted(0, "publisher").await;
    for _ in 0..20 {
        let published = join_all((0..10).map(|_| publisher.session.publish(message("jobs", "job"), None))).await;
        assert_eq!(published, [Published::Accepted; 10]);
        for _ in 0..10 {
            take(&mut worker).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_leave_room_for_live_ones_while_the_memory_of_all_queues_is_used_up() {
    let cluster = node_with_retained_states(200).await;
    let _stuck = exhaust_queues(&cluster).await;
    let mut worker = cluster.connect(0, "worker", 600).await;
    worker.session.subscribe(vec![filter("jobs"), filter("state/#")]).await;
    receive(&mut worker).await;
    assert_eq!(fill(&cluster, "jobs").await, 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_clients_that_subscribe_together_miss_no_retained_message() {
    let cluster = node_with_retained_states(200).await;
    let mut subscribers = Vec::new();
    for id in clients_of(2, "slow").take(12) {
        subscribers.push(cluster.admit(0, request(&id, 600)).await);
    }
    join_all(subscribers.iter().map(|one| one.session.subscribe(vec![filter("state/#")]))).await;
    let take_all = async |subscriber: &mut Connected<NodeSession>| {
        for _ in 0..200 {
            take(subscriber).await;
            assert_eq!(cluster.counts.missed.load(Ordering::Relaxed), 0);
        }
    };
    join_all(subscribers.iter_mut().map(take_all)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_wills_are_refused_when_their_memory_is_used_up_and_small_or_present_ones_are_not() {
    let cluster = small_node().await;
    let connect = async |id: &str, bytes: usize| {
        let (will, will_delay) = (Some(message("will", &"x".repeat(bytes))), Duration::from_mins(10));
        let connected = cluster.sessions(0).connect(ConnectRequest { will, will_delay, ..request(id, 600) }).await?;
        connected.session.end(Ended { drop_will: false, expiry: None });
        Ok(())
    };
    let ids: Vec<String> = clients_of(2, "device").take(3).collect();
    assert_eq!(connect(&ids[0], 9000).await, Ok(()));
    assert_eq!(connect(&ids[1], 9000).await, Err(ReasonCode::QuotaExceeded));
    assert_eq!(connect(&ids[2], 100).await, Ok(()));
    assert_eq!(connect(&ids[0], 9000).await, Ok(()), "it replaces a will of the same size");
    assert_eq!(connect(&clients_of(3, "device").next().unwrap(), 5000).await, Ok(()), "another shard has room");
    expect_use(&cluster, MemoryKind::Wills, 9100..=10_000, 8 << 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_room_of_a_will_is_free_as_soon_as_a_disconnect_has_dropped_it() {
    let cluster = small_node().await;
    for round in 0..10 {
        let will = Some(message("will", &"x".repeat(9000)));
        let connected = cluster.sessions(0).connect(ConnectRequest { will, ..request("device", 600) }).await;
        let connected = connected.unwrap_or_else(|code| panic!("{code:?} in round {round}"));
        connected.session.end(ENDED).unwrap().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_durable_sessions_are_refused_when_their_memory_is_used_up_whatever_their_users() {
    let cluster = small_node().await;
    let connect = async |id: &str, expiry| {
        let request = ConnectRequest { principal: id.into(), clean_start: expiry == 0, ..request(id, expiry) };
        cluster.sessions(0).connect(request).await.map(|connected| drop(connected.session.end(ENDED)))
    };
    // Each is charged about 5 KB, and a shard has 32 KiB.
    let ids: Vec<String> = clients_of(2, &"x".repeat(1000)).take(8).collect();
    for id in &ids[..7] {
        assert_eq!(connect(id, 600).await, Ok(()));
    }
    assert_eq!(connect(&ids[7], 600).await, Err(ReasonCode::QuotaExceeded));
    expect_use(&cluster, MemoryKind::DurableSessions, 35_000..=36_000, 32 << 10).await;
    assert_eq!(connect(&ids[0], 600).await, Ok(()), "it is present");
    assert_eq!(connect(&ids[7], 0).await, Ok(()), "it is transient");
    assert_eq!(connect(&ids[1], 0).await, Ok(()), "it ends its durable session");
    assert_eq!(connect(&ids[7], 600).await, Ok(()));
}
