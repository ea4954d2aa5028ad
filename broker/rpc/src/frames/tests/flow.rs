//! Bounds of what a connection holds, and the order in which calls use it.

use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::super::outbox::WRITE_BYTES;
use super::super::window::{CONNECTION_WINDOW, MAX_WINDOW, MIN_WINDOW, charge};
use super::super::wire::HEADER_BYTES;
use super::*;

/// Returns both ends of a link that carries this many bytes to the server in 10 ms.
fn slow_pair(step_bytes: usize) -> (Client, Server) {
    let ((client, near), (far, server)) = (duplex(step_bytes), duplex(step_bytes));
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (tokio::io::split(near), tokio::io::split(far));
    tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
    tokio::spawn(async move {
        let mut bytes = vec![0; step_bytes];
        while let Ok(count @ 1..) = from_client.read(&mut bytes).await {
            to_server.write_all(&bytes[..count]).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    });
    (client_on(client), Server::on(server))
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_not_read_stops_at_its_window_and_goes_on_when_it_is() {
    for length in [0, 1000, MAX_WINDOW + 1] {
        let ((client, mut server), (requests, taken)) = (pair(), flood(length));
        let _replies = client.call(1, requests).unwrap();
        settle().await;
        let fitting = MAX_WINDOW.div_ceil(charge(length));
        assert_eq!(taken.load(Relaxed), fitting + 1, "the sender holds one more");
        let call = server.accept().await;
        assert_eq!(read_all(call.requests.take(3 * fitting).boxed()).await.0.len(), 3 * fitting);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_are_not_read_share_one_bound_and_stop_no_other_call() {
    let (client, mut server) = pair();
    // The second round shows that ended calls leave nothing in the bound.
    for _ in 0..2 {
        let floods = (0..20).map(|_| flood(1000)).map(|(requests, taken)| (client.call(1, requests).unwrap(), taken));
        let floods: Vec<_> = floods.collect();
        let _unread: Vec<_> = (&mut server.calls).take(20).collect().await;
        settle().await;
        let held: usize = floods.iter().map(|(_, taken)| taken.load(Relaxed) * charge(1000)).sum();
        assert!((CONNECTION_WINDOW..CONNECTION_WINDOW + MIN_WINDOW).contains(&held), "{held}");

        let _replies = client.call(1, flood(1000).0.take(5000).boxed()).unwrap();
        let call = server.accept().await;
        assert_eq!(read_all(call.requests).await.0.len(), 5000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_leaves_no_unread_requests_even_if_all_had_arrived() {
    let (client, mut server) = pair();
    let replies = client.call(1, flood(1000).0.take(2000).boxed()).unwrap();
    settle().await;
    drop(replies);
    settle().await;
    let (left, code) = read_all(server.accept().await.requests).await;
    assert_eq!((left.len(), code), (0, Code::Cancelled));
}

#[tokio::test(start_paused = true)]
async fn a_small_message_does_not_wait_for_a_large_one_of_another_call() {
    let (client, mut server) = slow_pair(10_000);
    let _large = (client.call(1, flood(16 << 20).0).unwrap(), server.accept().await);
    sleep(Duration::from_secs(1)).await;
    let (began, _replies) = (Instant::now(), client.call(1, texts(["a"])).unwrap());
    let mut call = server.accept().await;
    assert_eq!(call.requests.next().await.unwrap().unwrap(), "a");
    assert!(began.elapsed() < Duration::from_millis(300), "more than two writes: {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn busy_calls_get_equal_parts_of_a_slow_link() {
    let (client, _server) = slow_pair(10_000);
    let floods = [200, 200, 30_000].map(|length| {
        let (requests, taken) = flood(length);
        (client.call(1, requests).unwrap(), move || taken.load(Relaxed) * length)
    });
    sleep(Duration::from_secs(5)).await;
    let bytes = floods.map(|(_, bytes)| bytes());
    assert!(bytes.iter().all(|bytes| (1_300_000..2_100_000).contains(bytes)), "{bytes:?} of 5 MB");
}

#[tokio::test(start_paused = true)]
async fn a_link_that_needs_longer_for_one_frame_than_the_timeout_stays_open() {
    let (client, mut server) = slow_pair(20);
    let _replies = client.call(1, flood(50_000).0).unwrap();
    let mut call = server.accept().await;
    assert_eq!(call.requests.next().await.unwrap().unwrap().len(), 50_000);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_does_not_read_stops_the_writes_and_its_end_fails_them() {
    let ((near, peer), (requests, taken)) = (duplex(100), flood(1000));
    let replies = client_on(near).call(1, requests).unwrap();
    settle().await;
    assert!((WRITE_BYTES..=2 * WRITE_BYTES).contains(&(taken.load(Relaxed) * 1000)), "{taken:?}");
    drop(peer);
    assert_eq!(read_all(replies).await.1, Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn the_bytes_of_tasks_that_are_ready_leave_together() {
    let ((near, mut peer), mut bytes) = (duplex(100), [0; 100]);
    let client = client_on(near);
    assert_eq!(peer.read(&mut bytes).await.unwrap(), HEADER_BYTES);
    let _first = client.call(1, futures::stream::pending().boxed()).unwrap();
    // It runs after the writer.
    let other = tokio::spawn(async move {
        assert!(peer.read(&mut bytes).now_or_never().is_none(), "the first frame has left alone");
        let _second = client.call(1, futures::stream::pending().boxed()).unwrap();
        assert_eq!(peer.read(&mut bytes).await.unwrap(), 2 * HEADER_BYTES);
    });
    other.await.unwrap();
}
