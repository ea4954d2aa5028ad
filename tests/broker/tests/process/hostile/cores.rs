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
    /// Brokers have core 0 and clients core 1. Attackers and the attacked broker run only while no other thread wants their core.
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

    /// Places this process and the broker with this process id. The attackers must run on the only worker of the runtime. Threads inherit
    /// their priority, so that worker must start no probe.
    pub(super) async fn arrange(self, attacked: u32) -> Result<()> {
        if self == Self::Separate {
            run("taskset", &["--all-tasks", "--pid", "--cpu-list", "1", &std::process::id().to_string()])?;
            run("chrt", &["--all-tasks", "--idle", "--pid", "0", &attacked.to_string()])?;
            tokio::spawn(async { yield_to_others() }).await??;
        }
        Ok(())
    }
}

/// Gives this thread, which runs the attackers and their TLS, a core only while no other wants it. Real attackers take no
/// processor time from the broker's machine.
pub(super) fn yield_to_others() -> Result<()> {
    let thread = std::fs::read_link("/proc/thread-self")?;
    run("chrt", &["--idle", "--pid", "0", &thread.file_name().unwrap_or_default().to_string_lossy()])
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program).args(arguments).output()?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
