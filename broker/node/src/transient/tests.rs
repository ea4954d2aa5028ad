//! The streams to other nodes over the ends of epochs, with the test as the other node.

use std::sync::Arc;
use std::time::Duration;

use covey_codec::QoS;
use covey_contract::proto::Frame;
use covey_core::meta::{Command, Hint, Member};
use covey_core::shard::Publication;
use covey_core::subscriptions::Options;
use covey_supervise::Supervisor;
use covey_types::{ConnectionId, NodeEpoch, NodeId, Ordinal};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;

use super::outgoing::Outgoing;
use super::{Filters, FromTransient, Incoming, Numbered, PeerDialer, PeerReceipt, Peers, Stream, ToTransient};
use crate::frame;
use crate::publish::{allow_for_receipts, message};
use crate::state::MetaReplica;
use crate::tasks::Tasks;

const TOPIC: &str = "jobs";
/// Interval of pings under the longest lease.
const PING: Duration = Duration::from_secs(10);

fn job() -> Publication {
    Publication { qos: QoS::AtLeastOnce, ..message::of_broker(message::text(TOPIC), "1".into()) }
}

/// Hands out one stream.
struct Dialer(Mutex<Option<Stream>>);

impl PeerDialer for Dialer {
    fn dial(&self, _node: NodeId) -> BoxFuture<'_, Option<Stream>> {
        std::future::ready(self.0.lock().take()).boxed()
    }
}

/// The peers of a node, and the other end of its only stream.
pub(super) struct Pair {
    pub(super) peers: Arc<Peers>,
    over: CancellationToken,
    answers: mpsc::UnboundedSender<Frame>,
    requests: mpsc::UnboundedReceiver<Frame>,
}

impl Pair {
    /// Returns a pair in which the other node has sent the filter [`TOPIC`] for an epoch. Its epoch 1 is over, and 2 is open.
    pub(super) async fn new(named_epoch: u64) -> Self {
        let (own, other, meta) = (NodeId::new(1), NodeId::new(2), MetaReplica::new());
        let members = [(own, Ordinal::new(0)), (other, Ordinal::new(1))].into();
        let up = |incarnation| Command::NodeUp { node: other, incarnation, former: None };
        for command in [Command::Form { cluster: "test".into(), shards: 1, members }, up(1), up(2)] {
            meta.state.write().apply(1, command, &mut std::collections::BTreeMap::new());
        }
        let ((to, requests), (answers, from)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let stream = Stream { to, from: UnboundedReceiverStream::new(from).map(Ok).boxed() };
        let (peers, over) = (Peers::new(own, meta), CancellationToken::new());
        let tasks = Tasks::new(Supervisor::new(|reason| panic!("{reason}")), CancellationToken::new());
        let (running, stop, dialer) = (peers.clone(), over.clone(), Arc::new(Dialer(Mutex::new(Some(stream)))));
        tokio::spawn(async move { running.run(NodeEpoch::new(3), dialer, PING, tasks, stop).await });
        let pair = Self { peers, over, answers, requests };
        let (epoch, filters) = (Some(NodeEpoch::new(named_epoch)), vec![(TOPIC.into(), QoS::AtLeastOnce)]);
        pair.answer(&FromTransient::State { epoch, change: 1, filters, received: 0 }).await;
        pair
    }

    /// Sends a frame of the other node, and returns when all tasks wait again.
    pub(super) async fn answer(&self, answer: &FromTransient) {
        self.answers.send(frame::encode(answer)).unwrap();
        // The clock is paused, so it advances only when no task can run.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// Sends a message, and returns the receiver of its receipt; `None` if the other node has no filter for it.
    fn publish(&self) -> Option<oneshot::Receiver<PeerReceipt>> {
        Some(self.peers.wanting(&TOPIC.parse().unwrap()).pop()?.0.send(job()))
    }
}

/// A will with a receipt is done for good, although the next epoch or the next leader could still deliver it.
#[tokio::test(start_paused = true)]
async fn a_message_gets_no_receipt_from_the_end_of_its_senders_epoch() {
    let pair = Pair::new(2).await;
    let (mut first, mut second) = (pair.publish().unwrap(), pair.publish().unwrap());
    pair.answer(&FromTransient::Receipt { number: 1, matched: 4 }).await;
    assert!(matches!(first.try_recv(), Ok(PeerReceipt::Matched(4))));
    pair.over.cancel();
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(pair.publish().is_some(), "the filters count for as long as the lease may");
    pair.peers.end_epoch();
    assert_eq!(second.try_recv().err(), Some(TryRecvError::Closed));
}

#[tokio::test(start_paused = true)]
async fn no_publish_waits_for_a_filter_of_an_epoch_that_is_over() {
    let pair = Pair::new(1).await;
    assert!(pair.publish().is_none());
    pair.answer(&FromTransient::Change { change: 2, filter: TOPIC.into(), qos: Some(QoS::AtLeastOnce) }).await;
    assert!(pair.publish().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_message_that_was_matched_right_before_the_end_of_its_receivers_gets_a_receipt() {
    let pair = Pair::new(2).await;
    let (peer, _) = pair.peers.wanting(&TOPIC.parse().unwrap()).pop().unwrap();
    peer.forget_if_gone(&Member { ended: Some(NodeEpoch::new(2)), ..Member::default() });
    assert!(matches!(peer.send(job()).try_recv(), Ok(PeerReceipt::Matched(0))));
}

#[tokio::test(start_paused = true)]
async fn a_connack_does_not_wait_for_the_receipt_of_a_will_from_a_node_without_a_stream() {
    let Pair { peers, answers, requests: _requests, .. } = Pair::new(2).await;
    let waits = |topic: &str| allow_for_receipts(&peers, &[], topic).now_or_never().is_none();
    assert!(waits(TOPIC));
    drop(answers);
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(!waits(TOPIC));
    assert!(waits("other"), "that node has no subscriber of this topic");
}

/// A new lease waits for the sync, and so do all acknowledgements of the node.
#[tokio::test(start_paused = true)]
async fn a_sync_that_began_without_a_stream_goes_on_as_soon_as_there_is_one() {
    let ((to, mut requests), (answers, from)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let stream = Stream { to, from: UnboundedReceiverStream::new(from).map(Ok).boxed() };
    let peer = Outgoing::new(NodeId::new(1), NodeId::new(2), Arc::default());
    let mut synced = peer.sync().boxed();
    assert!((&mut synced).now_or_never().is_none());

    let (running, dialer) = (peer.clone(), Arc::new(Dialer(Mutex::new(Some(stream)))));
    tokio::spawn(async move { running.run(NodeEpoch::new(1), dialer, PING).await });
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            let answer = match frame::decode::<ToTransient>(&request).unwrap() {
                ToTransient::Hello { epoch, .. } => {
                    FromTransient::State { epoch: Some(epoch), change: 1, filters: Vec::new(), received: 0 }
                }
                ToTransient::Sync(id) => FromTransient::Synced(id),
                _ => continue,
            };
            answers.send(frame::encode(&answer)).unwrap();
        }
    });
    tokio::time::timeout(Duration::from_millis(100), synced).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_stays_open_between_rare_pings_and_a_silent_one_does_not() {
    let pair = Pair::new(2).await;
    for _ in 0..5 {
        tokio::time::sleep(PING).await;
        assert!(!pair.requests.is_closed());
        pair.answer(&FromTransient::Synced(0)).await;
    }
    tokio::time::sleep(PING * 5).await;
    assert!(pair.requests.is_closed());
}

fn job_of(bytes: usize) -> Publication {
    Publication { body: vec![0; bytes].into(), ..job() }
}

/// Returns the sender of a stream that carries 1 MB/s to a real receiver. The stream cannot be reopened.
async fn slow_stream() -> Arc<Outgoing> {
    let (to, mut sent) = mpsc::unbounded_channel::<Frame>();
    let ((arrived, frames), (out, answers)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    tokio::spawn(async move {
        while let Some(frame) = sent.recv().await {
            tokio::time::sleep(Duration::from_micros(frame.data.len().try_into().unwrap())).await;
            crate::channel::tell(&arrived, Ok(frame));
        }
    });
    let filters = Filters::with_limit(1 << 20);
    filters.reset(NodeEpoch::new(1));
    tokio::spawn(Incoming::new(filters, Arc::new(|_| 5), || ()).serve(UnboundedReceiverStream::new(frames), out));
    let stream = Stream { to, from: UnboundedReceiverStream::new(answers).boxed() };
    let peer = Outgoing::new(NodeId::new(1), NodeId::new(2), Arc::default());
    let (running, dialer) = (peer.clone(), Arc::new(Dialer(Mutex::new(Some(stream)))));
    tokio::spawn(async move { running.run(NodeEpoch::new(1), dialer, Duration::from_millis(500)).await });
    peer.sync().await;
    peer
}

#[tokio::test(start_paused = true)]
async fn a_node_is_heard_while_a_burst_of_qos_0_messages_holds_up_the_pings() {
    let peer = slow_stream().await;
    for _ in 0..96 {
        peer.send_qos0(Publication { qos: QoS::AtMostOnce, ..job_of(64 << 10) }).unwrap();
    }
    for _ in 0..8 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(peer.is_heard(Duration::from_secs(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_message_has_time_to_cross_a_slow_stream() {
    let peer = slow_stream().await;
    let receipt = tokio::time::timeout(Duration::from_secs(10), peer.send(job_of(6 << 20))).await;
    assert!(matches!(receipt, Ok(Ok(PeerReceipt::Matched(5)))), "{receipt:?}");
}

#[tokio::test(start_paused = true)]
async fn a_large_message_does_not_keep_a_silent_stream_open() {
    let pair = Pair::new(2).await;
    let (peer, _) = pair.peers.wanting(&TOPIC.parse().unwrap()).pop().unwrap();
    let _receipt = peer.send(job_of(6 << 20));
    tokio::time::sleep(PING * 7).await;
    assert!(pair.requests.is_closed());
}

/// A late `Known` would let SUBACKs of the next epoch go early, and a late message would make its first one a repetition.
#[tokio::test(start_paused = true)]
async fn frames_that_are_handled_after_the_end_of_an_epoch_do_not_count_in_the_next_one() {
    let (node, epoch) = (NodeId::new(2), NodeEpoch::new(1));
    let incoming = Incoming::new(Filters::with_limit(1 << 20), Arc::new(|_| 5), || ());
    let open = || {
        let ((requests, frames), (out, answers)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let send = move |request: ToTransient| requests.send(Ok(frame::encode(&request))).unwrap();
        send(ToTransient::Hello { node, epoch });
        (send, incoming.clone().serve(UnboundedReceiverStream::new(frames), out).boxed(), answers)
    };
    let first = || ToTransient::Message(Box::new(Numbered { number: 1, message: job() }));
    let (send, mut serving, _answers) = open();
    assert!((&mut serving).now_or_never().is_none());
    send(ToTransient::Known(500));
    send(first());
    incoming.reset(NodeEpoch::FIRST);
    serving.await.unwrap_err();
    assert!(incoming.known_by(&[node], 1).now_or_never().is_none());

    let (send, mut serving, mut answers) = open();
    send(first());
    assert!((&mut serving).now_or_never().is_none());
    let mut answer = || frame::decode(&answers.try_recv().unwrap().unwrap()).unwrap();
    assert!(matches!(answer(), FromTransient::State { received: 0, .. }));
    assert!(matches!(answer(), FromTransient::Receipt { number: 1, matched: 5 }));
}

/// The clock is paused, or a stream would yield on a busy machine.
#[tokio::test(start_paused = true)]
async fn a_qos_0_message_of_a_former_stream_does_not_follow_one_of_the_next_stream() {
    publish_on_two_streams(|_, message| ToTransient::Qos0(message));
    publish_on_two_streams(|number, message| ToTransient::Message(Box::new(Numbered { number, message })));
}

/// The later stream has the frames that `later` makes of the number of a message and of that message.
fn publish_on_two_streams(later: fn(u64, Publication) -> ToTransient) {
    let (delivered, mut topics) = mpsc::unbounded_channel();
    let deliver = move |publication: Publication| u32::from(delivered.send(publication.topic.into_string()).is_ok());
    let incoming = Incoming::new(Filters::with_limit(1 << 20), Arc::new(deliver), || ());
    let open = |to_frame: fn(u64, Publication) -> ToTransient| {
        let ((requests, frames), (out, answers)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let send = move |request: ToTransient| requests.send(Ok(frame::encode(&request))).unwrap();
        send(ToTransient::Hello { node: NodeId::new(2), epoch: NodeEpoch::new(1) });
        let (mut serving, mut number) = (incoming.clone().serve(UnboundedReceiverStream::new(frames), out).boxed(), 0);
        assert!((&mut serving).now_or_never().is_none());
        // Returns whether the stream is still open.
        let publish = move |topic: &str| {
            number += 1;
            send(to_frame(number, message::of_broker(message::text(topic), "1".into())));
            (&mut serving).now_or_never().is_none()
        };
        (publish, answers)
    };
    let ((mut former, _former_answers), (mut next, _next_answers)) =
        (open(|_, message| ToTransient::Qos0(message)), open(later));
    assert_eq!([former("1"), next("3"), former("2"), next("4")], [true, true, false, true]);
    assert_eq!(std::iter::from_fn(|| topics.try_recv().ok()).collect::<Vec<_>>(), ["1", "3", "4"]);
}

#[tokio::test]
async fn a_stream_lets_other_tasks_run_after_a_message_with_many_receivers() {
    let (delivered, count) = mpsc::unbounded_channel();
    let fan_out = move |_| {
        std::thread::sleep(Duration::from_millis(5));
        u32::from(delivered.send(()).is_ok())
    };
    let ((requests, frames), (out, _answers)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let send = |request: ToTransient| requests.send(Ok(frame::encode(&request))).unwrap();
    send(ToTransient::Hello { node: NodeId::new(2), epoch: NodeEpoch::new(1) });
    (1..=20).for_each(|number| send(ToTransient::Message(Box::new(Numbered { number, message: job() }))));
    let incoming = Incoming::new(Filters::with_limit(1 << 20), Arc::new(fan_out), || ());
    let mut serving = incoming.serve(UnboundedReceiverStream::new(frames), out).boxed();
    while count.is_empty() {
        assert!((&mut serving).now_or_never().is_none());
    }
    assert_eq!(count.len(), 1);
}

#[tokio::test]
async fn other_tasks_run_while_the_filters_of_a_node_are_taken_over() {
    let ((to, _requests), (answers, from)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let filters = (0..50_000).map(|number| (format!("device/{number}/state").into(), QoS::AtLeastOnce)).collect();
    let state = FromTransient::State { epoch: Some(NodeEpoch::FIRST), change: 1, filters, received: 0 };
    answers.send(frame::encode(&state)).unwrap();
    let stream = Stream { to, from: UnboundedReceiverStream::new(from).map(Ok).boxed() };
    let peer = Outgoing::new(NodeId::new(1), NodeId::new(2), Arc::default());
    let mut running = peer.run(NodeEpoch::FIRST, Arc::new(Dialer(Mutex::new(Some(stream)))), PING).boxed();
    assert!((&mut running).now_or_never().is_none());
    assert!(!peer.is_linked() && peer.wants(&"device/0/state".parse().unwrap()).is_none());
    while !peer.is_linked() {
        assert!((&mut running).now_or_never().is_none());
    }
    assert_eq!(peer.wants(&"device/49999/state".parse().unwrap()), Some(QoS::AtLeastOnce));
}

#[tokio::test(start_paused = true)]
async fn filters_that_take_long_to_cross_a_slow_stream_arrive_and_their_node_is_heard_meanwhile() {
    let filters = Filters::with_limit(u64::MAX);
    filters.reset(NodeEpoch::FIRST);
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    for number in 0..120 {
        filters.insert(&format!("{number}/{}", "x".repeat(50_000)).parse().unwrap(), ConnectionId::new(1), options);
    }
    let ((to, frames), (out, answers)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    tokio::spawn(
        Incoming::new(filters, Arc::new(|_| 0), || ()).serve(UnboundedReceiverStream::new(frames).map(Ok), out),
    );
    // 1 MB/s, so they take 6 s. The stream cannot be reopened.
    let (arrived, from) = mpsc::unbounded_channel();
    tokio::spawn(UnboundedReceiverStream::new(answers).map(Result::unwrap).for_each(move |frame: Frame| {
        let (time, arrived) = (Duration::from_micros(frame.data.len().try_into().unwrap()), arrived.clone());
        tokio::time::sleep(time).map(move |()| crate::channel::tell(&arrived, Ok(frame)))
    }));
    let dialer = Arc::new(Dialer(Mutex::new(Some(Stream { to, from: UnboundedReceiverStream::new(from).boxed() }))));
    let peer = Outgoing::new(NodeId::new(1), NodeId::new(2), Arc::default());
    let running = peer.clone();
    tokio::spawn(async move { running.run(NodeEpoch::FIRST, dialer, Duration::from_millis(500)).await });
    for second in 1..=7 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(peer.is_heard(Duration::from_secs(1)), "after {second} s");
        assert_eq!(peer.is_linked(), second == 7);
    }
}

#[tokio::test(start_paused = true)]
async fn the_filters_of_a_node_count_as_known_also_if_its_answer_takes_seconds() {
    let mut pair = Pair::new(2).await;
    let peers = pair.peers.clone();
    let synced = tokio::spawn(async move { peers.sync_all().await });
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut requests = std::iter::from_fn(|| frame::decode(&pair.requests.try_recv().ok()?).ok());
    let first = requests.find_map(|request| if let ToTransient::Sync(id @ 1..) = request { Some(id) } else { None });
    pair.answer(&FromTransient::Synced(first.unwrap())).await;
    assert!(synced.is_finished());
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_sessions_lag_behind_small_qos_0_messages_is_heard_and_answers_a_ping() {
    let ((requests, frames), (out, mut answers)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let send = |request: ToTransient| requests.send(Ok(frame::encode(&request))).unwrap();
    send(ToTransient::Hello { node: NodeId::new(2), epoch: NodeEpoch::new(1) });
    (0..10_000).for_each(|_| send(ToTransient::Qos0(job())));
    send(ToTransient::Sync(7));
    let (dropped, count) = mpsc::unbounded_channel();
    let incoming = Incoming::new(Filters::with_limit(1 << 20), Arc::new(|_| 1), move || dropped.send(()).unwrap());
    let mut serving = incoming.serve(UnboundedReceiverStream::new(frames), out).boxed();
    for _ in 0..15 {
        assert!((&mut serving).now_or_never().is_none());
        let last = std::iter::from_fn(|| answers.try_recv().ok()).last().expect("a turn without an answer");
        if matches!(frame::decode(&last.unwrap()), Ok(FromTransient::Synced(7))) {
            return assert!(count.len() > 8000);
        }
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    panic!("the ping has waited for 1.5 s");
}

#[tokio::test(start_paused = true)]
async fn a_hint_answers_only_its_own_messages_and_they_stay_charged_until_their_receipt() {
    let pair = Pair::new(2).await;
    let (peer, _) = pair.peers.wanting(&TOPIC.parse().unwrap()).pop().unwrap();
    let large = Publication { body: vec![0; 1 << 20].into(), ..job() };
    let mut answers = [job(), large].map(|message| peer.send(message));
    let (hint, charged) = (peer.next_hint(1 << 20).unwrap(), peer.window().used());
    peer.on_stored(&Hint { receiver_epoch: NodeEpoch::FIRST, ..hint.clone() }, 8);
    assert_eq!(answers[0].try_recv().err(), Some(TryRecvError::Empty), "that hint was for a former epoch");
    peer.on_stored(&hint, 9);
    assert!(matches!(answers.each_mut().map(oneshot::Receiver::try_recv), [Ok(PeerReceipt::Hinted(_)), Err(_)]));
    assert_eq!((peer.next_hint(1 << 20).unwrap().messages.len(), peer.window().used()), (0, charged));
    pair.answer(&FromTransient::Receipt { number: 2, matched: 1 }).await;
    assert_eq!(peer.window().used(), 0);
}

#[tokio::test]
async fn a_hint_brings_only_what_no_stream_has_brought_also_after_a_restart_of_its_sender() {
    let (node, first, (delivered, mut deliveries)) = (NodeId::new(2), NodeEpoch::FIRST, mpsc::unbounded_channel());
    let deliver = move |message: Publication| delivered.send(message.expiry.unwrap()).map_or(0, |()| 1);
    let incoming = Incoming::new(Filters::with_limit(1 << 20), Arc::new(deliver), || ());
    let marked = |mark| Publication { expiry: Some(mark), ..job() };
    for (epoch, mark) in [(first, 11), (first.next(), 21)] {
        let message = ToTransient::Message(Box::new(Numbered { number: 1, message: marked(mark) }));
        let frames = [ToTransient::Hello { node, epoch }, message].map(|frame| Ok(frame::encode(&frame)));
        let (out, _answers) = mpsc::unbounded_channel();
        incoming.clone().serve(futures::stream::iter(frames), out).await.unwrap();
    }
    let messages = vec![marked(11), marked(12)];
    let hint = Hint { sender: node, sender_epoch: first, receiver_epoch: NodeEpoch::new(3), first: 1, messages };
    for _ in 0..2 {
        incoming.forget_senders(&[(node, None)].into());
        incoming.receive_hint(&hint, &incoming.epoch().1, &mut Incoming::intake()).await;
    }
    assert_eq!(std::iter::from_fn(|| deliveries.try_recv().ok()).collect::<Vec<_>>(), [11, 21, 12]);
}

/// A barrier costs each CONNECT a round of heartbeats.
#[tokio::test(start_paused = true)]
async fn only_subscriptions_above_qos_0_call_for_barriers() {
    let (pair, own, filter) = (Pair::new(2).await, Filters::with_limit(1 << 20), TOPIC.parse().unwrap());
    let steps =
        [(Some(QoS::ExactlyOnce), true), (Some(QoS::AtMostOnce), false), (Some(QoS::AtLeastOnce), true), (None, false)];
    for (change, (qos, expected)) in (2..).zip(steps) {
        pair.answer(&FromTransient::Change { change, filter: TOPIC.into(), qos }).await;
        own.remove(&filter, ConnectionId::new(1));
        if let Some(qos) = qos {
            let options = Options { qos, no_local: false, retain_as_published: false, identifier: None };
            own.insert(&filter, ConnectionId::new(1), options);
        }
        assert_eq!([pair.peers.any_needs_receipts(), own.need_receipts()], [expected; 2], "{qos:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_for_hints_only_when_it_brings_a_message() {
    let (incoming, (out, answers)) =
        (Incoming::new(Filters::with_limit(1 << 20), Arc::new(|_| 1), || ()), mpsc::unbounded_channel());
    let frames = [
        ToTransient::Hello { node: NodeId::new(2), epoch: NodeEpoch::FIRST },
        ToTransient::AfterHints(7),
        ToTransient::Sync(1),
        ToTransient::Message(Box::new(Numbered { number: 1, message: job() })),
    ];
    let mut serving =
        incoming.clone().serve(futures::stream::iter(frames.map(|frame| Ok(frame::encode(&frame)))), out).boxed();
    assert!((&mut serving).now_or_never().is_none());
    assert_eq!(answers.len(), 2, "the state and the answer to the sync");
    incoming.note_hints_delivered(7);
    serving.await.unwrap();
    assert_eq!(answers.len(), 3);
}
