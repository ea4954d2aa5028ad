//! Sends to tasks of this process that may have ended; a closed channel means that the value is not needed any more.

use std::task::{Context, Poll, ready};

use futures::Stream;
use tokio::sync::{mpsc, oneshot};

/// Most values that [`outgoing`] takes from its channel at once.
const BATCH: usize = 32;

/// Sends an answer. It is dropped if the asking task has stopped waiting.
pub(crate) fn reply<T>(to: oneshot::Sender<T>, value: T) {
    drop(to.send(value));
}

/// Sends a value. It is dropped if the receiver has ended, as all do when the node stops.
pub(crate) fn tell<T>(to: &mpsc::UnboundedSender<T>, value: T) {
    drop(to.send(value));
}

/// Returns the values of a channel for a stream to another node.
///
/// tokio lets a task receive 128 times in one turn. A shard's leader makes thousands of frames in one of its own, so on a busy node
/// they would wait for seconds if each was received alone.
pub(crate) fn outgoing<T>(from: mpsc::UnboundedReceiver<T>) -> impl Stream<Item = T> {
    outgoing_or(from, drop)
}

/// Like [`outgoing`]. When the stream is dropped, `unsent` gets each value that it has not taken.
pub(crate) fn outgoing_or<T>(from: mpsc::UnboundedReceiver<T>, unsent: impl FnMut(T)) -> impl Stream<Item = T> {
    let mut queue = Queue { from, batch: Vec::new(), unsent };
    futures::stream::poll_fn(move |cx| queue.poll_next(cx))
}

struct Queue<T, F: FnMut(T)> {
    from: mpsc::UnboundedReceiver<T>,
    /// Values that have left the channel, the oldest last.
    batch: Vec<T>,
    unsent: F,
}

impl<T, F: FnMut(T)> Queue<T, F> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        if self.batch.is_empty() {
            ready!(self.from.poll_recv_many(cx, &mut self.batch, BATCH));
            self.batch.reverse();
        }
        Poll::Ready(self.batch.pop())
    }
}

impl<T, F: FnMut(T)> Drop for Queue<T, F> {
    fn drop(&mut self) {
        // First, so that later values stay with their senders.
        self.from.close();
        let rest = std::iter::from_fn(|| self.from.try_recv().ok());
        self.batch.drain(..).rev().chain(rest).for_each(&mut self.unsent);
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};

    use super::*;

    #[tokio::test]
    async fn thousands_of_frames_leave_in_one_turn_and_in_order() {
        let (to, from) = mpsc::unbounded_channel();
        (0..4000).for_each(move |number| tell(&to, number));
        assert_eq!(outgoing(from).collect::<Vec<_>>().now_or_never(), Some((0..4000).collect()));
    }

    #[tokio::test]
    async fn each_value_is_either_taken_or_reported_as_unsent() {
        let ((to, from), mut unsent) = (mpsc::unbounded_channel(), Vec::new());
        (0..100).for_each(|number| tell(&to, number));
        let taken: Vec<_> = outgoing_or(from, |number| unsent.push(number)).take(10).collect().await;
        assert_eq!((taken, unsent), ((0..10).collect(), (10..100).collect()));
    }
}
