//! SUBSCRIBE and UNSUBSCRIBE (3.8 to 3.11), and subscriptions whose rules change.

use std::sync::atomic::Ordering;

use covey_codec::packet::{
    AckProperties, Connect, Disconnect, RetainHandling, Subscribe, SubscribeProperties, Subscription as Wanted,
    SubscriptionOptions, UnsubAck,
};
use covey_codec::{Packet, QoS, ReasonCode};
use tokio::time::{sleep, timeout};

use super::client::{connect, id, subscribe, text, unsubscribe};
use super::counts::Count;
use super::deliver::delivery;
use super::fake::Call;
use super::{BOTH, Bench, SECOND, V5, V311, limits};
use crate::connection::{Closed, Limits};
use crate::session::Subscription;
use crate::session::{Delivery, Event};

const QOS0: QoS = QoS::AtMostOnce;
const QOS1: QoS = QoS::AtLeastOnce;
const QOS2: QoS = QoS::ExactlyOnce;

fn subscribed(bench: &Bench) -> Vec<String> {
    let filters = |call| match call {
        Call::Subscribe(all) => all.into_iter().map(|one| one.filter.to_string()).collect(),
        _ => Vec::new(),
    };
    bench.fake.calls().into_iter().flat_map(filters).collect()
}

#[tokio::test(start_paused = true)]
async fn every_filter_gets_its_own_answer_in_order_3_8_4_6() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        client.send(subscribe(1, &[("a", QOS1), ("denied", QOS2), ("$share/g/a", QOS1), ("b/#", QOS2)])).await;
        let answer = client.suback().await;
        let denied = if version == V5 { ReasonCode::NotAuthorized } else { ReasonCode::UnspecifiedError };
        assert_eq!(answer.packet_id, id(1));
        let (one, two) = (ReasonCode::GrantedQos1, ReasonCode::GrantedQos2);
        assert_eq!(answer.reasons, [one, denied, one, two]);
        assert_eq!(subscribed(&bench), ["a", "$share/g/a", "b/#"]);
        assert!(bench.counts.has(Count::SubscribeDenied));
    }
}

#[tokio::test(start_paused = true)]
async fn requests_in_one_write_with_a_disconnect_reach_the_session_before_its_end_3_10_4_1() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::NORMAL_DISCONNECTION));
    client.send_all([unsubscribe(1, &["a"]), unsubscribe(2, &["b"]), disconnect]).await;
    tokio::time::sleep(SECOND).await;
    let calls = bench.fake.calls();
    assert!(matches!(calls[..], [Call::Unsubscribe(_), Call::Unsubscribe(_), Call::End(_)]), "{calls:?}");
}

#[tokio::test(start_paused = true)]
async fn a_subscribe_without_an_admitted_filter_does_not_reach_the_session() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    client.send(subscribe(1, &[("denied", QOS0)])).await;
    let answer = client.suback().await;
    assert_eq!(answer.reasons, [ReasonCode::NotAuthorized]);
    assert_eq!(answer.properties.reason_string, Some(text("no rule allows it")));
    assert_eq!(bench.fake.calls(), []);
}

#[tokio::test(start_paused = true)]
async fn a_reason_is_left_out_where_the_client_does_not_want_it_or_has_no_room_3_9_2_1() {
    for is_small in [false, true] {
        let bench = Bench::new();
        let mut request = connect(V5);
        request.properties.request_problem_information = (!is_small).then_some(false);
        request.properties.maximum_packet_size = is_small.then_some(100);
        let mut client = bench.connect_with(request).await;
        let filters = vec![("denied", QOS0); 90];
        client.send(subscribe(1, &filters)).await;
        let answer = client.suback().await;
        assert_eq!((answer.reasons.len(), answer.properties), (90, AckProperties::default()));
    }
}

#[tokio::test(start_paused = true)]
async fn the_options_of_a_subscription_reach_the_session_3_8_3_1() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    let options = SubscriptionOptions {
        qos: QOS1,
        no_local: true,
        retain_as_published: true,
        retain_handling: RetainHandling::DoNotSend,
    };
    let properties = SubscribeProperties { subscription_identifier: Some(42), user_properties: Vec::new() };
    let subscriptions = vec![Wanted { filter: text("a/+"), options }];
    client.send(Packet::Subscribe(Subscribe { packet_id: id(1), properties, subscriptions })).await;
    client.suback().await;
    let expected = Subscription {
        filter: text("a/+"),
        qos: QOS1,
        no_local: true,
        retain_as_published: true,
        retain_handling: 2,
        identifier: Some(42),
    };
    assert_eq!(bench.fake.calls(), [Call::Subscribe(vec![expected])]);
}

#[tokio::test(start_paused = true)]
async fn a_bridge_gets_the_retain_flag_as_published_and_none_of_its_own_messages() {
    for is_bridge in [true, false] {
        let bench = Bench::new();
        let mut client = bench.connect_with(Connect { is_bridge, ..connect(V311) }).await;
        client.send(subscribe(1, &[("a", QOS1), ("$share/g/a", QOS1)])).await;
        client.suback().await;
        let calls = bench.fake.calls();
        let [Call::Subscribe(made)] = &calls[..] else { panic!("{calls:?}") };
        let options: Vec<_> = made.iter().map(|made| (made.no_local, made.retain_as_published)).collect();
        assert_eq!(options, [(is_bridge, is_bridge), (false, is_bridge)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_without_subscription_identifiers_says_so_sends_none_and_accepts_none_3_2_2_3_12() {
    let bench = Bench::with(Limits { subscription_identifiers: false, ..limits() });
    let (mut client, connack) = bench.try_connect(connect(V5)).await;
    assert_eq!(connack.properties.subscription_identifiers_available, Some(false));
    client.send(subscribe(1, &[("t", QOS1)])).await;
    assert_eq!(client.suback().await.reasons, [ReasonCode::GrantedQos1]);

    let queued_before = Delivery { subscription_identifiers: vec![1, 2], ..*delivery(QOS1, Some(1), 0) };
    bench.fake.tell(Event::Deliver(Box::new(queued_before))).await;
    let Packet::Publish(arrived) = client.recv().await else { panic!("no message") };
    assert!(arrived.properties.subscription_identifiers.is_empty(), "{arrived:?}");

    let properties = SubscribeProperties { subscription_identifier: Some(1), user_properties: Vec::new() };
    let Packet::Subscribe(plain) = subscribe(2, &[("t", QOS1)]) else { panic!("no SUBSCRIBE") };
    client.send(Packet::Subscribe(Subscribe { properties, ..plain })).await;
    client.expect_end(ReasonCode::SubscriptionIdentifiersNotSupported).await;
}

#[tokio::test(start_paused = true)]
async fn a_share_is_checked_at_the_qos_that_it_is_granted_also_after_a_change_of_the_rules() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    client.send(subscribe(1, &[("$share/g/up-to-qos-1", QOS2), ("up-to-qos-1", QOS2)])).await;
    assert_eq!(client.suback().await.reasons, [ReasonCode::GrantedQos1, ReasonCode::NotAuthorized]);
    bench.rules.deny("other");
    client.expect_silence(SECOND).await;
    assert!(matches!(&bench.fake.calls()[..], [Call::Subscribe(_)]), "{:?}", bench.fake.calls());
}

#[tokio::test(start_paused = true)]
async fn one_filter_too_many_gets_0x97_and_a_known_one_may_be_repeated() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    client.send(subscribe(1, &[("a", QOS0), ("b", QOS0), ("c", QOS0), ("d", QOS0), ("a", QOS1)])).await;
    let granted = ReasonCode::GRANTED_QOS_0;
    let reasons = [granted, granted, granted, ReasonCode::QuotaExceeded, ReasonCode::GrantedQos1];
    assert_eq!(client.suback().await.reasons, reasons);
    client.send(unsubscribe(2, &["b"])).await;
    client.recv().await;
    client.send(subscribe(3, &[("d", QOS0)])).await;
    assert_eq!(client.suback().await.reasons, [granted]);
}

#[tokio::test(start_paused = true)]
async fn subacks_leave_in_the_order_of_their_requests_and_stop_nothing_else() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all([subscribe(1, &[("a", QOS0)]), unsubscribe(2, &["a"]), subscribe(3, &[("b", QOS0)])]).await;
    client.ping().await;
    bench.fake.complete(2);
    bench.fake.complete(1);
    client.expect_silence(SECOND).await;
    bench.fake.complete(0);
    assert_eq!(client.suback().await.packet_id, id(1));
    assert!(matches!(client.recv().await, Packet::UnsubAck(_)));
    assert_eq!(client.suback().await.packet_id, id(3));
}

#[tokio::test(start_paused = true)]
async fn an_unsubscribe_is_answered_per_filter_3_11_3_1() {
    for version in BOTH {
        let bench = Bench::new();
        let mut client = bench.connect(version).await;
        client.send(unsubscribe(4, &["a", "b"])).await;
        let reasons = if version == V5 { vec![ReasonCode::Success; 2] } else { Vec::new() };
        let expected = UnsubAck { packet_id: id(4), properties: AckProperties::default(), reasons };
        assert_eq!(client.recv().await, Packet::UnsubAck(expected));
        assert_eq!(bench.fake.calls(), [Call::Unsubscribe(vec![text("a"), text("b")])]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_with_too_many_open_requests_is_read_again_when_they_are_answered() {
    let bench = Bench::with(Limits { held_bytes_max: 1 << 20, ..limits() });
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all((1..=300).map(|packet| subscribe(packet, &[("a", QOS0)]))).await;
    client.expect_silence(SECOND).await;
    assert_eq!(subscribed(&bench).len(), 256);
    for packet in 1..=300 {
        bench.fake.complete(packet - 1);
        assert_eq!(usize::from(client.suback().await.packet_id.get()), packet);
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_rule_ends_the_subscriptions_that_it_forbids() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    client.send(subscribe(1, &[("a", QOS1), ("b", QOS1)])).await;
    client.suback().await;
    bench.rules.deny("a");
    client.expect_silence(SECOND).await;
    assert_eq!(bench.fake.calls().last(), Some(&Call::Unsubscribe(vec![text("a")])));
    assert!(bench.counts.has(Count::Revoked));
    client.send(subscribe(2, &[("a", QOS1)])).await;
    assert_eq!(client.suback().await.reasons, [ReasonCode::NotAuthorized]);
    bench.rules.deny("unused");
    client.ping().await;
    assert_eq!(bench.fake.calls().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_subscriptions_of_a_resumed_session_are_held_to_the_rules_of_today() {
    let bench = Bench::new();
    bench.fake.set(|state| {
        state.present = true;
        state.filters = vec![text("a"), text("denied")];
    });
    let mut client = bench.connect_with(Connect { clean_start: false, ..connect(V5) }).await;
    client.ping().await;
    assert_eq!(bench.fake.calls(), [Call::Unsubscribe(vec![text("denied")])]);
    bench.rules.deny("a");
    client.expect_silence(SECOND).await;
    assert_eq!(bench.fake.calls().last(), Some(&Call::Unsubscribe(vec![text("a")])));
}

#[tokio::test(start_paused = true)]
async fn a_deleted_user_is_disconnected_and_refused() {
    for version in [V5, V311] {
        let bench = Bench::new();
        let mut hello = connect(version);
        hello.username = Some(text("ann"));
        hello.password = Some("secret".into());
        let mut client = bench.connect_with(hello.clone()).await;
        let mut other = bench.connect(version).await;
        bench.rules.remove_user("ann");
        assert!(client.expect_end(ReasonCode::NotAuthorized).await < SECOND);
        assert!(bench.counts.has(Count::Closed(Closed::Revoked)));
        let (_, answer) = bench.try_connect(hello).await;
        assert_eq!(answer.reason, ReasonCode::BadUserNameOrPassword);
        other.ping().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_packet_names_a_bounded_number_of_filters_also_if_they_are_all_the_same() {
    let bench = Bench::with(Limits { max_packet_size: 1 << 20, ..limits() });
    let mut client = bench.connect(V5).await;
    client.send(subscribe(1, &vec![("a", QoS::AtMostOnce); 10_001])).await;
    assert_eq!(client.suback().await.reasons[9_999..], [ReasonCode::Success, ReasonCode::QuotaExceeded]);
    client.send(unsubscribe(2, &vec!["a"; 10_001])).await;
    client.expect_end(ReasonCode::QuotaExceeded).await;
}

#[tokio::test(start_paused = true)]
async fn the_filters_of_a_packet_above_its_limit_are_not_checked_against_the_rules() {
    let bench = Bench::with(Limits { max_packet_size: 1 << 20, ..limits() });
    let mut client = bench.connect(V5).await;
    client.send(subscribe(1, &vec![("denied", QoS::AtMostOnce); 10_001])).await;
    assert_eq!(client.suback().await.reasons[9_999..], [ReasonCode::NotAuthorized, ReasonCode::QuotaExceeded]);
}

/// Returns a bench on which a check takes a thousand comparisons.
fn bench_with_many_rules() -> Bench {
    let bench = Bench::with(Limits { max_packet_size: 1 << 20, max_subscriptions: 10_000, ..limits() });
    (1000..2000).for_each(|number| bench.rules.deny(&format!("x{number}")));
    bench
}

#[tokio::test]
async fn a_long_subscribe_is_checked_in_turns_and_a_rule_that_changes_meanwhile_holds() {
    let bench = bench_with_many_rules();
    let mut client = bench.connect(V5).await;
    let mut filters = vec![("x1999", QOS0); 10_000];
    filters[0] = ("a", QOS0);
    client.send_all([subscribe(1, &filters), unsubscribe(2, &["b"])]).await;
    while !bench.counts.has(Count::SubscribeDenied) {
        tokio::task::yield_now().await;
    }
    assert_eq!(bench.fake.calls(), [], "other tasks run before the last filter is checked");
    bench.rules.deny("a");
    assert_eq!(client.suback().await.reasons.len(), 10_000);
    client.recv().await;
    client.ping().await;
    let calls = bench.fake.calls();
    assert!(matches!(&calls[0], Call::Subscribe(all) if all.len() == 1));
    assert!(calls[1..].contains(&Call::Unsubscribe(vec![text("a")])), "{calls:?}");
}

#[tokio::test]
async fn the_subscriptions_of_a_large_session_are_checked_in_turns() {
    let bench = bench_with_many_rules();
    bench.fake.set(|state| {
        state.present = true;
        state.filters = (1999..11_999).map(|number| text(&format!("x{number}"))).collect();
    });
    let _client = bench.connect_with(Connect { clean_start: false, ..connect(V5) }).await;
    let mut turns = 0;
    while bench.fake.calls().is_empty() {
        turns += 1;
        tokio::task::yield_now().await;
    }
    assert!(turns > 3, "{turns} turns");
    assert_eq!(bench.fake.calls(), [Call::Unsubscribe(vec![text("x1999")])]);
}

#[tokio::test]
async fn a_withheld_job_does_not_stay_with_its_member_if_the_rules_change_again_during_the_check() {
    for is_shared in [true, false] {
        let bench = bench_with_many_rules();
        bench.rules.deny("t");
        bench.fake.set(|state| {
            state.present = true;
            state.filters = (1999..32_000).map(|number| text(&format!("x{number}"))).collect();
        });
        let mut client = bench.connect_with(Connect { clean_start: false, ..connect(V5) }).await;
        let job = Delivery { is_shared, ..*delivery(QoS::AtLeastOnce, Some(49_152), 0) };
        bench.fake.tell(Event::Deliver(job.into())).await;
        while bench.fake.calls().is_empty() {
            tokio::task::yield_now().await;
        }
        bench.rules.deny("other");
        if is_shared {
            timeout(60 * SECOND, client.expect_end(ReasonCode::AdministrativeAction)).await.unwrap();
        } else {
            client.ping().await;
        }
    }
}

#[tokio::test]
async fn the_session_gets_the_filters_of_a_long_packet_in_parts_and_the_client_one_answer() {
    let bench = Bench::with(Limits { max_packet_size: 1 << 20, max_subscriptions: 10_000, ..limits() });
    let mut client = bench.connect(V5).await;
    let texts: Vec<String> = (0..1100).map(|number| number.to_string()).collect();
    let filters: Vec<&str> = texts.iter().map(String::as_str).collect();
    let wanted: Vec<_> = filters.iter().copied().zip([QOS0, QOS1, QOS2].into_iter().cycle()).collect();
    client.send(subscribe(1, &wanted)).await;
    let granted = [ReasonCode::Success, ReasonCode::GrantedQos1, ReasonCode::GrantedQos2];
    assert!(client.suback().await.reasons.into_iter().eq(granted.into_iter().cycle().take(1100)));
    client.send(unsubscribe(2, &filters)).await;
    assert!(matches!(client.recv().await, Packet::UnsubAck(ack) if ack.reasons.len() == 1100));
    let length = |call| match call {
        Call::Subscribe(all) => all.len(),
        Call::Unsubscribe(all) => all.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(bench.fake.calls().into_iter().map(length).collect::<Vec<_>>(), [500, 500, 100, 500, 500, 100]);
    assert_eq!(subscribed(&bench), texts);
}

#[tokio::test(start_paused = true)]
async fn a_congested_node_reads_a_few_requests_and_then_one_for_each_answer() {
    for (is_congested, filters, read) in [(false, 1, [8, 8]), (true, 1, [4, 5]), (true, 200, [1, 2])] {
        let bench = Bench::new();
        let mut client = bench.connect(V5).await;
        bench.fake.set(|state| state.hold = true);
        bench.fake.congested.store(is_congested, Ordering::SeqCst);
        client.send_all((1..=8).map(|packet| subscribe(packet, &vec![("a", QOS1); filters]))).await;
        for (position, requests) in read.into_iter().enumerate() {
            client.expect_silence(SECOND).await;
            assert_eq!(subscribed(&bench).len(), requests * filters);
            bench.fake.complete(position);
            client.suback().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_congested_node_holds_up_other_packets_only_behind_a_request_and_for_five_seconds() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    bench.fake.congested.store(true, Ordering::SeqCst);
    client.send_all((1..=4).map(|packet| unsubscribe(packet, &["a"]))).await;
    client.ping().await;
    client.send_all((5..=20).map(|packet| unsubscribe(packet, &["a"])).chain([Packet::PingReq])).await;
    client.expect_silence(SECOND * 49 / 10).await;
    assert_eq!(client.recv().await, Packet::PingResp);
}

#[tokio::test(start_paused = true)]
async fn a_congested_node_handles_the_waiting_requests_of_a_client_that_has_closed() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    bench.fake.set(|state| state.hold = true);
    bench.fake.congested.store(true, Ordering::SeqCst);
    client.send_all((1..=8).map(|packet| subscribe(packet, &[("a", QOS1)]))).await;
    client.expect_silence(SECOND).await;
    drop(client);
    // The write of this SUBACK fails.
    bench.fake.complete(0);
    sleep(SECOND).await;
    assert_eq!(subscribed(&bench).len(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_a_congested_node_leaves_unread_keeps_its_client_alive() {
    // The request and the end of the keep alive come at the same time, and the connection takes either one first.
    for _ in 0..32 {
        let bench = Bench::new();
        let mut client = bench.connect_with(Connect { keep_alive: 2, ..connect(V5) }).await;
        bench.fake.set(|state| state.hold = true);
        bench.fake.congested.store(true, Ordering::SeqCst);
        client.send_all((1..=4).map(|packet| unsubscribe(packet, &["a"]))).await;
        sleep(3 * SECOND).await;
        client.send_all([unsubscribe(5, &["a"]), Packet::PingReq]).await;
        client.expect_silence(SECOND * 19 / 10).await;
        assert_eq!(client.recv().await, Packet::PingResp);
    }
}
