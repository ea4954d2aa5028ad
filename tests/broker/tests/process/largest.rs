//! Packets of 16 MiB, the most that `mqtt.maxPacketSize` allows. They are larger than most windows, batches and queues of a broker.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::{QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_port};

use super::by_hand::kill_and_keep_down;
use super::faults::durable;
use super::{Folder, folder};

const MANIFEST: &str = "
apiVersion: covey.io/v1alpha1
kind: MqttCluster
metadata: {name: prod}
spec:
  replicas: 3
  mqtt: {maxPacketSize: 16Mi}
  acl: {anonymous: true, anonymousRules: [{allow: [Publish, Subscribe], topics: ['#']}]}
";
const LIMIT: Duration = Duration::from_mins(1);
const TOPIC: &str = "t";
/// Bytes of a PUBLISH to [`TOPIC`] at QoS 1 besides its payload: fixed header, topic, packet id and length of the properties.
const HEAD_BYTES: usize = 5 + 3 + 2 + 1;

/// Returns the payload of a packet of exactly 16 MiB.
fn payload(letter: &str) -> String {
    letter.repeat((16 << 20) - HEAD_BYTES)
}

async fn start(folder: &Folder, port: u16) -> Result<Local> {
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, MANIFEST)?;
    Local::start(&file, &folder.path().join("data"), port).await
}

async fn subscriber(address: &str, options: &Options, filter: &str, qos: QoS) -> Result<Client> {
    let (mut client, _) = Client::admitted(address, options).await?;
    ensure!(!client.subscribe_at(filter, qos).await?.is_error(), "{filter} was refused");
    Ok(client)
}

/// Fails unless the next message is the [`payload`] of this letter.
async fn receive(client: &mut Client, letter: &str) -> Result<()> {
    let (_, got) = client.message(LIMIT).await?.with_context(|| format!("message {letter} is missing"))?;
    ensure!(got == payload(letter), "{} bytes that begin with {:?} came for {letter}", got.len(), got.get(..1));
    Ok(())
}

#[tokio::test]
async fn the_largest_packet_reaches_every_kind_of_subscriber_on_another_broker() -> Result<()> {
    let folder = folder().await?;
    let local = start(&folder, free_port()?).await?;
    let (mut publisher, _) = Client::admitted(&local.address(0), &Options::anonymous("publisher")).await?;
    for (options, filter, qos) in [
        (Options::anonymous("transient"), TOPIC, QoS::AtLeastOnce),
        (Options::anonymous("transient at QoS 0"), TOPIC, QoS::AtMostOnce),
        (Options::anonymous("transient member"), "$share/a/t", QoS::AtLeastOnce),
        (durable("durable at QoS 0"), TOPIC, QoS::AtMostOnce),
        (durable("durable"), TOPIC, QoS::AtLeastOnce),
        (durable("durable member"), "$share/b/t", QoS::AtLeastOnce),
    ] {
        let mut client = subscriber(&local.address(1), &options, filter, qos).await?;
        assert_eq!(publisher.publish(TOPIC, &payload("a")).await?, ReasonCode::Success, "{}", options.client_id);
        receive(&mut client, "a").await.context(options.client_id)?;
        client.leave().await?;
    }
    local.stop().await
}

#[tokio::test]
async fn the_largest_packets_survive_a_crash_and_reach_a_broker_that_has_missed_them() -> Result<()> {
    let (folder, port) = (folder().await?, free_port()?);
    let local = start(&folder, port).await?;
    subscriber(&local.address(0), &durable("worker"), TOPIC, QoS::AtLeastOnce).await?.leave().await?;
    let no_restart = kill_and_keep_down(&local, &[2]).await?;
    let (mut publisher, _) = Client::admitted(&local.address(0), &Options::anonymous("publisher")).await?;
    for letter in ["a", "b", "c"] {
        assert_eq!(publisher.retain(TOPIC, &payload(letter)).await?, ReasonCode::Success, "{letter}");
    }
    drop(no_restart);
    local.crash().await?;

    let local = start(&folder, port).await?;
    // No group commits without the broker that was down.
    let no_restart = kill_and_keep_down(&local, &[0]).await?;
    let (mut worker, _) = Client::anywhere(&[local.address(2)], &durable("worker"), LIMIT).await?;
    for letter in ["a", "b", "c"] {
        receive(&mut worker, letter).await?;
    }
    let mut late = subscriber(&local.address(2), &Options::anonymous("late"), TOPIC, QoS::AtLeastOnce).await?;
    receive(&mut late, "c").await.context("the retained message")?;
    drop(no_restart);
    local.crash().await
}
