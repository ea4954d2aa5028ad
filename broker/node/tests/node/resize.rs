//! A cluster that is made smaller, and larger again.

use std::time::Duration;

use covey_mqtt::session::{Ended, Published, Session, Sessions};
use covey_node::{MemoryKind, MemoryUse, Obsolete};

use crate::test_cluster::{TestCluster, filter, message, receive, until};

const BROKEN: Ended = Ended { drop_will: false, expiry: None };
const WORKERS: usize = 16;
/// Bytes of one copy of the index of all queues, with 50 messages for each worker.
const INDEX_BYTES: u64 = 50 * 128 * WORKERS as u64;

async fn publish(publisher: &impl Session, first: usize) {
    for number in first..first + 10 {
        for worker in 0..WORKERS {
            let message = message(&format!("jobs/{worker}"), &number.to_string());
            assert_eq!(publisher.publish(message, None).await, Published::Accepted);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_become_three_and_five_again_and_no_queued_message_is_lost() {
    let mut cluster = TestCluster::formed(5).await;
    // Client ids of all shards, so that some are on the nodes that leave.
    for worker in 0..WORKERS {
        let worker_session = cluster.connect(worker % 5, &format!("worker-{worker}"), 600).await;
        worker_session.session.subscribe(vec![filter(&format!("jobs/{worker}"))]).await;
        worker_session.session.end(BROKEN);
    }
    let publisher = cluster.connect(0, "publisher", 0).await;
    publish(&publisher.session, 0).await;

    let membership = cluster.nodes[1].as_ref().unwrap().membership.clone();
    membership.resize(3).await.unwrap();
    until("every node knows the size", || (0..5).all(|ordinal| cluster.node(ordinal).cluster_size() == Some(3))).await;
    publish(&publisher.session, 10).await;
    cluster.settled().await;
    assert!((3..5).all(|ordinal| cluster.sessions(ordinal).is_serving()), "a retiring node serves its clients");
    for ordinal in [4, 3] {
        let id = cluster.node(ordinal).id();
        assert!(cluster.node(ordinal).groups_held().all(|group| group.as_shard().is_none()), "node {ordinal}");
        membership.leave(id).await.unwrap_err();
        cluster.stop(ordinal).await;
        let left = async {
            while membership.leave(id).await.is_err() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), left).await.expect("the epoch of the stopped node ends");
        publish(&publisher.session, 20 + 10 * (4 - ordinal)).await;
    }
    assert_eq!(cluster.node(0).members_by_ordinal().len(), 3);

    // Disks that were kept are emptied, and join when the cluster grows again.
    for ordinal in 3..5 {
        cluster.start(ordinal).await;
        let identity = cluster.nodes[ordinal as usize].as_ref().unwrap().membership.clone();
        let told = tokio::time::timeout(Duration::from_secs(20), identity.identity().obsolete()).await;
        assert_eq!(told.expect("a node that has left is told so"), Obsolete::Left);
        cluster.stop(ordinal as usize).await;
        cluster.start(ordinal).await;
    }
    // Time for two attempts to join, which must be refused.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.node(0).members_by_ordinal().len(), 3, "nodes join before the cluster is to have them");
    membership.resize(5).await.unwrap();
    until("five members", || cluster.node(0).members_by_ordinal().len() == 5).await;
    cluster.all_serve().await;
    cluster.settled().await;
    publish(&publisher.session, 40).await;
    shrink_after_unloading(&cluster).await;
    receive_all(&cluster).await;
}

/// The first three of five nodes free the shards that they have given up, and load them when they get them back.
async fn shrink_after_unloading(cluster: &TestCluster) {
    let index = |ordinal: usize| MemoryUse::read(cluster.node(ordinal), MemoryKind::Queues).used;
    until("three copies are in memory", || (0..5).map(index).sum::<u64>() == 3 * INDEX_BYTES).await;
    cluster.nodes[1].as_ref().unwrap().membership.resize(3).await.unwrap();
    until("three nodes have all queues", || (0..3).all(|ordinal| index(ordinal) == INDEX_BYTES)).await;
    cluster.settled().await;
}

async fn receive_all(cluster: &TestCluster) {
    for worker in 0..WORKERS {
        let mut session = cluster.admitted(4 - worker % 5, &format!("worker-{worker}")).await;
        assert!(session.session_present, "worker {worker}");
        for number in 0..50 {
            let (payload, packet) = receive(&mut session).await;
            assert_eq!(payload, number.to_string(), "worker {worker}");
            session.session.acknowledge(packet);
        }
    }
}
