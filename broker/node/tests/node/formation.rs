//! Interrupted formations. The operator does not call a node again once its disk has the cluster id.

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
