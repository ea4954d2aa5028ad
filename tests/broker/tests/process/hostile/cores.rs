//! Shares the processors between brokers, attackers and the clients that measure.

use std::process::Command;

use anyhow::ensure;
use covey_tests::Result;
use covey_tests::local::binary;

/// Where the processes of a test run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cores {
    /// All have all cores, and the same priority.
    Shared,
    /// Brokers have core 0 and clients core 1. The control broker and the clients that measure have real-time priority, which needs root.
    Separate,
}

impl Cores {
    /// Returns `Separate` if `COVEY_TEST_PIN` is set.
    pub(super) fn from_environment() -> Self {
        if std::env::var_os("COVEY_TEST_PIN").is_some() { Self::Separate } else { Self::Shared }
    }

    /// Returns the command that becomes `covey`.
    pub(super) fn covey(self) -> Result<tokio::process::Command> {
        if self == Self::Shared {
            return Ok(tokio::process::Command::new(binary()?));
        }
        let mut command = tokio::process::Command::new("taskset");
        command.args(["--cpu-list", "0"]).arg(binary()?);
        Ok(command)
    }

    /// Places this process and the control broker, which has this process id. The attackers must run on the only worker of the runtime.
    /// Threads inherit their priority, so that worker must start no probe.
    pub(super) async fn arrange(self, control: u32) -> Result<()> {
        if self == Self::Separate {
            run("taskset", &["--all-tasks", "--pid", "--cpu-list", "1", &std::process::id().to_string()])?;
            run("chrt", &["--all-tasks", "--fifo", "--pid", "1", &control.to_string()])?;
            run("chrt", &["--fifo", "--pid", "1", &own_thread()?])?;
            tokio::spawn(async { yield_to_others() }).await??;
        }
        Ok(())
    }
}

/// Gives this thread, which runs the attackers and their TLS, a core only while no other wants it. Real attackers take no
/// processor time from the broker's machine.
pub(super) fn yield_to_others() -> Result<()> {
    run("chrt", &["--idle", "--pid", "0", &own_thread()?])
}

fn own_thread() -> Result<String> {
    Ok(std::fs::read_link("/proc/thread-self")?.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program).args(arguments).output()?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
