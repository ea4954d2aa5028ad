//! Streams that other nodes opened: they publish to the transient sessions here and follow their filters.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use covey_core::meta::Hint;
use covey_core::shard::Publication;
use covey_types::{NodeEpoch, NodeId};
use futures::{Stream, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::debug;

use super::filters::Filters;
use super::wire::{FromTransient, Numbered, ToTransient};
use crate::frame;
use crate::intake::Intake;
use covey_contract::proto::Frame;

/// Time after which the sender of QoS 0 messages gets an answer. Its pings wait behind these messages, which have no receipt, so it
/// would take a slow stream for a silent one.
const ANSWER_INTERVAL: Duration = Duration::from_millis(100);
/// Most messages that are delivered before the connections run. All may be for one session, whose queue may take only 1,000.
const MESSAGES_PER_TURN: usize = 128;

/// Delivers a message to the sessions here and returns the number that matched.
pub(crate) type Deliver = Arc<dyn Fn(Publication) -> u32 + Send + Sync>;

/// Number of the last message received, by sender and by its epoch. Only the last epoch may use a stream; earlier ones may have hints.
type Received = HashMap<NodeId, BTreeMap<NodeEpoch, u64>>;

/// The streams of one sender. It has given up a stream before it opens the next, but what it wrote may still arrive.
#[derive(Debug, Default)]
struct Streams {
    /// Number of the last stream, in the order of the hellos.
    accepted: u64,
    /// Number of the newest stream that has brought a message.
    delivering: u64,
    /// Time of the last frame after a hello; `None` before the first.
    heard: Option<Instant>,
}

impl Streams {
    fn note_delivering(&mut self, stream: u64) {
        self.delivering = self.delivering.max(stream);
    }
}

/// State of the accepted streams within one epoch of this node.
pub(crate) struct Incoming {
    /// Subscriptions of the sessions here.
    filters: Arc<Filters>,
    /// Delivers a message to them.
    deliver: Deliver,
    /// Counts a QoS 0 message that was dropped because they lag.
    on_dropped: Box<dyn Fn() + Send + Sync>,
    /// Numbers of the senders.
    received: Mutex<Received>,
    /// Streams by sender. Each has its own lock, so that QoS 0 messages of different senders are delivered in parallel.
    streams: Mutex<HashMap<NodeId, Arc<Mutex<Streams>>>>,
    /// Per node, the change of the filters up to which it knows them. Each has its own channel, so the answers of one node wake no
    /// SUBSCRIBE that waits for another one.
    known: Mutex<HashMap<NodeId, watch::Sender<Option<u64>>>>,
    /// Log index of meta up to which the hints for this node are delivered.
    hints_delivered: watch::Sender<u64>,
    /// The present epoch, and a token that the next one cancels, which ends its streams.
    epoch: Mutex<(Option<NodeEpoch>, CancellationToken)>,
}

impl std::fmt::Debug for Incoming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Incoming").finish_non_exhaustive()
    }
}

impl Incoming {
    pub(crate) fn new(
        filters: Arc<Filters>,
        deliver: Deliver,
        on_dropped: impl Fn() + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            filters,
            deliver,
            on_dropped: Box::new(on_dropped),
            received: Mutex::default(),
            streams: Mutex::default(),
            known: Mutex::default(),
            hints_delivered: watch::Sender::default(),
            epoch: Mutex::default(),
        })
    }

    /// Handles a change of this node's epoch: numbers and filters of the former one are void, and its streams end.
    pub(crate) fn reset(&self, epoch: NodeEpoch) {
        // Locked to the end, so that no stream of the new epoch begins with the old numbers or filters.
        let mut present = self.epoch.lock();
        std::mem::replace(&mut *present, (Some(epoch), CancellationToken::new())).1.cancel();
        self.received.lock().clear();
        self.filters.reset(epoch);
        self.known.lock().retain(|_, known| {
            known.send_replace(None);
            known.receiver_count() > 0
        });
    }

    /// Returns the epoch of the last [`reset`](Self::reset), and a token that the next one cancels.
    pub(super) fn epoch(&self) -> (Option<NodeEpoch>, CancellationToken) {
        self.epoch.lock().clone()
    }

    /// Returns the pacing for a task that delivers messages of other nodes.
    pub(super) fn intake() -> Intake {
        Intake::handling(MESSAGES_PER_TURN)
    }

    /// Delivers those messages of a hint that no stream and no other hint has brought.
    pub(super) async fn receive_hint(&self, hint: &Hint, over: &CancellationToken, intake: &mut Intake) {
        for (number, message) in (hint.first..).zip(&hint.messages) {
            let receive = || {
                let Ok(mut received) = self.received_unless(over) else { return };
                let last = received.entry(hint.sender).or_default().entry(hint.sender_epoch).or_default();
                if number > *last {
                    *last = number;
                    (self.deliver)(message.clone());
                }
            };
            intake.handle(receive).await;
        }
    }

    pub(super) fn note_hints_delivered(&self, index: u64) {
        self.hints_delivered.send_modify(|delivered| *delivered = index.max(*delivered));
    }

    /// Waits until meta is applied and the hints for this node are delivered up to a log index. Returns how far they are.
    pub(crate) async fn until_hints_delivered(&self, index: u64) -> u64 {
        // Cannot fail: `self` owns the sender.
        self.hints_delivered.subscribe().wait_for(|delivered| *delivered >= index).await.map_or(index, |index| *index)
    }

    /// Forgets the numbers of each sender's epochs up to the given one, except its last. None of them may have a hint left.
    pub(super) fn forget_senders(&self, ended: &HashMap<NodeId, Option<NodeEpoch>>) {
        for (node, epochs) in &mut *self.received.lock() {
            let (last, ended) = (epochs.keys().next_back().copied(), ended.get(node).copied().flatten());
            epochs.retain(|epoch, _| Some(*epoch) == last || Some(*epoch) > ended);
        }
    }

    /// Returns whether a node has sent a frame on one of its streams within the time.
    pub(crate) fn is_called_by(&self, node: NodeId, within: Duration) -> bool {
        let streams = self.streams.lock().get(&node).cloned();
        streams.and_then(|streams| streams.lock().heard).is_some_and(|heard| heard.elapsed() < within)
    }

    /// Waits until all these nodes know the filters up to the change.
    pub(crate) async fn known_by(&self, nodes: &[NodeId], change: u64) {
        for node in nodes {
            let mut known = self.known.lock().entry(*node).or_default().subscribe();
            // Cannot fail: a sender is kept while it has receivers.
            drop(known.wait_for(|known| *known >= Some(change)).await);
        }
    }

    /// Serves one stream until it breaks or the epoch is over.
    ///
    /// # Errors
    /// Returns the status with which the stream is closed.
    pub(crate) async fn serve(
        self: Arc<Self>,
        frames: impl Stream<Item = Result<Frame, Status>> + Send + Unpin,
        out: mpsc::UnboundedSender<Result<Frame, Status>>,
    ) -> Result<(), Status> {
        let (_, over) = self.epoch();
        over.run_until_cancelled(self.serve_epoch(frames, out, &over)).await.unwrap_or_else(|| Err(epoch_over()))
    }

    /// A stream may still handle frames after `over` is cancelled. So it checks `over` under the lock of each state that
    /// [`reset`](Self::reset) clears.
    async fn serve_epoch(
        &self,
        mut frames: impl Stream<Item = Result<Frame, Status>> + Send + Unpin,
        out: mpsc::UnboundedSender<Result<Frame, Status>>,
        over: &CancellationToken,
    ) -> Result<(), Status> {
        let first = frames.next().await.ok_or_else(|| Status::cancelled("the stream ended before the hello"))??;
        let ToTransient::Hello { node, epoch } = frame::decode(&first)? else {
            return Err(Status::invalid_argument("the first frame must be a hello"));
        };
        // Still locked while it follows the filters, or it could get a later epoch together with this number.
        self.filters.follow(*last_number(&mut *self.received_unless(over)?, node, epoch)?, out.clone());
        let streams = self.streams.lock().entry(node).or_default().clone();
        let stream = {
            let mut streams = streams.lock();
            streams.accepted += 1;
            streams.accepted
        };
        debug!(%node, epoch = epoch.get(), "transient stream accepted");
        let (mut answered, mut intake, mut after_hints) = (Instant::now(), Self::intake(), None);
        while let Some(frame) = intake.next(&mut frames).await {
            let frame = frame::receive(frame)?;
            streams.lock().heard = Some(Instant::now());
            // The wait begins at the next message. A sender that has just started needs the answer to its `Sync` for a lease.
            let is_message = matches!(frame, ToTransient::Message(_) | ToTransient::Qos0(_));
            if let Some(index) = after_hints.take_if(|_| is_message) {
                tokio::select! {
                    biased;
                    _ = self.until_hints_delivered(index) => {}
                    () = out.closed() => break,
                }
            }
            match frame {
                ToTransient::Hello { .. } => return Err(Status::invalid_argument("a second hello")),
                ToTransient::Message(numbered) => {
                    let number = numbered.number;
                    // A subscriber at QoS 0 gets it too, and no older message of a former stream may follow it.
                    streams.lock().note_delivering(stream);
                    let matched = intake.handle(|| self.receive(node, epoch, *numbered, over)).await?;
                    answer(&out, &FromTransient::Receipt { number, matched })?;
                }
                ToTransient::Qos0(message) => {
                    match intake.handle_qos0(|| self.receive_qos0(&streams, stream, message)).await {
                        Some(received) => received?,
                        None => (self.on_dropped)(),
                    }
                    if answered.elapsed() >= ANSWER_INTERVAL {
                        answered = Instant::now();
                        answer(&out, &FromTransient::Synced(0))?;
                    }
                }
                ToTransient::AfterHints(index) => after_hints = Some(index),
                ToTransient::Sync(id) => answer(&out, &FromTransient::Synced(id))?,
                ToTransient::Known(change) => self.note_known(node, change, over),
            }
        }
        Ok(())
    }

    pub(super) fn note_known(&self, node: NodeId, change: u64, over: &CancellationToken) {
        let mut known = self.known.lock();
        if !over.is_cancelled() {
            // A late frame of an earlier stream must not lower it.
            known.entry(node).or_default().send_modify(|known| *known = Some(change).max(*known));
        }
    }

    /// Delivers the message if its number is the next one and returns the number of matching sessions, 1 for a
    /// repetition. Fails for any other number.
    fn receive(
        &self,
        node: NodeId,
        epoch: NodeEpoch,
        numbered: Numbered,
        over: &CancellationToken,
    ) -> Result<u32, Status> {
        let Numbered { number, message } = numbered;
        // Locked during the delivery: two streams of one sender must not deliver out of order.
        let mut received = self.received_unless(over)?;
        let last = last_number(&mut received, node, epoch)?;
        if number > *last + 1 {
            return Err(Status::failed_precondition("the number is not the next one"));
        }
        if number <= *last {
            return Ok(1);
        }
        *last = number;
        Ok((self.deliver)(message))
    }

    /// Delivers a QoS 0 message. Fails if a later stream has brought one, which this message must not follow
    /// ([MQTT-4.6.0-5]).
    fn receive_qos0(&self, streams: &Mutex<Streams>, stream: u64, message: Publication) -> Result<(), Status> {
        // Locked during the delivery, or a message of the next stream could overtake this one.
        let mut streams = streams.lock();
        if stream < streams.delivering {
            return Err(Status::cancelled("a later stream has replaced this one"));
        }
        streams.note_delivering(stream);
        (self.deliver)(message);
        Ok(())
    }

    /// Locks the numbers of the received messages. Fails if they belong to a later epoch than `over` does.
    fn received_unless(&self, over: &CancellationToken) -> Result<MutexGuard<'_, Received>, Status> {
        let received = self.received.lock();
        if over.is_cancelled() { Err(epoch_over()) } else { Ok(received) }
    }
}

/// Returns the number of the last message from a sender. Fails if a later epoch of it has opened a stream.
fn last_number(received: &mut Received, node: NodeId, epoch: NodeEpoch) -> Result<&mut u64, Status> {
    let epochs = received.entry(node).or_default();
    if epochs.keys().next_back() > Some(&epoch) { Err(epoch_over()) } else { Ok(epochs.entry(epoch).or_default()) }
}

fn epoch_over() -> Status {
    Status::cancelled("the epoch is over; open a new stream")
}

fn answer(out: &mpsc::UnboundedSender<Result<Frame, Status>>, answer: &FromTransient) -> Result<(), Status> {
    out.send(Ok(frame::encode(answer))).map_err(|_| Status::cancelled("stream closed"))
}
