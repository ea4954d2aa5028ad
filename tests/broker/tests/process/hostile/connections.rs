//! Slow, half-open, oversized, random and abandoned connections, all at once and on every kind of listener.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use covey_tests::client::{Client, Options};
use covey_tests::crowd::allow_many_sockets;
use covey_tests::local::{Local, free_ports};
use covey_tests::{Result, wait};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

use super::attacks::Attack;
use super::cores::yield_to_others;
use super::probe::{self, Probe};
use super::target::Target;
use super::{RETURNED_AFTER, duration, latency_slack, resident, target};
use crate::folder;
use crate::listeners::Authority;

const ATTACKS: [Attack; 7] = [
    Attack::Silence,
    Attack::SlowConnect,
    Attack::HalfHandshake,
    Attack::EndlessRequest,
    Attack::RandomBytes,
    Attack::HugePackets,
    Attack::Abandoned,
];
/// Time between two attackers: 10,000 a minute.
const INTERVAL: Duration = Duration::from_millis(6);
/// Shortest attack. It takes much more memory than a broker may keep.
const SHORTEST: Duration = Duration::from_secs(15);
/// Bytes beyond 10 % that a broker may keep in a short run, which has no time for [`warm_up`].
const MEMORY_SLACK: u64 = 8 << 20;
/// The same in a long run. A broker without clients has allocated less than 8 MiB, so 10 % are less than its allocator keeps.
const MEMORY_SLACK_WHEN_WARM: u64 = 3 << 20;
/// Connections before a long run.
const ORDINARY_CONNECTIONS: usize = 12_000;
/// Time within which the broker closes each of these connections.
const CLOSED_AFTER: Duration = Duration::from_secs(30);

/// Connects ordinary clients, one after the other, so that the broker has the buffers that it keeps in ordinary service.
async fn warm_up(address: &str) -> Result<()> {
    for number in 0..ORDINARY_CONNECTIONS {
        Client::admitted(address, &Options::anonymous(&format!("ordinary-{number}"))).await?.0.leave().await?;
    }
    Ok(())
}

/// Starts attackers for this time, and returns them.
async fn attack(target: &Arc<Target>, time: Duration) -> JoinSet<()> {
    let (mut attackers, mut ticks, end) = (JoinSet::new(), interval(INTERVAL), Instant::now() + time);
    for (number, attack) in ATTACKS.into_iter().cycle().enumerate() {
        if ticks.tick().await >= end {
            break;
        }
        let target = target.clone();
        // The broker ends most rounds, as it should.
        attackers.spawn(async move { drop(attack.round(&target, number).await) });
    }
    attackers
}

#[tokio::test]
async fn ten_thousand_hostile_connections_a_minute_leave_little_memory_behind() -> Result<()> {
    let (folder, authority, time) = (folder().await?, Authority::new()?, duration()?);
    allow_many_sockets()?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, authority.manifest(1)? + probe::USER)?;
    let local = Local::start(&file, &folder.path().join("data"), free_ports(4)?).await?;
    let (pid, target) = (local.pid(0)?, Arc::new(target(&local, &authority).await?));
    // One ordinary client on each listener, for what a broker allocates once.
    for address in &target.streams {
        Client::admitted(address, &Options::anonymous("first")).await?.0.leave().await?;
    }
    let is_long = time > SHORTEST;
    if is_long {
        // The calm time is long enough for the broker to release what these clients have left.
        warm_up(&local.address(0)).await?;
    }
    let mut probe = Probe::transient(&local)?;
    if is_long {
        yield_to_others()?;
    }
    sleep(time).await;
    let (calm, before) = (probe.p99().await?, resident(pid)?);

    let attackers = attack(&target, time.max(SHORTEST)).await;
    let (p99, during, end, count) = (probe.p99().await?, resident(pid)?, Instant::now(), attackers.len());
    timeout(CLOSED_AFTER, attackers.join_all()).await.context("the broker keeps a hostile connection")?;
    let sockets = target.opened.load(Ordering::Relaxed);
    println!(
        "{sockets} sockets; p99 {calm:?} before, {p99:?} during; {} KiB before, {} KiB during",
        before >> 10,
        during >> 10
    );
    assert!(sockets >= count, "only {sockets} of {count} attackers have connected");

    if is_long {
        // A long run is for the figure after a minute.
        sleep(RETURNED_AFTER.saturating_sub(end.elapsed())).await;
    }
    let most = before + before / 10 + if is_long { MEMORY_SLACK_WHEN_WARM } else { MEMORY_SLACK };
    let is_returned = async || resident(pid).ok().filter(|now| *now <= most);
    let returned =
        wait::until("the memory is returned", RETURNED_AFTER.saturating_sub(end.elapsed()), is_returned).await;
    println!("{} KiB after {:?}", resident(pid)? >> 10, end.elapsed());
    returned?;
    let slack = if is_long { Duration::ZERO } else { latency_slack(time) };
    assert!(p99 <= 2 * calm + slack, "p99 was {calm:?} before, and {p99:?} during the attack");
    assert_eq!(local.pid(0)?, pid, "the broker was restarted");
    local.stop().await
}
