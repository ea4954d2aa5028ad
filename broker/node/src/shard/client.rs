//! A node's client of one shard: sends operations to whichever node leads it, in order, and resends until they have an
//! outcome.
//!
//! Invariant: an `Enqueue` with a number is sent to every new leader until its outcome is known or the epoch is over.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_core::shard::{
    Claim, Enqueue, Holder, ORDERED_CLAIMS, Operation, Outcome, Publication, Qos0Receivers, SenderSeq, ShareId,
};
use covey_types::{ConnectionId, InboxSeq, NodeEpoch, NodeId, OwnerEpoch, ShardId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, trace, warn};

use super::link::Link;
use super::members::Members;
use super::wire::{Acknowledgement, FromShard, HeldSession, SharedDelivery, ToShard};
use crate::channel::reply;
use crate::membership::FormatLevel;

/// Timeout of a connection attempt to the leader, and interval of the check for a stalled link.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A link without any answer for this long, while operations wait, is reopened. Resends are deduplicated.
const LINK_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A shard whose leader has not been found for this long counts as unreachable. After the death of a leader the next one is found within a second.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// Receiver of deliveries and of lost sessions.
pub(crate) trait DeliverySink: Send + Sync + 'static {
    /// Handles a frame that answers neither an operation nor `Attach`. Returns deliveries to acknowledge to the leader:
    /// those that it repeats although they were acknowledged, and those that cannot be decoded.
    fn on_shard(&self, event: FromShard) -> Option<Acknowledgement>;

    /// Sends messages of a share to the member's client. Returns those that cannot be decoded.
    fn on_shared(&self, delivery: &SharedDelivery) -> Vec<InboxSeq>;
}

/// Finds the shard's leader and opens a link to it.
pub(crate) trait ShardDialer: Send + Sync + 'static {
    /// Returns both ends of a link; `None` if no leader is known or reached. `attempt` counts the links that were tried since
    /// the last leader was lost, from 0: where the leader is not known, each attempt asks another node.
    fn dial(&self, shard: ShardId, attempt: usize) -> BoxFuture<'_, Option<Link>>;
}

/// Client of one shard; one per node and shard.
#[derive(Debug)]
pub(crate) struct ShardClient {
    /// Number of the shard.
    shard: ShardId,
    /// This node.
    node: NodeId,
    /// Which frames all members read.
    format_level: FormatLevel,
    /// What is sent, or waits for an answer.
    state: Mutex<State>,
}

/// What is lost with the epoch, except `call`.
#[derive(Debug, Default)]
struct State {
    /// Epoch under which the client sends; `None` between epochs, when nothing is sent.
    epoch: Option<NodeEpoch>,
    /// Number of the last `Enqueue` of this epoch.
    number: u64,
    /// Messages without an outcome, by number.
    enqueues: BTreeMap<u64, (Enqueue, oneshot::Sender<Outcome>)>,
    /// Id of the last call; it is not reset, so a late answer of an earlier epoch matches no call.
    call: u64,
    /// Calls without an answer, by id.
    calls: BTreeMap<u64, Call>,
    /// Sessions that connections of this node hold, by client id.
    held: HashMap<Box<str>, HeldSession>,
    /// Connections of this node that are members of shares.
    members: Members,
    /// Since when operations wait without any answer from the leader; `None` if none waits, or not checked yet.
    waiting: Option<Instant>,
    /// Link to the leader that has sent `Attached`; `None` while there is none.
    link: Option<mpsc::UnboundedSender<ToShard>>,
    /// The search for the leader; `None` while there is a link, and between epochs.
    search: Option<Search>,
    /// Cancelled at a new epoch: the current link is closed.
    stale: CancellationToken,
}

/// A search for the shard's leader.
#[derive(Debug)]
struct Search {
    /// When the last leader was lost, or the epoch began.
    since: Instant,
    /// Number of links that were tried.
    attempts: usize,
    /// True once this search was logged as unsuccessful.
    logged: bool,
}

/// An operation that waits for its answer.
#[derive(Debug)]
struct Call {
    /// The operation, kept for resending.
    operation: Operation,
    /// Receives the outcome.
    answer: oneshot::Sender<Outcome>,
    /// Not sent to a leader that attaches after this time; `None` for no limit.
    until: Option<Instant>,
}

impl ShardClient {
    pub(crate) fn new(shard: ShardId, node: NodeId, format_level: FormatLevel) -> Arc<Self> {
        Arc::new(Self { shard, node, format_level, state: Mutex::default() })
    }

    /// Starts an epoch: numbers begin at 1 and operations of the former epoch are dropped. `None` ends the present
    /// one.
    pub(crate) fn reset(&self, epoch: Option<NodeEpoch>) {
        let mut state = self.state.lock();
        state.stale.cancel();
        *state = State { epoch, call: state.call, ..State::default() };
    }

    /// Assigns the next number to a message and sends it. The receiver resolves to the outcome, or to an error if
    /// `epoch` is over before there is one.
    pub(crate) fn enqueue(&self, epoch: NodeEpoch, publication: Publication) -> oneshot::Receiver<Outcome> {
        let (answer, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if state.epoch != Some(epoch) {
            return receiver;
        }
        state.number += 1;
        let number = state.number;
        let floor = state.enqueues.first_key_value().map_or(number, |(lowest, _)| *lowest);
        let enqueue = Enqueue { sender: SenderSeq { node: self.node, epoch, number, floor }, publication };
        state.waiting.get_or_insert_with(Instant::now);
        if self.format_level.is_at_least(3) {
            state.send(|| ToShard::Publish(enqueue.clone()));
        } else {
            state.send(|| ToShard::Enqueue(enqueue.clone()));
            state.send(|| ToShard::qos0(&enqueue.publication, Qos0Receivers::SubscribedAtQos0));
        }
        state.enqueues.insert(number, (enqueue, answer));
        receiver
    }

    /// Sends an operation, and resends it to every new leader until it has an answer. The receiver resolves to an
    /// error if the epoch ends before.
    pub(crate) fn call(&self, operation: Operation) -> oneshot::Receiver<Outcome> {
        self.state.lock().call(operation, None)
    }

    /// Gives a claim the next of `connections` and sends it, both under one lock: the shard refuses a claim below the last one.
    /// It is not sent to a leader that attaches after `until`, since the client may have connected elsewhere by then.
    pub(crate) fn claim(
        &self,
        claim: impl FnOnce(ConnectionId) -> Claim,
        connections: &AtomicU64,
        until: Instant,
    ) -> (Holder, oneshot::Receiver<Outcome>) {
        let mut state = self.state.lock();
        let claim = claim(ConnectionId::new(connections.fetch_add(1, Ordering::Relaxed)));
        (claim.holder(), state.call(Operation::Claim(claim), Some(until)))
    }

    /// Takes back a claim whose outcome is unknown. Otherwise its session could count as connected until the epoch ends.
    /// Returns `false` if a member may be unable to apply that.
    pub(crate) fn withdraw(&self, client: Box<str>, holder: Holder) -> bool {
        let is_possible = self.format_level.is_at_least(ORDERED_CLAIMS);
        if is_possible {
            drop(self.call(Operation::Withdraw { client, holder }));
        }
        is_possible
    }

    /// Sends without retry (QoS 0, coalesced acknowledgements). Returns `false` if no leader is connected and the
    /// message was dropped.
    pub(crate) fn tell(&self, message: ToShard) -> bool {
        let mut state = self.state.lock();
        state.send(|| message);
        state.link.is_some()
    }

    /// Registers a session that a connection of this node holds; every leader is told.
    pub(crate) fn hold(&self, held: HeldSession) {
        let mut state = self.state.lock();
        // Calls may come in another order than the claims were committed: the newest owner stays.
        if state.held.get(&held.client).is_some_and(|known| known.owner > held.owner) {
            return;
        }
        state.send(|| ToShard::Open(held.clone()));
        state.held.insert(held.client.clone(), held);
    }

    /// Unregisters a session, unless a newer owner was registered since.
    pub(crate) fn let_go(&self, client: &str, owner: OwnerEpoch) {
        let mut state = self.state.lock();
        if state.held.get(client).is_some_and(|held| held.owner == owner) {
            state.held.remove(client);
        }
    }

    /// Takes messages of a share for a connection of this node, at most `window` unacknowledged ones; every leader is told.
    pub(crate) fn open_member(&self, share: &str, client: &str, owner: OwnerEpoch, window: u16) {
        let mut state = self.state.lock();
        if let Some(member) = state.members.open(share, client, owner, window) {
            state.send(|| ToShard::OpenMember(member));
        }
    }

    /// Takes no more messages of a share for the connection. Those that it has not acknowledged go to other members.
    pub(crate) fn close_member(&self, share: &str, client: &str, owner: OwnerEpoch) {
        let mut state = self.state.lock();
        state.members.close(share, client, owner);
        state.send(|| ToShard::CloseMember { share: share.into(), client: client.into(), owner });
    }

    /// Removes a message that a member has acknowledged from its share. Repeated to every leader until it is committed.
    pub(crate) fn acknowledge_shared(
        &self,
        share: &str,
        number: ShareId,
        client: &str,
        owner: OwnerEpoch,
        sequence: InboxSeq,
    ) {
        // Under one lock: a new leader learns of the message as unacknowledged, or by the repeated call.
        let mut state = self.state.lock();
        state.members.acknowledged(share, number, client, owner, sequence);
        let (client, sequences) = (client.into(), vec![sequence]);
        // The outcome is not needed.
        drop(state.call(Operation::AcknowledgeShared { share: number, client, sequences }, None));
    }

    fn deliver_shared(&self, delivery: &SharedDelivery, sink: &impl DeliverySink) {
        self.state.lock().members.delivered(delivery);
        let SharedDelivery { share, number, client, owner, .. } = delivery;
        for sequence in sink.on_shared(delivery) {
            self.acknowledge_shared(share, *number, client, *owner, sequence);
        }
    }

    /// Returns whether the shard's leader has not been found for [`UNREACHABLE_AFTER`].
    pub(crate) fn is_unreachable(&self) -> bool {
        self.state.lock().search.as_ref().is_some_and(Search::is_long)
    }

    /// Keeps a link to the leader until shutdown.
    pub(crate) async fn run(
        self: Arc<Self>,
        dialer: Arc<impl ShardDialer>,
        sink: Arc<impl DeliverySink>,
        shutdown: CancellationToken,
    ) {
        loop {
            let pause = if self.state.lock().epoch.is_none() { 20 } else { 10 };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.serve(&*dialer, &*sink) => {}
            }
            self.state.lock().link = None;
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(Duration::from_millis(pause)) => {}
            }
        }
    }

    /// Opens one link and serves it until it breaks or the epoch changes.
    async fn serve(&self, dialer: &impl ShardDialer, sink: &impl DeliverySink) {
        let (epoch, stale, attempt) = {
            let mut state = self.state.lock();
            let Some(epoch) = state.epoch else { return };
            (epoch, state.stale.clone(), state.next_attempt())
        };
        self.log_long_search();
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, dialer.dial(self.shard, attempt)).await;
        let Some(mut link) = connecting.ok().flatten() else { return };
        let sessions = self.state.lock().held.values().cloned().collect();
        let attach = ToShard::Attach { shard: self.shard, node: self.node, epoch, sessions };
        if link.to.send(attach).is_err() {
            return;
        }
        self.state.lock().waiting = None;
        let mut tick = tokio::time::interval(CONNECT_TIMEOUT);
        loop {
            let frame = tokio::select! {
                () = stale.cancelled() => return,
                frame = link.from.recv() => frame,
                _ = tick.tick() => {
                    self.log_long_search();
                    if self.is_stuck() {
                        warn!(shard = self.shard.get(), "no answer from the shard's leader; reopening the link");
                        return;
                    }
                    continue;
                }
            };
            match frame {
                Some(FromShard::Attached) => self.attached(epoch, &link),
                Some(FromShard::Answer { id, outcome }) => self.answer(id, outcome),
                Some(FromShard::Enqueued { number, outcome }) => {
                    if !self.enqueued(number, outcome) {
                        return;
                    }
                }
                Some(FromShard::DeliverShared(delivery)) => self.deliver_shared(&delivery, sink),
                Some(event) => {
                    if let Some(acknowledgement) = sink.on_shard(event) {
                        self.tell(acknowledgement.into());
                    }
                }
                None => return,
            }
        }
    }

    /// Logs once per search that the shard is unreachable.
    fn log_long_search(&self) {
        let mut state = self.state.lock();
        let sessions = state.held.len();
        if let Some(search) = state.search.as_mut().filter(|search| !search.logged && search.is_long()) {
            search.logged = true;
            warn!(
                shard = self.shard.get(),
                sessions, "the shard's leader is not found; its durable sessions here get no deliveries"
            );
        }
    }

    /// Returns whether operations have waited without any answer for longer than [`LINK_STALL_TIMEOUT`]. Polled; the first call
    /// with waiting operations starts the timer.
    fn is_stuck(&self) -> bool {
        let mut state = self.state.lock();
        if state.enqueues.is_empty() && state.calls.is_empty() {
            state.waiting = None;
            return false;
        }
        state.waiting.get_or_insert_with(Instant::now).elapsed() > LINK_STALL_TIMEOUT
    }

    /// Handles `Attached`: resends everything without an outcome, in order, before anything new.
    fn attached(&self, epoch: NodeEpoch, link: &Link) {
        let mut state = self.state.lock();
        if state.epoch != Some(epoch) {
            return;
        }
        debug!(
            shard = self.shard.get(),
            enqueues = state.enqueues.len(),
            calls = state.calls.len(),
            "attached to the shard's leader"
        );
        state.link = Some(link.to.clone());
        if state.search.take().is_some_and(|search| search.logged) {
            info!(shard = self.shard.get(), "the shard's leader is found again");
        }
        let now = Instant::now();
        state.calls.retain(|_, call| call.until.is_none_or(|until| now < until));
        let calls: Vec<ToShard> =
            state.calls.iter().map(|(id, call)| ToShard::Call { id: *id, operation: call.operation.clone() }).collect();
        let enqueues: Vec<ToShard> =
            state.enqueues.values().map(|(enqueue, _)| ToShard::Enqueue(enqueue.clone())).collect();
        // Sessions that were registered after `Attach` was sent.
        let held: Vec<ToShard> = state.held.values().cloned().map(ToShard::Open).collect();
        let members: Vec<ToShard> = state.members.iter().cloned().map(ToShard::OpenMember).collect();
        calls.into_iter().chain(enqueues).chain(held).chain(members).for_each(|message| state.send(|| message));
    }

    /// Resolves a call and restarts the stall timer.
    fn answer(&self, id: u64, outcome: Outcome) {
        let answered = {
            let mut state = self.state.lock();
            state.waiting = None;
            state.calls.remove(&id)
        };
        if let Some(call) = answered {
            reply(call.answer, outcome);
        }
    }

    /// Resolves an `Enqueue`. Returns `false` on a gap: the link must be reopened to resend in order.
    fn enqueued(&self, number: u64, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Gap { expected } => {
                debug!(
                    shard = self.shard.get(),
                    number, expected, "enqueues out of order; reopening the link to resend"
                );
                return false;
            }
            // The epoch is over, which the node learns from meta. Whether the message was enqueued before is unknown.
            Outcome::Stale => trace!(shard = self.shard.get(), number, "enqueue of an ended epoch"),
            outcome => {
                let answered = {
                    let mut state = self.state.lock();
                    state.waiting = None;
                    state.enqueues.remove(&number)
                };
                if let Some((_, answer)) = answered {
                    reply(answer, outcome);
                }
            }
        }
        true
    }
}

impl Search {
    fn is_long(&self) -> bool {
        self.since.elapsed() > UNREACHABLE_AFTER
    }
}

impl State {
    /// Sends an operation and keeps it until it has an answer.
    fn call(&mut self, operation: Operation, until: Option<Instant>) -> oneshot::Receiver<Outcome> {
        let (answer, receiver) = oneshot::channel();
        self.call += 1;
        let id = self.call;
        self.waiting.get_or_insert_with(Instant::now);
        self.send(|| ToShard::Call { id, operation: operation.clone() });
        self.calls.insert(id, Call { operation, answer, until });
        receiver
    }

    /// Returns the number of the next attempt to find the leader, from 0.
    fn next_attempt(&mut self) -> usize {
        let search = self.search.get_or_insert_with(|| Search { since: Instant::now(), attempts: 0, logged: false });
        search.attempts += 1;
        search.attempts - 1
    }

    /// Sends on the link, if there is one; forgets a closed one.
    fn send(&mut self, message: impl FnOnce() -> ToShard) {
        if self.link.as_ref().is_some_and(|link| link.send(message()).is_err()) {
            self.link = None;
        }
    }
}
