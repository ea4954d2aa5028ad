//! Wills that the leader publishes, and the CONNACKs that wait for them.
//!
//! A device leaves "offline" as its retained will and publishes "online" to the same topic after each CONNACK. So a claim is
//! answered only when the earlier wills with the topic of its own are stored and routed. It waits for
//! their receivers only while those answer, since they may be on a node that has died.
//!
//! A will that is being published takes much more memory than one that is due, so only a window of them is published at a time.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasher as _;

use covey_core::capacity::Shrink as _;
use covey_core::shard::{Claim, End, Once, Operation, Outcome, ShardState, Will};
use covey_mqtt::budget::Budget;
use covey_types::OwnerEpoch;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::batch::Waiter;
use super::delivery::Output;
use super::{Leader, Term, send, send_all};
use crate::publish::DueWill;
use crate::session::CLAIM_TIMEOUT;
use crate::shard::wire::FromShard;

/// Bytes of the filters in an answer up to which earlier answers for the same session are not looked for.
const SMALL_FILTER_BYTES: usize = 4 << 10;
/// Bytes of the futures and channels of a will that is being published.
const PUBLISHING_BYTES: usize = 1536;
/// Copies of its topic on the way to the retained group and to its receivers.
const TOPIC_COPIES: usize = 4;

/// Hash of a topic, which can have 65,535 bytes. A collision only makes a claim wait for one more will.
type TopicKey = u64;

/// How far a will has come.
#[derive(Debug, Clone, Copy)]
pub(super) enum Progress {
    /// It is stored if it is retained, and its receivers have it or are late; or it was discarded.
    Routed { number: u64, topic: TopicKey },
    /// All receivers have the will with this number.
    Published(u64),
}

/// Wills of one term. They are noted, and later begun, in the order of their numbers.
pub(super) struct Wills {
    /// Number of the last will that was noted.
    noted: u64,
    /// Number of the last will whose publishing has begun.
    begun: u64,
    /// Number of the last will of each topic with wills that were noted and not begun.
    waiting: HashMap<TopicKey, u64>,
    /// Topics with wills that are begun and not routed, or with claims that wait.
    topics: HashMap<TopicKey, Topic>,
    /// Counts the wills that are being published.
    window: Budget,
    /// Tells the writes of these wills that the term has ended.
    term: DropGuard,
    progress: FuturesUnordered<BoxFuture<'static, Progress>>,
}

#[derive(Default)]
struct Topic {
    /// Numbers of its wills that are begun and not routed.
    unrouted: BTreeSet<u64>,
    /// Oldest first.
    held: VecDeque<HeldAnswer>,
}

/// The answer to a claim, which waits for wills.
pub(super) struct HeldAnswer {
    /// Number of the last will that it waits for.
    last: u64,
    since: Instant,
    client: Box<str>,
    answer: Output,
}

impl Leader {
    /// Notes the wills that have become due, and publishes as many as the window takes.
    pub(super) fn publish_wills(&self, term: &mut Term) {
        if !term.routes.is_serving() {
            return;
        }
        let (state, wills) = (self.replica.state.lock(), &mut term.wills);
        state.wills_after(wills.noted).for_each(|(number, will)| wills.note(number, &will.topic));
        let term = wills.term.token().clone();
        wills.begin(state.wills_after(wills.begun), |number, will, routed| {
            let once = Once::of_will(self.shard, number);
            self.context.publish_will(DueWill { will: will.clone(), once, term: term.clone() }, routed)
        });
    }

    /// Handles a step of a will.
    pub(super) fn on_will(&self, term: &mut Term, progress: Progress) {
        match progress {
            Progress::Routed { number, topic } => {
                let answers = term.wills.on_routed(number, topic);
                send_all(term, answers);
            }
            Progress::Published(will) => {
                term.batch.push(Operation::WillDone { will }, Waiter::None);
                self.publish_wills(term);
            }
        }
    }
}

/// Withdraws the claim that `claim` would take over, if its answer is still held. That connection had no CONNACK, so the takeover
/// must not publish its will. The new claim would have to wait for that will too.
pub(super) fn withdraw_unanswered(term: &mut Term, state: &ShardState, claim: &Claim) {
    if let Some(session) = state.session_taken_by(claim)
        && let Some(will) = &session.profile.will
    {
        let held = term.wills.take_of(&will.topic, session.profile.owner);
        withdraw(term, held);
    }
}

/// Ends the connections of claims whose answers were held, without their wills. Their nodes get the outcome of the end, and refuse the CONNECT.
pub(super) fn withdraw(term: &mut Term, held: Vec<HeldAnswer>) {
    for HeldAnswer { client, answer: (link, answer), .. } in held {
        // If the link has ended, the node may have resent the claim, and the answer to that may admit the connection.
        if term.links.contains_key(&link)
            && let FromShard::Answer { id, outcome: Outcome::Claimed(claimed) } = answer
        {
            let end = End::of_refused(client, claimed.owner, claimed.present);
            term.batch.push(Operation::End(end), Waiter::Call { link, id });
        } else {
            send(term, link, answer);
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
    /// Begins a term. The wills that are being published may take `window` bytes.
    pub(super) fn new(window: u64) -> Self {
        let (waiting, topics, progress) = Default::default();
        Self {
            noted: 0,
            begun: 0,
            waiting,
            topics,
            window: Budget::new(usize::try_from(window).unwrap_or(usize::MAX)),
            term: CancellationToken::new().drop_guard(),
            progress,
        }
    }

    fn key(&self, topic: &str) -> TopicKey {
        self.topics.hasher().hash_one(topic)
    }

    fn note(&mut self, number: u64, topic: &str) {
        self.noted = number;
        self.waiting.insert(self.key(topic), number);
    }

    /// Begins to publish wills that were noted, while the window has room. `publish` drops its sender when the will is routed.
    fn begin<'a>(
        &mut self,
        wills: impl Iterator<Item = (u64, &'a Will)>,
        publish: impl Fn(u64, &Will, oneshot::Sender<()>) -> BoxFuture<'static, ()>,
    ) {
        for (number, will) in wills {
            if self.window.is_exceeded() {
                break;
            }
            let (topic, (routed, is_routed)) = (self.key(&will.topic), oneshot::channel());
            self.begun = number;
            if self.waiting.get(&topic) == Some(&number) {
                self.waiting.remove(&topic);
            }
            self.topics.entry(topic).or_default().unrouted.insert(number);
            self.progress.push(is_routed.map(move |_| Progress::Routed { number, topic }).boxed());
            let charge = self.window.charge(PUBLISHING_BYTES + TOPIC_COPIES * will.topic.len());
            let published = publish(number, will, routed).map(move |()| {
                drop(charge);
                Progress::Published(number)
            });
            self.progress.push(published.boxed());
        }
        self.waiting.shrink_if_sparse();
    }

    /// Returns the next step of any will; `None` while there is no will.
    pub(super) async fn next(&mut self) -> Option<Progress> {
        self.progress.next().await
    }

    /// Takes the answer to a claim of `client` whose will has this topic. Returns it if it may be sent now.
    pub(super) fn hold(&mut self, topic: &str, client: Box<str>, mut answer: Output) -> Option<Output> {
        let topic = self.key(topic);
        let last = self.waiting.get(&topic).or_else(|| self.topics.get(&topic)?.unrouted.last());
        let Some(last) = last.copied() else { return Some(answer) };
        // Thousands of connections can take one session over from each other. Only the last one needs its filters.
        let bytes = filters_of(&mut answer).map(|filters| filters.iter().map(|one| size_of_val(one) + one.len()).sum());
        if bytes > Some(SMALL_FILTER_BYTES) {
            let held = self.topics.values_mut().flat_map(|topic| &mut topic.held);
            for filters in held.filter(|held| held.client == client).filter_map(|held| filters_of(&mut held.answer)) {
                *filters = Vec::new();
            }
        }
        self.topics.entry(topic).or_default().held.push_back(HeldAnswer {
            last,
            since: Instant::now(),
            client,
            answer,
        });
        None
    }

    /// Takes the answers for this topic that give the session to this owner epoch. A resent claim has several.
    fn take_of(&mut self, topic: &str, owner: OwnerEpoch) -> Vec<HeldAnswer> {
        let key = self.key(topic);
        let Some(Topic { held, .. }) = self.topics.get_mut(&key) else { return Vec::new() };
        let is_of_owner = |held: &HeldAnswer| matches!(&held.answer.1, FromShard::Answer { outcome: Outcome::Claimed(claimed), .. } if claimed.owner == owner);
        std::iter::from_fn(|| held.remove(held.iter().position(is_of_owner)?)).collect()
    }

    /// Takes the answers for this topic whose CONNECT has timed out long ago. A device that tries again and again would otherwise
    /// leave one behind each time, for as long as the will waits.
    pub(super) fn take_overdue(&mut self, topic: &str) -> Vec<HeldAnswer> {
        let key = self.key(topic);
        let Some(topic) = self.topics.get_mut(&key) else { return Vec::new() };
        let overdue = topic.held.partition_point(|held| held.since.elapsed() > 2 * CLAIM_TIMEOUT);
        topic.held.drain(..overdue).collect()
    }

    /// Notes that a will is routed, and returns the answers that have waited for it.
    fn on_routed(&mut self, number: u64, key: TopicKey) -> Vec<Output> {
        let Some(topic) = self.topics.get_mut(&key) else { return Vec::new() };
        topic.unrouted.remove(&number);
        let oldest = topic.unrouted.first().copied().unwrap_or(self.begun + 1);
        let ready = topic.held.partition_point(|held| held.last < oldest);
        let answers = topic.held.drain(..ready).map(|held| held.answer).collect();
        if topic.unrouted.is_empty() && topic.held.is_empty() {
            self.topics.remove(&key);
            self.topics.shrink_if_sparse();
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use covey_core::shard::Claimed;

    use super::*;

    fn will(topic: &str) -> Will {
        let (qos, body) = (covey_codec::QoS::AtMostOnce, bytes::Bytes::new());
        Will { topic: topic.into(), qos, retain: false, delay: 0, body }
    }

    fn begin(wills: &mut Wills, number: u64, topic: &str) {
        wills.note(number, topic);
        wills.begin([(number, &will(topic))].into_iter(), |_, _, _| std::future::ready(()).boxed());
    }

    fn routed(wills: &mut Wills, number: u64, topic: &str) -> Vec<Output> {
        wills.on_routed(number, wills.key(topic))
    }

    #[tokio::test]
    async fn only_a_window_of_wills_is_published_and_a_claim_also_waits_for_those_behind_it() {
        let (mut wills, long) = (Wills::new(8 << 20), "t".repeat(65_000));
        (1..=100).for_each(|number| begin(&mut wills, number, &long));
        begin(&mut wills, 101, "late");
        assert_eq!(wills.begun, 33);
        assert!(wills.hold(&long, "c".into(), (1, FromShard::Attached)).is_none());
        assert!(wills.hold("late", "c".into(), (2, FromShard::Attached)).is_none());
        assert!(wills.hold("other", "c".into(), (3, FromShard::Attached)).is_some());
        let mut answered = Vec::new();
        while let Some(progress) = wills.next().await {
            let Progress::Routed { number, topic } = progress else {
                let next = wills.begun + 1;
                let will = will(if next == 101 { "late" } else { &long });
                wills.begin([(next, &will)].into_iter().filter(|_| next <= 101), |_, _, _| {
                    std::future::ready(()).boxed()
                });
                continue;
            };
            answered.extend(wills.on_routed(number, topic).into_iter().map(|(link, _)| (number, link)));
        }
        assert_eq!(answered, [(100, 1), (101, 2)]);
        assert!(wills.topics.is_empty() && wills.waiting.is_empty());
    }

    #[test]
    fn of_the_waiting_claims_of_a_large_session_only_the_last_keeps_its_filters() {
        let mut wills = Wills::new(8 << 20);
        begin(&mut wills, 1, "a");
        for client in ["c", "other", "c"] {
            let filters = vec!["f".into(); 1000];
            let claimed = Claimed { owner: OwnerEpoch::FIRST, present: true, durable: true, filters, missed: 0 };
            wills.hold("a", client.into(), (1, FromShard::Answer { id: 1, outcome: Outcome::Claimed(claimed) }));
        }
        let counts = routed(&mut wills, 1, "a").into_iter().map(|mut answer| filters_of(&mut answer).unwrap().len());
        assert_eq!(counts.collect::<Vec<_>>(), [0, 1000, 1000]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_is_not_held_long_after_its_connect_has_given_up() {
        let mut wills = Wills::new(8 << 20);
        begin(&mut wills, 1, "a");
        for attempt in 0..100 {
            let overdue: Vec<_> = wills.take_overdue("a").into_iter().map(|held| held.answer.0).collect();
            assert_eq!(overdue, Vec::from_iter(u64::checked_sub(attempt, 3)));
            assert!(wills.hold("a", "c".into(), (attempt, FromShard::Attached)).is_none());
            tokio::time::advance(CLAIM_TIMEOUT).await;
        }
        assert_eq!(routed(&mut wills, 1, "a").len(), 3);
    }

    #[test]
    fn a_claim_waits_for_the_earlier_wills_of_its_topic_and_for_no_others() {
        let mut wills = Wills::new(8 << 20);
        let links = |answers: Vec<Output>| answers.into_iter().map(|(link, _)| link).collect::<Vec<_>>();
        begin(&mut wills, 1, "a");
        begin(&mut wills, 2, "a");
        assert!(wills.hold("b", "c".into(), (10, FromShard::Attached)).is_some());
        assert!(wills.hold("a", "c".into(), (11, FromShard::Attached)).is_none());
        begin(&mut wills, 3, "a");
        assert!(wills.hold("a", "c".into(), (12, FromShard::Attached)).is_none());
        assert!(routed(&mut wills, 2, "a").is_empty());
        assert_eq!(links(routed(&mut wills, 1, "a")), [11]);
        assert_eq!(links(routed(&mut wills, 3, "a")), [12]);
        assert!(wills.topics.is_empty());
    }
}
