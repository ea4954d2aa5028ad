//! Subscriptions of the transient sessions on this node, and their publication to other nodes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use covey_codec::QoS;
use covey_contract::proto::Frame;
use covey_core::capacity::Shrink as _;
use covey_core::subscriptions::{Matches, Options, QosCounts, matching, route_bytes, subscription_bytes};
use covey_core::topic::{Filter, Name, PATTERN_LEVELS, Tree};
use covey_mqtt::budget::Budget;
use covey_types::{ConnectionId, Knob, NodeEpoch};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tonic::Status;
use tracing::warn;

use super::wire::FromTransient;
use crate::channel::tell;
use crate::frame;
use crate::memory_use::MemoryUse;
use crate::pressure::{MemoryPressure, TRANSIENT_DIVISOR};
use crate::tasks::drop_in_background;

/// Bytes of filters from which a frame is full. The follower reopens a stream on which no whole frame arrives for some seconds.
const MAX_FRAME_BYTES: Knob = Knob::new(256 << 10, 8);
/// Bytes that a change is charged besides its frame.
const CHANGE_BYTES: usize = 128;
/// Charged bytes of subscriptions of ended sessions that are removed before other tasks have their turn: about 450 short ones.
const SWEEP_BYTES: Knob<u64> = Knob::new(64 << 10, 1);

/// Stream to a node that follows the filters.
type Follower = mpsc::UnboundedSender<Result<Frame, Status>>;

/// Subscriptions of the transient sessions here. Changes are sent to all followers in the order in which they are
/// made.
#[derive(Debug)]
pub(crate) struct Filters {
    /// Most bytes that the subscriptions may be charged. Every other node holds their filters too.
    limit: u64,
    pressure: MemoryPressure,
    /// Counts the changes that a stream has not taken. They take room of `limit`, so a slow follower slows down new subscriptions.
    unsent: Budget,
    /// Notified when a session with subscriptions has ended.
    has_ended: Notify,
    /// Number of the last request for retained messages, among all sessions.
    last_request: AtomicU64,
    state: Mutex<State>,
}

/// State of one epoch.
#[derive(Debug, Default)]
struct State {
    /// This node's epoch; `None` before its first.
    epoch: Option<NodeEpoch>,
    /// Number of the last change of a filter's highest QoS, counted from 1 per epoch.
    change: u64,
    /// All subscriptions.
    tree: Tree<ConnectionId, Options>,
    /// Subscriptions per filter, counted by QoS.
    counts: HashMap<Box<str>, QosCounts>,
    /// Number of filters with a subscription above QoS 0.
    above_qos0: usize,
    /// Bytes that the subscriptions and their filters are charged.
    bytes: u64,
    /// True from a refusal until a quarter of the limit is free again.
    is_refusal_logged: bool,
    /// The same for the limit of patterns.
    is_pattern_refusal_logged: bool,
    /// Streams that receive the changes; closed ones are removed at the next change.
    followers: Vec<Follower>,
    /// Subscriptions of ended sessions. They stay charged until they are removed.
    ended: VecDeque<(ConnectionId, Vec<Filter>)>,
}

impl Filters {
    /// Returns an empty set, whose subscriptions may be charged `limit` bytes.
    pub(crate) fn new(limit: u64, pressure: MemoryPressure) -> Arc<Self> {
        let unsent = Budget::new(usize::try_from(limit).unwrap_or(usize::MAX));
        Arc::new(Self {
            limit,
            pressure,
            unsent,
            has_ended: Notify::new(),
            last_request: AtomicU64::new(0),
            state: Mutex::default(),
        })
    }

    /// Returns an empty set whose limit never changes.
    #[cfg(test)]
    pub(super) fn with_limit(limit: u64) -> Arc<Self> {
        Self::new(limit, MemoryPressure::default())
    }

    fn present_limit(&self) -> u64 {
        if self.pressure.is_anywhere() { self.limit / TRANSIENT_DIVISOR } else { self.limit }
    }

    /// Returns the bytes that the subscriptions are charged, and their limit.
    pub(crate) fn memory_use(&self) -> MemoryUse {
        MemoryUse { used: self.state.lock().bytes, limit: self.present_limit() }
    }

    /// Returns whether any subscription is above QoS 0.
    pub(super) fn need_receipts(&self) -> bool {
        self.state.lock().above_qos0 > 0
    }

    /// Returns whether one more subscription fits. Its filter is assumed to be new.
    pub(crate) fn has_room_for(&self, filter: &Filter) -> bool {
        let mut state = self.state.lock();
        let unsent = self.unsent.used() as u64;
        state.has_memory_for(filter.as_str(), unsent, self.present_limit()) && state.has_room_for_pattern(filter)
    }

    /// Returns whether a subscription may be replaced. Another QoS is a change for the followers.
    pub(crate) fn has_room_to_replace(&self) -> bool {
        !self.unsent.is_exceeded()
    }

    /// Starts an epoch of this node: subscriptions, changes and followers of the former one are dropped.
    pub(crate) fn reset(&self, epoch: NodeEpoch) {
        let new = State { epoch: Some(epoch), ..State::default() };
        let State { tree, counts, ended, .. } = std::mem::replace(&mut *self.state.lock(), new);
        drop_in_background((tree, counts, ended));
    }

    /// Sends all filters to a follower and, from then on, each change. `received` is the number of the last message
    /// received from it.
    pub(crate) fn follow(&self, received: u64, follower: Follower) {
        let mut state = self.state.lock();
        let (mut filters, mut bytes) = (Vec::new(), 0);
        for (filter, counts) in &state.counts {
            if bytes >= MAX_FRAME_BYTES.get() {
                tell(&follower, Ok(frame::encode(&FromTransient::StatePart(std::mem::take(&mut filters)))));
                bytes = 0;
            }
            // The length and the QoS of a filter take up to four bytes.
            bytes += filter.len() + 4;
            filters.extend(counts.highest().map(|qos| (filter.clone(), qos)));
        }
        let frame = FromTransient::State { epoch: state.epoch, change: state.change, filters, received };
        state.followers.retain(|follower| !follower.is_closed());
        if follower.send(Ok(frame::encode(&frame))).is_ok() {
            state.followers.push(follower);
        }
    }

    /// Adds or replaces a subscription. Returns the change that other nodes must know before the SUBACK, and whether
    /// the subscription is new.
    pub(crate) fn insert(&self, filter: &Filter, connection: ConnectionId, options: Options) -> (u64, bool) {
        let mut state = self.state.lock();
        let former = state.tree.insert(filter, connection, options);
        let text: Box<str> = filter.as_str().into();
        state.recount(text, former.map(|former| former.qos), Some(options.qos), &self.unsent);
        (state.change, former.is_none())
    }

    /// Numbers a request for the retained messages of a subscription that is inserted.
    pub(super) fn next_request(&self) -> u64 {
        self.last_request.fetch_add(1, SeqCst) + 1
    }

    /// Returns the number of the last such request. Later matches have the subscriptions of all requests up to it.
    pub(super) fn last_request(&self) -> u64 {
        self.last_request.load(SeqCst)
    }

    /// Removes a subscription and returns whether it existed.
    pub(crate) fn remove(&self, filter: &Filter, connection: ConnectionId) -> bool {
        self.state.lock().remove(filter, connection, &self.unsent)
    }

    /// Has [`sweep`](Self::sweep) remove the subscriptions of a session that has ended. Hundreds of sessions with thousands of filters can
    /// end at once.
    pub(crate) fn forget(&self, connection: ConnectionId, filters: Vec<Filter>) {
        if !filters.is_empty() {
            self.state.lock().ended.push_back((connection, filters));
            self.has_ended.notify_one();
        }
    }

    /// Removes the subscriptions of ended sessions, some at a time. One task per node; it does not end.
    pub(crate) async fn sweep(self: Arc<Self>) {
        loop {
            self.has_ended.notified().await;
            while self.state.lock().sweep_some(&self.unsent) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns the sessions that match the topic, each once. `is_own` tells the publisher's session, for No Local.
    pub(crate) fn matches(
        &self,
        name: &Name<impl AsRef<str>>,
        is_own: impl Fn(ConnectionId) -> bool,
    ) -> Matches<ConnectionId> {
        matching(&self.state.lock().tree, name, is_own)
    }
}

impl State {
    fn remove(&mut self, filter: &Filter, connection: ConnectionId, unsent: &Budget) -> bool {
        let Some(former) = self.tree.remove(filter, &connection) else { return false };
        self.recount(filter.as_str().into(), Some(former.qos), None, unsent);
        true
    }

    /// Removes [`SWEEP_BYTES`] of the subscriptions of ended sessions. Returns whether more are left.
    fn sweep_some(&mut self, unsent: &Budget) -> bool {
        let mut bytes = 0;
        while bytes < SWEEP_BYTES.get()
            && let Some((connection, filters)) = self.ended.front_mut()
        {
            let (connection, filter) = (*connection, filters.pop());
            if let Some(filter) = filter {
                bytes += subscription_bytes(filter.as_str());
                self.remove(&filter, connection, unsent);
            } else {
                self.ended.pop_front();
            }
        }
        self.ended.shrink_if_sparse();
        !self.ended.is_empty()
    }

    /// Returns whether a subscription and its filter fit into `limit` bytes beside the `unsent` ones, and logs the first refusal.
    fn has_memory_for(&mut self, filter: &str, unsent: u64, limit: u64) -> bool {
        let has_room = self.bytes + unsent + subscription_bytes(filter) + route_bytes(filter) <= limit;
        self.is_refusal_logged &= self.bytes + unsent > limit / 4 * 3;
        if !has_room && !std::mem::replace(&mut self.is_refusal_logged, true) {
            warn!(
                limit,
                unsent,
                "the subscriptions of transient sessions are at their limit, and new ones get 0x97; raise the memory limit"
            );
        }
        has_room
    }

    /// Returns whether the pattern of a filter fits, and logs the first refusal.
    fn has_room_for_pattern(&mut self, filter: &Filter) -> bool {
        let patterns = self.tree.patterns();
        let has_room = patterns.has_room_for(filter);
        self.is_pattern_refusal_logged &= patterns.levels() > PATTERN_LEVELS / 4 * 3;
        if !has_room && !std::mem::replace(&mut self.is_pattern_refusal_logged, true) {
            warn!(
                limit = PATTERN_LEVELS,
                "the patterns of the deep filters of transient sessions are at their limit, and new ones get 0x97; find \
                 the clients that subscribe with + to more than ten levels"
            );
        }
        has_room
    }

    /// Updates the counts and, if the highest QoS of the filter changed, tells the followers.
    fn recount(&mut self, filter: Box<str>, minus: Option<QoS>, plus: Option<QoS>, unsent: &Budget) {
        let counts = self.counts.entry(filter.clone()).or_default();
        let before = counts.highest();
        if let Some(qos) = plus {
            counts.add(qos);
        }
        if let Some(qos) = minus {
            counts.remove(qos);
        }
        let after = counts.highest();
        let charge = |subscription: Option<QoS>, route: Option<QoS>| {
            subscription.map_or(0, |_| subscription_bytes(&filter)) + route.map_or(0, |_| route_bytes(&filter))
        };
        self.bytes = self.bytes + charge(plus, after) - charge(minus, before);
        if after.is_none() {
            self.counts.remove(&filter);
            self.counts.shrink_if_sparse();
        }
        if before != after {
            self.above_qos0 = self.above_qos0 + above_qos0(after) - above_qos0(before);
            self.change += 1;
            let Frame { data } = frame::encode(&FromTransient::Change { change: self.change, filter, qos: after });
            let size = data.len() + CHANGE_BYTES;
            let frame = Frame { data: unsent.attach(data, size) };
            self.followers.retain(|follower| follower.send(Ok(frame.clone())).is_ok());
        }
    }
}

/// Returns 1 for a filter whose highest QoS is above 0, and otherwise 0.
pub(super) fn above_qos0(highest: Option<QoS>) -> usize {
    usize::from(highest > Some(QoS::AtMostOnce))
}
