//! Connections on a node whose budget of memory is exceeded.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use covey_codec::packet::{Ack, Publish, PublishProperties};
use covey_codec::{Packet, QoS, ReasonCode, encode};
use tokio::time::{Instant, sleep, timeout};

use super::client::{Client, connect, id, publish, subscribe, text, unsubscribe};
use super::counts::Count;
use super::deliver::delivery;
use super::fake::{Call, FakeSession, Node, Rules};
use super::{Bench, SECOND, V5, V311, limits};
use crate::budget::{Backlog, Charge};
use crate::connection::{Closed, Connection, Limits};
use crate::session::Event;

const LARGE: usize = 100_000;

pub(super) fn bench() -> Bench {
    Bench::with(Limits { max_packet_size: 256 << 10, held_bytes_max: 1 << 20, receive_maximum: 64, ..limits() })
}

/// 768 bytes are a size class of jemalloc (docs/performance.md#where-coveys-time-goes). A session of the node has three pointers.
#[test]
fn a_connection_keeps_its_size_class() {
    let size = size_of::<Connection<Node, Rules>>() - size_of::<FakeSession>() + 3 * size_of::<usize>();
    assert!(size <= 768, "{size}");
}

/// Charges the budget of the node this many times, and a byte more. The client's user has borrowed its part of the overdraft.
pub(super) fn others(bench: &Bench, times: usize) -> (Charge, Backlog) {
    crowd(bench, "user", times)
}

/// Does the same for clients of this user.
pub(super) fn crowd(bench: &Bench, user: &str, times: usize) -> (Charge, Backlog) {
    let backlog = Backlog::new(bench.fake.overdraft.clone(), user);
    assert!(backlog.renew_loan((1 << 20) / 12));
    (backlog.node().charge((times << 20) + 1), backlog)
}

fn used(bench: &Bench) -> usize {
    bench.fake.backlog.node().used()
}

pub(super) fn message(id: u16, size: usize) -> Packet {
    Packet::Publish(Publish { payload: vec![7; size].into(), ..publish(QoS::AtLeastOnce, id) })
}

pub(super) fn encoded(packet: &Packet) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode(packet, V5, &mut bytes).unwrap();
    bytes
}

/// Returns a connected client whose stream buffers little.
pub(super) async fn narrow(bench: &Bench) -> Client {
    let mut client = Client::new(bench.stream(1024), V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    client
}

/// Returns such a client to which a large message is on its way.
async fn behind(bench: &Bench) -> Client {
    let client = narrow(bench).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, LARGE))).await;
    client
}

#[tokio::test(start_paused = true)]
async fn each_unanswered_publish_is_charged_for_its_copy_of_the_client_id() {
    let (bench, mut request) = (bench(), connect(V5));
    request.client_id = text(&"c".repeat(1000));
    let mut client = bench.connect_with(request).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all((1..=60).map(|id| message(id, 1))).await;
    client.expect_silence(SECOND).await;
    assert!(used(&bench) > 60_000, "{}", used(&bench));
}

#[tokio::test(start_paused = true)]
async fn a_publisher_is_paused_above_the_budget_and_goes_on_below_it() {
    let bench = bench();
    let (mut client, others) = (bench.connect(V5).await, others(&bench, 1));
    bench.fake.set(|state| state.hold = true);
    client.send_all((1..=20).map(|id| message(id, 5000))).await;
    client.expect_silence(60 * SECOND).await;
    assert_eq!(bench.fake.calls().len(), 4, "the fourth one is beyond the allowance");
    drop(others);
    sleep(SECOND).await;
    assert_eq!(bench.fake.calls().len(), 20);
    assert!(used(&bench) > LARGE, "unanswered publishes are charged");
    for id in 1..=20 {
        bench.fake.complete(usize::from(id) - 1);
        client.expect_ack(Packet::PubAck, id, ReasonCode::Success).await;
    }
    assert_eq!(used(&bench), 0);
}

#[tokio::test(start_paused = true)]
async fn a_large_packet_waits_for_room_while_small_ones_pass() {
    let bench = bench();
    let (mut client, others) = (bench.connect(V5).await, others(&bench, 1));
    client.send_all([message(1, 5000), message(2, LARGE)]).await;
    client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
    client.expect_silence(9 * SECOND).await;
    assert!(used(&bench) < (1 << 20) + LARGE / 2, "{} bytes are charged", used(&bench));
    drop(others);
    client.expect_ack(Packet::PubAck, 2, ReasonCode::Success).await;
    assert!(matches!(&bench.fake.calls()[1], Call::Publish(message, _) if message.payload == vec![7; LARGE]));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_finish_a_large_packet_is_closed_only_above_the_budget() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    client.send_bytes(&encoded(&message(1, LARGE))[..LARGE / 2]).await;
    client.expect_silence(60 * SECOND).await;
    assert!(used(&bench) > LARGE);
    let _others = others(&bench, 1);
    let waited = client.expect_end(ReasonCode::QuotaExceeded).await;
    assert!((SECOND..=2 * SECOND).contains(&waited), "its time counts from the excess: {waited:?}");
    assert!(bench.counts.has(Count::Closed(Closed::MemoryLimit)));
    assert_eq!(used(&bench), (1 << 20) + 1, "its packet is freed before the socket is closed");
}

#[tokio::test(start_paused = true)]
async fn the_beginning_of_a_small_packet_is_charged_with_its_bytes_alone() {
    let bench = bench();
    let (mut client, packet) = (bench.connect(V5).await, encoded(&message(1, 16_000)));
    for (from, to) in [(0, 1), (1, 2), (2, 9000), (9000, 16_000)] {
        client.send_bytes(&packet[from..to]).await;
        sleep(SECOND).await;
        assert!((to..to + 16).contains(&used(&bench)), "{} for {to}", used(&bench));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_finish_a_small_packet_is_closed_after_ten_seconds_above_the_budget() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    client.send_bytes(&encoded(&message(1, 16_000))[..2000]).await;
    client.expect_silence(60 * SECOND).await;
    let _others = others(&bench, 1);
    let waited = client.expect_end(ReasonCode::QuotaExceeded).await;
    assert!((10 * SECOND..=11 * SECOND).contains(&waited), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_always_inside_a_packet_but_finishes_each_stays_above_twice_the_budget() {
    let bench = bench();
    let (mut client, _others, packet) = (bench.connect(V5).await, others(&bench, 2), encoded(&message(1, 5000)));
    client.send_bytes(&packet[..2000]).await;
    for _ in 0..10 {
        sleep(5 * SECOND).await;
        client.send_bytes(&[&packet[2000..], &packet[..2000]].concat()).await;
        client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_keeps_uploading_finishes_its_packet_above_the_budget() {
    let bench = bench();
    let (mut client, mut packet) = (bench.connect(V5).await, encoded(&message(1, 2 * LARGE)));
    client.send_bytes(&packet.split_to(LARGE / 2)).await;
    sleep(SECOND).await;
    let _others = others(&bench, 1);
    for part in packet.chunks(2000) {
        sleep(SECOND / 10).await;
        client.send_bytes(part).await;
    }
    client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
}

#[tokio::test(start_paused = true)]
async fn packets_that_wait_for_room_do_not_keep_the_budget_exceeded_for_ever() {
    let bench = Bench::with(Limits { max_packet_size: 256 << 10, max_connections: 100, ..limits() });
    let (others, mut clients) = (others(&bench, 1), Vec::new());
    for _ in 0..80 {
        let mut client = bench.connect(V5).await;
        client.send_bytes(&encoded(&message(1, LARGE))[..LARGE / 2]).await;
        clients.push(client);
    }
    sleep(SECOND).await;
    drop(others);
    assert!(bench.fake.backlog.node().is_exceeded());
    sleep(15 * SECOND).await;
    assert!(!bench.fake.backlog.node().is_exceeded());
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_acknowledgements_are_not_read_is_not_closed_for_its_queue() {
    let bench = bench();
    let (mut client, _others) = (bench.connect(V5).await, others(&bench, 1));
    bench.fake.set(|state| state.hold = true);
    bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(1), 10))).await;
    client.recv().await;
    client.send_all((1..=5).map(|id| message(id, 5000))).await;
    let _queued = bench.fake.backlog.admit(LARGE).unwrap();
    client.expect_silence(60 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_behind_is_closed_soon_above_the_budget_and_at_once_above_twice_as_much() {
    for (times, after) in [(1, SECOND * 3 / 2), (2, Duration::ZERO)] {
        let bench = bench();
        let (_others, began) = (others(&bench, times), Instant::now());
        let _client = behind(&bench).await;
        bench.all_over().await;
        assert_eq!(began.elapsed(), after);
        assert!(bench.counts.has(Count::Closed(Closed::MemoryLimit)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_its_backlog_has_nine_seconds_above_the_budget() {
    // The client reads 512 bytes after each pause.
    for (pause, lasts) in [(10, SECOND * 9), (100, SECOND * 3 / 2)] {
        let bench = bench();
        let (_others, began) = (others(&bench, 1), Instant::now());
        let mut client = behind(&bench).await;
        let _queued = bench.fake.backlog.admit(LARGE).unwrap();
        for number in 1..=20 {
            bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(number), LARGE))).await;
        }
        while !bench.counts.has(Count::Closed(Closed::MemoryLimit)) {
            client.take_some().await;
            sleep(Duration::from_millis(pause)).await;
        }
        assert!((lasts..lasts + 2 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_acknowledges_nothing_is_closed_when_its_queue_has_grown() {
    let bench = bench();
    let (mut client, _others) = (bench.connect(V5).await, others(&bench, 1));
    bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(1), 10))).await;
    client.recv().await;
    client.expect_silence(60 * SECOND).await;
    let _queued = bench.fake.backlog.admit(LARGE).unwrap();
    assert!(client.expect_end(ReasonCode::QuotaExceeded).await <= 2 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_keeps_up_gets_large_messages_above_the_budget_whole_and_in_order() {
    let bench = bench();
    let _others = others(&bench, 1);
    let mut client = behind(&bench).await;
    for _ in 0..5 {
        for size in [10, 20_000, LARGE] {
            bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, size))).await;
        }
    }
    for size in [LARGE, 10, 20_000].into_iter().cycle().take(16) {
        assert!(matches!(client.recv().await, Packet::Publish(publish) if publish.payload == vec![1; size]));
    }
    client.expect_silence(60 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn a_large_payload_is_not_copied_for_each_connection() {
    let bench = bench();
    let _client = behind(&bench).await;
    sleep(SECOND).await;
    assert!(used(&bench) < 1000, "{} bytes are charged", used(&bench));
}

/// Expects that the client is charged at least `bytes`, and is closed for it only when the budget is exceeded.
async fn expect_charged(bench: &Bench, mut client: Client, bytes: usize) {
    client.ping().await;
    client.expect_silence(5 * SECOND).await;
    assert!(used(bench) > bytes, "{} bytes are charged", used(bench));
    let _others = others(bench, 1);
    client.expect_end(ReasonCode::QuotaExceeded).await;
    assert_eq!(used(bench), (1 << 20) + 1);
}

#[tokio::test(start_paused = true)]
async fn long_topic_aliases_are_charged_and_short_ones_are_not() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    let aliased = |alias, length| {
        let properties = PublishProperties { topic_alias: Some(alias), ..PublishProperties::default() };
        Packet::Publish(Publish { topic: text(&"x".repeat(length)), properties, ..publish(QoS::AtMostOnce, 0) })
    };
    client.send_all([aliased(1, 60_000), aliased(1, 1000), aliased(2, 1000)]).await;
    client.ping().await;
    assert_eq!(used(&bench), 0);
    client.send_all([aliased(1, 60_000), aliased(2, 60_000)]).await;
    expect_charged(&bench, client, 110_000).await;
}

#[tokio::test(start_paused = true)]
async fn the_packet_ids_that_a_client_does_not_release_are_charged() {
    let bench = bench();
    let mut client = bench.connect(V311).await;
    let publish_all = async |client: &mut Client| {
        for packet in 1..=2000 {
            client.send(Packet::Publish(publish(QoS::ExactlyOnce, packet))).await;
            client.expect_ack(Packet::PubRec, packet, ReasonCode::Success).await;
        }
    };
    publish_all(&mut client).await;
    for packet in 1..=2000 {
        client.send(Packet::PubRel(Ack::new(id(packet), ReasonCode::Success))).await;
        client.expect_ack(Packet::PubComp, packet, ReasonCode::Success).await;
    }
    assert_eq!(used(&bench), 0);
    publish_all(&mut client).await;
    expect_charged(&bench, client, 50_000).await;
}

#[tokio::test(start_paused = true)]
async fn filters_that_the_session_has_refused_take_no_memory_and_no_quota() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    for number in 1..=20 {
        client.send(subscribe(number, &[(&format!("no-room/{number}/{}", "x".repeat(60_000)), QoS::AtMostOnce)])).await;
        assert_eq!(client.suback().await.reasons, [ReasonCode::QuotaExceeded]);
    }
    client.send(subscribe(21, &[("granted", QoS::AtLeastOnce)])).await;
    assert_eq!(client.suback().await.reasons, [ReasonCode::GrantedQos1]);
    client.ping().await;
    assert_eq!(used(&bench), 0);
}

#[tokio::test(start_paused = true)]
async fn a_small_packet_with_many_filters_ends_its_connection_while_the_budget_is_exhausted() {
    let bench = bench();
    let mut client = bench.connect(V5).await;
    let _others = others(&bench, 2);
    client.send(subscribe(1, &[("a", QoS::AtMostOnce); 100])).await;
    client.suback().await;
    client.send(subscribe(2, &[("a", QoS::AtMostOnce); 200])).await;
    client.expect_end(ReasonCode::QuotaExceeded).await;
}

#[tokio::test(start_paused = true)]
async fn a_congested_node_gives_a_waiting_request_no_room_but_reads_one_that_has_it() {
    let filter = "a".repeat(50);
    let request = encoded(&unsubscribe(5, &vec![filter.as_str(); LARGE / 50]));
    let (head, rest) = request.split_at(LARGE / 2);
    for has_room in [false, true] {
        let bench = bench();
        let mut client = narrow(&bench).await;
        bench.fake.set(|state| state.hold = true);
        client.send_all((1..=4).map(|packet| unsubscribe(packet, &["a"]))).await;
        // Without room the node reads enough of the packet to ask for it.
        let others = others(&bench, usize::from(!has_room));
        assert_eq!(timeout(SECOND, client.send_bytes(head)).await.is_ok(), has_room);
        bench.fake.congested.store(true, Ordering::SeqCst);
        drop(others);
        assert_eq!(timeout(2 * SECOND, client.send_bytes(rest)).await.is_ok(), has_room);
        assert_eq!(used(&bench) > LARGE, has_room);
    }
}
