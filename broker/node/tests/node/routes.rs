//! Routes of a shard that are added and removed while leaders change. A publish after a SUBACK must arrive.

use std::cell::Cell;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_mqtt::session::{Published, Session};
use covey_types::GroupId;
use futures::future::join_all;

use crate::one_shard::{
    self, SHARD, during, keep_clients, publish, subscribe, take, term_of, totals, undisturbed, unsubscribe,
};
use crate::test_cluster::{TestCluster, filter, message, request, until, within};

/// Lets two sessions hand one filter back and forth, and publishes after each SUBACK, until `is_over` is set.
async fn churn(cluster: &TestCluster, rounds: &Cell<usize>, is_over: &Cell<bool>) {
    let names = ["publisher-0", "publisher-1", "publisher-2"];
    let publishers = join_all((0..3).map(|ordinal| cluster.admitted(ordinal, names[ordinal]))).await;
    let mut leaving = cluster.admit(0, request("one", 600)).await;
    let mut coming = cluster.admit(1, request("other", 600)).await;
    subscribe(&leaving.session, filter("jobs")).await;
    while !is_over.get() {
        let round = rounds.get();
        let (left, came) = (unsubscribe(&leaving.session, "jobs"), subscribe(&coming.session, filter("jobs")));
        if round.is_multiple_of(4) {
            tokio::join!(left, came);
        } else {
            // An UNSUBACK does not wait for meta, so the removal of the route is still on its way.
            left.await;
            came.await;
        }
        let published = publish(&publishers[round % 3].session, message("jobs", &round.to_string())).await;
        assert_eq!(published, Published::Accepted, "round {round}");
        assert_eq!(take(&mut coming).await, round.to_string());
        std::mem::swap(&mut leaving, &mut coming);
        rounds.set(round + 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publish_after_a_suback_arrives_while_its_route_comes_and_goes_and_leaderships_move() {
    let cluster = one_shard::cluster(keep_clients).await;
    let (rounds, is_over) = (Cell::new(0_usize), Cell::new(false));
    let meta_entries = || cluster.node(0).group_status(GroupId::META).applied;
    let before = meta_entries();
    let moving = async {
        // The two leaders are on one node and on two nodes in turn.
        for step in 0..4 {
            for (group, ordinal) in [(SHARD, step % 3), (GroupId::META, (step + 1) % 3)] {
                let next = rounds.get() + 10;
                until("ten more rounds are done", || rounds.get() >= next).await;
                cluster.lead(group, ordinal).await;
            }
        }
        let next = rounds.get() + 10;
        until("the last rounds are done", || rounds.get() >= next).await;
        is_over.set(true);
    };
    tokio::join!(Box::pin(churn(&cluster, &rounds, &is_over)), moving);
    let (entries, rounds) = (usize::try_from(meta_entries() - before).unwrap(), rounds.get());
    assert!(entries > rounds / 2, "the route has hardly changed: {entries} entries of meta in {rounds} rounds");
}

/// The leader commits with node 1, and does not reach the leader of meta on node 0.
async fn die_between_commit_and_meta(cluster: &mut TestCluster) -> Option<()> {
    let publishers = [cluster.admitted(0, "publisher-0").await, cluster.admitted(1, "publisher-1").await];
    let terms = [term_of(cluster, GroupId::META, 0).await, term_of(cluster, SHARD, 2).await];
    let leaving = cluster.admitted(1, "leaving").await;
    let mut coming = cluster.admitted(1, "coming").await;
    // Its node dies, so its SUBSCRIBE is not repeated: the new leader has to find the filter in the state.
    let stranded = cluster.admitted(2, "stranded").await;
    subscribe(&leaving.session, filter("crossed")).await;

    cluster.links().cut(2, 0);
    let committing = async {
        unsubscribe(&leaving.session, "crossed").await;
        let suback = tokio::spawn(coming.session.subscribe(vec![filter("crossed"), filter("fresh")]));
        let unanswered = tokio::spawn(stranded.session.subscribe(vec![filter("stranded")]));
        let are_committed = || totals(cluster).is_some_and(|totals| totals.subscriptions == 3);
        until("the subscriptions are committed", are_committed).await;
        let mut early = Vec::new();
        for topic in ["fresh", "stranded"] {
            early.push((topic, publish(&publishers[0].session, message(topic, "early")).await));
        }
        let is_answered = suback.is_finished() || unanswered.is_finished();
        (suback, early, is_answered)
    };
    let (suback, early, is_answered) = during(cluster, &terms, Box::pin(committing)).await?;
    for (topic, published) in early {
        assert_eq!(published, Published::NoMatchingSubscribers, "{topic} has no route yet");
    }
    assert!(!is_answered, "there is no SUBACK without a route");
    cluster.stop(2).await;

    assert_eq!(within("SUBACK", suback).await.unwrap(), [ReasonCode::GrantedQos1; 2]);
    for publisher in &publishers {
        for topic in ["crossed", "fresh", "stranded"] {
            assert_eq!(publish(&publisher.session, message(topic, topic)).await, Published::Accepted, "{topic}");
        }
    }
    let mut returned = cluster.admitted(0, "stranded").await;
    for _ in &publishers {
        assert_eq!(take(&mut coming).await, "crossed");
        assert_eq!(take(&mut coming).await, "fresh");
        assert_eq!(take(&mut returned).await, "stranded");
    }
    Some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriptions_get_their_routes_when_the_leader_dies_between_their_commit_and_meta() {
    // The SUBACK waits until the lease of the dead node is over.
    undisturbed(|config| config.fence.lease = Duration::from_secs(4), die_between_commit_and_meta).await;
}

/// The calls of node 1 still reach the meta leader, so it goes on to ask for leases.
async fn withhold_routes(cluster: &mut TestCluster) -> Option<()> {
    let mut worker = cluster.admitted(2, "worker").await;
    // Another leader would bring the routes to node 1.
    let term = term_of(cluster, GroupId::META, 0).await;
    cluster.all_serve().await;
    cluster.links().cut_calls(0, 1);
    for topic in ["first", "second"] {
        let subscribing = async {
            subscribe(&worker.session, filter(topic)).await;
            cluster.node(1).has_lease()
        };
        let has_lease = during(cluster, &[term], Box::pin(subscribing)).await?;
        assert!(!has_lease, "a node serves without the route of {topic}");
    }
    cluster.links().heal();
    let publisher = cluster.admitted(1, "publisher").await;
    assert_eq!(publish(&publisher.session, message("second", "job")).await, Published::Accepted);
    assert_eq!(take(&mut worker).await, "job");
    Some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_get_the_routes_loses_its_lease_before_the_subacks_of_others_go_on() {
    undisturbed(keep_clients, withhold_routes).await;
}
