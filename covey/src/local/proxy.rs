//! HAProxy in front of a local cluster, with the script and the configuration of a pod except for addresses and paths.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use covey_operator::cluster::build::{self, ProxyPlace, ProxySite};
use covey_operator::cluster::validate::ValidatedCluster;
use covey_operator::scrape;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::cluster::Error;
use super::directory::{self, State};
use super::output::ProxyReport;
use super::process::{Plan, Process, Program};
use super::{certificates, ports};

/// Timeout of asking whether it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// Fails if this machine has no HAProxy.
pub(super) async fn check_installed() -> anyhow::Result<()> {
    let version = Command::new("haproxy").arg("-v").output().await;
    version.map(drop).context("--proxy needs HAProxy 2.6 or later in PATH (packages put it in /usr/sbin)")
}

/// A running HAProxy.
#[derive(Debug)]
pub(super) struct Proxy {
    pub(super) process: Process,
    site: ProxySite,
    /// Port of metrics and probes.
    http: u16,
    report: ProxyReport,
    /// Whether it had a broker for each listener when it was last asked.
    is_ready: bool,
}

impl Proxy {
    /// Starts it for the cluster in `folder`. `None` if that wants none.
    pub(super) fn start(
        folder: &Path,
        wanted: &ValidatedCluster,
        state: &State,
        shutdown: CancellationToken,
    ) -> Result<Option<Self>, Error> {
        if wanted.proxy.is_none() {
            return Ok(None);
        }
        let (ordinal, http) = (ports::proxy_ordinal(wanted.replicas), ports::proxy_http(state.inner_port));
        ports::check_clients(&wanted.listeners, ordinal.into()..u32::from(ordinal) + 1)?;
        let own = folder.join("proxy");
        directory::make(&own)?;
        let log = own.join("log");
        let site = ProxySite {
            place: ProxyPlace::Loopback { ordinal, http, brokers_http: ports::inner(state.inner_port).http },
            template: template(wanted),
            file: own.join("haproxy.cfg"),
            state: own,
            certificates: certificates::folder(folder),
        };
        write(&site, wanted)?;
        let address = |port| format!("127.0.0.1:{}", ports::at(port, ordinal.into()));
        let report = ProxyReport {
            addresses: wanted.listeners.iter().map(|listener| address(listener.port)).collect(),
            http: format!("127.0.0.1:{http}"),
            log: log.display().to_string(),
        };
        let program = Program::Proxy(site.command(wanted));
        let plan = Plan { name: build::names_of(wanted).proxy, program, log, drain: Duration::ZERO };
        Ok(Some(Self { process: Process::start(plan, shutdown), site, http, report, is_ready: false }))
    }

    /// Writes the configuration, which HAProxy reloads. One for other ports than the brokers have waits for the next start.
    pub(super) fn write(&self, wanted: &ValidatedCluster) -> Result<(), Error> {
        write(&ProxySite { template: template(wanted), ..self.site.clone() }, wanted)
    }

    /// Asks whether it is ready.
    pub(super) async fn ask(&mut self) {
        self.is_ready = scrape::get("127.0.0.1", self.http, "/readyz", READY_TIMEOUT).await.is_ok();
    }

    /// Returns how to connect; `None` unless it is ready.
    pub(super) fn report(&self) -> Option<ProxyReport> {
        self.is_ready.then(|| self.report.clone())
    }
}

fn template(wanted: &ValidatedCluster) -> String {
    let ports = wanted.listeners.iter().map(|listener| (&listener.name, listener.port, listener.proxy_ends_tls));
    build::hash(&ports.collect::<Vec<_>>())
}

fn write(site: &ProxySite, wanted: &ValidatedCluster) -> Result<(), Error> {
    let Some(proxy) = &wanted.proxy else { return Ok(()) };
    Ok(directory::write(&site.file, site.config(wanted, proxy).as_bytes())?)
}
