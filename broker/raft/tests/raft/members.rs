//! Changes of members and leader while a replica is down that lacks no entries.

use std::collections::BTreeMap;

use covey_raft::{ChangeError, GroupStatus, RaftGroups};
use covey_types::NodeId;
use tokio::time::timeout;

use crate::harness::{GROUP, PATIENCE, TestCluster, eventually, members, quiet};

/// Stops a node once it has all entries, and waits until a leader misses its answers.
async fn silence(cluster: &mut TestCluster, id: u64) {
    cluster.converged(GROUP).await;
    cluster.stop(id).await;
    let is_missed = || cluster.nodes.values().any(|node| node.cluster.status(GROUP).silent.contains(&NodeId::new(id)));
    eventually("no leader misses the node", is_missed).await;
}

/// Returns the result of a change at the leader. It is repeated after an election.
async fn at_leader(
    cluster: &TestCluster,
    change: impl AsyncFn(RaftGroups) -> Result<(), ChangeError>,
) -> Result<(), ChangeError> {
    let trying = async {
        loop {
            match change(cluster.cluster(cluster.leader(GROUP).await)).await {
                Err(ChangeError::NotLeader(_) | ChangeError::InProgress) => tokio::task::yield_now().await,
                result => return result,
            }
        }
    };
    timeout(PATIENCE, trying).await.expect("the change waits for the node that is down")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_learner_that_is_down_is_neither_promoted_nor_waited_for() {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.start(4, 3).await;
    cluster.set_voters(GROUP, &members(&[(1, 0), (2, 1), (3, 2)]), &members(&[(4, 3)])).await;
    silence(&mut cluster, 4).await;
    let all = members(&[(1, 0), (2, 1), (3, 2), (4, 3)]);
    let promote = async |leader: RaftGroups| leader.set_voters(GROUP, all.clone(), BTreeMap::new()).await;
    assert_eq!(at_leader(&cluster, promote).await, Err(ChangeError::Behind(NodeId::new(4))));
    assert!(cluster.nodes.values().all(|node| node.cluster.status(GROUP).voters.len() == 3));
    cluster.start(4, 3).await;
    cluster.set_voters(GROUP, &all, &BTreeMap::new()).await;
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_voter_that_is_down_is_not_given_the_leadership() {
    let mut cluster = TestCluster::formed(quiet()).await;
    let down = NodeId::new(1 + cluster.leader(GROUP).await % 3);
    silence(&mut cluster, down.get()).await;
    let transfer = async |leader: RaftGroups| leader.transfer_leader(GROUP, down).await;
    assert_eq!(at_leader(&cluster, transfer).await, Err(ChangeError::Behind(down)));
    cluster.assert_no_fatal();
}

#[test]
fn a_successor_that_answers_is_preferred_to_one_that_lacks_less() {
    let [down, slow, slower] = [1, 2, 3].map(NodeId::new);
    let lag = [(down, Some(0)), (slow, Some(5)), (slower, Some(9))].into();
    let status = GroupStatus { lag, silent: [down].into(), ..GroupStatus::default() };
    assert_eq!(status.successor([down, slower, slow].into_iter()), Some(slow));
}

/// A new leader may complete a change that makes it a learner, while the cluster grows again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_a_learner_becomes_a_voter_again() {
    let cluster = TestCluster::formed(quiet()).await;
    let (all, id) = (members(&[(1, 0), (2, 1), (3, 2)]), NodeId::new(cluster.leader(GROUP).await));
    let (own, others) = all.clone().into_iter().partition(|(node, _)| *node == id);
    cluster.set_voters(GROUP, &others, &own).await;
    cluster.set_voters(GROUP, &all, &members(&[])).await;
    assert_eq!(cluster.cluster(cluster.leader(GROUP).await).status(GROUP).voters, all);
}
