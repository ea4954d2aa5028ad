//! Interrupted formations. The operator does not call a node again once its disk has the cluster id.

use std::time::Duration;

use covey_types::GroupId;
use futures::FutureExt as _;

use crate::test_cluster::{TestCluster, until};

/// Polls the call once, which binds the disk, and drops it. On a runtime with one thread no other task runs meanwhile.
fn cancel_initialize(cluster: &TestCluster) {
    let (request, membership) = (cluster.formation(), &cluster.nodes[0].as_ref().unwrap().membership);
    assert!(membership.initialize(&request).now_or_never().is_none());
    assert!(membership.identity().cluster().is_some());
}

#[tokio::test]
async fn a_cancelled_call_forms_the_cluster() {
    let cluster = TestCluster::fresh(1).await;
    cancel_initialize(&cluster);
    cluster.all_serve().await;
}

#[tokio::test]
async fn a_node_that_stopped_before_it_initialized_its_groups_forms_the_cluster() {
    let mut cluster = TestCluster::fresh(1).await;
    cancel_initialize(&cluster);
    cluster.stop(0).await;
    cluster.start(0).await;
    cluster.all_serve().await;
    until("the first members are deleted", || cluster.written(0, "forming").is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_stopped_before_they_committed_the_members_form_the_cluster() {
    let mut cluster = TestCluster::fresh(3).await;
    let request = cluster.formation();
    for ordinal in 0..3 {
        cluster.stop(ordinal).await;
    }
    // Each node runs alone, so it initializes its groups and commits nothing.
    for ordinal in 0..3_u32 {
        cluster.start(ordinal).await;
        cluster.nodes[ordinal as usize].as_ref().unwrap().membership.initialize(&request).await.unwrap();
        cluster.stop(ordinal as usize).await;
    }
    for ordinal in 0..3 {
        cluster.start(ordinal).await;
    }
    cluster.all_serve().await;
}

/// A node that has voted takes the members only from a leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_do_not_vote_before_they_are_told_and_form_the_cluster_without_the_first() {
    let mut cluster = TestCluster::fresh(3).await;
    cluster.nodes[0].as_ref().unwrap().membership.initialize(&cluster.formation()).await.unwrap();
    let is_elected = until("the node leads", || cluster.node(0).leads(GroupId::META));
    assert!(tokio::time::timeout(Duration::from_secs(2), is_elected).await.is_err(), "the others have voted");
    let request = cluster.formation();
    cluster.stop(0).await;
    for running in cluster.nodes.iter().flatten() {
        running.membership.initialize(&request).await.unwrap();
    }
    cluster.all_serve().await;
    cluster.admitted(1, "first").await;
    assert!(cluster.node(1).is_format_level_current(), "a client is served without the guarantees of this version");
}

/// Only a leader of meta lets such a node join, so the others may need its vote first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_has_the_members_votes_although_it_has_failed_to_bind_its_disk() {
    let mut cluster = TestCluster::fresh(3).await;
    cluster.obstruct(2, "forming");
    for running in cluster.nodes.iter().flatten().take(2) {
        running.membership.initialize(&cluster.formation()).await.unwrap();
    }
    until("the node has the members", || cluster.node(2).group_status(GroupId::META).applied > 0).await;
    cluster.lead(GroupId::META, 0).await;
    cluster.stop(0).await;
    cluster.lead(GroupId::META, 1).await;
    assert_eq!(cluster.nodes[2].as_ref().unwrap().membership.identity().cluster(), None);
}

#[tokio::test]
async fn members_that_restart_right_after_the_formation_have_its_level_although_one_is_absent() {
    let mut cluster = TestCluster::fresh(3).await;
    let request = cluster.formation();
    cluster.stop(0).await;
    for running in cluster.nodes.iter().flatten() {
        running.membership.initialize(&request).await.unwrap();
    }
    until("the first members are deleted", || (1..3).all(|ordinal| cluster.written(ordinal, "forming").is_none()))
        .await;
    for ordinal in 1..3 {
        cluster.stop(ordinal).await;
    }
    for ordinal in 1..3 {
        cluster.start(ordinal).await;
    }
    until("the level is known", || cluster.node(1).is_format_level_current()).await;
}
