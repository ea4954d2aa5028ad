//! `covey recover`: continues a cluster of three nodes with the only disk that is left. It runs beside the broker of that disk.

use std::io::Write as _;
use std::path::PathBuf;

use anyhow::Context as _;
use covey_broker::recovery::{self, Disk, Survey};
use covey_contract::config::Config;
use covey_contract::names;
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

/// Arguments of `covey recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Configuration file of the broker whose disk is left.
    #[arg(long, default_value = names::PATH_CONFIG)]
    config: PathBuf,
    /// Name of that broker, for example prod-2.
    #[arg(long, env = "POD_NAME")]
    name: String,
    /// Name of a broker that does not answer because its disk is lost for good. Can be given twice.
    #[arg(long, value_name = "BROKER")]
    lost: Vec<String>,
    /// Recover now. Without it nothing is changed.
    #[arg(long)]
    yes: bool,
}

/// Says what is left of the cluster and what would be lost, and recovers it if that was asked for and nothing is against it.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let config = Config::load(&arguments.config)?;
    let survey = recovery::survey(&config, &arguments.name).await?;
    let mut out = std::io::stdout().lock();
    out.write_all(describe(&survey).as_bytes())?;
    let obstacles = survey.obstacles(&arguments.lost);
    if survey.missing_groups > 0 {
        let Survey { name, missing_groups, .. } = &survey;
        writeln!(
            out,
            "\nWarning: {name} reports no replica of {missing_groups} groups. If it is still starting, ask again later. If its disk \
             had not caught up, a recovery can fail: its log then says \"failed to recover the cluster\"."
        )?;
    }
    anyhow::ensure!(obstacles.is_empty(), "nothing was changed: {}", obstacles.join("; "));
    if !arguments.yes {
        writeln!(out, "\nNothing was changed. Repeat the command with --yes to recover.")?;
        return Ok(());
    }
    // From here on no signal ends this process. A request without the restart would be carried out at some later start.
    let _handlers = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    let broker = recovery::request(&config, &survey)?;
    let broker = i32::try_from(broker).ok().and_then(Pid::from_raw).context("the broker has no process id")?;
    kill_process(broker, Signal::TERM)
        .context("failed to stop the broker; it recovers the cluster at its next start")?;
    writeln!(out, "\n{} restarts and continues the cluster. The others join it with empty disks.", survey.name)?;
    Ok(())
}

fn describe(survey: &Survey) -> String {
    let Survey { name, cluster, .. } = survey;
    let disk = |(other, disk): (&String, &Disk)| match disk {
        Disk::Member => format!("  {other} has a disk of the cluster"),
        Disk::Empty => format!("  {other} has an empty disk"),
        Disk::Unknown => format!("  {other} does not answer"),
    };
    let disks: Vec<String> = survey.others.iter().map(disk).collect();
    let others: Vec<&str> = survey.others.keys().map(String::as_str).collect();
    let others = others.join(" and ");
    format!(
        "Cluster {cluster}, seen from {name}

{}

Recovery continues the cluster with the disk of {name} alone.
Kept: all sessions, subscriptions, queued and retained messages on this disk.
Lost: what was acknowledged while {name} was down or behind, and is only on the former disks of {others}.
Under load even a healthy node is up to 75 ms behind.
A former disk of {others} that comes back later is emptied.
",
        disks.join("\n")
    )
}
