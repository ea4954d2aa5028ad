//! Wills that the leader publishes, and the CONNACKs that wait for them.
//!
//! A device leaves "offline" as its retained will and publishes "online" to the same topic after each CONNACK. So a claim is
//! answered only when the earlier wills with the topic of its own are stored and routed. It waits only
//! briefly for their receivers, which may be on a node that has died.

use std::collections::{BTreeSet, HashMap, VecDeque};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;

use super::delivery::Output;
use super::{Leader, Term};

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
    /// Answers to claims, each with the number of the last will that it waits for; oldest first.
    held: VecDeque<(u64, Output)>,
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

    /// Takes the answer to a claim whose will has this topic. Returns it if it may be sent now.
    pub(super) fn hold(&mut self, topic: &str, answer: Output) -> Option<Output> {
        let Some(topic) = self.topics.get_mut(topic) else { return Some(answer) };
        topic.held.push_back((self.last, answer));
        None
    }

    /// Notes that a will is routed, and returns the answers that have waited for it.
    pub(super) fn on_routed(&mut self, number: u64, name: &str) -> Vec<Output> {
        let Some(topic) = self.topics.get_mut(name) else { return Vec::new() };
        topic.unrouted.remove(&number);
        let oldest = topic.unrouted.first().copied();
        let ready = topic.held.partition_point(|(last, _)| oldest.is_none_or(|oldest| *last < oldest));
        let answers = topic.held.drain(..ready).map(|(_, answer)| answer).collect();
        if oldest.is_none() {
            self.topics.remove(name);
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::wire::FromShard;

    #[test]
    fn a_claim_waits_for_the_earlier_wills_of_its_topic_and_for_no_others() {
        let mut wills = Wills::default();
        let begin = |wills: &mut Wills, number, topic: &str| wills.begin(number, topic.into(), oneshot::channel().1);
        let links = |answers: Vec<Output>| answers.into_iter().map(|(link, _)| link).collect::<Vec<_>>();
        begin(&mut wills, 1, "a");
        begin(&mut wills, 2, "a");
        assert!(wills.hold("b", (10, FromShard::Attached)).is_some());
        assert!(wills.hold("a", (11, FromShard::Attached)).is_none());
        begin(&mut wills, 3, "a");
        assert!(wills.hold("a", (12, FromShard::Attached)).is_none());
        assert!(wills.on_routed(2, "a").is_empty());
        assert_eq!(links(wills.on_routed(1, "a")), [11]);
        assert_eq!(links(wills.on_routed(3, "a")), [12]);
        assert!(wills.topics.is_empty());
    }
}
