//! Replicas whose disk or state machine is slower than the majority.

use std::sync::Arc;
use std::time::Duration;

use covey_raft::RaftGroups;
use tokio::time::timeout;

use crate::harness::{GROUP, TestCluster, command, eventually, quiet};

const MIB: usize = 1 << 20;
/// Commands of 1 MiB that each test offers.
const OFFERED: u32 = 48;

/// Proposes commands one after the other, and returns how many were committed until one has waited for three seconds.
async fn commit_until_stalled(leader: &RaftGroups) -> u32 {
    for sequence in 0..OFFERED {
        match timeout(Duration::from_secs(3), leader.propose(GROUP, command(1, sequence, MIB))).await {
            Ok(committed) => drop(committed.unwrap()),
            Err(_) => return sequence,
        }
    }
    OFFERED
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_slow_disk_queues_two_steps_and_drops_the_commands_that_were_given_up() {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(0, 0, 0)).await;
    let leader = cluster.leader(GROUP).await;
    let paused = Arc::clone(&cluster.nodes[&leader].syncs).write_owned().await;
    assert_eq!(commit_until_stalled(&cluster.cluster(leader)).await, 16);

    drop(paused);
    cluster.write(GROUP, command(0, 1, 0)).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 1 + 16 + 1);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_were_given_up_are_released_while_they_wait_behind_another() {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(0, 0, 0)).await;
    let leader = cluster.leader(GROUP).await;
    let (raft, paused) = (cluster.cluster(leader), Arc::clone(&cluster.nodes[&leader].syncs).write_owned().await);
    assert_eq!(commit_until_stalled(&raft).await, 16);
    let small = raft.propose(GROUP, command(0, 1, 0));
    let repeated: Vec<_> = (0..10).map(|attempt| command(2, attempt, MIB)).collect();
    for command in &repeated {
        drop(raft.propose(GROUP, command.clone()));
    }
    let held = || repeated.iter().filter(|command| !command.is_unique()).count();
    timeout(Duration::from_secs(10), eventually("a release", || held() <= 1))
        .await
        .expect("the leader holds only the last attempt");

    drop(paused);
    small.await.unwrap();
    assert_eq!(cluster.converged(GROUP).await.len(), 1 + 16 + 1);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_applies_slowly_answers_for_two_steps_and_catches_up_later() {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(0, 0, 0)).await;
    let leader = cluster.leader(GROUP).await;
    let (slow, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    // The leader then needs the answers of the slow one.
    cluster.stop(other).await;
    let paused = Arc::clone(&cluster.nodes[&slow].applies).write_owned().await;
    let committed = commit_until_stalled(&cluster.cluster(leader)).await;
    assert!((8..=16).contains(&committed), "{committed} MiB");
    assert!(cluster.cluster(leader).read_index(GROUP).await.is_ok(), "heartbeats are answered");

    drop(paused);
    cluster.write(GROUP, command(0, 1, 0)).await;
    cluster.converged(GROUP).await;
    cluster.stop_all().await;
}
