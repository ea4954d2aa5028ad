//! Rules that say what happens to the connection. In the fake, the topic "ignored" keeps it and "fatal" ends it.

use covey_codec::packet::{Ack, Publish};
use covey_codec::{Packet, QoS, ReasonCode};

use super::client::{id, publish, subscribe, text};
use super::counts::Count;
use super::fake::Call;
use super::{BOTH, Bench, SECOND, V5};

fn denying(topic: &str) -> Bench {
    let bench = Bench::new();
    bench.rules.deny(topic);
    bench
}

fn to(topic: &str, qos: QoS) -> Packet {
    Packet::Publish(Publish { topic: text(topic), ..publish(qos, u16::from(qos != QoS::AtMostOnce)) })
}

fn has_passed(bench: &Bench) -> bool {
    bench.fake.calls().iter().any(|call| matches!(call, Call::Publish(..) | Call::Subscribe(_)))
}

#[tokio::test(start_paused = true)]
async fn an_ignored_denial_drops_the_message_and_keeps_the_connection() {
    for version in BOTH {
        let bench = denying("ignored");
        let mut client = bench.connect(version).await;
        let code = if version == V5 { ReasonCode::NotAuthorized } else { ReasonCode::Success };
        client.send_all([to("ignored", QoS::AtMostOnce), to("ignored", QoS::AtLeastOnce)]).await;
        client.expect_ack(Packet::PubAck, 1, code).await;
        // The second time shows that the packet identifier is free again.
        for _ in 0..2 {
            client.send(to("ignored", QoS::ExactlyOnce)).await;
            client.expect_ack(Packet::PubRec, 1, code).await;
            if version != V5 {
                client.send(Packet::PubRel(Ack::success(id(1)))).await;
                client.expect_ack(Packet::PubComp, 1, code).await;
            }
        }
        client.send(subscribe(2, &[("ignored", QoS::AtMostOnce)])).await;
        client.suback().await;
        client.ping().await;
        assert!(!has_passed(&bench));
        assert_eq!(bench.counts.all().iter().filter(|count| **count == Count::PublishDenied).count(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_qos_2_publish_that_is_denied_frees_its_packet_id_before_the_pubrec_4_3_3_9() {
    let bench = denying("denied");
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    client.send(Packet::Publish(Publish { topic: text("denied"), dup: true, ..publish(QoS::ExactlyOnce, 7) })).await;
    client.expect_silence(SECOND).await;
    assert_eq!(bench.fake.calls(), [Call::Release(id(7))]);
    bench.fake.complete(0);
    client.expect_ack(Packet::PubRec, 7, ReasonCode::NotAuthorized).await;
}

#[tokio::test(start_paused = true)]
async fn a_rule_can_disconnect_for_every_publish_and_subscription_that_it_denies() {
    for version in BOTH {
        let publishes = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce].map(|qos| to("fatal", qos));
        let filters = ["a", "denied", "fatal"].map(|filter| (filter, QoS::AtMostOnce));
        for packet in publishes.into_iter().chain([subscribe(1, &filters)]) {
            let bench = denying("fatal");
            let mut client = bench.connect(version).await;
            client.send(packet).await;
            client.expect_end(ReasonCode::NotAuthorized).await;
            assert!(!has_passed(&bench));
            assert!(bench.rules.recorded.lock().last().unwrap().ends_with(" fatal"));
        }
    }
}
