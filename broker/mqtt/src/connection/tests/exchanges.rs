//! Where an exchange at QoS 1 or 2 ends, so that its packet identifier begins another message (4.3, 4.4).

use covey_codec::packet::{Ack, Publish, PublishProperties};
use covey_codec::{Packet, QoS, ReasonCode};
use tokio::time::sleep;

use super::client::{id, publish};
use super::deliver::delivery;
use super::fake::Call;
use super::{BOTH, Bench, SECOND, V5};
use crate::session::{Event, Published};

/// Returns how many messages the session was given.
fn taken(bench: &Bench) -> usize {
    bench.fake.calls().iter().filter(|call| matches!(call, Call::Publish(..))).count()
}

#[tokio::test(start_paused = true)]
async fn after_puback_an_identifier_is_that_of_another_message_whatever_its_dup_flag_4_3_2_5() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        for dup in [false, true, false] {
            client.send(Packet::Publish(Publish { dup, ..publish(QoS::AtLeastOnce, 1) })).await;
            client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
        }
        assert_eq!(taken(&bench), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pubrec_with_an_error_ends_the_exchange_of_a_publish_4_3_3_9() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.published = Published::QuotaExceeded);
    client.send(Packet::Publish(publish(QoS::ExactlyOnce, 1))).await;
    client.expect_ack(Packet::PubRec, 1, ReasonCode::QuotaExceeded).await;
    bench.fake.set(|state| state.published = Published::Accepted);
    client.send(Packet::Publish(Publish { dup: true, ..publish(QoS::ExactlyOnce, 1) })).await;
    client.expect_ack(Packet::PubRec, 1, ReasonCode::Success).await;
    assert_eq!(taken(&bench), 2);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_has_expired_is_still_acknowledged_to_the_end_4_3_3_13() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    let properties = PublishProperties { message_expiry_interval: Some(1), ..PublishProperties::default() };
    client.send(Packet::Publish(Publish { properties, ..publish(QoS::ExactlyOnce, 1) })).await;
    client.expect_ack(Packet::PubRec, 1, ReasonCode::Success).await;
    sleep(10 * SECOND).await;
    client.send(Packet::PubRel(Ack::success(id(1)))).await;
    client.expect_ack(Packet::PubComp, 1, ReasonCode::Success).await;
}

#[tokio::test(start_paused = true)]
async fn a_puback_with_an_error_ends_a_delivery_4_4_0_2() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(3), 0))).await;
    client.recv().await;
    client.send(Packet::PubAck(Ack::new(id(3), ReasonCode::UnspecifiedError))).await;
    client.ping().await;
    assert_eq!(bench.fake.calls(), [Call::Acknowledge(id(3))]);
}

#[tokio::test(start_paused = true)]
async fn an_acknowledgement_ends_no_delivery_that_was_not_sent() {
    let bench = Bench::new();
    let mut client = bench.connect_with_receive_maximum(1).await;
    for packet in [1, 2] {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(packet), 0))).await;
    }
    client.recv().await;
    // The connection keeps the second delivery, and has not got the third.
    for packet in [id(2), id(3)] {
        let refusal = Packet::PubRec(Ack::new(packet, ReasonCode::UnspecifiedError));
        client.send_all([Packet::PubAck(Ack::success(packet)), Packet::PubComp(Ack::success(packet)), refusal]).await;
    }
    client.ping().await;
    assert_eq!(bench.fake.calls(), []);
}
