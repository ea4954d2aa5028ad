//! Connections on a node whose budget another user has exceeded. Their user can borrow 57 kB.

use covey_codec::{Packet, QoS, ReasonCode};
use tokio::time::{Instant, sleep};

use super::client::subscribe;
use super::counts::Count;
use super::deliver::delivery;
use super::memory::{bench, crowd, encoded, message, narrow};
use super::{Bench, SECOND, V5};
use crate::budget::Backlog;
use crate::connection::Closed;
use crate::session::Event;

/// Bytes of a message that needs a loan.
const LARGE: usize = 35_000;

/// Returns whether another connection of the client's user could borrow that much.
fn can_borrow(bench: &Bench) -> bool {
    Backlog::new(bench.fake.overdraft.clone(), "user").renew_loan(LARGE)
}

#[tokio::test(start_paused = true)]
async fn large_packets_are_read_at_once_and_the_loan_ends_with_them() {
    for times in [1, 2] {
        let bench = bench();
        let (mut client, _crowd, began) = (narrow(&bench).await, crowd(&bench, "hostile", times), Instant::now());
        for id in 1..=10 {
            client.send(message(id, LARGE)).await;
            client.expect_ack(Packet::PubAck, id, ReasonCode::Success).await;
        }
        assert!(began.elapsed().is_zero() && can_borrow(&bench));
    }
}

#[tokio::test(start_paused = true)]
async fn a_packet_beyond_the_part_of_its_user_gets_no_room() {
    let bench = bench();
    let (mut client, _crowd) = (bench.connect(V5).await, crowd(&bench, "hostile", 1));
    client.send(message(1, 2 * LARGE)).await;
    assert!(client.expect_end(ReasonCode::QuotaExceeded).await >= 10 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_publisher_is_paused_only_at_the_part_of_its_user() {
    let bench = bench();
    let (mut client, _crowd) = (bench.connect(V5).await, crowd(&bench, "hostile", 1));
    bench.fake.set(|state| state.hold = true);
    client.send_all((1..=20).map(|id| message(id, 5000))).await;
    client.expect_silence(60 * SECOND).await;
    assert!((8..=14).contains(&bench.fake.calls().len()), "{} publishes were read", bench.fake.calls().len());
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_stays_and_gets_its_message() {
    let bench = bench();
    let (mut client, _crowd) = (narrow(&bench).await, crowd(&bench, "hostile", 2));
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, LARGE))).await;
    sleep(5 * SECOND).await;
    assert!(!can_borrow(&bench));
    assert!(matches!(client.recv().await, Packet::Publish(publish) if publish.payload.len() == LARGE));
}

#[tokio::test(start_paused = true)]
async fn a_subscribe_with_many_filters_is_answered() {
    let bench = bench();
    let (mut client, _crowd) = (bench.connect(V5).await, crowd(&bench, "hostile", 2));
    client.send(subscribe(1, &[("a", QoS::AtMostOnce); 200])).await;
    client.suback().await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_repays_when_the_budget_has_room_and_is_closed_when_the_overdraft_shrinks() {
    let bench = bench();
    let (mut client, hostile) = (bench.connect(V5).await, crowd(&bench, "hostile", 1));
    client.send_bytes(&encoded(&message(1, LARGE))[..LARGE - 1]).await;
    client.expect_silence(60 * SECOND).await;
    assert!(!can_borrow(&bench));
    let (charge, _loan) = hostile;
    drop(charge);
    sleep(SECOND).await;
    assert!(can_borrow(&bench));

    let _charge = bench.fake.backlog.node().charge(1 << 20);
    client.expect_silence(60 * SECOND).await;
    bench.fake.backlog.node().set_limit(3 << 18);
    assert!(client.expect_end(ReasonCode::QuotaExceeded).await <= 3 * SECOND);
    assert!(bench.counts.has(Count::Closed(Closed::MemoryLimit)));
}

#[tokio::test(start_paused = true)]
async fn a_client_stays_if_its_user_gets_room_just_before_its_last_look() {
    let bench = bench();
    let (mut client, same_user) = (bench.connect(V5).await, crowd(&bench, "user", 0));
    client.send_bytes(&encoded(&message(1, LARGE))[..LARGE - 1]).await;
    sleep(SECOND / 4).await;
    let _charge = bench.fake.backlog.node().charge(1 << 20);
    // Two looks have failed, and the third one is due in a quarter of a second.
    sleep(SECOND).await;
    drop(same_user);
    client.expect_silence(60 * SECOND).await;
}
