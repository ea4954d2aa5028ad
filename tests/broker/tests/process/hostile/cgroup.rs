//! Control groups for a broker, real or imitated. Only they tell it how much memory its sockets take.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context as _;
use covey_tests::Result;
use covey_tests::local::binary;
use tempfile::TempDir;
use tokio::process::Command;

use crate::memory::memory;

/// Bytes of the sockets of a cgroup v1. It counts them only if they have a limit.
const SOCKETS_V1: &str = "memory.kmem.tcp.usage_in_bytes";

/// A folder that a broker sees in place of its cgroup v2.
pub(super) struct Imitation(TempDir);

impl Imitation {
    pub(super) fn new() -> Result<Self> {
        // In memory, since a disk would delay the reports.
        let imitation = Self(tempfile::tempdir_in("/dev/shm")?);
        imitation.report(0)?;
        Ok(imitation)
    }

    /// Sets the bytes of the sockets.
    pub(super) fn report(&self, bytes: u64) -> Result<()> {
        let next = self.0.path().join("next");
        fs::write(&next, format!("anon 1\nsock {bytes}\nshmem 0\n"))?;
        Ok(fs::rename(next, self.0.path().join("memory.stat"))?)
    }

    /// Returns a command that runs `covey` with this folder.
    pub(super) fn command(&self) -> Result<Command> {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "--cgroup", "sh", "-euc"]);
        command.arg(r#"mount --bind "$0" /sys/fs/cgroup; exec "$@""#).arg(self.0.path()).arg(binary()?);
        Ok(command)
    }
}

/// The empty cgroup that `COVEY_TEST_CGROUP` names.
///
/// Version 2 kills a broker at its limit. Version 1 does not charge sockets to the limit, so the test reports their bytes to the broker as version 2 would.
pub(super) struct Cgroup {
    folder: PathBuf,
    /// `None` with version 2.
    imitation: Option<Imitation>,
    /// Most bytes of anonymous memory and sockets together.
    peak: AtomicU64,
}

impl Cgroup {
    /// Returns `None` if the variable is not set.
    pub(super) fn named() -> Result<Option<Arc<Self>>> {
        let Some(folder) = std::env::var_os("COVEY_TEST_CGROUP").map(PathBuf::from) else { return Ok(None) };
        let imitation = folder.join(SOCKETS_V1).exists().then(Imitation::new).transpose()?;
        Ok(Some(Arc::new(Self { folder, imitation, peak: AtomicU64::new(0) })))
    }

    /// Returns a command that runs `covey` for this cgroup.
    pub(super) fn command(&self) -> Result<Command> {
        self.imitation.as_ref().map_or_else(|| Ok(Command::new(binary()?)), Imitation::command)
    }

    /// Moves a broker with a limit in bytes into the cgroup. Returns a thread that samples it every 2 ms, and that ends when a
    /// sample fails, as it does after the end of the broker.
    pub(super) fn confine(self: &Arc<Self>, pid: u32, limit: u64) -> Result<JoinHandle<()>> {
        if self.imitation.is_some() {
            fs::write(self.folder.join("memory.kmem.tcp.limit_in_bytes"), "1T")?;
        } else {
            // The kernel does not move the charge for existing pages to the new cgroup, so the limit is lowered by them.
            fs::write(self.folder.join("memory.max"), (limit - memory(pid, "RssAnon:")?).to_string())?;
        }
        fs::write(self.folder.join("cgroup.procs"), pid.to_string())?;
        let cgroup = Arc::clone(self);
        cgroup.measure(pid)?;
        // A thread, since the tasks of the attackers keep the runtime busy.
        Ok(std::thread::spawn(move || {
            while cgroup.measure(pid).is_ok() {
                std::thread::sleep(Duration::from_millis(2));
            }
        }))
    }

    /// Returns the most bytes that the broker and its sockets have taken together.
    pub(super) fn peak(&self) -> u64 {
        self.peak.load(Relaxed)
    }

    fn measure(&self, pid: u32) -> Result<()> {
        let sockets = match &self.imitation {
            Some(imitation) => {
                let bytes = value(&self.folder.join(SOCKETS_V1), "")?;
                imitation.report(bytes).map(|()| bytes)?
            }
            None => value(&self.folder.join("memory.stat"), "sock ")?,
        };
        self.peak.fetch_max(sockets + memory(pid, "RssAnon:")?, Relaxed);
        Ok(())
    }
}

/// Returns the number after `key` in the first line of a file that begins with it.
fn value(file: &Path, key: &str) -> Result<u64> {
    let text = fs::read_to_string(file)?;
    Ok(text.lines().find_map(|line| line.strip_prefix(key)).context("no such line")?.parse()?)
}
