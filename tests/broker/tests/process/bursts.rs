//! Bursts of ordinary clients that are longer than the queues of a connection (docs/adr/0058-bursts.md).

use std::time::Duration;

use anyhow::{Context as _, ensure};
use covey_codec::packet::Publish;
use covey_codec::{MqttStr, Packet, PacketId, QoS, ReasonCode};
use covey_tests::Result;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, binary, free_port};
use futures::future::{try_join, try_join_all};
use tokio::process::Command;

use super::faults::MANIFEST;
use super::{Folder, folder, manifest};

/// Four times what the queue takes. Their bytes fit into the buffers of a socket, so the speed of the reader does not matter.
const MESSAGES: usize = 4000;
const LIMIT: Duration = Duration::from_secs(20);

#[tokio::test]
async fn a_subscriber_whose_socket_has_room_gets_a_whole_burst_of_qos_0() -> Result<()> {
    let (folder, mut command) = (folder().await?, Command::new(binary()?));
    // With more threads, the kernel may suspend that of the subscriber for as long as the burst takes.
    command.env("TOKIO_WORKER_THREADS", "1");
    let local = Local::start_by(command, &manifest(&folder, 1)?, &folder.path().join("data"), free_port()?).await?;
    let connect = async |id: String, user, clean_start| -> Result<Client> {
        let options = Options { clean_start, ..Options::new(&id, user, &local.password(user)?) };
        Ok(Client::admitted(&local.address(0), &options).await?.0)
    };
    let message = Publish { topic: MqttStr::new("jobs/a")?, payload: vec![0; 280].into(), ..Publish::default() };
    let message = Packet::Publish(message);
    for (is_transient, count) in [(true, 1), (true, 40), (false, 1)] {
        let mut subscriber = connect("deploy.one".into(), "worker", is_transient).await?;
        subscriber.subscribe_at("jobs/#", QoS::AtMostOnce).await?;
        let mut publishers = try_join_all((0..count).map(|n| connect(format!("p{n}"), "dispatcher", true))).await?;
        // The first bursts arrive in parts, until the receive window of the broker has grown.
        for _ in 0..8 {
            let bursts = publishers.iter_mut().map(|one| one.send_all(vec![&message; MESSAGES / count]));
            let read = async {
                for number in 0..MESSAGES {
                    let next = subscriber.delivery(Duration::from_secs(10)).await?;
                    ensure!(next.is_some(), "{number} messages of {count} publishers came; transient: {is_transient}");
                }
                Ok(())
            };
            try_join(try_join_all(bursts), read).await?;
        }
    }
    local.stop().await
}

/// Starts three brokers that admit anonymous clients.
async fn cluster() -> Result<(Folder, Local)> {
    let folder = folder().await?;
    let file = folder.path().join("cluster.yaml");
    std::fs::write(&file, MANIFEST)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    Ok((folder, local))
}

async fn client(local: &Local, broker: usize, id: &str) -> Result<Client> {
    Ok(Client::admitted(&local.address(broker), &Options::anonymous(id)).await?.0)
}

/// Returns a PUBLISH with its number in the topic and `size` bytes of payload.
fn numbered(number: u16, size: usize) -> Result<Publish> {
    Ok(Publish { topic: MqttStr::new(&format!("jobs/{number}"))?, payload: vec![0; size].into(), ..Publish::default() })
}

/// Publishes the messages with these numbers at QoS 1, and waits for their PUBACKs.
async fn publish_together(publisher: &mut Client, numbers: &[u16], size: usize) -> Result<()> {
    for number in numbers {
        let publish = Publish { qos: QoS::AtLeastOnce, packet_id: PacketId::new(*number), ..numbered(*number, size)? };
        publisher.send(&Packet::Publish(publish)).await?;
    }
    for number in numbers {
        let answer = publisher.packet(LIMIT).await?;
        ensure!(matches!(&answer, Packet::PubAck(ack) if ack.reason == ReasonCode::Success), "{number}: {answer:?}");
    }
    Ok(())
}

async fn receive(subscriber: &mut Client, number: u16) -> Result<()> {
    let (topic, _) = subscriber.message(LIMIT).await?.context("a message is missing")?;
    ensure!(topic == format!("jobs/{number}"), "{topic} came in place of message {number}");
    Ok(())
}

#[tokio::test]
async fn a_transient_session_that_keeps_acknowledging_gets_a_whole_burst() -> Result<()> {
    let (_folder, local) = cluster().await?;
    let (mut publisher, mut subscriber) =
        (client(&local, 0, "publisher").await?, client(&local, 1, "subscriber").await?);
    subscriber.subscribe("jobs/#").await?;
    // The subscriber takes one message for each step of the publisher.
    for (count, step, size) in [(5000, 50, 100), (40, 10, 250_000)] {
        let (numbers, mut expected) = ((1..=count).collect::<Vec<_>>(), 1..=count);
        for (numbers, next) in numbers.chunks(step).zip(&mut expected) {
            publish_together(&mut publisher, numbers, size).await?;
            receive(&mut subscriber, next).await?;
        }
        for next in expected {
            receive(&mut subscriber, next).await?;
        }
    }
    drop((publisher, subscriber));
    local.stop().await
}

#[tokio::test]
async fn a_burst_of_retained_messages_at_qos_0_is_stored() -> Result<()> {
    const COUNT: u16 = 1000;
    let (_folder, local) = cluster().await?;
    let mut publisher = client(&local, 0, "publisher").await?;
    let retained = |number| Ok(Packet::Publish(Publish { retain: true, ..numbered(number, 4000)? }));
    publisher.send_all(&(0..COUNT).map(retained).collect::<Result<Vec<_>>>()?).await?;
    publisher.retain("last", "x").await?;
    publisher.subscribe_at("jobs/#", QoS::AtMostOnce).await?;
    for count in 0..COUNT {
        ensure!(publisher.delivery(LIMIT).await?.is_some(), "only {count} messages are stored");
    }
    drop(publisher);
    local.stop().await
}
