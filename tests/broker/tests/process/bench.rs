//! `covey bench`: it measures each scenario, and tells a broker that loses what it acknowledged from one that fails.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::BytesMut;
use covey_codec::packet::{Ack, AckProperties, ConnAck, Publish, SubAck};
use covey_codec::{Decoder, Packet, ProtocolVersion, QoS, ReasonCode, encode};
use covey_tests::Result;
use covey_tests::local::{Local, free_port, run};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::{folder, manifest};

const USER: &str = r#"---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: bench}
spec:
  clusterRef: {name: prod}
  authentication: {password: {generate: true}}
  acl: [{allow: [Publish, Subscribe], topics: ["covey-bench/#"]}]
"#;

#[tokio::test]
async fn every_scenario_completes_without_loss() -> Result<()> {
    let folder = folder().await?;
    let file = manifest(&folder, 1)?;
    let text = std::fs::read_to_string(&file)?;
    std::fs::write(&file, text + USER)?;
    let local = Local::start(&file, &folder.path().join("data"), free_port()?).await?;
    let url = format!("mqtt://bench:{}@{}", local.password("bench")?, local.address(0));
    for scenario in ["p2p", "fan-in", "fan-out", "shared", "durable", "offline-drain", "connect"] {
        let arguments = ["--url", &url, "--clients", "3", "--duration", "2s", "--output", "json"];
        let output = run(&[&["bench", scenario][..], &arguments[..]].concat()).await?;
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{scenario}: {said}");
        let result: Value = serde_json::from_slice(&output.stdout)?;
        let number = |name: &str| result.get(name).and_then(Value::as_u64).context("no such number");
        let faults = (number("lost")?, number("doubled")?, number("refused")?);
        assert!(number("completed")? > 0 && number("p50Micros")? > 0 && faults == (0, 0, 0), "{scenario}: {result}");
        if scenario != "offline-drain" {
            assert!(said.contains("completed in the last second"), "{scenario}: no progress: {said}");
        }
    }
    local.stop().await
}

type Writer = Arc<Mutex<OwnedWriteHalf>>;

/// The fault that a [`Fake`] injects at each hundredth message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Fault {
    /// It acknowledges the message and does not deliver it.
    #[default]
    Loses,
    /// The same, unless the message is retained and has an expiry.
    LosesLive,
    /// It stops reading from the publisher.
    Hangs,
    /// It closes the connection of the subscriber, and sends the message together with the subscriber's next CONNACK.
    Disconnects,
    /// The same, but the connection stays open and silent.
    FallsSilent,
    /// It refuses this message and the next 49.
    Refuses,
    /// None, but it closes a connection that sends nothing for a keep alive of 2 s.
    ShortKeepAlive,
}

/// A broker for one topic with one subscriber.
#[derive(Default)]
struct Fake {
    fault: Fault,
    subscriber: Option<Writer>,
    /// Encoded messages that wait for the subscriber.
    queue: BytesMut,
    messages: u32,
}

impl Fake {
    /// Takes a message, and returns whether to go on reading.
    async fn publish(&mut self, message: Publish, publisher: &Writer) -> Result<bool> {
        self.messages += 1;
        let refuses = self.fault == Fault::Refuses && self.messages % 100 < 50;
        if let Some(packet_id) = message.packet_id {
            let reason = if refuses { ReasonCode::QuotaExceeded } else { ReasonCode::Success };
            send(publisher, &Packet::PubAck(Ack { reason, ..Ack::success(packet_id) })).await?;
        }
        if refuses {
            return Ok(true);
        }
        match self.messages.is_multiple_of(100).then_some(self.fault) {
            Some(Fault::LosesLive) if message.retain && message.properties.message_expiry_interval.is_some() => {}
            Some(Fault::Loses | Fault::LosesLive) => return Ok(true),
            Some(Fault::Hangs) => return Ok(false),
            Some(Fault::Disconnects) => {
                if let Some(subscriber) = self.subscriber.take() {
                    subscriber.lock().await.shutdown().await?;
                }
            }
            Some(Fault::FallsSilent) if self.messages == 100 => self.subscriber = None,
            Some(Fault::FallsSilent | Fault::Refuses | Fault::ShortKeepAlive) | None => {}
        }
        match &self.subscriber {
            Some(subscriber) => send(subscriber, &Packet::Publish(message)).await?,
            None => encode(&Packet::Publish(message), ProtocolVersion::V5, &mut self.queue)?,
        }
        Ok(true)
    }

    /// Returns the keep alive that it demands, in seconds.
    fn keep_alive(&self) -> Option<u16> {
        (self.fault == Fault::ShortKeepAlive).then_some(2)
    }

    async fn connect(&mut self, resumes: bool, client: &Writer) -> Result<()> {
        let mut bytes = BytesMut::new();
        let mut answer = ConnAck::new(resumes, ReasonCode::Success);
        answer.properties.server_keep_alive = self.keep_alive();
        encode(&Packet::ConnAck(Box::new(answer)), ProtocolVersion::V5, &mut bytes)?;
        if resumes {
            bytes.unsplit(self.queue.split());
            self.subscriber = Some(client.clone());
        }
        Ok(client.lock().await.write_all(&bytes).await?)
    }
}

async fn send(to: &Writer, packet: &Packet) -> Result<()> {
    let mut bytes = BytesMut::new();
    encode(packet, ProtocolVersion::V5, &mut bytes)?;
    Ok(to.lock().await.write_all(&bytes).await?)
}

async fn serve(broker: Arc<Mutex<Fake>>, stream: TcpStream) -> Result<()> {
    let (mut reader, writer) = stream.into_split();
    let writer = Arc::new(Mutex::new(writer));
    let (mut decoder, mut bytes) = (Decoder::new(2 << 20), BytesMut::new());
    let keep_alive = broker.lock().await.keep_alive();
    let silence = keep_alive.map_or(Duration::from_hours(1), |seconds| Duration::from_millis(1500) * seconds.into());
    while timeout(silence, reader.read_buf(&mut bytes)).await?? > 0 {
        while let Some(packet) = decoder.decode(&mut bytes)? {
            let mut broker = broker.lock().await;
            match packet {
                Packet::Connect(connect) => broker.connect(!connect.clean_start, &writer).await?,
                Packet::Subscribe(subscribe) => {
                    broker.subscriber = Some(writer.clone());
                    let (packet_id, properties) = (subscribe.packet_id, AckProperties::default());
                    let qos = subscribe.subscriptions.first().context("no filter")?.options.qos;
                    let reason = if qos == QoS::AtMostOnce { ReasonCode::Success } else { ReasonCode::GrantedQos1 };
                    send(&writer, &Packet::SubAck(SubAck { packet_id, properties, reasons: vec![reason] })).await?;
                }
                Packet::Publish(message) => {
                    let goes_on = broker.publish(message, &writer).await?;
                    drop(broker);
                    if !goes_on {
                        return std::future::pending().await;
                    }
                }
                Packet::PingReq if broker.fault != Fault::FallsSilent || broker.subscriber.is_some() => {
                    send(&writer, &Packet::PingResp).await?;
                }
                Packet::Disconnect(_) => {
                    broker.subscriber.take_if(|subscriber| Arc::ptr_eq(subscriber, &writer));
                    return Ok(());
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Counts and standard error of a run.
#[derive(Debug)]
struct Counts {
    accepted: u64,
    completed: u64,
    lost: u64,
    per_second: u64,
    said: String,
}

/// Runs `covey bench` with one pair of clients against a broker with the fault. It must end with this exit code.
async fn against(fault: Fault, arguments: &str, code: i32) -> Result<Counts> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let line = format!("bench {arguments} --url mqtt://{} --clients 1 --output json", listener.local_addr()?);
    tokio::spawn(async move {
        let broker = Arc::new(Mutex::new(Fake { fault, ..Fake::default() }));
        while let Ok((stream, _)) = listener.accept().await {
            let broker = broker.clone();
            tokio::spawn(async move {
                // The fake may still hold the connection of a client that has timed out.
                if serve(broker.clone(), stream).await.is_err_and(|error| error.is::<Elapsed>()) {
                    broker.lock().await.subscriber = None;
                }
            });
        }
    });
    let output = run(&line.split(' ').collect::<Vec<_>>()).await?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{said}");
    let result: Value = serde_json::from_slice(&output.stdout)?;
    let number = |name: &str| result.get(name).and_then(Value::as_u64).context("no such number");
    Ok(Counts {
        accepted: number("accepted")?,
        completed: number("completed")?,
        lost: number("lost")?,
        per_second: number("perSecond")?,
        said,
    })
}

#[tokio::test]
async fn an_acknowledged_message_that_does_not_arrive_is_a_failure() -> Result<()> {
    let run = against(Fault::Loses, "p2p --rate 500 --duration 2s", 1).await?;
    assert!(run.said.contains("LOST") && run.lost > 0, "{run:?}");
    assert!(run.lost == run.accepted / 100 && run.completed == run.accepted - run.lost, "{run:?}");
    Ok(())
}

#[tokio::test]
async fn retained_messages_of_a_run_expire() -> Result<()> {
    let run = against(Fault::LosesLive, "p2p --rate 500 --duration 2s --retain", 0).await?;
    assert!(run.completed > 100 && run.lost == 0, "{run:?}");
    Ok(())
}

#[tokio::test]
async fn a_broker_that_stops_acknowledging_or_reading_is_a_failure() -> Result<()> {
    let (mute, deaf) = tokio::try_join!(
        against(Fault::Hangs, "p2p --duration 2s", 1),
        against(Fault::Hangs, "p2p --duration 5m --qos 0 --size 1000000", 1),
    )?;
    assert!(mute.said.contains("did not acknowledge"), "{mute:?}");
    assert!(deaf.said.contains("did not read"), "{deaf:?}");
    Ok(())
}

#[tokio::test]
async fn a_subscriber_that_is_disconnected_is_a_failure_but_no_loss() -> Result<()> {
    let (durable, transient) = tokio::try_join!(
        against(Fault::Disconnects, "durable --rate 500 --duration 2s", 1),
        against(Fault::Disconnects, "p2p --rate 500 --duration 2s", 1),
    )?;
    assert!(durable.lost == 0 && durable.completed == durable.accepted, "{durable:?}");
    assert!(transient.lost == 0 && transient.said.contains("missing at disconnected subscribers"), "{transient:?}");
    Ok(())
}

/// The broker sends nothing after the queued messages. There are fewer than a hundred, so it injects no fault.
#[tokio::test]
async fn messages_that_arrive_together_with_connack_are_counted() -> Result<()> {
    let run = against(Fault::Loses, "offline-drain --rate 5 --duration 2s", 0).await?;
    assert!(run.completed > 0 && run.completed == run.accepted, "{run:?}");
    Ok(())
}

#[tokio::test]
async fn a_subscriber_resumes_its_session_when_its_broker_falls_silent() -> Result<()> {
    let run = against(Fault::FallsSilent, "durable --rate 200 --duration 2s", 1).await?;
    assert!(run.said.contains("did not answer a PINGREQ"), "{run:?}");
    assert!(run.lost == 0 && run.accepted >= 100 && run.completed == run.accepted, "{run:?}");
    Ok(())
}

/// A publisher has at most 512 messages on their way.
#[tokio::test]
async fn refused_messages_do_not_stop_a_publisher() -> Result<()> {
    let run = against(Fault::Refuses, "p2p --duration 4s", 1).await?;
    assert!(run.accepted > 1000 && run.lost == 0 && run.said.contains("QuotaExceeded"), "{run:?}");
    Ok(())
}

#[tokio::test]
async fn a_rate_is_that_of_the_whole_run() -> Result<()> {
    for scenario in ["p2p", "connect"] {
        let run = against(Fault::Loses, &format!("{scenario} --rate 1 --duration 900ms"), 0).await?;
        assert!(run.completed == 1 && run.per_second <= 1, "{run:?}");
    }
    Ok(())
}

/// A subscriber at QoS 0 sends nothing but pings.
#[tokio::test]
async fn clients_follow_the_keep_alive_of_the_broker_3_2_2_21() -> Result<()> {
    let run = against(Fault::ShortKeepAlive, "p2p --qos 0 --rate 10 --duration 5s", 0).await?;
    assert!(run.completed > 0 && run.completed == run.accepted, "{run:?}");
    Ok(())
}
