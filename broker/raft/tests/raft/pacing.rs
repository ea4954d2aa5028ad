//! A follower that is not needed for commits gets its entries in batches.

use std::sync::atomic::Ordering;

use covey_types::NodeId;
use tokio::time::{Instant, timeout};

use crate::harness::{PATIENCE, TestCluster, UNREAD, command, eventually, quiet};

/// Commands in a round. Each waits for the one before it.
const ROUND: u32 = 100;

/// Writes rounds of commands until one takes fewer than one and a half requests for each. Returns the number of all commands.
async fn write_until_batched(cluster: &TestCluster) -> u32 {
    let (deadline, mut written) = (Instant::now() + PATIENCE, 0);
    loop {
        cluster.net.appends.store(0, Ordering::Relaxed);
        for _ in 0..ROUND {
            cluster.write(UNREAD, command(1, written, 0)).await;
            written += 1;
        }
        let requests = cluster.net.appends.load(Ordering::Relaxed);
        if requests < ROUND as usize * 3 / 2 {
            return written;
        }
        assert!(Instant::now() < deadline, "{requests} requests for {ROUND} commands");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spare_follower_gets_all_entries_in_few_requests_and_takes_over_for_the_other_one() {
    let mut cluster = TestCluster::new(quiet());
    cluster.groups = vec![UNREAD];
    cluster.initialize_apart().await;
    cluster.net.heal();
    let written = write_until_batched(&cluster).await;
    let has_all = || cluster.nodes.values().all(|node| node.contents(UNREAD).entries.len() == written as usize);
    eventually("a follower lacks entries", has_all).await;

    write_until_batched(&cluster).await;
    let leader = cluster.cluster(cluster.leader(UNREAD).await);
    let lags = leader.status(UNREAD).lag;
    let needed = lags.iter().min_by_key(|(_, lag)| **lag).map(|(node, _)| NodeId::get(*node)).unwrap();
    let _hung = cluster.nodes[&needed].syncs.write().await;
    timeout(PATIENCE, leader.propose(UNREAD, command(2, 0, 0))).await.unwrap().unwrap();
    cluster.assert_no_fatal();
}
