//! Clients that send faster than `mqtt.rates` allows.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_codec::packet::{Connect, Publish};
use covey_codec::{Packet, QoS, ReasonCode};
use covey_contract::access::Quotas;
use covey_contract::config::Rates;
use tokio::time::{Instant, sleep};

use super::client::{Client, connect, publish, text};
use super::fake::Call;
use super::{Bench, PEER, SECOND, V5, limits};
use crate::connection::pace::{Pace, Request};
use crate::connection::{Arrival, ClientCount, Limits, serve};
use crate::listener::{Listener, Transport};

pub(super) fn limited(rates: Rates) -> Bench {
    Bench::with(Limits { rates, max_connections: 100, ..limits() })
}

#[tokio::test(start_paused = true)]
async fn a_client_that_publishes_too_fast_is_slowed_down_and_loses_neither_messages_nor_its_connection() {
    let bench = limited(Rates { publishes_per_client: NonZeroU32::new(2), ..Rates::default() });
    let mut client = bench.connect_with(Connect { keep_alive: 2, ..connect(V5) }).await;
    let begin = Instant::now();
    client.send_all((0..30).map(|_| Packet::Publish(publish(QoS::AtMostOnce, 0)))).await;
    client.send(Packet::PingReq).await;
    sleep(SECOND / 10).await;
    assert_eq!(bench.fake.calls().len(), 20, "what comes in ten seconds may come at once");
    sleep(2 * SECOND).await;
    assert_eq!(bench.fake.calls().len(), 24);
    // The ping has waited for longer than one and a half keep alives.
    assert_eq!(client.next().await, Some(Packet::PingResp));
    assert!(begin.elapsed() >= 5 * SECOND && begin.elapsed() < 6 * SECOND, "{:?}", begin.elapsed());
    assert_eq!(bench.fake.calls().len(), 30);
    assert_eq!(client.expect_end(ReasonCode::KeepAliveTimeout).await, 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_large_packet_is_taken_and_paid_for_afterwards() {
    let bench = limited(Rates { bytes_per_client: NonZeroU32::new(100), ..Rates::default() });
    let mut client = bench.connect(V5).await;
    let begin = Instant::now();
    let large = Publish { payload: Bytes::from(vec![0; 3000]), ..publish(QoS::AtMostOnce, 0) };
    client.send_all([Packet::Publish(large), Packet::PingReq]).await;
    sleep(SECOND / 10).await;
    assert_eq!(bench.fake.calls().len(), 1);
    assert_eq!(client.next().await, Some(Packet::PingResp));
    assert!(begin.elapsed() >= 20 * SECOND && begin.elapsed() < 21 * SECOND, "{:?}", begin.elapsed());
}

fn aliased(topic: &str) -> Packet {
    let mut publish = Publish { topic: text(topic), ..publish(QoS::AtMostOnce, 0) };
    publish.properties.topic_alias = Some(1);
    Packet::Publish(publish)
}

#[tokio::test(start_paused = true)]
async fn a_topic_counts_also_where_an_alias_stands_for_it() {
    let bench = limited(Rates { bytes_per_client: NonZeroU32::new(100), ..Rates::default() });
    let mut client = bench.connect(V5).await;
    client.send_all([aliased(&"t".repeat(600)), aliased(""), aliased("")]).await;
    sleep(SECOND / 10).await;
    assert_eq!(bench.fake.calls().len(), 2, "1,000 bytes may come at once");
}

/// Returns the CONNECT of the user `ann`, or of an anonymous client if the name is empty.
pub(super) fn of_user(name: &str) -> Connect {
    let is_named = !name.is_empty();
    Connect { username: is_named.then(|| text(name)), password: is_named.then(|| "secret".into()), ..connect(V5) }
}

/// Connects, sends 20 publishes of 6 bytes, and leaves. Returns the seconds until the last one was read, rounded.
pub(super) async fn burst(bench: &Bench, user: &str, address: &str) -> u64 {
    let (near, far) = tokio::io::duplex(4096);
    let arrival = Arrival { address: address.parse().unwrap(), ..bench.arrival() };
    bench.drain.tasks().spawn(serve(far, arrival, Arc::clone(&bench.context)));
    let (mut client, begin) = (Client::new(near, V5), Instant::now());
    client.send(Packet::Connect(Box::new(of_user(user)))).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
    let empty = || Packet::Publish(Publish { payload: "".into(), ..publish(QoS::AtMostOnce, 0) });
    client.send_all((0..20).map(|_| empty()).chain([Packet::PingReq])).await;
    assert_eq!(client.next().await, Some(Packet::PingResp));
    (begin.elapsed() + SECOND / 2).as_secs()
}

#[tokio::test(start_paused = true)]
async fn clients_share_the_rates_of_their_user_address_and_listener_and_no_others() {
    let (publishes, bytes, none) = (NonZeroU32::new(2), NonZeroU32::new(12), Rates::default());
    // Seconds of a second burst: of the same user, from the same address, of neither.
    for (rates, seconds) in [
        (none, [0, 0, 0]),
        (Rates { publishes_per_user: publishes, ..none }, [10, 0, 0]),
        (Rates { bytes_per_user: bytes, ..none }, [10, 0, 0]),
        (Rates { publishes_per_address: publishes, ..none }, [0, 10, 0]),
        (Rates { bytes_per_address: bytes, ..none }, [0, 10, 0]),
        (Rates { publishes_per_listener: publishes, ..none }, [10, 10, 10]),
        (Rates { bytes_per_listener: bytes, ..none }, [10, 10, 10]),
    ] {
        let seconds = [("ann", "192.0.2.2"), ("", "192.0.2.1"), ("", "192.0.2.2")].into_iter().zip(seconds);
        for ((user, address), seconds) in seconds {
            let bench = limited(rates);
            assert_eq!(burst(&bench, "ann", "192.0.2.1").await, 0, "{rates:?}");
            assert_eq!(burst(&bench, user, address).await, seconds, "{user:?} at {address} with {rates:?}");
            bench.all_over().await;
            assert_eq!(bench.fake.calls().len() - bench.fake.ended().len(), 40);
        }
    }
}

/// Returns a publish of a little more than 1,000 bytes.
pub(super) fn kilobyte() -> Packet {
    Packet::Publish(Publish { payload: Bytes::from(vec![0; 1000]), ..publish(QoS::AtMostOnce, 0) })
}

/// Connects 50 clients of the user `ann`, and then lets each send these packets.
pub(super) async fn crowd(bench: &Bench, packets: &[Packet]) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..50 {
        clients.push(bench.connect_with(of_user("ann")).await);
    }
    for client in &mut clients {
        client.send_all(packets.iter().cloned()).await;
    }
    clients
}

#[tokio::test(start_paused = true)]
async fn many_connections_cannot_overdraw_a_rate_or_a_quota_that_they_share() {
    let (bytes, none) = (NonZeroU32::new(100), Rates::default());
    for (rates, bytes_per_second) in [
        (Rates { bytes_per_user: bytes, ..none }, None),
        (Rates { bytes_per_address: bytes, ..none }, None),
        (Rates { bytes_per_listener: bytes, ..none }, None),
        (none, bytes),
    ] {
        let bench = limited(rates);
        bench.rules.limit(Quotas { bytes_per_second, ..Quotas::default() });
        let _clients = crowd(&bench, &[kilobyte(), kilobyte()]).await;
        sleep(SECOND / 20).await;
        assert_eq!(bench.fake.calls().len(), 1, "{rates:?}");
        sleep(95 * SECOND).await;
        assert_eq!(bench.fake.calls().len(), 11, "{rates:?}");
        sleep(1000 * SECOND).await;
        assert_eq!(bench.fake.calls().iter().filter(|call| matches!(call, Call::Publish(..))).count(), 100);
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_above_its_rate_leaves_that_of_the_listener_to_others() {
    let (bytes_per_user, bytes_per_listener) = (NonZeroU32::new(100), NonZeroU32::new(1000));
    let bench = limited(Rates { bytes_per_user, bytes_per_listener, ..Rates::default() });
    let _clients = crowd(&bench, &[kilobyte()]).await;
    sleep(SECOND).await;
    assert_eq!(burst(&bench, "", "192.0.2.2").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_publish_is_read_while_a_shared_rate_is_used_up() {
    let bench = limited(Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() });
    let _clients = crowd(&bench, &[kilobyte()]).await;
    sleep(SECOND).await;
    let (mut subscriber, begin) = (bench.connect(V5).await, Instant::now());
    subscriber.ping().await;
    assert_eq!(begin.elapsed(), Duration::ZERO);
    drop(subscriber);
    sleep(SECOND).await;
    assert_eq!(bench.fake.ended().len(), 1, "its end is noticed");
}

#[tokio::test(start_paused = true)]
async fn the_header_of_a_publish_alone_takes_nothing_from_a_shared_rate() {
    let bench = limited(Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() });
    for _ in 0..50 {
        // A PUBLISH of 1,003 bytes.
        bench.connect(V5).await.send_bytes(&[0x30, 0xe8, 0x07]).await;
    }
    assert_eq!(burst(&bench, "", "192.0.2.2").await, 0);
}

/// On a busy node each turn takes a moment, and a queue that all publishes had to join would never end.
#[tokio::test(start_paused = true)]
async fn publishes_pass_a_queue_that_is_slower_than_its_rate() {
    let bench = limited(Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() });
    let [mut first, mut slow, mut early, mut late] =
        [(); 4].map(|()| Pace::new(&bench.context, "", PEER, None).unwrap());
    assert!(first.admits(Request::Publish(1000)) && !slow.admits(Request::Publish(1)));
    slow.resume();
    sleep(SECOND / 20).await;
    assert!(!early.admits(Request::Publish(1)), "the bucket holds little");
    sleep(SECOND).await;
    assert!(late.admits(Request::Publish(2000)));
    slow.resume();
    assert!(slow.is_paused(), "the bucket is empty again");
}

/// The connections of a crowd run once in a round of all of them.
#[tokio::test(start_paused = true)]
async fn a_publish_that_has_joined_such_a_queue_leaves_it_too() {
    let bench = limited(Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() });
    let [mut first, mut slow, mut behind] = [(); 3].map(|()| Pace::new(&bench.context, "", PEER, None).unwrap());
    assert!(first.admits(Request::Publish(1000)) && !slow.admits(Request::Publish(1)));
    slow.resume();
    assert!(!behind.admits(Request::Publish(1)));
    tokio::time::timeout(2 * SECOND, Pace::admission(Some(&mut behind))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_publish_that_stops_waiting_leaves_its_turn_to_the_next_one() {
    let bench = limited(Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() });
    let mut paces: Vec<_> = (0..50).map(|_| Pace::new(&bench.context, "ann", PEER, None).unwrap()).collect();
    for (number, pace) in paces.iter_mut().enumerate() {
        assert_eq!(pace.admits(Request::Publish(2000)), number == 0);
        pace.resume();
    }
    let (mut last, begin) = (paces.pop().unwrap(), Instant::now());
    drop(paces);
    Pace::admission(Some(&mut last)).await;
    assert_eq!(begin.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_a_quota_does_not_admit_all_publishes_that_wait() {
    let bench = limited(Rates::default());
    let limit = |bytes| bench.rules.limit(Quotas { bytes_per_second: NonZeroU32::new(bytes), ..Quotas::default() });
    limit(100);
    let _clients = crowd(&bench, &[kilobyte()]).await;
    sleep(SECOND / 20).await;
    limit(50);
    sleep(SECOND).await;
    assert_eq!(bench.fake.calls().len(), 2, "one for each bucket");
}

#[tokio::test(start_paused = true)]
async fn a_large_publish_gets_its_room_only_when_its_pause_has_ended() {
    let rates = Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() };
    let bench = Bench::with(Limits { rates, max_connections: 100, max_packet_size: 64 << 10, ..limits() });
    let _clients = crowd(&bench, &[kilobyte()]).await;
    let mut client = bench.connect(V5).await;
    sleep(SECOND).await;
    let used = || bench.fake.backlog.node().used();
    let before = used();
    // After an incomplete header the broker reads 16 KiB at once. The PUBLISH has 60 KiB.
    client.send_bytes(&[0x30]).await;
    sleep(SECOND).await;
    client.send_bytes(&[&[0x80, 0xe0, 0x03][..], &vec![0; 17 << 10]].concat()).await;
    sleep(SECOND).await;
    assert!(used() - before < 40 << 10, "{}", used() - before);
}

#[tokio::test(start_paused = true)]
async fn a_topic_counts_towards_a_shared_rate_also_where_an_alias_stands_for_it() {
    let bench = limited(Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() });
    let mut client = bench.connect(V5).await;
    client.send_all([aliased(&"t".repeat(600))].into_iter().chain((0..9).map(|_| aliased("")))).await;
    sleep(SECOND / 10).await;
    assert_eq!(bench.fake.calls().len(), 3, "the topic is counted with the next publish");
}

#[tokio::test(start_paused = true)]
async fn only_its_own_logins_use_up_the_connection_rate_of_a_user() {
    let bench = limited(Rates { connections_per_user: NonZeroU32::new(1), ..Rates::default() });
    let answer = async |connect| {
        let reason = bench.try_connect(connect).await.1.reason;
        bench.all_over().await;
        reason
    };
    for _ in 0..10 {
        assert_eq!(answer(Connect { password: None, ..of_user("ann") }).await, ReasonCode::BadUserNameOrPassword);
        assert_eq!([answer(of_user("ann")).await, answer(of_user("")).await], [ReasonCode::Success; 2]);
    }
    assert_eq!(answer(of_user("ann")).await, ReasonCode::ConnectionRateExceeded);
    assert_eq!(answer(of_user("")).await, ReasonCode::Success, "anonymous clients are not one user");
    sleep(SECOND).await;
    assert_eq!(answer(of_user("ann")).await, ReasonCode::Success);
}

#[tokio::test(start_paused = true)]
async fn a_resumed_session_counts_as_a_connection_for_each_hundred_filters_up_to_a_full_bucket() {
    let one = NonZeroU32::new(1);
    for (filters, seconds) in [(99, 0), (800, 0), (1300, 2), (10_000, 2)] {
        let bench = limited(Rates { connections_per_user: one, connections_per_address: one, ..Rates::default() });
        bench.fake.set(|state| state.filters = (0..filters).map(|number| text(&format!("f/{number}"))).collect());
        assert_eq!(bench.try_connect(of_user("ann")).await.1.reason, ReasonCode::Success);
        let (meters, mut waited) = (bench.context.meters(), 0);
        while !meters.admits_user("ann") {
            waited += 1;
            sleep(SECOND).await;
        }
        assert_eq!(waited, seconds, "{filters} filters");
        // No listener has counted the socket of the client.
        let sockets = (0..20).filter(|_| meters.admit_socket(PEER).is_ok()).count();
        assert_eq!(sockets, if filters < 100 { 10 } else { 2 }, "{filters} filters");
    }
}

#[tokio::test]
async fn a_connection_keeps_no_state_unless_its_publishes_are_limited() {
    let one = NonZeroU32::new(1);
    let of_connections = Rates { connections_per_user: one, connections_per_listener: one, ..Rates::default() };
    for rates in [Rates::default(), of_connections] {
        assert!(Pace::new(&limited(rates).context, "ann", PEER, None).is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_listener_frees_the_buckets_of_addresses_that_have_left() {
    let bench = limited(Rates { publishes_per_address: NonZeroU32::new(2), ..Rates::default() });
    let listener =
        Listener::bind((PEER, 0).into(), Transport::default(), bench.context.clone(), ClientCount::default());
    tokio::spawn(listener.unwrap().run());
    burst(&bench, "", "192.0.2.1").await;
    bench.all_over().await;
    assert_eq!(bench.context.meters().count(), 1);
    sleep(21 * SECOND).await;
    assert_eq!(bench.context.meters().count(), 0);
}
