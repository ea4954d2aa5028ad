//! Retained messages, wills and the clients of other nodes do not use up the reserve of a volume that is nearly full.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_mqtt::session::{ConnectRequest, Message, Session as _, Sessions as _};
use covey_types::{GroupId, ShardId};
use tokio::time::timeout;

use crate::bounds::clients_of;
use crate::one_shard::{self, SHARD, disconnect, publish, single_node, subscribe, take, totals, until_queued};
use crate::test_cluster::{TestCluster, filter, message, request, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_for_a_durable_session_wait_while_the_volume_is_nearly_full() {
    let cluster = single_node().await;
    let mut worker = cluster.admitted(0, "worker").await;
    publish(&worker.session, Message { retain: true, ..message("state", "on") }).await;
    cluster.node(0).set_shortfall(1);
    subscribe(&worker.session, filter("state")).await;
    // The leader looks at the readings that wait once a second.
    assert!(timeout(Duration::from_millis(2500), take(&mut worker)).await.is_err());
    cluster.node(0).set_shortfall(0);
    assert_eq!(take(&mut worker).await, "on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wills_take_a_part_of_the_reserve_and_then_reach_no_queue() {
    let cluster = single_node().await;
    let offline = cluster.admitted(0, "offline").await;
    subscribe(&offline.session, filter("gone")).await;
    disconnect(&offline.session).await;
    let die = async || {
        let will = Some(message("gone", &"x".repeat(1 << 20)));
        disconnect(&cluster.admit(0, ConnectRequest { will, ..request("device", 0) }).await.session).await;
    };
    cluster.node(0).set_shortfall(1);
    for _ in 0..20 {
        die().await;
    }
    until("four wills are counted", || cluster.counts.no_room.load(Ordering::Relaxed) == 4).await;
    let mut transient = cluster.admit(0, request("transient", 0)).await;
    subscribe(&transient.session, filter("gone")).await;
    die().await;
    assert_eq!((take(&mut transient).await.len(), totals(&cluster).unwrap().queued), (1 << 20, 16));
    cluster.node(0).set_shortfall(0);
    die().await;
    until_queued(&cluster, 17).await;
}

/// The queue is short, and has refused no message: publishes are refused before they reach it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_messages_leave_a_volume_that_is_nearly_full() {
    let cluster = single_node().await;
    let offline = cluster.admitted(0, "offline").await;
    subscribe(&offline.session, filter("jobs")).await;
    disconnect(&offline.session).await;
    let mut expiring = message("jobs", "1");
    expiring.properties.message_expiry_interval = Some(1);
    publish(&cluster.admitted(0, "publisher").await.session, expiring).await;
    cluster.node(0).set_shortfall(1);
    until("the message has expired", || cluster.counts.expired.load(Ordering::Relaxed) == 1).await;
}

/// Returns five nodes with an offline session in shard 0 (nodes 0 to 2) and in shard 2 (nodes 2 to 4). Their topics are `0` and `2`,
/// and each has a message of 100 kB.
async fn five_nodes_with_queues() -> TestCluster {
    let cluster = TestCluster::formed(5).await;
    let publisher = cluster.admit(4, request("publisher", 0)).await;
    for shard in [0, 2] {
        let (offline, topic) =
            (cluster.admitted(4, &clients_of(shard, "offline").next().unwrap()).await, shard.to_string());
        subscribe(&offline.session, filter(&topic)).await;
        disconnect(&offline.session).await;
        publish(&publisher.session, message(&topic, &"x".repeat(100_000))).await;
    }
    cluster
}

/// Repeats a shortfall of one node, as a broker does, until another node has room for the topics `0` and `2` as expected.
async fn until_room(cluster: &TestCluster, (full, shortfall): (usize, u64), asked: usize, expected: [bool; 2]) {
    let publisher = cluster.admit(asked, request("publisher", 0)).await;
    until(&format!("node {asked} has room for {expected:?}"), || {
        cluster.node(full).set_shortfall(shortfall);
        ["0", "2"].map(|topic| publisher.session.has_room(&message(topic, "x"))) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_refuse_messages_and_sessions_for_the_shards_on_a_volume_that_queues_have_filled() {
    let cluster = five_nodes_with_queues().await;
    for other in 1..5 {
        until_room(&cluster, (0, 50_000), other, [false, true]).await;
    }
    cluster.lead(GroupId::shard(ShardId::new(0)), 1).await;
    let connect = async |shard, name| {
        cluster.sessions(4).connect(request(&clients_of(shard, name).next().unwrap(), 600)).await.map(drop)
    };
    assert_eq!(connect(0, "new").await, Err(ReasonCode::QuotaExceeded));
    assert_eq!([connect(0, "offline").await, connect(2, "new").await], [Ok(()); 2]);
    until_room(&cluster, (0, 0), 4, [true, true]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_other_data_has_filled_or_whose_node_is_down_does_not_stop_the_other_nodes() {
    let mut cluster = five_nodes_with_queues().await;
    // The same meta leader must forget the node.
    cluster.lead(GroupId::META, 2).await;
    until_room(&cluster, (0, 500_000), 0, [false, false]).await;
    // Node 0 reports while two reports of node 3 arrive.
    until_room(&cluster, (3, 50_000), 4, [true, false]).await;
    until_room(&cluster, (3, 0), 4, [true, true]).await;
    until_room(&cluster, (0, 50_000), 4, [false, true]).await;
    cluster.stop(0).await;
    until_room(&cluster, (1, 0), 4, [true, true]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_data_on_the_volume_of_a_leader_stops_no_session_of_another_node() {
    let cluster = one_shard::cluster(|_| ()).await;
    cluster.lead(SHARD, 0).await;
    let publisher = cluster.admit(1, request("publisher", 0)).await;
    publish(&publisher.session, Message { retain: true, ..message("state", "on") }).await;
    cluster.node(0).set_shortfall(1 << 20);
    let mut worker = cluster.admit(1, request("worker", 600)).await;
    subscribe(&worker.session, filter("state")).await;
    assert_eq!(take(&mut worker).await, "on");
}
