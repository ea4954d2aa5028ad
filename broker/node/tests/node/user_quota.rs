//! `sessions.maxQueuedBytesPerUser`: what the queues of one user may take.

use std::sync::atomic::Ordering;

use covey_mqtt::session::{ConnectRequest, Connected, Message, Published};
use covey_node::NodeSession;

use crate::bounds::clients_of;
use crate::one_shard::{SHARD, cluster, disconnect, keep_clients, publish, single_node_with, subscribe, take, totals};
use crate::test_cluster::{TestCluster, filter, message, request, until};

/// Bytes of a payload. With its topic and 64 bytes such a message counts a little more.
const PAYLOAD: usize = 10_000;
/// A shard's part of the quota. Backlogs get 14 messages of it. A queue with one of them is a backlog.
const PART: u64 = 160_000;

fn large(topic: &str) -> Message {
    message(topic, &"x".repeat(PAYLOAD))
}

async fn subscriber(cluster: &TestCluster, client: &str, user: &str, wanted: &str) -> Connected<NodeSession> {
    let connected = cluster.admit(0, ConnectRequest { principal: user.into(), ..request(client, 600) }).await;
    subscribe(&connected.session, filter(wanted)).await;
    connected
}

/// Publishes until a message is refused, or 100 times. Returns the number of those that were accepted.
async fn fill(cluster: &TestCluster, message: Message) -> usize {
    let publisher = cluster.admitted(0, "publisher").await;
    for count in 0..100 {
        if publish(&publisher.session, message.clone()).await == Published::QuotaExceeded {
            return count;
        }
    }
    100
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sessions_and_shares_of_a_user_have_one_quota_which_holds_under_another_leader() {
    let cluster = Box::pin(cluster(|config| {
        keep_clients(config);
        config.sessions.max_queued_bytes_per_user = Some(PART);
    }))
    .await;
    disconnect(&subscriber(&cluster, "first", "mallory", "first").await.session).await;
    disconnect(&subscriber(&cluster, "second", "mallory", "second").await.session).await;
    disconnect(&subscriber(&cluster, "member", "mallory", "$share/g/shared").await.session).await;
    disconnect(&subscriber(&cluster, "worker", "alice", "jobs").await.session).await;
    assert_eq!(fill(&cluster, large("first")).await, 14);
    cluster.lead(SHARD, 1).await;
    assert_eq!(fill(&cluster, large("second")).await, 0);
    assert_eq!(fill(&cluster, large("shared")).await, 1);
    assert_eq!(fill(&cluster, large("jobs")).await, 14);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_shard_has_a_part_of_the_quota_and_follows_the_configuration() {
    let mut cluster = single_node_with(|config| config.cluster.shards = 8).await;
    let client = clients_of(3, "offline").next().unwrap();
    disconnect(&subscriber(&cluster, &client, "mallory", "a").await.session).await;
    for (quota, expected) in [(Some(8 * PART), 14), (Some(16 * PART), 14), (Some(PART), 0), (None, 100)] {
        cluster.reconfigure(|config| config.sessions.max_queued_bytes_per_user = quota);
        cluster.stop(0).await;
        cluster.start(0).await;
        assert_eq!(fill(&cluster, large("a")).await, expected, "{quota:?}");
    }
}

/// The queue with the expired messages is short, and has refused none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_messages_make_room_in_the_quota_of_their_user() {
    let cluster = single_node_with(|config| config.sessions.max_queued_bytes_per_user = Some(PART)).await;
    disconnect(&subscriber(&cluster, "abandoned", "alice", "old").await.session).await;
    disconnect(&subscriber(&cluster, "worker", "alice", "jobs").await.session).await;
    let (publisher, mut expiring) = (cluster.admitted(0, "publisher").await, large("old"));
    expiring.properties.message_expiry_interval = Some(1);
    // One message, so that it cannot expire before the quota is near.
    expiring.payload = vec![0; 13 * PAYLOAD].into();
    assert_eq!(publish(&publisher.session, expiring).await, Published::Accepted);
    until("the message has expired", || cluster.counts.expired.load(Ordering::Relaxed) == 1).await;
    assert_eq!(fill(&cluster, large("jobs")).await, 14);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_wait_for_their_clients_instead_of_exceeding_the_quota() {
    let cluster = single_node_with(|config| config.sessions.max_queued_bytes_per_user = Some(PART)).await;
    let publisher = cluster.admitted(0, "publisher").await;
    for number in 0..40 {
        publish(&publisher.session, Message { retain: true, ..large(&format!("state/{number}")) }).await;
    }
    let mut slow = subscriber(&cluster, "slow", "alice", "state/#").await;
    // The slices that are proposed for another session do not count.
    until("the slow client has its first messages", || totals(&cluster).is_some_and(|totals| totals.queued > 0)).await;
    let mut fast = subscriber(&cluster, "fast", "alice", "state/#").await;
    for subscriber in [&mut fast, &mut slow] {
        for _ in 0..40 {
            take(subscriber).await;
            assert_eq!(cluster.counts.missed.load(Ordering::Relaxed), 0);
        }
    }
}
