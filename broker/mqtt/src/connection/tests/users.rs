//! Quotas, flapping, wills that the rules no longer allow, and the record of denials.

use std::num::NonZeroU32;

use covey_codec::packet::{Connect, Publish, Will, WillProperties};
use covey_codec::{Packet, QoS, ReasonCode};
use covey_contract::access::Quotas;
use covey_contract::config::Flapping;
use tokio::time::{Instant, sleep};

use super::client::{connect, publish, subscribe, text};
use super::counts::Count;
use super::deliver::to_topic;
use super::fake::Call;
use super::{Bench, PEER, SECOND, V5, limits};
use crate::connection::{ClientCount, Closed, Limits, Rejected};
use crate::listener::{Listener, Transport};
use crate::session::Close;

fn ann(client_id: &str) -> Connect {
    Connect { client_id: text(client_id), username: Some(text("ann")), password: Some("secret".into()), ..connect(V5) }
}

/// Adds a will of QoS 1 for the topic "gone".
fn with_will(connect: Connect) -> Connect {
    let (qos, properties) = (QoS::AtLeastOnce, WillProperties::default());
    Connect { will: Some(Will { topic: text("gone"), payload: "x".into(), qos, retain: false, properties }), ..connect }
}

/// Connects and leaves again. Time is paused, so a sleep ends only when all tasks wait.
async fn visit(bench: &Bench, connect: Connect) -> ReasonCode {
    let reason = bench.try_connect(connect).await.1.reason;
    sleep(SECOND / 100).await;
    reason
}

#[tokio::test(start_paused = true)]
async fn a_quota_counts_clients_that_were_there_before_and_admits_their_takeover() {
    let bench = Bench::new();
    let mut first = bench.connect_with(ann("a")).await;
    bench.rules.limit(Quotas { connections: NonZeroU32::new(1), ..Quotas::default() });
    first.expect_silence(SECOND).await;
    assert_eq!(visit(&bench, ann("b")).await, ReasonCode::QuotaExceeded);
    assert_eq!(visit(&bench, ann("a")).await, ReasonCode::Success);
    assert_eq!(visit(&bench, ann("b")).await, ReasonCode::QuotaExceeded);
    let counted = [Rejected::Quota, Rejected::ConnectionLimit].map(|reason| bench.counts.has(Count::Rejected(reason)));
    assert_eq!(counted, [true, false], "it is no limit of the broker");
    assert_eq!(visit(&bench, connect(V5)).await, ReasonCode::Success, "another user");
    drop(first);
    bench.all_over().await;
    assert_eq!(visit(&bench, ann("b")).await, ReasonCode::Success);
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_user_share_its_rates_and_gain_nothing_by_connecting_again() {
    // A packet has 6 bytes.
    for quotas in [
        Quotas { publishes_per_second: NonZeroU32::new(2), ..Quotas::default() },
        Quotas { bytes_per_second: NonZeroU32::new(12), ..Quotas::default() },
    ] {
        let (bench, begin) = (Bench::new(), Instant::now());
        bench.rules.limit(quotas);
        for client_id in ["a", "b", "a"] {
            let mut client = bench.connect_with(ann(client_id)).await;
            let empty = || Publish { payload: "".into(), ..publish(QoS::AtMostOnce, 0) };
            client.send_all((0..10).map(|_| Packet::Publish(empty()))).await;
            client.send(Packet::PingReq).await;
            assert_eq!(client.next().await, Some(Packet::PingResp));
            drop(client);
            bench.all_over().await;
        }
        let published = bench.fake.calls().len() - bench.fake.ended().len();
        assert_eq!((published, (begin.elapsed() + SECOND / 2).as_secs()), (30, 5), "20 may come at once");
    }
}

#[tokio::test(start_paused = true)]
async fn a_flapping_client_is_banned_for_a_time_and_only_by_its_own_connections() {
    let bench =
        Bench::with(Limits { flapping: Some(Flapping { connects_per_minute: 2, ban: 300 * SECOND }), ..limits() });
    bench.fake.set(|state| state.refuse = Some(ReasonCode::ServerUnavailable));
    for _ in 0..3 {
        assert_eq!(visit(&bench, Connect { password: None, ..ann("c") }).await, ReasonCode::BadUserNameOrPassword);
        assert_eq!(visit(&bench, ann("c")).await, ReasonCode::ServerUnavailable);
    }
    bench.fake.set(|state| state.refuse = None);
    for _ in 0..4 {
        assert_eq!(visit(&bench, connect(V5)).await, ReasonCode::Success, "anonymous clients are not counted");
    }
    for pause in [0, 0, 60, 0] {
        sleep(pause * SECOND).await;
        assert_eq!(visit(&bench, ann("c")).await, ReasonCode::Success);
    }
    for pause in [299, 1] {
        assert_eq!(visit(&bench, ann("c")).await, ReasonCode::Banned);
        assert_eq!(visit(&bench, ann("d")).await, ReasonCode::Success);
        assert_eq!(visit(&bench, connect(V5)).await, ReasonCode::Success, "the same client id of another user");
        sleep(pause * SECOND).await;
    }
    assert_eq!(visit(&bench, ann("c")).await, ReasonCode::Success);
}

#[tokio::test(start_paused = true)]
async fn a_listener_without_rates_frees_the_records_of_clients_that_have_left() {
    let bench = Bench::with(Limits { flapping: Some(Flapping { connects_per_minute: 2, ban: SECOND }), ..limits() });
    bench.rules.limit(Quotas { connections: NonZeroU32::new(1), ..Quotas::default() });
    let context = &bench.context;
    let listener = Listener::bind((PEER, 0).into(), Transport::default(), context.clone(), ClientCount::default());
    tokio::spawn(listener.unwrap().run());
    let client = bench.connect_with(Connect { keep_alive: 0, ..ann("a") }).await;
    sleep(21 * SECOND).await;
    assert_eq!(visit(&bench, ann("b")).await, ReasonCode::QuotaExceeded, "an account that is in use stays");
    drop((client, context.places.take(Some(PEER))));
    let capacities =
        || [context.accounts.capacity(), context.flapping.as_ref().unwrap().capacity(), context.places.capacity()];
    assert!(!capacities().contains(&0), "{:?}", capacities());
    sleep(60 * SECOND).await;
    assert_eq!(capacities(), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_will_is_judged_again_when_its_connection_ends() {
    for (denied, removed, is_dropped) in [("other", "bob", false), ("gone", "bob", true), ("other", "ann", true)] {
        let (bench, qos) = (Bench::new(), QoS::AtLeastOnce);
        let client = bench.connect_with(with_will(ann("c"))).await;
        bench.rules.deny(denied);
        bench.rules.remove_user(removed);
        drop(client);
        bench.all_over().await;
        assert_eq!([bench.fake.ended()[0].drop_will, bench.counts.has(Count::NotAllowed(qos))], [is_dropped; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_was_taken_over_does_not_report_its_will_as_dropped() {
    let bench = Bench::new();
    let mut client = bench.connect_with(with_will(ann("c"))).await;
    bench.rules.deny("gone");
    bench.fake.close(Close::TakenOver);
    client.expect_end(ReasonCode::SessionTakenOver).await;
    bench.all_over().await;
    assert!(!bench.counts.has(Count::NotAllowed(QoS::AtLeastOnce)) && bench.rules.recorded.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_last_rules_judge_the_will_of_a_user_whom_another_source_no_longer_has() {
    for (denied, is_dropped) in [("other", false), ("gone", true)] {
        let bench = Bench::new();
        let mut client = bench.connect_with(with_will(Connect { username: Some(text("of-sql")), ..ann("c") })).await;
        bench.rules.deny(denied);
        client.expect_silence(SECOND).await;
        bench.rules.remove_user("of-sql");
        client.expect_end(ReasonCode::NotAuthorized).await;
        bench.all_over().await;
        assert_eq!((bench.fake.request().access_revision, bench.fake.ended()[0].drop_will), (None, is_dropped));
    }
}

/// Only a later revision may discard the will, so one that came during the login must have accepted it.
#[tokio::test(start_paused = true)]
async fn a_will_is_judged_by_the_revision_at_the_end_of_its_login_and_names_it() {
    for (denied, expected) in [("other", ReasonCode::Success), ("gone", ReasonCode::NotAuthorized)] {
        let bench = Bench::new();
        let change = async {
            sleep(SECOND / 20).await;
            bench.rules.deny(denied);
        };
        let ((_client, answer), ()) = tokio::join!(bench.try_connect(with_will(ann("unhurried"))), change);
        assert_eq!(answer.reason, expected);
        let revisions: Vec<_> = bench.fake.set(|state| state.requests.iter().map(|one| one.access_revision).collect());
        assert_eq!(revisions, Vec::from_iter((denied == "other").then_some(Some(2))));
    }
}

fn published(bench: &Bench) -> usize {
    bench.fake.calls().iter().filter(|call| matches!(call, Call::Publish(..))).count()
}

#[tokio::test(start_paused = true)]
async fn what_a_client_has_sent_behind_its_connect_is_judged_by_the_rules_at_the_end_of_the_handshake() {
    let bench = Bench::new();
    bench.fake.set(|state| state.connect_time = 2 * SECOND);
    let mut client = bench.socket(V5);
    client.send_all([Packet::Connect(Box::new(ann("c"))), Packet::Publish(publish(QoS::AtMostOnce, 0))]).await;
    sleep(SECOND).await;
    bench.rules.remove_user("ann");
    bench.all_over().await;
    assert_eq!((published(&bench), bench.counts.has(Count::Closed(Closed::Revoked))), (0, true));
}

#[tokio::test]
async fn a_client_with_many_buffered_packets_loses_its_rights_at_its_next_turn() {
    let bench = Bench::new();
    let mut client = bench.connect_with(ann("c")).await;
    let slow = Publish { topic: text("slow"), ..publish(QoS::AtMostOnce, 0) };
    client.send_all((0..60).map(|_| Packet::Publish(slow.clone()))).await;
    while published(&bench) == 0 {
        tokio::task::yield_now().await;
    }
    let before = published(&bench);
    bench.rules.remove_user("ann");
    client.expect_end(ReasonCode::NotAuthorized).await;
    assert_eq!(published(&bench), before);
}

/// The connection wakes for both at once, and looks at them in a random order.
#[tokio::test(start_paused = true)]
async fn a_message_that_comes_right_after_the_end_of_a_user_is_not_delivered() {
    for _ in 0..32 {
        let bench = Bench::new();
        let mut client = bench.connect_with(ann("c")).await;
        client.expect_silence(SECOND).await;
        bench.rules.remove_user("ann");
        bench.fake.tell(to_topic("t", 1)).await;
        client.expect_end(ReasonCode::NotAuthorized).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_records_its_first_denials_and_a_subscription_that_is_removed() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    for id in 1..20 {
        client.send(subscribe(id, &[("denied", QoS::AtMostOnce), ("a", QoS::AtMostOnce)])).await;
        client.suback().await;
    }
    bench.rules.deny("a");
    client.expect_silence(SECOND).await;
    assert_eq!(*bench.rules.recorded.lock(), [vec!["subscribe denied"; 8], vec!["subscribe a"]].concat());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_gives_up_during_a_slow_login_opens_no_session_unless_it_has_sent_more() {
    for (more, is_opened) in [(None, false), (Some(Packet::Publish(publish(QoS::AtMostOnce, 0))), true)] {
        let bench = Bench::new();
        let mut client = bench.socket(V5);
        client.send(Packet::Connect(Box::new(ann("slow")))).await;
        sleep(SECOND).await;
        client.send_all(more).await;
        drop(client);
        bench.all_over().await;
        let counted = [Count::Opened, Count::Rejected(Rejected::Lost)].map(|count| bench.counts.has(count));
        assert_eq!(counted, [is_opened, !is_opened]);
    }
    let mut patient = Bench::new().socket(V5);
    patient.send(Packet::Connect(Box::new(ann("slow")))).await;
    sleep(2 * SECOND).await;
    assert_eq!(patient.connack().await.reason, ReasonCode::Success);
}
