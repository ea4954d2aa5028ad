//! The limits of a cluster while one of its processes is above its memory watermark (docs/adr/0081-memory-watermark.md).

use covey_codec::ReasonCode;
use covey_contract::config::Config;
use covey_mqtt::session::{ConnectRequest, Message, Published, Session as _, Sessions as _};
use covey_node::{MemoryKind, MemoryUse};
use futures::future::join_all;

use crate::bounds::ENDED;
use crate::one_shard::{self, SHARD, publish, single_node_with, subscribe, take};
use crate::test_cluster::{TestCluster, filter, message, request, until, within};

/// The budget of the connections. The sessions of one shard may take 64 KiB, and its subscriptions as much. Wills, transient
/// subscriptions and retained messages may take 32 KiB each.
const BUDGET: u64 = 32 << 10;

fn small_limits(config: &mut Config) {
    (config.mqtt.max_buffered_bytes, config.mqtt.max_retained_bytes) = (BUDGET, BUDGET);
}

fn retained(topic: &str, bytes: usize) -> Message {
    Message { retain: true, ..message(topic, &"x".repeat(bytes)) }
}

/// Waits until node 0 knows whether there is pressure.
async fn until_pressure(cluster: &TestCluster, expected: bool) {
    let has_pressure = || MemoryUse::read(cluster.node(0), MemoryKind::TransientSubscriptions).limit < BUDGET;
    until(&format!("the pressure is {expected} on node 0"), || has_pressure() == expected).await;
}

/// Returns whether node 0 takes one more of each: a durable session, a durable and a transient subscription, a will and a retained
/// message. Each is charged about a tenth of its limit, and the transient subscription more than a quarter.
async fn takes_more(cluster: &TestCluster, number: usize) -> [bool; 5] {
    let text = |bytes: usize| number.to_string().repeat(bytes);
    let connect = async |request| within("CONNACK", cluster.sessions(0).connect(request)).await;
    let subscribes = async |client, expiry, bytes| {
        let session = cluster.admit(0, request(client, expiry)).await.session;
        within("SUBACK", session.subscribe(vec![filter(&text(bytes))])).await == [ReasonCode::GrantedQos1]
    };
    let (durable, transient) = (subscribes("durable", 600, 800).await, subscribes("transient", 0, 1200).await);
    let first = connect(ConnectRequest { principal: text(3000).into(), ..request(&text(2), 600) }).await.is_ok();
    // The shard admits a session or a will while it is below the limit, so only a second one shows the refusal.
    let session = first && connect(request(&text(3), 600)).await.is_ok();
    let will = |client: &str| ConnectRequest { will: Some(message("will", &text(1100))), ..request(client, 0) };
    let will = connect(will(&text(4))).await.is_ok() && connect(will(&text(5))).await.is_ok();
    let publisher = cluster.admit(0, request("publisher", 0)).await.session;
    let retained = publish(&publisher, retained(&text(1), 3000)).await != Published::QuotaExceeded;
    [session, durable, transient, will, retained]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pressure_of_any_node_stops_the_growth_of_state_until_it_ends() {
    for pressed in [0, 2] {
        let cluster = one_shard::cluster(small_limits).await;
        cluster.lead(SHARD, 0).await;
        assert_eq!(takes_more(&cluster, 0).await, [true; 5]);
        cluster.node(pressed).set_memory_pressure(true);
        until_pressure(&cluster, true).await;
        assert_eq!(takes_more(&cluster, 1).await, [false; 5], "node {pressed}");
        cluster.node(pressed).set_memory_pressure(false);
        until_pressure(&cluster, false).await;
        assert_eq!(takes_more(&cluster, 2).await, [true; 5], "node {pressed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pressure_of_a_node_that_is_down_ends() {
    let mut cluster = one_shard::cluster(small_limits).await;
    cluster.node(2).set_memory_pressure(true);
    until_pressure(&cluster, true).await;
    cluster.stop(2).await;
    until_pressure(&cluster, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_grants_no_new_headroom() {
    let cluster = one_shard::cluster(small_limits).await;
    (0..3).for_each(|ordinal| cluster.node(ordinal).set_memory_pressure(true));
    let connect = async |client| within("CONNACK", cluster.sessions(0).connect(request(client, 600))).await.is_ok();
    // Each is charged 2 KiB.
    assert_eq!([connect("a").await, connect("b").await, connect("c").await], [true, true, false]);
    cluster.lead(SHARD, 1).await;
    assert!(!connect("d").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_pressure_a_session_returns_with_its_will_and_its_queue_has_its_whole_limit() {
    let cluster = single_node_with(small_limits).await;
    let connect = async |client| {
        let will = Some(message("will", &"x".repeat(6000)));
        cluster.admit(0, ConnectRequest { will, ..request(client, 600) }).await
    };
    let (worker, publisher) = (connect("worker").await.session, connect("publisher").await.session);
    subscribe(&worker, filter("jobs")).await;
    cluster.node(0).set_memory_pressure(true);
    within("the end", worker.end(ENDED).unwrap()).await;
    // Backlogs have room for 448 messages.
    for _ in 0..400 {
        assert_eq!(publish(&publisher, message("jobs", "job")).await, Published::Accepted);
    }
    let mut worker = connect("worker").await;
    for _ in 0..400 {
        assert_eq!(take(&mut worker).await, "job");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_pressure_a_retained_message_can_grow_a_little_although_new_topics_are_refused() {
    let cluster = single_node_with(small_limits).await;
    let device = cluster.admit(0, request("device", 0)).await.session;
    let are_stored = async |messages: &[(&str, usize)]| {
        let answers = join_all(messages.iter().map(|(topic, bytes)| device.publish(retained(topic, *bytes), None)));
        within("the answers", answers)
            .await
            .iter()
            .map(|answer| *answer != Published::QuotaExceeded)
            .collect::<Vec<_>>()
    };
    assert_eq!(are_stored(&[("state", 10_000)]).await, [true]);
    cluster.node(0).set_memory_pressure(true);
    // New topics have 2 KiB, and replacements 4 KiB.
    assert_eq!(are_stored(&[("a", 1500)]).await, [true]);
    assert_eq!(are_stored(&[("b", 1), ("state", 11_000), ("c", 1)]).await, [false, true, false]);
    assert_eq!(are_stored(&[("state", 13_000)]).await, [false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_its_own_pressure_lowers_the_budget_of_a_node_and_the_largest_packet_still_fits() {
    for (packet, expected) in [(1 << 10, 8 << 10), (20 << 10, 20 << 10), (64 << 10, 32 << 10)] {
        let cluster = one_shard::cluster(|config| {
            small_limits(config);
            config.mqtt.max_packet_size = packet;
        })
        .await;
        let clients = [cluster.admit(0, request("a", 0)).await, cluster.admit(2, request("b", 0)).await];
        let budgets = || clients.each_ref().map(|connected| connected.backlog.node().limit());
        cluster.node(2).set_memory_pressure(true);
        until_pressure(&cluster, true).await;
        assert_eq!(budgets(), [32 << 10, expected]);
        cluster.node(2).set_memory_pressure(false);
        assert_eq!(budgets(), [32 << 10; 2]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_catches_up_under_pressure_has_room_for_what_the_shard_holds() {
    let mut cluster = one_shard::cluster(small_limits).await;
    cluster.stop(1).await;
    let worker = cluster.admit(0, request("worker", 600)).await.session;
    subscribe(&worker, filter(&"x".repeat(3000))).await;
    for other in [0, 2] {
        cluster.links().cut(1, other);
    }
    cluster.start(1).await;
    cluster.node(1).set_memory_pressure(true);
    cluster.links().heal();
    cluster.lead(SHARD, 1).await;
    let MemoryUse { used, limit } = MemoryUse::read(cluster.node(1), MemoryKind::DurableSubscriptions);
    assert!(used > BUDGET / 2 && used == limit, "{used} of {limit}");
}
