//! Retained messages, as this node writes and reads them. Writes are numbered per epoch, committed one batch at a time,
//! and repeated until they have an outcome.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_contract::log_limited;
use covey_contract::rate::{NAME_BYTES, cut};
use covey_core::retained::{Entry, FencingToken, Message, Outcome, Refusal, Write};
use covey_core::shard::Publication;
use covey_core::topic::{Filter, Name, Position};
use covey_mqtt::budget::Budget;
use covey_mqtt::connection::{UserRate, UserRates};
use covey_raft::RaftGroups;
use covey_types::{GroupId, NodeEpoch, NodeId, OwnerEpoch};
use futures::future::OptionFuture;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::by_user::{ByUser, UserSlot};
use super::message::{is_empty, split_publisher, with_publisher};
use super::read_index;
use super::retained_limit::Limits;
use super::retained_queue::{Job, RetainedQueue, Source};
use crate::channel::{reply, tell};
use crate::membership::FormatLevel;
use crate::state::{Loading, RetainedReplica};
use crate::window;

/// Timeout of a proposal, plus the time for its bytes: the leader may have lost its majority, so the next one is asked. Repetitions are
/// deduplicated.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a batch is proposed again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Time between two looks for expired messages.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);
/// Milliseconds without an entry from which such a look commits the time, if a message can expire.
const TIME_STEP: u64 = 10_000;

/// Bytes of retained messages that count as a further message in `mqtt.retainedRatePerUser`.
const BYTES_PER_MESSAGE: usize = 1024;
/// Least number of messages as which a slice counts if it is not the last one. It may have looked at 256 topics and found nothing.
const SLICE_COST: usize = 64;

/// Resolves to the log index and the outcome of a write.
type Stored = oneshot::Receiver<(u64, Outcome)>;

/// Reading of the retained messages for a subscription, slice by slice, so that no reader holds all of them.
///
/// All slices are as of the first one. What is published later reaches the subscriber as a live message.
#[derive(Debug, Clone)]
pub(crate) struct Reading {
    /// Filter of the subscription.
    filter: Filter,
    /// User of the session.
    user: Arc<str>,
    /// Client whose own messages are left out, for No Local ([MQTT-3.8.3-3]); `None` without that option.
    not_from: Option<Arc<str>>,
    /// Shared with the other readings of a shard's leader; `None` for a transient session, which has one slice at a time.
    pace: Option<Arc<Pace>>,
    /// Log index as of which messages are read; `None` before the first slice.
    as_of: Option<u64>,
    /// Where the next slice begins; `None` before the first.
    after: Option<Position>,
    /// True once the log has said that the reading waits for the rate of its user.
    is_logged: bool,
}

/// Lets readings take slices no faster than their receiver gets rid of them.
#[derive(Debug)]
pub(crate) struct Pace {
    /// The receiver charges the slices that it holds. No further one is read while this is exceeded.
    pub(crate) window: Budget,
    /// Locked by the reading that is next.
    turn: tokio::sync::Mutex<()>,
    /// Locked before `turn`, so that users take turns, however many readings each has.
    user_turns: ByUser<tokio::sync::Mutex<()>>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            window: window::window(),
            turn: tokio::sync::Mutex::default(),
            user_turns: ByUser::new(tokio::sync::Mutex::default),
        }
    }
}

impl Pace {
    /// Waits for the turn and for room in the window.
    async fn admit(&self, user: UserSlot) -> [tokio::sync::MutexGuard<'_, ()>; 2] {
        let turns = [self.user_turns[user].lock().await, self.turn.lock().await];
        self.window.relieved().await;
        turns
    }
}

impl Reading {
    /// Returns the reading for a subscription. `not_from` is its client id if it has No Local.
    pub(crate) fn new(filter: Filter, user: Arc<str>, not_from: Option<Arc<str>>, pace: Option<Arc<Pace>>) -> Self {
        Self { filter, user, not_from, pace, as_of: None, after: None, is_logged: false }
    }

    /// Returns the reading that goes on behind the message with this topic.
    pub(crate) fn behind(self, topic: &str) -> Self {
        Self { after: Some(Position::behind(topic.as_bytes())), ..self }
    }

    /// Returns the reading as of a [read index](RetainedMessages::read_index) that was asked for after all nodes knew the subscription.
    pub(crate) fn with_read_index(self, index: u64) -> Self {
        Self { as_of: Some(index), ..self }
    }

    /// Returns a new reading for the same subscription.
    pub(crate) fn again(self) -> Self {
        Self { as_of: None, after: None, ..self }
    }

    /// Takes one token from the rate of the user. Logs the first time that it has to wait.
    async fn wait_for(&mut self, rate: &UserRate) {
        if rate.try_take_one() {
            return;
        }
        if !std::mem::replace(&mut self.is_logged, true) {
            let (user, filter) = (cut(&self.user, NAME_BYTES), cut(&self.filter, NAME_BYTES));
            log_limited!(
                INFO,
                user,
                filter,
                "retained messages are delayed, the user exceeds mqtt.retainedRatePerUser"
            );
        }
        rate.take_one().await;
    }
}

/// The connection that retains a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Writer<'a> {
    /// Epoch of this node in which it was accepted.
    pub(crate) epoch: NodeEpoch,
    pub(crate) client: &'a str,
    pub(crate) owner: OwnerEpoch,
    pub(crate) user: UserSlot,
}

/// Access to the retained group.
#[derive(Debug)]
pub(crate) struct RetainedMessages {
    /// This node.
    node: NodeId,
    /// The Raft groups.
    raft: RaftGroups,
    /// Applied state of the retained group.
    replica: Arc<RetainedReplica>,
    /// Tells whether writes may have exactly-once keys.
    format_level: FormatLevel,
    /// Present epoch, and the number of its last write.
    numbers: Mutex<(Option<NodeEpoch>, u64)>,
    /// Requests for read indexes.
    rounds: read_index::Rounds,
    /// Locked by the reading of a leader that searches, so that many of them take no more time from other tasks than one. Those of
    /// transient sessions take turns in the scheduler, where they must not hold a lock.
    turn: tokio::sync::Mutex<()>,
    /// `mqtt.retainedRatePerUser`; `None` if it is not set.
    rates: Option<UserRates>,
    /// Queue of [`run`](Self::run). A will waits for its write, and a session has 64 small ones in it at most.
    jobs: mpsc::UnboundedSender<Job>,
    /// Counts the writes without an outcome.
    window: Budget,
    /// Each is half as large, so one user cannot fill `window` with writes to one topic, which leave it one at a time.
    user_windows: ByUser<Budget>,
}

impl RetainedMessages {
    /// Returns the access and the queue for [`run`](Self::run).
    pub(crate) fn new(
        node: NodeId,
        raft: RaftGroups,
        replica: Arc<RetainedReplica>,
        format_level: FormatLevel,
        rates: Option<UserRates>,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<Job>) {
        let (jobs, receiver) = mpsc::unbounded_channel();
        let ((numbers, rounds, turn), window) = (Default::default(), window::window());
        let user_windows = ByUser::new(|| Budget::new(window.limit() / 2));
        let messages =
            Self { node, raft, replica, format_level, numbers, rounds, turn, rates, jobs, window, user_windows };
        (Arc::new(messages), receiver)
    }

    /// Returns a window of writes without an outcome that is exceeded: that of the user, or that of the node. A publisher waits for it.
    pub(crate) fn full_window(&self, user: UserSlot) -> Option<Budget> {
        [&self.user_windows[user], &self.window].into_iter().find(|window| window.is_exceeded()).cloned()
    }

    /// Starts an epoch: numbers begin at 1. `None` ends the present one.
    pub(crate) fn reset(&self, epoch: Option<NodeEpoch>) {
        *self.numbers.lock() = (epoch, 0);
    }

    /// Queues a write of a connection. `empty` tells that the payload is empty, which deletes the
    /// retained message. The receiver resolves to the log index and the outcome, or to an error if the epoch is over first.
    ///
    /// Writes to one topic, and those of one publisher, are committed in the order of the calls, but see
    /// [`Limits::split`].
    pub(crate) fn store(
        &self,
        Writer { epoch, client: publisher, owner, user }: Writer<'_>,
        message: &Publication,
        empty: bool,
        refusal: Refusal,
    ) -> Stored {
        let body = if empty { message.body.clone() } else { with_publisher(&message.body, publisher) };
        let mut write = self.write(epoch, message, empty, self.window.attach(body, window::size(message)));
        if message.once.is_some() && self.format_level.is_at_least(FormatLevel::FINAL_RETAINED_REFUSALS) {
            write.refusal = refusal;
        }
        if self.format_level.is_at_least(FormatLevel::RETAINED_FENCES) {
            write.token = Some(FencingToken { key: fence_key(publisher, &message.topic), owner });
        }
        let charge = self.user_windows[user].charge(window::size(message));
        self.queue(write, Source::Client { id: publisher.into(), _charge: charge })
    }

    /// Does the same for a will. It counts in the window of its leader, and must not keep publishers out of this one.
    pub(crate) fn store_will(
        &self,
        epoch: NodeEpoch,
        will: &Publication,
        empty: bool,
        term: &CancellationToken,
    ) -> Stored {
        self.queue(self.write(epoch, will, empty, will.body.clone()), Source::Will(term.clone()))
    }

    fn write(&self, epoch: NodeEpoch, message: &Publication, empty: bool, body: Bytes) -> Write {
        Write {
            node: self.node,
            epoch,
            // It gets its number with its batch.
            number: 0,
            topic: message.topic.clone(),
            qos: message.qos,
            expiry: message.expiry,
            empty,
            once: message.once.clone().filter(|_| self.may_write_keys()),
            refusal: Refusal::Temporary,
            token: None,
            body,
        }
    }

    fn queue(&self, write: Write, source: Source) -> Stored {
        let (answer, receiver) = oneshot::channel();
        tell(&self.jobs, Job { write, source, answer });
        receiver
    }

    /// Resolves to a log index that covers all writes that were committed before the call, once this node has applied it.
    pub(crate) fn read_index(&self) -> impl Future<Output = u64> + use<> {
        self.rounds.next()
    }

    /// Returns the next slice, and the reading of the rest; `None` if that was all. The first slice is as of a point after
    /// the call (linearizable read). Waits while the user exceeds its rate (docs/adr/0079-rate-of-retained-messages.md).
    pub(crate) async fn read(&self, mut reading: Reading) -> (Vec<Publication>, Option<Reading>) {
        let as_of = match reading.as_of {
            Some(index) => index,
            None => self.read_index().await,
        };
        let (user, rate) = (UserSlot::of(&reading.user), self.rates.as_ref().map(|rates| rates.of(&reading.user)));
        let (found, after) = loop {
            // Before the locks, which other users need.
            OptionFuture::from(rate.as_ref().map(|rate| reading.wait_for(rate))).await;
            let admitted = OptionFuture::from(reading.pace.as_ref().map(|pace| pace.admit(user))).await;
            let turn = OptionFuture::from(admitted.is_some().then(|| self.turn.lock())).await;
            // Thousands of readings can each get a token before the first of them has paid for its slice.
            if rate.as_ref().is_some_and(UserRate::is_overdrawn) {
                continue;
            }
            let slice =
                self.replica.read().await.slice(&reading.filter, reading.after.as_ref(), as_of, self.replica.time());
            if let Some(rate) = &rate {
                // It has taken one token already.
                rate.charge(cost(&slice.0, slice.1.is_none()).saturating_sub(1));
            }
            if !slice.0.is_empty() || slice.1.is_none() {
                break slice;
            }
            // A filter that matches few of many topics leaves time for others.
            reading.after = slice.1;
            tokio::task::yield_now().await;
            drop((turn, admitted));
        };
        let (found, not_from) = (found.into_iter(), reading.not_from.as_deref());
        let found = found.map(|(name, message)| as_publication(name.as_str(), message));
        let found = found.filter(|message| not_from.is_none() || message.publisher.as_deref() != not_from);
        // Only No Local needs the publisher, and its id can be much larger than the message.
        let found = found.map(|message| Publication { publisher: None, ..message }).collect();
        (reading.as_of, reading.after) = (Some(as_of), after);
        let rest = reading.after.is_some().then_some(reading);
        (found, rest)
    }

    /// Returns a message that was read before as it is now, with the expiry that is left; `None` if it has expired, or if a
    /// newer one has taken its place, which reaches subscribers as a live message.
    ///
    /// # Errors
    /// Fails until the replica is [`loaded`](Self::loaded).
    pub(crate) fn refresh(&self, found: &Publication) -> Result<Option<Publication>, Loading> {
        let state = self.replica.try_read()?;
        let message = found.retained_index.and_then(|index| state.get(&found.topic, index, self.replica.time()));
        Ok(message.map(|message| as_publication(&found.topic, message)))
    }

    /// Waits while the replica loads a snapshot.
    pub(crate) async fn loaded(&self) {
        drop(self.replica.read().await);
    }

    /// Returns whether a later write has replaced or deleted the message of a live copy at QoS 0. This node must have applied `index`.
    /// During a load it returns `true`, since such a copy may be lost but must not follow a newer message.
    pub(crate) fn is_replaced(&self, topic: &str, index: u64, body: &[u8]) -> bool {
        let Ok(stored) = self.replica.try_read().map(|state| state.index_of(topic)) else { return true };
        stored.map_or_else(|| is_empty(body) != Some(true), |stored| stored > index)
    }

    /// Gets the log indexes as of which readings begin; one task per node. Never returns.
    pub(crate) async fn run_rounds(self: Arc<Self>) {
        let round = || {
            read_index::applied(
                GroupId::RETAINED,
                "new subscriptions get no retained messages",
                || async { self.raft.read_index_at_leader(GroupId::RETAINED).await.ok() },
                |index| self.raft.await_applied(GroupId::RETAINED, index),
            )
        };
        self.rounds.run(round).await;
    }

    /// Returns the number of retained messages and the bytes that they are charged.
    pub(crate) fn size(&self) -> (usize, u64) {
        let summary = self.replica.summary();
        (summary.messages, summary.bytes)
    }

    /// Commits the queued writes in batches, and removes expired messages while this node leads the group; one task per node.
    /// Ends when the queue is closed.
    pub(crate) async fn run(self: Arc<Self>, mut jobs: mpsc::UnboundedReceiver<Job>, shutdown: CancellationToken) {
        let mut tick = tokio::time::interval(EXPIRY_INTERVAL);
        let mut waiting = RetainedQueue::default();
        loop {
            if waiting.is_empty() {
                tokio::select! {
                    job = jobs.recv() => {
                        let Some(job) = job else { return };
                        waiting.push(job);
                    }
                    _ = tick.tick() => {
                        self.rates.iter().for_each(UserRates::release);
                        self.commit_time(&jobs).await;
                        continue;
                    }
                }
            }
            waiting.push_all(&mut jobs);
            let (limits, batches) = {
                let (state, limits) = (self.replica.read().await, Limits::now(&self.replica));
                (limits, limits.split(waiting.take_batch(), &state))
            };
            for batch in batches {
                tokio::select! {
                    () = self.commit(self.number(batch), limits, &shutdown) => {}
                    never = waiting.tidy(&mut jobs) => match never {},
                }
            }
        }
    }

    /// Numbers the writes of the present epoch, and drops the others.
    fn number(&self, mut batch: Vec<Job>) -> Vec<Job> {
        let (epoch, last) = &mut *self.numbers.lock();
        batch.retain(|job| Some(job.write.epoch) == *epoch);
        for Job { write, .. } in &mut batch {
            *last += 1;
            write.number = *last;
        }
        batch
    }

    /// Commits the group time if that is due, in entries without writes. Each removes some expired messages. Ends when there are
    /// writes, which do the same.
    async fn commit_time(&self, jobs: &mpsc::UnboundedReceiver<Job>) {
        while self.raft.leadership(GroupId::RETAINED).borrow().ours && jobs.is_empty() && self.is_time_due() {
            let entry = self.entry(Vec::new(), Limits::now(&self.replica)).await;
            if self.raft.propose_within(GroupId::RETAINED, entry, PROPOSE_TIMEOUT).await.is_none() {
                return;
            }
        }
    }

    /// Returns whether messages have expired, or a restart would set the time back by much.
    fn is_time_due(&self) -> bool {
        let time = self.replica.time();
        self.replica.try_read().is_ok_and(|state| state.has_expired(time) || time >= state.time() + TIME_STEP)
    }

    /// Returns whether all members read exactly-once keys. A stored key proves it before their reports do, which matters after a
    /// restart: pending wills are published at once.
    fn may_write_keys(&self) -> bool {
        self.format_level.is_at_least(FormatLevel::RETAINED_KEYS) || self.replica.summary().has_keys
    }

    /// Encodes an entry with the present group time and the limit of this node.
    async fn entry(&self, writes: Vec<Write>, limits: Limits) -> Bytes {
        let limit = Some(limits.for_entry(&writes, &*self.replica.read().await));
        let time = self.replica.time_for_entry();
        let bounds_expiry = self.format_level.is_at_least(FormatLevel::BOUNDED_EXPIRY);
        Entry { time, limit, bounds_expiry, writes, ..Entry::default() }.encode()
    }

    /// Proposes a batch until it has an outcome or its epoch is over.
    async fn commit(&self, batch: Vec<Job>, limits: Limits, shutdown: &CancellationToken) {
        let Some(epoch) = batch.first().map(|job| job.write.epoch) else { return };
        while !shutdown.is_cancelled() && self.numbers.lock().0 == Some(epoch) {
            let writes: Vec<Write> = batch.iter().map(|job| job.write.clone()).collect();
            let entry = self.entry(writes, limits).await;
            if let Some(response) = self.raft.propose_within(GroupId::RETAINED, entry, PROPOSE_TIMEOUT).await {
                let outcomes: Vec<Outcome> = postcard::from_bytes(&response.bytes).unwrap_or_default();
                for (Job { answer, .. }, outcome) in batch.into_iter().zip(outcomes) {
                    // Live copies of a repetition must not count as newer than what was stored in between.
                    let index = if let Outcome::Repeated { index } = outcome { index } else { response.index };
                    reply(answer, (index, outcome));
                }
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the number of messages as which a slice counts in the rate of its user.
fn cost(found: &[(Name, Message)], is_last: bool) -> usize {
    let bytes: usize = found.iter().map(|(name, message)| name.as_bytes().len() + message.body.len()).sum();
    (found.len() + bytes / BYTES_PER_MESSAGE).max(if is_last { 0 } else { SLICE_COST })
}

/// Returns the key of a [`FencingToken`]. The hash is cryptographic, since a client that found a collision could block the writes of another.
fn fence_key(client: &str, topic: &str) -> u64 {
    // Neither has a null character ([MQTT-1.5.4-2]).
    let hash = Sha256::new().chain_update(client).chain_update([0]).chain_update(topic).finalize();
    hash.iter().take(8).fold(0, |key, byte| key << 8 | u64::from(*byte))
}

fn as_publication(topic: &str, message: Message) -> Publication {
    let (body, publisher) = split_publisher(message.body);
    Publication {
        topic: topic.into(),
        qos: message.qos,
        retain: true,
        publisher,
        expiry: message.expiry,
        retained_index: Some(message.index),
        once: None,
        body,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publish::message::text;

    #[tokio::test(start_paused = true)]
    async fn a_reading_logs_its_wait_although_the_user_owes_nothing() {
        let rate = UserRates::new(std::num::NonZeroU32::new(1)).unwrap().of("user");
        let mut reading = Reading::new(Filter::new(text("a")).unwrap(), "user".into(), None, None);
        reading.wait_for(&rate).await;
        assert!(!reading.is_logged);
        while rate.try_take_one() {}
        reading.wait_for(&rate).await;
        assert!(reading.is_logged);
    }

    /// The value is the beginning of `printf 'device\0a/b' | sha256sum`.
    #[test]
    fn all_versions_give_a_fence_the_same_key() {
        assert_eq!(fence_key("device", "a/b"), 0xcaa5_d0ec_cb85_d592);
    }
}
