//! Packets other than PUBLISH under `mqtt.rates` (docs/adr/0078-rates-of-other-packets.md).

use std::num::NonZeroU32;
use std::time::Duration;

use covey_codec::packet::Ack;
use covey_codec::{Packet, QoS, ReasonCode};
use covey_contract::config::Rates;
use tokio::time::{Instant, sleep};

use super::client::{Client, id, publish, subscribe, unsubscribe};
use super::deliver::delivery;
use super::fake::Call;
use super::pace::{burst, crowd, kilobyte, limited, of_user};
use super::{Bench, SECOND, V5, limits};
use crate::connection::Limits;
use crate::session::Event;

/// Returns shared rates of messages, each set to two a second.
fn rates_of_messages() -> [Rates; 2] {
    let (two, none) = (NonZeroU32::new(2), Rates::default());
    [Rates { publishes_per_address: two, ..none }, Rates { publishes_per_listener: two, ..none }]
}

/// Sends so many packets and a PINGREQ behind them. Returns the seconds until its answer.
async fn seconds_for(client: &mut Client, count: u16, packet: fn(u16) -> Packet) -> u64 {
    let began = Instant::now();
    client.send_all((1..=count).map(packet).chain([Packet::PingReq])).await;
    let mut pongs = if packet(1) == Packet::PingReq { count + 1 } else { 1 };
    while pongs > 0 {
        pongs -= u16::from(client.next().await.unwrap() == Packet::PingResp);
    }
    began.elapsed().as_secs()
}

const COMMITTING: [fn(u16) -> Packet; 4] = [
    |number| subscribe(number, &[("t", QoS::AtMostOnce)]),
    |number| unsubscribe(number, &["t"]),
    |number| Packet::PubRec(Ack::success(id(number))),
    |number| Packet::PubRel(Ack::success(id(number))),
];
const CHEAP: [fn(u16) -> Packet; 3] = [
    |number| Packet::PubAck(Ack::success(id(number))),
    |number| Packet::PubComp(Ack::success(id(number))),
    |_| Packet::PingReq,
];

#[tokio::test(start_paused = true)]
async fn packets_beyond_the_allowance_count_as_publishes() {
    for rates in rates_of_messages() {
        for packet in COMMITTING {
            // 8 are allowed and 20 are the burst of the rate. Each second allows one more, and the rate two.
            let seconds = seconds_for(&mut limited(rates).connect(V5).await, 200, packet).await;
            assert!((56..=58).contains(&seconds), "{seconds} s for {:?} with {rates:?}", packet(1));
        }
        for packet in CHEAP {
            // 256 are allowed, and two more each second.
            let seconds = seconds_for(&mut limited(rates).connect(V5).await, 400, packet).await;
            assert!((30..=32).contains(&seconds), "{seconds} s for {:?} with {rates:?}", packet(1));
        }
    }
}

/// With fewer free ones, a device with a low rate would wait behind its SUBSCRIBEs until it gives up, connects again and repeats them.
#[tokio::test(start_paused = true)]
async fn the_rate_of_a_client_counts_all_packets_beyond_the_larger_allowance() {
    let rates = Rates { publishes_per_client: NonZeroU32::new(2), ..Rates::default() };
    for packet in COMMITTING.into_iter().chain(CHEAP) {
        let mut client = limited(rates).connect(V5).await;
        assert_eq!(seconds_for(&mut client, 250, packet).await, 0, "{:?}", packet(1));
        let seconds = seconds_for(&mut client, 150, packet).await;
        assert!((30..=32).contains(&seconds), "{seconds} s for {:?}", packet(1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_pubrec_is_free_only_once() {
    let bench = limited(rates_of_messages()[0]);
    let mut client = bench.connect(V5).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::ExactlyOnce, Some(1), 1))).await;
    client.recv().await;
    assert!(seconds_for(&mut client, 200, |_| Packet::PubRec(Ack::success(id(1)))).await >= 56);
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_and_its_pings_never_wait_for_a_rate_that_others_have_used_up() {
    let bench = limited(Rates { bytes_per_listener: NonZeroU32::new(100), ..Rates::default() });
    let _publishers = crowd(&bench, &[kilobyte()]).await;
    let (mut client, began) = (bench.connect(V5).await, Instant::now());
    for number in 1..=7 {
        client.send(subscribe(number, &[("t", QoS::ExactlyOnce)])).await;
        client.suback().await;
    }
    // For messages of an earlier connection.
    assert_eq!(seconds_for(&mut client, 200, |number| Packet::PubAck(Ack::success(id(number)))).await, 0);
    for second in 1..=100 {
        for (qos, packet) in [(QoS::AtLeastOnce, 1), (QoS::ExactlyOnce, 2)] {
            bench.fake.tell(Event::Deliver(delivery(qos, Some(packet), 1))).await;
            client.recv().await;
        }
        client.send_all([Packet::PubAck(Ack::success(id(1))), Packet::PubRec(Ack::success(id(2)))]).await;
        client.expect_ack(Packet::PubRel, 2, ReasonCode::Success).await;
        client.send(Packet::PubComp(Ack::success(id(2)))).await;
        client.ping().await;
        sleep(SECOND).await;
        assert_eq!(began.elapsed(), second * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn a_publish_at_qos_2_counts_once() {
    let bench = limited(Rates { publishes_per_listener: NonZeroU32::new(20), ..Rates::default() });
    let (mut client, began) = (bench.connect(V5).await, Instant::now());
    for _ in 0..200 {
        client.send(Packet::Publish(publish(QoS::ExactlyOnce, 1))).await;
        client.expect_ack(Packet::PubRec, 1, ReasonCode::Success).await;
        client.send(Packet::PubRel(Ack::success(id(1)))).await;
        client.expect_ack(Packet::PubComp, 1, ReasonCode::Success).await;
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

fn with_large_packets(rates: Rates) -> Bench {
    Bench::with(Limits { rates, max_connections: 100, max_packet_size: 64 << 10, ..limits() })
}

/// Lets a new client of the user `ann` send a SUBSCRIBE that counts as 640 publishes, and close its connection.
async fn subscribe_and_leave(bench: &Bench) {
    let (mut client, filter) = (bench.connect_with(of_user("ann")).await, "f".repeat(20_460));
    tokio::spawn(async move { client.send(subscribe(1, &[(&filter, QoS::AtMostOnce)])).await });
}

#[tokio::test(start_paused = true)]
async fn a_long_subscribe_counts_as_many_publishes_before_it_is_read() {
    let bench = with_large_packets(Rates { publishes_per_user: NonZeroU32::new(10), ..Rates::default() });
    let is_read = || bench.fake.calls().iter().any(|call| matches!(call, Call::Subscribe(_)));
    subscribe_and_leave(&bench).await;
    // 100 are the burst, and the last 32 may overdraw the rate.
    sleep(50 * SECOND).await;
    assert!(!is_read());
    sleep(2 * SECOND).await;
    assert!(is_read());
}

#[tokio::test(start_paused = true)]
async fn a_long_subscribe_of_a_user_leaves_the_rate_of_the_listener_to_others() {
    let (publishes_per_user, publishes_per_listener) = (NonZeroU32::new(1), NonZeroU32::new(10));
    let bench = with_large_packets(Rates { publishes_per_user, publishes_per_listener, ..Rates::default() });
    subscribe_and_leave(&bench).await;
    sleep(SECOND).await;
    assert_eq!(burst(&bench, "", "192.0.2.2").await, 0);
}
