//! A connection reports when it holds none of its earlier deliveries.

use covey_codec::packet::Ack;
use covey_codec::{Packet, QoS, ReasonCode};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::client::{Client, connect, id};
use super::deliver::delivery;
use super::{Bench, SECOND, V5};
use crate::session::Event;

/// Returns a client that takes one delivery at a time, over a stream that buffers 1 KiB.
async fn slow_client(bench: &Bench) -> Client {
    let (mut client, mut request) = (Client::new(bench.stream(1024), V5), connect(V5));
    request.properties.receive_maximum = Some(1);
    client.send(Packet::Connect(Box::new(request))).await;
    client.connack().await;
    client
}

async fn deliver(bench: &Bench, packet: u16, size: usize) {
    bench.fake.tell(Event::Deliver(delivery(QoS::AtLeastOnce, Some(packet), size))).await;
}

async fn flush(bench: &Bench) -> oneshot::Receiver<()> {
    let (sender, written) = oneshot::channel();
    bench.fake.tell(Event::Flush(sender)).await;
    written
}

async fn is_answered(written: &mut oneshot::Receiver<()>) -> bool {
    timeout(SECOND, written).await.map(Result::unwrap).is_ok()
}

#[tokio::test(start_paused = true)]
async fn a_flush_is_answered_when_the_earlier_deliveries_are_written_and_needs_no_acknowledgement() {
    for size in [5000, 50_000] {
        let bench = Bench::new();
        let mut client = slow_client(&bench).await;
        assert!(is_answered(&mut flush(&bench).await).await);
        deliver(&bench, 1, size).await;
        let mut written = flush(&bench).await;
        assert!(!is_answered(&mut written).await);
        client.recv().await;
        assert!(is_answered(&mut written).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flush_waits_for_earlier_deliveries_beyond_the_receive_maximum_but_not_for_later_ones() {
    let bench = Bench::new();
    let mut client = slow_client(&bench).await;
    deliver(&bench, 1, 10).await;
    deliver(&bench, 2, 10).await;
    let mut written = flush(&bench).await;
    deliver(&bench, 3, 10).await;
    assert!(!is_answered(&mut written).await);
    client.send(Packet::PubAck(Ack::success(id(1)))).await;
    assert!(is_answered(&mut written).await);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_collects_flushes_is_closed() {
    let bench = Bench::new();
    let mut client = slow_client(&bench).await;
    deliver(&bench, 1, 10).await;
    deliver(&bench, 2, 10).await;
    client.recv().await;
    for _ in 0..128 {
        drop(flush(&bench).await);
    }
    client.expect_silence(SECOND).await;
    drop(flush(&bench).await);
    client.expect_end(ReasonCode::QuotaExceeded).await;
}
