//! All faults in turn under one load: each once in the ordinary run, and for `COVEY_TEST_SOAK_SECONDS` in a long one.
//!
//! The seed, which `COVEY_TEST_SEED` sets, decides the order of the faults and their brokers. No fault ends the process of
//! [`ELDER`], so that what it leaks adds up.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_tests::Result;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, sleep};

use super::cluster::{BROKERS, Cluster};
use super::fault::Fault;
use super::load::Load;
use super::setting;
use crate::memory::resident;

/// The broker that runs from the beginning to the end.
const ELDER: usize = 0;
/// Size of a volume in MiB.
const VOLUME: u64 = 1024;
/// Time without a fault after each one of a long run.
const CALM: Duration = Duration::from_secs(10);

/// What a broker uses.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    resident_mib: u64,
    open_files: usize,
    disk_mib: u64,
    /// The part of the disk that the log takes. It is in memory too.
    log_mib: u64,
}

impl Usage {
    fn read(cluster: &Cluster, broker: usize) -> Result<Self> {
        let pid = cluster.local.running(broker)?;
        let open_files = std::fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        let segments = std::fs::read_dir(cluster.volume(broker)?.join("log"))?;
        let log: u64 = segments.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum();
        let (resident, disk) = (resident(pid)?, cluster.space(broker)?.0);
        Ok(Self { resident_mib: resident >> 20, open_files, disk_mib: disk >> 20, log_mib: log >> 20 })
    }

    fn max(self, other: Self) -> Self {
        Self {
            resident_mib: self.resident_mib.max(other.resident_mib),
            open_files: self.open_files.max(other.open_files),
            disk_mib: self.disk_mib.max(other.disk_mib),
            log_mib: self.log_mib.max(other.log_mib),
        }
    }

    /// Fails if this is much more than `warm`. The log is purged at 256 MiB, in segments of 16 MiB, and two segments take up to twice
    /// their size in memory. The other slack is for the caches and the deleted rows of the state store, and for clients that are all on one broker.
    fn is_near(self, warm: Self) -> Result<()> {
        let logged = self.log_mib.saturating_sub(warm.log_mib);
        let is_near = self.log_mib <= 384
            && self.resident_mib <= warm.resident_mib + 2 * logged.min(32) + 64
            && self.disk_mib <= warm.disk_mib + logged + 128
            && self.open_files <= warm.open_files + 64;
        ensure!(is_near, "{self:?} at the end, {warm:?} after the warm-up");
        Ok(())
    }
}

/// Chooses a broker for a fault, one that leads a shard if the fault permits it.
async fn victim(cluster: &Cluster, fault: Fault, random: &mut StdRng) -> Result<usize> {
    let mut brokers: Vec<usize> = BROKERS.into_iter().filter(|broker| !fault.ends(*broker, ELDER)).collect();
    brokers.shuffle(random);
    for broker in &brokers {
        if cluster.leads(*broker).await {
            return Ok(*broker);
        }
    }
    brokers.pop().context("no broker")
}

/// Does rounds of all faults until the duration is over. The first third of it is the warm-up.
async fn strike(cluster: &Cluster, load: &Load, duration: Duration, random: &mut StdRng) -> Result<()> {
    let (start, mut faults) = (Instant::now(), Fault::ALL);
    let (mut warm, mut last) = (Usage::default(), Usage::default());
    for round in 0.. {
        faults.shuffle(random);
        for fault in faults {
            let (broker, began) = (victim(cluster, fault, random).await?, Instant::now());
            let what = format!("{:4} s: {fault:?} of broker {broker}", start.elapsed().as_secs());
            Box::pin(fault.strike(cluster, load, broker)).await.with_context(|| what.clone())?;
            println!("{what}, over after {:.1?}; {}", began.elapsed(), load.counts());
            sleep(CALM.min(duration / 100)).await;
        }
        last = Usage::default();
        for broker in BROKERS {
            let usage = Usage::read(cluster, broker)?;
            println!("broker {broker}: {usage:?}");
            last = last.max(usage);
        }
        if round == 0 || start.elapsed() < duration / 3 {
            warm = warm.max(last);
        }
        if start.elapsed() >= duration {
            break;
        }
    }
    println!("the most of any broker in the warm-up: {warm:?}; at the end: {last:?}");
    last.is_near(warm)
}

#[tokio::test]
async fn no_acknowledged_message_is_lost_while_faults_strike_in_turn() -> Result<()> {
    let duration = Duration::from_secs(setting("COVEY_TEST_SOAK_SECONDS")?.unwrap_or(0));
    let seed = setting("COVEY_TEST_SEED")?.unwrap_or_else(rand::random);
    println!("COVEY_TEST_SEED={seed}");
    let cluster = Cluster::start(VOLUME).await?;
    let load = Load::new(cluster.local.addresses()).await?;
    let outcome = Box::pin(load.during(strike(&cluster, &load, duration, &mut StdRng::seed_from_u64(seed)))).await;
    println!("{}", load.counts());
    cluster.finish(outcome).await
}
