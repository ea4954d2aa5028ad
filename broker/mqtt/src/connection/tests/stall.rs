//! Connections whose node or client is too slow.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::{io, pin::Pin};

use covey_codec::packet::{Connect, Disconnect, Publish};
use covey_codec::{Packet, QoS, ReasonCode};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::time::{Instant, sleep};

use super::client::{Client, connect, publish, text};
use super::counts::Count;
use super::deliver::delivery;
use super::fake::Call;
use super::{Bench, SECOND, V5, V311, limits, serve};
use crate::connection::{Closed, Limits};
use crate::session::{Close, Ended, Event};

fn publishes(count: u16) -> impl Iterator<Item = Packet> {
    (1..=count).map(|id| Packet::Publish(publish(QoS::AtLeastOnce, id)))
}

fn begun(bench: &Bench) -> usize {
    bench.fake.calls().iter().filter(|call| matches!(call, Call::Publish(..))).count()
}

#[tokio::test(start_paused = true)]
async fn a_3_1_1_client_that_publishes_far_ahead_is_paused_and_goes_on_when_acknowledged() {
    let bench = Bench::new();
    let mut client = bench.connect(V311).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all(publishes(20)).await;
    sleep(4 * SECOND).await;
    assert_eq!(begun(&bench), 5, "the bound is 4");
    for number in 0..20 {
        bench.fake.complete(number);
        client.expect_ack(Packet::PubAck, u16::try_from(number + 1).unwrap(), ReasonCode::Success).await;
        client.expect_silence(SECOND / 10).await;
    }
    client.ping().await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_its_session_pauses_is_neither_read_nor_closed_and_gets_its_messages() {
    let bench = Bench::new();
    let mut client = bench.connect_with(Connect { keep_alive: 1, ..connect(V311) }).await;
    bench.fake.set(|state| state.hold = true);
    client
        .send_all([true, false].map(|retain| Packet::Publish(Publish { retain, ..publish(QoS::AtMostOnce, 0) })))
        .await;
    client.expect_silence(10 * SECOND).await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 1))).await;
    assert!(matches!(client.recv().await, Packet::Publish(_)));
    assert_eq!(begun(&bench), 1);
    bench.fake.complete(0);
    client.ping().await;
    assert_eq!(begun(&bench), 2);
}

#[tokio::test(start_paused = true)]
async fn a_3_1_1_client_whose_publishes_stay_held_is_closed_unacknowledged() {
    let bench = Bench::new();
    let mut client = bench.connect(V311).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all(publishes(4)).await;
    sleep(60 * SECOND).await;
    client.ping().await;
    client.send(Packet::Publish(publish(QoS::AtLeastOnce, 5))).await;
    assert_eq!(client.expect_close().await, 5 * SECOND);
    assert!(bench.counts.has(Count::Closed(Closed::PublishStalled)));
    assert_eq!(bench.fake.ended(), [Ended { drop_will: false, expiry: None }]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_much_at_once_leaves_time_for_others() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    client.send_all((0..500).map(|_| Packet::Publish(publish(QoS::AtMostOnce, 0)))).await;
    while begun(&bench) == 0 {
        tokio::task::yield_now().await;
    }
    assert!(begun(&bench) < 200, "{} publishes were handled before this task had its turn", begun(&bench));
    client.ping().await;
    assert_eq!(begun(&bench), 500);
}

#[tokio::test]
async fn a_client_whose_packets_take_long_leaves_time_for_others() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    let slow = Publish { topic: text("slow"), ..publish(QoS::AtMostOnce, 0) };
    client.send_all((0..60).map(|_| Packet::Publish(slow.clone()))).await;
    while begun(&bench) == 0 {
        tokio::task::yield_now().await;
    }
    assert!(begun(&bench) < 10, "{} publishes were handled before this task had its turn", begun(&bench));
    client.ping().await;
    assert_eq!(begun(&bench), 60);
}

#[tokio::test]
async fn deliveries_whose_checks_take_long_leave_time_for_others() {
    let bench = Bench::new();
    bench.fake.set(|state| state.present = true);
    let _client = bench.connect_with(Connect { clean_start: false, ..connect(V5) }).await;
    for _ in 0..16 {
        let mut slow = delivery(QoS::AtMostOnce, None, 1);
        Arc::make_mut(&mut slow.message).topic = text("slow");
        bench.fake.tell(Event::Deliver(slow)).await;
    }
    while bench.fake.waiting_events() == 16 {
        tokio::task::yield_now().await;
    }
    assert!(bench.fake.waiting_events() > 8, "{} deliveries were left", bench.fake.waiting_events());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_takes_nothing_is_closed_after_the_write_timeout() {
    let bench = Bench::new();
    let mut client = Client::new(bench.stream(1024), V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    let begin = Instant::now();
    for _ in 0..10 {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 60 * 1024))).await;
    }
    sleep(SECOND).await;
    assert_eq!(bench.fake.waiting_events(), 8, "a connection that cannot send handles no more events");
    bench.all_over().await;
    assert_eq!(begin.elapsed(), 10 * SECOND);
    assert!(bench.counts.has(Count::Closed(Closed::WriteTimeout)));
    assert_eq!(bench.fake.ended().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_that_takes_a_little_now_and_then_is_kept() {
    let bench = Bench::new();
    let mut client = Client::new(bench.stream(512), V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 4000))).await;
    let begin = Instant::now();
    let mut taken = 0;
    while taken < 4000 {
        sleep(9 * SECOND).await;
        let some = client.take_some().await;
        assert!(some > 0, "closed after {:?}", begin.elapsed());
        taken += some;
    }
    assert!(begin.elapsed() > 50 * SECOND);
    assert_eq!(bench.counts.all(), [Count::Opened]);
}

#[tokio::test(start_paused = true)]
async fn keep_alive_is_not_judged_while_the_client_is_not_read() {
    let bench = Bench::with(crate::connection::Limits { stall_timeout: 600 * SECOND, ..super::limits() });
    let mut client = bench.connect_with(Connect { keep_alive: 10, ..connect(V311) }).await;
    bench.fake.set(|state| state.hold = true);
    client.send_all(publishes(5)).await;
    client.expect_silence(300 * SECOND).await;
    (0..5).for_each(|number| bench.fake.complete(number));
    for id in 1..=5 {
        client.expect_ack(Packet::PubAck, id, ReasonCode::Success).await;
    }
    assert_eq!(client.expect_close().await, 15 * SECOND);
    assert!(bench.counts.has(Count::Closed(Closed::KeepAliveTimeout)));
}

/// Counts the writes that reach a stream.
struct Counting {
    inner: DuplexStream,
    writes: Arc<AtomicUsize>,
}

impl AsyncRead for Counting {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for Counting {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::SeqCst);
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Returns a connected client, and the number of the broker's writes to it since the CONNACK.
async fn counting_writes(bench: &Bench) -> (Client, Arc<AtomicUsize>) {
    let (near, inner) = tokio::io::duplex(64 * 1024);
    let writes = Arc::new(AtomicUsize::new(0));
    let counting = Counting { inner, writes: Arc::clone(&writes) };
    bench.drain.tasks().spawn(serve(counting, bench.arrival(), Arc::clone(&bench.context)));
    let mut client = Client::new(near, V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    writes.store(0, Ordering::SeqCst);
    (client, writes)
}

/// Lets the tasks that are ready run once. Unlike `yield_now`, it returns before those that have yielded.
async fn behind_ready_tasks() {
    tokio::spawn(async {}).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_first_delivery_is_written_at_once_and_those_of_ready_tasks_share_a_write() {
    let bench = Bench::new();
    let (mut client, writes) = counting_writes(&bench).await;
    let counted = Arc::clone(&writes);
    let senders = tokio::spawn(async move {
        for _ in 0..8 {
            bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 10))).await;
            behind_ready_tasks().await;
            assert_eq!((bench.fake.waiting_events(), counted.load(Ordering::SeqCst)), (0, 1));
        }
    });
    senders.await.unwrap();
    for _ in 0..8 {
        assert!(matches!(client.recv().await, Packet::Publish(_)));
    }
    assert_eq!(writes.load(Ordering::SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn rules_that_change_while_deliveries_are_gathered_hold_for_the_next_one() {
    let bench = Bench::new();
    let _client = bench.connect(V5).await;
    let senders = tokio::spawn(async move {
        for is_denied in [false, false, true] {
            if is_denied {
                bench.rules.deny("t");
            }
            bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 10))).await;
            behind_ready_tasks().await;
            assert_eq!(bench.counts.has(Count::NotAllowed(QoS::AtMostOnce)), is_denied);
        }
    });
    senders.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_came_in_one_read_is_answered_in_one_write() {
    let bench = Bench::with(crate::connection::Limits { receive_maximum: 60, ..super::limits() });
    let (mut client, writes) = counting_writes(&bench).await;
    client.send_all(publishes(60)).await;
    for id in 1..=60 {
        client.expect_ack(Packet::PubAck, id, ReasonCode::Success).await;
    }
    assert_eq!(writes.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn the_task_of_a_connection_is_small() {
    let bench = Bench::new();
    let (_near, far) = tokio::io::duplex(64);
    let size = size_of_val(&serve(far, bench.arrival(), Arc::clone(&bench.context)));
    let open = size_of::<crate::connection::open::Connection<super::Node, super::Rules>>();
    assert!(size + open <= 1536, "{size} and {open} bytes");
}

#[tokio::test(start_paused = true)]
async fn a_client_is_read_between_large_messages_that_come_faster_than_it_takes_them() {
    let bench = Bench::new();
    let mut client = Client::new(bench.stream(1024), V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    for _ in 0..10 {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 80_000))).await;
    }
    client.recv().await;
    client.send(Packet::PingReq).await;
    let mut messages = 0;
    while client.recv().await != Packet::PingResp {
        messages += 1;
    }
    assert!(messages <= 2, "{messages} messages came before the answer");
}

/// Returns a client with a stream that buffers 256 KiB each way, to which twenty messages of 1 MiB are on their way.
async fn behind_large_messages(bench: &Bench) -> Client {
    let mut client = Client::new(bench.stream(256 << 10), V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    for _ in 0..20 {
        bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 1 << 20))).await;
    }
    client.recv().await;
    client
}

#[tokio::test(start_paused = true)]
async fn a_client_is_read_to_the_end_of_what_it_has_sent_between_two_large_messages() {
    let bench = Bench::new();
    let mut client = behind_large_messages(&bench).await;
    for _ in 0..1000 {
        client.send(Packet::PingReq).await;
    }
    let (mut messages, mut answers) = (0, 0);
    while answers < 1000 {
        *if client.recv().await == Packet::PingResp { &mut answers } else { &mut messages } += 1;
    }
    assert!(messages <= 2, "{messages} messages came before the last answer");
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_stream_is_noticed_between_two_large_messages() {
    let bench = Bench::new();
    let mut client = behind_large_messages(&bench).await;
    client.shutdown().await;
    let mut messages = 0;
    while client.next().await.is_some() {
        messages += 1;
    }
    assert!(messages <= 2, "{messages} messages came before the close");
}

/// Sends publishes with payloads of this size at once. Returns how many the connection handles before another task runs.
async fn handled_in_a_row(count: usize, size: usize) -> usize {
    let bench = Bench::new();
    let mut client = Client::new(bench.stream(4 << 20), V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    let packet = Packet::Publish(Publish { payload: vec![0; size].into(), ..publish(QoS::AtMostOnce, 0) });
    client.send_all(vec![packet; count]).await;
    tokio::spawn(async move { bench.fake.calls().len() }).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_without_a_pause_lets_other_tasks_run() {
    // Fewer of them fit into one read than a turn may handle.
    let handled = handled_in_a_row(2000, 400).await;
    assert!((1..=320).contains(&handled), "{handled}");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_sends_large_packets_without_a_pause_lets_other_tasks_run() {
    let handled = handled_in_a_row(600, 4000).await;
    assert!((2..=70).contains(&handled), "{handled}");
}

#[tokio::test(start_paused = true)]
async fn senders_yield_for_a_connection_with_many_messages_unless_it_waits_for_its_client() {
    let bench = Bench::new();
    let mut client = bench.connect(V5).await;
    let is_crowded = || crate::crowding::watch(|| bench.fake.backlog.report_crowding()).1;
    assert!(!is_crowded());
    let _waiting = bench.fake.backlog.admit_qos0(150_000).unwrap();
    assert!(is_crowded());
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 300_000))).await;
    behind_ready_tasks().await;
    assert!(!is_crowded(), "the stream is full");
    client.recv().await;
    assert!(is_crowded());
}

/// Lets the broker end a connection that it does not read, behind these packets and a DISCONNECT. Returns whether the will is dropped.
async fn drops_will_behind(unread: Vec<Packet>, cause: Closed) -> bool {
    let stall_timeout = if cause == Closed::PublishStalled { 5 * SECOND } else { 60 * SECOND };
    let bench = Bench::with(Limits { stall_timeout, ..limits() });
    let mut client = Client::new(bench.stream(64 << 10), V311);
    client.send(Packet::Connect(Box::new(connect(V311)))).await;
    client.connack().await;
    bench.fake.set(|state| state.hold = true);
    let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::NORMAL_DISCONNECTION));
    client.send_all(publishes(5).chain(unread).chain([disconnect])).await;
    sleep(SECOND).await;
    assert_eq!((begun(&bench), bench.fake.ended()), (5, vec![]));
    let began = Instant::now();
    match cause {
        Closed::Drain => bench.drain.run(100, SECOND).await,
        Closed::WriteTimeout => bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 200 << 10))).await,
        _ => {}
    }
    bench.all_over().await;
    assert!(began.elapsed() < 30 * SECOND, "{cause:?} has not ended the connection");
    assert_eq!(begun(&bench), 5, "{cause:?}");
    assert_eq!(bench.counts.has(Count::Closed(Closed::WriteTimeout)), cause == Closed::WriteTimeout);
    bench.fake.ended() == [Ended { drop_will: true, expiry: None }]
}

#[tokio::test(start_paused = true)]
async fn a_disconnect_that_waits_unread_counts_when_the_broker_ends_the_connection_3_14_4_3() {
    for cause in [Closed::Drain, Closed::WriteTimeout, Closed::PublishStalled] {
        assert!(drops_will_behind(vec![Packet::PingReq; 3000], cause).await, "{cause:?}");
        assert!(!drops_will_behind(vec![Packet::PingReq; 5000], cause).await, "{cause:?}: the search is bounded");
        let lost = Packet::Publish(publish(QoS::AtLeastOnce, 6));
        assert!(!drops_will_behind(vec![Packet::PingReq, lost], cause).await, "{cause:?}");
    }
}

/// Returns a client that the broker does not read, because a large message fills its output.
async fn with_full_output(bench: &Bench) -> Client {
    let mut client = Client::new(bench.stream(1024), V5);
    client.send(Packet::Connect(Box::new(connect(V5)))).await;
    client.connack().await;
    bench.fake.tell(Event::Deliver(delivery(QoS::AtMostOnce, None, 200 << 10))).await;
    sleep(SECOND).await;
    client
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_behind_gets_whole_packets_before_the_disconnect_of_a_drain() {
    let bench = Bench::new();
    let mut client = with_full_output(&bench).await;
    // A malformed packet that is not read before the drain does not change its reason.
    client.send_bytes(&[0x80, 0x00]).await;
    let reading = async {
        sleep(SECOND / 2).await;
        assert!(matches!(client.recv().await, Packet::Publish(_)));
        client.expect_end(ReasonCode::ServerShuttingDown).await;
    };
    tokio::join!(bench.drain.run(100, SECOND), reading);
}

#[tokio::test(start_paused = true)]
async fn the_unread_publishes_of_a_stalled_connection_are_routed_only_if_it_breaks_and_was_not_taken_over() {
    let cases =
        [(None, false, 0), (None, true, 1), (Some(Close::QueueFull), true, 1), (Some(Close::TakenOver), true, 0)];
    for (close, is_broken, routed) in cases {
        let bench = Bench::new();
        let mut client = with_full_output(&bench).await;
        client.send_all(publishes(1)).await;
        if let Some(close) = close {
            bench.fake.close(close);
        }
        let _open = (!is_broken).then_some(client);
        bench.all_over().await;
        assert_eq!(begun(&bench), routed, "{close:?}, broken: {is_broken}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_behind_does_not_keep_its_connection_after_a_takeover_3_1_4_3() {
    for closes in [&[Close::TakenOver][..], &[Close::QueueFull, Close::TakenOver]] {
        let bench = Bench::new();
        let mut client = behind_large_messages(&bench).await;
        for why in closes {
            bench.fake.close(*why);
        }
        client.send_all(vec![Packet::Publish(publish(QoS::AtMostOnce, 0)); 1000]).await;
        let mut messages = 0;
        let last = loop {
            match client.recv().await {
                Packet::Publish(_) => messages += 1,
                other => break other,
            }
        };
        assert_eq!(last, Packet::Disconnect(Disconnect::new(ReasonCode::SessionTakenOver)));
        assert!(messages <= 2 && begun(&bench) <= 64, "{messages} messages, {} publishes", begun(&bench));
    }
}
