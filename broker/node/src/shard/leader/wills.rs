//! Wills that the leader publishes, and the CONNACKs that wait for them.
//!
//! A device leaves "offline" as its retained will and publishes "online" to the same topic after each CONNACK. So a claim is
//! answered only when the earlier wills with the topic of its own are stored and routed. It waits only
//! briefly for their receivers, which may be on a node that has died.

use std::collections::{BTreeSet, HashMap, VecDeque};

use covey_core::shard::Outcome;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;

use super::delivery::Output;
use super::{Leader, Term};
use crate::shard::wire::FromShard;

/// Bytes of the filters in an answer up to which earlier answers for the same session are not looked for.
const SMALL_FILTER_BYTES: usize = 4 << 10;

/// How far a will has come.
#[derive(Debug)]
pub(super) enum Progress {
    /// It is stored if it is retained, and its receivers have it or are late; or it was discarded.
    Routed { number: u64, topic: Box<str> },
    /// All receivers have the will with this number.
    Published(u64),
}

/// Wills of one term.
#[derive(Default)]
pub(super) struct Wills {
    /// Number of the last will whose publishing has begun.
    last: u64,
    /// Topics with wills that are not routed yet.
    topics: HashMap<Box<str>, Topic>,
    progress: FuturesUnordered<BoxFuture<'static, Progress>>,
}

#[derive(Default)]
struct Topic {
    /// Numbers of its wills that are not routed yet; never empty.
    unrouted: BTreeSet<u64>,
    /// Answers to claims, each with the number of the last will that it waits for and with its client id; oldest first.
    held: VecDeque<(u64, Box<str>, Output)>,
}

impl Leader {
    /// Publishes the queued wills whose publishing has not begun.
    pub(super) fn publish_wills(&self, term: &mut Term) {
        if !term.routes.is_serving() {
            return;
        }
        let state = self.replica.state.lock();
        for (number, will) in state.wills_after(term.wills.last) {
            let key = format!("w:{}:{number}", self.shard).into_boxed_str();
            let (routed, is_routed) = oneshot::channel();
            let published = self.context.publish_will(key, will.clone(), routed);
            term.wills.begin(number, will.topic.clone(), is_routed);
            term.wills.progress.push(published.map(move |()| Progress::Published(number)).boxed());
        }
    }
}

/// Returns the filters of the session in the answer to a claim; `None` for a refusal.
fn filters_of(answer: &mut Output) -> Option<&mut Vec<Box<str>>> {
    match answer {
        (_, FromShard::Answer { outcome: Outcome::Claimed(claimed), .. }) => Some(&mut claimed.filters),
        _ => None,
    }
}

impl Wills {
    fn begin(&mut self, number: u64, topic: Box<str>, is_routed: oneshot::Receiver<()>) {
        self.last = number;
        self.topics.entry(topic.clone()).or_default().unrouted.insert(number);
        self.progress.push(is_routed.map(move |_| Progress::Routed { number, topic }).boxed());
    }

    /// Returns the next step of any will; `None` while there is no will.
    pub(super) async fn next(&mut self) -> Option<Progress> {
        self.progress.next().await
    }

    /// Takes the answer to a claim of `client` whose will has this topic. Returns it if it may be sent now.
    pub(super) fn hold(&mut self, topic: &str, client: Box<str>, mut answer: Output) -> Option<Output> {
        if !self.topics.contains_key(topic) {
            return Some(answer);
        }
        // Thousands of connections can take one session over from each other. Only the last one needs its filters.
        let bytes = filters_of(&mut answer).map(|filters| filters.iter().map(|one| size_of_val(one) + one.len()).sum());
        if bytes > Some(SMALL_FILTER_BYTES) {
            let held = self.topics.values_mut().flat_map(|topic| &mut topic.held);
            for filters in held.filter(|(_, of, _)| *of == client).filter_map(|(.., answer)| filters_of(answer)) {
                *filters = Vec::new();
            }
        }
        self.topics.get_mut(topic)?.held.push_back((self.last, client, answer));
        None
    }

    /// Notes that a will is routed, and returns the answers that have waited for it.
    pub(super) fn on_routed(&mut self, number: u64, name: &str) -> Vec<Output> {
        let Some(topic) = self.topics.get_mut(name) else { return Vec::new() };
        topic.unrouted.remove(&number);
        let oldest = topic.unrouted.first().copied();
        let ready = topic.held.partition_point(|(last, ..)| oldest.is_none_or(|oldest| *last < oldest));
        let answers = topic.held.drain(..ready).map(|(.., answer)| answer).collect();
        if oldest.is_none() {
            self.topics.remove(name);
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use covey_core::shard::Claimed;
    use covey_types::OwnerEpoch;

    use super::*;

    #[test]
    fn of_the_waiting_claims_of_a_large_session_only_the_last_keeps_its_filters() {
        let mut wills = Wills::default();
        wills.begin(1, "a".into(), oneshot::channel().1);
        for client in ["c", "other", "c"] {
            let filters = vec!["f".into(); 1000];
            let claimed = Claimed { owner: OwnerEpoch::FIRST, present: true, durable: true, filters, missed: 0 };
            wills.hold("a", client.into(), (1, FromShard::Answer { id: 1, outcome: Outcome::Claimed(claimed) }));
        }
        let counts = wills.on_routed(1, "a").into_iter().map(|mut answer| filters_of(&mut answer).unwrap().len());
        assert_eq!(counts.collect::<Vec<_>>(), [0, 1000, 1000]);
    }

    #[test]
    fn a_claim_waits_for_the_earlier_wills_of_its_topic_and_for_no_others() {
        let mut wills = Wills::default();
        let begin = |wills: &mut Wills, number, topic: &str| wills.begin(number, topic.into(), oneshot::channel().1);
        let links = |answers: Vec<Output>| answers.into_iter().map(|(link, _)| link).collect::<Vec<_>>();
        begin(&mut wills, 1, "a");
        begin(&mut wills, 2, "a");
        assert!(wills.hold("b", "c".into(), (10, FromShard::Attached)).is_some());
        assert!(wills.hold("a", "c".into(), (11, FromShard::Attached)).is_none());
        begin(&mut wills, 3, "a");
        assert!(wills.hold("a", "c".into(), (12, FromShard::Attached)).is_none());
        assert!(wills.on_routed(2, "a").is_empty());
        assert_eq!(links(wills.on_routed(1, "a")), [11]);
        assert_eq!(links(wills.on_routed(3, "a")), [12]);
        assert!(wills.topics.is_empty());
    }
}
