//! Volumes that are really full: by queues up to the reserve, and by a foreign file to the last byte.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use covey_codec::{QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::wait::until;
use futures::future::try_join_all;
use rand::distr::{Alphanumeric, SampleString as _};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::cluster::{BROKERS, Cluster};
use super::ledger::Ledger;
use super::load::durable;
use super::{LIMIT, setting};
use crate::recovery::indexes;
use crate::total;

/// Size of a volume in MiB.
const VOLUME: u64 = 512;
/// Its reserve in bytes: a quarter, because checkpoints may write 4 MiB for each shard before the log is purged.
const RESERVE: u64 = (VOLUME << 20) / 4;
/// Size of a message in bytes.
const SIZE: usize = 200 << 10;
/// Number of offline sessions.
const SESSIONS: usize = 8;

/// Offline sessions, each with a topic, and what was published to them.
struct Backlog<'a> {
    cluster: &'a Cluster,
    publisher: Client,
    ledger: Ledger,
    /// Number of a message that was sent and not acknowledged. It is sent again.
    pending: Option<u64>,
    /// Session that gets the next message.
    turn: usize,
    /// Random, because the state store compresses.
    padding: String,
}

fn name(session: usize) -> String {
    format!("queue-{session}")
}

impl<'a> Backlog<'a> {
    async fn new(cluster: &'a Cluster) -> Result<Self> {
        let ledger = Ledger::default();
        for session in 0..SESSIONS {
            let (mut client, present) = connect(cluster, &durable(&name(session))).await?;
            let id = ledger.connected(Some(session), present);
            ledger.subscribe(&mut client, id, &name(session), QoS::AtLeastOnce).await?;
            client.leave().await?;
        }
        let publisher = connect(cluster, &Options::anonymous("publisher")).await?.0;
        let padding = Alphanumeric.sample_string(&mut rand::rng(), SIZE);
        Ok(Self { cluster, publisher, ledger, pending: None, turn: 0, padding })
    }

    /// Publishes the next message once. Returns the answer; `None` if there was none.
    async fn publish(&mut self) -> Option<ReasonCode> {
        let number = self.pending.unwrap_or_else(|| self.ledger.publish(&name(self.turn), false));
        self.pending = Some(number);
        let payload = format!("{number} {}", self.padding);
        let answer = self.publisher.publish(&name(self.turn), &payload).await.ok();
        if answer == Some(ReasonCode::Success) {
            self.ledger.acknowledge(number);
            self.pending = None;
            self.turn = (self.turn + 1) % SESSIONS;
        } else if answer.is_none() {
            self.ledger.repeat(number, QoS::AtLeastOnce);
        }
        answer
    }

    /// Publishes until a message is refused. If it `is_paced`, it sends 4 MiB a second near the reserve.
    async fn fill(&mut self, is_paced: bool) -> Result<()> {
        let mut pace = interval(Duration::from_millis(50));
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_near = |broker: &usize| self.cluster.space(*broker).is_ok_and(|(_, free)| free < RESERVE * 2);
            if is_paced && BROKERS.iter().any(is_near) {
                pace.tick().await;
            }
            match self.publish().await {
                Some(ReasonCode::Success) => {}
                Some(ReasonCode::QuotaExceeded) => return Ok(()),
                other => bail!("a message got {other:?} before one was refused"),
            }
        }
    }

    /// Publishes until a message is acknowledged.
    async fn resume(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let is_taken = async || {
            let answer = self.publish().await;
            if answer.is_none() {
                self.publisher = connect(cluster, &Options::anonymous("publisher")).await.ok()?.0;
            }
            (answer == Some(ReasonCode::Success)).then_some(())
        };
        until("a message is taken again", LIMIT, is_taken).await
    }

    /// Receives all that was acknowledged. Then the checker judges the history so far.
    async fn drain(&self) -> Result<()> {
        let drains = (0..SESSIONS).map(|session| drain(self.cluster, session, &self.ledger));
        let outcome = try_join_all(drains).await.map(drop);
        self.ledger.judge(outcome)
    }
}

async fn connect(cluster: &Cluster, options: &Options) -> Result<(Client, bool)> {
    Client::anywhere(&cluster.local.addresses(), options, LIMIT).await
}

async fn drain(cluster: &Cluster, session: usize, ledger: &Ledger) -> Result<()> {
    let flow = || ledger.flow(&name(session));
    while !flow().is_drained() {
        let (mut client, present) = connect(cluster, &durable(&name(session))).await?;
        let id = ledger.connected(Some(session), present);
        while !flow().is_drained() {
            let Ok(message) = client.delivery(LIMIT).await else { break };
            let message = message.with_context(|| format!("no further message comes: {:?}", flow()))?;
            let (number, _) = str::from_utf8(&message.payload)?.split_once(' ').context("no number")?;
            ledger.arrive(id, number.parse()?, &message, true)?;
            // The next read fails too.
            client.acknowledge(&message).await.unwrap_or_default();
        }
    }
    Ok(())
}

/// Leaves `free` bytes of the volume of each of these brokers, once it has made the spare file.
async fn fill_all(cluster: &Cluster, brokers: &[usize], free: u64) -> Result<()> {
    for &broker in brokers {
        let spare = cluster.volume(broker)?.join("spare");
        let is_made = async || spare.metadata().ok().filter(|file| file.len() > 0);
        until("the broker has its spare file", LIMIT, is_made).await?;
        cluster.fill(broker, free)?;
    }
    Ok(())
}

/// Waits until every group of every broker has written a checkpoint with all queued messages to the state store.
async fn wait_for_checkpoints(cluster: &Cluster, messages: u64) -> Result<()> {
    let local = &cluster.local;
    // Gauges are sampled every 2 s. The indexes of a leader are as new as its count of queued messages.
    let are_counted = async || total(local, "mqtt_broker_queued_messages").await.filter(|queued| *queued >= messages);
    until("the gauges have all messages", LIMIT, are_counted).await?;
    let mut applied: BTreeMap<String, u64> = BTreeMap::new();
    for broker in BROKERS {
        for (group, index) in indexes(local, broker, "mqtt_broker_raft_applied_index").await.context("no metrics")? {
            let highest = applied.entry(group).or_default();
            *highest = index.max(*highest);
        }
    }
    ensure!(!applied.is_empty(), "no group has an applied index");
    for broker in BROKERS {
        let has_all = async || {
            let written = indexes(local, broker, "mqtt_broker_raft_snapshot_index").await?;
            applied.iter().all(|(group, index)| written.get(group) >= Some(index)).then_some(())
        };
        until(&format!("broker {broker} has checkpoints up to {applied:?}"), LIMIT, has_all).await?;
    }
    Ok(())
}

/// Fills the volumes of `small`. The publisher is a client of broker 0.
async fn fill_with_queues(cluster: &Cluster, small: &[usize]) -> Result<()> {
    cluster.set_reserve(25).await?;
    fill_all(cluster, small, RESERVE * 9 / 4).await?;
    let processes = BROKERS.map(|broker| cluster.local.running(broker).ok());
    let mut backlog = Backlog::new(cluster).await?;
    // The broker of the publisher learns of other volumes only with its next lease.
    backlog.fill(!small.contains(&0)).await?;
    // The first one that reaches its reserve stops the publisher.
    let has_said = async || small.iter().copied().find(|broker| cluster.has_said(*broker, "the volume is nearly full"));
    let full = until("a broker says that its volume is nearly full", LIMIT, has_said).await?;
    let queued = (0..SESSIONS).map(|session| backlog.ledger.flow(&name(session)).acknowledged).sum();
    wait_for_checkpoints(cluster, queued).await?;
    if let Some(seconds) = setting("COVEY_TEST_FULL_SECONDS")? {
        sleep(Duration::from_secs(seconds)).await;
    }
    ensure!(processes == BROKERS.map(|broker| cluster.local.running(broker).ok()), "a broker has ended");
    backlog.drain().await?;
    backlog.resume().await?;
    cluster.says(full, "the volume has room again").await?;
    backlog.drain().await?;
    ensure!(processes == BROKERS.map(|broker| cluster.local.running(broker).ok()), "a broker has ended");
    Ok(())
}

#[tokio::test]
async fn queues_that_reach_the_reserve_are_drained_and_publishing_resumes_by_itself() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = Box::pin(fill_with_queues(&cluster, &BROKERS)).await;
    cluster.finish(outcome).await
}

#[tokio::test]
async fn a_publisher_on_a_broker_with_room_does_not_fill_the_volume_of_another_broker() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = async {
        // The two other volumes reach their reserve only after this one is full.
        Box::pin(fill_with_queues(&cluster, &[2])).await?;
        cluster.says(0, "queues have filled the volume of another broker").await
    };
    let outcome = outcome.await;
    cluster.finish(outcome).await
}

/// Returns the time from the moment at which the volume falls below its reserve to the first refusal. Each attempt begins directly
/// after the broker has looked at its volume.
async fn fastest_refusal(cluster: &Cluster) -> Result<Duration> {
    cluster.set_reserve(25).await?;
    let (mut backlog, mut times) = (Backlog::new(cluster).await?, Vec::new());
    for _ in 0..4 {
        fill_all(cluster, &[0], RESERVE * 3 / 4).await?;
        let began = Instant::now();
        backlog.fill(true).await?;
        times.push(began.elapsed());
        cluster.make_room(0)?;
        backlog.resume().await?;
    }
    times.into_iter().skip(1).min().context("no attempt")
}

/// Publishers can write the reserve of a small volume in less than a second.
#[tokio::test]
async fn a_broker_with_little_room_notices_its_reserve_at_once() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = async {
        let time = Box::pin(fastest_refusal(&cluster)).await?;
        ensure!(time < Duration::from_secs(1), "it has taken messages for {time:?}");
        Ok(())
    };
    let outcome = outcome.await;
    cluster.finish(outcome).await
}

async fn fill_to_the_end(cluster: &Cluster) -> Result<()> {
    let mut backlog = Backlog::new(cluster).await?;
    for _ in 0..64 {
        backlog.resume().await?;
    }
    fill_all(cluster, &BROKERS, 0).await?;
    // Two brokers have no spare file, and the remains of a snapshot or of a compaction instead.
    let remains = [cluster.volume(1)?.join("rows/g3-99"), cluster.volume(2)?.join("rows/g3-0/tables")];
    for (broker, folder) in [1, 2].into_iter().zip(&remains) {
        std::fs::create_dir_all(folder)?;
        match std::fs::rename(cluster.volume(broker)?.join("spare"), folder.join("999999")) {
            // A checkpoint may have ended the broker already, and its next start deletes the file.
            Err(_) if cluster.has_said(broker, "No space left") => {}
            renamed => renamed?,
        }
    }
    backlog.publish().await;
    // Each CONNECT is an entry of the log, which no reserve refuses.
    let have_ended = async || {
        drop(Client::open(&cluster.local.address(0), &Options::anonymous("late")).await);
        BROKERS.iter().all(|broker| cluster.has_said(*broker, "No space left")).then_some(())
    };
    until("each broker says that its volume is full", LIMIT, have_ended).await?;
    let are_gone = async || remains.iter().all(|folder| !folder.join("999999").exists()).then_some(());
    until("the remains are deleted", LIMIT, are_gone).await?;
    backlog.drain().await.context("on full volumes")?;
    cluster.says(0, "its spare file is deleted").await?;
    for broker in BROKERS {
        cluster.make_room(broker)?;
    }
    backlog.resume().await?;
    backlog.drain().await?;
    cluster.is_whole().await
}

#[tokio::test]
async fn brokers_start_on_volumes_without_a_free_byte_and_deliver_their_queues() -> Result<()> {
    let cluster = Cluster::start(VOLUME).await?;
    let outcome = Box::pin(fill_to_the_end(&cluster)).await;
    cluster.finish(outcome).await
}
