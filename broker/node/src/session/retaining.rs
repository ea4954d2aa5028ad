//! Retained publishes of one session that are being stored, or whose live copies have no receipts yet.
//!
//! Invariant: while its connection lasts, a session stores a message only after the receivers have the live copies of its former one
//! with that topic. A new subscription could otherwise read the newer message and then get the older one
//! (docs/adr/0034-retained-order.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
    /// By topic: the number of the publish, and its receipts once it is routed.
    topics: BTreeMap<Arc<str>, (u64, Option<Receipts>)>,
    /// Topics of refused QoS 2 publishes that the client will send again, on its next connection. Such a retry would replace a later
    /// publish, whose own retry is not stored again. The first refusal that is answered ends this connection.
    pub(super) refused: BTreeSet<Box<str>>,
    /// Number of the last publish.
    last: u64,
    /// Set at the end of the connection: `true` after a normal DISCONNECT.
    pub(super) has_disconnected: Option<bool>,
}

impl Retaining {
    /// Returns whether the topic has such a publish that is not routed yet.
    pub(super) fn is_storing(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|(_, receipts)| receipts.is_none())
    }

    /// Returns the receipts of the topic's publish; `None` if there is none, or if it is not routed yet.
    pub(super) fn receipts(&self, topic: &str) -> Option<Receipts> {
        self.topics.get(topic)?.1.clone()
    }
}

/// Keeps a publish in [`Retaining`]. It locks the queue when it is dropped.
#[derive(Debug)]
pub(super) struct RetainingGuard {
    queue: Arc<Mutex<PublishQueue>>,
    topic: Arc<str>,
    number: u64,
}

impl RetainingGuard {
    /// Notes a publish that is about to be stored.
    pub(super) fn new(queue: &Arc<Mutex<PublishQueue>>, topic: &str) -> Self {
        let topic = Arc::<str>::from(topic);
        let retaining = &mut queue.lock().retaining;
        retaining.last += 1;
        retaining.topics.insert(topic.clone(), (retaining.last, None));
        Self { queue: queue.clone(), topic, number: retaining.last }
    }

    /// Notes that the publish is routed, and returns its receipts.
    pub(super) fn share(&self, pending: PendingAck) -> Receipts {
        let receipts = pending.outcome().boxed().shared();
        self.queue.lock().retaining.topics.insert(self.topic.clone(), (self.number, Some(receipts.clone())));
        receipts
    }
}

impl Drop for RetainingGuard {
    fn drop(&mut self) {
        let topics = &mut self.queue.lock().retaining.topics;
        if topics.get(&self.topic).is_some_and(|(number, _)| *number == self.number) {
            topics.remove(&self.topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_does_not_forget_the_next_publish_of_the_topic() {
        let queue = Arc::default();
        let first = RetainingGuard::new(&queue, "a");
        drop(first.share(PendingAck::default()));
        assert!(queue.lock().retaining.receipts("a").is_some());
        let second = RetainingGuard::new(&queue, "a");
        drop(first);
        assert!(queue.lock().retaining.is_storing("a"));
        drop(second);
        assert!(!queue.lock().retaining.is_storing("a"));
    }
}
