//! Two processes of one broker: on the same data directory, and on a disk and its copy.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::ReasonCode;
use covey_contract::config::Config;
use covey_contract::names::{EXIT_OUTDATED_DISK, OUTDATED_DISK};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::disk::{contents, copy, differences};
use covey_tests::local::{Local, Paused, free_port, run};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::by_hand::{Broker, freeze, kill_and_keep_down};
use super::crash::{publish_all, receive_all, worker_and_dispatcher};
use super::{folder, manifest, quickstart};

const LIMIT: Duration = Duration::from_mins(2);
/// Ordinal of the broker that is replaced.
const REPLACED: usize = 2;
/// Address at which brokers look for each other.
const USUAL: &str = "127.0.0.1";
/// Address of the old process. A stopped process keeps its ports, and the newer one needs those of the usual address.
const ASIDE: &str = "127.0.0.2";
/// Least time for which the old process is stopped. Its lease lasts 3 s, and after as long a silence the other brokers
/// close its connections.
const FROZEN: Duration = Duration::from_secs(6);

/// Starts broker 0 again, and fails unless that ends with 1 and names the lock and its owner.
async fn start_second(file: &Path, data: &Path, owner: u32) -> Result<()> {
    let output = run(&["broker", "--config", &file.display().to_string(), "--name", "prod-0"]).await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(1), "the second process ended with {}: {said}", output.status);
    let expected = format!(
        "covey: failed to lock {}: process {owner} uses this data directory; nothing was changed",
        data.join("lock").display()
    );
    ensure!(said.contains(&expected), "the second process said: {said}");
    Ok(())
}

#[tokio::test]
async fn a_second_broker_on_a_data_directory_ends_and_changes_nothing_and_the_first_serves_on() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let (worker, dispatcher) = worker_and_dispatcher(&local).await?;
    let (file, first) = (local.config(0), local.pid(0)?);
    let data = Config::load(&file)?.paths.data;
    let (mut publisher, _) = Client::admitted(&local.address(0), &dispatcher).await?;
    assert_eq!(publisher.publish("jobs/n", "0").await?, ReasonCode::Success);
    start_second(&file, &data, first).await?;
    assert_eq!(publisher.publish("jobs/n", "1").await?, ReasonCode::Success);

    // While the first process is stopped, a change of a file can only be one of the second.
    let frozen = freeze(&local, 0).await?;
    let before = contents(&data)?;
    start_second(&file, &data, first).await?;
    assert_eq!(differences(&before, &contents(&data)?), Vec::<PathBuf>::new(), "the directory was changed");
    drop((frozen, publisher));

    timeout(LIMIT, publish_all(local.addresses(), dispatcher, 2..3)).await??;
    assert_eq!(receive_all(&local.addresses(), &worker, 3).await?, (vec![0, 1, 2], 0));
    assert_eq!(local.running(0)?, first, "the first process was replaced");
    local.stop().await
}

/// Passes connections on to the same port of the old process. They end with the returned future.
async fn forward(listener: TcpListener) -> std::io::Result<()> {
    let (port, mut connections) = (listener.local_addr()?.port(), JoinSet::new());
    loop {
        let (near, _) = listener.accept().await?;
        connections.spawn(pass_on(near, port));
    }
}

async fn pass_on(mut near: TcpStream, port: u16) -> std::io::Result<(u64, u64)> {
    let mut far = TcpStream::connect((ASIDE, port)).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    copy_bidirectional(&mut near, &mut far).await
}

/// Starts the old process, lets it take message 0, and stops it. Returns it with a client that is connected to it.
async fn serve_and_freeze(local: &Local, address: &str, dispatcher: &Options) -> Result<(Broker, Client, Paused)> {
    let file = local.config(REPLACED);
    let mut config = Config::load(&file)?;
    config.peers.bind = ASIDE.into();
    let port = config.peers.port_of(config.peers.port, u32::try_from(REPLACED)?);
    let forwarding = tokio::spawn(forward(TcpListener::bind((USUAL, port)).await?));
    let old = Broker::start(&config, &file, REPLACED)?;
    publish_all(vec![address.to_owned()], dispatcher.clone(), 0..1).await.with_context(|| old.said())?;
    let (client, _) = Client::admitted(address, &Options { client_id: "stale".into(), ..dispatcher.clone() }).await?;
    let frozen = freeze(local, REPLACED).await?;
    forwarding.abort();
    ensure!(forwarding.await.is_err(), "the forwarding had ended before");
    Ok((old, client, frozen))
}

/// Starts a newer process on a copy of the disk and lets it take message 1. Then the old process goes on.
async fn replace(local: &Local, dispatcher: &Options, frozen: Paused) -> Result<Broker> {
    let resumed = Instant::now() + FROZEN;
    let file = local.config(REPLACED);
    let mut config = Config::load(&file)?;
    let disk = file.with_file_name("copy");
    // The spare file is large and has no content. A broker makes it when it is missing, so it may not be there yet.
    std::fs::remove_file(config.paths.data.join("spare")).unwrap_or_default();
    copy(&config.paths.data, &disk)?;
    config.paths.data = disk;
    config.peers.bind = USUAL.into();
    let newer = Broker::start(&config, &file.with_file_name("newer.yaml"), REPLACED)?;
    newer.becomes_ready(local, REPLACED).await?;
    publish_all(vec![local.address(REPLACED)], dispatcher.clone(), 1..2).await?;
    sleep_until(resumed).await;
    drop(frozen);
    Ok(newer)
}

async fn outlive_the_old_process(local: &Local, dispatcher: &Options, worker: &Options) -> Result<()> {
    let address = local.address(REPLACED).replace(USUAL, ASIDE);
    let (mut old, mut stale, frozen) = Box::pin(serve_and_freeze(local, &address, dispatcher)).await?;
    // Both packets wait in the sockets of the old process when it goes on.
    let late = Options { client_id: "late".into(), ..dispatcher.clone() };
    let (published, connected, newer) = tokio::join!(
        Box::pin(stale.publish("jobs/n", "99")),
        Box::pin(Client::open(&address, &late)),
        Box::pin(replace(local, dispatcher, frozen)),
    );
    let mut newer = newer?;
    for answer in [published.ok(), connected.ok().map(|(_, answer)| answer.reason)] {
        ensure!(answer.is_none_or(ReasonCode::is_error), "the old process answers {answer:?}");
    }
    let (status, said) = (old.ends().await?, old.said());
    ensure!(status.code() == Some(EXIT_OUTDATED_DISK), "the old process ended with {status}: {said}");
    ensure!(said.contains(OUTDATED_DISK) && said.contains("another process was start"), "{said}");

    let addresses = [local.address(REPLACED)];
    publish_all(addresses.to_vec(), dispatcher.clone(), 2..3).await?;
    let (arrivals, lost) = receive_all(&addresses, worker, 3).await?;
    ensure!(arrivals == [0, 1, 2] && lost == 0, "{arrivals:?} arrived, and the session was lost {lost} times");
    newer.still_runs()?;
    newer.kill().await
}

#[tokio::test]
async fn a_frozen_broker_that_was_replaced_on_a_copy_of_its_disk_serves_no_client_and_ends() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&quickstart(), &folder.path().join("data"), free_port()?).await?;
    let (worker, dispatcher) = worker_and_dispatcher(&local).await?;
    let _no_restart = kill_and_keep_down(&local, &[REPLACED]).await?;
    timeout(LIMIT, Box::pin(outlive_the_old_process(&local, &dispatcher, &worker))).await??;
    local.crash().await
}
