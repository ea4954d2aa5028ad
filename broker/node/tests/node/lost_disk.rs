//! Nodes that come back with an empty disk while the others run. Messages are counted.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use covey_contract::proto::JoinRequest;
use covey_core::meta::Command;
use covey_core::shard::{Entry, Operation};
use covey_mqtt::session::{Ended, Published, Session};
use covey_node::Obsolete;
use covey_raft::{Member, take_over};
use covey_types::{GroupId, NodeEpoch, NodeId, Ordinal, ShardId};
use futures::future::join_all;

use crate::client::Client;
use crate::one_shard::{self, keep_clients};
use crate::test_cluster::{TestCluster, filter, message, receive, until, within};

const BROKEN: Ended = Ended { drop_will: false, expiry: None };
/// Enough client ids for all shards.
const WORKERS: usize = 16;

/// Makes offline sessions, each with a topic of its own.
async fn subscribe_workers(cluster: &TestCluster) {
    for worker in 0..WORKERS {
        let session = cluster.connect(worker % 3, &format!("worker-{worker}"), 600).await;
        session.session.subscribe(vec![filter(&format!("jobs/{worker}"))]).await;
        session.session.end(BROKEN);
    }
}

/// Sends the number to every worker. Returns when all are acknowledged.
async fn publish(publisher: &impl Session, number: usize) {
    let sent =
        (0..WORKERS).map(|worker| publisher.publish(message(&format!("jobs/{worker}"), &number.to_string()), None));
    let published = tokio::time::timeout(Duration::from_secs(30), join_all(sent)).await.expect("acknowledged");
    assert!(published.iter().all(|published| *published == Published::Accepted), "{number}: {published:?}");
}

/// Connects every worker and checks that it gets the numbers below `count`, in order.
async fn all_arrive(cluster: &TestCluster, ordinal: usize, count: usize) {
    for worker in 0..WORKERS {
        let mut session = cluster.admitted(ordinal, &format!("worker-{worker}")).await;
        assert!(session.session_present, "worker {worker}");
        for number in 0..count {
            let (payload, packet) = receive(&mut session).await;
            assert_eq!(payload, number.to_string(), "worker {worker}");
            session.session.acknowledge(packet);
        }
        session.session.end(BROKEN);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_empty_disk_takes_its_place_again_under_load_and_then_another_may_die() {
    let mut cluster = TestCluster::formed(3).await;
    subscribe_workers(&cluster).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let former = cluster.node(1).id();
    let replaced = AtomicBool::new(false);
    let load = async {
        let mut number = 0;
        while !replaced.load(Ordering::Relaxed) {
            publish(&publisher.session, number).await;
            number += 1;
        }
        number
    };
    let faults = async {
        cluster.stop(1).await;
        cluster.lose_disk(1);
        cluster.start(1).await;
        for node in [cluster.node(0), cluster.node(2)] {
            until("the new disk is a member", || node.members_by_ordinal().get(&Ordinal::new(1)) != Some(&former))
                .await;
            let behind = node.voters_behind();
            let counts_on_it = |group: &GroupId| node.group_status(*group).voters.contains_key(&former);
            let groups: Vec<GroupId> = node.groups_led().filter(counts_on_it).collect();
            assert!(groups.iter().all(|group| behind.contains_key(group)), "{groups:?} have a copy less: {behind:?}");
        }
        cluster.settled().await;
        replaced.store(true, Ordering::Relaxed);
    };
    let (sent, ()) = tokio::join!(load, faults);
    assert!(sent > 10, "only {sent} rounds were sent while the disk was replaced");
    // Now the new disk is needed for every majority.
    cluster.stop(2).await;
    publish(&publisher.session, sent).await;
    all_arrive(&cluster, 1, sent + 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_empty_disk_waits_for_a_majority_and_says_for_which_node() {
    let mut cluster = TestCluster::formed(3).await;
    subscribe_workers(&cluster).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for number in 0..10 {
        publish(&publisher.session, number).await;
    }
    cluster.stop(2).await;
    publish(&publisher.session, 10).await;
    cluster.stop(1).await;
    cluster.lose_disk(1);
    cluster.start(1).await;
    let obstacle = |cluster: &TestCluster| cluster.nodes[1].as_ref().unwrap().membership.join_obstacle();
    until("it says what it waits for", || obstacle(&cluster).contains("node 2 does not answer")).await;
    // Longer than the lease of the former disk, after which it could be replaced.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(!cluster.node(1).is_member(), "admitted without a majority");
    assert!(obstacle(&cluster).contains("node 2 does not answer"), "{}", obstacle(&cluster));
    cluster.start(2).await;
    cluster.all_serve().await;
    cluster.settled().await;
    assert_eq!(obstacle(&cluster), "");
    cluster.stop(0).await;
    all_arrive(&cluster, 1, 11).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_of_three_disks_continues_the_cluster_with_all_that_it_had() {
    let mut cluster = TestCluster::formed(3).await;
    subscribe_workers(&cluster).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for number in 0..20 {
        publish(&publisher.session, number).await;
    }
    until("node 2 has every entry", || {
        let last = |ordinal: usize, group| cluster.node(ordinal).group_status(group).last;
        cluster.node(2).groups().all(|group| last(2, group) == last(0, group))
    })
    .await;
    for ordinal in [0, 1] {
        cluster.stop(ordinal).await;
        cluster.lose_disk(ordinal);
    }
    for ordinal in [0, 1] {
        cluster.start(ordinal).await;
    }
    cluster.stop(2).await;
    cluster.recover(2).await;
    cluster.all_serve().await;
    cluster.settled().await;
    assert_eq!(cluster.node(2).members_by_ordinal().len(), 3);
    // The new disks have everything, too.
    cluster.stop(2).await;
    let publisher = cluster.admitted(1, "another").await;
    publish(&publisher.session, 20).await;
    all_arrive(&cluster, 0, 21).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_disk_is_refused_also_by_a_node_that_was_restarted() {
    let mut cluster = TestCluster::formed(3).await;
    subscribe_workers(&cluster).await;
    cluster.stop(1).await;
    let copy = cluster.copy_disk(1);
    cluster.start(1).await;
    cluster.settled().await;
    // Node 2 misses what follows, so that the copy and node 2 would be a majority without it.
    cluster.stop(2).await;
    let publisher = cluster.admitted(0, "publisher").await;
    let before = cluster.written(0, "disks");
    for number in 0..10 {
        publish(&publisher.session, number).await;
    }
    until("node 0 has written down how far node 1 is", || cluster.written(0, "disks") > before).await;
    for ordinal in [0, 1] {
        cluster.stop(ordinal).await;
    }
    cluster.replace_disk(1, copy);
    for ordinal in [0, 1, 2] {
        cluster.start(ordinal).await;
    }
    let membership = cluster.nodes[1].as_ref().unwrap().membership.clone();
    let told = tokio::time::timeout(Duration::from_secs(20), membership.identity().obsolete()).await;
    let told = told.expect("a node with an older copy is told so");
    assert!(matches!(&told, Obsolete::Outdated { reason } if reason.contains("start 2 of the disk")), "{told}");
    // As the broker does.
    cluster.stop(1).await;
    cluster.lose_disk(1);
    cluster.start(1).await;
    cluster.all_serve().await;
    cluster.settled().await;
    all_arrive(&cluster, 1, 10).await;
}

/// The disk has missed the PUBREL, so the next publish with the packet id gets the number of the one before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_recovery_a_new_qos_2_publish_is_not_taken_for_a_repetition() {
    let mut cluster = TestCluster::formed(1).await;
    let (mut worker, mut publisher) = (Client::new("worker", &[0]), Client::new("publisher", &[0]));
    worker.subscribe(&cluster, "jobs").await;
    assert_eq!(publisher.publish(&cluster, message("jobs", "before"), 7).await, Published::Accepted);
    worker.move_to(&[0]);
    publisher.move_to(&[0]);
    cluster.stop(0).await;
    cluster.recover(0).await;
    for (payload, packet) in [("after", 7), ("last", 8)] {
        assert_eq!(publisher.publish(&cluster, message("jobs", payload), packet).await, Published::Accepted);
    }
    worker.take_until(&cluster, "last").await;
    assert_eq!(worker.taken, ["before", "after", "last"]);
}

/// The second disk never catches up. One of the other two nodes leads several groups, and changes each of them nevertheless.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_lost_before_it_has_caught_up_does_not_hold_up_the_next() {
    let mut cluster = Box::pin(one_shard::cluster(keep_clients)).await;
    cluster.stop(2).await;
    cluster.lose_disk(2);
    // Node 2 can ask to join, but gets no entry.
    cluster.links().cut_calls(0, 2);
    cluster.links().cut_calls(1, 2);
    cluster.start(2).await;
    let second = cluster.node(2).id();
    let is_learner =
        |group| (0..2).any(|ordinal| cluster.node(ordinal).group_status(group).learners.contains_key(&second));
    until("the second disk is a learner of every group", || cluster.node(0).groups().all(is_learner)).await;
    // The first disk still votes. The operator knows a node only by its present disk, and may replace the one that is behind.
    until("only the second disk is behind", || behind(&cluster, [0, 1]) == [second].into()).await;
    cluster.stop(2).await;
    cluster.lose_disk(2);
    cluster.links().heal();
    cluster.start(2).await;
    cluster.all_serve().await;
    cluster.settled().await;
}

/// Returns the voters that these nodes report as behind.
fn behind(cluster: &TestCluster, ordinals: [usize; 2]) -> BTreeSet<NodeId> {
    ordinals.into_iter().flat_map(|ordinal| cluster.node(ordinal).voters_behind().into_values().flatten()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_has_stopped_is_behind_although_it_lacks_no_entry() {
    let mut cluster = Box::pin(one_shard::cluster(keep_clients)).await;
    cluster.settled().await;
    let stopped = cluster.node(1).id();
    cluster.stop(1).await;
    until("it is reported", || behind(&cluster, [0, 2]) == [stopped].into()).await;
}

/// The leader takes the request before it notices the cut, and never hears of another leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_meta_leader_that_has_lost_its_majority_refuses_a_join() {
    let cluster = Box::pin(one_shard::cluster(keep_clients)).await;
    let membership = cluster.nodes[0].as_ref().unwrap().membership.clone();
    cluster.links().cut(0, 1);
    cluster.links().cut(0, 2);
    let request = JoinRequest { node_id: 99, ordinal: 3, incarnation: 1 };
    let reply = within("the join is answered", Box::pin(membership.on_join(&request))).await;
    assert_ne!(reply.refused, "");
}

/// Restores an older disk of node 0, on which it has started `starts` times less, as docs/recovery.md does it for a whole cluster.
/// The workers have ten messages.
async fn restored_without_a_trace(starts: usize) -> TestCluster {
    let mut cluster = TestCluster::formed(3).await;
    subscribe_workers(&cluster).await;
    cluster.stop(0).await;
    let copy = cluster.copy_disk(0);
    for _ in 1..starts {
        cluster.start(0).await;
        cluster.stop(0).await;
    }
    cluster.start(0).await;
    let publisher = cluster.admitted(0, "publisher").await;
    for number in 0..10 {
        publish(&publisher.session, number).await;
    }
    until("the other nodes have every entry", || {
        let last = |ordinal: usize, group| cluster.node(ordinal).group_status(group).last;
        cluster.node(0).groups().all(|group| last(0, group) == last(1, group) && last(0, group) == last(2, group))
    })
    .await;
    for ordinal in [0, 1, 2] {
        cluster.stop(ordinal).await;
    }
    cluster.replace_disk(0, copy);
    for ordinal in [0, 1, 2] {
        cluster.delete(ordinal, "disks");
    }
    for ordinal in [0, 1, 2] {
        cluster.start(ordinal).await;
    }
    cluster
}

/// Waits until a node learns that its disk is outdated, and returns the reason.
async fn outdated(cluster: &TestCluster, ordinal: usize) -> String {
    let identity = cluster.nodes[ordinal].as_ref().unwrap().membership.identity();
    let told = tokio::time::timeout(Duration::from_secs(30), identity.obsolete()).await;
    let Ok(Obsolete::Outdated { reason }) = told else { panic!("node {ordinal} was told {told:?}") };
    reason
}

/// The restored disk repeats the number of a start, whose epoch is still open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_does_not_continue_the_epoch_of_another_process() {
    let cluster = restored_without_a_trace(1).await;
    let publisher = cluster.admitted(0, "publisher").await;
    for number in 10..20 {
        publish(&publisher.session, number).await;
    }
    publish(&cluster.admitted(1, "another").await.session, 20).await;
    all_arrive(&cluster, 1, 21).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_that_gets_no_epoch_ends_and_serves_after_its_restart() {
    let mut cluster = restored_without_a_trace(2).await;
    let reason = outdated(&cluster, 0).await;
    assert!(reason.contains("start 2 of the disk, and another process was start 3"), "{reason}");
    cluster.stop(0).await;
    cluster.start(0).await;
    publish(&cluster.admitted(0, "publisher").await.session, 10).await;
    all_arrive(&cluster, 1, 11).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_node_serves_although_other_groups_know_later_terms_and_epochs() {
    let mut cluster = TestCluster::formed(1).await;
    let node = cluster.node(0).id();
    cluster.stop(0).await;
    let fence = Command::FenceShard { shard: ShardId::new(0), order: 100 << 32 };
    let down = Entry { time: 0, operations: vec![Operation::NodeDown { node, epoch: NodeEpoch::new(100) }] };
    let commands = [(GroupId::META, vec![fence.encode()]), (GroupId::shard(ShardId::new(1)), vec![down.encode()])];
    take_over(&cluster.open_log(0), node, Member { ordinal: Ordinal::new(0) }, &commands.into()).await.unwrap();
    cluster.recover(0).await;
    for worker in 0..WORKERS {
        cluster.admitted(0, &format!("worker-{worker}")).await;
    }
}

/// The two disks are a majority of the voters that they know.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disks_that_a_recovery_gave_up_are_refused_when_they_turn_up() {
    let mut cluster = TestCluster::formed(3).await;
    let mut found = vec![];
    for ordinal in [0, 1] {
        cluster.stop(ordinal).await;
        found.push(cluster.copy_disk(ordinal));
        cluster.lose_disk(ordinal);
    }
    cluster.stop(2).await;
    cluster.recover(2).await;
    for ordinal in [0, 1] {
        cluster.start(ordinal).await;
    }
    cluster.all_serve().await;
    cluster.settled().await;
    for (ordinal, disk) in found.into_iter().enumerate() {
        cluster.stop(ordinal).await;
        cluster.replace_disk(ordinal, disk);
    }
    for ordinal in [0, 1] {
        cluster.start(ordinal).await;
    }
    for ordinal in [0, 1] {
        let reason = outdated(&cluster, ordinal).await;
        assert!(reason.contains("another disk has replaced"), "{reason}");
    }
}

/// Of two voters neither could be lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_of_two_members_may_lose_its_disk() {
    for (first, second, third) in [(0, 1, 2), (2, 0, 1)] {
        let mut cluster = TestCluster::fresh(3).await;
        cluster.stop(second).await;
        cluster.stop(third).await;
        cluster.form().await;
        let worker = cluster.admitted(first, "worker").await;
        worker.session.subscribe(vec![filter("jobs")]).await;
        worker.session.end(BROKEN);
        // The newcomer is a member with its first disk, and then with its second.
        for job in ["0", "1"] {
            cluster.start(second.try_into().unwrap()).await;
            cluster.all_serve().await;
            cluster.settled().await;
            let publisher = cluster.admitted(second, "publisher").await;
            assert_eq!(publisher.session.publish(message("jobs", job), None).await, Published::Accepted);
            let has_copies = || cluster.node(second).groups_held().eq(cluster.node(second).groups());
            until("the newcomer has a copy of every group", has_copies).await;
            cluster.stop(second).await;
            cluster.lose_disk(second);
        }
        for ordinal in [second, third] {
            cluster.start(ordinal.try_into().unwrap()).await;
        }
        cluster.all_serve().await;
        cluster.settled().await;
        cluster.stop(first).await;
        let mut worker = cluster.admitted(third, "worker").await;
        assert_eq!([receive(&mut worker).await.0, receive(&mut worker).await.0], ["0", "1"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_new_members_that_never_caught_up_may_both_lose_their_disks() {
    let mut cluster = TestCluster::fresh(3).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    cluster.form().await;
    cluster.all_serve().await;
    let membership = cluster.nodes[0].as_ref().unwrap().membership.clone();
    for ordinal in [1, 2] {
        let lost = JoinRequest { node_id: ordinal.into(), ordinal, incarnation: 1 };
        assert_eq!(Box::pin(membership.on_join(&lost)).await.refused, "");
    }
    cluster.start(1).await;
    cluster.start(2).await;
    cluster.all_serve().await;
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_disk_is_replaced_while_the_pods_of_retired_members_are_gone() {
    let mut cluster = TestCluster::formed(5).await;
    subscribe_workers(&cluster).await;
    publish(&cluster.connect(0, "publisher", 0).await.session, 0).await;
    cluster.nodes[0].as_ref().unwrap().membership.resize(3).await.unwrap();
    until("every node knows the size", || (0..5).all(|ordinal| cluster.node(ordinal).cluster_size() == Some(3))).await;
    cluster.settled().await;
    for ordinal in [4, 3, 1] {
        cluster.stop(ordinal).await;
    }
    cluster.lose_disk(1);
    cluster.start(1).await;
    until("the new disk is admitted", || cluster.node(1).is_member()).await;
    all_arrive(&cluster, 1, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admitted_node_that_has_failed_to_write_its_marker_does_so_while_it_leads_meta() {
    let mut cluster = one_shard::cluster(|_| ()).await;
    cluster.stop(2).await;
    cluster.lose_disk(2);
    (0..2).for_each(|other| cluster.links().cut(2, other));
    cluster.start(2).await;
    let obstacle = cluster.obstruct(2, "covey.json.tmp");
    cluster.links().heal();
    cluster.all_serve().await;
    until("the node is a voter", || {
        cluster.node(2).group_status(GroupId::META).voters.contains_key(&cluster.node(2).id())
    })
    .await;
    cluster.lead(GroupId::META, 2).await;
    let is_bound = || cluster.nodes[2].as_ref().unwrap().membership.identity().cluster().is_some();
    assert!(!is_bound());
    std::fs::remove_dir(obstacle).unwrap();
    until("the disk belongs to the cluster", is_bound).await;
}
