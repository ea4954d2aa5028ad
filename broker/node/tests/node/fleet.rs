//! A node with many sessions: the numbers that it reports about them, and work that must not visit them all.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_mqtt::session::{ConnectRequest, Ended, Session as _};
use covey_node::DurableTotals;
use futures::future::join_all;
use tokio::time::interval;

use crate::one_shard::{disconnect, publish, single_node_with, subscribe};
use crate::test_cluster::{delivery, filter, message, request, until, within};

#[tokio::test]
async fn the_totals_of_many_sessions_are_read_in_steps_and_count_each_once() {
    let cluster = single_node_with(|config| config.cluster.shards = 2).await;
    let offline = async |number| {
        let session = cluster.admitted(0, &format!("offline-{number}")).await.session;
        subscribe(&session, filter("all")).await;
        disconnect(&session).await;
    };
    join_all((0..1200).map(offline)).await;
    let worker = cluster.admitted(0, "worker").await;
    subscribe(&worker.session, filter("$share/workers/all")).await;
    publish(&cluster.admit(0, request("transient", 0)).await.session, message("all", "x")).await;

    let steps: Vec<_> = DurableTotals::default().steps(cluster.node(0)).collect();
    let offline: Vec<_> = [0].into_iter().chain(steps.iter().map(|so_far| so_far.offline)).collect();
    assert!(offline.is_sorted_by(|before, after| after - before <= 256), "{offline:?}");
    let all = steps.last().unwrap();
    assert_eq!((all.online, all.offline, all.subscriptions, all.queued), (1, 1200, 1201, 1201));
    assert_eq!(cluster.node(0).durable_sessions(), 1201);
}

#[tokio::test]
async fn a_share_whose_member_acknowledges_nothing_becomes_a_slow_consumer() {
    let cluster = single_node_with(|_| ()).await;
    let mut worker = cluster.admitted(0, "worker").await;
    subscribe(&worker.session, filter("$share/workers/jobs")).await;
    publish(&worker.session, message("jobs", "x")).await;
    delivery(&mut worker).await;
    let (mut totals, mut ticks) = (DurableTotals::default(), interval(Duration::from_secs(1)));
    let mut slow = || totals.steps(cluster.node(0)).last().unwrap_or_default().slow;
    assert_eq!(slow(), 0);
    within("the share is slow", async {
        while slow() != 1 {
            ticks.tick().await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_connection_counts_until_it_ends_or_is_taken_over() {
    let cluster = single_node_with(|_| ()).await;
    let counts = || (cluster.node(0).transient_sessions(), cluster.node(0).clients_by_user().get("someone").copied());
    let durable = cluster.admit(0, request("durable", 600)).await;
    let former = cluster.admit(0, request("transient", 0)).await;
    let next = cluster.admit(0, request("transient", 0)).await;
    assert_eq!(counts(), (1, Some(2)));
    let left = [former, next, durable].map(|client| {
        client.session.end(Ended { drop_will: true, expiry: None });
        counts()
    });
    assert_eq!(left, [(1, Some(2)), (0, Some(1)), (0, None)]);
}

/// The sweep of the search takes 512 inboxes a second, so it would find these at different times.
#[tokio::test]
async fn the_expired_messages_of_half_full_queues_are_found_together_among_many_sessions() {
    let cluster = single_node_with(|config| config.sessions.max_queued_messages = 4).await;
    let mut clients = Vec::new();
    for number in 0..4 {
        let wanted = ConnectRequest { receive_maximum: 1, ..request(&format!("full-{number}"), 600) };
        let client = cluster.admit(0, wanted).await;
        subscribe(&client.session, filter("jobs")).await;
        clients.push(client);
        let other = async |other| disconnect(&cluster.admitted(0, &format!("{number}-{other}")).await.session).await;
        join_all((0..1000).map(other)).await;
    }
    let (publisher, mut expiring) = (cluster.admitted(0, "publisher").await, message("jobs", "expiring"));
    expiring.properties.message_expiry_interval = Some(2);
    publish(&publisher.session, message("jobs", "sent")).await;
    for client in &mut clients {
        delivery(client).await;
    }
    // Two queues become half full while their clients are offline, and two before their clients leave.
    join_all(clients.iter().step_by(2).map(|client| disconnect(&client.session))).await;
    publish(&publisher.session, expiring).await;
    join_all(clients.iter().skip(1).step_by(2).map(|client| disconnect(&client.session))).await;

    let expired = || cluster.counts.expired.load(Ordering::Relaxed);
    until("a message has expired", || expired() > 0).await;
    assert_eq!(expired(), 4);
}
