//! Nearly as many connections as a broker admits, each stalled with full buffers (docs/adr/0083-eviction-by-user.md).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::ProtocolVersion::V5;
use covey_codec::{Packet, QoS, ReasonCode};
use covey_tests::client::{Client, Options};
use covey_tests::crowd::allow_many_sockets;
use covey_tests::local::{Local, binary, free_ports};
use covey_tests::{Result, wait};
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::cgroup::{Cgroup, Imitation};
use super::target::{encoded, new_client, publish, subscribe};
use super::{duration, number};
use crate::listeners::Authority;
use crate::memory::memory;
use crate::{Folder, folder, total};

/// Connections for each MiB of the memory limit. The defaults permit 19.
const CONNECTIONS_PER_MIB: u64 = 16;
/// Topic to which the connections subscribe.
const NEWS: &str = "news";
/// Bytes of a message on that topic. A connection may hold one, whatever the budget says.
const NEWS_BYTES: usize = 15_000;
/// The series of the connections that were closed for memory.
const CLOSED: &str = r#"mqtt_broker_connections_closed_total{reason="memory_limit"}"#;
/// The series of the bytes in the budget. The space leaves out that of its limit.
const BUFFERED: &str = "mqtt_broker_buffered_bytes ";
/// Longest wait for a broker.
const LIMIT: Duration = Duration::from_mins(1);

/// The user of the worker. The attackers are anonymous.
const WORKER: &str = "---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: worker}
spec:
  clusterRef: {name: prod}
  authentication: {password: {generate: true}}
  acl: [{allow: [Publish, Subscribe], topics: [jobs]}]
";

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stall {
    /// Each client sends the beginning of a large packet over TLS, which keeps most of it in the process.
    TlsUploads,
    /// Without TLS, and so much that the kernel keeps most of it.
    Uploads,
    /// Each client subscribes and reads nothing.
    Downloads,
}

/// A broker, and a worker whose connection must last.
struct Scene {
    local: Local,
    worker: Client,
    authority: Authority,
    _folder: Folder,
}

impl Scene {
    /// Starts a broker with a memory limit in MiB.
    async fn start(command: Command, limit: u64) -> Result<Self> {
        let (folder, authority) = (folder().await?, Authority::new()?);
        let spec = format!(
            "\nspec:\n  mqtt: {{maxRetainedBytes: 16Mi}}\n  resources: {{requests: {{memory: 128Mi}}, limits: {{memory: {limit}Mi}}}}\n"
        );
        let file = folder.path().join("cluster.yaml");
        std::fs::write(&file, authority.manifest(1)?.replacen("\nspec:\n", &spec, 1) + WORKER)?;
        let local = Local::start_by(command, &file, &folder.path().join("data"), free_ports(4)?).await?;
        let options = Options::new("worker", "worker", &local.password("worker")?);
        let (mut worker, _) = Client::admitted(&local.address(0), &options).await?;
        worker.subscribe("jobs").await?;
        Ok(Self { local, worker, authority, _folder: folder })
    }

    /// Returns a client with a small receive buffer that has subscribed to [`NEWS`].
    async fn subscriber(&self, has_tls: bool, number: usize) -> Result<Box<dyn Stream>> {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(4096)?;
        let socket = socket.connect(self.local.listener(0, has_tls.into()).parse()?).await?;
        socket.set_nodelay(true)?;
        let mut stream: Box<dyn Stream> = if has_tls {
            Box::new(TlsConnector::from(self.authority.client.clone()).connect("localhost".try_into()?, socket).await?)
        } else {
            Box::new(socket)
        };
        let connect = encoded(&Packet::Connect(Box::new(new_client(V5, number)?)), V5)?;
        for request in [connect, subscribe(1, [NEWS.to_owned()].into_iter(), QoS::AtMostOnce)?] {
            stream.write_all(&request).await?;
            stream.flush().await?;
            let [_, remaining] = stream.read_u16().await?.to_be_bytes();
            stream.read_exact(&mut vec![0; remaining.into()]).await?;
        }
        Ok(stream)
    }

    async fn subscribers(&self, has_tls: bool, count: usize) -> Result<Vec<Box<dyn Stream>>> {
        stream::iter(0..count).map(|number| self.subscriber(has_tls, number)).buffer_unordered(32).try_collect().await
    }

    /// Publishes on a connection of its own, which may be evicted.
    async fn publish_news(&self) -> Result<()> {
        let (mut publisher, _) = Client::admitted(&self.local.address(0), &Options::anonymous("publisher")).await?;
        publisher.tell(NEWS, &"x".repeat(NEWS_BYTES)).await?;
        publisher.publish("none", "").await.map(drop)
    }

    /// Has the worker send itself a message.
    async fn work(&mut self) -> Result<()> {
        ensure!(self.worker.publish("jobs", "job").await? == ReasonCode::Success, "the worker is refused");
        self.worker.message(LIMIT).await?.map(drop).context("the worker has no message")
    }
}

/// Attacks a new broker with a memory limit in MiB. It must live, stay within that limit, and keep its worker.
#[expect(clippy::print_stdout, reason = "the figures are for docs/testing.md")]
async fn attack(stall: Stall, limit: u64) -> Result<()> {
    let cgroup = Cgroup::named()?;
    let command = cgroup.as_deref().map_or_else(|| Ok(Command::new(binary()?)), Cgroup::command)?;
    let (mut scene, time) = (Scene::start(command, limit).await?, duration()?);
    let (pid, count) = (scene.local.pid(0)?, usize::try_from(limit * CONNECTIONS_PER_MIB)?);
    let sampler = cgroup.as_ref().map(|cgroup| cgroup.confine(pid, limit << 20)).transpose()?;
    let mut streams = scene.subscribers(stall == Stall::TlsUploads, count).await?;
    if stall == Stall::Downloads {
        for _ in 0..8 {
            // The broker may evict the publisher. The check of the log below fails if too little was published.
            drop(scene.publish_news().await);
            sleep(time / 8).await;
        }
    } else {
        let packet = publish("upload", QoS::AtMostOnce, 0, 250_000, false, V5)?;
        let beginning = packet.slice(..if stall == Stall::Uploads { 150_000 } else { 40_000 });
        let upload = async |stream: &mut Box<dyn Stream>| {
            // A short record first, so that the broker stops inside a long one.
            stream.write_all(&beginning.slice(..16_000)).await?;
            stream.write_all(&beginning.slice(16_000..)).await?;
            stream.flush().await
        };
        // The broker may stop reading, or close the connection.
        join_all(streams.iter_mut().map(|stream| timeout(time, upload(stream)))).await;
    }
    sleep(time).await;
    let resident = memory(pid, "VmHWM:").context("the broker was killed")?;
    ensure!(sampler.is_none_or(|sampler| !sampler.is_finished()), "the sampler has failed, so the peak is unknown");
    let peak = cgroup.map_or(resident, |cgroup| cgroup.peak()) >> 20;
    let closed = total(&scene.local, CLOSED).await.context("the broker has no metrics")?;
    println!("{stall:?}: {peak} MiB at the peak; {closed} of {count} connections are closed");
    ensure!(peak < limit, "the broker took {peak} of {limit} MiB");
    scene.work().await?;
    let log = std::fs::read_to_string(scene.local.log(0))?;
    ensure!(log.contains("connections hold too much memory"), "the attack has caused no eviction");
    drop(streams);
    scene.local.crash().await
}

#[tokio::test]
async fn thousands_of_stalled_connections_do_not_exhaust_the_memory() -> Result<()> {
    allow_many_sockets()?;
    let (limit, mut failures) = (number("COVEY_TEST_MEMORY_MIB", 512)?, Vec::new());
    // Only a cgroup counts the buffers of sockets.
    let in_kernel = Cgroup::named()?.map(|_| [Stall::Uploads, Stall::Downloads]);
    for stall in in_kernel.into_iter().flatten().chain([Stall::TlsUploads]) {
        failures.extend(Box::pin(attack(stall, limit)).await.err().map(|error| format!("{stall:?}: {error:#}")));
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

/// Sockets that the cgroup reports stand for stored state, which can take more than three quarters of the limit (docs/testing.md#all-limits-at-once).
#[tokio::test]
async fn thousands_of_small_connections_do_not_exhaust_the_memory_that_stored_state_has_left() -> Result<()> {
    const LIMIT_MIB: u64 = 512;
    const STATE_MIB: u64 = 400;
    allow_many_sockets()?;
    let cgroup = Imitation::new()?;
    let mut scene = Scene::start(cgroup.command()?, LIMIT_MIB).await?;
    cgroup.report(STATE_MIB << 20)?;
    let beginning = publish("upload", QoS::AtMostOnce, 0, 8000, false, V5)?.slice(..3500);
    let stall = async |number| {
        let mut stream = scene.subscriber(true, number).await.ok()?;
        stream.write_all(&beginning).await.ok()?;
        stream.flush().await.ok().map(|()| stream)
    };
    let count = usize::try_from(LIMIT_MIB * CONNECTIONS_PER_MIB)?;
    let streams: Vec<_> = stream::iter(0..count).map(stall).buffer_unordered(32).collect().await;
    let admitted = streams.iter().flatten().count();
    let peak =
        STATE_MIB + (memory(scene.local.pid(0)?, "VmHWM:")? - memory(scene.local.pid(0)?, "RssFile:")?) / (1 << 20);
    println!("{peak} MiB at the peak; {admitted} of {count} clients are admitted");
    ensure!(peak < LIMIT_MIB && admitted >= 1000, "{admitted} clients took the broker to {peak} MiB");
    scene.work().await?;

    cgroup.report(0)?;
    wait::until("clients are admitted again", LIMIT, async || scene.subscriber(true, count).await.ok()).await?;
    scene.local.crash().await
}

/// The worker holds a megabyte and each subscriber 60 kB, but the subscribers are of one user. They may keep an eighth of 256 MiB.
#[tokio::test]
async fn stalled_clients_are_evicted_while_a_larger_consumer_of_another_user_drains_its_queue() -> Result<()> {
    const SUBSCRIBERS: u32 = 1200;
    allow_many_sockets()?;
    let (cgroup, job) = (Imitation::new()?, "x".repeat(100_000));
    let mut scene = Scene::start(cgroup.command()?, 256).await?;
    let _subscribers = scene.subscribers(false, SUBSCRIBERS as usize).await?;
    let (mut dispatcher, _) = Client::admitted(&scene.local.address(0), &Options::anonymous("dispatcher")).await?;
    for _ in 0..4 {
        scene.publish_news().await?;
    }
    for number in 0..50 {
        assert_eq!(dispatcher.publish("jobs", &format!("{number}{job}")).await?, ReasonCode::Success);
    }
    assert_eq!(total(&scene.local, CLOSED).await, Some(0));

    // Between the watermark and the ceiling.
    cgroup.report(160 << 20)?;
    let closed = async || total(&scene.local, CLOSED).await.filter(|closed| *closed >= (SUBSCRIBERS / 4).into());
    wait::until("subscribers are evicted", LIMIT, closed).await?;
    for number in 0..50 {
        let (_, payload) = scene.worker.message(LIMIT).await?.context("a job is missing")?;
        assert_eq!(payload.trim_end_matches('x'), number.to_string());
    }
    scene.work().await?;
    let closed = total(&scene.local, CLOSED).await.context("the broker has no metrics")?;
    assert!(closed <= (SUBSCRIBERS * 7 / 8).into(), "{closed} are closed");
    scene.local.crash().await
}

/// The beginnings of the packets keep the budget of 32 MiB exceeded for 10 s, after which the broker closes their clients.
#[tokio::test]
async fn large_messages_of_a_user_pass_while_the_unfinished_packets_of_another_exceed_the_budget() -> Result<()> {
    allow_many_sockets()?;
    let (mut scene, job) = (Scene::start(Command::new(binary()?), 256).await?, "x".repeat(200_000));
    let mut streams = scene.subscribers(false, 4096).await?;
    let beginning = publish("upload", QoS::AtMostOnce, 0, 250_000, false, V5)?.slice(..20_000);
    // The broker may close the connection.
    join_all(streams.iter_mut().map(|stream| stream.write_all(&beginning))).await;
    let is_exceeded = async |local: &Local| total(local, BUFFERED).await.filter(|bytes| *bytes > 32 << 20);
    wait::until("the budget is exceeded", LIMIT, async || is_exceeded(&scene.local).await).await?;

    for _ in 0..5 {
        ensure!(scene.worker.publish("jobs", &job).await? == ReasonCode::Success, "the worker is refused");
        scene.worker.tell("jobs", &job).await?;
        for _ in 0..2 {
            scene.worker.message(LIMIT).await?.context("a job is missing")?;
        }
    }
    is_exceeded(&scene.local).await.context("the jobs have waited for the end of the attack")?;
    scene.local.crash().await
}
