//! Many connections of an admitted user, each within its own bounds, against the memory of one broker.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::BytesMut;
use covey_codec::packet::{Connect, Publish, Subscribe, SubscribeProperties, Subscription, SubscriptionOptions};
use covey_codec::{MqttStr, Packet, PacketId, ProtocolVersion, QoS, ReasonCode, encode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::crowd::allow_many_sockets;
use covey_tests::local::{Local, free_port};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::faults::durable;
use super::memory::{memory, resident};
use super::{Folder, folder};

/// A broker whose connections may hold 32 MiB.
const MANIFEST: &str = "
apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {name: prod}
spec:
  replicas: 1
  sessions: {expiryWhenUnset: 30m}
  resources: {requests: {memory: 256Mi}, limits: {memory: 256Mi}}
  mqtt: {maxRetainedBytes: 1Mi}
  acl: {anonymous: true, anonymousRules: [{allow: [Publish, Subscribe], topics: ['#']}]}
";
/// Growth in bytes that the broker is allowed: twice the budget, and as much again for the connections and the allocator.
const GROWTH: u64 = 128 << 20;
const PAYLOAD: usize = 200_000;

async fn send(stream: &mut TcpStream, packet: &Packet) -> Result<()> {
    Ok(stream.write_all(&encoded(packet)?).await?)
}

fn encoded(packet: &Packet) -> Result<BytesMut> {
    let mut bytes = BytesMut::new();
    encode(packet, ProtocolVersion::V5, &mut bytes)?;
    Ok(bytes)
}

/// Reads an answer of less than 128 bytes.
async fn skip_answer(stream: &mut TcpStream) -> Result<()> {
    let [_, remaining] = stream.read_u16().await?.to_be_bytes();
    stream.read_exact(&mut vec![0; remaining.into()]).await?;
    Ok(())
}

/// Connects a client that takes one message at a time.
async fn admitted(address: &str, name: &str) -> Result<TcpStream> {
    let mut connect = Connect::new(ProtocolVersion::V5, MqttStr::new(name)?);
    (connect.clean_start, connect.properties.receive_maximum) = (true, Some(1));
    let mut stream = TcpStream::connect(address).await?;
    send(&mut stream, &Packet::Connect(Box::new(connect))).await?;
    skip_answer(&mut stream).await?;
    Ok(stream)
}

fn publish(topic: &str, qos: QoS, number: u16) -> Result<Packet> {
    let (topic, packet_id) = (MqttStr::new(topic)?, PacketId::new(number));
    Ok(Packet::Publish(Publish { topic, qos, packet_id, payload: vec![0; PAYLOAD].into(), ..Publish::default() }))
}

/// Each client sends itself a megabyte, and acknowledges nothing.
async fn unacknowledged(address: &str, name: &str) -> Result<TcpStream> {
    let mut stream = admitted(address, name).await?;
    let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
    let subscriptions = vec![Subscription { filter: MqttStr::new(name)?, options }];
    let (packet_id, properties) = (PacketId::new(1).context("a packet id")?, SubscribeProperties::default());
    send(&mut stream, &Packet::Subscribe(Subscribe { packet_id, properties, subscriptions })).await?;
    skip_answer(&mut stream).await?;
    for number in 1..=6 {
        send(&mut stream, &publish(name, QoS::AtLeastOnce, number)?).await?;
    }
    Ok(stream)
}

/// Each client sends a large packet, except its last byte.
async fn unfinished(address: &str, name: &str) -> Result<TcpStream> {
    let (mut stream, mut bytes) = (admitted(address, name).await?, encoded(&publish(name, QoS::AtMostOnce, 0)?)?);
    stream.write_all(&bytes.split_to(bytes.len() - 1)).await?;
    Ok(stream)
}

/// Each client sends a large packet and the first byte of the next one.
async fn begun(address: &str, name: &str) -> Result<TcpStream> {
    let (mut stream, mut bytes) = (admitted(address, name).await?, encoded(&publish(name, QoS::AtMostOnce, 0)?)?);
    bytes.extend_from_slice(&[0x30]);
    stream.write_all(&bytes).await?;
    Ok(stream)
}

async fn broker() -> Result<(Folder, Local)> {
    allow_many_sockets()?;
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, MANIFEST)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    Ok((folder, local))
}

/// Starts a broker, lets this many clients attack it, and checks its memory and that another client is served.
async fn survives(clients: usize, attack: impl AsyncFn(&str, &str) -> Result<TcpStream>) -> Result<()> {
    let (_folder, local) = broker().await?;
    let (address, pid) = (local.address(0), local.pid(0)?);
    let (mut other, _) = Client::admitted(&address, &Options::anonymous("other")).await?;
    other.subscribe("other").await?;
    let (before, mut kept) = (resident(pid)?, Vec::new());
    for number in 0..clients {
        // The broker may stop reading, or close the connection.
        kept.extend(
            timeout(Duration::from_millis(100), attack(&address, &format!("a{number}"))).await.into_iter().flatten(),
        );
        ensure!(other.publish("other", "x").await? == ReasonCode::Success);
        ensure!(other.message(Duration::from_secs(10)).await?.is_some(), "another client is not served");
    }
    ensure!(kept.len() > clients / 2, "only {} clients have attacked", kept.len());
    let grown = memory(pid, "VmHWM:")?.saturating_sub(before);
    ensure!(grown < GROWTH, "the broker grew by {} MiB", grown >> 20);
    drop((kept, other));
    local.stop().await
}

#[tokio::test]
async fn many_clients_that_acknowledge_nothing_cannot_fill_the_memory() -> Result<()> {
    survives(300, unacknowledged).await
}

#[tokio::test]
async fn many_clients_that_finish_no_packet_cannot_fill_the_memory() -> Result<()> {
    survives(1200, unfinished).await
}

#[tokio::test]
async fn one_byte_keeps_no_large_buffer() -> Result<()> {
    survives(1200, begun).await
}

/// Their windows together are six times the budget (docs/adr/0060-flow-control.md).
#[tokio::test]
async fn a_fleet_that_returns_to_long_queues_and_reads_late_is_not_closed() -> Result<()> {
    const WINDOW: usize = 128;
    let (_folder, local) = broker().await?;
    let connect = async |number| Client::admitted(&local.address(0), &durable(&format!("device-{number}"))).await;
    let fleet = 1..=400;
    for number in fleet.clone() {
        let (mut device, _) = connect(number).await?;
        device.subscribe("jobs").await?;
        device.leave().await?;
    }
    let (mut publisher, _) = connect(0).await?;
    for number in 0..WINDOW {
        ensure!(publisher.publish("jobs", &format!("{number:04000}")).await? == ReasonCode::Success);
    }
    let mut readers = JoinSet::new();
    for number in fleet {
        let (mut device, _) = connect(number).await?;
        readers.spawn(async move {
            // Longer than a client may be behind above the budget.
            sleep(Duration::from_secs(4)).await;
            for number in 0..WINDOW {
                let job = device.delivery(Duration::from_secs(30)).await?.context("a job is missing")?;
                ensure!(job.payload.ends_with(format!("{number:04}").as_bytes()), "job {number} is out of order");
            }
            Ok(())
        });
    }
    let failures: Vec<_> = readers.join_all().await.into_iter().filter_map(Result::err).collect();
    ensure!(failures.is_empty(), "{} devices failed: {:?}", failures.len(), failures.first());
    drop(publisher);
    local.stop().await
}
