//! After the death of all brokers they start one after the other, in either order. A start can be stopped.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::ReasonCode;
use covey_contract::config::Config;
use covey_contract::names::{TLS_CA, TLS_CERT, TLS_KEY};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::wait::until;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};

use super::by_hand::{Broker, kill_and_keep_down};
use super::crash::{publish_all, receive_all, worker_and_dispatcher};
use super::{folder, manifest, quickstart, series};

const LIMIT: Duration = Duration::from_mins(2);
/// Time for which the first broker is watched: a lease, which is several election timeouts.
const WATCHED: Duration = Duration::from_secs(3);

fn start(local: &Local, ordinal: usize) -> Result<Broker> {
    let file = local.config(ordinal);
    let mut config = Config::load(&file)?;
    // Two brokers wait for the end of the epoch of the third, which this brings forward.
    config.fence.close_clients_after = Duration::from_secs(1);
    Broker::start(&config, &file, ordinal)
}

/// Fails unless a broker keeps answering, refuses clients and is not ready.
async fn waits_for_a_majority(local: &Local, ordinal: usize, options: &Options) -> Result<()> {
    let address = local.address(ordinal);
    let listens = async || Client::open(&address, options).await.ok();
    until("the first broker listens", Duration::from_secs(30), listens).await?;
    let end = Instant::now() + WATCHED;
    while Instant::now() < end {
        let (_, answer) = Client::open(&address, options).await?;
        ensure!(answer.reason == ReasonCode::ServerUnavailable, "a broker alone answers {:?}", answer.reason);
        let ready = series::<u64>(local, ordinal, "mqtt_broker_ready").await;
        ensure!(ready == [0], "the readiness of a broker alone is {ready:?}");
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Starts the brokers in an order. Each takes one message as soon as it can: `number` and the two that follow.
async fn start_in_turn(local: &Local, order: [usize; 3], dispatcher: &Options, number: u32) -> Result<[Broker; 3]> {
    let publish = |ordinal: usize, message: u32| {
        let next = message + 1;
        publish_all(vec![local.address(ordinal)], dispatcher.clone(), message..next)
    };
    let [first, second, third] = order;
    let one = start(local, first)?;
    waits_for_a_majority(local, first, dispatcher).await.with_context(|| one.said())?;

    let two = start(local, second)?;
    one.becomes_ready(local, first).await?;
    two.becomes_ready(local, second).await?;
    publish(first, number).await?;
    publish(second, number + 1).await?;

    let three = start(local, third)?;
    three.becomes_ready(local, third).await?;
    publish(third, number + 2).await?;
    let mut brokers = [one, two, three];
    brokers.iter_mut().try_for_each(Broker::still_runs)?;
    Ok(brokers)
}

#[tokio::test]
async fn killed_brokers_start_one_after_the_other_in_either_order_and_serve_from_the_second_on() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&quickstart(), &folder.path().join("data"), free_port()?).await?;
    let (worker, dispatcher) = worker_and_dispatcher(&local).await?;
    timeout(LIMIT, publish_all(local.addresses(), dispatcher.clone(), 0..1)).await??;

    let _no_restart = kill_and_keep_down(&local, &[0, 1, 2]).await?;
    let brokers = timeout(LIMIT, Box::pin(start_in_turn(&local, [0, 1, 2], &dispatcher, 1))).await??;
    try_join_all(brokers.map(Broker::kill)).await?;
    let brokers = timeout(LIMIT, Box::pin(start_in_turn(&local, [2, 1, 0], &dispatcher, 4))).await??;

    let (arrivals, lost) = receive_all(&[local.address(0)], &worker, 7).await?;
    assert_eq!(arrivals, (0..7).collect::<Vec<_>>());
    assert_eq!(lost, 0, "the session survives both starts");
    try_join_all(brokers.map(Broker::kill)).await?;
    local.crash().await
}

#[tokio::test]
async fn sigterm_ends_a_broker_whose_start_takes_long() -> Result<()> {
    let folder = folder().await?;
    let local = Local::start(&manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let (file, _no_restart) = (local.config(0), kill_and_keep_down(&local, &[0]).await?);
    let mut config = Config::load(&file)?;
    // The broker reads its certificates after its log. They are pipes without a writer, so that read blocks.
    config.paths.peer_tls = folder.path().to_owned();
    let mut make_pipes = tokio::process::Command::new("mkfifo");
    ensure!(make_pipes.args([TLS_CA, TLS_CERT, TLS_KEY]).current_dir(folder.path()).status().await?.success());
    let mut stuck = Broker::start(&config, &file.with_file_name("stuck.yaml"), 0)?;
    until("the broker has read its log", LIMIT, async || stuck.said().contains("log read").then_some(())).await?;
    stuck.stop().await?;
    let next = start(&local, 0)?;
    next.becomes_ready(&local, 0).await?;
    next.kill().await?;
    local.crash().await
}
