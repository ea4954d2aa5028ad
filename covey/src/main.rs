//! `covey`: the operator, the broker and a local cluster, in one binary.

mod bench;
mod broker;
mod can_i;
mod check_operator;
mod denials;
mod import;
mod local;
mod logging;
mod manifest;
mod operator;
mod recover;
mod replay;
mod target;

use std::num::NonZero;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use covey_contract::logging::Settings;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;

use logging::Logging;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Most threads that run tasks, unless `TOKIO_WORKER_THREADS` is set. A container without a CPU limit sees all cores of its machine, and
/// each thread keeps memory in the allocator (docs/adr/0099-large-machines.md).
const MOST_THREADS: usize = 16;

/// A Kubernetes operator and the clustered MQTT broker that it runs.
#[derive(Debug, Parser)]
#[command(version, propagate_version = true)]
struct Cli {
    /// Log filter, for example `info,covey_node=debug`.
    #[arg(long, env = "COVEY_LOG", default_value = "info,openraft=error,rustls=error,lsm_tree=warn", global = true)]
    log: String,
    /// Log in JSON, one object per line.
    #[arg(long, env = "COVEY_LOG_JSON", global = true)]
    log_json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Load a broker, of any kind, and measure it. Exits with 1 if an acknowledged message was lost.
    Bench(bench::Arguments),
    /// Run one broker of a cluster.
    Broker(broker::Arguments),
    /// Say whether a user may publish or subscribe to a topic, and which rule decides. Exits with 1 if not.
    CanI(can_i::Arguments),
    /// Say whether an operator is ready and its custom resources can be read. `helm test` runs it.
    CheckOperator(check_operator::Arguments),
    /// Print what the brokers of a cluster have refused lately, and why.
    Denials(denials::Arguments),
    /// Print the users of another broker as manifests, with the passwords that they have. Exits with 1 if something
    /// needs attention.
    Import(import::Arguments),
    /// Run the clusters of the given manifests on this machine.
    Local(local::Arguments),
    /// Run the operator: reconcile MqttClusters and MqttUsers.
    Operator(Box<operator::Arguments>),
    /// Continue a cluster of three brokers with the only disk that is left. Says first what would be lost.
    Recover(recover::Arguments),
    /// Read a log of Mosquitto or a list of the clients of EMQX from standard input, and say which clients would not work
    /// here. Exits with 1 if there are any.
    Replay(target::Arguments),
}

fn main() -> ExitCode {
    // Before anything is allocated. Huge pages keep free memory resident, and it counts towards the limit (docs/sizing.md#huge-pages).
    let small_pages = rustix::thread::disable_transparent_huge_pages(true);
    let cli = Cli::parse();
    let logging = match Logging::start(Settings { filter: cli.log, json: cli.log_json }) {
        Ok(logging) => logging,
        Err(error) => return fail(&error),
    };
    if let Err(error) = small_pages {
        tracing::debug!(%error, "failed to disable transparent huge pages");
    }
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error),
    };
    match runtime.block_on(run(cli.command, logging)) {
        Ok(code) => code,
        Err(error) => fail(&error),
    }
}

/// Starts the runtime. The scheduler for a single thread runs tasks in the order of their wake-ups, so each finds more to do
/// (docs/adr/0054-order-of-tasks.md).
fn runtime() -> anyhow::Result<Runtime> {
    Ok(match threads()? {
        1 => Builder::new_current_thread().enable_all().build()?,
        threads => Builder::new_multi_thread().worker_threads(threads).enable_all().build()?,
    })
}

/// Returns the number in `TOKIO_WORKER_THREADS`, or else that of the cores which the process may use, up to [`MOST_THREADS`].
fn threads() -> anyhow::Result<usize> {
    let Some(asked) = std::env::var_os("TOKIO_WORKER_THREADS") else {
        return Ok(std::thread::available_parallelism().map_or(1, NonZero::get).min(MOST_THREADS));
    };
    let threads = asked.to_str().and_then(|asked| asked.parse().ok()).map(NonZero::<usize>::get);
    threads.ok_or_else(|| {
        anyhow::anyhow!("TOKIO_WORKER_THREADS is \"{}\", which is not a positive integer", asked.display())
    })
}

async fn run(command: Command, logging: Logging) -> anyhow::Result<ExitCode> {
    // All parts of the process use the same TLS provider.
    let installed = rustls::crypto::aws_lc_rs::default_provider().install_default();
    installed.map_err(|_| anyhow::anyhow!("failed to install the TLS provider"))?;
    covey_supervise::align_timers();
    tokio::spawn(logging.report_dropped());
    match command {
        Command::Bench(arguments) => return bench::run(arguments, shutdown_on_signal()).await,
        Command::Broker(arguments) => broker::run(arguments, logging, shutdown_on_signal()).await?,
        Command::CanI(arguments) => return can_i::run(arguments).await,
        Command::CheckOperator(arguments) => check_operator::run(arguments).await?,
        Command::Denials(arguments) => denials::run(arguments).await?,
        Command::Import(arguments) => return import::run(&arguments),
        Command::Local(arguments) => local::run(arguments, shutdown_on_signal()).await?,
        Command::Operator(arguments) => operator::run(*arguments, shutdown_on_signal()).await?,
        Command::Recover(arguments) => recover::run(arguments).await?,
        Command::Replay(arguments) => return replay::run(arguments).await,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns a token that SIGINT and SIGTERM cancel. From now on they no longer end the process, so the caller must watch it.
fn shutdown_on_signal() -> CancellationToken {
    let shutdown = CancellationToken::new();
    tokio::spawn(cancel_on_signal(shutdown.clone()));
    shutdown
}

async fn cancel_on_signal(shutdown: CancellationToken) {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut terminate), Ok(mut interrupt)) = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    shutdown.cancel();
}

/// Prints the error that ends the program, even if logging does not work.
fn fail(error: &anyhow::Error) -> ExitCode {
    logging::print_line(&format!("covey: {}\n", with_causes(error)));
    error.downcast_ref::<covey_broker::Error>().map_or(ExitCode::FAILURE, |error| error.exit_code().into())
}

/// Returns the text of an error, followed by those causes that it does not contain. Errors that are logged by their text
/// alone quote their cause.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
