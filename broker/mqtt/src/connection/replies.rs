//! Pending replies of a connection: one future per request that the session is processing.
//!
//! Invariants: all futures run concurrently. Within one [`Order`] the replies are returned in the order of their
//! requests, so that PUBACK and PUBREC follow the order of PUBLISH ([MQTT-4.6.0-2], [MQTT-4.6.0-3]) and PUBREL that of
//! PUBREC ([MQTT-4.6.0-4]). A queue that was never used allocates nothing.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::task::{Context, Poll};

use covey_codec::{MqttStr, PacketId, QoS, ReasonCode};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use tokio::time::Instant;

use super::guard::Denied;

/// Most replies for which an empty queue keeps room. No budget counts that room.
const KEPT_REPLIES: usize = 16;

/// A reply that may be sent now.
#[derive(Debug)]
pub(super) enum Reply {
    PubAck(PacketId, ReasonCode),
    PubRec(PacketId, ReasonCode),
    PubRel(PacketId, ReasonCode),
    PubComp(PacketId, ReasonCode),
    SubAck {
        packet_id: PacketId,
        reasons: Vec<ReasonCode>,
        /// Reason of the first filter that the rules deny.
        denied: Option<Denied>,
        /// The filters that reached the session, each with the number of its request and its answer.
        answers: Vec<((MqttStr, u64), ReasonCode)>,
    },
    /// PUBACK or PUBREC for a PUBLISH that the rules deny.
    Denied(PacketId, QoS, Denied),
    UnsubAck(PacketId, Vec<ReasonCode>),
    /// There is no room for a PUBLISH, and no acknowledgement may say so: the connection ends.
    NoRoom,
    /// Subscriptions that the rules no longer allow were removed; nothing is sent.
    Revoked,
    /// A pause has ended; nothing is sent.
    Resume,
}

/// Queue whose order a reply has to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// PUBACK and PUBREC.
    Publish,
    /// PUBREL and PUBCOMP.
    Exchange,
    /// SUBACK and UNSUBACK.
    Subscription,
    /// The end of a pause for QoS 0 messages, which waits for no other reply.
    Pause,
}

/// Size of one or more queues.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Waiting {
    /// Number of pending replies.
    pub(super) count: usize,
    /// Total size of the packets to be answered, in bytes.
    pub(super) bytes: usize,
}

/// Pending replies of one order.
#[derive(Debug, Default)]
struct Queue {
    /// Replies that were ready when they were pushed. They come before all others.
    ready: VecDeque<(Reply, usize)>,
    /// Replies with the size of the packet that each answers.
    replies: FuturesOrdered<BoxFuture<'static, (Reply, usize)>>,
    /// Total size of the packets to be answered, in bytes.
    bytes: usize,
    /// Time since which the first reply is awaited. Only [`Order::Subscription`] has it.
    since: Option<Instant>,
    /// True once it has had more than [`KEPT_REPLIES`].
    has_grown: bool,
}

impl Queue {
    fn len(&self) -> usize {
        self.ready.len() + self.replies.len()
    }
}

/// The pending replies of one connection, by [`Order`]; `None` until the first one, and after a burst. The connection bounds them by not
/// reading further packets.
#[derive(Debug, Default)]
pub(super) struct Replies {
    publishes: Option<Box<Queue>>,
    exchanges: Option<Box<Queue>>,
    subscriptions: Option<Box<Queue>>,
    pauses: Option<Box<Queue>>,
}

impl Replies {
    /// Queues a reply behind the earlier ones of its order. `bytes` is the memory that the answered packet occupies
    /// until then.
    pub(super) fn push(&mut self, order: Order, bytes: usize, reply: impl Future<Output = Reply> + Send + 'static) {
        let queue = match order {
            Order::Publish => &mut self.publishes,
            Order::Exchange => &mut self.exchanges,
            Order::Subscription => &mut self.subscriptions,
            Order::Pause => &mut self.pauses,
        };
        let queue = queue.get_or_insert_default();
        queue.bytes += bytes;
        if order == Order::Subscription && queue.replies.is_empty() {
            queue.since = Some(Instant::now());
        }
        let mut reply = Box::pin(reply.map(move |reply| (reply, bytes)));
        // A publish to transient sessions of this node has its reply at once, and a place among the futures costs more.
        let is_first = order == Order::Publish && queue.replies.is_empty();
        match is_first.then(|| reply.as_mut().now_or_never()).flatten() {
            Some(ready) => queue.ready.push_back(ready),
            None => queue.replies.push_back(reply),
        }
        queue.has_grown |= queue.len() > KEPT_REPLIES;
    }

    /// Returns the publishes that wait for their PUBACK or PUBREC.
    pub(super) fn held_publishes(&self) -> Waiting {
        waiting([&self.publishes])
    }

    /// Returns the other requests that wait for their reply.
    pub(super) fn held_requests(&self) -> Waiting {
        waiting([&self.exchanges, &self.subscriptions])
    }

    /// Returns the SUBSCRIBEs and UNSUBSCRIBEs among those, and the time since which none of them was answered.
    pub(super) fn held_subscriptions(&self) -> Option<(Waiting, Instant)> {
        Some((waiting([&self.subscriptions]), self.subscriptions.as_ref()?.since?))
    }

    /// Makes [`held_subscriptions`](Self::held_subscriptions) return `None` until the next of them is answered.
    pub(super) fn ignore_subscriptions(&mut self) {
        if let Some(queue) = &mut self.subscriptions {
            queue.since = None;
        }
    }

    /// Returns whether the session has asked for a pause that has not ended.
    pub(super) fn has_pause(&self) -> bool {
        waiting([&self.pauses]).count > 0
    }

    /// Returns the bytes of all packets that wait for their reply.
    pub(super) fn bytes(&self) -> usize {
        waiting([&self.publishes, &self.exchanges, &self.subscriptions]).bytes
    }

    /// Returns the next reply that is ready; waits if there is none.
    pub(super) async fn next(&mut self) -> Reply {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Reply> {
        let Self { publishes, exchanges, subscriptions, pauses } = self;
        for place in [publishes, exchanges, subscriptions, pauses] {
            let Some(queue) = place else { continue };
            let next = queue
                .ready
                .pop_front()
                .map_or_else(|| queue.replies.poll_next_unpin(cx), |ready| Poll::Ready(Some(ready)));
            if let Poll::Ready(Some((reply, bytes))) = next {
                queue.bytes -= bytes;
                if matches!(reply, Reply::SubAck { .. } | Reply::UnsubAck(..)) {
                    queue.since = Some(Instant::now());
                }
                place.take_if(|queue| queue.has_grown && queue.len() == 0);
                return Poll::Ready(reply);
            }
        }
        Poll::Pending
    }
}

fn waiting<const N: usize>(queues: [&Option<Box<Queue>>; N]) -> Waiting {
    queues.into_iter().flatten().fold(Waiting::default(), |sum, queue| Waiting {
        count: sum.count + queue.len(),
        bytes: sum.bytes + queue.bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_keeps_no_room_after_a_burst() {
        for (burst, is_kept) in [(KEPT_REPLIES, true), (KEPT_REPLIES + 1, false)] {
            let mut replies = Replies::default();
            for _ in 0..burst {
                replies.push(Order::Publish, 10, async { Reply::Resume });
            }
            assert_eq!(std::iter::from_fn(|| replies.next().now_or_never()).count(), burst);
            assert_eq!((replies.publishes.is_some(), replies.bytes()), (is_kept, 0));
        }
    }
}
