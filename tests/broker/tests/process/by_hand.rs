//! Brokers that a test starts itself, on the disks and ports of a `covey local` that is paused and so restarts nothing.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_contract::config::Config;
use covey_tests::Result;
use covey_tests::local::{Local, Paused, all_threads_are, binary};
use covey_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::series;

const LIMIT: Duration = Duration::from_secs(30);

/// A broker process. Dropping it kills the process.
pub(crate) struct Broker {
    child: Child,
    log: PathBuf,
}

impl Broker {
    /// Starts broker `ordinal` with a configuration, which is written to `file`. The log lies beside that file.
    pub(crate) fn start(config: &Config, file: &Path, ordinal: usize) -> Result<Self> {
        Self::start_from(&binary()?, config, file, ordinal)
    }

    /// The same with another program than the one under test.
    pub(crate) fn start_from(program: &Path, config: &Config, file: &Path, ordinal: usize) -> Result<Self> {
        Self::start_with(program, config, file, ordinal, File::create(file.with_extension("log"))?.into())
    }

    /// The same with another destination of the log.
    pub(crate) fn start_with(program: &Path, config: &Config, file: &Path, ordinal: usize, log: Stdio) -> Result<Self> {
        fs::write(file, config.to_yaml()?)?;
        let child = Command::new(program)
            .args(["broker", "--config"])
            .arg(file)
            .args(["--name", &format!("prod-{ordinal}"), "--parent", &std::process::id().to_string()])
            .env("NO_COLOR", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        Ok(Self { child, log: file.with_extension("log") })
    }

    /// Returns the log of the process.
    pub(crate) fn said(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Fails if the process has ended.
    pub(crate) fn still_runs(&mut self) -> Result<()> {
        let status = self.child.try_wait()?;
        ensure!(status.is_none(), "the broker has ended with {status:?}: {}", self.said());
        Ok(())
    }

    /// Waits until the broker on the HTTP port of `ordinal` is ready.
    pub(crate) async fn becomes_ready(&self, local: &Local, ordinal: usize) -> Result<()> {
        let is_ready = async || (series::<u64>(local, ordinal, "mqtt_broker_ready").await == [1]).then_some(());
        until(&format!("broker {ordinal} is ready"), LIMIT, is_ready).await.with_context(|| self.said())?;
        Ok(())
    }

    /// Waits until the process ends by itself.
    pub(crate) async fn ends(&mut self) -> Result<ExitStatus> {
        let ended = timeout(LIMIT, self.child.wait()).await;
        Ok(ended.with_context(|| format!("the broker does not end: {}", self.said()))??)
    }

    /// Sends SIGTERM and waits for the end of the process, which must report success.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        let pid = self.child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).with_context(|| self.said())?;
        kill_process(pid, Signal::TERM)?;
        ensure!(self.ends().await?.success(), "the broker has failed to stop: {}", self.said());
        Ok(())
    }

    /// Sends SIGKILL and waits for the end of the process.
    pub(crate) async fn kill(mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }
}

/// Kills brokers of `covey local` and waits until their locks and ports are free. It restarts them when the returned
/// value is dropped.
pub(crate) async fn kill_and_keep_down(local: &Local, ordinals: &[usize]) -> Result<Paused> {
    let paused = local.pause_program()?;
    let killed: Vec<u32> = ordinals.iter().map(|ordinal| local.kill_broker(*ordinal)).collect::<Result<_>>()?;
    let are_dead = async || killed.iter().all(|pid| all_threads_are('Z', *pid)).then_some(());
    until("the killed brokers have ended", LIMIT, are_dead).await?;
    Ok(paused)
}

/// Sends SIGSTOP to the process with the configuration file of `ordinal`, and waits until it writes nothing any more.
pub(crate) async fn freeze(local: &Local, ordinal: usize) -> Result<Paused> {
    let (pid, frozen) = (local.running(ordinal)?, local.pause(ordinal)?);
    until("the broker is stopped", LIMIT, async || all_threads_are('T', pid).then_some(())).await?;
    Ok(frozen)
}
