//! All clients connect at once to a broker that has restarted, and their passwords have slow hashes.
//!
//! `COVEY_TEST_STORM=10000` runs it at full size, with a hash for every client (docs/testing.md).

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use covey_codec::ReasonCode;
use covey_tests::client::{Client, Options};
use covey_tests::crowd::allow_many_sockets;
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::folder;
use super::memory::memory;

const USERS: u32 = 10;
/// Clients of the ordinary run, and how many of them have the same user and address, so that one hash admits them all.
const ORDINARY: (u32, u32) = (1000, 10);
/// First and longest pause between two attempts of a client.
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
const PATIENCE: Duration = Duration::from_mins(2);
/// Time that the storm may take for each hash, beyond [`PATIENCE`]. It is several times that of a hash.
const TIME_OF_HASH: Duration = Duration::from_millis(200);
/// Bytes by which a broker may grow: in any case, for each core that hashes, and for each client with its session.
const GROWTH: (u64, u64, u64) = (32 << 20, 24 << 20, 40 << 10);

/// Returns one broker, and users whose passwords are hashed with argon2id.
fn manifest() -> Result<String> {
    let mut text = "apiVersion: covey.io/v1alpha1\nkind: MqttCluster\nmetadata: {name: prod}\n\
                    spec: {replicas: 1, acl: {anonymous: true}}\n"
        .to_owned();
    for user in 0..USERS {
        write!(
            text,
            "---\napiVersion: covey.io/v1alpha1\nkind: MqttUser\nmetadata: {{name: u{user}}}\nspec:\n  \
             clusterRef: {{name: prod}}\n  authentication: {{password: {{secretRef: {{name: u{user}}}}}}}\n\
             ---\napiVersion: v1\nkind: Secret\nmetadata: {{name: u{user}, labels: {{covey.io/user: u{user}}}}}\n\
             stringData: {{password: p{user}}}\n"
        )?;
    }
    Ok(text)
}

/// Returns a client with a durable session. Those of one site have the same user and address.
fn device(number: u32, site: u32) -> Options {
    let (user, from) = (site % USERS, Ipv4Addr::from_bits(Ipv4Addr::new(127, 88, 0, 1).to_bits() + site));
    Options { from: Some(from), ..Options::new(&format!("d{number}"), &format!("u{user}"), &format!("p{user}")) }
}

/// Connects as client libraries do, with pauses that double and vary. Returns the client and the number of its attempts.
async fn enter(address: String, options: Options) -> Result<(Client, u32)> {
    let (mut pause, mut attempts) = (PAUSES.0, 1);
    loop {
        match Client::open(&address, &options).await.map(|(client, answer)| (client, answer.reason)) {
            Ok((client, ReasonCode::Success)) => return Ok((client, attempts)),
            Ok((_, ReasonCode::ServerBusy | ReasonCode::ServerUnavailable)) | Err(_) => {}
            Ok((_, reason)) => bail!("a client with the right password got {reason:?}"),
        }
        sleep(pause.mul_f64(rand::random_range(0.5..1.5))).await;
        (pause, attempts) = ((2 * pause).min(PAUSES.1), attempts + 1);
    }
}

/// Returns the value of a series.
fn value(metrics: &str, series: &str) -> Result<u32> {
    let line = metrics.lines().find(|line| line.starts_with(series)).with_context(|| format!("no {series}"))?;
    Ok(line.rsplit(' ').next().unwrap_or_default().parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::disallowed_methods, reason = "a test is configured by its environment")]
async fn a_reconnect_storm_on_cold_caches_gets_in_and_takes_bounded_memory() -> Result<()> {
    let (count, alike) =
        std::env::var("COVEY_TEST_STORM").map_or(Ok(ORDINARY), |count| count.parse().map(|count| (count, 1)))?;
    let folder = folder().await?;
    allow_many_sockets()?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, manifest()?)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let (address, killed) = (local.address(0), local.kill_broker(0)?);
    let pid =
        wait::until("the broker restarts", PATIENCE, async || local.pid(0).ok().filter(|pid| *pid != killed)).await?;
    Client::admitted(&address, &Options::nobody("first")).await?.0.leave().await?;

    let (before, begin, sites) = (memory(pid, "VmRSS:")?, Instant::now(), count / alike);
    let storm: JoinSet<_> = (0..count).map(|number| enter(address.clone(), device(number, number % sites))).collect();
    let entered = timeout(PATIENCE + TIME_OF_HASH * sites, storm.join_all()).await.context("not all clients got in")?;
    let clients: Vec<(Client, u32)> = entered.into_iter().collect::<Result<_>>()?;
    let (took, peak, metrics) = (begin.elapsed(), memory(pid, "VmHWM:")?, local.metrics(0).await?);
    let hashes = value(&metrics, "mqtt_broker_auth_duration_seconds_count{method=\"password_hash\"}")?;
    let attempts: u32 = clients.iter().map(|(_, attempts)| attempts).sum();
    println!(
        "{count} clients got in after {took:.1?}, with {attempts} attempts and {hashes} hashes; {} MiB before, {} MiB at the peak",
        before >> 20,
        peak >> 20
    );
    assert!(hashes >= sites, "the cache was not cold");
    let cores = u64::try_from(std::thread::available_parallelism()?.get())?;
    assert!(
        peak <= before + GROWTH.0 + GROWTH.1 * cores + GROWTH.2 * u64::from(count),
        "the broker took too much memory"
    );
    let are_connected =
        async || (value(&local.metrics(0).await.ok()?, "mqtt_broker_connections{").ok()? == count).then_some(());
    wait::until("all clients are connected", PATIENCE, are_connected).await?;
    assert_eq!(local.pid(0)?, pid, "the broker was restarted");
    drop(clients);
    local.stop().await
}
