//! Flow control of deliveries (docs/adr/0060-flow-control.md). A client here reads nothing until the test takes its events.

use covey_mqtt::session::{Connected, Event, Message, Session};
use covey_node::NodeSession;
use futures::future::join_all;

use crate::one_shard::{self, SHARD, keep_clients, single_node_with, subscribe};
use crate::test_cluster::{TestCluster, filter, message, receive, request, within};

const BUDGET: usize = 1 << 20;
const FLEET: usize = 30;
/// Messages for each client. They fit into its window, and those of the fleet are three times the budget.
const MESSAGES: usize = 30;

async fn subscriber(cluster: &TestCluster, number: usize, wanted: &str) -> Connected<NodeSession> {
    let connected = cluster.admit(0, request(&format!("device-{number}"), 600)).await;
    subscribe(&connected.session, filter(wanted)).await;
    connected
}

/// Its payload is too small to be shared.
fn job(number: usize) -> Message {
    message("jobs", &format!("{number:03500}"))
}

async fn publish_all(cluster: &TestCluster, messages: impl Iterator<Item = Message>) {
    let publisher = cluster.admitted(0, "publisher").await;
    within("the PUBACKs", join_all(messages.map(|one| publisher.session.publish(one, None)))).await;
}

/// Receives all jobs in order, and acknowledges none.
async fn read_all(cluster: &TestCluster, device: &mut Connected<NodeSession>) {
    for number in 0..MESSAGES {
        assert_eq!(receive(device).await.0.parse(), Ok(number));
        assert!(cluster.node(0).buffered_bytes() < BUDGET);
    }
}

/// Lets the clients of a fleet read one after the other.
async fn drain_in_turn(filter_of: impl Fn(usize) -> String) {
    let cluster = single_node_with(|config| config.mqtt.max_buffered_bytes = BUDGET as u64).await;
    let mut fleet =
        join_all((0..FLEET).map(async |number| subscriber(&cluster, number, &filter_of(number)).await)).await;
    publish_all(&cluster, (0..MESSAGES).map(job)).await;
    for device in &mut fleet {
        read_all(&cluster, device).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_durable_sessions_stay_within_the_budget_and_one_that_reads_gets_its_whole_window() {
    drain_in_turn(|_| "jobs".into()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_members_of_shares_stay_within_the_budget_and_one_that_reads_gets_its_whole_window() {
    drain_in_turn(|number| format!("$share/{number}/jobs")).await;
}

/// Takes events up to a flush, which it does not answer. Returns the number of deliveries.
async fn deliveries_before_flush(device: &mut Connected<NodeSession>) -> usize {
    let mut count = 0;
    loop {
        match within("a flush", device.events.recv()).await {
            Some(Event::Deliver(_)) => count += 1,
            Some(Event::Flush(_)) => return count,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_whose_flush_is_unanswered_goes_on_under_the_next_leader() {
    let cluster = one_shard::cluster(|config| {
        keep_clients(config);
        config.mqtt.max_buffered_bytes = BUDGET as u64;
    })
    .await;
    let mut device = subscriber(&cluster, 0, "jobs").await;
    publish_all(&cluster, (0..100).map(job)).await;
    let read = deliveries_before_flush(&mut device).await;
    assert!(read < 50, "{read} deliveries");
    cluster.lead(SHARD, if cluster.node(1).leads(SHARD) { 2 } else { 1 }).await;
    for number in read..100 {
        assert_eq!(receive(&mut device).await.0.parse(), Ok(number));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_short_of_memory_gets_smaller_portions() {
    let cluster = one_shard::single_node().await;
    // One message for each fills the pool of 32 MiB, which is a quarter of the budget.
    let mut slow = join_all((0..140).map(|number| subscriber(&cluster, number, "large"))).await;
    publish_all(&cluster, [message("large", &"x".repeat(250_000))].into_iter()).await;
    join_all(slow.iter_mut().map(receive)).await;
    for (number, held, expected) in [(200, 0, 18), (201, 64 << 20, 3), (202, 0, 18)] {
        let mut device = subscriber(&cluster, number, "jobs").await;
        let _others = device.backlog.node().charge(held);
        // The node reports a change with the next delivery.
        publish_all(&cluster, (0..1).map(job)).await;
        receive(&mut device).await;
        publish_all(&cluster, (1..MESSAGES).map(job)).await;
        assert_eq!(1 + deliveries_before_flush(&mut device).await, expected);
    }
}
