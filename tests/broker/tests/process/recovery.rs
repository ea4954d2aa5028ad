//! Two of three disks are lost: `covey recover` continues the cluster with the third.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use covey_tests::client::Client;
use covey_tests::local::{Local, binary, free_port, run, signal};
use covey_tests::{Result, wait};
use rustix::process::Signal;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::timeout;

use super::crash::{publish_all, receive_all, worker_and_dispatcher};
use super::{folder, quickstart};

const LIMIT: Duration = Duration::from_mins(1);

/// Returns a log index of each group of a broker.
pub(crate) async fn indexes(local: &Local, ordinal: usize, metric: &str) -> Option<BTreeMap<String, u64>> {
    let text = local.metrics(ordinal).await.ok()?;
    let lines = text.lines().filter_map(|line| line.strip_prefix(metric)?.rsplit_once(' '));
    lines.map(|(group, index)| Some((group.to_owned(), index.parse().ok()?))).collect()
}

/// Returns the arguments of the command that docs/recovery.md has for `covey local`, with `data` as its directory.
fn documented_arguments(data: &Path) -> Result<Vec<String>> {
    let page = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/recovery.md"))?;
    let Some(command) = page.split('`').find(|span| span.starts_with("covey recover --config ")) else {
        anyhow::bail!("docs/recovery.md has no command for covey local");
    };
    Ok(command.split_whitespace().skip(1).map(|word| word.replace(".covey", &data.to_string_lossy())).collect())
}

#[tokio::test]
async fn two_of_three_disks_are_lost_and_the_third_continues_the_cluster() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&quickstart(), &folder.path().join("data"), free_port()?).await?;
    let (worker, dispatcher) = worker_and_dispatcher(&local).await?;
    publish_all(local.addresses(), dispatcher.clone(), 0..100).await?;
    let has_all = async || {
        let committed = indexes(&local, 0, "mqtt_broker_raft_commit_index").await?;
        let applied = indexes(&local, 2, "mqtt_broker_raft_applied_index").await?;
        (!committed.is_empty() && committed == applied).then_some(())
    };
    wait::until("broker 2 has every entry", LIMIT, has_all).await?;
    let documented = documented_arguments(&folder.path().join("data"))?;
    let recover = async |more: &[&str]| {
        let mut arguments: Vec<&str> = documented.iter().map(String::as_str).collect();
        arguments.extend_from_slice(more);
        let output = run(&arguments).await?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok::<_, anyhow::Error>((output.status.success(), said))
    };
    let (recovered, said) = recover(&["--yes"]).await?;
    assert!(!recovered && said.contains("prod-2 serves clients"), "{said}");

    for ordinal in [0, 1] {
        let data = local.config(ordinal).with_file_name("data");
        std::fs::rename(&data, data.with_extension("lost"))?;
        local.kill_broker(ordinal)?;
    }
    let both_are_empty = async || {
        let (possible, said) = recover(&[]).await.ok()?;
        (possible && said.contains("prod-0 has an empty disk") && said.contains("prod-1 has an empty disk"))
            .then_some(())
    };
    wait::until("both brokers run with empty disks, and none serves", LIMIT, both_are_empty).await?;
    let (recovered, said) = recover(&["--yes"]).await?;
    assert!(recovered && !said.contains("Warning"), "{said}");

    publish_all(local.addresses(), dispatcher, 100..110).await?;
    let (arrivals, lost) = receive_all(&local.addresses(), &worker, 110).await?;
    assert_eq!(arrivals, (0..110).collect::<Vec<_>>());
    assert_eq!(lost, 0, "the session is on the disk that was left");
    for address in local.addresses() {
        Client::admitted(&address, &worker).await?;
    }
    local.stop().await
}

#[tokio::test]
async fn a_signal_ends_a_recovery_before_it_is_requested() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let config = folder.path().join("broker.yaml");
    assert!(Command::new("mkfifo").arg(&config).status().await?.success());
    let mut command = Command::new(binary()?);
    command.args(["recover", "--yes", "--name", "prod-2", "--config"]).arg(&config);
    let mut recover = command.kill_on_drop(true).spawn()?;
    // The pipe opens when the command reads its configuration, for which it then waits.
    let open = async || pipe::OpenOptions::new().open_sender(&config).ok();
    let _pipe = wait::until("the command runs", LIMIT, open).await?;
    signal(recover.id().context("the command has ended")?, Signal::TERM)?;
    let ended = timeout(Duration::from_secs(10), recover.wait()).await.context("the command goes on")??;
    assert_eq!(ended.signal(), Some(Signal::TERM.as_raw()));
    Ok(())
}
