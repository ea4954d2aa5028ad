//! Clients that send faster than `mqtt.rates` allows.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use covey_codec::packet::{Connect, Publish};
use covey_codec::{Packet, QoS, ReasonCode};
use covey_contract::config::Rates;
use tokio::time::{Instant, sleep};

use super::client::{Client, connect, publish, text};
use super::{Bench, PEER, SECOND, V5, limits};
use crate::connection::pace::Pace;
use crate::connection::{Arrival, ClientCount, Limits, serve};
use crate::listener::{Listener, Transport};

fn limited(rates: Rates) -> Bench {
    Bench::with(Limits { rates, ..limits() })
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

#[tokio::test(start_paused = true)]
async fn a_topic_counts_also_where_an_alias_stands_for_it() {
    let bench = limited(Rates { bytes_per_client: NonZeroU32::new(100), ..Rates::default() });
    let mut client = bench.connect(V5).await;
    let aliased = |topic: &str| {
        let mut publish = Publish { topic: text(topic), ..publish(QoS::AtMostOnce, 0) };
        publish.properties.topic_alias = Some(1);
        Packet::Publish(publish)
    };
    client.send_all([aliased(&"t".repeat(600)), aliased(""), aliased("")]).await;
    sleep(SECOND / 10).await;
    assert_eq!(bench.fake.calls().len(), 2, "1,000 bytes may come at once");
}

/// Returns the CONNECT of the user `ann`, or of an anonymous client if the name is empty.
fn of_user(name: &str) -> Connect {
    let is_named = !name.is_empty();
    Connect { username: is_named.then(|| text(name)), password: is_named.then(|| "secret".into()), ..connect(V5) }
}

/// Connects, sends 20 publishes of 6 bytes, and leaves. Returns the seconds until the last one was read.
async fn burst(bench: &Bench, user: &str, address: &str) -> u64 {
    let (near, far) = tokio::io::duplex(4096);
    let arrival = Arrival { address: address.parse().unwrap(), ..bench.arrival() };
    bench.drain.tasks().spawn(serve(far, arrival, Arc::clone(&bench.context)));
    let (mut client, begin) = (Client::new(near, V5), Instant::now());
    client.send(Packet::Connect(Box::new(of_user(user)))).await;
    assert_eq!(client.connack().await.reason, ReasonCode::Success);
    let empty = || Packet::Publish(Publish { payload: "".into(), ..publish(QoS::AtMostOnce, 0) });
    client.send_all((0..20).map(|_| empty()).chain([Packet::PingReq])).await;
    assert_eq!(client.next().await, Some(Packet::PingResp));
    drop(client);
    bench.all_over().await;
    begin.elapsed().as_secs()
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
            assert_eq!(bench.fake.calls().len() - bench.fake.ended().len(), 40);
        }
    }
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
    assert_eq!(bench.context.meters().count(), 1);
    sleep(21 * SECOND).await;
    assert_eq!(bench.context.meters().count(), 0);
}
