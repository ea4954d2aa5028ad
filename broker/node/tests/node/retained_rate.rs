//! `mqtt.retainedRatePerUser`: how fast a node reads retained messages for the subscriptions of one user.
//!
//! A busy machine only makes readings slower, so the tests demand lower bounds of time, and otherwise an order of events.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::time::Duration;

use covey_mqtt::session::{ConnectRequest, Connected, Message, Session};
use covey_node::NodeSession;
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::one_shard::{publish, single_node_with, subscribe};
use crate::test_cluster::{TestCluster, delivery, filter, message, request, within};

/// Session expiry of a transient and of a durable session, in seconds.
const KINDS: [u64; 2] = [0, 600];

/// Returns a node with this rate and with `count` retained messages below `state/`. Each has a payload of `bytes`.
async fn node(rate: u32, count: usize, bytes: usize) -> TestCluster {
    let cluster = single_node_with(|config| config.mqtt.retained_rate_per_user = NonZeroU32::new(rate)).await;
    let (publisher, payload) = (cluster.admitted(0, "publisher").await, "x".repeat(bytes));
    for numbers in (0..count).collect::<Vec<_>>().chunks(50) {
        let retained = |number| Message { retain: true, ..message(&format!("state/{number}"), &payload) };
        join_all(numbers.iter().map(|number| publish(&publisher.session, retained(number)))).await;
    }
    cluster
}

async fn connect(cluster: &TestCluster, user: &str, client: &str, expiry: u64) -> Connected<NodeSession> {
    cluster.admit(0, ConnectRequest { principal: user.into(), ..request(client, expiry) }).await
}

/// Acknowledges the next message, and returns its topic.
async fn next_topic(client: &mut Connected<NodeSession>) -> String {
    let delivery = delivery(client).await;
    client.session.acknowledge(delivery.packet_id.unwrap());
    delivery.message.topic.to_string()
}

/// Takes `count` messages, which must have different topics.
async fn take_all(client: &mut Connected<NodeSession>, count: usize) {
    let mut topics = BTreeSet::new();
    for _ in 0..count {
        assert!(topics.insert(next_topic(client).await), "a message came twice");
    }
}

/// The bucket holds 2,000 tokens, and a slice of 64 messages may overdraw it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_retained_messages_arrive_and_a_new_connection_does_not_refill_the_rate() {
    let cluster = node(200, 1300, 1).await;
    let read_twice = async |expiry| {
        let (user, began) = (format!("user-{expiry}"), Instant::now());
        for client in ["first", "second"] {
            let mut client = connect(&cluster, &user, &format!("{client}-{expiry}"), expiry).await;
            subscribe(&client.session, filter("state/#")).await;
            take_all(&mut client, 1300).await;
        }
        assert!(began.elapsed() > Duration::from_millis(2500), "{user} had all after {:?}", began.elapsed());
    };
    join_all(KINDS.map(read_twice)).await;
}

/// With one token a second, the first slice is paid after a minute or more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_above_the_rate_gets_subacks_and_live_messages_and_delays_no_other_user() {
    let cluster = node(1, 1, 100_000).await;
    let publisher = cluster.admitted(0, "publisher").await;
    for expiry in KINDS {
        let mut greedy = connect(&cluster, &format!("greedy-{expiry}"), &format!("greedy-{expiry}"), expiry).await;
        subscribe(&greedy.session, filter("state/0")).await;
        take_all(&mut greedy, 1).await;
        subscribe(&greedy.session, filter("state/+")).await;

        let mut other = connect(&cluster, &format!("other-{expiry}"), &format!("other-{expiry}"), expiry).await;
        subscribe(&other.session, filter("state/+")).await;
        assert_eq!(next_topic(&mut other).await, "state/0");
        publish(&publisher.session, message("state/live", "")).await;
        assert_eq!(next_topic(&mut greedy).await, "state/live", "the bytes of the first message are not paid yet");
    }
}

/// The search looks at 1,000 topics in four slices, which count as about 200 messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_that_finds_nothing_counts() {
    let cluster = node(1, 1000, 1).await;
    let mut client = connect(&cluster, "user", "client", 0).await;
    within("SUBACK", client.session.subscribe(vec![filter("+/+/nothing"), filter("state/0")])).await;
    assert!(timeout(Duration::from_secs(2), client.events.recv()).await.is_err());
}

/// The readings begin in random order, so most likely with a search. It has the turn of the shard's readings for its first slice. Meanwhile
/// each of the others gets one of the 36 tokens that are left. One large message overdraws the bucket for more than ten seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readings_that_wait_for_their_turn_together_overdraw_the_rate_by_one_slice() {
    let cluster = node(10, 300, 1).await;
    let mut client = connect(&cluster, "user", "client", 600).await;
    let (topics, payload) = (["z/1", "z/2", "z/3"], "x".repeat(250_000));
    for topic in topics {
        publish(&client.session, Message { retain: true, ..message(topic, &payload) }).await;
    }
    let searches = (0..30).map(|number| filter(&format!("+/+/nothing/{number}")));
    within("SUBACK", client.session.subscribe(searches.chain(topics.map(filter)).collect())).await;
    let two_messages =
        timeout(Duration::from_secs(2), async { (client.events.recv().await, client.events.recv().await) });
    assert!(two_messages.await.is_err(), "two of the large messages have arrived");
}
