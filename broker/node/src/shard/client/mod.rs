//! A node's client of one shard: sends operations to whichever node leads it, in order, and resends until they have an
//! outcome.
//!
//! Invariant: an `Enqueue` with a number is sent to every new leader until its outcome is known or the epoch is over.

mod claim_turns;
mod flow;
mod members;
mod serve;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_core::capacity::Shrink as _;
use covey_core::shard::{
    Claim, Enqueue, Holder, Join, Operation, Outcome, Publication, Qos0Receivers, SenderSeq, ShareId,
};
use covey_mqtt::budget::{Budget, Charge};
use covey_mqtt::session::age;
use covey_types::{ConnectionId, InboxSeq, NodeEpoch, NodeId, OwnerEpoch, ShardId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::claim_turns::{ClaimTurns, Turn};
use self::members::Members;
use self::serve::Search;
use super::link::{Link, LinkSender};
use super::wire::{Acknowledgement, Flush, FromShard, HeldSession, SharedDelivery, ToShard};
use crate::membership::FormatLevel;
use crate::publish::message::with_retained_index;
use crate::publish::{Attempt, Fill};
use crate::window::{self, Dropped};

/// Bytes that a message is charged in the window for each inbox that it is expected to reach, beyond the first. So the full windows of
/// eight shards are about two seconds of work for one core, and a claim behind them is answered in time (docs/adr/0050-long-queues.md).
const INBOX_BYTES: usize = 128;

/// Receiver of deliveries and of lost sessions.
pub(crate) trait DeliverySink: Send + Sync + 'static {
    /// Handles a frame that answers neither an operation nor `Attach`. Returns deliveries to acknowledge to the leader:
    /// those that it repeats although they were acknowledged, and those that cannot be decoded.
    fn on_shard(&self, event: FromShard) -> Option<Acknowledgement>;

    /// Sends messages of a share to the member's client. Returns those that cannot be decoded.
    fn on_shared(&self, delivery: &SharedDelivery) -> Vec<InboxSeq>;

    /// Tells `written` when the connection has written its deliveries so far. Drops it if the connection ends first.
    fn on_flush(&self, flush: &Flush, written: oneshot::Sender<()>);

    /// Returns the percentage of their budget that the connections of the node hold.
    fn percent_used(&self) -> usize;

    /// Counts a QoS 0 message that was dropped because the receivers here lag.
    fn on_overrun(&self);
}

/// Finds the shard's leader and opens a link to it.
pub(crate) trait ShardDialer: Send + Sync + 'static {
    /// Returns both ends of a link on which `attach` was sent; `None` if the caller is to try again. It may wait for as long as the
    /// shard has no leader.
    fn dial(self: Arc<Self>, shard: ShardId, attach: ToShard) -> BoxFuture<'static, Option<Link>>;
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
    /// Time that the largest message may take on the link, in either direction. Answers wait behind it.
    transfer_time: Duration,
    /// The link, and the operations that wait for an answer.
    state: Mutex<State>,
    /// Counts the messages without an outcome.
    window: Budget,
    /// Counts those of them with [`Fill::Large`].
    large_window: Budget,
    /// Counts the QoS 0 messages that the leader or its stream has not taken.
    qos0_window: Budget,
    /// Counts the calls without an answer that join or leave a share. Their sessions are in other shards, so their clients can connect
    /// again and again while this one does not answer.
    membership_window: Budget,
    /// Counts the withdrawals without an answer. A slow leader still has their claims queued, so each repeated CONNECT would add two
    /// operations there and make it slower.
    withdrawal_window: Budget,
    /// Orders the claims for each session.
    claim_turns: ClaimTurns,
    /// Notified when members begin to wait for room on the link.
    members_wait: Notify,
}

/// State of one epoch. A new epoch resets all fields except `call`.
#[derive(Debug, Default)]
struct State {
    /// Epoch under which the client sends; `None` between epochs, when nothing is sent.
    epoch: Option<NodeEpoch>,
    /// Number of the last `Enqueue` of this epoch.
    number: u64,
    /// Messages without an outcome, by number. Boxed like the calls, since each removal of the oldest moves its neighbours.
    enqueues: BTreeMap<u64, (Box<Kept>, oneshot::Sender<Outcome>, Charges)>,
    /// Moving average of the charge for the inboxes that recent messages have matched, in bytes.
    fan_out_bytes: usize,
    /// Id of the last call, from 1; it is not reset, so a late answer of an earlier epoch matches no call.
    call: u64,
    /// Calls without an answer, by id.
    calls: BTreeMap<u64, Box<Call>>,
    /// Sessions that connections of this node hold, by client id.
    held: HashMap<Box<str>, HeldSession>,
    /// Connections of this node that are members of shares.
    members: Members,
    /// Since when operations wait without any answer from the leader; `None` if none waits, or not checked yet.
    waiting: Option<Instant>,
    /// Link to the leader that has sent `Attached`; `None` while there is none.
    link: Option<LinkSender>,
    /// The search for the leader; `None` while there is a link, and between epochs.
    search: Option<Search>,
    /// Cancelled at a new epoch: the current link is closed.
    stale: CancellationToken,
}

/// A message that is kept for resending.
#[derive(Debug)]
struct Kept {
    enqueue: Enqueue,
    /// Time of the first attempt; `None` if the message does not expire.
    since: Option<Instant>,
}

impl Kept {
    /// Returns the message with the expiry that is left ([MQTT-3.3.2-6]). An expired one is sent too, because its number must not be missing.
    fn resend(&self) -> ToShard {
        let mut enqueue = self.enqueue.clone();
        if let Some(since) = self.since {
            age(&mut enqueue.publication.expiry, since.elapsed());
        }
        ToShard::Enqueue(enqueue)
    }
}

/// Room of a message in the window, and in that of large messages.
type Charges = (Charge, Option<Charge>);

/// An operation that waits for its answer.
#[derive(Debug)]
struct Call {
    /// The operation, kept for resending.
    operation: Operation,
    /// Receives the outcome.
    answer: oneshot::Sender<Outcome>,
    /// Not sent to a leader that attaches after this time; `None` for no limit.
    until: Option<Instant>,
    /// True once the operation was written to a link.
    is_sent: bool,
    /// Dropped with the call.
    _bound: Bound,
}

/// A guard that limits the unanswered calls. A call holds it until the call is removed.
#[derive(Debug)]
#[expect(dead_code, reason = "its values count until they are dropped")]
enum Bound {
    /// No guard: the caller limits its calls itself.
    None,
    /// The call counts in a window or in the budget of the node.
    Charge(Charge),
    /// Further claims of the same user and client id wait for this one.
    Turn(Turn),
}

/// A claim that waits for its outcome.
#[derive(Debug)]
pub(crate) struct PendingClaim {
    /// The connection that holds the session if the claim succeeds.
    pub(crate) holder: Holder,
    /// Resolves to the outcome.
    pub(crate) answer: oneshot::Receiver<Outcome>,
    /// Id of its call.
    call: u64,
}

impl ShardClient {
    /// Returns a client without a link. `max_packet_size` is in bytes.
    pub(crate) fn new(shard: ShardId, node: NodeId, format_level: FormatLevel, max_packet_size: usize) -> Arc<Self> {
        Arc::new(Self {
            shard,
            node,
            format_level,
            transfer_time: covey_raft::transfer_time(max_packet_size),
            state: Mutex::default(),
            window: window::window(),
            large_window: Budget::new(window::LARGE_WINDOW_BYTES.get()),
            qos0_window: window::window(),
            membership_window: window::window(),
            withdrawal_window: Budget::new(window::WITHDRAWAL_WINDOW_BYTES.get()),
            claim_turns: ClaimTurns::default(),
            members_wait: Notify::new(),
        })
    }

    /// Returns the window for which a message has to wait; `None` if it has room.
    pub(crate) fn full_window(&self, fill: Fill) -> Option<&Budget> {
        if fill == Fill::Large && self.large_window.is_exceeded() {
            return Some(&self.large_window);
        }
        Some(&self.window).filter(|window| window.used() > fill.bytes())
    }

    /// Returns the window of the calls that join or leave a share. SUBSCRIBE and UNSUBSCRIBE wait while it is exceeded.
    pub(crate) fn membership_window(&self) -> &Budget {
        &self.membership_window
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
    pub(crate) fn enqueue(
        &self,
        epoch: NodeEpoch,
        publication: Publication,
        attempt: Attempt,
        fill: Fill,
    ) -> oneshot::Receiver<Outcome> {
        let (answer, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        if state.epoch != Some(epoch) {
            return receiver;
        }
        state.number += 1;
        let number = state.number;
        let floor = state.enqueues.first_key_value().map_or(number, |(lowest, _)| *lowest);
        // The room beyond the window is for wills and for messages whose connection has ended, which cannot wait with it.
        let fan_out_bytes = if self.window.is_exceeded() { 0 } else { state.fan_out_bytes };
        let size = window::size(&publication);
        let charges =
            (self.window.charge(size + fan_out_bytes), (fill == Fill::Large).then(|| self.large_window.charge(size)));
        let enqueue = Enqueue { sender: SenderSeq { node: self.node, epoch, number, floor }, publication };
        state.waiting.get_or_insert_with(Instant::now);
        if attempt == Attempt::Repeated {
            state.send(|| ToShard::Enqueue(enqueue.clone()));
        } else if self.format_level.is_at_least(FormatLevel::PUBLISH_FRAME) {
            state.send(|| ToShard::Publish(enqueue.clone()));
        } else {
            state.send(|| ToShard::Enqueue(enqueue.clone()));
            let message = &enqueue.publication;
            state.send(|| ToShard::qos0(message, with_retained_index(message), Qos0Receivers::SubscribedAtQos0));
        }
        let since = enqueue.publication.expiry.map(|_| Instant::now());
        state.enqueues.insert(number, (Box::new(Kept { enqueue, since }), answer, charges));
        receiver
    }

    /// Returns the numbers from the oldest message without an outcome to the next message.
    pub(crate) fn unanswered_numbers(&self) -> Range<u64> {
        let state = self.state.lock();
        let next = state.number + 1;
        state.enqueues.first_key_value().map_or(next, |(oldest, _)| *oldest)..next
    }

    /// Sends an operation, and resends it to every new leader until it has an answer. The receiver resolves to an
    /// error if the epoch ends before.
    pub(crate) fn call(&self, operation: Operation) -> oneshot::Receiver<Outcome> {
        let bound = match &operation {
            Operation::Join(Join { share, client, .. }) | Operation::Leave { share, client, .. } => {
                Bound::Charge(self.membership_window.charge(window::member_size(share, client)))
            }
            Operation::JoinAs(Join { share, client, .. }, user) => {
                Bound::Charge(self.membership_window.charge(window::member_size(share, client) + user.len()))
            }
            Operation::Refuse(once) => Bound::Charge(self.window.charge(size_of::<Call>() + once.key.len())),
            _ => Bound::None,
        };
        self.state.lock().call(operation, None, bound)
    }

    /// Like [`call`](Self::call). The charge lasts as long as the operation is kept, also if the caller has gone.
    pub(crate) fn call_charged(&self, operation: Operation, charge: Charge) -> oneshot::Receiver<Outcome> {
        self.state.lock().call(operation, None, Bound::Charge(charge))
    }

    /// Waits until the earlier claims of this user for the client id are answered or withdrawn, and until the leader has answered
    /// enough of the withdrawals of all clients.
    pub(crate) async fn turn_to_claim(&self, principal: &str, client: &str) -> Turn {
        let turn = self.claim_turns.wait(principal, client).await;
        self.withdrawal_window.relieved().await;
        turn
    }

    /// Gives a claim the next of `connections` and sends it, both under one lock: the shard refuses a claim below the last one.
    /// It is not sent to a leader that attaches after `until`, since the client may have connected elsewhere by then.
    pub(crate) fn claim(
        &self,
        claim: impl FnOnce(ConnectionId) -> Claim,
        connections: &AtomicU64,
        until: Instant,
        turn: Turn,
    ) -> PendingClaim {
        let mut state = self.state.lock();
        let claim = claim(ConnectionId::new(connections.fetch_add(1, Ordering::Relaxed)));
        PendingClaim {
            holder: claim.holder(),
            answer: state.call(Operation::Claim(claim), Some(until), Bound::Turn(turn)),
            call: state.call,
        }
    }

    /// Takes back a claim whose outcome is unknown. Otherwise its session could count as connected until the epoch ends.
    /// Returns `false` if a member may be unable to apply that.
    pub(crate) fn withdraw(&self, client: Box<str>, claim: &PendingClaim) -> bool {
        let mut state = self.state.lock();
        // While the shard has no leader, each attempt of each client would leave two calls behind.
        let is_unsent = state.calls.get(&claim.call).is_some_and(|call| !call.is_sent);
        if !is_unsent && !self.format_level.is_at_least(FormatLevel::ORDERED_CLAIMS) {
            return false;
        }
        state.calls.remove(&claim.call);
        if !is_unsent {
            let bound = Bound::Charge(self.withdrawal_window.charge(size_of::<Call>() + client.len()));
            drop(state.call(Operation::Withdraw { client, holder: claim.holder }, None, bound));
        }
        true
    }

    /// Sends a QoS 0 message, once.
    ///
    /// # Errors
    /// Returns why it was dropped.
    pub(crate) fn send_qos0(&self, message: &Publication) -> Result<(), Dropped> {
        let frames = window::frames_to_shard(&message.topic, message.publisher.as_deref());
        let body = window::admit_qos0(&self.qos0_window, with_retained_index(message), frames)?;
        let mut state = self.state.lock();
        state.send(|| ToShard::qos0(message, body, Qos0Receivers::All));
        state.link.as_ref().map(drop).ok_or(Dropped::Unreachable)
    }

    /// Sends an acknowledgement, once. The next leader repeats the deliveries if it is lost.
    pub(crate) fn acknowledge(&self, acknowledgement: Acknowledgement) {
        self.state.lock().send(|| acknowledgement.into());
    }

    /// Tells the leader, once, from which message on a connection that ends has sent nothing.
    pub(crate) fn report_unsent(&self, client: &str, owner: OwnerEpoch, first: InboxSeq) {
        self.state.lock().send(|| ToShard::Unsent { client: client.into(), owner, first });
    }

    /// Registers a session that a connection of this node holds; every leader is told. Returns `false` if a later connection
    /// has taken the session over.
    pub(crate) fn hold(&self, held: HeldSession) -> bool {
        let mut state = self.state.lock();
        // Calls may come in another order than the claims were committed: the newest owner stays.
        if state.held.get(&held.client).is_some_and(|known| known.owner > held.owner) {
            return false;
        }
        state.send(|| ToShard::Open(held.clone()));
        state.held.insert(held.client.clone(), held);
        true
    }

    /// Unregisters a session, unless a newer owner was registered since.
    pub(crate) fn let_go(&self, client: &str, owner: OwnerEpoch) {
        let mut state = self.state.lock();
        if state.held.get(client).is_some_and(|held| held.owner == owner) {
            state.held.remove(client);
            state.held.shrink_if_sparse();
        }
    }

    /// Takes messages of a share for a connection of this node, at most `window` unacknowledged ones; every leader is told.
    pub(crate) fn open_member(&self, share: &str, client: &str, owner: OwnerEpoch, window: u16) {
        let State { members, link, .. } = &mut *self.state.lock();
        members.open(share, client, owner, window, link.as_ref());
        if members.awaited_window().is_some() {
            self.members_wait.notify_one();
        }
    }

    /// Takes no more messages of a share for the connection. Those that it has not acknowledged go to other members.
    pub(crate) fn close_member(&self, share: &str, client: &str, owner: OwnerEpoch) {
        let State { members, link, .. } = &mut *self.state.lock();
        members.close(share, client, owner, link.as_ref());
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
        drop(state.call(Operation::AcknowledgeShared { share: number, client, sequences }, None, Bound::None));
    }
}

impl State {
    /// Sends an operation and keeps it until it has an answer.
    fn call(&mut self, operation: Operation, until: Option<Instant>, bound: Bound) -> oneshot::Receiver<Outcome> {
        let (answer, receiver) = oneshot::channel();
        self.call += 1;
        let id = self.call;
        self.waiting.get_or_insert_with(Instant::now);
        self.send(|| ToShard::Call { id, operation: operation.clone() });
        self.calls.insert(id, Box::new(Call { operation, answer, until, is_sent: self.link.is_some(), _bound: bound }));
        receiver
    }

    /// Notes the number of inboxes that a message has matched.
    fn note_fan_out(&mut self, matched: u32) {
        self.fan_out_bytes = (15 * self.fan_out_bytes + INBOX_BYTES * matched.saturating_sub(1) as usize) / 16;
    }

    /// Sends on the link, if there is one; forgets a closed one.
    fn send(&mut self, message: impl FnOnce() -> ToShard) {
        if self.link.as_ref().is_some_and(|link| !link.send(message())) {
            self.link = None;
        }
    }
}

#[cfg(test)]
mod tests;
