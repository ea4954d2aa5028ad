//! Clients and faults that raise alerts. Each lasts until its alerts fire.

use std::collections::VecDeque;
use std::future::pending;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use covey_codec::ReasonCode;
use covey_operator::scrape;
use covey_tests::client::{Client, Options};
use covey_tests::local::Local;
use covey_tests::{Result, wait};
use futures::future::join_all;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use tokio::time::sleep;

use super::machine::INHERITED_DESCRIPTORS;
use super::watch::Watch;

/// Sessions whose queues grow together: more than 10,000 messages when they are nearly full.
const BACKLOG: usize = 40;
/// Topics with a retained message.
const RETAINED: usize = 100;

/// A user who may use the topics `t/#`.
pub(super) struct Tester<'a> {
    local: &'a Local,
    password: String,
}

impl<'a> Tester<'a> {
    pub(super) fn new(local: &'a Local) -> Result<Self> {
        Ok(Self { local, password: local.password("tester")? })
    }

    fn options(&self, client_id: &str) -> Options {
        Options::new(client_id, "tester", &self.password)
    }

    async fn connect(&self, broker: usize, client_id: &str) -> Result<Client> {
        Ok(Client::admitted(&self.local.address(broker), &self.options(client_id)).await?.0)
    }

    /// Leaves a durable session with a subscription behind.
    async fn subscribe(&self, broker: usize, client_id: &str, topic: &str) -> Result<()> {
        let mut client = self.connect(broker, client_id).await?;
        client.subscribe(topic).await?;
        client.leave().await
    }

    /// Ends a durable session.
    async fn forget(&self, client_id: &str) -> Result<()> {
        let options = Options { clean_start: true, ..self.options(client_id) };
        Client::admitted(&self.local.address(1), &options).await?.0.leave().await
    }
}

/// Keeps a fault up until its alerts fire.
pub(super) async fn until_firing(
    watch: &Watch,
    alerts: &[&str],
    fault: impl Future<Output = Result<()>>,
) -> Result<()> {
    tokio::select! {
        ended = fault => {
            ended.with_context(|| format!("the fault for {alerts:?} failed"))?;
            bail!("the fault for {alerts:?} has ended")
        }
        fired = watch.fires(alerts) => fired,
    }
}

/// Raises the alerts that clients can raise, side by side, and waits until they have cleared.
pub(super) async fn by_clients(tester: &Tester<'_>, watch: &Watch) -> Result<()> {
    let [crowded, twin, logins, denied, dropped, growing, missed, slow, closed, retained, memory] = super::BY_CLIENTS;
    let crowd = async { tokio::try_join!(crowd(tester), passers(tester)).map(drop) };
    tokio::try_join!(
        until_firing(watch, crowded, crowd),
        until_firing(watch, twin, twins(tester)),
        until_firing(watch, logins, wrong_logins(tester)),
        until_firing(watch, denied, forbidden_publishes(tester)),
        until_firing(watch, dropped, large_messages(tester)),
        until_firing(watch, growing, backlog(tester)),
        until_firing(watch, missed, full_queue(tester)),
        until_firing(watch, slow, silent_reader(tester)),
        until_firing(watch, closed, overrun_reader(tester)),
        until_firing(watch, retained, retained_messages(tester)),
        until_firing(watch, memory, long_filters(tester)),
    )?;
    for number in 0..BACKLOG {
        tester.forget(&format!("backlog-{number}")).await?;
    }
    tester.forget("full").await?;
    tester.forget("collector").await?;
    let mut client = tester.connect(1, "cleaner").await?;
    for number in 0..RETAINED {
        client.retain(&format!("t/retained/{number}"), "").await?;
    }
    // A client that does what it should.
    client.subscribe("t/cleaner").await?;
    client.publish("t/cleaner", "x").await?;
    anyhow::ensure!(client.message(Duration::from_secs(10)).await?.is_some(), "no message");
    for alerts in super::BY_CLIENTS {
        watch.clears(alerts).await?;
    }
    Ok(())
}

/// More clients than broker 0 takes. All others use brokers 1 and 2.
async fn crowd(tester: &Tester<'_>) -> Result<()> {
    let mut clients = Vec::new();
    loop {
        let options = tester.options(&format!("crowd-{}", clients.len()));
        match Client::open(&tester.local.address(0), &options).await {
            Ok((client, answer)) if answer.reason == ReasonCode::Success => clients.push(client),
            _ => sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Clients that connect and leave at once.
async fn passers(tester: &Tester<'_>) -> Result<()> {
    loop {
        tester.connect(1, "passer").await?.leave().await?;
    }
}

/// Two devices with one client id.
async fn twins(tester: &Tester<'_>) -> Result<()> {
    let mut last = VecDeque::new();
    for turn in 0.. {
        last.push_back(tester.connect(1 + turn % 2, "twin").await?);
        // The one before stays open, so that it is the broker that closes it.
        if last.len() > 2 {
            last.pop_front();
        }
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Somebody who guesses passwords, from an address of his own: it will be refused for a while.
async fn wrong_logins(tester: &Tester<'_>) -> Result<()> {
    let from = Some(Ipv4Addr::new(127, 0, 0, 2));
    let options = Options { password: Some("wrong".to_owned()), from, ..tester.options("thief") };
    loop {
        drop(Client::open(&tester.local.address(2), &options).await);
        sleep(Duration::from_millis(20)).await;
    }
}

async fn forbidden_publishes(tester: &Tester<'_>) -> Result<()> {
    let mut client = tester.connect(1, "curious").await?;
    loop {
        client.publish("secret", "x").await?;
        sleep(Duration::from_millis(50)).await;
    }
}

/// Messages that are larger than their subscriber accepts.
async fn large_messages(tester: &Tester<'_>) -> Result<()> {
    let options = Options { max_packet_size: Some(200), clean_start: true, ..tester.options("small") };
    let (mut reader, _) = Client::admitted(&tester.local.address(1), &options).await?;
    reader.subscribe("t/large").await?;
    let mut writer = tester.connect(2, "large").await?;
    loop {
        writer.publish("t/large", &"x".repeat(1000)).await?;
        sleep(Duration::from_millis(100)).await;
    }
}

/// Sessions without a client whose queues grow, quickly at first, and are nearly full.
async fn backlog(tester: &Tester<'_>) -> Result<()> {
    for number in 0..BACKLOG {
        tester.subscribe(1 + number % 2, &format!("backlog-{number}"), "t/backlog").await?;
    }
    let mut writer = tester.connect(1, "backlog").await?;
    for number in 0.. {
        writer.publish("t/backlog", "x").await?;
        if number > 255 {
            sleep(Duration::from_secs(1)).await;
        }
    }
    Ok(())
}

async fn full_queue(tester: &Tester<'_>) -> Result<()> {
    tester.subscribe(2, "full", "t/full").await?;
    let mut writer = tester.connect(2, "filler").await?;
    loop {
        writer.publish("t/full", "x").await?;
    }
}

/// A client that is connected and acknowledges nothing.
async fn silent_reader(tester: &Tester<'_>) -> Result<()> {
    let mut reader = tester.connect(1, "silent").await?;
    reader.subscribe("t/silent").await?;
    tester.connect(1, "talker").await?.publish("t/silent", "x").await?;
    pending().await
}

/// A client with a transient session that acknowledges nothing and gets more than its window and its queue hold.
async fn overrun_reader(tester: &Tester<'_>) -> Result<()> {
    let options = Options { clean_start: true, ..tester.options("overrun") };
    let mut writer = tester.connect(2, "flooder").await?;
    loop {
        let (mut reader, _) = Client::admitted(&tester.local.address(2), &options).await?;
        reader.subscribe("t/overrun").await?;
        for _ in 0..80 {
            writer.publish("t/overrun", &"x".repeat(60_000)).await?;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn retained_messages(tester: &Tester<'_>) -> Result<()> {
    let mut writer = tester.connect(2, "archivist").await?;
    for number in (0..RETAINED).cycle() {
        writer.retain(&format!("t/retained/{number}"), &"x".repeat(1000)).await?;
    }
    Ok(())
}

/// A durable session whose subscriptions are charged nine tenths of the 4 MiB that its shard has for them.
async fn long_filters(tester: &Tester<'_>) -> Result<()> {
    let mut client = tester.connect(1, "collector").await?;
    for number in 0..9 {
        client.subscribe(&format!("t/{number}/{}", "x".repeat(60_000))).await?;
    }
    pending().await
}

/// Raises the alerts that need faults of brokers, one after the other, while clients publish.
pub(super) async fn by_faults(tester: &Tester<'_>, watch: &Watch) -> Result<()> {
    let [descriptors, hung, leaders, latency, restarts, majority, apart] = super::BY_FAULTS;
    let local = tester.local;
    for number in 0..24 {
        tester.subscribe(number % 3, &format!("wide-{number}"), "t/wide").await?;
    }
    let faults = async {
        limit_descriptors(local, Some(INHERITED_DESCRIPTORS * 6 / 5))?;
        until_firing(watch, descriptors, pending()).await?;
        limit_descriptors(local, None)?;
        let hangs = local.pause(2)?;
        until_firing(watch, hung, pending()).await?;
        drop(hangs);
        wait::until("all brokers serve", Duration::from_secs(30), async || all_ready(local).await).await?;
        until_firing(watch, leaders, short_hangs(local, &[&[0], &[1], &[2]])).await?;
        let late = async {
            tokio::select! {
                ended = short_hangs(local, &[&[1, 2]]) => ended,
                () = late_messages(tester) => Ok(()),
            }
        };
        until_firing(watch, latency, Box::pin(late)).await?;
        let killed = async {
            tokio::select! {
                ended = kills(local) => ended,
                ((), ()) = async { tokio::join!(listener(tester, 1), speaker(tester)) } => Ok(()),
            }
        };
        until_firing(watch, restarts, killed).await?;
        wait::until("all brokers serve", Duration::from_secs(30), async || all_ready(local).await).await?;
        let hang = [local.pause(1)?, local.pause(2)?];
        until_firing(watch, majority, pending()).await?;
        drop(hang);
        wait::until("all brokers serve", Duration::from_secs(30), async || all_ready(local).await).await?;
        let config = std::fs::read_to_string(local.config(2))?;
        std::fs::write(local.config(2), cut_off(&config)?)?;
        local.kill_running(2)?;
        until_firing(watch, apart, pending()).await?;
        std::fs::write(local.config(2), config)?;
        local.kill_running(2)?;
        wait::until("all brokers serve", Duration::from_secs(30), async || all_ready(local).await).await?;
        for alerts in super::BY_FAULTS {
            watch.clears(alerts).await?;
        }
        Ok(())
    };
    tokio::select! {
        done = faults => done,
        _ = async { tokio::join!(traffic(tester, 0), traffic(tester, 1), traffic(tester, 2)) } => Ok(()),
    }
}

/// Returns the configuration with other ports for connections between brokers: the broker that has it and the others do not
/// reach each other.
fn cut_off(config: &str) -> Result<String> {
    let (_, peers) = config.split_once("\npeers:\n").context("the configuration has no peers")?;
    let line = peers.lines().find(|line| line.starts_with("  port: ")).context("the peers have no port")?;
    let port: u16 = line.trim_start_matches("  port: ").parse()?;
    Ok(config.replace(line, &format!("  port: {}", port + 50)))
}

/// Publishes to sessions of all shards through one broker, whatever happens to it.
async fn traffic(tester: &Tester<'_>, broker: usize) {
    let options = tester.options(&format!("traffic-{broker}"));
    loop {
        if let Ok((mut client, answer)) = Client::open(&tester.local.address(broker), &options).await
            && answer.reason == ReasonCode::Success
        {
            while client.tell("t/wide", "x").await.is_ok() && client.publish("t/wide", "x").await.is_ok() {
                sleep(Duration::from_millis(20)).await;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Publishes through broker 0, where messages wait while it has no majority. The publisher of [`traffic`] has one message at a
/// time, which is too little for the 99th percentile.
async fn late_messages(tester: &Tester<'_>) {
    let publisher = async |number: usize| {
        let options = Options { clean_start: true, ..tester.options(&format!("late-{number}")) };
        loop {
            if let Ok((mut client, _)) = Client::open(&tester.local.address(0), &options).await {
                while client.publish("t/listener", "x").await.is_ok() {
                    sleep(Duration::from_millis(300)).await;
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::join!(listener(tester, 1), join_all((0..18).map(publisher)));
}

/// Receives messages on a broker whenever that runs.
async fn listener(tester: &Tester<'_>, broker: usize) {
    let options = Options { clean_start: true, ..tester.options(&format!("listener-{broker}")) };
    loop {
        if let Ok((mut client, _)) = Client::open(&tester.local.address(broker), &options).await
            && client.subscribe("t/listener").await.is_ok()
        {
            client.closed(Duration::MAX).await.ok();
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Publishes to the listener through broker 0 at QoS 0, which waits for nothing: the messages are dropped while broker 1 is
/// dead.
async fn speaker(tester: &Tester<'_>) {
    loop {
        if let Ok((mut client, _)) = Client::open(&tester.local.address(0), &tester.options("speaker")).await {
            while client.tell("t/listener", "x").await.is_ok() {
                sleep(Duration::from_millis(20)).await;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn all_ready(local: &Local) -> Option<()> {
    for ordinal in 0..3 {
        scrape::get("127.0.0.1", local.http_port(ordinal).ok()?, "/readyz", Duration::from_secs(1)).await.ok()?;
    }
    Some(())
}

/// Sets the number of file descriptors that broker 2 may open. `None` removes the limit.
fn limit_descriptors(local: &Local, count: Option<u64>) -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    let broker = Pid::from_raw(i32::try_from(local.pid(2)?)?);
    prlimit(broker, Resource::Nofile, Rlimit { current: count.or(most), maximum: most })?;
    Ok(())
}

/// Stops one set of brokers after the other, for long enough that a majority elects new leaders.
async fn short_hangs(local: &Local, turns: &[&[usize]]) -> Result<()> {
    for brokers in turns.iter().cycle() {
        let hangs = brokers.iter().map(|broker| local.pause(*broker)).collect::<Result<Vec<_>>>()?;
        sleep(Duration::from_millis(1500)).await;
        drop(hangs);
        sleep(Duration::from_millis(700)).await;
    }
    Ok(())
}

/// Kills broker 1 whenever it runs again and its metrics have been read.
async fn kills(local: &Local) -> Result<()> {
    let port = local.http_port(1)?;
    loop {
        // Two scrapes see each process. Meanwhile the listener subscribes, so that the kill drops messages.
        sleep(Duration::from_millis(2200)).await;
        wait::until("the broker runs", Duration::from_secs(30), async || local.kill_running(1).ok()).await?;
        let answers = async || scrape::get("127.0.0.1", port, "/metrics", Duration::from_secs(1)).await.ok();
        wait::until("the broker runs again", Duration::from_secs(30), answers).await?;
    }
}
