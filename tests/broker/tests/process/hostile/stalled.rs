//! Nearly as many connections as a broker admits, each stalled with full buffers (docs/adr/0082-client-eviction.md).

use std::path::PathBuf;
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
/// Longest wait for a broker.
const LIMIT: Duration = Duration::from_mins(1);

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
        std::fs::write(&file, authority.manifest(1)?.replacen("\nspec:\n", &spec, 1))?;
        let local = Local::start_by(command, &file, &folder.path().join("data"), free_ports(4)?).await?;
        let (mut worker, _) = Client::admitted(&local.address(0), &Options::nobody("worker")).await?;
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

    /// Publishes on a connection of its own, which may be evicted.
    async fn publish_news(&self) -> Result<()> {
        let (mut publisher, _) = Client::admitted(&self.local.address(0), &Options::nobody("publisher")).await?;
        publisher.tell(NEWS, &"x".repeat(NEWS_BYTES)).await?;
        publisher.publish("none", "").await.map(drop)
    }

    /// Has the worker send itself a message.
    async fn work(&mut self) -> Result<()> {
        ensure!(self.worker.publish("jobs", "job").await? == ReasonCode::Success, "the worker is refused");
        self.worker.message(LIMIT).await?.map(drop).context("the worker has no message")
    }
}

/// Returns the directory that `COVEY_TEST_CGROUP` names: a cgroup v2 whose memory limit the test may set.
fn cgroup() -> Option<PathBuf> {
    std::env::var_os("COVEY_TEST_CGROUP").map(PathBuf::from)
}

/// Moves a process into the [`cgroup`], if there is one, and sets its limit in MiB.
fn confine(pid: u32, limit: u64) -> Result<()> {
    let Some(cgroup) = cgroup() else { return Ok(()) };
    // What the process has allocated so far stays charged to its former cgroup.
    std::fs::write(cgroup.join("memory.max"), ((limit << 20) - memory(pid, "RssAnon:")?).to_string())?;
    Ok(std::fs::write(cgroup.join("cgroup.procs"), pid.to_string())?)
}

/// Attacks a new broker with a memory limit in MiB. It must live, stay within that limit, and keep its worker.
#[expect(clippy::print_stdout, reason = "the figures are for docs/testing.md")]
async fn attack(stall: Stall, limit: u64) -> Result<()> {
    let (mut scene, time) = (Scene::start(Command::new(binary()?), limit).await?, duration()?);
    let (pid, count) = (scene.local.pid(0)?, usize::try_from(limit * CONNECTIONS_PER_MIB)?);
    confine(pid, limit)?;
    let connecting = stream::iter(0..count).map(|number| scene.subscriber(stall == Stall::TlsUploads, number));
    let mut streams: Vec<_> = connecting.buffer_unordered(32).try_collect().await?;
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
    let peak = memory(pid, "VmHWM:").context("the broker was killed")? >> 20;
    let closed = total(&scene.local, CLOSED).await.context("the broker has no metrics")?;
    println!("{stall:?}: {peak} MiB resident at the peak; {closed} of {count} connections are closed");
    ensure!(peak < limit, "the broker took {peak} of {limit} MiB");
    scene.work().await?;
    let log = std::fs::read_to_string(scene.local.config(0).with_file_name("log"))?;
    ensure!(log.contains("connections hold too much memory"), "the attack has caused no eviction");
    drop(streams);
    scene.local.crash().await
}

#[tokio::test]
async fn thousands_of_stalled_connections_do_not_exhaust_the_memory() -> Result<()> {
    allow_many_sockets()?;
    let (limit, mut failures) = (number("COVEY_TEST_MEMORY_MIB", 512)?, Vec::new());
    // Only a cgroup counts the buffers of sockets.
    let in_kernel = [Stall::Uploads, Stall::Downloads].into_iter().filter(|_| cgroup().is_some());
    for stall in in_kernel.chain([Stall::TlsUploads]) {
        failures.extend(Box::pin(attack(stall, limit)).await.err().map(|error| format!("{stall:?}: {error:#}")));
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

/// The broker sees a folder of the test in place of the cgroups, so this needs none.
#[tokio::test]
async fn an_idle_connection_with_unsent_bytes_is_evicted_when_the_cgroup_reports_much_memory_in_sockets() -> Result<()>
{
    let cgroups = tempfile::tempdir()?;
    let report =
        |bytes: u64| std::fs::write(cgroups.path().join("memory.stat"), format!("anon 1\nsock {bytes}\nshmem 0\n"));
    report(0)?;
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "--cgroup", "sh", "-euc"]);
    command.arg(r#"mount --bind "$0" /sys/fs/cgroup; exec "$@""#).arg(cgroups.path()).arg(binary()?);
    let mut scene = Scene::start(command, 1024).await?;
    let _subscriber = scene.subscriber(false, 0).await?;
    for _ in 0..3 {
        scene.publish_news().await?;
    }
    assert_eq!(total(&scene.local, CLOSED).await, Some(0));

    report(900 << 20)?;
    let closed = async || total(&scene.local, CLOSED).await.filter(|closed| *closed > 0);
    assert_eq!(wait::until("the subscriber is evicted", LIMIT, closed).await?, 1);
    scene.work().await?;
    scene.local.crash().await
}
