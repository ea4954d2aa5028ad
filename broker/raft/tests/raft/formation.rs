//! The first election of a group, and nodes that fail during it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_contract::config::Raft as Timing;
use futures::StreamExt as _;
use futures::future::join;
use tokio::time::timeout;

use crate::harness::{GROUP, OTHER, TestCluster, command, eventually, quiet};

/// The first request of a leader must not make its followers delete the entry that names the members.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_group_forms_although_its_first_leader_fails_after_its_first_request() {
    let mut cluster = TestCluster::new(quiet());
    cluster.initialize_apart().await;
    cluster.net.loses_answers.store(true, Ordering::Relaxed);
    cluster.net.heal();
    let mut first = None;
    eventually("the nodes do not follow one leader", || {
        first = cluster.cluster(1).status(GROUP).leader;
        first.is_some() && (2..=3).all(|id| cluster.cluster(id).status(GROUP).leader == first)
    })
    .await;
    cluster.stop(first.unwrap().get()).await;
    cluster.net.loses_answers.store(false, Ordering::Relaxed);
    cluster.write(GROUP, command(1, 1, 0)).await;
    cluster.assert_no_fatal();
}

/// Returns whether two nodes of a new cluster elect its leaders in their turns, long before an election timeout.
async fn elects_in_turns(absent: u64) -> bool {
    let mut cluster = TestCluster::new(quiet());
    let (election_min, election_max) = (Duration::from_mins(1), Duration::from_mins(2));
    cluster.timing = Timing { election_min, election_max, ..cluster.timing };
    cluster.initialize_apart().await;
    assert_eq!(cluster.cluster(absent).status(GROUP).leader, None);
    cluster.net.heal_all_but(absent);
    let elected = timeout(Duration::from_secs(5), join(cluster.leader(GROUP), cluster.leader(OTHER))).await;
    cluster.stop_all().await;
    elected.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn any_two_nodes_elect_the_first_leaders_before_the_election_timeout() {
    for absent in 1..=3 {
        // On a busy machine a campaign can outlast its turn and collide with the next. The timeout then decides, by design.
        assert!(futures::stream::iter(0..3).any(|_| elects_in_turns(absent)).await, "without node {absent}");
    }
}
