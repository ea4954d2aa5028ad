//! What the brokers find on their machine: a small volume for each, the limits of a control group, a certificate, and the
//! access document. The test changes them until alerts fire.
//!
//! The volumes and the control group are mounts that only `covey local` and its brokers have, and that end with them. They
//! are made in a user namespace, so that the test needs no root.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use covey_tests::Result;
use covey_tests::local::{Local, binary, free_ports};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tokio::process::Command;
use tokio::time::sleep;

use super::faults::until_firing;
use super::watch::Watch;
use super::{BY_MACHINE, CLUSTER};
use crate::tls_secret;

/// File descriptors that each broker inherits. A limit that is a fifth higher raises the alert, and still leaves the broker
/// hundreds for its files: without a free one it would end.
pub(super) const INHERITED_DESCRIPTORS: u64 = 2000;

/// Mounts a volume for each broker in the data directory `$1`, and the folder `$2` as the control group. Opens `$3` file
/// descriptors. Runs the other arguments as a command.
const PREPARE: &str = r#"
data=$1 group=$2 descriptors=$3
shift 3
for broker in prod-0 prod-1 prod-2; do
  mkdir -p "$data/default/prod/$broker/data"
  mount -t tmpfs -o size=512m,mode=700 volume "$data/default/prod/$broker/data"
done
mount --bind "$group" /sys/fs/cgroup
ulimit -Sn hard
for _ in $(seq "$descriptors"); do exec {unused}</dev/null; done
exec "$@"
"#;

/// Files of a control group that is far from its limits.
const ROOMY: &[(&str, &str)] =
    &[("cpu.max", "max 100000"), ("memory.max", "1000000000"), ("memory.current", "500000000")];
/// Files of one that has reached them. Any broker uses more than 0.0001 cores, also by the operator's clock, which runs
/// [`SPEED`](super::prometheus::SPEED) times as fast here.
const TIGHT: &[(&str, &str)] =
    &[("cpu.max", "10 100000"), ("cpu.stat", "throttled_usec 9000000"), ("memory.current", "900000000")];

/// The machine of a cluster.
pub(super) struct Machine {
    /// Folder that the brokers have as their control group.
    group: PathBuf,
    /// Manifest of the cluster, with the certificate of its listener.
    manifest: PathBuf,
}

impl Machine {
    /// Prepares a machine that is well, but for a certificate that ends in a week.
    pub(super) fn new(folder: &Path) -> Result<Self> {
        let machine = Self { group: folder.join("control-group"), manifest: folder.join("cluster.yaml") };
        fs::create_dir(&machine.group)?;
        machine.set_limits(ROOMY)?;
        machine.write_manifest(7)?;
        Ok(machine)
    }

    /// Starts the cluster.
    pub(super) async fn start(&self, data: &Path) -> Result<Local> {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "bash", "-euc", PREPARE, "bash"]);
        command.arg(data).arg(&self.group).arg(INHERITED_DESCRIPTORS.to_string()).arg(binary()?);
        Local::start_by(command, &self.manifest, data, free_ports(2)?).await
    }

    /// Writes files of the control group.
    fn set_limits(&self, files: &[(&str, &str)]) -> Result<()> {
        for (name, text) in files {
            fs::write(self.group.join(name), text)?;
        }
        Ok(())
    }

    /// Writes the manifest with a certificate that ends in this number of days.
    fn write_manifest(&self, days: i64) -> Result<()> {
        let end = Timestamp::now().to_zoned(TimeZone::UTC).checked_add(Span::new().days(days))?;
        let mut params = CertificateParams::new(vec!["localhost".into()])?;
        params.not_after = date_time_ymd(i32::from(end.year()), end.month().unsigned_abs(), end.day().unsigned_abs());
        let key = KeyPair::generate()?;
        let secret = tls_secret(&params.self_signed(&key)?.pem(), &key.serialize_pem());
        Ok(fs::write(&self.manifest, format!("{CLUSTER}{secret}"))?)
    }
}

/// Raises the alerts that the machine can raise, side by side, and waits until they have cleared.
pub(super) async fn by_machine(machine: &Machine, local: &Local, watch: &Watch) -> Result<()> {
    let [filling, full, busy, expiring, refused] = BY_MACHINE;
    tokio::try_join!(
        fill_volume(local, watch, filling, full),
        reach_limits(machine, watch, busy),
        replace_certificate(machine, watch, expiring),
        damage_access_document(local, watch, refused),
    )?;
    for alerts in BY_MACHINE {
        watch.clears(alerts).await?;
    }
    Ok(())
}

/// Fills the volume of broker 2, slowly at first.
async fn fill_volume(local: &Local, watch: &Watch, filling: &[&str], full: &[&str]) -> Result<()> {
    let volume = local.seen_by_brokers(&local.config(2).with_file_name("data"))?;
    let filler = volume.join("filler");
    until_firing(watch, filling, keep_free(&volume, &filler, |second| 300 - second)).await?;
    until_firing(watch, full, keep_free(&volume, &filler, |_| 150)).await?;
    Ok(fs::remove_file(filler)?)
}

/// Changes the size of a file on a volume every second, so that a part of the volume is free whatever else is written to it.
/// `part` returns the part in thousandths for each second.
async fn keep_free(volume: &Path, filler: &Path, part: impl Fn(u64) -> u64) -> Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(filler)?;
    for second in 0.. {
        let (space, length) = (statvfs(volume)?, file.metadata()?.len());
        let wanted = space.f_blocks * space.f_frsize * part(second) / 1000;
        let size = (space.f_bavail * space.f_frsize + length).saturating_sub(wanted);
        if size > length {
            fallocate(&file, FallocateFlags::empty(), length, size - length)?;
        } else {
            file.set_len(size)?;
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

async fn reach_limits(machine: &Machine, watch: &Watch, alerts: &[&str]) -> Result<()> {
    machine.set_limits(TIGHT)?;
    watch.fires(alerts).await?;
    machine.set_limits(ROOMY)
}

/// Replaces the certificate that ends in a week by one that has expired, and then by a good one.
async fn replace_certificate(machine: &Machine, watch: &Watch, alerts: &[&str]) -> Result<()> {
    machine.write_manifest(-2)?;
    watch.fires(alerts).await?;
    machine.write_manifest(365)
}

/// Replaces the index of the access document by one with a higher revision that no broker can read.
async fn damage_access_document(local: &Local, watch: &Watch, alerts: &[&str]) -> Result<()> {
    let config = local.config(0);
    let cluster = config.ancestors().nth(2).context("the configuration is not in the folder of its cluster")?;
    // `covey local` would replace the document at once, as the operator does.
    let paused = local.pause_program()?;
    fs::write(cluster.join("access/index.json"), r#"{"revision": 1000000}"#)?;
    watch.fires(alerts).await?;
    drop(paused);
    Ok(())
}
