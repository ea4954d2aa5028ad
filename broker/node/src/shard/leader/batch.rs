//! Batches of a shard's operations: many share one log entry, entries are pipelined, outcomes come in order.
//!
//! Acknowledgements of clients are collected, and precede each operation that comes after them. So a message finds the room that
//! they make, and a connection still holds its session when they are applied. They join the queue at its front, at the beginning of a
//! round. A round also has as many of the operations that wait, so clients that drain backlogs cannot keep those out of the log.

use std::collections::{BTreeSet, VecDeque};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use covey_core::capacity::Shrink as _;
use covey_core::shard::{ENTRY_WORK, Entry, Operation, Outcome, ShardState};
use covey_mqtt::budget::Charge;
use covey_raft::Pipeline;
use covey_types::{Knob, OwnerEpoch};
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::memory::WillBytes;
use super::retained::{Rest, Size};
use crate::clock;
use crate::shard::late_ends::LateEnds;
use crate::shard::link::LinkId;

/// Most operations in one entry.
pub(super) const MAX_OPERATIONS: Knob = Knob::new(256, 3);
/// Most bytes in one entry, unless a single operation is larger.
const MAX_BYTES: Knob = Knob::new(1 << 20, 256);
/// Most entries in flight.
const MAX_IN_FLIGHT: usize = 8;
/// From this many entries in flight on, only a full entry is proposed; further operations are collected.
const FULL_ENTRIES_FROM: usize = 2;

/// Receiver of an operation's outcome.
#[derive(Debug, Clone)]
pub(super) enum Waiter {
    /// None: the leader proposed it and ignores the outcome.
    None,
    /// A `ToShard::Call`.
    Call { link: LinkId, id: u64 },
    /// The acknowledgement of a member of a share. It counts in the window of its link, since the member gets its next message
    /// before the commit.
    Acknowledged { link: LinkId, id: u64, _charge: Option<Arc<Charge>> },
    /// A `ToShard::Publish`, or its repetition as `ToShard::Enqueue`.
    Enqueue { link: LinkId, number: u64 },
    /// A SUBSCRIBE or UNSUBSCRIBE, whose outcome is sent when the routes of `filters` are confirmed.
    Subscribe { link: LinkId, id: u64, client: Box<str>, owner: OwnerEpoch, filters: Vec<Box<str>> },
    /// A `Join`, whose outcome is sent when the route of the share's filter is confirmed.
    Join { link: LinkId, id: u64, client: Box<str>, owner: OwnerEpoch, share: Box<str> },
    /// A claim with a will, whose outcome is sent when the earlier wills of that topic are routed.
    Claim { link: LinkId, id: u64, client: Box<str>, will_topic: Box<str>, room: WillBytes },
    /// A claim for which there is no room.
    Refused { link: LinkId, id: u64 },
    /// A slice of retained messages: its reading, the room that it takes in the inbox, and that in the window of the readings.
    Retained(Box<Rest>, Size, #[expect(dead_code, reason = "it counts until it is dropped")] Arc<Charge>),
    /// The last operation of a slice of due sessions, after which the next slice is proposed.
    DueSessions,
}

impl Waiter {
    /// Returns the link that waits for the outcome; `None` for an operation of the leader.
    fn link(&self) -> Option<LinkId> {
        match self {
            Self::Call { link, .. }
            | Self::Acknowledged { link, .. }
            | Self::Enqueue { link, .. }
            | Self::Subscribe { link, .. }
            | Self::Join { link, .. }
            | Self::Claim { link, .. }
            | Self::Refused { link, .. } => Some(*link),
            Self::None | Self::Retained(..) | Self::DueSessions => None,
        }
    }
}

/// Result of one entry: its outcomes, or `None` if it was not committed or that is unknown.
pub(super) type Completed = Option<Vec<(Waiter, Outcome)>>;

/// Operations that wait, and entries in flight. The windows of the nodes and of the readings bound the queue.
pub(super) struct Batch {
    /// Operations that are not proposed yet, each with the bytes that it is charged.
    queue: VecDeque<(Operation, Waiter, usize)>,
    /// Bytes of the queue.
    bytes: usize,
    /// Number of operations at the front of the queue that belong to the present round; 0 between rounds.
    round: usize,
    /// True if an entry must be proposed. Deferred operations set it only when they fill an entry or are flushed.
    is_due: bool,
    /// True if the last entry has left operations behind for their work. The queue then counts as full.
    has_much_work: bool,
    /// Entries in flight, oldest first.
    in_flight: FuturesOrdered<BoxFuture<'static, Completed>>,
    /// Times since which the entries in flight wait, each with the time that its bytes may take; oldest first.
    proposed: VecDeque<(Instant, Duration)>,
    /// Shard time (milliseconds) and boot-time clock at the beginning of the term.
    began: (u64, Duration),
}

impl Batch {
    /// Starts with the shard time of the last applied entry, in milliseconds.
    pub(super) fn new(time: u64) -> Self {
        Self {
            queue: VecDeque::new(),
            bytes: 0,
            round: 0,
            is_due: false,
            has_much_work: false,
            in_flight: FuturesOrdered::new(),
            proposed: VecDeque::new(),
            began: (time, clock::now()),
        }
    }

    /// Returns shard time now, in milliseconds: never lower than that of an earlier entry of this term.
    pub(super) fn time(&self) -> u64 {
        let (time, since) = self.began;
        time + u64::try_from(clock::now().saturating_sub(since).as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns whether an entry must be proposed, which happens as soon as the pipeline has room for another entry.
    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Queues an operation that is not urgent. It is proposed with the next other one, or after [`flush`](Self::flush).
    pub(super) fn defer(&mut self, operation: Operation, waiter: Waiter) {
        let was_due = self.is_due;
        self.push(operation, waiter);
        self.is_due = was_due || self.is_full();
    }

    /// Makes the deferred operations due, and releases the memory that a long queue has taken.
    pub(super) fn flush(&mut self) {
        self.queue.shrink_if_sparse();
        self.is_due |= !self.queue.is_empty();
    }

    /// Makes a round due even if no operation waits, so that acknowledgements are proposed.
    pub(super) fn ask_for_round(&mut self) {
        self.is_due = true;
    }

    fn is_full(&self) -> bool {
        self.queue.len() >= MAX_OPERATIONS.get() || self.bytes >= MAX_BYTES.get() || self.has_much_work
    }

    /// Queues an operation. It is proposed by the next [`propose`](Self::propose).
    pub(super) fn push(&mut self, operation: Operation, waiter: Waiter) {
        self.push_with_outcome(operation, waiter, 0);
    }

    /// Queues operations whose outcomes have no receiver.
    pub(super) fn push_all(&mut self, operations: Vec<Operation>) {
        for operation in operations {
            self.push(operation, Waiter::None);
        }
    }

    /// Queues an operation whose outcome has about this many bytes. Every replica holds the outcomes of an entry at once.
    pub(super) fn push_with_outcome(&mut self, operation: Operation, waiter: Waiter, outcome_bytes: usize) {
        let bytes = size(&operation) + outcome_bytes;
        (self.bytes, self.is_due) = (self.bytes + bytes, true);
        self.queue.push_back((operation, waiter, bytes));
    }

    /// Queues an operation before those that wait.
    pub(super) fn push_first(&mut self, operation: Operation, waiter: Waiter) {
        let bytes = size(&operation);
        (self.bytes, self.is_due) = (self.bytes + bytes, true);
        self.queue.push_front((operation, waiter, bytes));
        self.round += usize::from(self.round > 0);
    }

    /// Queues an operation that sets a limit before the operations that wait. An earlier one of its kind would undo it, and is dropped.
    pub(super) fn replace_limit(&mut self, limit: Operation) {
        let earlier = self.queue.iter().position(|(operation, ..)| discriminant(operation) == discriminant(&limit));
        self.bytes -= earlier.and_then(|position| self.queue.remove(position)).map_or(0, |(.., bytes)| bytes);
        self.push_first(limit, Waiter::None);
        self.round -= usize::from(earlier.is_some_and(|position| position + 1 < self.round));
    }

    /// Drops the messages of a link that has ended. Its node sends them again, and each copy would take as long as the first.
    /// The ends of broken connections behind them go too, since their wills must not overtake those messages.
    pub(super) fn drop_messages_of(&mut self, ended: LinkId) {
        let (round, mut position, mut has_dropped) = (self.round, 0, false);
        let of_link = self.queue.iter().filter(|(_, waiter, _)| waiter.link() == Some(ended));
        let late_ends = LateEnds::among(of_link.map(|(operation, ..)| operation));
        self.queue.retain(|(operation, waiter, bytes)| {
            let may_wait = late_ends.includes(operation);
            let goes =
                waiter.link() == Some(ended) && (matches!(waiter, Waiter::Enqueue { .. }) || (may_wait && has_dropped));
            has_dropped |= goes;
            if goes {
                self.bytes -= bytes;
                self.round -= usize::from(position < round);
            }
            position += 1;
            !goes
        });
    }

    /// Returns the links whose operations are not proposed yet.
    pub(super) fn waiting_links(&self) -> BTreeSet<LinkId> {
        self.queue.iter().filter_map(|(_, waiter, _)| waiter.link()).collect()
    }

    /// Returns whether an entry is due and the pipeline has room for it.
    fn can_propose(&self) -> bool {
        self.is_due && self.in_flight.len() < if self.is_full() { MAX_IN_FLIGHT } else { FULL_ENTRIES_FROM }
    }

    /// Proposes entries from the queue, as far as the pipeline allows. Each round begins with the result of `acknowledgements`.
    pub(super) fn propose(
        &mut self,
        pipeline: &Pipeline,
        state: &Mutex<ShardState>,
        mut acknowledgements: impl FnMut() -> Vec<Operation>,
    ) {
        while self.can_propose() {
            let (operations, waiters) = self.take_entry(&state.lock(), &mut acknowledgements);
            if operations.is_empty() {
                return;
            }
            let entry = Entry { time: self.time(), operations }.encode();
            self.proposed.push_back((Instant::now(), covey_raft::transfer_time(entry.len())));
            let proposed = pipeline.propose(entry);
            self.in_flight.push_back(Box::pin(async move {
                let response = proposed.await.ok()?;
                let outcomes: Vec<Outcome> = postcard::from_bytes(&response.bytes).ok()?;
                Some(waiters.into_iter().zip(outcomes).collect())
            }));
        }
    }

    fn begin_round(&mut self, acknowledgements: Vec<Operation>) {
        let round = acknowledgements.len() + acknowledgements.len().min(self.queue.len());
        for operation in acknowledgements {
            self.push_first(operation, Waiter::None);
        }
        self.round = round;
    }

    /// Takes the operations of one entry from the present round, or from a new one. Their work is estimated by the applied state,
    /// without the entries in flight.
    fn take_entry(
        &mut self,
        state: &ShardState,
        acknowledgements: impl FnOnce() -> Vec<Operation>,
    ) -> (Vec<Operation>, Vec<Waiter>) {
        // Behind the round there may be operations that came after acknowledgements which are not queued yet.
        let most = if self.round == 0 {
            self.begin_round(acknowledgements());
            MAX_OPERATIONS.get()
        } else {
            MAX_OPERATIONS.get().min(self.round)
        };
        let most = most.min(self.queue.len());
        let (mut operations, mut waiters, mut bytes, mut work) =
            (Vec::with_capacity(most), Vec::with_capacity(most), 0, 0);
        while operations.len() < most
            && let Some((operation, waiter, size)) = self.queue.pop_front_if(|(operation, _, size)| {
                work += state.work(operation);
                operations.is_empty() || (bytes + *size <= MAX_BYTES.get() && work <= ENTRY_WORK)
            })
        {
            bytes += size;
            operations.push(operation);
            waiters.push(waiter);
        }
        self.bytes -= bytes;
        self.round = self.round.saturating_sub(operations.len());
        self.has_much_work = work > ENTRY_WORK && !self.queue.is_empty();
        self.is_due = !self.queue.is_empty();
        (operations, waiters)
    }

    /// Returns the result of the oldest entry in flight; pending while there is none.
    pub(super) async fn next(&mut self) -> Completed {
        match self.in_flight.next().await {
            Some(completed) => {
                self.proposed.pop_front();
                // The next one has waited behind it.
                self.proposed.iter_mut().take(1).for_each(|(since, _)| *since = Instant::now());
                completed
            }
            None => std::future::pending().await,
        }
    }

    /// Waits until no entry is in flight, and drops the results.
    pub(super) async fn drain(&mut self) {
        while !self.in_flight.is_empty() {
            self.next().await;
        }
    }

    /// Returns how long the oldest entry in flight has been without a result, beyond the time for its bytes; `None` if there is none.
    pub(super) fn oldest(&self) -> Option<Duration> {
        self.proposed.front().map(|(at, transfer)| at.elapsed().saturating_sub(*transfer))
    }
}

/// Returns the bytes of an operation in an entry.
fn size(operation: &Operation) -> usize {
    // Counting does not fail. If it did, the operation would get an entry of its own.
    postcard::experimental::serialized_size(operation).unwrap_or_else(|_| MAX_BYTES.get())
}

#[cfg(test)]
mod tests {
    use covey_core::shard::End;

    use covey_core::shard::QueueLimits;

    use super::*;

    /// Returns the operations of the next entry.
    fn take(batch: &mut Batch, acknowledgements: &[Operation]) -> Vec<Operation> {
        batch.take_entry(&ShardState::default(), || acknowledgements.to_vec()).0
    }

    fn acknowledgements(count: usize) -> Vec<Operation> {
        vec![Operation::Acknowledge { client: "c".into(), owner: OwnerEpoch::FIRST, ranges: Vec::new() }; count]
    }

    #[test]
    fn acknowledgements_precede_later_operations_and_do_not_hold_up_earlier_ones() {
        let (mut batch, many, later) =
            (Batch::new(0), acknowledgements(MAX_OPERATIONS.get()), Operation::WillDone { will: 1 });
        batch.push(Operation::Sweep, Waiter::None);
        assert_eq!(take(&mut batch, &many), many);
        batch.push(later.clone(), Waiter::None);
        let limits = QueueLimits { backlogs: 1, all: 2 };
        (0..2).for_each(|_| batch.replace_limit(Operation::LimitQueues(limits)));
        assert_eq!(take(&mut batch, &many), [Operation::LimitQueues(limits), Operation::Sweep]);
        assert_eq!(take(&mut batch, &many[..1]), [many[0].clone(), later]);
        assert!(!batch.is_due());
    }

    #[test]
    fn only_the_last_limit_of_each_kind_is_proposed() {
        let (mut batch, queues) = (Batch::new(0), Operation::LimitQueues(QueueLimits { backlogs: 1, all: 2 }));
        let subscriptions = |bytes| Operation::LimitSubscriptions { bytes };
        for limit in [subscriptions(1), queues.clone(), subscriptions(2)] {
            batch.replace_limit(limit);
        }
        assert_eq!(take(&mut batch, &[]), [subscriptions(2), queues]);
    }

    #[test]
    fn the_messages_of_a_link_that_has_ended_leave_the_queue_and_its_calls_stay() {
        let (mut batch, [ended, open]) = (Batch::new(0), [1, 2]);
        let done = |will| Operation::WillDone { will };
        for (number, link) in (0..).zip([ended, open, ended]) {
            batch.push(done(number), Waiter::Enqueue { link, number });
        }
        batch.push(done(3), Waiter::Call { link: ended, id: 1 });
        batch.round = 2;
        batch.drop_messages_of(ended);
        assert_eq!([(); 2].map(|()| take(&mut batch, &[])), [[done(1)], [done(3)]]);
        assert_eq!((batch.bytes, batch.waiting_links().len()), (0, 0));
    }

    #[test]
    fn no_will_overtakes_the_dropped_messages_of_its_link() {
        let (mut batch, link) = (Batch::new(0), 1);
        let end =
            |drop_will, expiry| Operation::End(End { client: "c".into(), owner: OwnerEpoch::FIRST, expiry, drop_will });
        let (broken, disconnected, new_expiry) = (end(false, None), end(true, None), end(false, Some(1)));
        batch.push(broken.clone(), Waiter::Call { link, id: 1 });
        batch.push(Operation::Sweep, Waiter::Enqueue { link, number: 1 });
        for (id, end) in (2..).zip([&broken, &disconnected, &new_expiry]) {
            batch.push(end.clone(), Waiter::Call { link, id });
        }
        batch.drop_messages_of(link);
        assert_eq!(take(&mut batch, &[]), [broken, disconnected, new_expiry]);
    }

    #[test]
    fn no_claim_overtakes_the_end_that_frees_its_client_id() {
        let (mut batch, link) = (Batch::new(0), 1);
        let end = Operation::End(End { client: "c".into(), owner: OwnerEpoch::FIRST, expiry: None, drop_will: false });
        let claim = Operation::Claim(crate::shard::late_ends::claim_of("c"));
        batch.push(Operation::Sweep, Waiter::Enqueue { link, number: 1 });
        batch.push(end.clone(), Waiter::Call { link, id: 1 });
        batch.push(claim.clone(), Waiter::Call { link, id: 2 });
        batch.drop_messages_of(link);
        assert_eq!(take(&mut batch, &[]), [end, claim]);
    }

    #[test]
    fn a_long_queue_does_not_hold_up_acknowledgements() {
        let (mut batch, few) = (Batch::new(0), acknowledgements(10));
        (0..10 * MAX_OPERATIONS.get()).for_each(|_| batch.push(Operation::Sweep, Waiter::None));
        for _ in 0..10 {
            let entry = take(&mut batch, &few);
            assert!(entry.starts_with(&few) && entry.len() == MAX_OPERATIONS.get());
        }
    }

    #[test]
    fn deferred_operations_keep_their_place_and_wait_for_another_one_a_flush_or_a_full_entry() {
        let (mut batch, done) = (Batch::new(0), Operation::WillDone { will: 1 });
        batch.defer(done.clone(), Waiter::None);
        assert!(!batch.is_due());
        batch.push(Operation::Sweep, Waiter::None);
        batch.defer(done.clone(), Waiter::None);
        assert!(batch.is_due());
        assert_eq!(take(&mut batch, &[]), [done.clone(), Operation::Sweep, done.clone()]);
        batch.flush();
        assert!(!batch.is_due(), "there is nothing to flush");
        (1..MAX_OPERATIONS.get()).for_each(|_| batch.defer(done.clone(), Waiter::None));
        assert!(!batch.is_due());
        batch.defer(done.clone(), Waiter::None);
        assert!(batch.is_due() && take(&mut batch, &[]).len() == MAX_OPERATIONS.get());
        batch.defer(done, Waiter::None);
        batch.flush();
        assert!(batch.is_due());
    }

    #[test]
    fn an_entry_is_bounded_by_the_bytes_of_its_operations_and_of_their_outcomes() {
        let mut batch = Batch::new(0);
        let (client, owner, filter) = (Box::from("c"), OwnerEpoch::FIRST, "x".repeat(60_000).into());
        let empty_slice = Operation::DeliverRetained { client, owner, filter, messages: Vec::new(), last: true };
        (0..20).for_each(|_| batch.push(empty_slice.clone(), Waiter::None));
        (0..2).for_each(|_| batch.push_with_outcome(Operation::Sweep, Waiter::None, MAX_BYTES.get()));
        assert_eq!([(); 5].map(|()| take(&mut batch, &[]).len()), [17, 3, 1, 1, 0]);
    }

    #[test]
    fn an_entry_is_bounded_by_its_work_and_takes_one_operation_of_any_size() {
        let mut batch = Batch::new(0);
        for count in [500, 500, 500, 5000, 1, 1] {
            let (client, owner, filters) = ("c".into(), OwnerEpoch::FIRST, vec!["a".into(); count]);
            batch.push(Operation::Unsubscribe { client, owner, filters }, Waiter::None);
        }
        let taken = [(); 4].map(|()| (take(&mut batch, &[]).len(), batch.is_full()));
        assert_eq!(taken, [(2, true), (1, true), (1, true), (2, false)]);
    }
}
