//! Publishes of one session that wait to be routed, in order.

use std::collections::VecDeque;
use std::time::Duration;

use covey_codec::QoS;
use covey_core::shard::Outcome;
use covey_mqtt::budget::{ALLOWANCE, Backlog, Budget, Charge};
use covey_mqtt::session::{Message, age};
use futures::future::{BoxFuture, FutureExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::retained_write::RetainedWrite;
use super::retaining::{Receipts, Retaining, RetainingGuard};
use super::will_wait::{SAME_TOPIC_PATIENCE, WillTopic};
use crate::publish::{PendingAck, message};

/// Bytes of waiting QoS 0 messages above which their client is paused, until half of that is left (docs/adr/0058-bursts.md). Those
/// that come nevertheless are dropped and counted.
const MAX_QOS_0_BYTES: usize = 1 << 20;
/// Time from the first pause after which there is no further one until the queue has been empty. The client's pings and
/// acknowledgements wait behind its messages.
const PAUSE_PATIENCE: Duration = Duration::from_secs(5);
/// Most bytes of a publish that is committed together with others.
const MAX_TOGETHER_BYTES: usize = 16 << 10;
/// Longest time that publishes wait for a SUBSCRIBE before them, from its arrival on.
const SUBSCRIBE_PATIENCE: Duration = Duration::from_secs(5);

/// Publishes that wait to be routed, in order. A message waits if it is retained or has QoS 2, if the lease is not
/// valid, if another one waits before it, or if a SUBSCRIBE that came before it is not answered: a client that subscribes
/// to the answer and asks at once must get it.
///
/// QoS 1 and 2 are bounded by what the connection lets a client have unacknowledged, QoS 0 by [`MAX_QOS_0_BYTES`].
#[derive(Debug, Default)]
pub(super) struct PublishQueue {
    /// Oldest first.
    waiting: VecDeque<QueuedPublish>,
    /// Bytes of the QoS 0 messages in `waiting`.
    qos_0_bytes: usize,
    /// `None` if the client was not paused since the queue was empty.
    pauses: Option<Box<Pauses>>,
    /// Cancelled when the task that routes the waiting messages ends; `None` if there is no such task and nothing is left.
    routing: Option<CancellationToken>,
    /// The last SUBSCRIBE; `None` before the first one.
    subscribed: Option<Subscribing>,
    /// `None` until [`Self::retaining`] is called. Many clients never publish through the queue.
    retaining: Option<Box<Retaining>>,
    /// Bytes of the QoS 1 and 2 publishes that were pushed and are not routed. Their connection is charged for them while it lasts.
    unrouted_bytes: usize,
    /// `None` while the connection lasts.
    ended: Option<Box<EndOfConnection>>,
}

#[derive(Debug)]
struct EndOfConnection {
    /// True after a normal DISCONNECT.
    has_disconnected: bool,
    /// True if the connection still held the session.
    was_owner: bool,
    /// For the unrouted publishes. A client could otherwise leave them behind with one connection after the other.
    charge: Charge,
    /// Topic of the will that waits for these publishes, and the time from which those to that topic are dropped.
    will: Option<(WillTopic, Instant)>,
}

/// The pauses of a client that sends QoS 0 messages faster than they are routed.
#[derive(Debug)]
struct Pauses {
    /// End of the last one.
    until: Instant,
    /// Dropped to end the present one.
    present: Option<oneshot::Sender<()>>,
}

/// A SUBSCRIBE, and all before it, for which later publishes wait.
#[derive(Debug, Clone)]
pub(super) struct Subscribing {
    /// Cancelled when they are answered.
    answered: CancellationToken,
    /// End of the wait: a shard without a majority must not stop messages for the others.
    until: Instant,
}

impl Subscribing {
    /// Waits until they are answered, at most until `until`.
    pub(super) async fn wait(&self) {
        timeout_at(self.until, self.answered.cancelled()).await.ok();
    }
}

/// A publish that waits to be routed.
#[derive(Debug)]
pub(super) struct QueuedPublish {
    /// The publish.
    pub(super) message: Message,
    /// Bytes of memory that a publish of QoS 1 or 2 takes until it is routed, with its copy of the client id; 0 for QoS 0.
    pub(super) bytes: usize,
    /// `None` for QoS 0 and 1.
    pub(super) reservation: Option<Reservation>,
    /// Receives the result.
    pub(super) routed: oneshot::Sender<Routed>,
    /// The SUBSCRIBEs before it. Set by [`PublishQueue::push`].
    pub(super) subscribed: Option<Subscribing>,
    /// Set if it shares the write of an earlier retained publish.
    pub(super) write: Option<RetainedWrite>,
    /// `None` if the message does not expire, or its expiry is [fixed](Self::fix_expiry).
    pub(super) lifetime: Option<Lifetime>,
}

/// The Message Expiry Interval of a publish, and the time from which it counts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    seconds: u32,
    since: Instant,
}

impl Lifetime {
    /// Returns a lifetime of so many seconds from now.
    pub(super) fn begin(seconds: u32) -> Self {
        Self { seconds, since: Instant::now() }
    }

    /// Sets `expiry` to the seconds that are left. Returns whether the message has expired.
    pub(super) fn update(self, expiry: &mut Option<u32>) -> bool {
        *expiry = Some(self.seconds);
        age(expiry, self.since.elapsed())
    }
}

/// Reservation of the packet id of a QoS 2 publish.
#[derive(Debug)]
pub(super) enum Reservation {
    /// A transient session has reserved it.
    New,
    /// A transient session has received it before, and the client has not released it.
    Repeated,
    /// Receives the answer from the shard of a durable session.
    Requested(oneshot::Receiver<Outcome>),
    /// That answer; `None` if the epoch has ended.
    Answered(Option<Box<Outcome>>),
}

impl Reservation {
    /// Returns whether the shard has not reserved it, or not yet.
    pub(super) fn is_in_doubt(&self) -> bool {
        match self {
            Self::New | Self::Repeated => false,
            Self::Requested(_) => true,
            Self::Answered(answer) => {
                !matches!(answer.as_deref(), Some(Outcome::Qos2Begun { .. } | Outcome::Qos2Repeated { .. }))
            }
        }
    }

    /// Waits until it is no longer [`Requested`](Self::Requested). Cancel safe.
    pub(super) async fn settle(&mut self) {
        if let Self::Requested(answer) = self {
            *self = Self::Answered(answer.await.ok().map(Box::new));
        }
    }
}

/// Result of routing a publish: its place in the order is fixed.
#[derive(Debug)]
pub(super) enum Routed {
    /// Routed; waits for the receipts.
    Pending(PendingAck),
    /// Stored and routed; the next retained publish of its topic waits for the receipts too.
    Retained(Receipts, RetainingGuard),
    /// The retained group is full.
    Refused,
    /// A QoS 2 packet id that was received before and not released.
    Repeated,
    /// It has expired in the queue, and is acknowledged without being routed ([MQTT-3.3.2-5]).
    Expired,
    /// A later connection of the client has written to the retained topic. The publish is dropped and gets no answer.
    Fenced,
}

/// The queue has no room for a QoS 0 message.
#[derive(Debug)]
pub(super) struct Overfull;

impl PublishQueue {
    /// Returns the retained publishes that have left the queue and have no answer.
    pub(super) fn retaining(&mut self) -> &mut Retaining {
        self.retaining.get_or_insert_default()
    }

    /// Notes the end of the connection. The node is charged for the publishes that it leaves behind.
    pub(super) fn end_connection(&mut self, has_disconnected: bool, was_owner: bool, node: &Budget) {
        let charge = node.charge(self.unrouted_bytes);
        self.ended = Some(Box::new(EndOfConnection { has_disconnected, was_owner, charge, will: None }));
    }

    /// Notes that the will of the connection, which has ended, waits for its publishes. Returns [`routed`](Self::routed).
    pub(super) fn put_will_behind(&mut self, topic: WillTopic) -> Option<CancellationToken> {
        self.ended.as_mut()?.will = Some((topic, Instant::now() + SAME_TOPIC_PATIENCE));
        self.routed()
    }

    /// Returns whether a publish that is not being stored yet might follow the will of its topic.
    pub(super) fn is_too_late_for_will(&self, publish: &QueuedPublish) -> bool {
        let will = self.ended.as_ref().and_then(|ended| ended.will).filter(|_| publish.write.is_none());
        will.is_some_and(|(topic, from)| Instant::now() >= from && topic == WillTopic::of(&publish.message.topic))
    }

    /// Returns whether the connection has ended with a normal DISCONNECT; `None` while it lasts.
    pub(super) fn has_disconnected(&self) -> Option<bool> {
        self.ended.as_ref().map(|ended| ended.has_disconnected)
    }

    /// Returns whether the connection has ended while it still held the session.
    pub(super) fn has_ended_as_owner(&self) -> bool {
        self.ended.as_ref().is_some_and(|ended| ended.was_owner)
    }

    /// Notes that publishes with these [bytes](QueuedPublish::bytes) are routed or dropped.
    pub(super) fn release(&mut self, bytes: usize) {
        self.unrouted_bytes -= bytes;
        if let Some(ended) = &mut self.ended {
            ended.charge.set(self.unrouted_bytes);
        }
    }

    /// Returns whether a publish must wait for those before it.
    pub(super) fn is_busy(&self) -> bool {
        self.routing.is_some()
            || !self.waiting.is_empty()
            || self.subscribed.as_ref().is_some_and(|one| !one.answered.is_cancelled())
    }

    /// Notes a SUBSCRIBE, or an UNSUBSCRIBE that must keep its place among them. It is answered when the guard is dropped,
    /// which must not be before the token of the former one is cancelled.
    pub(super) fn subscribe(&mut self) -> (Option<CancellationToken>, DropGuard) {
        let answered = CancellationToken::new();
        let subscribing = Subscribing { answered: answered.clone(), until: Instant::now() + SUBSCRIBE_PATIENCE };
        (self.subscribed.replace(subscribing).map(|former| former.answered), answered.drop_guard())
    }

    /// Queues a publish, and charges the node for one of QoS 0. Returns a guard if a task that routes the queue must
    /// be started, which holds it to its end.
    ///
    /// # Errors
    /// Returns [`Overfull`] if a QoS 0 message does not fit.
    pub(super) fn push(
        &mut self,
        mut publish: QueuedPublish,
        backlog: &Backlog,
    ) -> Result<Option<DropGuard>, Overfull> {
        // A large one has nearly all of its buffer.
        if message::size(&publish.message) < ALLOWANCE {
            publish.message = message::detached(&publish.message);
        }
        let bytes = qos_0_bytes(&publish.message);
        if publish.message.qos == QoS::AtMostOnce {
            if self.qos_0_bytes > MAX_QOS_0_BYTES {
                return Err(Overfull);
            }
            let mut payload = std::mem::take(&mut publish.message.payload);
            let beside = if self.waiting.is_empty() { 0 } else { self.qos_0_bytes };
            if backlog.node().is_exceeded() && beside + bytes > ALLOWANCE {
                payload = backlog.borrow_for(payload, bytes).ok_or(Overfull)?;
            }
            publish.message.payload = backlog.node().attach(payload, bytes);
        }
        self.qos_0_bytes += bytes;
        self.unrouted_bytes += publish.bytes;
        publish.subscribed.clone_from(&self.subscribed);
        self.waiting.push_back(publish);
        Ok(self.routing.is_none().then(|| self.routing.insert(CancellationToken::new()).clone().drop_guard()))
    }

    /// Returns a future until whose end the client should not be read; `None` if it may go on.
    pub(super) fn pause(&mut self) -> Option<BoxFuture<'static, ()>> {
        if self.qos_0_bytes <= MAX_QOS_0_BYTES {
            return None;
        }
        let now = Instant::now();
        let pauses = self.pauses.get_or_insert_with(|| Box::new(Pauses { until: now + PAUSE_PATIENCE, present: None }));
        (now < pauses.until).then(|| {
            let (present, is_over) = oneshot::channel();
            pauses.present = Some(present);
            timeout_at(pauses.until, is_over).map(drop).boxed()
        })
    }

    /// Returns a token that is cancelled when the waiting publishes are routed or given up; `None` if none waits.
    pub(super) fn routed(&self) -> Option<CancellationToken> {
        self.routing.clone()
    }

    /// Returns a future that resolves when the present publishes are routed and the SUBSCRIBEs are answered, or given up.
    pub(super) fn finished(&self) -> impl Future<Output = ()> + Send + use<> {
        let (routed, answered) = (self.routed(), self.subscribed.as_ref().map(|last| last.answered.clone()));
        async move {
            if let Some(routed) = routed {
                routed.cancelled().await;
            }
            if let Some(answered) = answered {
                answered.cancelled().await;
            }
        }
    }

    /// Takes the oldest publish.
    pub(super) fn pop(&mut self) -> Option<QueuedPublish> {
        let next = self.waiting.pop_front();
        self.qos_0_bytes -= next.as_ref().map_or(0, |next| qos_0_bytes(&next.message));
        if let Some(pauses) = self.pauses.as_mut().filter(|_| self.qos_0_bytes <= MAX_QOS_0_BYTES / 2) {
            pauses.present = None;
        }
        self.pauses.take_if(|_| next.is_none());
        next
    }

    /// Returns the publish that was taken last to its place.
    pub(super) fn put_back(&mut self, publish: QueuedPublish) {
        self.qos_0_bytes += qos_0_bytes(&publish.message);
        self.waiting.push_front(publish);
    }

    /// Returns the waiting publishes, oldest first.
    pub(super) fn waiting(&mut self) -> impl Iterator<Item = &mut QueuedPublish> {
        self.waiting.iter_mut()
    }

    /// Notes that the publishes which have left the queue will not be routed. Returns the number of the waiting ones of QoS 0.
    pub(super) fn give_up(&mut self) -> usize {
        let waiting: usize = self.waiting.iter().map(|publish| publish.bytes).sum();
        self.release(self.unrouted_bytes - waiting);
        self.waiting.iter().filter(|publish| publish.message.qos == QoS::AtMostOnce).count()
    }

    /// Returns whether the task that routes the queue must end, because nothing waits. The next publish is then routed at
    /// once, or starts another task.
    pub(super) fn end(&mut self) -> bool {
        if self.waiting.is_empty() {
            // A burst has left capacity behind that no budget counts.
            (self.waiting, self.routing) = Default::default();
        }
        self.routing.is_none()
    }
}

impl QueuedPublish {
    /// Returns a publish and the receiver of its result.
    pub(super) fn new(
        message: Message,
        client: &str,
        reservation: Option<Reservation>,
    ) -> (Self, oneshot::Receiver<Routed>) {
        let (routed, receiver) = oneshot::channel();
        let bytes = if message.qos == QoS::AtMostOnce { 0 } else { message::size(&message) + client.len() };
        let lifetime = message.properties.message_expiry_interval.map(Lifetime::begin);
        (Self { message, bytes, reservation, routed, subscribed: None, write: None, lifetime }, receiver)
    }

    /// Sets the expiry with which a retained message is stored, and keeps it from expiring during the write. The retained group counts
    /// from its commit on, and present subscribers have to get what new ones will.
    pub(super) fn fix_expiry(&mut self) {
        self.lifetime.take_if(|lifetime| !lifetime.update(&mut self.message.properties.message_expiry_interval));
    }

    /// Returns whether its commit must not overlap with that of another publish of the session: it has to wait for
    /// SUBSCRIBEs, or is so large that many of them must not be in memory.
    pub(super) fn is_alone(&self) -> bool {
        self.subscribed.as_ref().is_some_and(|one| !one.answered.is_cancelled())
            || message::size(&self.message) > MAX_TOGETHER_BYTES
    }
}

/// Returns the bytes that a waiting QoS 0 message is charged; 0 for QoS 1 and 2.
fn qos_0_bytes(message: &Message) -> usize {
    if message.qos == QoS::AtMostOnce { message::size(message) } else { 0 }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use covey_codec::MqttStr;
    use covey_codec::packet::PublishProperties;
    use covey_mqtt::budget::Overdraft;

    use super::*;

    fn backlog(limit: usize) -> Backlog {
        Backlog::new(Overdraft::new(Budget::new(limit)), "user")
    }

    /// The part of a single user is a twelfth of the budget. Each queue is that of another connection.
    #[test]
    fn above_the_budget_large_messages_at_qos_0_wait_only_as_far_as_their_user_can_borrow() {
        let backlog = backlog(12 * 350_000);
        let _others = backlog.node().charge(12 * 350_000 + 1);
        let queue = |_| {
            let (topic, payload, properties) =
                (message::text("a"), vec![0; 100_000].into(), PublishProperties::default());
            let (message, mut queue) =
                (Message { topic, payload, qos: QoS::AtMostOnce, retain: true, properties }, PublishQueue::default());
            queue.push(QueuedPublish::new(message, "c", None).0, &backlog).ok().map(|_| queue)
        };
        for _ in 0..2 {
            assert_eq!((0..10).map_while(queue).collect::<Vec<_>>().len(), 3);
        }
    }

    #[test]
    fn a_small_publish_does_not_keep_the_buffer_from_which_it_was_read() {
        let (mut queue, buffer) = (PublishQueue::default(), Bytes::from(vec![b'a'; 16 << 10]));
        let text = MqttStr::from_utf8(buffer.slice(..9)).unwrap();
        let properties = PublishProperties {
            message_expiry_interval: Some(7),
            user_properties: vec![(text.clone(), text.clone())],
            ..PublishProperties::default()
        };
        let message =
            Message { topic: text, payload: buffer.slice(..5), qos: QoS::ExactlyOnce, retain: true, properties };
        let publish = QueuedPublish::new(message.clone(), "c", None).0;
        queue.push(publish, &backlog(0)).unwrap();
        let queued = queue.pop().unwrap().message;
        assert_eq!(queued, message);
        drop(message);
        assert!(buffer.is_unique());
    }

    #[tokio::test(start_paused = true)]
    async fn all_publishes_together_wait_five_seconds_for_a_subscribe_without_an_answer() {
        let (mut queue, began) = (PublishQueue::default(), Instant::now());
        let _unanswered = queue.subscribe();
        for _ in 0..10 {
            let message = Message {
                topic: message::text("a"),
                payload: Bytes::new(),
                qos: QoS::AtLeastOnce,
                retain: false,
                properties: PublishProperties::default(),
            };
            queue.push(QueuedPublish::new(message, "c", None).0, &backlog(0)).unwrap();
        }
        while let Some(publish) = queue.pop() {
            publish.subscribed.unwrap().wait().await;
        }
        assert!(queue.end());
        assert_eq!(began.elapsed().as_secs(), 5);
    }

    /// Queues messages of 10 KiB at QoS 0 and returns the first pause; `None` if one is dropped before that.
    fn fill(queue: &mut PublishQueue) -> Option<BoxFuture<'static, ()>> {
        loop {
            let (topic, payload, properties) =
                (message::text("a"), vec![0; 10 << 10].into(), PublishProperties::default());
            let message = Message { topic, payload, qos: QoS::AtMostOnce, retain: true, properties };
            let publish = QueuedPublish::new(message, "c", None).0;
            queue.push(publish, &backlog(usize::MAX)).ok()?;
            if let Some(pause) = queue.pause() {
                return Some(pause);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_paused_before_its_qos_0_is_dropped_but_for_five_seconds_in_all() {
        let (mut queue, began) = (PublishQueue::default(), Instant::now());
        let mut pause = fill(&mut queue).unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;
        while (&mut pause).now_or_never().is_none() {
            queue.pop().unwrap();
        }
        assert_eq!(queue.waiting.len(), 49);
        fill(&mut queue).unwrap().await;
        assert_eq!(began.elapsed(), PAUSE_PATIENCE);
        assert!(fill(&mut queue).is_none());

        while queue.pop().is_some() {}
        assert!(fill(&mut queue).is_some());
        while !queue.end() {
            queue.pop();
        }
        assert_eq!(queue.waiting.capacity(), 0);
    }
}
