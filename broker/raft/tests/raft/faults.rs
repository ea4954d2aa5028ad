//! Restarts under load and network partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use covey_types::NodeId;
use parking_lot::RwLock;
use tokio::time::{sleep, timeout};

use crate::harness::{GROUP, PATIENCE, POISON, TestCluster, UNREADABLE, command, eventually, members, parse, quiet};
use covey_raft::{ChangeError, ProposeError, RaftGroups, ReadError, Tuning};

type Nodes = Arc<RwLock<BTreeMap<u64, RaftGroups>>>;

fn handles(cluster: &TestCluster) -> BTreeMap<u64, RaftGroups> {
    cluster.nodes.iter().map(|(id, node)| (*id, node.cluster.clone())).collect()
}

/// Proposes one command after the other, each until it is acknowledged; returns the last one.
async fn client(id: u32, nodes: Nodes, stop: Arc<AtomicBool>) -> u32 {
    let mut sequence = 0;
    while !stop.load(Ordering::Relaxed) {
        sequence += 1;
        loop {
            let any = nodes.read().values().nth(usize::try_from(id + sequence).unwrap() % 3).cloned();
            if let Some(any) = any {
                let answer = any.propose_at_leader(GROUP, command(id, sequence, 200));
                if let Ok(Ok(_)) = timeout(Duration::from_secs(1), answer).await {
                    break;
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
    sequence
}

fn assert_whole(entries: &[(u64, Bytes)], acknowledged: &BTreeMap<u32, u32>) {
    let mut seen: BTreeMap<u32, u32> = BTreeMap::new();
    for (_, entry) in entries {
        let (client, sequence) = parse(entry);
        let last = seen.insert(client, sequence).unwrap_or(0);
        assert_eq!(sequence, last + 1, "client {client} out of order");
    }
    for (client, sequence) in acknowledged {
        assert!(seen.get(client) >= Some(sequence), "client {client}: acknowledged {sequence}, found {seen:?}");
    }
}

async fn under_load(mut cluster: TestCluster, rounds: usize) -> TestCluster {
    let nodes: Nodes = Arc::new(RwLock::new(handles(&cluster)));
    let stop = Arc::new(AtomicBool::new(false));
    let clients: BTreeMap<u32, _> =
        (1..=16).map(|id| (id, tokio::spawn(client(id, Arc::clone(&nodes), Arc::clone(&stop))))).collect();
    for _ in 0..rounds {
        sleep(Duration::from_millis(400)).await;
        let leader = cluster.leader(GROUP).await;
        let ordinal = cluster.nodes[&leader].ordinal;
        nodes.write().remove(&leader);
        cluster.stop(leader).await;
        sleep(Duration::from_millis(200)).await;
        cluster.start(leader, ordinal).await;
        *nodes.write() = handles(&cluster);
    }
    sleep(Duration::from_millis(300)).await;
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = BTreeMap::new();
    for (id, client) in clients {
        acknowledged.insert(id, timeout(PATIENCE, client).await.unwrap().unwrap());
    }
    let entries = cluster.converged(GROUP).await;
    assert_whole(&entries, &acknowledged);
    println!("{} commands, {} applied", acknowledged.values().sum::<u32>(), entries.len());
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn what_was_acknowledged_survives_restarts_of_the_leader() {
    let cluster = under_load(TestCluster::formed(quiet()).await, 4).await;
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn it_survives_while_snapshots_and_purges_run() {
    let tuning = Tuning { checkpoint_bytes: 16 << 10, max_log_behind: 0, ..quiet() };
    let mut cluster = TestCluster::new(tuning);
    cluster.segment_bytes = 64 << 10;
    cluster.form().await;
    let cluster = under_load(cluster, 4).await;
    // Enough for a checkpoint, however little the clients have written.
    for sequence in 1..=60 {
        cluster.write(GROUP, command(17, sequence, 200)).await;
    }
    for (id, node) in &cluster.nodes {
        eventually(&format!("node {id} purged nothing"), || node.cluster.status(GROUP).purged > 0).await;
        let status = node.cluster.status(GROUP);
        assert!(status.snapshot >= status.purged, "node {id}: {status:?}");
    }
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_follower_alone_does_not_replace_a_leader_that_the_others_hear() {
    let cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(1, 1, 0)).await;
    let leader = cluster.leader(GROUP).await;
    let before = *cluster.cluster(leader).leadership(GROUP).borrow();
    // One after the other, so that a majority has lost the leader once.
    for follower in (1..=3).filter(|id| *id != leader) {
        cluster.net.unwatched.write().insert((follower, leader));
        // All its turns, and an election timeout.
        sleep(Duration::from_secs(2)).await;
        cluster.net.unwatched.write().clear();
        sleep(Duration::from_secs(1)).await;
    }
    cluster.write(GROUP, command(1, 2, 0)).await;
    assert_eq!(*cluster.cluster(leader).leadership(GROUP).borrow(), before);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_healed_follower_does_not_unseat_the_leader() {
    let cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(1, 1, 0)).await;
    let leader = cluster.leader(GROUP).await;
    let before = *cluster.cluster(leader).leadership(GROUP).borrow();
    let follower = 1 + leader % 3;
    cluster.net.cut(follower);
    // Many election timeouts: without Pre-Vote (Raft dissertation, section 9.6) the term of the isolated node would
    // grow.
    sleep(Duration::from_secs(3)).await;
    cluster.write(GROUP, command(1, 2, 0)).await;
    assert_eq!(cluster.cluster(follower).status(GROUP).term, before.term, "the isolated node raised its term");
    cluster.net.heal();
    cluster.write(GROUP, command(1, 3, 0)).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 3);
    assert_eq!(*cluster.cluster(leader).leadership(GROUP).borrow(), before);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_peer_that_is_not_reached_is_tried_at_intervals() {
    let cluster = TestCluster::formed(quiet()).await;
    let leader = cluster.leader(GROUP).await;
    cluster.net.cut(1 + leader % 3);
    cluster.write(GROUP, command(1, 1, 0)).await;
    let before = cluster.net.asked.load(Ordering::Relaxed);
    sleep(Duration::from_secs(2)).await;
    let asked = cluster.net.asked.load(Ordering::Relaxed) - before;
    // Two groups, each with an append every 50 ms, and with heartbeats to both other nodes and pre-votes of the
    // isolated node every 75 ms.
    assert!(asked < 500, "asked {asked} times in two seconds");
    cluster.net.heal();
    cluster.assert_no_fatal();
}

/// openraft sends no further heartbeat to a peer while one is under way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_that_hangs_does_not_hold_up_the_next_ones() {
    let mut cluster = TestCluster::formed(quiet()).await;
    let leader = cluster.leader(GROUP).await;
    let follower = 1 + leader % 3;
    // A busy machine may have changed the leader, and only a leader has lags.
    let is_silent = || {
        let status =
            cluster.nodes.values().map(|node| node.cluster.status(GROUP)).find(|status| !status.lag.is_empty());
        status.map(|status| status.silent.iter().any(|node| node.get() == follower))
    };
    eventually("the follower answers", || is_silent() == Some(false)).await;
    cluster.net.silent.write().insert(follower);
    eventually("the follower is silent", || is_silent() == Some(true)).await;
    cluster.net.silent.write().clear();
    eventually("the follower answers again", || is_silent() == Some(false)).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_lone_leader_confirms_nothing_and_acknowledges_nothing() {
    let cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(1, 1, 0)).await;
    let old = cluster.leader(GROUP).await;
    cluster.net.cut(old);
    let read = timeout(Duration::from_secs(5), cluster.cluster(old).read_index(GROUP)).await.unwrap();
    assert!(read.is_err(), "{read:?}");
    let lost = tokio::spawn(cluster.cluster(old).propose(GROUP, command(2, 1, 0)));
    // The other two elect a leader and continue; a busy machine may need several attempts.
    let go_on = async {
        loop {
            let new = cluster.leader_where(GROUP, |id| id != old).await;
            if cluster.cluster(new).propose(GROUP, command(1, 2, 0)).await.is_ok() {
                return;
            }
        }
    };
    timeout(PATIENCE, go_on).await.unwrap();
    cluster.net.heal();
    let lost = timeout(PATIENCE, lost).await.unwrap().unwrap();
    assert!(matches!(lost, Err(ProposeError::NotLeader(_) | ProposeError::Unknown)), "{lost:?}");
    let entries = cluster.converged(GROUP).await;
    assert_eq!(entries.len(), 2, "{entries:?}");
    cluster.assert_no_fatal();
}

/// The cut stays, since a leader that its successor removes from the group never gets another entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_change_of_members_ends_with_the_leadership() {
    let cluster = TestCluster::formed(quiet()).await;
    let old = cluster.leader(GROUP).await;
    let raft = cluster.cluster(old);
    cluster.net.cut(old);
    let change = raft.set_voters(GROUP, members(&[(1, 0), (2, 1), (3, 2)]), members(&[(4, 3)]));
    let answer = timeout(PATIENCE, change).await.expect("the former leader still waits for its change");
    assert!(matches!(answer, Err(ChangeError::NotLeader(_))), "{answer:?}");
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_pipeline_commits_nothing_after_a_refusal_or_in_another_term() {
    let mut cluster = TestCluster::formed(quiet()).await;
    let leader = cluster.leader(GROUP).await;
    let raft = cluster.cluster(leader);
    let term = raft.leadership(GROUP).borrow().term;
    let pipeline = raft.pipeline(GROUP, term);
    // The leader keeps its term: the only other voter lacks the entries that follow, so it wins no election.
    cluster.stop(1 + leader % 3).await;
    cluster.net.cut(leader);
    let refused = async {
        for sequence in 1..u32::MAX {
            let answer = timeout(Duration::from_millis(100), pipeline.propose(command(1, sequence, 0))).await;
            if matches!(answer, Ok(Err(_))) {
                break;
            }
        }
    };
    timeout(PATIENCE, refused).await.expect("a leader without a majority refused nothing");
    cluster.net.heal();
    cluster.write(GROUP, command(2, 1, 0)).await;
    for (name, pipeline) in [("after a refusal", pipeline), ("in another term", raft.pipeline(GROUP, term - 1))] {
        let answer = timeout(PATIENCE, pipeline.propose(command(3, 1, 0))).await.unwrap();
        assert!(matches!(answer, Err(ProposeError::NotLeader(_))), "{name}: {answer:?}");
    }
    let entries = cluster.converged(GROUP).await;
    assert!(entries.iter().all(|(_, entry)| parse(entry).0 != 3), "{entries:?}");
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_machine_that_panics_ends_the_process_of_its_node() {
    ends_the_process(POISON, "panicked").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_entry_that_a_machine_cannot_read_ends_the_process_of_its_node() {
    ends_the_process(UNREADABLE, "no such operation").await;
}

/// Proposes a command of `client`; no node may acknowledge it, and one must give up with this reason.
async fn ends_the_process(client: u32, reason: &str) {
    let cluster = TestCluster::formed(quiet()).await;
    loop {
        let leader = cluster.cluster(cluster.leader(GROUP).await);
        match timeout(PATIENCE, leader.propose(GROUP, command(client, 1, 0))).await.unwrap() {
            Err(ProposeError::NotLeader(_)) => (),
            other => break assert_eq!(other, Err(ProposeError::Unknown)),
        }
    }
    eventually("no process ended", || cluster.fatal.lock().iter().any(|told| told.contains(reason))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_to_a_silent_leader_end_when_another_node_leads() {
    let mut cluster = TestCluster::formed(quiet()).await;
    let leader = cluster.leader(GROUP).await;
    let follower = cluster.cluster(*cluster.nodes.keys().find(|id| **id != leader).unwrap());
    let known = follower.leadership(GROUP);
    eventually("the follower knows its leader", || known.borrow().leader.is_some_and(|id| id.get() == leader)).await;
    cluster.net.silent.write().insert(leader);
    cluster.net.cut(leader);
    let requests = async {
        tokio::join!(follower.propose_at_leader(GROUP, command(1, 1, 0)), follower.read_index_at_leader(GROUP))
    };
    let answers = timeout(PATIENCE, requests).await.unwrap();
    assert!(matches!(answers, (Err(ProposeError::Unknown), Err(ReadError::NoQuorum))), "{answers:?}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_connect_for_its_entries_does_not_keep_another_from_leading() {
    // One of the two followers asks for votes before the other.
    for step in [0, 1] {
        let mut cluster = TestCluster::formed(quiet()).await;
        cluster.converged(GROUP).await;
        let former = cluster.leader(GROUP).await;
        let unfit = 1 + (former + step) % 3;
        cluster.net.without_entries.write().insert(unfit);
        cluster.stop(former).await;
        cluster.leader_where(GROUP, |leader| leader != former && leader != unfit).await;
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_connect_for_its_entries_is_replaced() {
    let mut cluster = TestCluster::formed(quiet()).await;
    let former = cluster.leader(GROUP).await;
    cluster.net.without_entries.write().insert(former);
    cluster.leader_where(GROUP, |leader| leader != former).await;
    cluster.write(GROUP, command(1, 1, 0)).await;
    cluster.stop_all().await;
}

/// Returns five voters, of which node 4 leads.
async fn five_voters() -> TestCluster {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.start(4, 3).await;
    cluster.start(5, 4).await;
    cluster.set_voters(GROUP, &members(&[(1, 0), (2, 1), (3, 2), (4, 3), (5, 4)]), &BTreeMap::new()).await;
    cluster.converged(GROUP).await;
    let handover = async {
        while let leader @ (1..=3 | 5) = cluster.leader(GROUP).await {
            cluster.cluster(leader).transfer_leader(GROUP, NodeId::new(4)).await.unwrap_or_default();
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, handover).await.unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_one_follower_does_not_keep_the_majority_from_an_election() {
    let mut cluster = five_voters().await;
    cluster.stop(3).await;
    cluster.net.cut_pairs.write().extend([(4, 1), (4, 2)]);
    cluster.leader_where(GROUP, |leader| leader != 4).await;
    cluster.write(GROUP, command(1, 1, 0)).await;
    cluster.stop_all().await;
}

/// A vote of that term for node 4 or 5 would depose the leader of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_whose_leader_resigns_keeps_its_term() {
    let mut cluster = five_voters().await;
    cluster.net.cut_pairs.write().extend([1, 2, 3].into_iter().flat_map(|other| [(4, other), (5, other)]));
    eventually("the leader has a majority", || !cluster.cluster(4).leadership(GROUP).borrow().ours).await;
    let terms = || [4, 5].map(|id| cluster.cluster(id).status(GROUP).term);
    let before = terms();
    // It resigns after two election timeouts at most, and campaigns after a third.
    sleep(4 * cluster.timing.election_max).await;
    assert_eq!(terms(), before);
    cluster.net.cut_pairs.write().clear();
    cluster.write(GROUP, command(1, 1, 0)).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 1);
    cluster.stop_all().await;
}

/// Nodes 1 and 2 have the joint membership, so they need the vote of a node that leaves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_only_followers_are_leaving_does_not_keep_the_others_from_an_election() {
    let mut cluster = five_voters().await;
    cluster.write(GROUP, command(1, 1, 0)).await;
    cluster.converged(GROUP).await;
    // The joint membership is not committed before the cut.
    let mut hung_disks = Vec::new();
    for id in [2, 3, 5] {
        hung_disks.push(Arc::clone(&cluster.nodes[&id].syncs).write_owned().await);
    }
    let (leader, staying) = (cluster.cluster(4), members(&[(1, 0), (2, 1), (4, 3)]));
    let cut = async {
        let has_joint = || {
            let status = leader.status(GROUP);
            status.joint && status.lag[&NodeId::new(1)] == Some(0)
        };
        eventually("node 1 lacks the joint membership", has_joint).await;
        cluster.net.cut_pairs.write().extend([(4, 1), (4, 2)]);
        drop(hung_disks);
    };
    assert!(tokio::join!(leader.set_voters(GROUP, staying, BTreeMap::new()), cut).0.is_err());
    cluster.leader_where(GROUP, |leader| leader != 4).await;
    cluster.write(GROUP, command(1, 2, 0)).await;
    cluster.stop_all().await;
}
