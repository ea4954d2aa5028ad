//! Messages for many durable sessions (docs/adr/0057-broadcasts.md).

use std::time::Duration;

use covey_codec::{PacketId, QoS};
use covey_mqtt::crowding;
use covey_mqtt::session::{ConnectRequest, Connected, Ended, Message, Published, Session};
use covey_node::NodeSession;
use futures::future::join_all;
use tokio::task::JoinSet;

use crate::one_shard::{disconnect, publish, single_node, subscribe, take};
use crate::test_cluster::{TestCluster, filter, message, request, within};

/// Broadcasts that fit into the window at once.
const WINDOW: usize = 32;
/// Broadcasts of a test. They fit into the bytes that a node may have on their way to a shard.
const BURST: usize = 3 * WINDOW;

/// Returns a node on which 512 offline sessions subscribe to `news/#`, and a client that gets all messages.
async fn audience() -> (TestCluster, Connected<NodeSession>) {
    let cluster = single_node().await;
    let offline = async |number| {
        let session = cluster.admitted(0, &format!("offline-{number}")).await.session;
        subscribe(&session, filter("news/#")).await;
        disconnect(&session).await;
    };
    join_all((0..512).map(offline)).await;
    let watcher = cluster.admit(0, request("watcher", 600)).await;
    subscribe(&watcher.session, filter("#")).await;
    // The node counts subscribers once a second, on this thread, so its timer fires before this one.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    (cluster, watcher)
}

fn news(number: usize) -> Message {
    message(&format!("news/{number}"), &number.to_string())
}

/// Takes messages up to the one with this payload. They must be the first broadcasts, in order. Returns their number.
async fn broadcasts_before(watcher: &mut Connected<NodeSession>, last: &str) -> usize {
    let mut count = 0;
    loop {
        let payload = take(watcher).await;
        if payload == last {
            return count;
        }
        assert_eq!(payload, count.to_string());
        count += 1;
    }
}

#[tokio::test]
async fn a_message_of_another_client_passes_a_burst_of_broadcasts() {
    let (cluster, mut watcher) = audience().await;
    let publisher = cluster.admitted(0, "publisher").await;
    let answers: JoinSet<_> = (0..BURST).map(|number| publisher.session.publish(news(number), None)).collect();
    publish(&watcher.session, message("jobs", "job")).await;
    assert_eq!(broadcasts_before(&mut watcher, "job").await, WINDOW);
    assert_eq!(within("PUBACKs", answers.join_all()).await, [Published::Accepted; BURST]);
}

#[tokio::test]
async fn broadcasts_of_all_kinds_keep_their_order_with_the_other_messages_of_their_client() {
    let (cluster, mut watcher) = audience().await;
    let publisher = cluster.admitted(0, "publisher").await;
    let send = |number: usize| {
        let packet = PacketId::new(number.try_into().unwrap()).filter(|_| number % 7 == 1);
        let qos = if packet.is_some() { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
        publisher.session.publish(Message { qos, retain: number % 3 == 1, ..news(number) }, packet)
    };
    let _answers: JoinSet<_> = (0..BURST).map(send).collect();
    publish(&publisher.session, message("jobs", "job")).await;
    assert_eq!(broadcasts_before(&mut watcher, "job").await, BURST);
}

#[tokio::test]
async fn broadcasts_that_wait_when_their_connection_breaks_precede_its_will() {
    let (cluster, mut watcher) = audience().await;
    let publisher =
        cluster.admit(0, ConnectRequest { will: Some(message("state", "gone")), ..request("publisher", 0) }).await;
    let _answers: Vec<_> = (0..BURST).map(|number| publisher.session.publish(news(number), None)).collect();
    drop(publisher.session.end(Ended { drop_will: false, expiry: None }));
    drop(publisher);
    assert_eq!(broadcasts_before(&mut watcher, "gone").await, BURST);
}

#[tokio::test]
async fn broadcasts_that_wait_at_a_takeover_do_not_follow_the_messages_of_the_next_connection() {
    let (cluster, mut watcher) = audience().await;
    let former = cluster.admitted(0, "publisher").await;
    // They keep their permits.
    let answers: Vec<_> = (0..BURST).map(|number| former.session.publish(news(number), None)).collect();
    let next = cluster.admitted(0, "publisher").await;
    publish(&next.session, message("jobs", "first")).await;
    drop((answers, former.session.end(Ended { drop_will: false, expiry: None })));
    for payload in ["second", "third"] {
        publish(&next.session, message("news/next", payload)).await;
    }
    assert!(broadcasts_before(&mut watcher, "first").await < BURST);
    assert_eq!([take(&mut watcher).await, take(&mut watcher).await], ["second", "third"]);
}

#[tokio::test]
async fn the_work_of_broadcasts_at_qos_0_ends_the_turn_of_their_publisher() {
    let (_cluster, client) = audience().await;
    let send = |topic| client.session.publish_unanswered(Message { qos: QoS::AtMostOnce, ..message(topic, "") });
    let must_yield = |topic| crowding::watch(|| (0..2).for_each(|_| drop(send(topic)))).1;
    assert_eq!(["jobs", "news/a"].map(must_yield), [false, true]);
}
