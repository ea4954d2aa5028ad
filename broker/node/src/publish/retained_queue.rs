//! The writes that wait for the retained group, and their batches.
//!
//! An entry has at most one write for each topic: all its messages get its log index, by which the newer of two copies is recognised.
//! So a write may overtake those that wait behind earlier ones, and thousands of writes to one topic do not hold up the others.
//!
//! Invariant: a write overtakes none with the same topic or the same publisher.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::convert::Infallible;
use std::hash::BuildHasher as _;
use std::time::Duration;

use covey_core::capacity::Shrink as _;
use covey_core::retained::{MAX_WRITES, Outcome, Write};
use covey_mqtt::budget::Charge;
use covey_types::Knob;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Most bytes in one entry, unless a single message is larger: an entry that exceeds the message limit between nodes
/// would block the group.
const MAX_BATCH_BYTES: Knob = Knob::new(1 << 20, 64);
/// Time between two rounds of [`RetainedQueue::tidy`].
const TIDY_INTERVAL: Duration = Duration::from_secs(1);

/// A write that waits.
#[derive(Debug)]
pub(crate) struct Job {
    pub(super) write: Write,
    pub(super) source: Source,
    /// Receives the log index and the outcome.
    pub(super) answer: oneshot::Sender<(u64, Outcome)>,
}

/// Origin of a write.
#[derive(Debug)]
pub(super) enum Source {
    /// A client, and the room of its write in the window of its user.
    Client { id: Box<str>, _charge: Charge },
    /// A will, and the term of its leader. After that term no window counts the write, and the next leader repeats it. All wills of a
    /// term are given up at one moment, so none overtakes an earlier one.
    Will(CancellationToken),
}

impl Job {
    /// Returns the client id; `None` for a will.
    pub(super) fn publisher(&self) -> Option<&str> {
        match &self.source {
            Source::Client { id, .. } => Some(id),
            Source::Will(_) => None,
        }
    }

    fn is_given_up(&self) -> bool {
        matches!(&self.source, Source::Will(term) if term.is_cancelled())
    }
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
        (hasher.hash_one((0, &job.write.topic)), job.publisher().map(|client| hasher.hash_one((1, client))))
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

    /// Adds the writes that have arrived.
    pub(super) fn push_all(&mut self, new: &mut mpsc::UnboundedReceiver<Job>) {
        std::iter::from_fn(|| new.try_recv().ok()).for_each(|job| self.push(job));
    }

    /// Bounds the queue while a batch waits for a majority: each term of a shard adds its wills again.
    pub(super) async fn tidy(&mut self, new: &mut mpsc::UnboundedReceiver<Job>) -> Infallible {
        loop {
            sleep(TIDY_INTERVAL).await;
            self.push_all(new);
            // Their places stay in `last`, since earlier writes to their topics may wait.
            self.jobs.retain(|_, job| !job.is_given_up());
            self.release_if_empty();
        }
    }

    fn release_if_empty(&mut self) {
        if self.jobs.is_empty() {
            self.last.clear();
        }
        self.last.shrink_if_sparse();
    }

    /// Takes the first writes, as many as fit into an entry.
    pub(super) fn take_batch(&mut self) -> Vec<Job> {
        let (mut batch, mut topics, mut bytes) = (Vec::new(), HashSet::new(), 0);
        while let Some((&place, job)) = self.jobs.first_key_value().filter(|_| batch.len() < MAX_WRITES) {
            let (topic, publisher) = self.keys(job);
            let is_wanted = !job.is_given_up();
            if is_wanted {
                bytes += job.write.body.len() + job.write.topic.len();
                if !topics.insert(topic) || (bytes > MAX_BATCH_BYTES.get() && !batch.is_empty()) {
                    break;
                }
            }
            for key in publisher.into_iter().chain([topic]) {
                if self.last.get(&key) == Some(&place) {
                    self.last.remove(&key);
                }
            }
            self.next.round = place.round + 1;
            batch.extend(self.jobs.remove(&place).filter(|_| is_wanted));
        }
        self.release_if_empty();
        batch
    }
}

#[cfg(test)]
mod tests {
    use covey_codec::QoS;
    use covey_core::retained::Refusal;
    use covey_mqtt::budget::Budget;
    use covey_types::{NodeEpoch, NodeId};

    use super::*;

    /// Topic of the wills whose term has ended.
    const ENDED: &str = "ended";

    /// Topic, client id and bytes.
    type Wanted = (String, Option<&'static str>, usize);

    fn job(number: u64, (topic, publisher, bytes): Wanted) -> Job {
        let term = CancellationToken::new();
        if topic == ENDED {
            term.cancel();
        }
        let client = |id: &str| Source::Client { id: id.into(), _charge: Budget::new(0).charge(0) };
        let write = Write {
            node: NodeId::new(1),
            epoch: NodeEpoch::FIRST,
            number,
            topic: topic.into(),
            qos: QoS::AtLeastOnce,
            expiry: None,
            empty: false,
            once: None,
            refusal: Refusal::Temporary,
            token: None,
            body: vec![0; bytes].into(),
        };
        Job { write, source: publisher.map_or(Source::Will(term), client), answer: oneshot::channel().0 }
    }

    fn batches(writes: impl IntoIterator<Item = Wanted>) -> Vec<Vec<u64>> {
        let mut queue = RetainedQueue::default();
        (1..).zip(writes).for_each(|(number, wanted)| queue.push(job(number, wanted)));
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
    fn the_will_of_a_leader_that_has_ended_is_not_written() {
        let writes = [(ENDED, None), (ENDED, None), (ENDED, Some("c")), ("a", None)];
        assert_eq!(batches(writes.map(|(topic, publisher)| (topic.to_owned(), publisher, 0))), [vec![4, 3]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_will_that_is_given_up_is_dropped_while_a_batch_waits_and_its_topic_keeps_its_order() {
        let (mut queue, (sender, mut new)) = (RetainedQueue::default(), mpsc::unbounded_channel());
        let send = |number, publisher| sender.send(job(number, (ENDED.into(), publisher, 0))).unwrap();
        (1..).zip([Some("c"), Some("c"), None]).for_each(|(number, publisher)| send(number, publisher));
        tokio::time::timeout(2 * TIDY_INTERVAL, queue.tidy(&mut new)).await.unwrap_err();
        assert_eq!(queue.jobs.len(), 2);
        send(4, Some("other"));
        queue.push_all(&mut new);
        assert_eq!(queue.jobs.values().map(|job| job.write.number).collect::<Vec<_>>(), [1, 2, 4]);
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
