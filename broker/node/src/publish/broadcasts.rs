//! Paces broadcasts: messages for many durable sessions (docs/adr/0057-broadcasts.md).
//!
//! A shard works off its operations in order, and a broadcast takes it milliseconds. So a node has only a few on their way. The others
//! wait at their sessions, where they hold up no other client. A broadcast at QoS 0 gets no answer, so its work counts in the turn of its
//! publisher instead.

use std::sync::Arc;
use std::time::Duration;

use covey_codec::QoS;
use covey_core::topic::{Name, Tree};
use covey_mqtt::crowding;
use covey_mqtt::session::Message;
use covey_supervise::sleep_period;
use covey_types::Knob;
use parking_lot::RwLock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use super::by_user::{ByUser, UserSlot};
use crate::state::ShardReplica;

/// Subscriptions from which on a message is a broadcast.
const AUDIENCE_MIN: Knob<u32> = Knob::new(64, 1);
/// Deliveries that the unanswered broadcasts of a user on a node may cause.
const WINDOW: Knob<u32> = Knob::new(16_384, 8);
/// Broadcasts that fit into the window however many sessions they reach. Those that travel together share entries and TCP segments.
const BROADCASTS_MIN: u32 = 8;
/// Longest time for which a broadcast takes room. One that waits for a receiver that is down must not stop the others.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Estimated time that the leader of a shard and its link take for a delivery at QoS 0.
const QOS0_DELIVERY: Duration = Duration::from_micros(1);
/// Interval at which the subscribers are counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Most bytes of the filters that are taken from one shard.
const FILTER_BYTES: usize = 16 << 10;

/// The broadcasts of one node.
#[derive(Debug)]
pub(crate) struct Broadcasts {
    /// Filters that many sessions have, with the number of those in each shard.
    audiences: RwLock<Tree<usize, u32>>,
    /// Has room for one more broadcast than the window of a user, who may keep its permits until they time out. Sessions get permits in
    /// the order in which they have asked.
    window: Arc<Semaphore>,
    /// Each has [`WINDOW`] permits. A broadcast passes it first.
    user_windows: ByUser<Arc<Semaphore>>,
}

/// Room in the windows, until this value is dropped or [`PERMIT_TIMEOUT`] is over. The default takes none.
#[derive(Debug, Default)]
pub(crate) struct Permit {
    _dropped: Option<oneshot::Sender<()>>,
}

impl Permit {
    fn of(room: [OwnedSemaphorePermit; 2]) -> Self {
        let (dropped, is_dropped) = oneshot::channel();
        tokio::spawn(async move {
            timeout(PERMIT_TIMEOUT, is_dropped).await.ok();
            drop(room);
        });
        Self { _dropped: Some(dropped) }
    }
}

impl Default for Broadcasts {
    fn default() -> Self {
        let with = |permits: u32| Arc::new(Semaphore::new(permits as usize));
        let window = with(WINDOW.get() + WINDOW.get() / BROADCASTS_MIN);
        Self { audiences: RwLock::default(), window, user_windows: ByUser::new(|| with(WINDOW.get())) }
    }
}

impl Broadcasts {
    /// Returns the permit for any message of a user; `None` if it is a broadcast that has to wait.
    pub(crate) fn try_admit(&self, message: &Message, user: &str) -> Option<Permit> {
        let charge = self.charge(message);
        if charge == 0 {
            return Some(Permit::default());
        }
        let take = |window: &Arc<Semaphore>| window.clone().try_acquire_many_owned(charge).ok();
        Some(Permit::of([take(self.window_of(user))?, take(&self.window)?]))
    }

    /// Waits for the permit of a broadcast.
    pub(crate) async fn admit(&self, message: &Message, user: &str) -> Permit {
        let charge = self.charge(message);
        let take = |window: &Arc<Semaphore>| window.clone().acquire_many_owned(charge);
        match (take(self.window_of(user)).await, take(&self.window).await) {
            (Ok(of_user), Ok(of_node)) => Permit::of([of_user, of_node]),
            _ => unreachable!("no window is ever closed"),
        }
    }

    fn window_of(&self, user: &str) -> &Arc<Semaphore> {
        &self.user_windows[UserSlot::of(user)]
    }

    /// Charges the running task for a message that it has sent to shards at QoS 0.
    pub(super) fn charge_turn(&self, topic: &str) {
        match self.audience(topic) {
            0 => {}
            sessions => crowding::report_deferred(QOS0_DELIVERY * sessions),
        }
    }

    /// Returns the room that a message takes in the window; 0 if it is no broadcast.
    fn charge(&self, message: &Message) -> u32 {
        if message.qos == QoS::AtMostOnce {
            0
        } else {
            self.audience(&message.topic).min(WINDOW.get() / BROADCASTS_MIN)
        }
    }

    /// Returns the subscriptions with popular filters that match the topic; 0 if they are too few for a broadcast.
    fn audience(&self, topic: &str) -> u32 {
        let (audiences, mut sessions) = (self.audiences.read(), 0_u32);
        if !audiences.is_empty()
            && let Ok(name) = Name::borrowed(topic)
        {
            audiences.matches(&name, |_, count| sessions = sessions.saturating_add(*count));
        }
        if sessions < AUDIENCE_MIN.get() { 0 } else { sessions }
    }

    /// Keeps counting the subscribers in the replicas of this node. Sessions are spread evenly, so any replica shows a broadcast.
    pub(crate) async fn count_subscribers(&self, replicas: &[Arc<ShardReplica>]) {
        let mut known = vec![Vec::new(); replicas.len()];
        loop {
            for (shard, (replica, known)) in replicas.iter().zip(&mut known).enumerate() {
                let counted = replica.state.lock().popular_filters(FILTER_BYTES);
                if counted != *known {
                    self.replace(shard, known, &counted);
                    *known = counted;
                }
            }
            sleep_period(COUNT_INTERVAL).await;
        }
    }

    /// Replaces the filters of a shard, each with its number of subscribers.
    fn replace(&self, shard: usize, former: &[(Box<str>, u32)], present: &[(Box<str>, u32)]) {
        let parse = |(text, count): &(Box<str>, u32)| Some((text.parse().ok()?, *count));
        let mut audiences = self.audiences.write();
        for (filter, _) in former.iter().filter_map(parse) {
            audiences.remove(&filter, &shard);
        }
        for (filter, count) in present.iter().filter_map(parse) {
            audiences.insert(&filter, shard, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use tokio::time::Instant;

    use super::*;
    use crate::publish::message::text;

    /// Returns broadcasts to `news/#`, which has this many subscribers in each of two shards.
    fn with_audience(count: u32) -> Arc<Broadcasts> {
        let broadcasts = Broadcasts::default();
        (0..2).for_each(|shard| broadcasts.replace(shard, &[], &[("news/#".into(), count)]));
        Arc::new(broadcasts)
    }

    fn message(topic: &str, qos: QoS) -> Message {
        let (payload, properties) = Default::default();
        Message { topic: text(topic), qos, retain: false, payload, properties }
    }

    fn news() -> Message {
        message("news/a", QoS::AtLeastOnce)
    }

    /// Takes permits until there is none, at most 1,000.
    fn fill(broadcasts: &Broadcasts) -> Vec<Permit> {
        std::iter::from_fn(|| broadcasts.try_admit(&news(), "crowd")).take(1000).collect()
    }

    #[tokio::test]
    async fn the_window_counts_deliveries_and_holds_up_only_broadcasts() {
        for (count, fitting) in [(31, 1000), (32, 256), (512, 16), (1_000_000, 8)] {
            let broadcasts = with_audience(count);
            let permits = fill(&broadcasts);
            assert_eq!(permits.len(), fitting);
            assert!(broadcasts.try_admit(&message("jobs", QoS::AtLeastOnce), "crowd").is_some());
            assert!(broadcasts.try_admit(&message("news/a", QoS::AtMostOnce), "crowd").is_some());
            (0..2).for_each(|shard| broadcasts.replace(shard, &[("news/#".into(), count)], &[]));
            assert!(broadcasts.try_admit(&news(), "crowd").is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn another_user_gets_the_next_permit_however_many_sessions_wait() {
        let (broadcasts, news, began) = (with_audience(5000), news(), Instant::now());
        let mut permits = fill(&broadcasts);
        let mut crowd: Vec<_> = (0..100).map(|_| Box::pin(broadcasts.admit(&news, "crowd"))).collect();
        for waiting in &mut crowd {
            assert!(poll!(waiting).is_pending());
        }
        let _first = broadcasts.try_admit(&news, "other").expect("one user has taken the whole window");
        let mut other = pin!(broadcasts.admit(&news, "other"));
        assert!(poll!(&mut other).is_pending());
        permits.pop();
        timeout(PERMIT_TIMEOUT, other).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn broadcasts_without_an_answer_leave_the_window() {
        let (broadcasts, began) = (with_audience(5000), Instant::now());
        let _unanswered = fill(&broadcasts);
        timeout(Duration::from_mins(1), broadcasts.admit(&news(), "crowd")).await.unwrap();
        assert_eq!(began.elapsed(), PERMIT_TIMEOUT);
    }
}
