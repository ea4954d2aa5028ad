//! A disk that does not answer.

use covey_tests::Result;

use super::cluster::{BROKERS, Cluster, Switch};
use super::load::Load;

/// Size of a volume in MiB.
const VOLUME: u64 = 512;

async fn hang(cluster: &Cluster) -> Result<()> {
    let load = Load::new(BROKERS.map(|broker| cluster.local.address(broker)).into()).await?;
    let faults = async {
        load.flows().await?;
        cluster.set(0, Switch::SyncDelay, 50_000)?;
        cluster.says(0, "the disk has not completed a write for 30 s").await?;
        cluster.set(0, Switch::SyncDelay, 0)?;
        load.flows().await?;
        cluster.is_whole().await
    };
    Box::pin(load.during(faults)).await
}

#[tokio::test]
async fn a_broker_whose_disk_hangs_ends_and_the_others_go_on() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = Box::pin(hang(&cluster)).await;
    cluster.finish(outcome).await
}
