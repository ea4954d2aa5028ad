//! Publishers that flood a shard without a majority. Their broker has to hold what it cannot commit, or stop reading them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::ProtocolVersion::V5;
use covey_codec::QoS;
use covey_tests::client::{Client, Options};
use covey_tests::crowd::allow_many_sockets;
use covey_tests::local::{Local, free_ports};
use covey_tests::{Result, wait};
use futures::future::join_all;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};

use super::probe::{self, Probe};
use super::target::{Target, publish};
use super::{CALM, MEMORY_LIMIT, MEMORY_SLACK, RETURNED_AFTER, SECONDS, duration, latency_slack, resident};
use crate::alerts::shards_are_spread;
use crate::folder;
use crate::listeners::Authority;
use crate::memory::memory;

/// Two of the three voters of the shards 0, 1, 5 and 6. The sessions of the probes are in the shards 4 and 7.
const PAUSED: [usize; 2] = [1, 2];
/// Client id of a session in shard 0, and its topic.
const STUCK: &str = "stuck-1";
/// Half of them get a client id in a shard that answers.
const ATTACKERS: usize = 128;
/// Time after which an attacker gives its connection up, and opens another one.
const ROUND: Duration = Duration::from_secs(1);
/// Longest wait for the cluster.
const LIMIT: Duration = Duration::from_mins(2);

/// Sends as many large publishes as a client may have unacknowledged, on one connection after the other.
async fn attack(target: &Target, attacker: usize) {
    let round = async || {
        let mut stream = target.session(V5, attacker, false).await?;
        for number in 1..=64 {
            stream.write_all(&publish(STUCK, QoS::AtLeastOnce, number, 250_000, false, V5)?).await?;
            target.count_answer();
        }
        Result::Ok(())
    };
    loop {
        // The broker stops reading, or refuses the client.
        drop(tokio::join!(timeout(ROUND, round()), sleep(ROUND)));
    }
}

/// Waits until the shards of the probes have their leaders among the other brokers.
async fn until_served(local: &Local) -> Result<()> {
    let password = local.password("other")?;
    for client_id in ["durable", "transient"] {
        let options = Options::new(client_id, "other", &password);
        Client::anywhere(&[local.address(0)], &options, LIMIT).await?.0.leave().await?;
    }
    Ok(())
}

#[tokio::test]
async fn publishers_to_a_shard_without_a_majority_neither_exhaust_a_broker_nor_delay_others() -> Result<()> {
    let (folder, time) = (folder().await?, duration()?);
    allow_many_sockets()?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, Authority::new()?.manifest(5)? + probe::USER)?;
    let local = Local::start(&file, &folder.path().join("data"), free_ports(4)?).await?;
    wait::until("the shards are spread", LIMIT, async || shards_are_spread(&local).await?.then_some(())).await?;
    let stuck = Options { clean_start: false, ..Options::anonymous(STUCK) };
    let (mut subscriber, _) = Client::admitted(&local.address(0), &stuck).await?;
    subscriber.subscribe(STUCK).await?;
    subscriber.leave().await?;

    let paused = PAUSED.into_iter().map(|broker| local.pause(broker)).collect::<Result<Vec<_>>>()?;
    // The paused brokers hold their leases for some seconds, and subscriptions wait for them.
    sleep(CALM).await;
    until_served(&local).await?;
    let (mut transient, mut durable) = (Probe::transient(&local)?, Probe::durable(&local)?);
    let mut p99 = async || tokio::try_join!(transient.p99(), durable.p99()).map(<[Duration; 2]>::from);
    p99().await?;
    sleep(time).await;
    let (pid, target) = (local.pid(0)?, Target { streams: vec![local.address(0)], ..Target::default() });
    let (calm, before) = (p99().await?, resident(pid)?);

    // The attackers never return, so the timeout is their only end.
    timeout(time, join_all((0..ATTACKERS).map(|attacker| attack(&target, attacker)))).await.ok();
    let (during, peak, sent) = (p99().await?, memory(pid, "VmHWM:")?, target.answered.load(Ordering::Relaxed));
    println!("p99 {calm:.2?} before, {during:.2?} during; {sent} messages sent; peak {} KiB", peak >> 10);
    assert!(sent >= 64, "the attackers have sent only {sent} messages");
    assert!(peak < MEMORY_LIMIT / 2, "the broker took {} MiB", peak >> 20);
    let is_late = |(during, calm): (Duration, Duration)| during > 2 * calm + latency_slack(time);
    assert!(!std::iter::zip(during, calm).any(is_late), "p99 was {calm:?} before, and {during:?} during the attack");

    drop((transient, durable, paused));
    // A long run reports what is left at the end of the time, not the first value within the slack.
    let pause = if time == Duration::from_secs(SECONDS) { Duration::ZERO } else { RETURNED_AFTER };
    sleep(pause).await;
    let is_returned = async || resident(pid).ok().filter(|now| *now <= before + before / 10 + MEMORY_SLACK);
    let now = wait::until("the memory is returned", RETURNED_AFTER.saturating_sub(pause), is_returned).await?;
    println!("{} KiB before, {} KiB afterwards", before >> 10, now >> 10);
    assert_eq!(local.pid(0)?, pid, "the broker was restarted");
    local.crash().await
}
