//! An operator in a process of its own: this test program, started again with the one test that runs an operator.

use std::fs::File;
use std::process::{Child, Command};
use std::time::Duration;

use covey_operator::{Options, run_with};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::rights;
use super::server::{Server, administrator};

const URL: &str = "COVEY_TEST_API_SERVER";
const NAME: &str = "COVEY_TEST_OPERATOR";

/// Runs an operator until SIGTERM. Does nothing unless a [`Process`] has started it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by other tests"]
async fn an_operator() {
    let (Some(url), Some(name)) = (variable(URL), variable(NAME)) else { return };
    let shutdown = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate()).unwrap();
    let stop = shutdown.clone();
    tokio::spawn(async move {
        terminate.recv().await;
        stop.cancel();
    });
    let client = rights::operator(&administrator(&url, &name));
    let options = Options { http: "127.0.0.1:0".parse().unwrap(), instance: Some(name), ..Options::default() };
    run_with(client, options, shutdown).await.unwrap();
}

#[expect(clippy::disallowed_methods, reason = "a process is configured by its environment")]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// A running operator or broker. Dropping it kills the process.
pub(crate) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl Process {
    /// Starts an operator with the permissions that the chart grants. The audit log and the Lease have its name.
    pub(crate) fn start(server: &Server, name: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "--exact", "process::an_operator", "--nocapture"]);
        Self::run(server, name, command.envs([(URL, server.url.as_str()), (NAME, name)]))
    }

    /// Starts a program, whose output goes to `<name>.log` in the folder of the server.
    pub(crate) fn run(server: &Server, name: &str, command: &mut Command) -> Self {
        let log = File::create(server.folder().join(format!("{name}.log"))).unwrap();
        Self(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    /// Sends a signal, for example `STOP`.
    pub(crate) fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.0.id());
        assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success(), "{kill}");
    }

    /// Waits until the process has ended, and returns whether it ended without an error.
    pub(crate) async fn end(&mut self) -> bool {
        for _ in 0..300 {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status.success();
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the operator did not end");
    }

    /// Returns the resident memory in MiB.
    pub(crate) fn memory(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
    }
}
