//! A rollout from an earlier build to this one under load. It is first taken back before its last broker.
//!
//! `COVEY_TEST_FORMER_BINARY` names the earlier build, which may have a lower format level. Without it the test is one rolling restart.

use std::path::{Path, PathBuf};

use covey_contract::config::Config;
use covey_tests::Result;
use covey_tests::local::{Local, binary, free_port};
use tokio::process::Command;

use super::cluster::{BROKERS, MANIFEST};
use super::load::Load;
use crate::by_hand::{Broker, kill_and_keep_down};
use crate::folder;

fn start(local: &Local, program: &Path, ordinal: usize) -> Result<Broker> {
    let file = local.config(ordinal);
    Broker::start_from(program, &Config::load(&file)?, &file, ordinal)
}

/// Replaces the first `count` brokers by `program`, one after the other. A broker that stops hands its groups over, so both builds lead.
async fn roll(local: &Local, load: &Load, brokers: &mut [Broker], count: usize, program: &Path) -> Result<()> {
    for ordinal in 0..count {
        brokers[ordinal].stop().await?;
        load.flows().await?;
        brokers[ordinal] = start(local, program, ordinal)?;
        brokers[ordinal].becomes_ready(local, ordinal).await?;
        load.flows().await?;
        brokers.iter_mut().try_for_each(Broker::still_runs)?;
        println!("broker {ordinal} runs {}; {}", program.display(), load.counts());
    }
    Ok(())
}

#[tokio::test]
async fn no_acknowledged_message_is_lost_in_a_rollout_from_an_earlier_build() -> Result<()> {
    let named = std::env::var_os("COVEY_TEST_FORMER_BINARY").map(PathBuf::from);
    let former = named.clone().map_or_else(binary, Ok)?;
    let folder = folder().await?;
    let [manifest, data] = ["cluster.yaml", "data"].map(|name| folder.path().join(name));
    std::fs::write(&manifest, MANIFEST)?;
    let local = Local::start_by(Command::new(&former), &manifest, &data, free_port()?).await?;
    let _no_restart = kill_and_keep_down(&local, &BROKERS).await?;
    let mut brokers = BROKERS.into_iter().map(|ordinal| start(&local, &former, ordinal)).collect::<Result<Vec<_>>>()?;
    // The load does not repeat its first requests.
    for ordinal in BROKERS {
        brokers[ordinal].becomes_ready(&local, ordinal).await?;
    }
    let load = Load::new(local.addresses()).await?;
    let rollouts = async {
        // The format level rises with the last broker, and then there is no way back.
        if named.is_some() {
            roll(&local, &load, &mut brokers, BROKERS.len() - 1, &binary()?).await?;
            roll(&local, &load, &mut brokers, BROKERS.len() - 1, &former).await?;
        }
        roll(&local, &load, &mut brokers, BROKERS.len(), &binary()?).await
    };
    Box::pin(load.during(rollouts)).await?;
    local.crash().await
}
