//! Formation, commands, forwarding and transfer of the leadership.

use crate::harness::{GROUP, OTHER, PATIENCE, TestCluster, command, members, quiet};
use bytes::Bytes;
use covey_contract::proto;
use covey_raft::{ChangeError, InitializeError, ProposeError, ReadError};
use covey_types::{GroupId, NodeId};
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_cluster_forms_when_every_node_is_told_its_members() {
    let mut cluster = TestCluster::formed(quiet()).await;
    let all = members(&[(1, 0), (2, 1), (3, 2)]);
    for group in [GROUP, OTHER] {
        let leader = cluster.leader(group).await;
        assert_eq!(cluster.cluster(leader).status(group).voters, all);
        cluster.write(group, command(1, 1, 10)).await;
        assert_eq!(cluster.converged(group).await.len(), 1);
    }
    // A repetition has no effect, after a restart neither.
    cluster.stop(2).await;
    cluster.start(2, 1).await;
    for node in cluster.nodes.values() {
        node.cluster.initialize(&all).await.unwrap();
    }
    cluster.write(GROUP, command(1, 2, 10)).await;
    assert_eq!(cluster.converged(GROUP).await.len(), 2);
    let foreign = cluster.cluster(1).initialize(&members(&[(7, 0)])).await;
    assert_eq!(foreign, Err(InitializeError::NotListed));
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn commands_are_taken_in_the_order_of_calls() {
    let cluster = TestCluster::formed(quiet()).await;
    let leader = cluster.cluster(cluster.leader(GROUP).await);
    let pending: Vec<_> = (1..=500).map(|n| leader.propose(GROUP, command(1, n, 100))).collect();
    let mut last = 0;
    for (answer, n) in pending.into_iter().zip(1_u32..) {
        let response = answer.await.unwrap();
        assert!(response.index > last);
        assert_eq!(response.bytes, Bytes::from(n.to_string()));
        last = response.index;
    }
    // Dropping the future does not withdraw the command.
    drop(leader.propose(GROUP, command(1, 501, 0)));
    assert_eq!(leader.propose(GROUP, command(1, 502, 0)).await.unwrap().bytes, Bytes::from("502"));
    cluster.converged(GROUP).await;
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn followers_refuse_and_forward() {
    let cluster = TestCluster::formed(quiet()).await;
    let leader = cluster.leader(GROUP).await;
    let follower = cluster.cluster(1 + leader % 3);
    let leadership = follower.leadership(GROUP);
    loop {
        let before = *leadership.borrow();
        let told = (follower.propose(GROUP, command(2, 1, 0)).await, follower.read_index(GROUP).await);
        // Only an attempt with the same leader throughout is conclusive; a busy machine may need several.
        if before.leader.is_some_and(|leader| leader != follower.node()) && *leadership.borrow() == before {
            let expected = (Err(ProposeError::NotLeader(before.leader)), Err(ReadError::NotLeader(before.leader)));
            assert_eq!(told, expected);
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    // The largest message passes: forwarded, into the log, and to the followers. A busy machine may need a second
    // attempt.
    let deadline = Instant::now() + PATIENCE;
    while let Err(error) = follower.propose_at_leader(GROUP, command(1, 1, 16 << 20)).await {
        assert!(Instant::now() < deadline, "{error}");
    }
    let entries = cluster.converged(GROUP).await;
    let (index, large) = entries.last().unwrap();
    assert_eq!(large.len(), (16 << 20) + 8);
    loop {
        match follower.read_index_at_leader(GROUP).await {
            Ok(read) => break assert!(read >= *index),
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(follower.rows(GROUP).unwrap().get(&index.to_be_bytes()).unwrap().as_ref(), Some(large));
    assert_eq!(follower.propose_at_leader(GroupId::new(9), Bytes::new()).await, Err(ProposeError::Stopped));
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leadership_is_ours_only_where_commands_are_taken() {
    let mut cluster = TestCluster::formed(quiet()).await;
    let mut refused = 0;
    for round in 1..=6 {
        let leader = cluster.leader(GROUP).await;
        // The first command after `ours` is accepted, unless the node lost its lease again on a busy machine.
        if cluster.cluster(leader).propose(GROUP, command(1, round, 0)).await.is_err() {
            refused += 1;
            cluster.write(GROUP, command(1, round, 0)).await;
        }
        let leader = cluster.leader(GROUP).await;
        let ordinal = cluster.nodes[&leader].ordinal;
        cluster.stop(leader).await;
        cluster.start(leader, ordinal).await;
    }
    assert!(refused <= 1, "{refused} of 6 first commands were refused");
    assert_eq!(cluster.converged(GROUP).await.len(), 6);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_handover_lands_and_stalls_shortly() {
    let cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(1, 1, 0)).await;
    let mut sequence = 1;
    let mut stalls = Vec::new();
    while stalls.len() < 6 {
        let from = cluster.leader(GROUP).await;
        let to = 1 + from % 3;
        let begun = Instant::now();
        match cluster.cluster(from).transfer_leader(GROUP, NodeId::new(to)).await {
            Ok(()) => (),
            // The leader changed in the meantime on a busy machine.
            Err(ChangeError::NotLeader(_)) => continue,
            Err(other) => panic!("{other}"),
        }
        sequence += 1;
        cluster.write(GROUP, command(1, sequence, 0)).await;
        stalls.push(begun.elapsed());
    }
    assert_eq!(cluster.converged(GROUP).await.len(), 7);
    stalls.sort();
    println!("handover to first command, sorted: {stalls:?}");
    // Without a transfer the lease and an election timeout would pass: 0.9 s and 0.5 to 0.9 s.
    assert!(stalls[stalls.len() / 2] < cluster.timing.election_min, "{stalls:?}");
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_follower_that_lacks_entries_is_not_given_the_leadership() {
    let cluster = TestCluster::formed(quiet()).await;
    let behind = 1 + cluster.leader(GROUP).await % 3;
    cluster.net.cut(behind);
    for chunk in (1..=600).collect::<Vec<u32>>().chunks(100) {
        let leader = cluster.cluster(cluster.leader_where(GROUP, |id| id != behind).await);
        let pending: Vec<_> = chunk.iter().map(|n| leader.propose(GROUP, command(1, *n, 0))).collect();
        for (answer, n) in pending.into_iter().zip(chunk) {
            if answer.await.is_err() {
                cluster.write(GROUP, command(1, *n, 0)).await;
            }
        }
    }
    let leader = cluster.leader_where(GROUP, |id| id != behind).await;
    for to in [behind, 9].map(NodeId::new) {
        assert_eq!(cluster.cluster(leader).transfer_leader(GROUP, to).await, Err(ChangeError::Behind(to)));
    }
    assert_ne!(cluster.leader(GROUP).await, behind);
    cluster.net.heal();
    assert_eq!(cluster.converged(GROUP).await.len(), 600);
    cluster.assert_no_fatal();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_does_not_answer_for_another_one_under_its_ordinal() {
    let cluster = TestCluster::formed(quiet()).await;
    let node = cluster.cluster(1);
    let call = |to, kind| proto::RaftRequest { group: 0, from: 2, kind, payload: Bytes::new(), to };
    let chunk = proto::SnapshotChunk { group: 0, from: 2, header: Bytes::new(), data: Bytes::new(), to: 9 };
    for kind in 1..=4 {
        let refused = node.serve_raft(call(9, kind)).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        // The same invalid payload, addressed to this node, is decoded.
        assert_eq!(node.serve_raft(call(1, kind)).await.unwrap_err().code(), tonic::Code::InvalidArgument);
    }
    let refused = node.serve_append(futures::stream::iter([Ok(call(9, 1))]).boxed()).next().await.unwrap().unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
    let refused = node.serve_snapshot(futures::stream::iter([Ok(chunk)]).boxed()).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_that_is_dropped_before_the_engine_is_told_leaves_the_group_a_leader() {
    let cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(1, 1, 10)).await;
    let id = cluster.leader(GROUP).await;
    let leader = cluster.cluster(id);
    // The write is committed, so one of the others is at the tail.
    for to in [1, 2, 3].into_iter().filter(|to| *to != id) {
        // A task that has used up its budget waits for the queue of the engine, as it does when that is full.
        while tokio::task::coop::consume_budget().now_or_never().is_some() {}
        drop(leader.transfer_leader(GROUP, NodeId::new(to)).now_or_never());
    }
    // The first write may begin before a resignation is announced.
    for sequence in 2..5 {
        cluster.write(GROUP, command(1, sequence, 10)).await;
    }
}

/// It answers no call yet, so the others could not use it as their leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_that_still_loads_a_group_asks_for_no_vote() {
    let mut cluster = TestCluster::formed(quiet()).await;
    cluster.write(GROUP, command(1, 1, 10)).await;
    cluster.converged(GROUP).await;
    cluster.stop_all().await;
    let (net, load) = (Arc::clone(&cluster.net), cluster.timing.election_max * 4);
    cluster.on_load.insert(
        OTHER,
        Arc::new(move || {
            let before = net.asked.load(Ordering::Relaxed);
            std::thread::sleep(load);
            assert_eq!(net.asked.load(Ordering::Relaxed), before);
        }),
    );
    cluster.start(1, 0).await;
    cluster.on_load.clear();
    cluster.start(2, 1).await;
    cluster.write(GROUP, command(1, 2, 10)).await;
}
