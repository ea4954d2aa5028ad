//! Groups whose engines have slept for longer than the lease of their leader. The simulation has the faults of nodes and links.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_contract::config::Raft as Timing;
use covey_types::NodeId;
use futures::StreamExt as _;
use tokio::time::{sleep, timeout};

use crate::harness::{GROUP, PATIENCE, TestCluster, command, eventually, members, quiet};

/// Returns a cluster with one group. A busy machine answers its heartbeats before the next ones.
async fn formed() -> TestCluster {
    let mut cluster = TestCluster::new(quiet());
    let [heartbeat, election_min, election_max] = [400, 1000, 1200].map(Duration::from_millis);
    (cluster.timing, cluster.groups) = (Timing { heartbeat, election_min, election_max }, vec![GROUP]);
    cluster.form().await;
    cluster
}

/// Waits until no engine has sent a heartbeat for an election timeout, and returns the leader.
async fn quiesce(cluster: &TestCluster) -> u64 {
    let appends = || cluster.net.appends.load(Ordering::Relaxed);
    let silence = async {
        let mut before = None;
        while before.replace(appends()) != Some(appends()) {
            sleep(cluster.timing.election_max).await;
        }
    };
    timeout(PATIENCE, silence).await.expect("the engine keeps sending heartbeats");
    cluster.leader(GROUP).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiescent_group_refuses_no_request() {
    let mut cluster = formed().await;
    let leader = cluster.cluster(quiesce(&cluster).await);
    leader.propose(GROUP, command(1, 1, 0)).await.unwrap();

    cluster.start(4, 3).await;
    quiesce(&cluster).await;
    leader.set_voters(GROUP, members(&[(1, 0), (2, 1), (3, 2)]), members(&[(4, 3)])).await.unwrap();
    quiesce(&cluster).await;
    leader.set_voters(GROUP, members(&[(1, 0), (2, 1), (3, 2), (4, 3)]), BTreeMap::new()).await.unwrap();

    quiesce(&cluster).await;
    leader.read_index(GROUP).await.unwrap();
    quiesce(&cluster).await;
    leader.transfer_leader(GROUP, NodeId::new(4)).await.unwrap();
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_write_outlasts_a_stall_of_the_answers() {
    let cluster = formed().await;
    let leader = quiesce(&cluster).await;
    cluster.net.loses_answers.store(true, Ordering::Relaxed);
    let write = cluster.cluster(leader).propose(GROUP, command(1, 1, 0));
    sleep(cluster.timing.election_max * 3 / 2).await;
    cluster.net.loses_answers.store(false, Ordering::Relaxed);
    write.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confirmation_of_quiescence_gives_no_read_index() {
    let cluster = formed().await;
    let leader = quiesce(&cluster).await;
    cluster.net.cut(leader);
    assert!(cluster.cluster(leader).read_index(GROUP).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiescent_leader_and_its_follower_refuse_a_pre_vote() {
    let cluster = formed().await;
    let leader = quiesce(&cluster).await;
    let before = *cluster.cluster(leader).leadership(GROUP).borrow();
    cluster.net.unwatched.write().insert((1 + leader % 3, leader));
    // All its turns.
    sleep(Duration::from_secs(2)).await;
    assert_eq!(*cluster.cluster(leader).leadership(GROUP).borrow(), before);
}

/// The failure detector does not notice this, so the election timers must run again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiescent_leader_that_cannot_connect_for_its_entries_is_replaced() {
    let cluster = formed().await;
    let former = quiesce(&cluster).await;
    cluster.net.without_entries.write().insert(former);
    cluster.leader_where(GROUP, |leader| leader != former).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_engine_hangs_is_replaced_after_a_read_or_a_write() {
    for is_read in [true, false] {
        let mut cluster = formed().await;
        let former = quiesce(&cluster).await;
        cluster.net.hanging.write().insert(former);
        if is_read {
            cluster.cluster(former).read_index(GROUP).await.unwrap_err();
        } else {
            drop(cluster.cluster(former).propose(GROUP, command(1, 1, 0)));
        }
        cluster.leader_where(GROUP, |leader| leader != former).await;
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiescent_leader_misses_a_follower_that_has_stopped() {
    let mut cluster = formed().await;
    let leader = quiesce(&cluster).await;
    let stopped = 1 + leader % 3;
    cluster.stop(stopped).await;
    let is_missed = || cluster.cluster(leader).status(GROUP).silent == [NodeId::new(stopped)].into();
    eventually("the leader does not miss that follower alone", is_missed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_of_an_earlier_version_keeps_getting_heartbeats() {
    let cluster = formed().await;
    let leader = quiesce(&cluster).await;
    let before = *cluster.cluster(leader).leadership(GROUP).borrow();
    cluster.net.without_quiescence.write().insert(1 + leader % 3);
    sleep(cluster.timing.election_max * 3).await;
    let status = cluster.cluster(leader).status(GROUP);
    assert!(!status.quiescent && status.silent.is_empty(), "{status:?}");
    assert_eq!(*cluster.cluster(leader).leadership(GROUP).borrow(), before);
}

/// Its confirmation would keep the former leader serving, and would stop the election timer of the follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_confirms_only_its_own_leader() {
    let cluster = formed().await;
    let former = quiesce(&cluster).await;
    let heartbeat = cluster.net.last_coalesced.lock().clone();
    let follower = cluster.cluster(heartbeat.to);
    let is_confirmed = async || {
        let mut replies = follower.serve_append(Box::pin(futures::stream::iter([Ok(heartbeat.clone())])));
        // The answer is a list, which begins with its length.
        replies.next().await.unwrap().unwrap().payload[0] > 0
    };
    assert!(is_confirmed().await);
    cluster.cluster(former).transfer_leader(GROUP, follower.node()).await.unwrap();
    cluster.converged(GROUP).await;
    assert!(!is_confirmed().await);
}
