//! Order of retained and live copies between nodes. Node 0 leads the retained group, node 2 has the writer, and node 1 reads
//! for a durable and a transient subscriber. A cut in one direction holds back what one of the others sends to node 1.

use std::pin::pin;
use std::time::Duration;

use covey_mqtt::session::{ConnectRequest, Connected, Message, Published, Session, Subscription};
use covey_node::NodeSession;
use covey_types::GroupId;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::one_shard::{self, SHARD, keep_clients, publish, subscribe, unsubscribe};
use crate::test_cluster::{TestCluster, delivery, filter, message, request, until, within};

const STATE: &str = "state/value";
/// Retained messages that a subscriber gets before it acknowledges one: its window, and half of its queue.
const WINDOW: u16 = 50;
/// Rounds without a cut, in which a replica catches up sooner than a SUBSCRIBE is answered.
const FAST_ROUNDS: u32 = 50;

type Client = Connected<NodeSession>;

/// Returns the cluster, the writer and the subscribers.
async fn start() -> (TestCluster, Client, Vec<Client>) {
    let starting = one_shard::cluster(|config| {
        keep_clients(config);
        config.sessions.max_queued_messages = 2 * u32::from(WINDOW);
    });
    let cluster = Box::pin(starting).await;
    place_leaders(&cluster).await;
    let writer = cluster.admit(2, request("writer", 600)).await;
    let subscribers = both_kinds(&cluster, "subscriber").await;
    (cluster, writer, subscribers)
}

/// Moves the leaderships so that a SUBSCRIBE on node 1 is answered without a call from node 0.
async fn place_leaders(cluster: &TestCluster) {
    let leaders = [(GroupId::RETAINED, 0), (SHARD, 1), (GroupId::META, 2)];
    join_all(leaders.map(|(group, ordinal)| cluster.lead(group, ordinal))).await;
}

/// Returns a durable and a transient session on node 1.
async fn both_kinds(cluster: &TestCluster, name: &str) -> Vec<Client> {
    let asking =
        |expiry: u64| ConnectRequest { receive_maximum: WINDOW, ..request(&format!("{name}-{expiry}"), expiry) };
    join_all([600, 0].map(|expiry| cluster.admit(1, asking(expiry)))).await
}

fn applied(cluster: &TestCluster, ordinal: usize) -> u64 {
    cluster.node(ordinal).group_status(GroupId::RETAINED).applied
}

fn retained(topic: &str, number: u32) -> Message {
    Message { retain: true, ..message(topic, &number.to_string()) }
}

async fn write(writer: &Client, topic: &str, number: u32) {
    assert_ne!(publish(&writer.session, retained(topic, number)).await, Published::QuotaExceeded);
}

/// Returns a subscription whose identifier is the round. A SUBSCRIBE that is repeated to a new leader may bring second
/// copies, which a later round has to ignore.
fn of_round(topic: &str, round: u32) -> Subscription {
    Subscription { identifier: Some(round), ..filter(topic) }
}

async fn subscribe_all(clients: &[Client], wanted: Subscription) {
    join_all(clients.iter().map(|client| subscribe(&client.session, wanted.clone()))).await;
}

/// Takes and acknowledges deliveries up to the next one of this round.
async fn next_copy(subscriber: &mut Client, round: u32) -> Message {
    loop {
        let copy = delivery(subscriber).await;
        subscriber.session.acknowledge(copy.packet_id.unwrap());
        if copy.subscription_identifiers == [round] {
            return copy.message;
        }
    }
}

fn number(copy: &Message) -> u32 {
    std::str::from_utf8(&copy.payload).unwrap().parse().unwrap()
}

/// Runs `work`, then restores the link that the test has cut. The link is restored after 5 s in any case, because an extra election
/// can make `work` depend on it. Returns whether node 1 still lacked a retained write when `work` completed.
async fn heal_after(cluster: &TestCluster, work: impl Future<Output = ()>) -> bool {
    let mut work = pin!(work);
    let is_done = timeout(Duration::from_secs(5), &mut work).await.is_ok();
    let lags = applied(cluster, 1) < applied(cluster, 0);
    cluster.links().heal();
    if !is_done {
        work.await;
    }
    is_done && lags
}

/// Runs rounds until one returns that it has set its race up. Only a stall or an extra election makes a second one necessary.
async fn until_provoked(cluster: &TestCluster, mut run: impl AsyncFnMut(u32) -> bool) {
    let rounds = async {
        for round in FAST_ROUNDS + 1..u32::MAX {
            place_leaders(cluster).await;
            if run(round).await {
                return;
            }
        }
    };
    within("a round that provokes the race", Box::pin(rounds)).await;
}

/// Demands that each subscriber first gets the retained message of this round, and unsubscribes it.
async fn expect_retained(subscribers: &mut [Client], round: u32) {
    for subscriber in subscribers {
        let copy = next_copy(subscriber, round).await;
        assert_eq!((number(&copy), copy.retain), (round, true));
        unsubscribe(&subscriber.session, STATE).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_right_after_a_retained_write_on_another_node_gets_no_older_message() {
    let (cluster, writer, mut subscribers) = Box::pin(start()).await;
    for round in 1..=FAST_ROUNDS {
        write(&writer, STATE, round).await;
        subscribe_all(&subscribers, of_round(STATE, round)).await;
        expect_retained(&mut subscribers, round).await;
    }
    // All nodes know the filter from now on, so a SUBACK does not wait for node 0.
    let keepers = both_kinds(&cluster, "keeper").await;
    subscribe_all(&keepers, Subscription { retain_handling: 2, ..filter(STATE) }).await;
    until_provoked(&cluster, async |round| {
        cluster.links().cut_calls(0, 1);
        let subscribing = async {
            write(&writer, STATE, round).await;
            subscribe_all(&subscribers, of_round(STATE, round)).await;
            // A node that does not wait for its replica sends the older message in this time.
            sleep(Duration::from_millis(300)).await;
        };
        let has_lagged = heal_after(&cluster, Box::pin(subscribing)).await;
        expect_retained(&mut subscribers, round).await;
        has_lagged
    })
    .await;
}

/// The reading waits for the subscriber while the live copy comes. The replica of node 1 still has the older message when the
/// reading goes on, so only the index of the live copy shows that it is outdated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lags_sends_no_retained_copy_behind_a_newer_live_one() {
    const LAST: &str = "state/z";
    let (cluster, writer, mut subscribers) = Box::pin(start()).await;
    // More than one slice comes before `STATE`, or the shard would ask for a new read index when it goes on.
    let topics: Vec<String> = (0..70).map(|part| format!("state/{part}")).chain([STATE.into(), LAST.into()]).collect();
    join_all(topics.iter().map(|topic| write(&writer, topic, 0))).await;
    until_provoked(&cluster, async |round| {
        subscribe_all(&subscribers, of_round("state/+", round)).await;
        join_all(subscribers.iter_mut().map(|subscriber| next_copy(subscriber, round))).await;
        cluster.links().cut_calls(0, 1);
        let reading = async {
            write(&writer, STATE, round).await;
            for subscriber in &mut subscribers {
                let mut copy = next_copy(subscriber, round).await;
                let mut numbers: Vec<u32> = Vec::new();
                while copy.topic != LAST {
                    numbers.extend((copy.topic == STATE).then(|| number(&copy)));
                    copy = next_copy(subscriber, round).await;
                }
                numbers.dedup();
                assert_eq!(numbers, [round]);
            }
        };
        let has_lagged = heal_after(&cluster, Box::pin(reading)).await;
        join_all(subscribers.iter().map(|subscriber| unsubscribe(&subscriber.session, "state/+"))).await;
        has_lagged
    })
    .await;
}

/// The writer does not wait for its PUBACKs. The live copies are owed to the subscription, so a newer retained copy must not
/// replace them (docs/design/replication.md#not-yet).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_copies_that_a_retained_one_has_overtaken_all_arrive_in_their_order() {
    let (cluster, writer, mut subscribers) = Box::pin(start()).await;
    until_provoked(&cluster, async |round| {
        subscribe_all(&subscribers, Subscription { retain_handling: 2, ..of_round(STATE, round) }).await;
        cluster.links().cut_calls(2, 1);
        let (numbers, before) = ([3 * round, 3 * round + 1, 3 * round + 2], applied(&cluster, 0));
        let answers = numbers.map(|value| writer.session.publish(retained(STATE, value), None));
        let mut firsts: Vec<Message> = Vec::new();
        let overtaking = async {
            until("each write has its entry", || applied(&cluster, 0) >= before + 3).await;
            subscribe_all(&subscribers, of_round(STATE, round)).await;
            firsts = join_all(subscribers.iter_mut().map(|subscriber| next_copy(subscriber, round))).await;
        };
        heal_after(&cluster, Box::pin(overtaking)).await;
        assert_eq!(within("PUBACKs", join_all(answers)).await, [Published::Accepted; 3]);
        for (subscriber, first) in subscribers.iter_mut().zip(&firsts) {
            let mut live: Vec<u32> = (!first.retain).then(|| number(first)).into_iter().collect();
            while live.last() != numbers.last() {
                let copy = next_copy(subscriber, round).await;
                live.extend((!copy.retain).then(|| number(&copy)));
            }
            assert_eq!(live, numbers);
            unsubscribe(&subscriber.session, STATE).await;
        }
        firsts.iter().all(|first| first.retain && number(first) == numbers[2])
    })
    .await;
}
