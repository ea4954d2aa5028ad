//! The messages of calls, and the ways in which a call ends.

use futures::future::join_all;
use futures::stream::{iter, pending};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::state::MAX_CALLS;
use super::super::wire::MAX_PAYLOAD;
use super::*;
use crate::message::MAX_MESSAGE;

/// Returns messages with lengths around the bounds of frames and writes.
fn random_messages(seed: u64) -> Vec<Bytes> {
    let mut random = StdRng::seed_from_u64(seed);
    let source: Bytes = (0..400_000).map(|_| random.random::<u8>()).collect();
    let lengths = [0, 1, 300, MAX_PAYLOAD - 1, MAX_PAYLOAD, MAX_PAYLOAD + 1, 2 * MAX_PAYLOAD, 300_000];
    (0..120).map(|from| source.slice(from..from + lengths[random.random_range(0..lengths.len())])).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_get_their_own_messages_whole_and_in_order_while_others_are_cancelled() {
    let (near, far) = duplex(5003);
    tokio::spawn(super::super::serve(far, Box::new(|_, requests| requests)));
    let client = client_on(near);
    let calls = (0..12).map(|seed| {
        let sent = random_messages(seed);
        let wanted = if seed % 3 == 0 { 40 } else { usize::MAX };
        let echoes = client.call(1, iter(sent.clone()).boxed()).unwrap().take(wanted).boxed();
        tokio::spawn(async move {
            let expected = (sent.into_iter().take(wanted).collect(), Code::Ok);
            assert!(read_all(echoes).await == expected, "seed {seed}");
        })
    });
    join_all(calls).await.into_iter().for_each(Result::unwrap);
}

#[tokio::test(start_paused = true)]
async fn replies_follow_the_last_request_and_an_error_follows_the_replies() {
    let (client, mut server) = pair();
    let mut replies = client.call(1, texts(["a", "b"])).unwrap();
    let call = server.accept().await;
    assert_eq!(read_all(call.requests).await, (vec!["a".into(), "b".into()], Code::Ok));
    for reply in [Ok("c".into()), Err(Status::cancelled("é".repeat(MAX_PAYLOAD)))] {
        call.replies.unbounded_send(reply).unwrap();
    }
    assert_eq!(replies.next().await.unwrap().unwrap(), "c");
    let error = replies.next().await.unwrap().unwrap_err();
    assert!(error.code() == Code::Cancelled && error.message().starts_with("éé"));
    settle().await;
    assert!(client.call(1, texts([])).is_ok(), "the long text has broken the connection");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_drops_its_streams_at_both_ends_and_does_not_look_complete() {
    let ((client, mut server), (requests, outgoing)) = (pair(), unbounded());
    let replies = client.call(1, outgoing.boxed()).unwrap();
    requests.unbounded_send("a".into()).unwrap();
    settle().await;
    drop(replies);
    settle().await;
    let call = server.accept().await;
    assert!(requests.is_closed() && call.replies.is_closed());
    assert_eq!(read_all(call.requests).await, (vec![], Code::Cancelled));
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_replies_stops_the_requests() {
    let ((client, mut server), (requests, outgoing)) = (pair(), unbounded());
    let replies = client.call(1, outgoing.boxed()).unwrap();
    let call = server.accept().await;
    drop(call.replies);
    settle().await;
    assert!(requests.is_closed());
    assert_eq!([read_all(replies).await.1, read_all(call.requests).await.1], [Code::Ok, Code::Cancelled]);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_connection_fails_its_calls_behind_the_messages_that_have_arrived() {
    let (client, mut server) = pair();
    let replies = client.call(1, texts(["a"]).chain(pending()).boxed()).unwrap();
    let call = server.accept().await;
    call.replies.unbounded_send(Ok("b".into())).unwrap();
    settle().await;
    server.task.abort();
    settle().await;
    assert_eq!(read_all(call.requests).await, (vec!["a".into()], Code::Unavailable));
    assert_eq!(read_all(replies).await, (vec!["b".into()], Code::Unavailable));
    assert!(client.call(1, texts([])).is_err());
}

#[tokio::test(start_paused = true)]
async fn a_connection_lasts_until_its_client_and_its_last_call_are_dropped() {
    let (client, server) = pair();
    let replies = client.call(1, texts([])).unwrap();
    drop(client);
    settle().await;
    assert!(!server.task.is_finished());
    drop(replies);
    assert!(matches!(within(server.task).await.unwrap(), End::Closed));
}

#[tokio::test(start_paused = true)]
async fn a_panic_or_an_oversized_message_fails_only_its_call() {
    let (client, mut server) = pair();
    let panicking = texts(["a"]).map(|_| panic!("planted")).boxed();
    for (requests, code) in [(panicking, Code::Internal), (flood(MAX_MESSAGE + 1).0, Code::OutOfRange)] {
        let replies = client.call(1, requests).unwrap();
        let call = server.accept().await;
        assert_eq!([read_all(replies).await.1, read_all(call.requests).await.1], [code; 2]);
    }
    let _replies = client.call(1, flood(MAX_MESSAGE).0.take(1).boxed()).unwrap();
    let call = server.accept().await;
    assert_eq!(read_all(call.requests).await.0[0].len(), MAX_MESSAGE);
}

#[tokio::test(start_paused = true)]
async fn a_client_stays_within_the_calls_that_the_server_allows() {
    let (client, server) = pair();
    let mut calls: Vec<_> = (0..=MAX_CALLS).map_while(|_| client.call(1, texts([])).ok()).collect();
    assert_eq!(calls.len(), MAX_CALLS);
    calls.pop();
    calls.push(client.call(1, texts([])).unwrap());
    settle().await;
    assert!(!server.task.is_finished());
}
