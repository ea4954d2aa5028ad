//! The memory of idle connections, on each kind of listener.
//!
//! `COVEY_TEST_CONNECTIONS=10000` measures it with more of them (docs/sizing.md).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_tests::client::{Client, Options};
use covey_tests::crowd::allow_many_sockets;
use covey_tests::local::{Local, free_ports};
use covey_tests::{Result, wait};
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_tungstenite::tungstenite::Message;

use super::folder;
use super::listeners::{Authority, LISTENERS, web_socket};
use super::memory::memory;

/// MQTT 3.1.1 with Clean Session, without keep alive and client id.
const CONNECT: &[u8] = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00";
const CONNACK: [u8; 4] = [0x20, 2, 0, 0];
/// Connections before the measurement, so that it does not count what a broker allocates once.
const WARM_UP: u64 = 200;
/// Connections from which on the steps in which tables and buffers grow hardly count.
const MANY: u64 = 10_000;
/// Bytes that each of fewer connections may take beyond the goal.
const SLACK: u64 = 8 << 10;
const SOON: Duration = Duration::from_secs(30);

async fn log_in(io: &mut (impl AsyncRead + AsyncWrite + Unpin), has_web_socket: bool) -> Result<()> {
    if has_web_socket {
        let mut frames = web_socket(io).await?;
        frames.send(Message::binary(CONNECT)).await?;
        ensure!(frames.next().await.context("no CONNACK")??.into_data() == CONNACK[..]);
    } else {
        io.write_all(CONNECT).await?;
        ensure!(io.read_u32().await?.to_be_bytes() == CONNACK);
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "a test is configured by its environment")]
fn connections() -> Result<u64> {
    Ok(std::env::var("COVEY_TEST_CONNECTIONS").map_or(Ok(2000), |count| count.parse())?)
}

/// Opens numbered connections, and checks that each adds at most `goal` bytes to the memory of the process.
#[expect(clippy::print_stdout, reason = "the figures are for the documentation")]
async fn measure<T>(kind: &str, pid: u32, goal: u64, connect: impl AsyncFn(u64) -> Result<T>) -> Result<()> {
    let (count, connect) = (connections()?, &connect);
    let admitted = |number| wait::until("a client is admitted", SOON, async move || connect(number).await.ok());
    let open = |numbers| futures::stream::iter(numbers).map(admitted).buffer_unordered(32).try_collect::<Vec<_>>();
    let (first, before) = (open(0..WARM_UP).await?, memory(pid, "RssAnon:")?);
    let (others, after) = (open(WARM_UP..WARM_UP + count).await?, memory(pid, "RssAnon:")?);
    let each = after.saturating_sub(before) / count;
    println!("{kind}: {each} bytes for each of {count} connections");
    assert!(each <= goal + if count < MANY { SLACK } else { 0 }, "{kind}: {each} bytes");
    drop((first, others));
    Ok(())
}

#[tokio::test]
async fn an_idle_connection_holds_no_large_buffer_on_any_listener() -> Result<()> {
    let (folder, authority) = (folder().await?, Authority::new()?);
    allow_many_sockets()?;
    let file = folder.path().join("cluster.yaml");
    authority.write(&file, 1)?;
    for (position, (protocol, has_tls, has_web_socket)) in LISTENERS.into_iter().enumerate() {
        let local = Local::start(&file, &folder.path().join(protocol), free_ports(4)?).await?;
        let (address, pid) = (local.listener(0, position), local.pid(0)?);
        let connect = async |_| -> Result<TcpStream> {
            let mut socket = TcpStream::connect(&address).await?;
            socket.set_nodelay(true)?;
            if has_tls {
                let tls = TlsConnector::from(authority.client.clone()).connect("localhost".try_into()?, &mut socket);
                log_in(&mut tls.await?, has_web_socket).await?;
            } else {
                log_in(&mut socket, has_web_socket).await?;
            }
            Ok(socket)
        };
        let goal = match (has_tls, has_web_socket) {
            (true, _) => 20 << 10,
            (false, true) => 8 << 10,
            (false, false) => 5 << 10,
        };
        measure(protocol, pid, goal, connect).await?;
        local.stop().await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_idle_connection_with_a_subscription_holds_little_more() -> Result<()> {
    let folder = folder().await?;
    allow_many_sockets()?;
    let file = folder.path().join("cluster.yaml");
    Authority::new()?.write(&file, 1)?;
    for (kind, clean_start, goal) in [("transient", true, 7 << 10), ("durable", false, 7 << 10)] {
        let local = Local::start(&file, &folder.path().join(kind), free_ports(4)?).await?;
        let connect = async |number| {
            let name = format!("device-{number}");
            let (mut client, _) =
                Client::admitted(&local.listener(0, 0), &Options { clean_start, ..Options::anonymous(&name) }).await?;
            ensure!(!client.subscribe(&name).await?.is_error());
            Ok(client)
        };
        measure(kind, local.pid(0)?, goal, connect).await?;
        local.stop().await?;
    }
    Ok(())
}
