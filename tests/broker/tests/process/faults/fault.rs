//! The faults that one broker, or two, suffer under the load.
//!
//! Each one shows that it has happened, demands what the cluster must do meanwhile, and ends. The load records the messages.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::packet::{Unsubscribe, UnsubscribeProperties};
use covey_codec::{MqttStr, Packet, PacketId, QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::wait::until;
use futures::future::try_join_all;
use rustix::io::Errno;
use tokio::time::{sleep, timeout};

use super::LIMIT;
use super::cluster::{BROKERS, Cluster, Switch};
use super::load::{Load, STREAMS, durable, numbered};

/// A fault of one broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGKILL of the two others.
    KillOthers,
    /// SIGSTOP until its epoch is over.
    Pause,
    /// Its calls do not reach the others; theirs reach it and are answered.
    CutOutgoing,
    /// The calls of the others do not reach it; its own reach them and are answered.
    CutIncoming,
    /// Its wall clock jumps an hour ahead, and then an hour behind.
    ClockJump,
    /// Each fsync takes 200 ms.
    SlowDisk,
    /// Each fsync fails with EIO.
    SyncError,
    /// A foreign file takes the last byte of its volume.
    FullDisk,
}

impl Fault {
    pub(super) const ALL: [Self; 9] = [
        Self::Kill,
        Self::KillOthers,
        Self::Pause,
        Self::CutOutgoing,
        Self::CutIncoming,
        Self::ClockJump,
        Self::SlowDisk,
        Self::SyncError,
        Self::FullDisk,
    ];

    /// Returns whether the process of `other` ends if `broker` has this fault.
    pub(super) fn ends(self, broker: usize, other: usize) -> bool {
        match self {
            Self::Kill | Self::SyncError | Self::FullDisk => other == broker,
            Self::KillOthers => other != broker,
            Self::Pause | Self::CutOutgoing | Self::CutIncoming | Self::ClockJump | Self::SlowDisk => false,
        }
    }

    /// Does the fault to a broker, and waits until all brokers are ready again and the messages flow.
    pub(super) async fn strike(self, cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
        let processes = || BROKERS.map(|broker| cluster.local.running(broker).ok());
        let before = processes();
        cluster.forget_logs()?;
        match self {
            Self::Kill => kill(cluster, load, broker).await?,
            Self::KillOthers => kill_others(cluster, load, broker).await?,
            Self::Pause => pause(cluster, load, broker).await?,
            Self::CutOutgoing => cut(cluster, others(broker).map(|other| (broker, other)), load.flows()).await?,
            Self::CutIncoming => {
                cut(cluster, others(broker).map(|other| (other, broker)), load.flows()).await?;
            }
            Self::ClockJump => jump(cluster, load, broker).await?,
            Self::SlowDisk => slow_down(cluster, load, broker).await?,
            Self::SyncError => fail_syncs(cluster, load, broker).await?,
            Self::FullDisk => fill(cluster, load, broker).await?,
        }
        cluster.is_whole().await?;
        load.flows().await.context("after the fault")?;
        let after = processes();
        for other in BROKERS {
            let has_ended = before[other] != after[other];
            ensure!(has_ended == self.ends(broker, other), "the processes were {before:?} and are {after:?}");
        }
        Ok(())
    }
}

pub(super) fn others(broker: usize) -> [usize; 2] {
    [(broker + 1) % 3, (broker + 2) % 3]
}

async fn is_not_ready(cluster: &Cluster, broker: usize) -> Result<()> {
    until("the broker is not ready", LIMIT, async || (!cluster.is_ready(broker).await).then_some(())).await
}

async fn kill(cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
    let _no_restart = cluster.local.pause_program()?;
    cluster.local.kill_running(broker)?;
    load.flows().await
}

async fn kill_others(cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
    let _no_restart = cluster.local.pause_program()?;
    for other in others(broker) {
        cluster.local.kill_running(other)?;
    }
    let before = load.acknowledged();
    is_not_ready(cluster, broker).await?;
    let (_, answer) = Client::open(&cluster.local.address(broker), &Options::anonymous("late")).await?;
    ensure!(answer.reason == ReasonCode::ServerUnavailable, "a broker alone answers {:?}", answer.reason);
    // One message of each stream may have been committed before.
    ensure!(load.acknowledged() <= before + STREAMS, "a broker alone acknowledges");
    Ok(())
}

/// A client of the paused broker goes to another one. What it has sent on its old connection must have no effect.
async fn pause(cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
    let (here, there) = (cluster.local.address(broker), cluster.local.address(others(broker)[0]));
    Client::admitted(&here, &Options::anonymous("mover")).await?;
    let (mut old, _) = Client::admitted(&here, &durable("mover")).await?;
    old.subscribe("mover").await?;
    let (mut watcher, _) = Client::admitted(&there, &Options::anonymous("watcher")).await?;
    watcher.subscribe("epoch").await?;
    let _witness = Client::admitted(&here, &Options { will: Some("epoch"), ..Options::anonymous("witness") }).await?;

    let paused = cluster.local.pause(broker)?;
    watcher.message(LIMIT).await?.context("no will says that the epoch of the paused broker is over")?;
    load.flows().await?;
    let (mut new, present) = Client::admitted(&there, &durable("mover")).await?;
    ensure!(present, "the session is lost");
    old.send(&Packet::Publish(numbered("mover", QoS::AtLeastOnce, 0)?)).await?;
    let (packet_id, filters) = (PacketId::new(2).context("no packet id")?, vec![MqttStr::new("mover")?]);
    let properties = UnsubscribeProperties::default();
    old.send(&Packet::Unsubscribe(Unsubscribe { packet_id, properties, filters })).await?;
    drop(paused);

    let refused = async {
        while let Ok(packet) = old.packet(Duration::MAX).await {
            ensure!(matches!(packet, Packet::Disconnect(_)), "the old connection got {packet:?}");
        }
        Ok(())
    };
    timeout(LIMIT, refused).await.context("the old connection stays open")??;
    let (mut sender, _) = Client::admitted(&here, &Options::anonymous("sender")).await?;
    ensure!(sender.publish("mover", "new").await? == ReasonCode::Success, "the subscription is lost");
    let message = new.message(LIMIT).await?;
    ensure!(message.as_ref().is_some_and(|(_, payload)| payload == "new"), "the new connection got {message:?}");
    Ok(())
}

/// Loses the calls from the first broker of each pair to the second, until a broker has ended its epoch and `meanwhile` is done.
async fn cut(cluster: &Cluster, pairs: [(usize, usize); 2], meanwhile: impl Future<Output = Result<()>>) -> Result<()> {
    let before = cluster.hits(pairs[0].0)?;
    for (from, to) in pairs {
        cluster.set(from, Switch::LostTo(to), cluster.peer_port(to)?.into())?;
    }
    let has_ended = async || BROKERS.into_iter().find(|broker| cluster.has_said(*broker, "epoch over"));
    until("a broker ends its epoch", LIMIT, has_ended).await?;
    meanwhile.await?;
    ensure!(cluster.hits(pairs[0].0)? > before, "nothing was lost");
    pairs.into_iter().try_for_each(|(from, to)| cluster.set(from, Switch::LostTo(to), 0))
}

/// Offline sessions, which expire after half an hour, and a connection to the broker must outlast the jumps.
async fn jump(cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
    let address = cluster.local.address(broker);
    // Enough for every shard.
    let sleepers: Vec<Options> = (0..32).map(|number| durable(&format!("sleeper-{number}"))).collect();
    let visit = async |sleeper: &Options| {
        let (client, present) = Client::admitted(&address, sleeper).await?;
        client.leave().await.map(|()| present)
    };
    try_join_all(sleepers.iter().map(&visit)).await?;
    let (mut witness, _) = Client::admitted(&address, &Options::anonymous("clock")).await?;
    for offset in [3600, -3600] {
        let before = cluster.hits(broker)?;
        cluster.set(broker, Switch::ClockOffset, offset)?;
        // The leader of a shard looks for expired sessions once a second.
        sleep(Duration::from_secs(2)).await;
        load.flows().await?;
        witness.publish("clock", "").await.context("the connection has not outlasted the jump")?;
        ensure!(cluster.hits(broker)? > before, "the broker has not read its wall clock");
    }
    cluster.set(broker, Switch::ClockOffset, 0)?;
    ensure!(!try_join_all(sleepers.iter().map(&visit)).await?.contains(&false), "a session has expired");
    Ok(())
}

/// The messages must flow, and the histogram behind `MqttFsyncSlow` must show the delay.
async fn slow_down(cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
    let seconds = async || cluster.series(broker, "mqtt_broker_storage_fsync_duration_seconds_sum").await.pop();
    let (hits, before) = (cluster.hits(broker)?, seconds().await.context("no histogram")?);
    cluster.set(broker, Switch::SyncDelay, 200)?;
    // Longer than a lease.
    let has_waited = async || seconds().await.filter(|seconds| *seconds > before + 4.0);
    until("the broker has waited 4 s for its disk", LIMIT, has_waited).await?;
    load.flows().await?;
    ensure!(cluster.hits(broker)? > hits, "no fsync was delayed");
    cluster.set(broker, Switch::SyncDelay, 0)
}

/// The broker must end and say why, and the others must go on.
async fn fail_syncs(cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
    cluster.set(broker, Switch::SyncError, Errno::IO.raw_os_error().into())?;
    // Of the log, or of a checkpoint if that comes first.
    cluster.says(broker, ": Input/output error").await?;
    cluster.says(broker, "this process ends now").await?;
    load.flows().await?;
    ensure!(!cluster.is_ready(broker).await, "a broker is ready although no fsync succeeds");
    cluster.set(broker, Switch::SyncError, 0)
}

/// The broker must end and say why, and the others must go on.
async fn fill(cluster: &Cluster, load: &Load, broker: usize) -> Result<()> {
    cluster.fill(broker, 0)?;
    cluster.says(broker, "No space left").await?;
    cluster.says(broker, "this process ends now").await?;
    load.flows().await?;
    cluster.make_room(broker)
}
