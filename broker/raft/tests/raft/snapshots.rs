//! Checkpoints, snapshots, purged logs, new nodes, growth, and restarts of all nodes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::harness::{GROUP, Hook, OTHER, PATIENCE, TestCluster, command, eventually, members, quiet};
use covey_contract::config::Storage;
use covey_raft::Tuning;
use covey_types::{GroupId, ShardId};

/// A checkpoint after about 100 commands.
fn tiny() -> Tuning {
    Tuning { checkpoint_bytes: 40_000, ..quiet() }
}

/// Proposes commands in a pipeline, 100 at a time.
async fn fill(cluster: &TestCluster, client: u32, from: u32, to: u32) {
    let all: Vec<u32> = (from..=to).collect();
    for chunk in all.chunks(100) {
        let leader = cluster.cluster(cluster.leader(GROUP).await);
        let pending: Vec<_> = chunk.iter().map(|n| leader.propose(GROUP, command(client, *n, 300))).collect();
        for (answer, n) in pending.into_iter().zip(chunk) {
            // On a busy machine the leader may have changed: propose it again.
            if answer.await.is_err() {
                cluster.write(GROUP, command(client, *n, 300)).await;
            }
        }
    }
}

async fn purged(cluster: &TestCluster, at_least: u64) {
    for (id, node) in &cluster.nodes {
        let done = || node.cluster.status(GROUP).purged >= at_least;
        eventually(&format!("node {id} did not purge to {at_least}"), done).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_empty_node_catches_up_by_snapshot_and_log_and_votes() {
    let mut cluster = TestCluster::formed(tiny()).await;
    fill(&cluster, 1, 1, 1000).await;
    purged(&cluster, 800).await;
    // Node 3 loses its disk: a node with a new id and the same ordinal replaces it.
    cluster.stop(3).await;
    cluster.start(4, 2).await;
    for group in [GROUP, OTHER] {
        let voters = members(&[(1, 0), (2, 1), (4, 2)]);
        cluster.set_voters(group, &voters, &BTreeMap::new()).await;
        let status = cluster.cluster(cluster.leader(group).await).status(group);
        assert_eq!((status.voters, status.learners, status.joint), (voters, BTreeMap::new(), false));
    }
    assert!(cluster.net.snapshots_sent.load(Ordering::Relaxed) > 0, "the node caught up without a snapshot");
    fill(&cluster, 1, 1001, 1100).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 1100);
    // It votes: with another node stopped, it completes the majority.
    let other = if cluster.leader(GROUP).await == 1 { 2 } else { 1 };
    cluster.stop(other).await;
    cluster.write(GROUP, command(2, 1, 0)).await;
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn one_node_grows_to_three() {
    let mut cluster = TestCluster::new(tiny());
    cluster.start(1, 0).await;
    cluster.cluster(1).initialize(&members(&[(1, 0)])).await.unwrap();
    fill(&cluster, 1, 1, 500).await;
    purged(&cluster, 300).await;
    cluster.start(2, 1).await;
    cluster.start(3, 2).await;
    let all = members(&[(1, 0), (2, 1), (3, 2)]);
    for group in [GROUP, OTHER] {
        cluster.set_voters(group, &all, &BTreeMap::new()).await;
        // A repetition has no effect.
        cluster.set_voters(group, &all, &BTreeMap::new()).await;
    }
    assert_eq!(cluster.converged(GROUP).await.len(), 500);
    cluster.stop(1).await;
    cluster.write(GROUP, command(1, 501, 0)).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 501);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_learner_follows_and_leaves() {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.start(4, 3).await;
    fill(&cluster, 1, 1, 10).await;
    let voters = members(&[(1, 0), (2, 1), (3, 2)]);
    cluster.set_voters(GROUP, &voters, &members(&[(4, 3)])).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 10);
    let status = cluster.cluster(cluster.leader(GROUP).await).status(GROUP);
    assert_eq!((status.voters, status.learners), (voters.clone(), members(&[(4, 3)])));
    cluster.set_voters(GROUP, &voters, &BTreeMap::new()).await;
    let status = cluster.cluster(cluster.leader(GROUP).await).status(GROUP);
    assert_eq!((status.voters, status.learners), (voters, BTreeMap::new()));
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_unloaded_replica_gets_its_rows_back_before_the_next_entry() {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.start(4, 3).await;
    let (voters, learners) = (members(&[(1, 0), (2, 1), (3, 2)]), members(&[(4, 3)]));
    cluster.set_voters(GROUP, &voters, &learners).await;
    cluster.write(GROUP, command(1, 1, 10)).await;
    cluster.converged(GROUP).await;
    let is_empty = |id: u64| cluster.nodes[&id].contents(GROUP).entries.is_empty();

    let leader = cluster.leader(GROUP).await;
    let leadership = cluster.cluster(leader).leadership(GROUP);
    let before = *leadership.borrow();
    cluster.cluster(leader).unload(GROUP).await;
    let has_led = before.ours && *leadership.borrow() == before;
    assert!(!(has_led && is_empty(leader)), "a leader keeps its state");

    cluster.set_voters(GROUP, &voters, &BTreeMap::new()).await;
    let unloading = async {
        while !is_empty(4) {
            tokio::time::sleep(Duration::from_millis(20)).await;
            cluster.cluster(4).unload(GROUP).await;
        }
    };
    tokio::time::timeout(PATIENCE, unloading).await.expect("the removed replica is unloaded");
    cluster.write(GROUP, command(1, 2, 10)).await;
    cluster.set_voters(GROUP, &voters, &learners).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 2);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn all_nodes_restart_with_purged_logs_and_nothing_is_lost_or_repeated() {
    let mut cluster = TestCluster::formed(tiny()).await;
    fill(&cluster, 1, 1, 730).await;
    purged(&cluster, 600).await;
    let before = cluster.converged(GROUP).await;
    let applied: BTreeMap<u64, u64> =
        cluster.nodes.iter().map(|(id, node)| (*id, node.cluster.status(GROUP).applied)).collect();
    cluster.stop_all().await;
    for (id, ordinal) in [(1, 0), (2, 1), (3, 2)] {
        cluster.start(id, ordinal).await;
    }
    assert_eq!(cluster.converged(GROUP).await, before);
    for (id, node) in &cluster.nodes {
        let again: Vec<u64> = node.contents(GROUP).applies.into_iter().filter(|index| *index <= applied[id]).collect();
        assert!(again.is_empty(), "node {id} applied again: {again:?}");
        let status = node.cluster.status(GROUP);
        assert!(status.snapshot >= status.purged && status.purged > 0, "{status:?}");
    }
    fill(&cluster, 1, 731, 740).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 740);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_does_not_start_on_a_state_that_is_damaged_or_lacks_purged_entries() {
    let mut cluster = TestCluster::formed(tiny()).await;
    fill(&cluster, 1, 1, 300).await;
    purged(&cluster, 100).await;
    cluster.stop_all().await;
    std::fs::remove_dir_all(cluster.dir(1).join("rows")).unwrap();
    for table in std::fs::read_dir(cluster.dir(2).join("rows/g0-0/tables")).unwrap() {
        let path = table.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[50] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }
    for id in [1, 2] {
        let error = cluster.try_start(id, 0).await.unwrap_err();
        let text = format!("{error}: {:?}", std::error::Error::source(&error).map(ToString::to_string));
        assert!(text.contains("This disk counts as lost"), "{text}");
    }
}

/// A copy of the files of a running node is what `kill -9` leaves.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn what_a_crashed_node_had_not_written_to_its_state_is_applied_again() {
    let mut cluster = TestCluster::formed(quiet()).await;
    for n in 1..=200 {
        cluster.write(OTHER, command(1, n, 100)).await;
    }
    let before = cluster.converged(OTHER).await;
    let crashed = tempfile::tempdir().unwrap();
    let copy = |from: &Path, to: &Path| {
        let copied = std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap();
        assert!(copied.success());
    };
    for id in [1, 2, 3] {
        copy(&cluster.dir(id), &crashed.path().join(id.to_string()));
    }
    cluster.stop_all().await;
    for (id, ordinal) in [(1, 0), (2, 1), (3, 2)] {
        std::fs::remove_dir_all(cluster.dir(id)).unwrap();
        copy(&crashed.path().join(id.to_string()), &cluster.dir(id));
        cluster.start(id, ordinal).await;
    }
    assert_eq!(cluster.converged(OTHER).await, before);
    for (id, node) in &cluster.nodes {
        let again = node.contents(OTHER).applies.len();
        assert!(again >= 200, "node {id} had written what the test wants it to lack: {again}");
    }
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_idle_group_does_not_pin_the_log() {
    let mut cluster = TestCluster::new(Tuning { max_log_behind: 256 << 10, ..tiny() });
    cluster.segment_bytes = 32 << 10;
    cluster.start(1, 0).await;
    cluster.cluster(1).initialize(&members(&[(1, 0)])).await.unwrap();
    cluster.write(OTHER, command(1, 1, 300)).await;
    fill(&cluster, 1, 1, 4000).await;
    let node = &cluster.nodes[&1];
    eventually("the idle group did not purge", || node.cluster.status(OTHER).purged > 0).await;
    eventually("the log did not shrink", || node.log.metrics().bytes < 512 << 10).await;
    assert_eq!(node.contents(OTHER).entries.len(), 1);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_keeps_entries_for_an_absent_replica_and_purges_them_when_it_has_them() {
    let mut cluster = TestCluster::formed(Tuning { checkpoint_every: Duration::from_millis(100), ..quiet() }).await;
    let leader = cluster.leader(GROUP).await;
    let (absent, follower) = (1 + leader % 3, 1 + (leader + 1) % 3);
    cluster.converged(GROUP).await;
    cluster.stop(absent).await;
    fill(&cluster, 1, 1, 300).await;
    eventually("the follower has not purged", || cluster.cluster(follower).status(GROUP).purged >= 300).await;
    eventually("the leader has no checkpoint", || cluster.cluster(leader).status(GROUP).snapshot >= 300).await;
    cluster.start(absent, u32::try_from(absent - 1).unwrap()).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 300);
    assert_eq!(cluster.net.snapshots_sent.load(Ordering::Relaxed), 0);
    purged(&cluster, 300).await;
    cluster.assert_no_fatal();
}

/// Returns a cluster with 2,000 commands, whose stopped node 3 needs a snapshot.
async fn with_node_3_too_far_behind(max_log_behind: u64) -> TestCluster {
    let mut cluster = TestCluster::new(Tuning { max_log_behind, ..tiny() });
    cluster.segment_bytes = 32 << 10;
    cluster.form().await;
    cluster.stop(3).await;
    fill(&cluster, 1, 1, 2000).await;
    purged(&cluster, 1000).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replica_that_is_too_far_behind_does_not_hold_the_log_and_gets_a_snapshot() {
    let mut cluster = with_node_3_too_far_behind(64 << 10).await;
    cluster.start(3, 2).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 2000);
    assert!(cluster.net.snapshots_sent.load(Ordering::Relaxed) > 0);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replica_without_room_for_its_snapshot_holds_no_more_of_the_log_than_an_absent_one() {
    let mut cluster = with_node_3_too_far_behind(128 << 10).await;
    cluster.net.without_room.write().insert(3);
    cluster.start(3, 2).await;
    eventually("no snapshot was sent", || cluster.net.snapshots_sent.load(Ordering::Relaxed) > 0).await;
    fill(&cluster, 1, 2001, 5000).await;
    for id in [1, 2] {
        eventually("the log did not shrink", || cluster.nodes[&id].log.metrics().bytes < 512 << 10).await;
    }
    cluster.net.without_room.write().clear();
    assert_eq!(cluster.converged(GROUP).await.len(), 5000);
    cluster.assert_no_fatal();
}

/// The entries take less than `max_log_behind`.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_gives_up_the_entries_for_an_absent_replica_if_they_take_the_reserve_of_its_volume() {
    let mut cluster = TestCluster::new(Tuning { max_log_behind: 2 << 20, ..tiny() });
    (cluster.segment_bytes, cluster.storage) =
        (32 << 10, Storage { reserve_percent: 100, reserve_min_bytes: u64::MAX });
    cluster.form().await;
    cluster.stop(3).await;
    fill(&cluster, 1, 1, 2000).await;
    purged(&cluster, 1000).await;
    cluster.start(3, 2).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 2000);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_entry_that_is_not_committed_does_not_pin_the_log_and_is_kept() {
    let mut cluster = TestCluster::new(Tuning { max_log_behind: 256 << 10, ..tiny() });
    cluster.segment_bytes = 32 << 10;
    cluster.start(1, 0).await;
    cluster.cluster(1).initialize(&members(&[(1, 0)])).await.unwrap();
    cluster.start(2, 1).await;
    cluster.set_voters(OTHER, &members(&[(1, 0), (2, 1)]), &BTreeMap::new()).await;
    cluster.converged(OTHER).await;
    let before = cluster.cluster(1).status(OTHER).last;
    cluster.stop(2).await;
    drop(cluster.cluster(1).propose(OTHER, command(1, 1, 300)));
    eventually("the entry is not in the log", || cluster.cluster(1).status(OTHER).last > before).await;
    fill(&cluster, 1, 1, 4000).await;
    eventually("the log did not shrink", || cluster.nodes[&1].log.metrics().bytes < 512 << 10).await;
    cluster.stop(1).await;
    cluster.start(1, 0).await;
    cluster.start(2, 1).await;
    assert_eq!(cluster.converged(OTHER).await.len(), 1);
    cluster.assert_no_fatal();
}

/// A snapshot takes seconds, and twice `max_log_behind` is written in each of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replica_catches_up_although_the_log_moves_on_while_its_snapshot_is_sent() {
    let mut cluster = TestCluster::new(Tuning { max_log_behind: 128 << 10, snapshot_rate: Some(1 << 20), ..tiny() });
    cluster.segment_bytes = 32 << 10;
    cluster.form().await;
    cluster.stop(3).await;
    for number in 0..40 {
        cluster.write(GROUP, command(1, number, 64 << 10)).await;
    }
    purged(&cluster, 30).await;
    cluster.start(3, 2).await;
    let (mut ticks, deadline) = (interval(Duration::from_millis(60)), Instant::now() + PATIENCE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Repetitions, which lengthen the log but not the snapshot.
    while cluster.write(GROUP, command(1, 0, 16 << 10)).await.index > cluster.cluster(3).status(GROUP).applied + 3 {
        let snapshots = cluster.net.snapshots_sent.load(Ordering::Relaxed);
        assert!(Instant::now() < deadline, "the replica is still behind after {snapshots} snapshots");
        ticks.tick().await;
    }
    assert_eq!(cluster.converged(GROUP).await.len(), 40);
    // Not node 3: its last segment may have one large frame.
    for id in [1, 2] {
        eventually("the log did not shrink", || cluster.nodes[&id].log.metrics().bytes < 512 << 10).await;
    }
    cluster.assert_no_fatal();
}

/// The replica loads the snapshot for longer than a leader waits for progress or for a frame to be taken, and the log moves on meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replica_catches_up_although_the_log_moves_on_while_it_loads_its_snapshot() {
    let load = 100 * tiny().check_every;
    let mut cluster = TestCluster::new(Tuning { max_log_behind: 128 << 10, snapshot_timeout: load / 2, ..tiny() });
    cluster.segment_bytes = 32 << 10;
    cluster.form().await;
    cluster.stop(3).await;
    for number in 0..10 {
        cluster.write(OTHER, command(1, number, 64 << 10)).await;
    }
    eventually("the log was not purged", || [1, 2].iter().all(|id| cluster.cluster(*id).status(OTHER).purged > 5))
        .await;
    let (net, sent) = (Arc::clone(&cluster.net), cluster.net.snapshots_sent.load(Ordering::Relaxed));
    cluster.on_load.insert(
        OTHER,
        Arc::new(move || {
            if net.snapshots_sent.load(Ordering::Relaxed) > sent {
                std::thread::sleep(load);
            }
        }),
    );
    cluster.start(3, 2).await;
    let (mut ticks, deadline) = (interval(Duration::from_millis(100)), Instant::now() + PATIENCE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while cluster.write(OTHER, command(1, 0, 8 << 10)).await.index > cluster.cluster(3).status(OTHER).applied + 3 {
        assert!(Instant::now() < deadline, "the replica is still behind");
        ticks.tick().await;
    }
    cluster.stop_all().await;
}

/// Each load lasts long enough for the other snapshot to arrive meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_installs_the_snapshots_of_its_shards_one_at_a_time() {
    let shards = [OTHER, GroupId::shard(ShardId::new(2))];
    let mut cluster = TestCluster::new(Tuning { max_log_behind: 128 << 10, ..tiny() });
    (cluster.segment_bytes, cluster.groups) = (32 << 10, shards.to_vec());
    cluster.form().await;
    cluster.stop(3).await;
    for group in shards {
        for number in 0..10 {
            cluster.write(group, command(1, number, 64 << 10)).await;
        }
        eventually("the log was not purged", || [1, 2].iter().all(|id| cluster.cluster(*id).status(group).purged > 5))
            .await;
    }
    let (loading, overlaps) = (Arc::new(AtomicUsize::new(0)), Arc::new(parking_lot::Mutex::new(Vec::new())));
    let (net, sent) = (Arc::clone(&cluster.net), cluster.net.snapshots_sent.load(Ordering::Relaxed));
    let noted = Arc::clone(&overlaps);
    let load: Hook = Arc::new(move || {
        if net.snapshots_sent.load(Ordering::Relaxed) > sent {
            noted.lock().push(loading.fetch_add(1, Ordering::Relaxed));
            std::thread::sleep(Duration::from_secs(2));
            loading.fetch_sub(1, Ordering::Relaxed);
        }
    });
    cluster.on_load = shards.map(|group| (group, Arc::clone(&load))).into();
    cluster.start(3, 2).await;
    for group in shards {
        assert_eq!(cluster.converged(group).await.len(), 10);
    }
    let overlaps = overlaps.lock().clone();
    assert!(overlaps.len() >= 2 && overlaps.iter().all(|others| *others == 0), "{overlaps:?}");
    cluster.stop_all().await;
}

/// openraft purges nothing while a stream of entries is behind the index up to which it is to purge.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replica_that_answers_but_falls_further_behind_does_not_hold_the_log_for_ever() {
    let mut cluster = TestCluster::new(Tuning { max_log_behind: 32 << 10, ..tiny() });
    cluster.segment_bytes = 32 << 10;
    cluster.form().await;
    cluster.converged(GROUP).await;
    let leader = cluster.leader(GROUP).await;
    cluster.net.slow.write().insert(1 + leader % 3);
    let (mut written, purged) = (0, || cluster.cluster(leader).status(GROUP).purged);
    let mut ticks = interval(Duration::from_millis(20));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while purged() < 100 {
        // A purge waits for a checkpoint, which this leaves at least 12 s.
        assert!(written < 700, "the log is purged up to {} of {written} entries", purged());
        written = cluster.write(GROUP, command(1, 0, 128 << 10)).await.index;
        ticks.tick().await;
    }
    cluster.net.slow.write().clear();
    assert_eq!(cluster.converged(GROUP).await.len(), 1);
    cluster.assert_no_fatal();
}
