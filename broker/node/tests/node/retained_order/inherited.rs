//! Late live copies for a durable session whose retained messages were read by a former leader, or for a former connection.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_mqtt::session::Subscription;

use super::{Client, STATE, applied, burst, copies_up_to, next_copy, of_round, start, until_provoked, write};
use crate::one_shard::{SHARD, disconnect, subscribe, unsubscribe};
use crate::test_cluster::{TestCluster, request, until};

/// Has the last of six messages stored. The writer's node routes them only after the links are healed, since it misses the answer.
async fn store_without_routing(cluster: &TestCluster, writer: &Client, last: u32) {
    let before = applied(cluster, 0);
    cluster.links().delay_calls(2, 0, Duration::from_millis(200));
    burst(writer, last - 5..=last);
    until("the burst is stored", || applied(cluster, 0) > before).await;
    cluster.links().cut_calls(2, 0);
    cluster.links().delay_calls(2, 0, Duration::ZERO);
}

fn take_outdated(cluster: &TestCluster) -> u64 {
    cluster.counts.outdated.swap(0, Ordering::Relaxed)
}

#[tokio::test]
async fn a_new_leader_sends_no_live_copy_behind_a_newer_retained_one_of_its_predecessor() {
    let (cluster, writer, mut subscribers) = Box::pin(start()).await;
    let subscriber = &mut subscribers[0];
    until_provoked(&cluster, async |round| {
        let stored = 10 * round + 5;
        subscribe(&subscriber.session, Subscription { retain_handling: 2, ..of_round(STATE, round) }).await;
        store_without_routing(&cluster, &writer, stored).await;
        subscribe(&subscriber.session, of_round(STATE, round)).await;
        let first = next_copy(subscriber, round).await;
        cluster.lead(SHARD, 2).await;
        // The answer shows that the new leader knows the connection.
        unsubscribe(&subscriber.session, "other").await;
        let is_set_up = first.retain && take_outdated(&cluster) == 0;
        cluster.links().heal();
        write(&writer, STATE, stored + 1).await;
        copies_up_to(subscriber, round, first, stored + 1).await;
        unsubscribe(&subscriber.session, STATE).await;
        take_outdated(&cluster) > 0 && is_set_up
    })
    .await;
}

#[tokio::test]
async fn a_next_connection_gets_no_live_copy_behind_a_newer_retained_one_of_the_former() {
    let (cluster, writer, _) = Box::pin(start()).await;
    until_provoked(&cluster, async |round| {
        let (stored, client) = (10 * round + 5, format!("returning-{round}"));
        let mut former = cluster.admit(1, request(&client, 600)).await;
        subscribe(&former.session, Subscription { retain_handling: 2, ..of_round(STATE, round) }).await;
        store_without_routing(&cluster, &writer, stored).await;
        subscribe(&former.session, of_round(STATE, round)).await;
        let first = next_copy(&mut former, round).await;
        disconnect(&former.session).await;
        let mut next = cluster.admit(1, request(&client, 600)).await;
        let is_set_up = first.retain && take_outdated(&cluster) == 0;
        cluster.links().heal();
        write(&writer, STATE, stored + 1).await;
        copies_up_to(&mut next, round, first, stored + 1).await;
        unsubscribe(&next.session, STATE).await;
        take_outdated(&cluster) > 0 && is_set_up
    })
    .await;
}
