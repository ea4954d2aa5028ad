//! A long queue is drained without the memory of a broker growing, and without its shard waiting for the disk.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::{Packet, QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use tokio::time::Instant;

use super::cluster::{BROKERS, Cluster, Switch};
use super::ledger::Ledger;
use super::load::{durable, number_of, numbered};
use super::{LIMIT, setting};
use crate::memory::resident;

/// Size of a volume in MiB.
const VOLUME: u64 = 4096;
/// Growth in MiB that a broker is allowed, for caches and the log of the acknowledgements. A million messages have 200 MB.
const GROWTH: u64 = 64;
/// Topic of the messages.
const TOPIC: &str = "backlog";

/// Returns the resident memory of each broker in MiB.
fn memory(cluster: &Cluster) -> Result<Vec<u64>> {
    BROKERS.into_iter().map(|broker| Ok(resident(cluster.local.running(broker)?)? >> 20)).collect()
}

/// Publishes the messages, as many at once as the broker permits.
async fn publish(ledger: &Ledger, address: &str, messages: u64) -> Result<()> {
    let (mut client, answer) = Client::answered(address, &Options::anonymous("publisher")).await?;
    let (window, mut sent) = (u64::from(answer.properties.receive_maximum.unwrap_or(u16::MAX)), 0);
    for acknowledged in 0..messages {
        while sent < messages.min(acknowledged + window) {
            let number = ledger.publish(TOPIC, false);
            client.send(&Packet::Publish(numbered(TOPIC, QoS::AtLeastOnce, number)?)).await?;
            sent += 1;
        }
        let answer = client.packet(LIMIT).await?;
        ensure!(matches!(&answer, Packet::PubAck(ack) if ack.reason == ReasonCode::Success), "{answer:?}");
        ledger.acknowledge(acknowledged);
    }
    Ok(())
}

async fn fill_and_drain(cluster: &Cluster, ledger: &Ledger, messages: u64) -> Result<()> {
    let address = cluster.local.address(0);
    let (mut worker, present) = Client::admitted(&address, &durable("worker")).await?;
    let session = ledger.connected(Some(0), present);
    ledger.subscribe(&mut worker, session, TOPIC, QoS::AtLeastOnce).await?;
    worker.leave().await?;
    println!("empty: {:?} MiB", memory(cluster)?);
    publish(ledger, &address, messages).await?;

    let (full, began) = (memory(cluster)?, Instant::now());
    let mut peak = full.clone();
    let (mut worker, present) = Client::admitted(&address, &durable("worker")).await?;
    ledger.connected(Some(0), present);
    while !ledger.flow(TOPIC).is_drained() {
        let message = worker.delivery(LIMIT).await?;
        let message = message.with_context(|| format!("no further message comes: {:?}", ledger.flow(TOPIC)))?;
        ledger.arrive(session, number_of(&message)?, &message, true)?;
        worker.acknowledge(&message).await?;
        if ledger.flow(TOPIC).arrived.is_multiple_of(5000) {
            peak = peak.into_iter().zip(memory(cluster)?).map(|(peak, now)| peak.max(now)).collect();
        }
    }
    println!("full: {full:?} MiB; at most {peak:?} MiB while {messages} were drained in {:.1?}", began.elapsed());
    ensure!(peak.iter().zip(&full).all(|(peak, full)| *peak <= full + GROWTH), "{full:?} MiB became {peak:?} MiB");
    Ok(())
}

/// With 10,000 messages, or `COVEY_TEST_BACKLOG`.
#[tokio::test]
async fn a_backlog_is_drained_with_flat_memory() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let ledger = Ledger::default();
    let outcome = Box::pin(fill_and_drain(&cluster, &ledger, setting("COVEY_TEST_BACKLOG")?.unwrap_or(10_000))).await;
    cluster.finish(ledger.judge(outcome)).await
}

/// Lets a worker return to a backlog while no read of the disk returns. The shard must commit its next SUBSCRIBE meanwhile.
async fn drain_with_hung_reads(cluster: &Cluster, filter: &str) -> Result<()> {
    // More than the cache of the shard takes, and more than a checkpoint leaves in memory.
    let mut payloads = (0..150).map(|number| format!("{number:03}").repeat(70_000));
    let (address, options) = (cluster.local.address(0), durable("worker"));
    let (mut worker, _) = Client::admitted(&address, &options).await?;
    worker.subscribe(filter).await?;
    worker.leave().await?;
    let (mut publisher, _) = Client::admitted(&address, &Options::anonymous("publisher")).await?;
    for payload in payloads.clone() {
        ensure!(publisher.publish(TOPIC, &payload).await? == ReasonCode::Success);
    }

    let set_hang = |value| BROKERS.into_iter().try_for_each(|broker| cluster.set(broker, Switch::ReadsHang, value));
    set_hang(1)?;
    let (mut worker, _) = Client::admitted(&address, &options).await?;
    while let Some((_, payload)) = worker.message(Duration::from_secs(2)).await? {
        ensure!(Some(payload) == payloads.next());
    }
    ensure!(payloads.size_hint().0 > 0, "no message was on the disk");
    ensure!(worker.subscribe(filter).await.context("while reads hang")? == ReasonCode::GrantedQos1);
    set_hang(0)?;
    for payload in payloads {
        ensure!(worker.message(LIMIT).await?.is_some_and(|(_, arrived)| arrived == payload), "{payload:.3}");
    }
    Ok(())
}

#[tokio::test]
async fn a_shard_commits_while_the_backlog_of_a_session_is_read_from_a_slow_disk() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = Box::pin(drain_with_hung_reads(&cluster, TOPIC)).await;
    cluster.finish(outcome).await
}

#[tokio::test]
async fn a_shard_commits_while_the_backlog_of_a_share_is_read_from_a_slow_disk() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = Box::pin(drain_with_hung_reads(&cluster, &format!("$share/workers/{TOPIC}"))).await;
    cluster.finish(outcome).await
}
