//! Retained messages and wills do not use up the reserve of a volume that is nearly full.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_mqtt::session::{ConnectRequest, Message};
use tokio::time::timeout;

use crate::one_shard::{disconnect, publish, single_node, subscribe, take, totals, until_queued};
use crate::test_cluster::{filter, message, request, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_for_a_durable_session_wait_while_the_volume_is_nearly_full() {
    let cluster = single_node().await;
    let mut worker = cluster.admitted(0, "worker").await;
    publish(&worker.session, Message { retain: true, ..message("state", "on") }).await;
    cluster.node(0).set_nearly_full(true);
    subscribe(&worker.session, filter("state")).await;
    // The leader looks at the readings that wait once a second.
    assert!(timeout(Duration::from_millis(2500), take(&mut worker)).await.is_err());
    cluster.node(0).set_nearly_full(false);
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
    cluster.node(0).set_nearly_full(true);
    for _ in 0..20 {
        die().await;
    }
    until("four wills are counted", || cluster.counts.no_room.load(Ordering::Relaxed) == 4).await;
    let mut transient = cluster.admit(0, request("transient", 0)).await;
    subscribe(&transient.session, filter("gone")).await;
    die().await;
    assert_eq!((take(&mut transient).await.len(), totals(&cluster).unwrap().queued), (1 << 20, 16));
    cluster.node(0).set_nearly_full(false);
    die().await;
    until_queued(&cluster, 17).await;
}
