//! Links of nodes to the leaders of shards of which they have no replica.

use std::time::Duration;

use covey_mqtt::session::{Published, Session, Sessions};
use covey_types::{GroupId, ShardId};

use crate::test_cluster::{TestCluster, filter, message, receive, until};

const WORKERS: usize = 64;

/// The groups are formed with five voters and keep three. The other two nodes may never receive the entry that removes them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_were_removed_from_a_shard_find_its_next_leader() {
    let mut cluster = TestCluster::formed(5).await;
    cluster.settled().await;
    let shards_led =
        |ordinal: &usize| cluster.node(*ordinal).groups_led().filter(|group| group.as_shard().is_some()).count();
    let victim = (0..5).max_by_key(shards_led).unwrap();
    let others: Vec<usize> = (0..5).filter(|ordinal| *ordinal != victim).collect();
    // On each node, client ids of all shards.
    let mut workers = Vec::new();
    for worker in 0..WORKERS {
        let session = cluster.admitted(others[worker % 4], &format!("worker-{worker}")).await;
        session.session.subscribe(vec![filter(&format!("jobs/{worker}"))]).await;
        workers.push(session);
    }
    let publisher = cluster.admitted(others[0], "publisher").await;
    cluster.stop(victim).await;
    for (worker, session) in workers.iter_mut().enumerate() {
        let published = publisher.session.publish(message(&format!("jobs/{worker}"), "after"), None);
        let published = tokio::time::timeout(Duration::from_secs(20), published).await;
        assert_eq!(published.expect("no acknowledgement within 20 s"), Published::Accepted, "worker {worker}");
        assert_eq!(receive(session).await.0, "after", "worker {worker}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_a_majority_is_unreachable() {
    lose_two_voters(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_whose_leader_is_left_without_a_majority_is_unreachable() {
    lose_two_voters(true).await;
}

/// Stops two of the three voters of a shard, and starts one of them again.
async fn lose_two_voters(is_leader_left: bool) {
    // A second shard with these voters would be reported too.
    let mut cluster = TestCluster::configured(5, |config| config.cluster.shards = 1).await;
    cluster.form().await;
    cluster.all_serve().await;
    cluster.settled().await;
    assert!((0..5).all(|ordinal| cluster.node(ordinal).unreachable_shards() == 0));
    let shard = GroupId::shard(ShardId::new(0));
    let leader = (0..5).find(|ordinal| cluster.node(*ordinal).leads(shard)).unwrap();
    let voters = cluster.node(leader).group_status(shard).voters;
    let mut voters: Vec<usize> = voters.values().map(|member| member.ordinal.get() as usize).collect();
    voters.sort_by_key(|ordinal| (*ordinal == leader) == is_leader_left);
    voters.truncate(2);
    for ordinal in &voters {
        cluster.stop(*ordinal).await;
    }
    let others: Vec<usize> = (0..5).filter(|ordinal| !voters.contains(ordinal)).collect();
    // The other three are a majority of meta, so they go on to serve clients.
    let unreachable = |ordinal: &usize| cluster.node(*ordinal).unreachable_shards() > 0;
    until("the shard is reported", || others.iter().all(unreachable)).await;
    assert!(others.iter().all(|ordinal| cluster.sessions(*ordinal).is_serving()));
    assert!(!others.iter().any(|ordinal| cluster.node(*ordinal).leads(shard)), "a leader has not stepped down");
    cluster.start(u32::try_from(voters[0]).unwrap()).await;
    until("the shard is reached", || others.iter().all(|ordinal| cluster.node(*ordinal).unreachable_shards() == 0))
        .await;
}
