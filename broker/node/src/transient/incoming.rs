//! Streams that other nodes opened: they publish to the transient sessions here and follow their filters.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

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

/// Per sender, its epoch and the number of the last message received.
type Received = HashMap<NodeId, (NodeEpoch, u64)>;

/// The streams of one sender. It has given up a stream before it opens the next, but what it wrote may still arrive.
#[derive(Debug, Default)]
struct Streams {
    /// Number of the last stream, in the order of the hellos.
    accepted: u64,
    /// Number of the newest stream that has brought a QoS 0 message.
    delivering: u64,
    /// Time of the last frame after a hello; `None` before the first.
    heard: Option<Instant>,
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
    /// Per node, the change of the filters up to which it knows them.
    known: watch::Sender<HashMap<NodeId, u64>>,
    /// Cancelled when the present epoch ends, which ends its streams.
    over: Mutex<CancellationToken>,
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
            known: watch::channel(HashMap::new()).0,
            over: Mutex::default(),
        })
    }

    /// Handles a change of this node's epoch: numbers and filters of the former one are void, and its streams end.
    pub(crate) fn reset(&self, epoch: NodeEpoch) {
        // Locked to the end, so that no stream of the new epoch begins with the old numbers or filters.
        let mut over = self.over.lock();
        std::mem::take(&mut *over).cancel();
        self.received.lock().clear();
        self.filters.reset(epoch);
        self.known.send_modify(HashMap::clear);
    }

    /// Returns whether a node has sent a frame on one of its streams within the time.
    pub(crate) fn is_called_by(&self, node: NodeId, within: Duration) -> bool {
        let streams = self.streams.lock().get(&node).cloned();
        streams.and_then(|streams| streams.lock().heard).is_some_and(|heard| heard.elapsed() < within)
    }

    /// Waits until all these nodes know the filters up to the change.
    pub(crate) async fn known_by(&self, nodes: &[NodeId], change: u64) {
        let knows = |known: &HashMap<NodeId, u64>| nodes.iter().all(|node| known.get(node) >= Some(&change));
        // Cannot fail: `self` owns the sender.
        drop(self.known.subscribe().wait_for(|known| knows(known)).await);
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
        let over = self.over.lock().clone();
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
        {
            // Still locked while it follows the filters, or it could get a later epoch together with this number.
            let mut received = self.received_unless(over)?;
            let entry = received.entry(node).or_insert((epoch, 0));
            if entry.0 < epoch {
                *entry = (epoch, 0);
            }
            self.filters.follow(entry.1, out.clone());
        }
        let streams = self.streams.lock().entry(node).or_default().clone();
        let stream = {
            let mut streams = streams.lock();
            streams.accepted += 1;
            streams.accepted
        };
        debug!(%node, epoch = epoch.get(), "transient stream accepted");
        let (mut answered, mut intake) = (Instant::now(), Intake::handling(MESSAGES_PER_TURN));
        while let Some(frame) = intake.next(&mut frames).await {
            let frame = frame::receive(frame)?;
            streams.lock().heard = Some(Instant::now());
            match frame {
                ToTransient::Hello { .. } => return Err(Status::invalid_argument("a second hello")),
                ToTransient::Message(numbered) => {
                    let number = numbered.number;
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
                ToTransient::Sync(id) => answer(&out, &FromTransient::Synced(id))?,
                ToTransient::Known(change) => self.known.send_modify(|known| {
                    if !over.is_cancelled() {
                        // A late frame of an earlier stream must not lower it.
                        let known = known.entry(node).or_default();
                        *known = change.max(*known);
                    }
                }),
            }
        }
        Ok(())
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
        let entry = received.entry(node).or_insert((epoch, 0));
        if entry.0 != epoch || number > entry.1 + 1 {
            return Err(Status::failed_precondition("the number is not the next one"));
        }
        if number <= entry.1 {
            return Ok(1);
        }
        entry.1 = number;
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
        streams.delivering = stream;
        (self.deliver)(message);
        Ok(())
    }

    /// Locks the numbers of the received messages. Fails if they belong to a later epoch than `over` does.
    fn received_unless(&self, over: &CancellationToken) -> Result<MutexGuard<'_, Received>, Status> {
        let received = self.received.lock();
        if over.is_cancelled() { Err(epoch_over()) } else { Ok(received) }
    }
}

fn epoch_over() -> Status {
    Status::cancelled("the epoch is over; open a new stream")
}

fn answer(out: &mpsc::UnboundedSender<Result<Frame, Status>>, answer: &FromTransient) -> Result<(), Status> {
    out.send(Ok(frame::encode(answer))).map_err(|_| Status::cancelled("stream closed"))
}
