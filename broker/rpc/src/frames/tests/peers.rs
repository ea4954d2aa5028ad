//! Peers that are silent or break the protocol.

use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, advance, sleep};

use super::super::Violation;
use super::super::state::MAX_CALLS;
use super::super::window::{MAX_WINDOW, charge};
use super::super::wire::{CallId, Frame, MAX_PAYLOAD};
use super::*;
use crate::message::MAX_MESSAGE;

const FAST: Liveness = Liveness { interval: Duration::from_millis(100), timeout: Duration::from_millis(500) };
const OPEN: Frame<'_> = Frame::Open { method: 1 };
static PART: [u8; MAX_PAYLOAD] = [0; MAX_PAYLOAD];

fn data(remaining: usize) -> Frame<'static> {
    Frame::Data { remaining, part: &PART[..remaining.min(MAX_PAYLOAD)] }
}

fn encode(frames: impl IntoIterator<Item = (CallId, Frame<'static>)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    frames.into_iter().for_each(|(id, frame)| frame.encode(id, &mut bytes));
    bytes
}

/// Returns the bytes of the first call: `Open` and these frames.
fn first_call(frames: &[Frame<'static>]) -> Vec<u8> {
    encode([OPEN].iter().chain(frames).map(|frame| (1, *frame)))
}

#[tokio::test(start_paused = true)]
async fn an_idle_server_sends_pings_as_often_as_its_client_wants() {
    let ((near, far), ended) = (duplex(100), CancellationToken::new());
    let server = Server::on(far);
    settle().await;
    let _client = Client::start(near, FAST, ended.clone());
    sleep(Duration::from_mins(1)).await;
    assert!(!ended.is_cancelled() && !server.task.is_finished());
}

#[tokio::test(start_paused = true)]
async fn both_ends_give_a_silent_peer_up_after_their_own_time() {
    let (((near, _server), (_client, far)), ended) = ((duplex(1), duplex(1)), CancellationToken::new());
    let (began, _client, server) = (Instant::now(), Client::start(near, FAST, ended.clone()), Server::on(far));
    within(ended.cancelled()).await;
    assert_eq!(began.elapsed(), Duration::from_millis(600));
    assert!(matches!(within(server.task).await.unwrap(), End::Silent(_)));
    assert_eq!(began.elapsed(), Duration::from_secs(3));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_receives_nothing_closes_after_the_time_of_its_client() {
    // An earlier version names no timeout.
    for (timeout, millis) in [(500, 600), (0, 3000)] {
        let (mut peer, far) = duplex(1000);
        let (began, server) = (Instant::now(), Server::on(far));
        peer.write_all(&encode([(timeout, Frame::Ping { millis: 100 })])).await.unwrap();
        assert!(matches!(within(server.task).await.unwrap(), End::Silent(_)));
        assert_eq!(began.elapsed(), Duration::from_millis(millis));
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_was_paused_does_not_take_that_for_the_silence_of_its_peer() {
    let ((near, mut peer), ended) = (duplex(1000), CancellationToken::new());
    let _client = Client::start(near, FAST, ended.clone());
    for _ in 0..2 {
        settle().await;
        advance(Duration::from_secs(10)).await;
        settle().await;
        assert!(!ended.is_cancelled());
        peer.write_all(&encode([(0, Frame::Ping { millis: 1000 })])).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn each_violation_of_the_protocol_ends_the_connection() {
    let cases = [
        (b"PRI * HTTP/2.0\r\n".to_vec(), Violation::Malformed { kind: b'P' }),
        (first_call(&[OPEN]), Violation::UnexpectedOpen),
        (encode((1..).map(|id| (id, OPEN)).take(MAX_CALLS + 1)), Violation::TooManyCalls),
        (first_call(&[Frame::Finish, data(1)]), Violation::UnexpectedData),
        (first_call(&[data(MAX_PAYLOAD + 2), data(1)]), Violation::UnexpectedData),
        (first_call(&[data(MAX_MESSAGE + 1)]), Violation::TooMuchData),
        (first_call(&vec![data(0); MAX_WINDOW / charge(0) + 1]), Violation::TooMuchData),
        (first_call(&[Frame::Credit { bytes: 1 }]), Violation::TooMuchCredit),
    ];
    for (bytes, expected) in cases {
        let (mut peer, far) = duplex(bytes.len());
        let server = Server::on(far);
        peer.write_all(&bytes).await.unwrap();
        let end = server.task.await.unwrap();
        assert!(matches!(end, End::Violation(found) if found == expected), "{end}, not: {expected}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_calls_and_never_reads_is_disconnected() {
    let (mut peer, far) = duplex(100);
    let handler = Box::new(|_, _| flood(MAX_PAYLOAD).0.take(1).map(Ok).boxed());
    let server = tokio::spawn(Connection::new(Liveness::DEFAULT, Some(handler)).run(far));
    peer.write_all(&encode((1..).map(|id| (id, OPEN)).take(MAX_CALLS))).await.unwrap_err();
    assert!(matches!(server.await.unwrap(), End::Violation(Violation::TooManyCalls)));
}

#[tokio::test(start_paused = true)]
async fn requests_that_are_cut_at_any_byte_do_not_look_complete() {
    let whole = first_call(&[data(3), data(5), Frame::Finish]);
    let cut = (first_call(&[]).len()..whole.len()).map(|end| whole[..end].to_vec());
    for bytes in cut.chain([first_call(&[data(MAX_PAYLOAD + 1), Frame::Finish])]) {
        let (mut peer, far) = duplex(bytes.len());
        let mut server = Server::on(far);
        peer.write_all(&bytes).await.unwrap();
        peer.shutdown().await.unwrap();
        let (messages, code) = read_all(server.accept().await.requests).await;
        assert!(code != Code::Ok && [3, 5].starts_with(&messages.iter().map(Bytes::len).collect::<Vec<_>>()));
    }
}
