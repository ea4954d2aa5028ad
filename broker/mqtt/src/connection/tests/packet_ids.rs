//! Packet identifiers that a client uses twice (2.2.1), and the bounds of unanswered packets.

use covey_codec::packet::{Ack, Publish};
use covey_codec::{Packet, ProtocolVersion, QoS, ReasonCode};
use tokio::time::sleep;

use super::client::{Client, id, publish, subscribe, unsubscribe};
use super::counts::Count;
use super::fake::Call;
use super::{BOTH, Bench, SECOND, V5, limits};
use crate::connection::{Closed, Limits};

/// Returns a client whose requests stay unanswered.
async fn held(bench: &Bench, version: ProtocolVersion) -> Client {
    let client = bench.connect(version).await;
    bench.fake.set(|state| state.hold = true);
    client
}

fn calls(bench: &Bench) -> usize {
    bench.fake.calls().iter().filter(|call| !matches!(call, Call::End(_))).count()
}

#[tokio::test(start_paused = true)]
async fn a_publish_under_an_identifier_in_use_ends_the_connection_2_2_1_3() {
    for version in BOTH {
        for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
            let bench = Bench::new();
            let mut client = held(&bench, version).await;
            client.send_all((0..100).map(|_| Packet::Publish(publish(qos, 1)))).await;
            client.expect_end(ReasonCode::ProtocolError).await;
            assert_eq!(calls(&bench), 1, "the second publish reached the session");
            assert!(bench.counts.has(Count::Closed(Closed::ProtocolError)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_subscribe_and_unsubscribe_is_answered_also_if_its_identifier_is_in_use() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = held(&bench, version).await;
        let message = || Packet::Publish(publish(QoS::AtLeastOnce, 1));
        let [first, second] = ["a", "b"].map(|filter| subscribe(1, &[(filter, QoS::AtMostOnce)]));
        client.send_all([first, message(), second, unsubscribe(1, &["a"])]).await;
        client.ping().await;
        for number in [0, 2, 3] {
            bench.fake.complete(number);
        }
        client.suback().await;
        client.suback().await;
        assert!(matches!(client.recv().await, Packet::UnsubAck(_)));
        // These answers have not freed the identifier of the publish.
        client.send(message()).await;
        client.expect_end(ReasonCode::ProtocolError).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_repetition_of_an_unanswered_publish_is_ignored() {
    for version in BOTH {
        for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
            let bench = Bench::new();
            let mut client = held(&bench, version).await;
            client.send(Packet::Publish(publish(qos, 1))).await;
            client.send_all((0..100).map(|_| Packet::Publish(Publish { dup: true, ..publish(qos, 1) }))).await;
            client.ping().await;
            assert_eq!(calls(&bench), 1);
            bench.fake.complete(0);
            let ack = if qos == QoS::AtLeastOnce { Packet::PubAck } else { Packet::PubRec };
            client.expect_ack(ack, 1, ReasonCode::Success).await;
            client.ping().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn another_message_under_a_received_identifier_is_not_taken_for_a_repetition() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        client.send(Packet::Publish(publish(QoS::ExactlyOnce, 1))).await;
        client.expect_ack(Packet::PubRec, 1, ReasonCode::Success).await;
        client.send(Packet::Publish(publish(QoS::ExactlyOnce, 1))).await;
        client.expect_end(ReasonCode::ProtocolError).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pubrel_does_not_free_an_identifier_before_pubrec_4_3_3_4() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = held(&bench, version).await;
        client.send_all([Packet::Publish(publish(QoS::ExactlyOnce, 1)), Packet::PubRel(Ack::success(id(1)))]).await;
        client.expect_end(ReasonCode::ProtocolError).await;
        assert_eq!(calls(&bench), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_puback_frees_its_identifier() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        for _ in 0..10 {
            client.send(Packet::Publish(publish(QoS::AtLeastOnce, 1))).await;
            client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_pubcomp_for_an_unknown_identifier_does_not_free_a_later_publish_with_it() {
    let bench = Bench::new();
    let mut client = held(&bench, V5).await;
    client.send_all([Packet::PubRel(Ack::success(id(1))), Packet::Publish(publish(QoS::ExactlyOnce, 1))]).await;
    sleep(SECOND).await;
    bench.fake.complete(0);
    assert!(matches!(client.recv().await, Packet::PubComp(_)));
    client.send(Packet::Publish(publish(QoS::AtLeastOnce, 1))).await;
    client.expect_end(ReasonCode::ProtocolError).await;
}

/// Returns a PUBLISH of about this many bytes.
fn large(packet_id: u16, bytes: usize) -> Packet {
    Packet::Publish(Publish { payload: vec![0; bytes].into(), ..publish(QoS::AtLeastOnce, packet_id) })
}

#[tokio::test(start_paused = true)]
async fn a_client_with_too_many_bytes_unanswered_is_not_read_until_they_are_answered() {
    for version in BOTH {
        let bench = Bench::with(Limits { receive_maximum: 100, ..limits() });
        let mut client = held(&bench, version).await;
        client.send_all((1..=10).map(|id| large(id, 2000))).await;
        sleep(SECOND).await;
        assert_eq!(calls(&bench), 5, "the bound is 8192 bytes");
        for number in 0..10 {
            bench.fake.complete(number);
            client.expect_ack(Packet::PubAck, u16::try_from(number + 1).unwrap(), ReasonCode::Success).await;
            sleep(SECOND / 10).await;
        }
        client.ping().await;
    }
}

#[tokio::test(start_paused = true)]
async fn bytes_of_unanswered_subscribes_are_bounded_too() {
    let bench = Bench::with(Limits { max_subscriptions: 100, ..limits() });
    let mut client = held(&bench, V5).await;
    let filters: Vec<String> = (0..30).map(|number| format!("{}{number}", "f".repeat(2000))).collect();
    client.send_all(filters.iter().map(|filter| subscribe(1, &[(filter, QoS::AtMostOnce)]))).await;
    sleep(SECOND).await;
    assert_eq!(calls(&bench), 4, "the bound is 8192 bytes");
    bench.fake.complete(0);
    client.suback().await;
    sleep(SECOND).await;
    assert_eq!(calls(&bench), 5);
}
