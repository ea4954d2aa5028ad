//! Hundreds or thousands of busy connections of one user on a cluster of three. The brokers keep their leases and their leaderships, and
//! serve another user (docs/adr/0055-scheduler.md, docs/adr/0057-broadcasts.md, docs/adr/0062-short-queues.md).

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_tests::Result;
use covey_tests::crowd::allow_many_sockets;
use covey_tests::local::{Local, binary, free_ports};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::attacks::Crowd;
use super::duration;
use super::probe::{self, Probe};
use super::target::Target;
use crate::listeners::Authority;
use crate::{folder, series};

/// Time without the crowd, in which the latency is measured.
const CALM: Duration = Duration::from_secs(2);
/// Time after which the metrics of a broker show a new leader.
const SAMPLED_AFTER: Duration = Duration::from_millis(2100);

/// Returns the changes of leaders in each group, as one broker has seen them.
async fn leader_changes(local: &Local) -> Result<Vec<u64>> {
    let changes = series(local, 1, "mqtt_broker_raft_leader_changes_total").await;
    anyhow::ensure!(!changes.is_empty(), "no metrics");
    Ok(changes)
}

/// Lets a crowd attack so many of the brokers, which have this many threads. Returns the p99 of a durable session of the other user.
#[expect(clippy::print_stdout, reason = "the figures are for docs/testing.md")]
async fn p99_beside(crowd: Crowd, members: usize, brokers: usize, threads: &str) -> Result<Duration> {
    let (folder, mut command) = (folder().await?, Command::new(binary()?));
    allow_many_sockets()?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, Authority::new()?.manifest(3)? + probe::USER)?;
    command.env("TOKIO_WORKER_THREADS", threads);
    let local = Local::start_by(command, &file, &folder.path().join("data"), free_ports(4)?).await?;
    let target = Target { streams: (0..brokers).map(|broker| local.address(broker)).collect(), ..Target::default() };
    let mut attacks = Vec::new();
    for member in 0..members {
        attacks.push(crowd.connect(&target, member).await?);
    }
    let mut probe = Probe::durable(&local)?;
    sleep(CALM).await;
    let (calm, changes) = (probe.p99().await?, leader_changes(&local).await?);

    let mut attackers: JoinSet<()> = attacks.into_iter().collect();
    sleep(duration()?).await;
    let (answers, p99) = (target.answered.load(Ordering::Relaxed), probe.p99().await?);
    println!(
        "{members} of {crowd:?} on {brokers} brokers, {threads} threads: p99 {calm:?} before, {p99:?} during; {answers} answers"
    );
    // The broker closes members that fall behind while its budget is exceeded.
    let closed = std::iter::from_fn(|| attackers.try_join_next()).count();
    assert!(closed < members / 2, "the attack has ended early: {closed} connections are closed");
    drop(attackers);
    sleep(SAMPLED_AFTER).await;
    assert_eq!(leader_changes(&local).await?, changes, "a group has another leader");
    local.crash().await?;
    Ok(p99)
}

#[tokio::test]
async fn a_crowd_of_publishers_does_not_stall_a_broker() -> Result<()> {
    for threads in ["1", "2"] {
        assert!(p99_beside(Crowd::Publishers, 2000, 1, threads).await? < Duration::from_millis(500));
    }
    Ok(())
}

#[tokio::test]
async fn a_crowd_that_publishes_to_itself_does_not_stall_a_broker() -> Result<()> {
    assert!(p99_beside(Crowd::Transient, 500, 1, "1").await? < Duration::from_millis(500));
    // These messages share the links of the shards with those of the other user.
    assert!(p99_beside(Crowd::Durable, 500, 1, "1").await? < Duration::from_secs(6));
    Ok(())
}

#[tokio::test]
async fn a_crowd_of_durable_sessions_that_broadcast_does_not_stall_a_cluster() -> Result<()> {
    assert!(p99_beside(Crowd::Acknowledging, 600, 3, "1").await? < Duration::from_secs(3));
    Ok(())
}

#[tokio::test]
async fn a_crowd_with_large_messages_does_not_stall_a_cluster() -> Result<()> {
    assert!(p99_beside(Crowd::Echoing(200_000), 600, 3, "1").await? < Duration::from_secs(3));
    Ok(())
}

#[tokio::test]
async fn a_crowd_that_keeps_subscribing_does_not_stall_a_cluster() -> Result<()> {
    assert!(p99_beside(Crowd::Subscribing, 600, 3, "1").await? < Duration::from_secs(1));
    Ok(())
}
