//! Retained publishes of one session that are being stored, or whose live copies have no receipts yet.
//!
//! Invariant: while its connection lasts, a session stores a message only after the receivers have the live copies of its former one
//! with that topic. A new subscription could otherwise read the newer message and then get the older one
//! (docs/adr/0034-retained-order.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_core::capacity::Shrink as _;
use covey_mqtt::session::Published;
use futures::future::{BoxFuture, FutureExt as _, Shared};
use parking_lot::Mutex;

use super::publish_queue::PublishQueue;
use crate::publish::PendingAck;

/// Outcome of a routed publish. The next publish of the topic waits for it, and so does the acknowledgement.
pub(super) type Receipts = Shared<BoxFuture<'static, Option<Published>>>;

/// The last unanswered retained publish of each topic. The connection bounds their number and their bytes.
#[derive(Debug, Default)]
pub(super) struct Retaining {
    topics: BTreeMap<Arc<str>, Last>,
    /// Topics of refused QoS 2 publishes that the client will send again, on its next connection. Such a retry would replace a later
    /// publish, whose own retry is not stored again. The first refusal that is answered ends this connection.
    pub(super) refused: BTreeSet<Box<str>>,
    /// Number of the last publish.
    last: u64,
    /// Number of the publishes that are not routed. After the end of the connection a topic can have several.
    unrouted: usize,
}

/// The last publish of a topic.
#[derive(Debug)]
struct Last {
    number: u64,
    /// `None` until it is routed.
    receipts: Option<Receipts>,
    /// True if its client sends it again after a refusal.
    is_retried: bool,
}

impl Retaining {
    /// Returns whether the topic has such a publish that is not routed yet.
    pub(super) fn is_storing(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|last| last.receipts.is_none())
    }

    /// Returns whether the publish that is being stored may still add the topic to [`refused`](Self::refused).
    pub(super) fn may_refuse(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|last| last.receipts.is_none() && last.is_retried)
    }

    /// Returns whether any retained publish is being stored, or is stored and not routed yet.
    pub(super) fn has_unrouted(&self) -> bool {
        self.unrouted > 0
    }

    /// Returns the receipts of the topic's publish; `None` if there is none, or if it is not routed yet.
    pub(super) fn receipts(&self, topic: &str) -> Option<Receipts> {
        self.topics.get(topic)?.receipts.clone()
    }
}

/// Keeps a publish in [`Retaining`]. It locks the queue when it is dropped.
#[derive(Debug)]
pub(super) struct RetainingGuard {
    queue: Arc<Mutex<PublishQueue>>,
    topic: Arc<str>,
    number: u64,
    is_routed: bool,
}

impl RetainingGuard {
    /// Notes a publish that is about to be stored, and whether its client sends it again after a refusal.
    pub(super) fn new(queue: &Arc<Mutex<PublishQueue>>, topic: &str, is_retried: bool) -> Self {
        let topic = Arc::<str>::from(topic);
        let mut locked = queue.lock();
        let retaining = locked.retaining();
        retaining.last += 1;
        retaining.unrouted += 1;
        retaining.topics.insert(topic.clone(), Last { number: retaining.last, receipts: None, is_retried });
        Self { queue: queue.clone(), topic, number: retaining.last, is_routed: false }
    }

    /// Notes that the publish is routed, and returns its receipts.
    pub(super) fn share(&mut self, pending: PendingAck) -> Receipts {
        let receipts = pending.outcome().boxed().shared();
        let mut queue = self.queue.lock();
        let retaining = queue.retaining();
        retaining.unrouted -= usize::from(!std::mem::replace(&mut self.is_routed, true));
        if let Some(last) = retaining.topics.get_mut(&self.topic).filter(|last| last.number == self.number) {
            last.receipts = Some(receipts.clone());
        }
        receipts
    }
}

impl Drop for RetainingGuard {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        let Retaining { topics, unrouted, .. } = queue.retaining();
        *unrouted -= usize::from(!self.is_routed);
        if topics.get(&self.topic).is_some_and(|last| last.number == self.number) {
            topics.remove(&self.topic);
            topics.shrink_closely();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publish_counts_as_unrouted_whatever_happens_to_the_others_of_its_topic() {
        let queue = Arc::default();
        let [mut routed, waiting, refused] = [(); 3].map(|()| RetainingGuard::new(&queue, "a", false));
        drop((routed.share(PendingAck::default()), refused, routed));
        assert!(queue.lock().retaining().has_unrouted());
        drop(waiting);
        assert!(!queue.lock().retaining().has_unrouted());
    }

    #[test]
    fn an_answered_publish_leaves_no_memory() {
        let queue = Arc::<Mutex<PublishQueue>>::default();
        queue.lock().retaining();
        assert_eq!(allocation_counter::measure(|| drop(RetainingGuard::new(&queue, "a", false))).bytes_current, 0);
    }

    #[test]
    fn a_late_answer_does_not_forget_the_next_publish_of_the_topic() {
        let queue = Arc::default();
        let mut first = RetainingGuard::new(&queue, "a", false);
        drop(first.share(PendingAck::default()));
        assert!(queue.lock().retaining().receipts("a").is_some());
        let second = RetainingGuard::new(&queue, "a", false);
        drop(first);
        assert!(queue.lock().retaining().is_storing("a"));
        drop(second);
        assert!(!queue.lock().retaining().is_storing("a"));
    }

    #[test]
    fn a_publish_that_is_routed_does_not_hide_a_later_one_of_its_topic() {
        let queue = Arc::default();
        let [mut first, _second] = [(); 2].map(|()| RetainingGuard::new(&queue, "a", false));
        drop((first.share(PendingAck::default()), first));
        assert!(queue.lock().retaining().is_storing("a"));
    }
}
