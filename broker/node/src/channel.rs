//! Sends to tasks of this process that may have ended; a closed channel means that the value is not needed any more.

use std::task::{Poll, ready};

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
pub(crate) fn outgoing<T>(mut from: mpsc::UnboundedReceiver<T>) -> impl Stream<Item = T> {
    let mut batch = Vec::new();
    futures::stream::poll_fn(move |cx| {
        if batch.is_empty() {
            ready!(from.poll_recv_many(cx, &mut batch, BATCH));
            batch.reverse();
        }
        Poll::Ready(batch.pop())
    })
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
}
