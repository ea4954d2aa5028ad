//! Decides which tasks run in a slice.
//!
//! At least half of the time goes to the oldest tasks, so no task waits much more than twice as long as in a plain queue. In the rest
//! the other classes take turns, so the tasks of one user do not wait for the thousands of another.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

use super::Class;

/// Time for which tasks of clients have a thread before the other ready tasks run. Shorter slices make entries smaller.
pub(super) const SLICE: Duration = Duration::from_millis(2);
/// Longest slice. A slice grows with the time that the other tasks take.
const SLICE_MAX: Duration = Duration::from_millis(8);
/// A slice is at least this fraction of the round before it, so that a busy cluster does not starve the clients.
const ROUND_TO_SLICE: u32 = 8;
/// Most called tasks of one thread. Its queue in tokio takes 256.
const CALLED_MAX: usize = 128;
/// Number of polls over which their mean time is taken.
const MEAN_OF: u32 = 8;
/// Longest wait of a [`Class::Link`]. It also carries the answers for other clients, and pings on which leases depend.
pub(super) const LINK_PATIENCE: Duration = Duration::from_millis(100);

/// Number of a waiting task, in the order of arrival.
pub(super) type Ticket = u64;

/// Relation of a task to the queue, between two polls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Outside,
    /// Outside, and it has delivered to a connection that lags. That one must run first, or its queue would overflow.
    Ahead,
    /// It has its turn already.
    InTurn(Turn),
    /// It waits, or was called.
    Queued(Ticket),
}

/// Reason why a task runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    InOrder,
    Overtaking,
}

#[derive(Debug)]
struct Waiter {
    class: Class,
    waker: Waker,
    /// End of the patience of a link.
    due: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Queue {
    /// Tasks that wait.
    by_age: BTreeMap<Ticket, Waiter>,
    /// The same tasks.
    by_class: BTreeSet<(Class, Ticket)>,
    /// Tasks that were woken for their turn and have not run yet.
    called: BTreeMap<Ticket, (Class, Turn)>,
    newest: Ticket,
    /// Class that has overtaken last.
    cursor: Class,
    /// Time that is left of the slices of all threads.
    credit: Duration,
    /// Time that overtaking tasks have run beyond that of the others.
    lead: Duration,
    /// Moving average of the time of a poll.
    mean: Duration,
    /// Worker threads of the runtime.
    threads: u32,
    dispatchers: u32,
}

impl Queue {
    pub(super) fn new(threads: usize) -> Self {
        let (by_age, by_class, called, newest, lead, mean, dispatchers) = Default::default();
        let threads = u32::try_from(threads).unwrap_or(u32::MAX).max(1);
        Self { by_age, by_class, called, newest, cursor: Class::Link, credit: SLICE, lead, mean, threads, dispatchers }
    }

    /// Returns `Pending` if the task must wait. It is then in the queue.
    pub(super) fn poll_turn(&mut self, class: Class, place: &mut Place, waker: &Waker) -> Poll<Turn> {
        let class = match (*place, class) {
            (Place::Queued(ticket), _) => return self.poll_call(ticket, waker),
            (Place::InTurn(turn), _) => return Poll::Ready(turn),
            (Place::Outside, Class::Link) => return Poll::Ready(Turn::Overtaking),
            (Place::Ahead, Class::Handshake | Class::User(_)) => Class::Last,
            _ => class,
        };
        let follows_all = matches!(class, Class::Link | Class::Last);
        if self.by_age.is_empty() && !self.credit.is_zero() && (!follows_all || self.called.is_empty()) {
            return Poll::Ready(Turn::InOrder);
        }
        self.newest += 1;
        *place = Place::Queued(self.newest);
        self.insert(self.newest, class, waker);
        Poll::Pending
    }

    fn poll_call(&mut self, ticket: Ticket, waker: &Waker) -> Poll<Turn> {
        match self.called.remove(&ticket) {
            Some((class, turn)) if self.may_run(class, ticket) => return Poll::Ready(turn),
            Some((class, _)) => self.insert(ticket, class, waker),
            None => drop(self.by_age.entry(ticket).and_modify(|waiter| waiter.waker.clone_from(waker))),
        }
        Poll::Pending
    }

    /// Returns whether a task that was called may run. Those before it may have taken longer than expected, and a runtime with several
    /// threads runs the last one first.
    fn may_run(&self, class: Class, ticket: Ticket) -> bool {
        let overtakes = || {
            let waiting = self.by_age.range(..ticket).map(|(_, waiter)| waiter.class);
            self.called.range(..ticket).map(|(_, (class, _))| *class).chain(waiting).any(|class| class != Class::Last)
        };
        class == Class::Link || !(self.credit.is_zero() || (class == Class::Last && overtakes()))
    }

    fn insert(&mut self, ticket: Ticket, class: Class, waker: &Waker) {
        let due = (class == Class::Link).then(|| Instant::now() + LINK_PATIENCE);
        self.by_age.insert(ticket, Waiter { class, waker: waker.clone(), due });
        self.by_class.insert((class, ticket));
    }

    fn take(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiter = self.by_age.remove(&ticket)?;
        self.by_class.remove(&(waiter.class, ticket));
        Some(waiter)
    }

    /// Forgets a task that was dropped.
    pub(super) fn remove(&mut self, ticket: Ticket) {
        self.take(ticket);
        self.called.remove(&ticket);
    }

    /// Notes the time for which a task has run.
    pub(super) fn charge(&mut self, turn: Turn, time: Duration) {
        self.credit = self.credit.saturating_sub(time);
        // The bounds are for a thread that the kernel has suspended.
        self.mean = (self.mean * (MEAN_OF - 1) + time.min(SLICE)) / MEAN_OF;
        self.lead = match turn {
            Turn::InOrder => self.lead.saturating_sub(time),
            Turn::Overtaking => (self.lead + time).min(SLICE_MAX),
        };
    }

    /// Returns whether the caller must start a dispatcher. There is at most one for each thread.
    pub(super) fn add_dispatcher(&mut self) -> bool {
        let is_missing = self.dispatchers < self.threads;
        self.dispatchers += u32::from(is_missing);
        is_missing
    }

    /// Begins a slice after a `round` of the runtime. Returns the tasks to wake, and whether the dispatcher must end because none is left.
    pub(super) fn call_slice(&mut self, round: Duration) -> (Vec<Waker>, bool) {
        let slice = (round / ROUND_TO_SLICE).clamp(SLICE, SLICE_MAX);
        self.credit = (self.credit + slice).min(slice * self.threads);
        let (count, mut wakers) = (self.room_in(slice), Vec::new());
        while self.lead < SLICE
            && wakers.len() < count.div_ceil(2)
            && let Some(next) = self.next_overtaker()
        {
            wakers.extend(self.call(next, Turn::Overtaking));
        }
        while wakers.len() < count
            && let Some((&oldest, _)) = self.by_age.first_key_value()
        {
            wakers.extend(self.call(oldest, Turn::InOrder));
        }
        while let Some(link) = self.overdue_link() {
            wakers.extend(self.call(link, Turn::Overtaking));
        }
        self.dispatchers -= u32::from(self.by_age.is_empty());
        (wakers, self.by_age.is_empty())
    }

    /// Returns the number of tasks that are expected to fill a slice. On several threads a yield can return before the tasks of the
    /// former slice have run.
    fn room_in(&self, slice: Duration) -> usize {
        let fitting = slice.as_nanos() / self.mean.as_nanos().max(1);
        let fitting = usize::try_from(fitting).unwrap_or(usize::MAX).clamp(1, CALLED_MAX);
        (fitting * self.threads as usize).saturating_sub(self.called.len()).clamp(1, fitting)
    }

    fn call(&mut self, ticket: Ticket, turn: Turn) -> Option<Waker> {
        let waiter = self.take(ticket)?;
        self.called.insert(ticket, (waiter.class, turn));
        Some(waiter.waker)
    }

    fn overdue_link(&self) -> Option<Ticket> {
        let (_, first) = self.by_class.first()?;
        (self.by_age.get(first)?.due? <= Instant::now()).then_some(*first)
    }

    /// Moves the cursor to the next class, and returns its oldest task. The class of the oldest of all tasks has its turn anyway.
    fn next_overtaker(&mut self) -> Option<Ticket> {
        let skipped = self.by_age.first_key_value()?.1.class;
        let (mut class, mut ticket) = self.first_after(self.cursor)?;
        if class == skipped {
            (class, ticket) = self.first_after(skipped)?;
        }
        self.cursor = class;
        (class != skipped).then_some(ticket)
    }

    /// Returns the oldest task of the next class that may overtake. The first such class follows the last.
    fn first_after(&self, class: Class) -> Option<(Class, Ticket)> {
        let first_from = |start| self.by_class.range((start, Excluded((Class::Last, 0)))).next().copied();
        first_from(Excluded((class, Ticket::MAX))).or_else(|| first_from(Included((Class::Handshake, 0))))
    }
}
