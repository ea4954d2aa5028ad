//! The queue of a durable session at its limits.

use std::sync::atomic::Ordering;

use covey_codec::{PacketId, ProtocolVersion, QoS};
use covey_contract::config::{Config, QueueFullPolicy};
use covey_mqtt::session::{ConnectRequest, Connected, Message, Published, Session, Subscription};
use covey_node::NodeSession;

use crate::one_shard::{
    SHARD, disconnect, during, keep_clients, publish, single_node_with, subscribe, take, term_of, undisturbed,
    until_queued,
};
use crate::test_cluster::{TestCluster, delivery, filter, message, request, until, within};

/// Fills the queue of an offline session that has the filter `wanted` with payloads of `bytes` bytes, of which it must take
/// `room`, and drains it.
async fn overflow(cluster: &TestCluster, topic: &str, wanted: &str, bytes: usize, room: usize) -> Option<()> {
    let payload = |number: usize| format!("{number:0bytes$}");
    let job = |number: usize| message(topic, &payload(number));
    let offline = cluster.admitted(0, topic).await;
    subscribe(&offline.session, filter(wanted)).await;
    disconnect(&offline.session).await;
    let publisher = cluster.admitted(1, "publisher").await;
    for number in 0..room {
        assert_eq!(publish(&publisher.session, job(number)).await, Published::Accepted, "{topic}: {number}");
    }
    // A leader counts a miss when it applies the entry, so an election can lose the count.
    let term = term_of(cluster, SHARD, 2).await;
    let exactly_once = || publisher.session.publish(Message { qos: QoS::ExactlyOnce, ..job(91) }, PacketId::new(1));
    assert_eq!(publish(&publisher.session, job(90)).await, Published::QuotaExceeded, "{topic}");
    assert_eq!(within("PUBREC", exactly_once()).await, Published::QuotaExceeded, "{topic}");

    let mut other = cluster.admitted(0, &format!("other-{topic}")).await;
    subscribe(&other.session, filter(topic)).await;
    assert_eq!(publish(&publisher.session, job(92)).await, Published::Accepted, "{topic}: one session has room");
    assert_eq!(take(&mut other).await, payload(92));
    let counted = until("three misses are counted", || cluster.counts.missed.load(Ordering::Relaxed) >= 3);
    during(cluster, &[term], counted).await?;

    // A claim that is repeated after an election tells of no miss.
    let mut returned = during(cluster, &[term], Box::pin(cluster.admitted(1, topic))).await?;
    assert_eq!(returned.missed, 3, "{topic}");
    for number in 0..room {
        assert_eq!(take(&mut returned).await, payload(number), "{topic}");
    }
    until_queued(cluster, 0).await;
    // A publish that was refused is no repetition when it comes again.
    assert_eq!(within("PUBREC", exactly_once()).await, Published::Accepted, "{topic}");
    assert!(within("PUBCOMP", publisher.session.release(PacketId::new(1).unwrap())).await);
    for subscriber in [&mut returned, &mut other] {
        assert_eq!(take(subscriber).await, payload(91), "{topic}");
    }
    until_queued(cluster, 0).await;
    assert_eq!(cluster.counts.missed.swap(0, Ordering::Relaxed), 3, "{topic}");
    Some(())
}

fn small_queues(config: &mut Config) {
    keep_clients(config);
    config.sessions.queue_full_policy = QueueFullPolicy::RejectNewest;
    config.sessions.max_queued_messages = 10;
    config.sessions.max_queued_bytes = 10_000;
}

async fn overflow_both_limits(cluster: &mut TestCluster) -> Option<()> {
    Box::pin(overflow(cluster, "bytes", "bytes", 3000, 3)).await?;
    Box::pin(overflow(cluster, "count", "#", 2, 10)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_is_full_by_count_or_by_bytes_keeps_the_oldest_messages_and_each_miss_is_counted() {
    undisturbed(small_queues, overflow_both_limits).await;
}

/// Client ids that are in the shard of `worker` and in the other one.
const IN_SAME_SHARD: &str = "observer-3";
const IN_OTHER_SHARD: &str = "observer-1";

/// Returns one node with two shards. The queue of the offline session `worker` is full with one message of the topic `jobs`.
async fn with_full_queue() -> TestCluster {
    let cluster = single_node_with(|config| {
        small_queues(config);
        (config.cluster.shards, config.sessions.max_queued_messages) = (2, 1);
    })
    .await;
    let worker = cluster.admitted(0, "worker").await;
    subscribe(&worker.session, filter("jobs")).await;
    assert_eq!(publish(&cluster.admitted(0, "first").await.session, message("jobs", "0")).await, Published::Accepted);
    disconnect(&worker.session).await;
    cluster
}

/// Returns a durable session that subscribes to `jobs` and to its client id at QoS 0.
async fn observer(cluster: &TestCluster, client: &str) -> Connected<NodeSession> {
    let observer = cluster.admit(0, request(client, 600)).await;
    let wanted = ["jobs", client].map(|topic| Subscription { qos: QoS::AtMostOnce, ..filter(topic) });
    within("SUBACK", observer.session.subscribe(wanted.into())).await;
    observer
}

/// Publishes a job at QoS 2 with packet id 1.
fn publish_once(publisher: &Connected<impl Session>) -> impl Future<Output = Published> {
    publisher.session.publish(Message { qos: QoS::ExactlyOnce, ..message("jobs", "1") }, PacketId::new(1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_qos_2_publish_is_refused_as_long_as_no_queue_has_it() {
    let cluster = with_full_queue().await;
    let broken = cluster.admitted(0, "publisher").await;
    drop(publish_once(&broken));
    until("the queue has refused it", || cluster.counts.missed.load(Ordering::Relaxed) == 1).await;
    disconnect(&broken.session).await;
    let publisher = cluster.admitted(0, "publisher").await;
    assert_eq!(within("PUBREC", publish_once(&publisher)).await, Published::QuotaExceeded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_durable_subscription_at_qos_0_does_not_hide_a_refusal() {
    let cluster = with_full_queue().await;
    let publisher = cluster.admitted(0, "publisher").await;
    for client in [IN_OTHER_SHARD, IN_SAME_SHARD] {
        disconnect(&observer(&cluster, client).await.session).await;
        assert_eq!(publish(&publisher.session, message("jobs", "1")).await, Published::QuotaExceeded, "{client}");
        assert_eq!(publish(&publisher.session, message(client, "")).await, Published::Accepted, "{client}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_qos_2_publish_of_mqtt_3_1_1_is_delivered_once_however_often_it_is_refused() {
    let cluster = with_full_queue().await;
    let mut observers = [observer(&cluster, IN_SAME_SHARD).await, observer(&cluster, IN_OTHER_SHARD).await];
    let old = ConnectRequest { version: ProtocolVersion::V311, ..request("publisher", 600) };
    for _ in 0..3 {
        let publisher = cluster.admit(0, old.clone()).await;
        assert_eq!(within("the refusal", publish_once(&publisher)).await, Published::QuotaExceeded);
        disconnect(&publisher.session).await;
    }
    let mut worker = cluster.admitted(0, "worker").await;
    assert_eq!(take(&mut worker).await, "0");
    let publisher = cluster.admit(0, old).await;
    assert_eq!(within("PUBREC", publish_once(&publisher)).await, Published::Accepted);
    assert_eq!(take(&mut worker).await, "1");
    for (observer, client) in observers.iter_mut().zip([IN_SAME_SHARD, IN_OTHER_SHARD]) {
        publish(&publisher.session, message(client, "")).await;
        for topic in ["jobs", client] {
            assert_eq!(delivery(observer).await.message.topic.as_str(), topic);
        }
    }
}
