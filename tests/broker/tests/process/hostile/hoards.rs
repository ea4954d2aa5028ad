//! Clients that take all they can get of each kind of state, and keep it (docs/adr/0081-memory-watermark.md).
//!
//! Most of it survives a restart. So a broker that runs out of memory here would do so at each start.

use std::iter::{once, zip};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::BytesMut;
use covey_codec::ProtocolVersion::V5;
use covey_codec::packet::{Connect, Publish, Will, WillProperties};
use covey_codec::{Packet, PacketId, QoS, ReasonCode};
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};
use covey_tests::{Result, wait};
use futures::future::{select_ok, try_join_all};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::number;
use super::target::{Refused, Target, encoded, read_packets, subscribe, subscribe_packet, text};
use crate::memory::memory;
use crate::{folder, series};

/// In this order. The queues come last, since the watermark does not lower their limit.
const HOARDS: [Hoard; 6] =
    [Hoard::Filters, Hoard::Retained, Hoard::Wills, Hoard::Sessions, Hoard::TransientFilters, Hoard::Queues];
/// Attackers that take one kind at the same time.
const ATTACKERS: usize = 8;
/// Refusals in a row after which an attacker gives up. Each shard has limits of its own.
const REFUSALS: usize = 8;
/// Offline sessions that get the messages of [`Hoard::Queues`].
const QUEUES: usize = 500;
/// Messages of one request.
const MESSAGES: u16 = 60;
/// Number and bytes of the messages of [`retain_large`]. They are 236 MiB, and take 281 MiB of memory.
const LARGE_MESSAGES: usize = 1500;
const LARGE_BYTES: usize = 165_000;
/// Seconds for which sessions and wills are kept.
const DAY: u32 = 86_400;
/// Time in which the allocator returns free pages. An attacker who waits for it finds room below the watermark again.
const DECAY: Duration = Duration::from_secs(15);
/// Longest wait for a broker.
const LIMIT: Duration = Duration::from_mins(2);

/// A kind of state. Its sizes are just above size classes of the allocator, so it takes more than it is charged.
#[derive(Debug, Clone, Copy)]
enum Hoard {
    /// Subscriptions of durable sessions.
    Filters,
    Retained,
    Wills,
    /// Durable sessions with long client ids.
    Sessions,
    TransientFilters,
    /// Messages for offline sessions.
    Queues,
}

impl Hoard {
    /// Asks for one portion. Returns the connection that keeps it, if it needs one, and whether the broker has granted all of it.
    async fn take(self, target: &Target, number: usize) -> Result<(Option<TcpStream>, bool)> {
        let mut stream = match target.connect(self.connect(number)?, number).await {
            Err(error) if error.downcast_ref() == Some(&Refused(ReasonCode::QuotaExceeded.into())) => {
                return Ok((None, false));
            }
            connected => connected?.0,
        };
        let filters = (0..200).map(|filter| format!("{number}/{filter}/{}", "x".repeat(1030)));
        let is_granted = match self {
            Self::Filters | Self::TransientFilters => subscribes(&mut stream, filters).await?,
            Self::Retained => publishes(&mut stream, |message| format!("{number}/{message}"), 4100, true).await?,
            Self::Queues => publishes(&mut stream, |_| "queued".to_owned(), 1, false).await?,
            Self::Wills | Self::Sessions => true,
        };
        Ok((matches!(self, Self::TransientFilters).then_some(stream), is_granted))
    }

    fn connect(self, number: usize) -> Result<Connect> {
        let digits = if matches!(self, Self::Sessions) { 1000 } else { 0 };
        let mut connect = Connect::new(V5, text(&format!("{self:?}-{number:0digits$}"))?);
        let is_durable = matches!(self, Self::Filters | Self::Wills | Self::Sessions);
        connect.properties.session_expiry_interval = is_durable.then_some(DAY);
        if matches!(self, Self::Wills) {
            let properties = WillProperties { will_delay_interval: Some(DAY), ..WillProperties::default() };
            let (topic, payload) = (text("will")?, vec![b'x'; 20_500].into());
            connect.will = Some(Will { topic, payload, qos: QoS::AtLeastOnce, retain: false, properties });
        }
        Ok(connect)
    }

    /// Takes portions until the broker refuses them, and returns the connections that keep them. `next` numbers the portions.
    async fn fill(self, target: &Target, next: &AtomicUsize) -> Result<Vec<TcpStream>> {
        let attack = async |_| {
            let (mut kept, mut refusals) = (Vec::new(), 0);
            while refusals < REFUSALS {
                let (stream, is_granted) = self.take(target, next.fetch_add(1, Relaxed)).await?;
                kept.extend(stream);
                refusals = if is_granted { 0 } else { refusals + 1 };
            }
            Result::Ok(kept)
        };
        let kept = try_join_all((0..ATTACKERS).map(attack)).await.with_context(|| format!("{self:?}"))?;
        Ok(kept.into_iter().flatten().collect())
    }
}

/// Returns whether all filters are granted.
async fn subscribes(stream: &mut TcpStream, filters: impl Iterator<Item = String>) -> Result<bool> {
    stream.write_all(&subscribe(1, filters, QoS::AtLeastOnce)?).await?;
    let answers = read_packets(stream, 1).await?;
    Ok(matches!(&answers[..], [Packet::SubAck(ack)] if !ack.reasons.iter().any(|reason| reason.is_error())))
}

/// Publishes [`MESSAGES`] with payloads of `size` bytes, and returns whether all are taken.
async fn publishes(stream: &mut TcpStream, topic: impl Fn(u16) -> String, size: usize, retain: bool) -> Result<bool> {
    let mut packets = BytesMut::new();
    for number in 1..=MESSAGES {
        let (topic, packet_id, payload) = (text(&topic(number))?, PacketId::new(number), vec![b'x'; size].into());
        let publish = Publish { qos: QoS::AtLeastOnce, retain, topic, packet_id, payload, ..Publish::default() };
        packets.extend_from_slice(&encoded(&Packet::Publish(publish), V5)?);
    }
    stream.write_all(&packets).await?;
    let answers = read_packets(stream, MESSAGES.into()).await?;
    Ok(answers.iter().all(|answer| matches!(answer, Packet::PubAck(ack) if !ack.reason.is_error())))
}

/// Leaves the offline sessions for [`Hoard::Queues`].
async fn leave_queues(target: &Target) -> Result<()> {
    for number in 0..QUEUES {
        let mut connect = Connect::new(V5, text(&format!("queue-{number}"))?);
        connect.properties.session_expiry_interval = Some(DAY);
        let (mut stream, _) = target.connect(connect, number).await?;
        ensure!(subscribes(&mut stream, once("queued".to_owned())).await?, "no subscription");
    }
    Ok(())
}

/// Removes the subscriptions and the retained messages of the portions with these numbers.
async fn release(target: &Target, numbers: std::ops::Range<usize>) -> Result<()> {
    for number in numbers {
        let (mut stream, _) = target.connect(Connect::new(V5, text(&format!("Filters-{number}"))?), number).await?;
        publishes(&mut stream, |message| format!("{number}/{message}"), 0, true).await?;
    }
    Ok(())
}

/// Fails if a broker has ever had more resident memory than the limit, in MiB.
#[expect(clippy::print_stdout, reason = "the figures are for docs/testing.md")]
fn check_peaks(local: &Local, limit: u64, when: &str) -> Result<()> {
    let mebibytes = |name| (0..local.addresses().len()).map(move |broker| Ok(memory(local.pid(broker)?, name)? >> 20));
    let (now, peaks) =
        (mebibytes("RssAnon:").collect::<Result<Vec<_>>>()?, mebibytes("VmHWM:").collect::<Result<Vec<_>>>()?);
    println!("{when}: {now:?} MiB allocated, {peaks:?} MiB resident at the peak");
    ensure!(peaks.iter().all(|peak| *peak < limit), "{when}: the brokers took {peaks:?} of {limit} MiB");
    Ok(())
}

/// Returns whether any broker is above nine tenths of its watermark, by its metrics. `None` if one does not answer.
async fn is_near_watermark(local: &Local) -> Option<bool> {
    let mut is_near = false;
    for broker in 0..local.addresses().len() {
        let gauge = async |name| series::<u64>(local, broker, name).await.first().copied();
        let used = gauge("mqtt_broker_memory_anonymous_bytes").await?;
        is_near |= used > gauge("mqtt_broker_memory_watermark_bytes").await? / 10 * 9;
    }
    Some(is_near)
}

fn manifest(brokers: u64, limit: u64) -> String {
    let retained = (limit / 2).min(256);
    format!(
        "apiVersion: covey.io/v1alpha1\nkind: MqttCluster\nmetadata: {{name: prod}}\nspec:\n  replicas: {brokers}\n  \
         sessions: {{expiryWhenUnset: 30m}}\n  mqtt: {{maxRetainedBytes: {retained}Mi}}\n  \
         resources: {{requests: {{memory: 128Mi}}, limits: {{memory: {limit}Mi}}}}\n  \
         acl: {{anonymous: true, anonymousRules: [{{allow: [Publish, Subscribe], topics: ['#']}}]}}\n"
    )
}

/// Resumes the session of a worker, and has it send itself a message.
async fn work(local: &Local) -> Result<()> {
    let (mut worker, is_present) = Client::anywhere(&local.addresses(), &worker(), LIMIT).await?;
    ensure!(is_present && worker.publish("jobs", "job").await? == ReasonCode::Success, "the worker is not served");
    worker.message(LIMIT).await?.context("the worker has no message")?;
    worker.leave().await
}

fn worker() -> Options {
    Options { clean_start: false, ..Options::anonymous("worker") }
}

#[tokio::test]
async fn clients_that_reach_all_limits_do_not_exhaust_the_memory() -> Result<()> {
    let (folder, limit) = (folder().await?, number("COVEY_TEST_MEMORY_MIB", 1024)?);
    let (file, data) = (folder.path().join("cluster.yaml"), folder.path().join("data"));
    std::fs::write(&file, manifest(number("COVEY_TEST_BROKERS", 1)?, limit))?;
    let (port, next, mut kept) = (free_port()?, AtomicUsize::new(0), Vec::new());
    let local = Local::start(&file, &data, port).await?;
    let target = Target { streams: local.addresses(), ..Target::default() };
    let (mut client, _) = Client::admitted(&local.address(0), &worker()).await?;
    client.subscribe("jobs").await?;
    client.leave().await?;
    leave_queues(&target).await?;

    let mut releasable = Vec::new();
    for round in 0..number("COVEY_TEST_ATTACK_ROUNDS", 1)? {
        sleep(if round == 0 { Duration::ZERO } else { DECAY }).await;
        for hoard in HOARDS {
            let first = next.load(Relaxed);
            kept.push(hoard.fill(&target, &next).await?);
            releasable.extend(matches!(hoard, Hoard::Filters | Hoard::Retained).then(|| first..next.load(Relaxed)));
            check_peaks(&local, limit, &format!("{hoard:?}"))?;
        }
    }
    assert_eq!(is_near_watermark(&local).await, Some(true), "the attack has not reached the watermark");
    if local.addresses().len() == 3 {
        outrun_a_broker(&local, 1).await?;
        check_peaks(&local, limit, "after the snapshots")?;
    }
    work(&local).await?;

    local.crash().await?;
    let local = Local::start(&file, &data, port).await?;
    work(&local).await?;
    for numbers in releasable {
        release(&target, numbers).await?;
    }
    let is_relieved = async || is_near_watermark(&local).await.filter(|is_near| !is_near);
    wait::until("all brokers are below their watermarks", LIMIT, is_relieved).await?;
    let takes_will = async || Hoard::Wills.take(&target, next.fetch_add(1, Relaxed)).await.ok().filter(|(_, is)| *is);
    wait::until("the limit of wills is whole again", LIMIT, takes_will).await?;
    check_peaks(&local, limit, "after a restart and the release")?;
    local.crash().await
}

/// Retains [`LARGE_MESSAGES`] that repeat a character, on this many topics. Returns how many are taken.
async fn retain_large(local: &Local, topics: usize, character: &str) -> Result<usize> {
    let (mut publisher, _) = Client::admitted(&local.address(0), &Options::anonymous("publisher")).await?;
    let (payload, mut taken) = (character.repeat(LARGE_BYTES), 0);
    for number in 0..LARGE_MESSAGES {
        taken += usize::from(!publisher.retain(&(number % topics).to_string(), &payload).await?.is_error());
    }
    Ok(taken)
}

/// Pauses the last of three brokers until it needs snapshots, and waits until it has caught up. Meanwhile clients connect, and retain
/// messages of `c` on this many topics.
#[expect(clippy::print_stdout, reason = "the figures are for docs/testing.md")]
async fn outrun_a_broker(local: &Local, topics: usize) -> Result<()> {
    let (pid, paused) = (local.pid(2)?, local.pause(2)?);
    // Each shard gets an entry.
    for number in 0..64 {
        Client::anywhere(&[local.address(0)], &Options::anonymous(&format!("visitor-{number}")), LIMIT).await?;
    }
    // Beyond the 256 MiB of log that a leader keeps for an absent replica. A refused message is in the log too.
    for character in ["b", "c"] {
        retain_large(local, topics, character).await?;
    }
    let applied = async |broker| series::<u64>(local, broker, "mqtt_broker_raft_applied_index").await;
    let goals = applied(0).await;
    drop(paused);
    let has_caught_up = async || {
        let indexes = applied(2).await;
        (indexes.len() == goals.len() && zip(&indexes, &goals).all(|(index, goal)| index >= goal)).then_some(())
    };
    wait::until("the broker has caught up", LIMIT, has_caught_up).await?;
    ensure!(local.pid(2)? == pid, "the broker was restarted");
    let log = std::fs::read_to_string(local.log(2))?;
    let installed: Vec<_> = log.lines().filter(|line| line.contains("installed a snapshot")).collect();
    println!("{} snapshots are installed", installed.len());
    ensure!(installed.iter().any(|line| line.contains("retained")), "the retained group has needed no snapshot");
    Ok(())
}

/// Retained messages take more than half of the memory, and all of them are replaced while the broker is paused.
#[tokio::test]
async fn a_broker_that_installs_a_snapshot_stays_within_its_memory() -> Result<()> {
    const LIMIT_MIB: u64 = 512;
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, manifest(3, LIMIT_MIB))?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    // The watermark may refuse the last ones.
    let taken = retain_large(&local, LARGE_MESSAGES, "a").await?;
    ensure!(taken > LARGE_MESSAGES * 4 / 5, "only {taken} messages are taken");
    outrun_a_broker(&local, LARGE_MESSAGES).await?;

    let (mut reader, _) = Client::anywhere(&[local.address(2)], &Options::anonymous("reader"), LIMIT).await?;
    for topic in [0, LARGE_MESSAGES / 2] {
        reader.subscribe(&topic.to_string()).await?;
        let (_, payload) = reader.message(LIMIT).await?.context("a retained message is missing")?;
        ensure!(payload.starts_with('c'), "message {topic} is outdated");
    }
    check_peaks(&local, LIMIT_MIB, "after the snapshots")?;
    local.crash().await
}

/// The limit of subscriptions has room for all of them, but their requests for retained messages take 50 MB of a budget of 32 MiB.
#[tokio::test]
async fn clients_that_leave_thousands_of_subscriptions_waiting_for_retained_messages_are_closed() -> Result<()> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, manifest(1, 256))?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let (mut worker, _) = Client::admitted(&local.address(0), &worker()).await?;
    for topic in ["kept/1", "kept/2"] {
        worker.retain(topic, "x").await?;
    }

    let filters = once("kept/#".to_owned()).chain((1..10_000).map(|number| number.to_string()));
    let packet = subscribe_packet(1, filters, QoS::AtLeastOnce)?;
    let mut ends = Vec::new();
    for number in 0..10 {
        let options = Options { receive_maximum: Some(1), ..Options::anonymous(&format!("stalled-{number}")) };
        let (mut client, _) = Client::admitted(&local.address(0), &options).await?;
        client.send(&packet).await?;
        ends.push(Box::pin(client.closed(Duration::from_secs(30))));
    }
    let (reason, _others) = select_ok(ends).await?;
    assert_eq!(reason, Some(ReasonCode::QuotaExceeded));
    assert_eq!(worker.subscribe("jobs/#").await?, ReasonCode::GrantedQos1);
    local.crash().await
}
