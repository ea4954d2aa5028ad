//! Two of three disks are lost: `covey recover` continues the cluster with the third.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use covey_tests::client::Client;
use covey_tests::local::{Local, free_port, run};
use covey_tests::{Result, wait};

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
    assert!(recovered, "{said}");

    publish_all(local.addresses(), dispatcher, 100..110).await?;
    let (arrivals, lost) = receive_all(&local.addresses(), &worker, 110).await?;
    assert_eq!(arrivals, (0..110).collect::<Vec<_>>());
    assert_eq!(lost, 0, "the session is on the disk that was left");
    for address in local.addresses() {
        Client::admitted(&address, &worker).await?;
    }
    local.stop().await
}
