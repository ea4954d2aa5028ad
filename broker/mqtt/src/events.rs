//! The queue of [`Event`]s from the node to one connection.
//!
//! Invariant: it holds no buffer while its connection waits for it. A channel of tokio takes a kilobyte for each idle connection.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::coop::cooperative;

use crate::session::{Close, Event};

/// Unused slots that a queue may keep while events wait. No budget counts them.
const SPARE_SLOTS: usize = 256;
/// Least number of slots by which a queue grows.
const BURST_SLOTS: usize = 28;

/// Returns the two ends of an empty queue.
pub fn channel() -> (Sender, Receiver) {
    let shared = Arc::new(Shared::default());
    (Sender(shared.clone()), Receiver(shared))
}

/// The end of the node. Dropping it ends the queue.
#[derive(Debug)]
pub struct Sender(Arc<Shared>);

/// The end of the connection. Dropping it drops the events that wait.
#[derive(Debug)]
pub struct Receiver(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when the sender closes the queue or the receiver is dropped.
    closed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Oldest first.
    events: VecDeque<Event>,
    /// Wakes the receiver; `None` unless it waits.
    waker: Option<Waker>,
    /// True once no further event is taken.
    is_closed: bool,
    /// True once another connection has the client id, also if the queue was closed before.
    is_taken_over: bool,
}

impl Shared {
    /// Changes a queue that is open, and wakes the receiver. Returns `false` if it is closed or has `most` events.
    fn change(&self, most: usize, change: impl FnOnce(&mut State)) -> bool {
        let mut state = self.state.lock();
        if state.is_closed || state.events.len() >= most {
            return false;
        }
        change(&mut state);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        true
    }
}

impl Sender {
    /// Queues an event, unless the queue is closed or `most` events wait. Returns whether it was queued.
    pub fn offer(&self, event: Event, most: usize) -> bool {
        self.0.change(most, |state| {
            // The queue begins empty for each burst, so it skips the small sizes.
            if !state.events.is_empty() && state.events.len() == state.events.capacity() {
                state.events.reserve(BURST_SLOTS);
            }
            state.events.push_back(event);
        })
    }

    /// Queues [`Event::Close`] as the last event, however many wait. Only the first call queues one.
    pub fn close(&self, why: Close) {
        self.0.state.lock().is_taken_over |= why == Close::TakenOver;
        self.0.change(usize::MAX, |state| {
            state.events.push_back(Event::Close(why));
            state.is_closed = true;
        });
        self.0.closed.notify_waiters();
    }

    /// Returns whether no further event is taken.
    pub fn is_closed(&self) -> bool {
        self.0.state.lock().is_closed
    }

    /// Waits until [`close`](Self::close) is called or the receiver is dropped.
    pub async fn closed(&self) {
        let closed = self.0.closed.notified();
        if !self.is_closed() {
            closed.await;
        }
    }

    /// Returns the number of events that wait.
    pub fn waiting(&self) -> usize {
        self.0.state.lock().events.len()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.0.change(usize::MAX, |state| state.is_closed = true);
    }
}

impl Receiver {
    /// Waits for the next event; `None` if the queue is closed and empty. Cancelling it loses no event.
    pub fn recv(&mut self) -> impl Future<Output = Option<Event>> + Send + '_ {
        cooperative(poll_fn(|cx| self.poll_recv(cx)))
    }

    fn poll_recv(&self, cx: &Context<'_>) -> Poll<Option<Event>> {
        let mut state = self.0.state.lock();
        let event = state.pop();
        if event.is_some() || state.is_closed {
            return Poll::Ready(event);
        }
        state.events = VecDeque::new();
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Takes the next event; `None` if none waits.
    pub fn try_recv(&mut self) -> Option<Event> {
        self.0.state.lock().pop()
    }

    /// Returns the number of events that wait.
    pub fn waiting(&self) -> usize {
        self.0.state.lock().events.len()
    }

    /// Returns whether another connection has taken the client id. Earlier events may still wait.
    pub(crate) fn is_taken_over(&self) -> bool {
        self.0.state.lock().is_taken_over
    }

    /// Returns whether no further event is queued.
    pub fn is_closed(&self) -> bool {
        self.0.state.lock().is_closed
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // The waker would keep the task of the connection, and the events their room in the budget.
        let former = std::mem::replace(&mut *self.0.state.lock(), State { is_closed: true, ..State::default() });
        drop(former);
        self.0.closed.notify_waiters();
    }
}

impl State {
    fn pop(&mut self) -> Option<Event> {
        let events = &mut self.events;
        if events.capacity() > SPARE_SLOTS.max(4 * events.len()) {
            events.shrink_to(2 * events.len());
        }
        events.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use covey_codec::PacketId;
    use futures::FutureExt as _;

    use super::*;

    fn release(number: u16) -> Event {
        Event::Release(PacketId::new(number).unwrap())
    }

    #[tokio::test]
    async fn events_come_in_order_and_close_is_the_last_one_also_of_a_full_queue() {
        let (sender, mut receiver) = channel();
        assert_eq!([1, 2, 3].map(|number| sender.offer(release(number), 2)), [true, true, false]);
        sender.close(Close::QueueFull);
        sender.close(Close::Fenced);
        assert!(!sender.offer(release(4), 10));
        let mut events = Vec::new();
        while let Some(event) = receiver.recv().await {
            events.push(format!("{event:?}"));
        }
        assert_eq!(events, [release(1), release(2), Event::Close(Close::QueueFull)].map(|event| format!("{event:?}")));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_receiver_on_another_thread_misses_no_wake_up() {
        let (sender, mut receiver) = channel();
        let receiving = tokio::spawn(async move {
            let mut count = 0;
            while receiver.recv().await.is_some() {
                count += 1;
            }
            count
        });
        for _ in 0..10_000 {
            let began = tokio::time::Instant::now();
            while !sender.offer(release(1), 1) {
                assert!(began.elapsed().as_secs() < 60, "the receiver sleeps");
                std::thread::yield_now();
            }
        }
        drop(sender);
        assert_eq!(receiving.await.unwrap(), 10_000);
    }

    #[tokio::test]
    async fn a_queue_keeps_few_unused_slots_and_none_while_it_is_idle() {
        let (sender, mut receiver) = channel();
        let capacity = || sender.0.state.lock().events.capacity();
        assert!((0..2000).all(|_| sender.offer(release(1), 2000)));
        assert!((0..1999).all(|_| receiver.try_recv().is_some()));
        assert!(capacity() <= SPARE_SLOTS, "{}", capacity());
        receiver.recv().await.unwrap();
        assert!(receiver.recv().now_or_never().is_none());
        assert_eq!(capacity(), 0);
    }

    /// A connection whose client reads nothing does not get to its `Close` for seconds.
    #[tokio::test]
    async fn a_task_that_waits_for_the_end_learns_of_a_close_before_the_receiver_does() {
        let (sender, _receiver) = channel();
        let mut closed = Box::pin(sender.closed());
        assert!(closed.as_mut().now_or_never().is_none());
        sender.close(Close::TakenOver);
        assert!(closed.now_or_never().is_some());
    }

    #[tokio::test]
    async fn the_end_of_the_receiver_drops_its_events_and_tells_the_sender() {
        let (sender, receiver) = channel();
        let (reply, answer) = tokio::sync::oneshot::channel();
        assert!(sender.offer(Event::Survey(reply), 1));
        let mut closed = Box::pin(sender.closed());
        assert!(closed.as_mut().now_or_never().is_none());
        drop(receiver);
        assert!(closed.now_or_never().is_some() && sender.closed().now_or_never().is_some());
        assert!(answer.now_or_never().is_some_and(|answer| answer.is_err()));
        assert!(!sender.offer(release(1), 1));
    }
}
