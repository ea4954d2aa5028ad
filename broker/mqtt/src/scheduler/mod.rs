//! Shares the threads of a node between its clients and its cluster (docs/adr/0055-scheduler.md).
//!
//! tokio runs ready tasks in one queue. Behind thousands of busy connections each step of a commit or a heartbeat would wait for
//! all of them, and the node would lose its lease. Tasks of clients therefore wait here, and enter that queue one slice at a time.
//!
//! ```text
//!  woken task ── no task waits, and the slice has time left ─────────────────► runs
//!      └─ otherwise ─► Queue ─► a dispatcher yields, then calls one slice of tasks ─┘
//! ```
//!
//! Invariant: a dispatcher runs while a task waits. It sets no timer, so no task waits while all threads are idle.

mod queue;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use pin_project_lite::pin_project;
use tokio::task::yield_now;
use tokio::time::Instant;

use self::queue::{Place, Queue, Turn};
use crate::crowding;

thread_local! {
    /// The last turn on this thread.
    static LAST_TURN: Cell<Turn> = const { Cell::new(Turn::InOrder) };
    /// True if the present poll has left an [`Urgent`] pending.
    static IS_URGENT: Cell<bool> = const { Cell::new(false) };
}

/// Decides when a task waits, and which tasks it may overtake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// A task that delivers the messages of a shard or of another node. It waits only for receivers that lag, and for at most
    /// about 100 ms.
    Link,
    /// Listeners, and sockets whose clients are not admitted. Together they count as one user.
    Handshake,
    /// Tasks of one user, from [`Scheduler::user`]. Users take turns.
    User(u32),
    /// A task that overtakes no other.
    Last,
}

/// The scheduler of one node; cheap to clone.
#[derive(Debug, Clone)]
pub struct Scheduler(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Hashes user names.
    hasher: RandomState,
    queue: Mutex<Queue>,
}

pin_project! {
    /// The future of [`Scheduler::run`].
    #[derive(Debug)]
    pub struct Scheduled<F> {
        #[pin]
        task: F,
        member: Member,
    }
}

pin_project! {
    /// The future of [`urgent`].
    #[derive(Debug)]
    pub struct Urgent<F> {
        #[pin]
        work: F,
    }
}

/// The state of one task. Dropping it removes the task from the queue.
#[derive(Debug)]
struct Member {
    scheduler: Scheduler,
    class: Class,
    place: Place,
}

impl Scheduler {
    /// Returns a scheduler for a runtime with this many worker threads.
    pub fn new(threads: usize) -> Self {
        Self(Arc::new(Shared { hasher: RandomState::new(), queue: Mutex::new(Queue::new(threads)) }))
    }

    /// Returns the class for the tasks of a user.
    #[expect(clippy::cast_possible_truncation, reason = "two users with one hash only share their turns")]
    pub fn user(&self, name: &str) -> Class {
        Class::User(self.0.hasher.hash_one(name) as u32)
    }

    /// Returns a future that polls `task` only in its turn. It must run on a tokio runtime, and not inside another such future.
    pub fn run<F: Future>(&self, class: Class, task: F) -> Scheduled<F> {
        Scheduled { task, member: Member { scheduler: self.clone(), class, place: Place::Outside } }
    }

    /// Like [`run`](Self::run), for work that continues the present turn: that of the caller, or of the [`Scheduled`] that has just
    /// completed. Its first poll does not wait.
    pub fn proceed<F: Future>(&self, class: Class, task: F) -> Scheduled<F> {
        Scheduled { task, member: Member { scheduler: self.clone(), class, place: Place::InTurn(LAST_TURN.get()) } }
    }

    /// Waits until each task that waits for its turn now has had one. It must not be called inside a [`Scheduled`]: see [`let_others_pass`].
    pub async fn behind_waiting_tasks(&self) {
        self.run(Class::Last, std::future::ready(())).await;
    }

    /// Calls one slice of tasks in each round of the runtime, until none waits.
    async fn dispatch(self) {
        loop {
            let began = Instant::now();
            // The runtime looks at its sockets, and runs other tasks.
            yield_now().await;
            let (called, is_last) = self.0.queue.lock().call_slice(began.elapsed());
            called.into_iter().for_each(Waker::wake);
            if is_last {
                return;
            }
        }
    }
}

/// Lets all tasks run that wait for their turn. Outside of a [`Scheduled`] it only yields.
pub async fn let_others_pass() {
    crowding::report_lag();
    yield_now().await;
}

/// Lets the waiting tasks run if this task has just delivered to a connection that lags. For a task that is about to end, since its successor
/// would overtake that connection.
pub async fn let_receivers_pass() {
    if crowding::has_lag() {
        yield_now().await;
    }
}

/// Returns a future during which the surrounding [`Scheduled`] waits for no turn. It is for work that holds something for which other
/// clients wait, such as a connection to a database. The caller must bound the number of tasks that do such work at a time.
pub fn urgent<F: Future>(work: F) -> Urgent<F> {
    Urgent { work }
}

impl<F: Future> Future for Urgent<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let polled = self.project().work.poll(cx);
        IS_URGENT.set(polled.is_pending());
        polled
    }
}

impl Member {
    fn poll_turn(&mut self, waker: &Waker) -> Poll<Turn> {
        let mut queue = self.scheduler.0.queue.lock();
        let turn = queue.poll_turn(self.class, &mut self.place, waker);
        if turn.is_pending() && queue.add_dispatcher() {
            drop(queue);
            tokio::spawn(self.scheduler.clone().dispatch());
        }
        turn
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Place::Queued(ticket) = self.place {
            self.scheduler.0.queue.lock().remove(ticket);
        }
    }
}

impl<F> Scheduled<F> {
    /// Takes the task out of the scheduler.
    pub fn into_inner(self) -> F {
        self.task
    }
}

impl<F: Future> Future for Scheduled<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let turn = ready!(this.member.poll_turn(cx.waker()));
        LAST_TURN.set(turn);
        let began = (this.member.class != Class::Link).then(Instant::now);
        crowding::begin_poll();
        IS_URGENT.set(false);
        let polled = this.task.poll(cx);
        this.member.place = match (IS_URGENT.get(), crowding::has_lag()) {
            (true, _) => Place::InTurn(turn),
            (false, true) => Place::Ahead,
            (false, false) => Place::Outside,
        };
        if let Some(time) = began.map(|began| began.elapsed() + crowding::deferred()) {
            this.member.scheduler.0.queue.lock().charge(turn, time);
        }
        polled
    }
}
