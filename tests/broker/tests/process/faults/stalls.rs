//! Measures how long one broker holds up the clients of another (docs/adr/0070-partial-failures.md,
//! docs/adr/0071-hinted-handoff.md).
//!
//! Each limit lies just below the wait without the remedy, since other tests share the cores. The simulation has tighter ones.

use std::time::Duration;

use anyhow::ensure;
use covey_codec::ReasonCode;
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::wait::until;
use tokio::time::{Instant, sleep};

use super::cluster::{BROKERS, Cluster, Switch};
use super::fault::others;
use super::{LIMIT, durable};

/// Size of a volume in MiB.
const VOLUME: u64 = 1024;
/// Number of requests, and the pause between two. Together they last longer than a lease.
const REQUESTS: usize = 200;
const PAUSE: Duration = Duration::from_millis(20);

/// Returns a broker that leads a group whose name begins so, and a durable client of another broker.
async fn leader_and_client(cluster: &Cluster, group: &str) -> Result<(usize, Client)> {
    cluster.is_whole().await?;
    let series = format!("mqtt_broker_raft_is_leader{{group=\"{group}");
    let find = async || {
        for broker in BROKERS {
            if cluster.series(broker, &series).await.iter().any(|leads| *leads > 0.0) {
                return Some(broker);
            }
        }
        None
    };
    let leader = until("a broker leads the group", LIMIT, find).await?;
    let (client, _) = Client::admitted(&cluster.local.address(others(leader)[0]), &durable("probe")).await?;
    Ok((leader, client))
}

/// Creates offline sessions that subscribe to `jobs`. Their client ids spread them over the shards.
async fn subscribe_in_all_shards(cluster: &Cluster) -> Result<()> {
    for number in 0..32 {
        let options = durable(&format!("sleeper-{number}"));
        let (mut client, _) = Client::admitted(&cluster.local.address(0), &options).await?;
        client.subscribe("jobs").await?;
        client.leave().await?;
    }
    Ok(())
}

/// Repeats a request, which gets its number. Fails if one is refused or takes as long as `limit`.
async fn demand_answers(limit: Duration, mut request: impl AsyncFnMut(usize) -> Result<ReasonCode>) -> Result<()> {
    let mut longest = Duration::ZERO;
    for number in 0..REQUESTS {
        let sent = Instant::now();
        let reason = request(number).await?;
        ensure!(!reason.is_error(), "request {number} got {reason:?}");
        longest = longest.max(sent.elapsed());
        sleep(PAUSE).await;
    }
    println!("longest wait: {longest:.2?}");
    ensure!(longest < limit, "a request has waited {longest:?}");
    Ok(())
}

#[tokio::test]
async fn no_suback_waits_for_the_lease_of_a_broker_that_has_stopped() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let test = async {
        let (leader, mut client) = leader_and_client(&cluster, "meta").await?;
        let _no_restart = cluster.local.pause_program()?;
        cluster.local.stop_broker(leader)?;
        demand_answers(Duration::from_millis(2700), async |number| client.subscribe(&number.to_string()).await).await?;
        cluster.says(leader, "stopped").await
    };
    let outcome = Box::pin(test).await;
    cluster.finish(outcome).await
}

#[tokio::test]
async fn a_leader_of_meta_that_cannot_be_called_is_replaced_in_time() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let test = async {
        subscribe_in_all_shards(&cluster).await?;
        let (leader, mut client) = leader_and_client(&cluster, "meta").await?;
        for other in others(leader) {
            cluster.set(other, Switch::LostTo(leader), cluster.peer_port(leader)?.into())?;
        }
        demand_answers(Duration::from_secs(8), async |_| client.publish("jobs", "job").await).await?;
        ensure!(cluster.hits(others(leader)[0])? > 0, "nothing was lost");
        Ok(())
    };
    let outcome = Box::pin(test).await;
    cluster.finish(outcome).await
}

#[tokio::test]
async fn a_leader_whose_disk_hangs_hands_its_shards_over() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let test = async {
        subscribe_in_all_shards(&cluster).await?;
        let (leader, mut client) = leader_and_client(&cluster, "shard").await?;
        cluster.set(leader, Switch::SyncDelay, 50_000)?;
        // In all, more than a leader keeps unwritten.
        let payload = "x".repeat(100_000);
        demand_answers(Duration::from_secs(8), async |_| client.publish("jobs", &payload).await).await?;
        cluster.says(leader, "HungDisk").await?;
        cluster.set(leader, Switch::SyncDelay, 0)?;
        cluster.local.kill_running(leader)
    };
    let outcome = Box::pin(test).await;
    cluster.finish(outcome).await
}

/// Returns a transient session that subscribes to `jobs`.
async fn watcher(cluster: &Cluster, broker: usize) -> Result<Client> {
    let options = Options { clean_start: true, ..durable("watcher") };
    let (mut watcher, _) = Client::admitted(&cluster.local.address(broker), &options).await?;
    watcher.subscribe("jobs").await?;
    Ok(watcher)
}

#[tokio::test]
async fn no_publish_waits_for_a_transient_subscriber_on_a_dead_broker() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let test = async {
        subscribe_in_all_shards(&cluster).await?;
        let (leader, mut client) = leader_and_client(&cluster, "meta").await?;
        let _watcher = watcher(&cluster, leader).await?;
        let _no_restart = cluster.local.pause_program()?;
        cluster.local.kill_running(leader)?;
        demand_answers(Duration::from_secs(7), async |_| client.publish("jobs", "job").await).await
    };
    let outcome = Box::pin(test).await;
    cluster.finish(outcome).await
}

#[tokio::test]
async fn a_transient_subscriber_on_a_paused_broker_holds_up_no_publish_and_misses_none() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let test = async {
        subscribe_in_all_shards(&cluster).await?;
        let (leader, mut client) = leader_and_client(&cluster, "meta").await?;
        let mut watcher = watcher(&cluster, leader).await?;
        let mut paused = Some(cluster.local.pause(leader)?);
        let publish = async |number: usize| {
            paused.take_if(|_| number == 20);
            client.publish("jobs", &number.to_string()).await
        };
        demand_answers(Duration::from_secs(7), publish).await?;
        for number in 0..REQUESTS {
            let payload = watcher.message(LIMIT).await?.map(|(_, payload)| payload);
            ensure!(payload == Some(number.to_string()), "got {payload:?} in place of {number}");
        }
        Ok(())
    };
    let outcome = Box::pin(test).await;
    cluster.finish(outcome).await
}
