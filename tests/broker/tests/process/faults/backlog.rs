//! A long queue is drained without the memory of a broker growing: 10,000 messages, or `COVEY_TEST_BACKLOG`.

use anyhow::{Context as _, ensure};
use covey_codec::{Packet, QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use tokio::time::Instant;

use super::cluster::{BROKERS, Cluster};
use super::ledger::Ledger;
use super::load::{durable, number_of, numbered};
use super::{LIMIT, setting};
use crate::memory::resident;

/// Size of a volume in MiB.
const VOLUME: u64 = 4096;
/// Growth in MiB that a broker is allowed, for caches and the log of the acknowledgements. A million messages have 200 MB.
const GROWTH: u64 = 64;

/// Returns the resident memory of each broker in MiB.
fn memory(cluster: &Cluster) -> Result<Vec<u64>> {
    BROKERS.into_iter().map(|broker| Ok(resident(cluster.local.running(broker)?)? >> 20)).collect()
}

/// Publishes the messages, as many at once as the broker permits.
async fn publish(address: &str, messages: u64) -> Result<()> {
    let (mut client, answer) = Client::answered(address, &Options::nobody("publisher")).await?;
    let (window, mut sent) = (u64::from(answer.properties.receive_maximum.unwrap_or(u16::MAX)), 0);
    for acknowledged in 0..messages {
        while sent < messages.min(acknowledged + window) {
            client.send(&Packet::Publish(numbered("backlog", QoS::AtLeastOnce, sent)?)).await?;
            sent += 1;
        }
        let answer = client.packet(LIMIT).await?;
        ensure!(matches!(&answer, Packet::PubAck(ack) if ack.reason == ReasonCode::Success), "{answer:?}");
    }
    Ok(())
}

async fn fill_and_drain(cluster: &Cluster, messages: u64) -> Result<()> {
    let address = cluster.local.address(0);
    let (mut worker, _) = Client::admitted(&address, &durable("worker")).await?;
    worker.subscribe("backlog").await?;
    worker.leave().await?;
    println!("empty: {:?} MiB", memory(cluster)?);
    publish(&address, messages).await?;

    let (full, began, mut ledger) = (memory(cluster)?, Instant::now(), Ledger::default());
    let mut peak = full.clone();
    let (mut worker, _) = Client::admitted(&address, &durable("worker")).await?;
    while ledger.arrived < messages {
        let message = worker.delivery(LIMIT).await?.with_context(|| format!("no further message comes: {ledger:?}"))?;
        ledger.arrive(number_of(&message)?, QoS::AtLeastOnce, message.dup)?;
        worker.acknowledge(&message).await?;
        if ledger.arrived % 5000 == 0 {
            peak = peak.into_iter().zip(memory(cluster)?).map(|(peak, now)| peak.max(now)).collect();
        }
    }
    println!("full: {full:?} MiB; at most {peak:?} MiB while {messages} were drained in {:.1?}", began.elapsed());
    ensure!(peak.iter().zip(&full).all(|(peak, full)| *peak <= full + GROWTH), "{full:?} MiB became {peak:?} MiB");
    Ok(())
}

#[tokio::test]
async fn a_backlog_is_drained_with_flat_memory() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = Box::pin(fill_and_drain(&cluster, setting("COVEY_TEST_BACKLOG")?.unwrap_or(10_000))).await;
    cluster.finish(outcome).await
}
