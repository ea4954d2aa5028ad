//! The leader of a shard dies while it has work left: deliveries, wills and the expiry of sessions.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_mqtt::session::{ConnectRequest, Published, Session};
use tokio::time::{Instant, timeout};

use crate::one_shard::{
    self, SHARD, disconnect, keep_clients, publish, subscribe, take, totals, undisturbed, until_queued,
    withhold_receipts,
};
use crate::test_cluster::{TestCluster, filter, message, receive, request, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_a_dead_leader_has_committed_and_not_delivered_arrive_once_and_in_order() {
    const COUNT: usize = 20;
    let mut cluster = one_shard::cluster(|_| {}).await;
    let mut worker = cluster.admit(0, ConnectRequest { receive_maximum: 1, ..request("worker", 600) }).await;
    subscribe(&worker.session, filter("jobs")).await;
    let publisher = cluster.admitted(1, "publisher").await;
    for number in 0..COUNT {
        assert_eq!(publish(&publisher.session, message("jobs", &number.to_string())).await, Published::Accepted);
    }
    let (first, packet) = receive(&mut worker).await;
    assert_eq!(first, "0");
    cluster.lead(SHARD, 2).await;
    until_queued(&cluster, COUNT).await;
    cluster.stop(2).await;
    assert_eq!(worker.events.waiting(), 0, "the first message uses up the Receive Maximum");
    worker.session.acknowledge(packet);
    until("the shard has a new leader", || totals(&cluster).is_some()).await;
    // Before another publish, which could prompt the new leader to deliver.
    for number in 1..COUNT {
        assert_eq!(take(&mut worker).await, number.to_string());
    }
    assert_eq!(publish(&publisher.session, message("jobs", "last")).await, Published::Accepted);
    assert_eq!(take(&mut worker).await, "last");
    until_queued(&cluster, 0).await;
}

/// Returns the request of a client whose will has its client id as the payload.
fn with_will(client: &str, will_delay: Duration, expiry: Duration) -> ConnectRequest {
    ConnectRequest { will: Some(message("gone", client)), will_delay, expiry, ..request(client, 0) }
}

/// The will of `expiring` shows when its session ends. That of `prompt` is half published at the death.
async fn die_with_wills_left(cluster: &mut TestCluster) -> Option<()> {
    let [delay, expiry, long] = [4, 6, 600].map(Duration::from_secs);
    let mut durable = cluster.admit(0, request("durable", 600)).await;
    let mut transient = cluster.admit(1, request("transient", 0)).await;
    for watcher in [&durable, &transient] {
        subscribe(&watcher.session, filter("gone")).await;
    }
    let delayed = cluster.admit(0, with_will("delayed", delay, long)).await;
    let expiring = cluster.admit(0, with_will("expiring", long, expiry)).await;
    let prompt = cluster.admit(0, with_will("prompt", Duration::ZERO, long)).await;
    cluster.lead(SHARD, 2).await;
    // Without the receipt of node 1 the will is not done, so the next leader publishes it again.
    withhold_receipts(cluster, 2, 1).await;
    let began = Instant::now();
    for device in [&delayed, &expiring, &prompt] {
        disconnect(&device.session).await;
    }
    let first = take(&mut durable).await;
    // The leader has to die while both timers run. Only another leader gets a will to node 1.
    if began.elapsed() >= delay || transient.events.waiting() > 0 {
        return None;
    }
    assert_eq!(first, "prompt");
    cluster.stop(2).await;
    until("the shard has a new leader", || totals(cluster).is_some()).await;

    // Wills that are due together have no order.
    let mut awaited = BTreeMap::from([("delayed", delay), ("expiring", expiry)]);
    while !awaited.is_empty() {
        let will = take(&mut durable).await;
        let Some(earliest) = awaited.remove(will.as_str()) else { panic!("the will of {will} came twice") };
        assert!(began.elapsed() >= earliest, "the will of {will} came after {:?}", began.elapsed());
    }
    // Before a CONNECT, which removes an expired session as well.
    until("one session is gone", || totals(cluster).is_some_and(|totals| totals.offline == 2)).await;
    assert!(!cluster.admitted(1, "expiring").await.session_present);
    let returned = cluster.admitted(1, "delayed").await;
    assert!(returned.session_present);
    assert_eq!(publish(&returned.session, message("gone", "last")).await, Published::Accepted);
    assert_eq!(take(&mut durable).await, "last");
    let wills = [take(&mut transient).await, take(&mut transient).await, take(&mut transient).await];
    assert!(["prompt", "delayed", "expiring"].iter().all(|will| wills.iter().any(|got| got == will)), "{wills:?}");
    assert_eq!(take(&mut transient).await, "last");
    Some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wills_and_the_expiry_of_a_session_come_once_and_not_early_over_the_death_of_the_leader() {
    undisturbed(|_| {}, die_with_wills_left).await;
}

/// A new leader continues with the time of the last entry, and nothing else is committed here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_will_comes_although_the_leader_of_an_idle_shard_changes_more_often() {
    let [term, delay, long] = [4, 5, 600].map(Duration::from_secs);
    let cluster = one_shard::cluster(keep_clients).await;
    let mut watcher = cluster.admit(0, request("watcher", 0)).await;
    subscribe(&watcher.session, filter("gone")).await;
    disconnect(&cluster.admit(0, with_will("device", delay, long)).await.session).await;
    // Three terms suffice, but one that an election cuts short commits no time.
    for next in (0..3).cycle().take(9) {
        if let Ok(will) = timeout(term, take(&mut watcher)).await {
            return assert_eq!(will, "device");
        }
        cluster.lead(SHARD, next).await;
    }
    panic!("no will after nine terms of {term:?}");
}
