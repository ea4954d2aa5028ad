//! Attacks with subscriptions. Each function is one round of an [`Attack`](super::attacks::Attack).
//!
//! No filter matches a topic of the probes: a user who may subscribe to the messages of others can always delay them.

use std::iter::once;
use std::time::Duration;

use anyhow::Context as _;
use bytes::BytesMut;
use covey_codec::ProtocolVersion::V5;
use covey_codec::packet::{Ack, Connect, Publish, PublishProperties, Unsubscribe, UnsubscribeProperties};
use covey_codec::{Decoder, Packet, PacketId, QoS, encode};
use covey_tests::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::target::{Target, encoded, exchange, new_client, read_packets, subscribe, text};

/// Retained messages that [`retain`] keeps in the broker.
const RETAINED: u32 = 2000;
/// Seconds after which they expire, and so do the sessions that attackers leave behind.
const EXPIRY: u32 = 20;
/// Time without a packet after which an attacker assumes that it has got all retained messages.
const SILENCE: Duration = Duration::from_millis(50);

pub(super) async fn many_filters(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.admitted(V5, attacker).await?;
    for number in 1..=20 {
        let filters = (0..500).map(|filter| format!("hostile/{attacker}/{number}/{filter}/+/x"));
        exchange(&mut stream, &subscribe(number, filters, QoS::AtLeastOnce)?, 500).await?;
    }
    Ok(())
}

pub(super) async fn long_filters(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.session(V5, attacker, false).await?;
    // A session has room for 16.
    for number in 1..=20 {
        let filter = format!("hostile/{attacker}/{number}/{}", "x".repeat(65_000));
        exchange(&mut stream, &subscribe(number, once(filter), QoS::AtLeastOnce)?, 6).await?;
    }
    Ok(())
}

pub(super) async fn long_unsubscribes(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.admitted(V5, attacker).await?;
    let (packet_id, properties) = (PacketId::new(1).context("packet id 0")?, UnsubscribeProperties::default());
    let filters = vec![text("x")?; 10_000];
    let packet = encoded(&Packet::Unsubscribe(Unsubscribe { packet_id, properties, filters }), V5)?;
    loop {
        // Fixed header, packet id, properties and the reason codes.
        exchange(&mut stream, &packet, 3 + 2 + 1 + 10_000).await?;
    }
}

pub(super) async fn leave_session(target: &Target, attacker: usize) -> Result<()> {
    let mut connect = new_client(V5, attacker)?;
    connect.properties.session_expiry_interval = Some(EXPIRY);
    let (mut stream, _) = target.connect(connect, attacker).await?;
    exchange(&mut stream, &subscribe(1, once("offline/#".to_owned()), QoS::AtLeastOnce)?, 6).await
}

/// Resumes the attacker's session. A new session subscribes first, with short filters because rates count their bytes.
pub(super) async fn resume(target: &Target, attacker: usize) -> Result<()> {
    let mut connect = Connect { clean_start: false, ..Connect::new(V5, text(&format!("resumed-{attacker}"))?) };
    connect.properties.session_expiry_interval = Some(EXPIRY);
    let (mut stream, is_present) = target.connect(connect, attacker).await?;
    if is_present {
        target.count_answer();
    } else {
        let filters = (0..10_000).map(|filter| format!("{filter:x}"));
        exchange(&mut stream, &subscribe(1, filters, QoS::AtLeastOnce)?, 10_000).await?;
    }
    Ok(())
}

/// Publishes the retained messages for [`search`] and [`replay`], and waits until they must be renewed.
pub(super) async fn retain(target: &Target) -> Result<()> {
    let mut stream = target.admitted(V5, 0).await?;
    for number in 0..RETAINED {
        let publish = Publish {
            qos: QoS::AtLeastOnce,
            retain: true,
            topic: text(&format!("{number}/kept"))?,
            packet_id: PacketId::new(u16::try_from(number % 50 + 1)?),
            properties: PublishProperties { message_expiry_interval: Some(EXPIRY), ..PublishProperties::default() },
            payload: vec![b'x'; 100].into(),
            ..Publish::default()
        };
        stream.write_all(&encoded(&Packet::Publish(publish), V5)?).await?;
        if number % 50 == 49 {
            read_packets(&mut stream, 50).await?;
        }
    }
    sleep(Duration::from_secs(u64::from(EXPIRY) / 4)).await;
    Ok(())
}

pub(super) async fn search(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.session(V5, attacker, attacker.is_multiple_of(2)).await?;
    for number in 1..=50 {
        exchange(&mut stream, &subscribe(number, once("+/nothing".to_owned()), QoS::AtMostOnce)?, 6).await?;
        target.count_answer();
    }
    Ok(())
}

/// Subscribes to all retained messages, acknowledges them, and subscribes again when no more arrive.
pub(super) async fn replay(target: &Target, attacker: usize) -> Result<()> {
    let mut stream = target.session(V5, attacker, attacker.is_multiple_of(2)).await?;
    let (mut decoder, mut input) = (Decoder::client(V5, 1 << 20), BytesMut::with_capacity(64 << 10));
    for number in 1..=50 {
        stream.write_all(&subscribe(number, once("+/kept".to_owned()), QoS::AtLeastOnce)?).await?;
        while let Ok(read) = timeout(SILENCE, stream.read_buf(&mut input)).await {
            anyhow::ensure!(read? > 0, "closed");
            let mut acknowledgements = BytesMut::new();
            while let Some(packet) = decoder.decode(&mut input)? {
                if let Packet::Publish(Publish { packet_id: Some(id), retain, .. }) = packet {
                    if retain {
                        target.count_answer();
                    }
                    encode(&Packet::PubAck(Ack::success(id)), V5, &mut acknowledgements)?;
                }
            }
            stream.write_all(&acknowledgements).await?;
        }
    }
    Ok(())
}
