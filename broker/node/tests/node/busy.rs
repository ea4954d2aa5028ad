//! Sessions on a node whose scheduler has a long queue. All tests have one thread, so that the order of tasks is that of the scheduler.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::QoS;
use covey_mqtt::scheduler::{Class, Scheduler};
use covey_mqtt::session::{Close, ConnectRequest, Ended, Event, Message, Session, Sessions, Subscription};
use futures::future::{join, join_all};
use tokio::task::{JoinSet, yield_now};

use crate::one_shard::{disconnect, publish, single_node, subscribe, take};
use crate::test_cluster::{delivery, filter, message, request};

/// Returns the class of the user of all sessions here.
fn user(scheduler: &Scheduler) -> Class {
    scheduler.user(&request("any", 0).principal)
}

/// Starts tasks that together take so many milliseconds for one turn each. They end with the result.
async fn crowd(scheduler: &Scheduler, count: usize) -> JoinSet<()> {
    let busy = async || loop {
        std::thread::sleep(Duration::from_millis(1));
        yield_now().await;
    };
    let tasks = (0..count).map(|_| scheduler.run(user(scheduler), busy())).collect();
    yield_now().await;
    scheduler.behind_waiting_tasks().await;
    tasks
}

#[tokio::test]
async fn a_connect_does_not_overtake_the_disconnect_of_its_client() {
    let cluster = single_node().await;
    let mut watcher = cluster.admitted(0, "watcher").await;
    subscribe(&watcher.session, filter("state")).await;
    let device = ConnectRequest { will: Some(message("state", "gone")), ..request("device", 0) };
    let former = cluster.admit(0, device.clone()).await;

    let scheduler = cluster.sessions(0).scheduler();
    let busy = crowd(scheduler, 150).await;
    let leaving = scheduler.run(user(scheduler), async {
        // Other packets precede the DISCONNECT.
        former.backlog.set_busy(true);
        yield_now().await;
        drop(former.session.end(Ended { drop_will: true, expiry: None }));
    });
    let ((), next) = join(leaving, scheduler.run(Class::Handshake, cluster.admit(0, device))).await;
    drop(busy);
    publish(&next.session, message("state", "online")).await;
    assert_eq!(take(&mut watcher).await, "online");
}

#[tokio::test]
async fn a_leader_drops_qos_0_messages_that_would_keep_it_busy_for_seconds() {
    // They fit into their window.
    const MESSAGES: u64 = 20_000;
    let cluster = single_node().await;
    let wanted = |text| Subscription { qos: QoS::AtMostOnce, ..filter(text) };
    let sent = |topic| Message { qos: QoS::AtMostOnce, ..message(topic, "x") };
    // Offline sessions have to be matched, and no link drops their copies.
    let offline = async |number| {
        let session = cluster.admitted(0, &format!("offline-{number}")).await.session;
        session.subscribe(vec![wanted("flood")]).await;
        disconnect(&session).await;
    };
    join_all((0..4000).map(offline)).await;
    let mut client = cluster.admitted(0, "client").await;
    client.session.subscribe(vec![wanted("later")]).await;

    let dropped_of = async |messages| {
        (0..messages).for_each(|_| drop(client.session.publish(sent("flood"), None)));
        client.session.subscribe(vec![wanted("behind the flood")]).await;
        cluster.counts.unrouted.load(Ordering::Relaxed)
    };
    assert_eq!(dropped_of(30).await, 0);
    let dropped = dropped_of(MESSAGES).await;
    assert!((1..MESSAGES).contains(&dropped), "{dropped} messages were dropped");
    publish(&client.session, sent("later")).await;
    assert_eq!(delivery(&mut client).await.message.topic.as_str(), "later");
}

#[tokio::test]
async fn the_queued_publishes_of_a_connection_that_has_ended_precede_those_of_the_next() {
    let cluster = single_node().await;
    let retained = |payload| Message { retain: true, ..message("state", payload) };
    let former = cluster.admit(0, request("device", 0)).await;

    let busy = crowd(cluster.sessions(0).scheduler(), 500).await;
    // The second one waits for the first, and their task then for its turn.
    drop(["first", "second"].map(|payload| former.session.publish(retained(payload), None)));
    yield_now().await;
    drop(former.session.end(Ended { drop_will: true, expiry: None }));
    drop(former);
    let mut next = cluster.admit(0, request("device", 0)).await;
    publish(&next.session, retained("third")).await;
    drop(busy);
    subscribe(&next.session, filter("state")).await;
    assert_eq!(take(&mut next).await, "third");
}

#[tokio::test]
async fn a_connection_that_is_always_busy_is_taken_over() {
    let cluster = single_node().await;
    let mut former = cluster.admitted(0, "device").await;
    former.backlog.set_busy(true);
    cluster.admitted(0, "device").await;
    assert!(matches!(former.events.try_recv(), Some(Event::Close(Close::TakenOver))));
}

#[tokio::test]
async fn a_burst_is_kept_for_a_connection_that_waits_for_its_turn_longer_than_a_client_may() {
    const MESSAGES: usize = 2000;
    let cluster = single_node().await;
    let mut monitor = cluster.admit(0, request("monitor", 0)).await;
    subscribe(&monitor.session, filter("state")).await;
    let publisher = cluster.admit(0, request("publisher", 0)).await;

    let scheduler = cluster.sessions(0).scheduler();
    let mut busy = crowd(scheduler, 2200).await;
    (0..MESSAGES).for_each(|_| drop(publisher.session.publish(message("state", "offline"), None)));
    // The first turn writes the deliveries, and the second one reads their acknowledgements.
    let connection = async {
        yield_now().await;
        busy.abort_all();
        for _ in 0..MESSAGES {
            assert_eq!(take(&mut monitor).await, "offline");
        }
    };
    scheduler.run(user(scheduler), connection).await;
}
