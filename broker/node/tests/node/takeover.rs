//! Connections on several nodes that compete for one client id.

use std::time::Duration;

use covey_codec::{PacketId, QoS, ReasonCode};
use covey_mqtt::events::Receiver;
use covey_mqtt::session::{Close, ConnectRequest, Ended, Event, Message, Published, Session, Sessions, Subscription};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::timeout;

use crate::one_shard::{self, SHARD, disconnect, keep_clients, publish, subscribe, take, undisturbed};
use crate::test_cluster::{TestCluster, filter, message, receive, request, text, until, within};

const BROKEN: Ended = Ended { drop_will: false, expiry: None };

/// Waits until a connection is closed, and returns why.
async fn closed(events: &mut Receiver) -> Close {
    loop {
        let event = within("the connection is closed", events.recv()).await;
        if let Event::Close(why) = event.expect("the events ended without a reason") {
            return why;
        }
    }
}

/// Lets 100 connections on three nodes claim a session that has a subscription and a queued message.
async fn race(cluster: &TestCluster, publisher: &impl Session, wanted: ConnectRequest) {
    let client = wanted.client_id.as_str();
    let former = cluster.admitted(0, client).await;
    subscribe(&former.session, filter(client)).await;
    disconnect(&former.session).await;
    assert_eq!(publish(publisher, message(client, "queued")).await, Published::Accepted);

    let all = join_all((0..100).map(|number| cluster.admit(number % 3, wanted.clone()))).await;
    assert!(all.iter().all(|connected| connected.session_present != wanted.clean_start), "{client}");
    let open = || all.iter().filter(|connected| !connected.events.is_closed()).count();
    until("at most one connection is open", || open() <= 1).await;
    let (losers, mut winners): (Vec<_>, Vec<_>) = all.into_iter().partition(|connected| connected.events.is_closed());
    assert_eq!(winners.len(), 1, "{client}");
    for mut loser in losers {
        assert_eq!(closed(&mut loser.events).await, Close::TakenOver, "{client}");
        loser.session.end(BROKEN);
    }

    // The ends of the losers take nothing from the winner.
    let winner = &mut winners[0];
    if wanted.clean_start {
        // The former subscription would deliver this one first. The answer says less: a shard accepts a repetition.
        assert_ne!(publish(publisher, message(client, "unwanted")).await, Published::QuotaExceeded);
        subscribe(&winner.session, filter(client)).await;
    } else {
        assert_eq!(take(winner).await, "queued");
    }
    assert_eq!(publish(publisher, message(client, "live")).await, Published::Accepted, "{client}");
    assert_eq!(take(winner).await, "live", "{client}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_a_hundred_connects_with_one_client_id_one_wins_and_the_others_are_taken_over() {
    let cluster = one_shard::cluster(keep_clients).await;
    let publisher = cluster.admitted(1, "publisher").await;
    for (client, clean_start, expiry) in [("resumed", false, 600), ("clean", true, 600), ("transient", true, 0)] {
        let wanted = ConnectRequest { clean_start, ..request(client, expiry) };
        Box::pin(race(&cluster, &publisher.session, wanted)).await;
    }
}

/// The task of the first connection runs late, as on a busy node.
async fn register_late(cluster: &mut TestCluster) -> Option<()> {
    cluster.all_serve().await;
    let mut first = Box::pin(cluster.sessions(1).connect(request("worker", 600)));
    // The answer is there at the first poll if the lease has lapsed, or if this thread has stalled.
    if first.as_mut().now_or_never().is_some() {
        return None;
    }
    let mut second = cluster.admitted(1, "worker").await;
    // The first claim is dropped if the shard has no leader for some seconds.
    if !second.session_present {
        return None;
    }
    let _third = cluster.admitted(0, "worker").await;
    assert_eq!(closed(&mut second.events).await, Close::TakenOver);
    // A refusal is right as well.
    if let Ok(mut first) = within("CONNACK", first).await {
        second.session.end(BROKEN);
        assert_eq!(closed(&mut first.events).await, Close::TakenOver);
    }
    Some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_is_taken_over_twice_before_it_is_registered_is_closed() {
    undisturbed(keep_clients, register_late).await;
}

/// The node of the old connection keeps its epoch, so it is the shard that has to refuse the requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_is_taken_over_while_its_node_is_cut_off_cannot_change_the_session_any_more() {
    let cluster = one_shard::cluster(keep_clients).await;
    let job = |payload: &str| Message { qos: QoS::ExactlyOnce, ..message("jobs", payload) };
    let unreleased = PacketId::new(1).unwrap();
    let mut old = cluster.admit(1, request("worker", 600)).await;
    within("SUBACK", old.session.subscribe(vec![Subscription { qos: QoS::ExactlyOnce, ..filter("jobs") }])).await;
    assert_eq!(within("PUBREC", old.session.publish(job("first"), Some(unreleased))).await, Published::Accepted);
    let (first, packet) = receive(&mut old).await;

    cluster.links().cut(1, 0);
    cluster.links().cut(1, 2);
    let mut new = cluster.admitted(0, "worker").await;
    assert_eq!(receive(&mut new).await, (first, packet));
    assert_eq!(old.events.waiting(), 0, "the old connection has not learnt of the takeover");
    let mut answers = FuturesUnordered::new();
    answers.push(old.session.publish(job("late"), PacketId::new(2)).map(|_| "PUBREC").boxed());
    answers.push(old.session.received(packet).map(|_| "PUBREL").boxed());
    answers.push(old.session.release(unreleased).map(|_| "PUBCOMP").boxed());
    answers.push(old.session.unsubscribe(vec![text("jobs")]).map(|_| "UNSUBACK").boxed());
    assert_eq!(answers.next().now_or_never(), None);

    cluster.links().heal();
    assert_eq!(closed(&mut old.events).await, Close::TakenOver);
    // The shard answers the calls of a node in order, so it has judged those of the old connection before this claim.
    let publisher = cluster.admitted(1, "publisher").await;
    assert_eq!(answers.next().now_or_never(), None);
    assert_eq!(publish(&publisher.session, message("jobs", "last")).await, Published::Accepted);
    assert_eq!(receive(&mut new).await.0, "last");
    assert!(within("PUBCOMP", new.session.release(unreleased)).await, "the packet id was still in use");
    assert_eq!(answers.next().now_or_never(), None);
}

/// The lease of node 1 lapses during the claim. It returns only a minute later, when the epoch of the lost node 2 is over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connect_does_not_wait_for_a_lease_beyond_its_deadline() {
    let cluster = one_shard::cluster(|config| {
        keep_clients(config);
        config.fence.lease = Duration::from_secs(3);
    })
    .await;
    cluster.lead(SHARD, 0).await;
    cluster.all_serve().await;
    let (links, sessions) = (cluster.links(), cluster.sessions(1));
    (0..2).for_each(|other| links.cut(2, other));
    links.cut_calls(1, 0);
    let lapse = async {
        until("the lease lapses", || !sessions.is_serving()).await;
        links.heal_calls(1, 0);
    };
    let answered = timeout(Duration::from_secs(20), sessions.connect(request("c", 600)));
    assert_eq!(tokio::join!(answered, lapse).0.map(Result::err), Ok(Some(ReasonCode::ServerUnavailable)));
}
