//! Stream to another node: the filters of its transient sessions, and messages for them. Messages are numbered, in
//! order, and kept over a broken stream until the other node's epoch ends.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use covey_codec::QoS;
use covey_contract::proto::Frame;
use covey_core::meta::{Hint, Member};
use covey_core::shard::Publication;
use covey_core::topic::{Filter, Name, Tree};
use covey_mqtt::budget::{Budget, Charge};
use covey_supervise::ticks;
use covey_types::{NodeEpoch, NodeId};
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream::BoxStream};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use super::filters::above_qos0;
use super::wire::{FromTransient, Numbered, ToTransient};
use crate::channel::{reply, tell};
use crate::frame;
use crate::tasks::drop_in_background;
use crate::turn::Turn;
use crate::window::{self, Dropped};

/// Timeout of a connection attempt.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A stream without a frame for this long, or for three pings if that is longer, is reopened. A large message adds
/// [`State::transfer_time`].
const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Both ends of a stream to a node.
pub(crate) struct Stream {
    /// To the other node.
    pub to: mpsc::UnboundedSender<Frame>,
    /// From the other node.
    pub from: BoxStream<'static, Result<Frame, Status>>,
}

/// Result of a QoS 1 or 2 message for the transient sessions of another node.
#[derive(Debug)]
pub(crate) enum PeerReceipt {
    /// So many of them have it; 0 also if their epoch has ended.
    Matched(u32),
    /// Meta keeps it for them. `Matched` follows here.
    Hinted(oneshot::Receiver<Self>),
}

/// Publishing to one other node.
pub(crate) struct Outgoing {
    /// This node.
    own: NodeId,
    /// The other node.
    node: NodeId,
    /// Numbers, unacknowledged messages and the current stream.
    state: Mutex<State>,
    /// Filters of the other node's transient sessions. Written while `state` is locked.
    filters: RwLock<View>,
    /// Counts the messages without a receipt.
    window: Budget,
    /// Counts the QoS 0 messages that the stream has not taken.
    qos0_window: Budget,
    signals: Arc<Signals>,
}

/// Events of the streams to all other nodes. Each has one task that waits for it.
#[derive(Debug, Default)]
pub(super) struct Signals {
    /// A node has named its epoch, which may have ended already.
    pub(super) epoch_named: Notify,
    /// A message awaits its receipt, and none did before.
    pub(super) receipt_awaited: Notify,
}

/// Epochs of the two ends of a stream; `None` before the first stream, and for a node that has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Epochs {
    /// Epoch of this node.
    ours: Option<NodeEpoch>,
    /// Epoch of the other node.
    theirs: Option<NodeEpoch>,
}

/// Messages and stream of one pair of epochs.
#[derive(Default)]
struct State {
    /// Numbers belong to this pair of epochs.
    epochs: Epochs,
    /// Number of the last message.
    number: u64,
    /// Messages without a receipt, by number, each with the answer to its publisher.
    kept: BTreeMap<u64, (Publication, oneshot::Sender<PeerReceipt>, Charge)>,
    /// Number of the last message that has a receipt or is stored as a hint.
    answered: u64,
    /// Epoch of the other node and log index of the newest hint for it that is known here.
    last_hint: Option<(NodeEpoch, u64)>,
    /// Current stream; `None` until the other node has sent its state.
    link: Option<mpsc::UnboundedSender<Frame>>,
    /// Id of the last `Sync`.
    sync: u64,
    /// Waiting `sync` calls, by id.
    syncs: BTreeMap<u64, oneshot::Sender<()>>,
    /// Time of the last frame from the other node; `None` before the first.
    heard: Option<Instant>,
    /// Number of the streams that have brought some of the filters since one has brought all. The other node counts as heard during the
    /// first of them, however long it takes, but not if they keep breaking.
    partial_streams: u32,
}

/// Filters of the other node, each with its highest QoS.
#[derive(Default)]
struct View {
    tree: Tree<(), QoS>,
    /// Number of those above QoS 0.
    above_qos0: usize,
}

/// Opens streams to nodes.
pub(crate) trait PeerDialer: Send + Sync + 'static {
    /// Returns a stream to the node; `None` if it is not reached.
    fn dial(&self, node: NodeId) -> BoxFuture<'_, Option<Stream>>;
}

impl std::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outgoing").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Outgoing {
    pub(super) fn new(own: NodeId, node: NodeId, signals: Arc<Signals>) -> Arc<Self> {
        let (window, qos0_window) = (window::window(), window::window());
        Arc::new(Self { own, node, state: Mutex::default(), filters: RwLock::default(), window, qos0_window, signals })
    }

    /// Returns the window of the messages without a receipt. Publishers wait while it is exceeded.
    pub(crate) fn window(&self) -> &Budget {
        &self.window
    }

    /// Returns the highest QoS at which a transient session there subscribes to the topic; `None` if none matches.
    pub(crate) fn wants(&self, name: &Name<impl AsRef<str>>) -> Option<QoS> {
        let mut highest = None;
        self.filters.read().tree.matches(name, |(), qos| highest = highest.max(Some(*qos)));
        highest
    }

    /// Returns whether any subscription there is above QoS 0.
    pub(super) fn needs_receipts(&self) -> bool {
        self.filters.read().above_qos0 > 0
    }

    /// Sends a QoS 1 or 2 message, now or on the next stream. The receiver resolves when the other node has the message, when meta
    /// has it as a hint, or when the epoch of its sessions has ended. It does not resolve earlier: if this node's epoch ends first, the
    /// kept message is lost while those sessions live on, so it must not be acknowledged.
    pub(crate) fn send(&self, message: Publication) -> oneshot::Receiver<PeerReceipt> {
        let (answer, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        // The epoch may have ended since the message was matched, and then no receipt would come.
        if state.epochs.theirs.is_none() {
            reply(answer, PeerReceipt::Matched(0));
            return receiver;
        }
        state.number += 1;
        let number = state.number;
        if let Some(link) = &state.link {
            let frame = frame::encode(&ToTransient::Message(Box::new(Numbered { number, message: message.clone() })));
            // If the stream has just broken, the message is sent on the next one.
            tell(link, frame);
        }
        let charge = self.window.charge(window::size(&message));
        state.kept.insert(number, (message, answer, charge));
        if number == state.answered + 1 {
            self.signals.receipt_awaited.notify_one();
        }
        receiver
    }

    /// Returns whether a message has neither a receipt nor a hint.
    pub(super) fn awaits_receipts(&self) -> bool {
        self.state.lock().unanswered().next().is_some()
    }

    /// Returns the numbers of those messages. The end is the number of the next message.
    pub(crate) fn unanswered_numbers(&self) -> Range<u64> {
        let state = self.state.lock();
        state.answered + 1..state.number + 1
    }

    /// Returns a hint of at most `room` bytes with the oldest of those messages; `None` if there are none. It is empty if the first
    /// does not fit.
    pub(super) fn next_hint(&self, room: u64) -> Option<Hint> {
        let state = self.state.lock();
        Some(Hint {
            sender: self.own,
            sender_epoch: state.epochs.ours?,
            receiver_epoch: state.epochs.theirs?,
            first: state.unanswered().next()?.0,
            messages: Hint::fitting(state.unanswered().map(|(_, message)| message), room),
        })
    }

    /// Answers the messages of a hint that meta has committed at this log index. They are kept until their receipt nevertheless.
    pub(super) fn on_stored(&self, hint: &Hint, index: u64) {
        let mut state = self.state.lock();
        // Otherwise the numbers are those of other messages by now.
        if state.epochs.theirs != Some(hint.receiver_epoch) {
            return;
        }
        state.announce((hint.receiver_epoch, index));
        let last = hint.first + hint.messages.len() as u64 - 1;
        state.answered = state.answered.max(last);
        for (_, (_, answer, _)) in state.kept.range_mut(hint.first..=last) {
            let (next, later) = oneshot::channel();
            reply(std::mem::replace(answer, next), PeerReceipt::Hinted(later));
        }
    }

    /// Has all further messages wait for a hint, given by the epoch of its receiver and its log index.
    pub(super) fn announce(&self, hint: (NodeEpoch, u64)) {
        self.state.lock().announce(hint);
    }

    /// Sends a QoS 0 message.
    ///
    /// # Errors
    /// Returns why it was dropped.
    pub(crate) fn send_qos0(&self, message: Publication) -> Result<(), Dropped> {
        let data = window::admit_qos0(&self.qos0_window, frame::encode(&ToTransient::Qos0(message)).data, 1)?;
        let state = self.state.lock();
        state.link.as_ref().and_then(|link| link.send(Frame { data }).ok()).ok_or(Dropped::Unreachable)
    }

    /// Waits until the other node's filters are known here, as of a point after this call began.
    pub(crate) async fn sync(&self) {
        loop {
            let (done, synced) = oneshot::channel();
            {
                let mut state = self.state.lock();
                state.sync += 1;
                let id = state.sync;
                let frame = frame::encode(&ToTransient::Sync(id));
                if state.link.as_ref().is_some_and(|link| link.send(frame).is_ok()) {
                    state.syncs.insert(id, done);
                } else {
                    // Otherwise it would live until after the wait for it, which would never end.
                    drop(done);
                }
            }
            if synced.await.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns whether a stream to the other node is open.
    pub(crate) fn is_linked(&self) -> bool {
        self.state.lock().link.is_some()
    }

    /// Returns whether the other node has sent a frame within the time.
    pub(crate) fn is_heard(&self, within: Duration) -> bool {
        let state = self.state.lock();
        (state.link.is_some() || state.partial_streams == 1)
            && state.heard.is_some_and(|heard| heard.elapsed() < within)
    }

    /// Drops the kept messages without an answer, because this node's epoch is over. The other node's sessions live on and
    /// have not got them.
    pub(super) fn abandon(&self) {
        self.state.lock().kept.clear();
    }

    /// Drops the filters and resolves the kept messages if the other node's sessions are gone: the node was removed, or the
    /// epoch that it has named is over.
    pub(super) fn forget_if_gone(&self, member: &Member) {
        // One lock for the check and the change, or the first frame of the node's next epoch could come in between.
        let mut state = self.state.lock();
        if member.removed || state.epochs.theirs.is_some_and(|theirs| member.ended >= Some(theirs)) {
            *self.filters.write() = View::default();
            state.begin(Epochs::default());
            state.link = None;
        }
    }

    /// Keeps a stream open; cancelled when this node's epoch ends.
    pub(super) async fn run(&self, epoch: NodeEpoch, dial: Arc<impl PeerDialer>, ping: Duration) {
        loop {
            let dialled = tokio::time::timeout(DIAL_TIMEOUT, dial.dial(self.node)).await;
            if let Some(stream) = dialled.ok().flatten() {
                // Whatever broke it, it is reopened.
                drop(self.serve(epoch, stream, ping).await);
                self.on_broken();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn serve(&self, epoch: NodeEpoch, mut stream: Stream, ping: Duration) -> Result<(), Status> {
        let closed = |_| Status::cancelled("stream closed");
        let hello = frame::encode(&ToTransient::Hello { node: self.own, epoch });
        stream.to.send(hello).map_err(closed)?;
        let mut tick = ticks(ping);
        let (opened, patience) = (Instant::now(), STREAM_STALL_TIMEOUT.max(ping * 3));
        // The filters are not used before all parts have come: this node may hold a lease and match publishes meanwhile.
        let (mut view, mut turn, mut has_parts) = (View::default(), Turn::default(), false);
        loop {
            let frame = tokio::select! {
                frame = stream.from.next() => frame.ok_or_else(|| Status::cancelled("the stream ended"))?,
                _ = tick.tick() => {
                    if self.state.lock().is_stalled(opened, patience) {
                        return Err(Status::deadline_exceeded("no frame received in time"));
                    }
                    stream.to.send(frame::encode(&ToTransient::Sync(0))).map_err(closed)?;
                    continue;
                }
            };
            let frame = frame::receive(frame)?;
            self.state.lock().heard = Some(Instant::now());
            match frame {
                FromTransient::StatePart(filters) => {
                    self.state.lock().partial_streams += u32::from(!std::mem::replace(&mut has_parts, true));
                    view.add_all(&filters, &mut turn).await;
                }
                FromTransient::State { epoch: theirs, change, filters, received } => {
                    view.add_all(&filters, &mut turn).await;
                    let epochs = Epochs { ours: Some(epoch), theirs };
                    self.on_state(epochs, std::mem::take(&mut view), received, &stream.to);
                    stream.to.send(frame::encode(&ToTransient::Known(change))).map_err(closed)?;
                }
                FromTransient::Change { change, filter, qos } => {
                    turn.run(|| self.on_change(&filter, qos)).await;
                    stream.to.send(frame::encode(&ToTransient::Known(change))).map_err(closed)?;
                }
                FromTransient::Receipt { number, matched } => self.state.lock().on_receipt(number, matched),
                FromTransient::Synced(id) => {
                    let synced = self.state.lock().syncs.remove(&id);
                    if let Some(synced) = synced {
                        reply(synced, ());
                    }
                }
            }
        }
    }

    /// Handles [`FromTransient::State`]: takes over the filters and resends messages without a receipt, in order.
    fn on_state(&self, epochs: Epochs, view: View, received: u64, to: &mpsc::UnboundedSender<Frame>) {
        let mut state = self.state.lock();
        *self.filters.write() = view;
        if state.epochs != epochs {
            state.begin(epochs);
        }
        state.on_receipt(received, 1);
        (state.link, state.partial_streams) = (Some(to.clone()), 0);
        state.send_last_hint();
        for (number, (message, ..)) in &state.kept {
            let numbered = Numbered { number: *number, message: message.clone() };
            tell(to, frame::encode(&ToTransient::Message(Box::new(numbered))));
        }
        self.signals.epoch_named.notify_one();
    }

    /// Changes a filter, unless its epoch is known to be over. If the other node then died, nothing would remove the filter, and
    /// publishes that match it would wait for their receipt.
    fn on_change(&self, filter: &str, qos: Option<QoS>) {
        let state = self.state.lock();
        if state.link.is_some() {
            self.filters.write().change(filter, qos);
        }
    }

    /// Handles the end of a stream; messages are kept for the next one.
    fn on_broken(&self) {
        let mut state = self.state.lock();
        state.link = None;
        state.syncs.clear();
    }
}

impl State {
    fn unanswered(&self) -> impl Iterator<Item = (u64, &Publication)> {
        self.kept.range(self.answered + 1..).map(|(number, (message, ..))| (*number, message))
    }

    fn announce(&mut self, hint: (NodeEpoch, u64)) {
        if Some(hint) > self.last_hint {
            self.last_hint = Some(hint);
            self.send_last_hint();
        }
    }

    fn send_last_hint(&self) {
        if let Some(((receiver, index), link)) = self.last_hint.zip(self.link.as_ref())
            && self.epochs.theirs == Some(receiver)
        {
            tell(link, frame::encode(&ToTransient::AfterHints(index)));
        }
    }

    /// Returns whether the stream that began at `opened` has been silent for too long.
    fn is_stalled(&self, opened: Instant, patience: Duration) -> bool {
        self.heard.map_or(opened, |heard| heard.max(opened)).elapsed() > patience + self.transfer_time()
    }

    /// Returns the time for the bytes of the oldest kept message, with which a new stream would begin again.
    fn transfer_time(&self) -> Duration {
        let bytes = self.kept.first_key_value().map_or(0, |(_, (message, ..))| window::size(message));
        covey_raft::transfer_time(bytes)
    }

    /// Begins the numbers of another pair of epochs. The sessions of the former pair are gone, so its messages have no receiver.
    fn begin(&mut self, epochs: Epochs) {
        self.on_receipt(self.number, 0);
        (self.number, self.answered, self.epochs) = (0, 0, epochs);
    }

    /// Resolves all messages up to the number.
    fn on_receipt(&mut self, number: u64, matched: u32) {
        self.answered = self.answered.max(number.min(self.number));
        let later = self.kept.split_off(&(number + 1));
        for (_, answer, _) in std::mem::replace(&mut self.kept, later).into_values() {
            reply(answer, PeerReceipt::Matched(matched));
        }
    }
}

impl View {
    async fn add_all(&mut self, filters: &[(Box<str>, QoS)], turn: &mut Turn) {
        for (filter, qos) in filters {
            turn.run(|| self.change(filter, Some(*qos))).await;
        }
    }

    fn change(&mut self, filter: &str, qos: Option<QoS>) {
        let Ok(filter) = filter.parse::<Filter>() else { return };
        let former = match qos {
            Some(qos) => self.tree.insert(&filter, (), qos),
            None => self.tree.remove(&filter, &()),
        };
        self.above_qos0 = self.above_qos0 + above_qos0(qos) - above_qos0(former);
    }
}

impl Drop for View {
    fn drop(&mut self) {
        if !self.tree.is_empty() {
            drop_in_background(std::mem::take(&mut self.tree));
        }
    }
}
