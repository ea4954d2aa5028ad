//! The writes that wait for the retained group, and their batches.
//!
//! An entry has at most one write for each topic: all its messages get its log index, by which the newer of two copies is recognised.
//! So a write may overtake those that wait behind earlier ones, and thousands of writes to one topic do not hold up the others.
//!
//! Invariant: a write overtakes none with the same topic or the same publisher.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::BuildHasher as _;

use covey_core::capacity::Shrink as _;
use covey_core::retained::{MAX_WRITES, Outcome, Write};
use covey_mqtt::budget::Charge;
use covey_types::Knob;
use tokio::sync::oneshot;

/// Most bytes in one entry, unless a single message is larger: an entry that exceeds the message limit between nodes
/// would block the group.
const MAX_BATCH_BYTES: Knob = Knob::new(1 << 20, 64);

/// A write that waits.
#[derive(Debug)]
pub(crate) struct Job {
    pub(super) write: Write,
    /// Client id; `None` for a will.
    pub(super) publisher: Option<Box<str>>,
    /// Receives the log index and the outcome.
    pub(super) answer: oneshot::Sender<(u64, Outcome)>,
    /// Its room in the window of its user; `None` for a will.
    pub(super) _charge: Option<Charge>,
}

/// Place in the queue. A round has at most one write for each topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    round: u64,
    arrival: u64,
}

/// Writes that are in no batch yet.
#[derive(Debug, Default)]
pub(super) struct RetainedQueue {
    jobs: BTreeMap<Place, Job>,
    /// Place of the last waiting write by the hash of its topic, and by that of its publisher. A collision only keeps more order.
    last: HashMap<u64, Place>,
    /// Round behind that of the last write that was taken, and number of the last arrival.
    next: Place,
}

impl RetainedQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Returns the hashes of the topic and of the publisher.
    fn keys(&self, job: &Job) -> (u64, Option<u64>) {
        let hasher = self.last.hasher();
        (hasher.hash_one((0, &job.write.topic)), job.publisher.as_ref().map(|client| hasher.hash_one((1, client))))
    }

    pub(super) fn push(&mut self, job: Job) {
        let (topic, publisher) = self.keys(&job);
        let behind_topic = self.last.get(&topic).map_or(0, |last| last.round + 1);
        let with_publisher = publisher.and_then(|publisher| self.last.get(&publisher)).map_or(0, |last| last.round);
        self.next.arrival += 1;
        let place = Place { round: self.next.round.max(behind_topic).max(with_publisher), ..self.next };
        self.last.extend(publisher.into_iter().chain([topic]).map(|key| (key, place)));
        self.jobs.insert(place, job);
    }

    /// Takes the first writes, as many as fit into an entry.
    pub(super) fn take_batch(&mut self) -> Vec<Job> {
        let (mut batch, mut topics, mut bytes) = (Vec::new(), HashSet::new(), 0);
        while let Some((&place, job)) = self.jobs.first_key_value().filter(|_| batch.len() < MAX_WRITES) {
            let (topic, publisher) = self.keys(job);
            bytes += job.write.body.len() + job.write.topic.len();
            if !topics.insert(topic) || (bytes > MAX_BATCH_BYTES.get() && !batch.is_empty()) {
                break;
            }
            for key in publisher.into_iter().chain([topic]) {
                if self.last.get(&key) == Some(&place) {
                    self.last.remove(&key);
                }
            }
            self.next.round = place.round + 1;
            batch.extend(self.jobs.remove(&place));
        }
        self.last.shrink_if_sparse();
        batch
    }
}

#[cfg(test)]
mod tests {
    use covey_codec::QoS;
    use covey_core::retained::Refusal;
    use covey_types::{NodeEpoch, NodeId};

    use super::*;

    fn batches(writes: impl IntoIterator<Item = (String, Option<&'static str>, usize)>) -> Vec<Vec<u64>> {
        let mut queue = RetainedQueue::default();
        for (number, (topic, publisher, bytes)) in (1..).zip(writes) {
            let (node, epoch, qos, body) = (NodeId::new(1), NodeEpoch::FIRST, QoS::AtLeastOnce, vec![0; bytes].into());
            let write = Write {
                node,
                epoch,
                number,
                topic: topic.into(),
                qos,
                expiry: None,
                empty: false,
                once: None,
                refusal: Refusal::Temporary,
                token: None,
                body,
            };
            queue.push(Job { write, publisher: publisher.map(Box::from), answer: oneshot::channel().0, _charge: None });
        }
        let numbers = |batch: Vec<Job>| batch.iter().map(|job| job.write.number).collect();
        let batches = std::iter::from_fn(|| (!queue.is_empty()).then(|| queue.take_batch())).map(numbers).collect();
        assert!(queue.last.is_empty());
        batches
    }

    /// With one log index for both, the newer message of a topic would count as a copy of the older one.
    #[test]
    fn the_writes_to_a_topic_are_in_entries_of_their_own_and_hold_up_no_other_topic() {
        let writes = ["a", "a", "a", "b", "c", "b"].map(|topic| (topic.to_owned(), None, 0));
        assert_eq!(batches(writes), [vec![1, 4, 5], vec![2, 6], vec![3]]);
    }

    /// Live copies are routed in the order of their publisher, so those of its next connection would overtake them.
    #[test]
    fn the_writes_of_a_publisher_stay_in_order_and_so_do_those_behind_them() {
        let writes = [("hot", "x"), ("hot", "c"), ("a", "c"), ("a", "y"), ("b", "z")];
        let writes = writes.map(|(topic, publisher)| (topic.to_owned(), Some(publisher), 0));
        assert_eq!(batches(writes), [vec![1, 5], vec![2, 3], vec![4]]);
    }

    #[test]
    fn an_entry_is_bounded_by_its_writes_and_by_their_topics_and_bodies() {
        let lengths = |count, topic: usize, body| {
            let writes = (0..count).map(|number| (format!("{number:0topic$}"), None, body));
            batches(writes).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(MAX_WRITES + 1, 1, 0), [MAX_WRITES, 1]);
        assert_eq!(lengths(10, 60_000, 60_000), [8, 2]);
        assert_eq!(lengths(2, 1, 2 * MAX_BATCH_BYTES.get()), [1, 1]);
    }
}
