//! Connections that wait for their turn beyond a deadline. The client has done its part in time, and must not pay for that wait.

use std::time::Duration;

use covey_codec::packet::{Connect, Disconnect, Publish};
use covey_codec::{Packet, QoS, ReasonCode};
use futures::future::BoxFuture;
use tokio::time::{advance, sleep, timeout};

use super::client::{Client, connect, publish};
use super::counts::Count;
use super::deliver::delivery;
use super::{Bench, SECOND, V5, V311, limits, serve};
use crate::connection::{Closed, Limits};
use crate::session::{Ended, Event};

/// Repetitions of a test in which the connection chooses at random what it handles first.
const ROUNDS: usize = 32;

/// The task of a connection, which runs only when the test lets it.
struct Task(BoxFuture<'static, ()>);

impl Task {
    /// Returns a task and its admitted client, whose stream buffers this many bytes.
    async fn admit(bench: &Bench, connect: Connect, room: usize) -> (Self, Client) {
        let (near, far) = tokio::io::duplex(room);
        let mut task = Self(Box::pin(serve(far, bench.arrival(), bench.context.clone())));
        let mut client = Client::new(near, connect.protocol_version);
        client.send(Packet::Connect(Box::new(connect))).await;
        task.run().await;
        client.connack().await;
        (task, client)
    }

    async fn run(&mut self) {
        assert!(timeout(SECOND, &mut self.0).await.is_err(), "the connection has ended");
    }

    /// Lets the task wait for its turn, and run freely from then on.
    async fn resume_after(self, wait: Duration) {
        sleep(wait).await;
        tokio::spawn(self.0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_3_1_1_client_whose_publishes_are_acknowledged_meanwhile_is_not_closed() {
    for _ in 0..ROUNDS {
        let bench = Bench::new();
        let (mut task, mut client) = Task::admit(&bench, connect(V311), 1024).await;
        bench.fake.set(|state| state.hold = true);
        client.send_all((1..=5).map(|id| Packet::Publish(publish(QoS::AtLeastOnce, id)))).await;
        task.run().await;
        bench.fake.complete(0);
        task.resume_after(10 * SECOND).await;
        client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
        client.ping().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_has_read_meanwhile_is_not_closed() {
    for _ in 0..ROUNDS {
        // The answers to its publishes take more than tokio's budget.
        let bench = Bench::with(Limits { receive_maximum: 200, held_bytes_max: 1 << 20, ..limits() });
        let (mut task, mut client) = Task::admit(&bench, connect(V5), 8192).await;
        bench.fake.set(|state| state.hold = true);
        client.send_all((1..=200).map(|id| Packet::Publish(publish(QoS::AtLeastOnce, id)))).await;
        task.run().await;
        bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 30_000))).await;
        task.run().await;
        (0..200).for_each(|number| bench.fake.complete(number));
        client.take_some().await;
        task.resume_after(20 * SECOND).await;
        sleep(SECOND).await;
        assert!(!bench.counts.has(Count::Closed(Closed::WriteTimeout)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_packet_that_has_arrived_meanwhile_counts_for_the_keep_alive() {
    for _ in 0..ROUNDS {
        let bench = Bench::with(Limits { max_packet_size: 256 << 10, held_bytes_max: 1 << 20, ..limits() });
        let (task, mut client) = Task::admit(&bench, Connect { keep_alive: 2, ..connect(V5) }, 256 << 10).await;
        let large = Publish { payload: vec![0; 100_000].into(), ..publish(QoS::AtLeastOnce, 1) };
        client.send(Packet::Publish(large)).await;
        task.resume_after(10 * SECOND).await;
        client.expect_ack(Packet::PubAck, 1, ReasonCode::Success).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_packet_does_not_count_for_the_keep_alive() {
    for _ in 0..ROUNDS {
        let (task, mut client) = Task::admit(&Bench::new(), Connect { keep_alive: 2, ..connect(V5) }, 1024).await;
        client.send_bytes(&[0x30, 100, 0]).await;
        task.resume_after(10 * SECOND).await;
        assert!(client.expect_end(ReasonCode::KeepAliveTimeout).await < SECOND / 10);
    }
}

/// Returns whether the will is dropped if a client breaks its connection behind this many PINGREQs and a DISCONNECT.
async fn drops_will_behind(pings: usize) -> bool {
    let bench = Bench::new();
    let (task, mut client) = Task::admit(&bench, connect(V5), 64 << 10).await;
    tokio::spawn(task.0);
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 200 << 10))).await;
    sleep(SECOND).await;
    let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::NORMAL_DISCONNECTION));
    client.send_all(vec![Packet::PingReq; pings].into_iter().chain([disconnect])).await;
    drop(client);
    while bench.fake.ended().is_empty() {
        advance(2 * SECOND).await;
    }
    bench.fake.ended() == [Ended { drop_will: true, expiry: None }]
}

#[tokio::test(start_paused = true)]
async fn the_rest_of_a_broken_stream_gets_several_turns_however_long_they_take() {
    assert!(drops_will_behind(300).await);
    assert!(!drops_will_behind(10_000).await, "the turns are bounded");
}

/// Its client may be connected again by now, and would be taken over.
#[tokio::test(start_paused = true)]
async fn a_connect_whose_client_has_given_up_before_its_first_turn_claims_no_session() {
    let bench = Bench::new();
    let mut client = bench.socket(V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.shutdown().await;
    advance(2 * SECOND).await;
    bench.all_over().await;
    assert_eq!(bench.fake.set(|state| state.requests.len()), 0);
}
