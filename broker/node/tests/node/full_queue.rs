//! The queue of a durable session at its limits.

use std::sync::atomic::Ordering;

use covey_codec::{PacketId, QoS};
use covey_contract::config::{Config, QueueFullPolicy};
use covey_mqtt::session::{Message, Published, Session};

use crate::one_shard::{
    SHARD, disconnect, during, keep_clients, publish, subscribe, take, term_of, undisturbed, until_queued,
};
use crate::test_cluster::{TestCluster, filter, message, until, within};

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
