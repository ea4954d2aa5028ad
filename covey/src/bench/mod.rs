//! `covey bench`: loads a broker with MQTT 5 clients, measures rates and latencies, and counts what is lost.
//!
//! ```text
//!  scenario -> run -> publishers --- broker ---> subscribers -> count -> report
//!                     ^ pace: when messages are due    |
//!                     '---- flow: what has arrived ----'
//! ```
//! Invariant: every message has a number, and a run that lost an acknowledged one does not end with success.

mod address;
mod connection;
mod connects;
mod count;
mod flow;
mod message;
mod pace;
mod publisher;
mod report;
mod run;
mod scenario;
mod subscriber;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::QoS;
use jiff::SignedDuration;
use tokio_util::sync::CancellationToken;

use self::address::{Address, Brokers};
use self::connection::LARGEST;
use self::message::SMALLEST;
use self::report::Format;
use self::run::Run;
use self::scenario::{Scenario, Session};

/// What a client counted, and the error that ended it early.
type Ended<T> = (T, anyhow::Result<()>);

/// Arguments of `covey bench`.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[arg(value_enum)]
    scenario: Scenario,
    /// Broker as mqtt://USER:PASSWORD@HOST:PORT, or mqtts:// for TLS. Can be given several times, for the brokers of a
    /// cluster: clients connect to them by turns.
    #[arg(long = "url", value_name = "URL", value_parser = Address::parse, default_value = "mqtt://localhost:1883")]
    urls: Vec<Address>,
    /// File with the authorities to trust, in PEM, for mqtts://.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Number of publishers and of subscribers, where the scenario has more than one.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: u32,
    /// Messages or connections a second, of all clients together; without it, as many as the broker takes.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Bytes of each payload.
    #[arg(long, default_value_t = 128,
          value_parser = clap::value_parser!(u32).range(i64::from(SMALLEST)..=i64::from(LARGEST)))]
    size: u32,
    /// QoS of messages and subscriptions.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: u8,
    /// Publish retained messages. They expire after an hour, so that the broker does not keep the last one of each topic.
    #[arg(long)]
    retain: bool,
    /// How long clients publish or connect.
    #[arg(long, default_value = "30s", value_parser = duration)]
    duration: Duration,
    /// Format of the result.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

fn duration(text: &str) -> anyhow::Result<Duration> {
    let duration = Duration::try_from(text.parse::<SignedDuration>()?)?;
    ensure!(!duration.is_zero(), "the duration is zero");
    Ok(duration)
}

/// Prints what was measured. The exit code is 1 if an acknowledged message was lost, or if a client failed.
pub(crate) async fn run(arguments: Arguments, shutdown: CancellationToken) -> anyhow::Result<ExitCode> {
    let qos = QoS::from_bits(arguments.qos).context("no such QoS")?;
    let shape = arguments.scenario.shape(arguments.clients);
    let is_kept = shape.is_some_and(|shape| shape.session != Session::Transient);
    ensure!(qos != QoS::AtMostOnce || !is_kept, "brokers need not keep messages of QoS 0: use --qos 1");
    let brokers = Arc::new(Brokers::new(arguments.urls.clone(), arguments.ca.as_deref())?);
    let run = Run { arguments: &arguments, brokers: brokers.clone(), qos, id: rand::random(), shutdown };
    let report = run.measure().await?;
    std::io::stdout().write_all(report.formatted(&arguments, &brokers.names()).as_bytes())?;
    for problem in &report.problems {
        writeln!(std::io::stderr(), "covey: {problem}")?;
    }
    Ok(if report.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
