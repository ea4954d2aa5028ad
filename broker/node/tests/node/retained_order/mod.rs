//! Order of retained and live copies between nodes. Node 0 leads the retained group, node 2 has the writer, and node 1 reads
//! for a durable and a transient subscriber. A cut in one direction holds back what one of the others sends to node 1.

mod inherited;

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::{PacketId, QoS};
use covey_mqtt::session::{ConnectRequest, Connected, Ended, Message, Published, Session, Subscription};
use covey_node::NodeSession;
use covey_types::GroupId;
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::one_shard::{self, SHARD, keep_clients, publish, subscribe, unsubscribe, withhold_receipts};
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
        copy.packet_id.inspect(|packet| subscriber.session.acknowledge(*packet));
        if copy.subscription_identifiers == [round] {
            return std::sync::Arc::unwrap_or_clone(copy.message);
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

/// Returns `first` and the copies of this round that follow it, up to the live one of `last`. Demands that none is older than
/// the one before it.
async fn copies_up_to(subscriber: &mut Client, round: u32, first: Message, last: u32) -> Vec<Message> {
    let mut copies = vec![first];
    while copies.last().is_some_and(|copy| copy.retain || number(copy) != last) {
        copies.push(next_copy(subscriber, round).await);
    }
    let numbers: Vec<u32> = copies.iter().map(number).collect();
    assert!(numbers.is_sorted(), "{numbers:?}");
    copies
}

/// The writer does not wait for its PUBACKs. The live copies are owed to the subscription, so none may be dropped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_copy_overtakes_no_older_live_copy_of_a_writer_that_does_not_wait() {
    let (cluster, writer, mut subscribers) = Box::pin(start()).await;
    until_provoked(&cluster, async |round| {
        subscribe_all(&subscribers, Subscription { retain_handling: 2, ..of_round(STATE, round) }).await;
        withhold_receipts(&cluster, 2, 1).await;
        let (numbers, before) = ([3 * round, 3 * round + 1, 3 * round + 2], applied(&cluster, 0));
        let answers = numbers.map(|value| writer.session.publish(retained(STATE, value), None));
        let mut firsts: Vec<Message> = Vec::new();
        let overtaking = async {
            until("the first write has its entry", || applied(&cluster, 0) > before).await;
            // A node that does not wait for the receipts stores the other two in this time.
            timeout(Duration::from_millis(300), until("all are stored", || applied(&cluster, 0) >= before + 3))
                .await
                .ok();
            subscribe_all(&subscribers, of_round(STATE, round)).await;
            firsts = join_all(subscribers.iter_mut().map(|subscriber| next_copy(subscriber, round))).await;
        };
        heal_after(&cluster, Box::pin(overtaking)).await;
        // The last write does not depend on the futures of the others being polled.
        for (subscriber, first) in subscribers.iter_mut().zip(&firsts) {
            let copies = copies_up_to(subscriber, round, first.clone(), numbers[2]).await;
            assert_eq!(copies.iter().filter(|copy| !copy.retain).map(number).collect::<Vec<_>>(), numbers);
            unsubscribe(&subscriber.session, STATE).await;
        }
        assert_eq!(within("PUBACKs", join_all(answers)).await, [Published::Accepted; 3]);
        firsts.iter().all(|first| first.retain)
    })
    .await;
}

/// The second publish waits for receipts of the first one. Stored at the end of its connection, it could replace the will, or a
/// message that the client has published since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_publish_that_waits_for_receipts_outlives_a_disconnect_but_not_a_broken_connection() {
    let (cluster, _, subscribers) = Box::pin(start()).await;
    subscribe_all(&subscribers, filter("state/+")).await;
    let mut watcher = cluster.admit(2, request("watcher", 0)).await;
    subscribe(&watcher.session, of_round("state/+", 1)).await;
    for (drop_will, expected) in [(false, &[3][..]), (true, &[2, 3])] {
        place_leaders(&cluster).await;
        let writer = cluster.admit(2, request("device", 600)).await;
        withhold_receipts(&cluster, 2, 1).await;
        let _answers = [1, 2].map(|value| writer.session.publish(retained(STATE, value), None));
        assert_eq!(number(&next_copy(&mut watcher, 1).await), 1);
        let ended = writer.session.end(Ended { drop_will, expiry: None }).unwrap();
        cluster.links().heal();
        within("the end", ended).await;
        write(&cluster.admit(2, request("next", 0)).await, STATE, 3).await;
        for value in expected {
            assert_eq!(number(&next_copy(&mut watcher, 1).await), *value);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_publish_that_waits_for_receipts_holds_up_no_earlier_publish() {
    let (cluster, writer, subscribers) = Box::pin(start()).await;
    subscribe_all(&subscribers, filter(STATE)).await;
    let mut watcher = cluster.admit(2, request("watcher", 0)).await;
    until_provoked(&cluster, async |round| {
        subscribe(&watcher.session, Subscription { retain_handling: 2, ..of_round("other", round) }).await;
        withhold_receipts(&cluster, 2, 1).await;
        let publishes = [retained(STATE, 1), retained("other", round), retained(STATE, 3)];
        let [mut first, second, third] = publishes.map(|message| Box::pin(writer.session.publish(message, None)));
        let mut is_before_receipts = false;
        let watching = async {
            assert_eq!(number(&next_copy(&mut watcher, round).await), round);
            is_before_receipts = (&mut first).now_or_never().is_none();
        };
        let is_in_time = timeout(Duration::from_secs(2), Box::pin(watching)).await.is_ok();
        cluster.links().heal();
        within("PUBACKs", join_all([second, third])).await;
        is_in_time && is_before_receipts
    })
    .await;
}

/// A copy for a subscription at QoS 0 has no receipt, so the PUBACK does not wait for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_live_copy_at_qos_0_does_not_follow_a_newer_retained_one() {
    let (cluster, writer, mut subscribers) = Box::pin(start()).await;
    until_provoked(&cluster, async |round| {
        let subscribe_all = async |subscribers: &[Client], retain_handling| {
            let wanted = Subscription { qos: QoS::AtMostOnce, retain_handling, ..of_round(STATE, round) };
            within("SUBACKs", join_all(subscribers.iter().map(|one| one.session.subscribe(vec![wanted.clone()]))))
                .await;
        };
        subscribe_all(&subscribers, 2).await;
        cluster.links().delay_calls(2, 1, Duration::from_millis(500));
        write(&writer, STATE, 3 * round).await;
        write(&writer, STATE, 3 * round + 1).await;
        subscribe_all(&subscribers, 0).await;
        let firsts = join_all(subscribers.iter_mut().map(|subscriber| next_copy(subscriber, round))).await;
        cluster.links().delay_calls(2, 1, Duration::ZERO);
        write(&writer, STATE, 3 * round + 2).await;
        for (subscriber, first) in subscribers.iter_mut().zip(&firsts) {
            copies_up_to(subscriber, round, first.clone(), 3 * round + 2).await;
            unsubscribe(&subscriber.session, STATE).await;
        }
        firsts.iter().all(|first| first.retain) && cluster.counts.outdated.swap(0, Ordering::Relaxed) > 0
    })
    .await;
    assert_eq!(cluster.counts.unrouted.load(Ordering::Relaxed), 0, "no queue was full");
}

/// Returns a single node, a writer, and a durable subscriber that gets the retained message of [`STATE`] only after it has
/// acknowledged another one.
async fn two_retained_for_a_window_of_one() -> (TestCluster, Client, Client) {
    let cluster = one_shard::single_node().await;
    let writer = cluster.admit(0, request("writer", 0)).await;
    let subscriber = cluster.admit(0, ConnectRequest { receive_maximum: 1, ..request("subscriber", 600) }).await;
    join_all(["state/a", STATE].map(|topic| write(&writer, topic, 0))).await;
    subscribe(&subscriber.session, of_round("state/+", 1)).await;
    (cluster, writer, subscriber)
}

/// The subscriber would keep the older message for good.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_copy_at_qos_0_waits_for_the_retained_one_in_the_queue_of_a_durable_session() {
    let (_cluster, writer, mut subscriber) = Box::pin(two_retained_for_a_window_of_one()).await;
    let first = delivery(&mut subscriber).await;
    for live in [retained(STATE, 1), message(STATE, "2")] {
        publish(&writer.session, Message { qos: QoS::AtMostOnce, ..live }).await;
    }
    // The leader has handled both when it answers this one.
    publish(&writer.session, message("state/other", "0")).await;
    subscriber.session.acknowledge(first.packet_id.unwrap());
    let mut copies = Vec::new();
    while copies.len() < 3 {
        let copy = next_copy(&mut subscriber, 1).await;
        copies.extend((copy.topic == STATE).then(|| (number(&copy), copy.retain)));
    }
    assert_eq!(copies, [(0, true), (1, false), (2, false)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_takes_no_retained_messages_gets_its_live_copies_at_the_limits_of_bytes_and_time() {
    let (_cluster, writer, mut subscriber) = Box::pin(two_retained_for_a_window_of_one()).await;
    delivery(&mut subscriber).await;
    let send = async |payload: &str| {
        publish(&writer.session, Message { qos: QoS::AtMostOnce, retain: true, ..message(STATE, payload) }).await;
    };
    let large = "x".repeat(150 << 10);
    for payload in [&large, &large, "above the limit"] {
        send(payload).await;
    }
    for length in [large.len(), large.len(), 15] {
        assert_eq!(
            timeout(Duration::from_secs(10), delivery(&mut subscriber)).await.unwrap().message.payload.len(),
            length
        );
    }
    send("late").await;
    assert_eq!(delivery(&mut subscriber).await.message.payload, "late");
}

/// Publishes values as retained messages of QoS 0, without waiting.
fn burst(writer: &Client, values: std::ops::RangeInclusive<u32>) {
    for value in values {
        writer.session.publish_unanswered(Message { qos: QoS::AtMostOnce, ..retained(STATE, value) });
    }
}

/// On one thread, the whole burst waits before the first message is stored.
#[tokio::test]
async fn a_burst_at_qos_0_to_one_topic_takes_one_commit_and_reaches_subscribers_whole() {
    let cluster = one_shard::single_node().await;
    let writer = cluster.admit(0, request("writer", 0)).await;
    let mut subscribers = join_all([600, 0].map(|expiry| cluster.admit(0, request(&expiry.to_string(), expiry)))).await;
    subscribe_all(&subscribers, Subscription { retain_handling: 2, ..of_round(STATE, 1) }).await;
    write(&writer, "other", 0).await;
    let before = cluster.node(0).group_status(GroupId::RETAINED).last;
    burst(&writer, 1..=500);
    for subscriber in &mut subscribers {
        for value in 1..=500 {
            assert_eq!(number(&next_copy(subscriber, 1).await), value);
        }
    }
    subscribe_all(&subscribers, of_round(STATE, 500)).await;
    expect_retained(&mut subscribers, 500).await;
    // The group may also have committed its time.
    assert!(applied(&cluster, 0) <= before + 2, "{} entries", applied(&cluster, 0) - before);
}

#[tokio::test]
async fn the_late_live_copies_of_superseded_messages_do_not_follow_the_stored_one() {
    let (cluster, writer, mut subscribers) = Box::pin(start()).await;
    let mut watcher = cluster.admit(2, request("watcher", 0)).await;
    until_provoked(&cluster, async |round| {
        let (live, stored) = (Subscription { retain_handling: 2, ..of_round(STATE, round) }, 10 * round + 5);
        subscribe(&watcher.session, live.clone()).await;
        subscribe_all(&subscribers, live).await;
        cluster.links().delay_calls(2, 1, Duration::from_millis(500));
        burst(&writer, 10 * round..=stored);
        while number(&next_copy(&mut watcher, round).await) < stored {}
        subscribe_all(&subscribers, of_round(STATE, round)).await;
        let firsts = join_all(subscribers.iter_mut().map(|subscriber| next_copy(subscriber, round))).await;
        cluster.links().delay_calls(2, 1, Duration::ZERO);
        write(&writer, STATE, stored + 1).await;
        for (subscriber, first) in subscribers.iter_mut().zip(&firsts) {
            copies_up_to(subscriber, round, first.clone(), stored + 1).await;
            unsubscribe(&subscriber.session, STATE).await;
        }
        firsts.iter().all(|first| first.retain) && cluster.counts.outdated.swap(0, Ordering::Relaxed) > 0
    })
    .await;
}

#[tokio::test]
async fn qos_0_messages_that_wait_for_the_commit_of_another_are_charged() {
    let (cluster, writer, _) = Box::pin(start()).await;
    (0..2).for_each(|other| cluster.links().cut_calls(2, other));
    for retain in [true, true, false] {
        let large = Message { qos: QoS::AtMostOnce, retain, ..message(STATE, &"x".repeat(10_000)) };
        writer.session.publish_unanswered(large);
    }
    // They leave the queue of their session in this time.
    sleep(Duration::from_millis(100)).await;
    assert!(cluster.node(2).buffered_bytes() > 30_000);
    cluster.links().heal();
    until("the memory is released", || cluster.node(2).buffered_bytes() == 0).await;
}

#[tokio::test]
async fn retained_publishes_at_qos_2_to_different_topics_share_their_commits() {
    let cluster = one_shard::single_node().await;
    for expiry in [0, 600] {
        let (writer, before) = (cluster.admit(0, request(&expiry.to_string(), expiry)).await, applied(&cluster, 0));
        let answers = (1..=60).map(|packet| {
            let message = Message { qos: QoS::ExactlyOnce, ..retained(&format!("state/{packet}"), 0) };
            writer.session.publish(message, PacketId::new(packet))
        });
        assert_eq!(within("PUBRECs", join_all(answers)).await, [Published::NoMatchingSubscribers; 60]);
        assert!(applied(&cluster, 0) < before + 10, "{} entries", applied(&cluster, 0) - before);
    }
}

#[tokio::test]
async fn qos_2_does_not_make_a_retained_publish_of_a_transient_session_follow_its_next_connection() {
    let (cluster, _, mut subscribers) = Box::pin(start()).await;
    for (round, unrelated, own) in [(3, PacketId::new(1), None), (4, None, PacketId::new(1))] {
        place_leaders(&cluster).await;
        let former = cluster.admit(2, request("device", 0)).await;
        let send = |message: Message, packet: Option<PacketId>| {
            let qos = if packet.is_some() { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
            former.session.publish(Message { qos, ..message }, packet)
        };
        cluster.links().cut_calls(2, 0);
        drop((send(message("other", "0"), unrelated), send(retained(STATE, 1), None)));
        let old = send(retained(STATE, 2), own);
        former.session.end(Ended { drop_will: false, expiry: None });
        let mut next = None;
        heal_after(&cluster, async { next = Some(cluster.admit(2, request("device", 0)).await) }).await;
        // On one thread, nothing has crossed the link yet.
        let new = next.as_ref().unwrap().session.publish(retained(STATE, round), None);
        within("the answers", join_all([old, new])).await;
        subscribe_all(&subscribers, of_round(STATE, round)).await;
        expect_retained(&mut subscribers, round).await;
    }
}

/// On one thread, all publishes wait before the shard answers.
#[tokio::test]
async fn behind_a_packet_id_that_is_not_reserved_nothing_is_stored_and_qos_0_is_counted() {
    let cluster = one_shard::single_node().await;
    for retain in [false, true] {
        let former = cluster.admit(0, request("device", 600)).await;
        let next = cluster.admit(0, request("device", 600)).await;
        let stale = Message { qos: QoS::ExactlyOnce, retain, ..message("first", "0") };
        drop(former.session.publish(stale, PacketId::new(1)));
        former.session.publish_unanswered(Message { qos: QoS::AtMostOnce, ..message("plain", "0") });
        burst(&former, 1..=2);
        until("the queue is given up", || cluster.counts.unrouted.load(Ordering::Relaxed) > 0).await;
        // The writes of a client id are committed in order.
        write(&next, "last", 0).await;
        assert_eq!(cluster.node(0).retained_size().0, 1);
        assert_eq!(cluster.counts.unrouted.swap(0, Ordering::Relaxed), 3);
    }
}
