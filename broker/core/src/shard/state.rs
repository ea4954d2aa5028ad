//! [`ShardState`], and how it applies an entry: [`apply`](ShardState::apply) passes each operation to its function.
//!
//! Those that change and end sessions are here. Claims are in `claim`, messages into inboxes in `enqueue`,
//! acknowledgements in `acknowledge`, QoS 2 publishes in `unreleased`, shared subscriptions in `share`, and work that takes several
//! entries in `sweep`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use covey_codec::QoS;
use covey_types::{ConnectionId, NodeEpoch, NodeId, OwnerEpoch};
use serde::{Deserialize, Serialize};

use super::awaiting::{Awaited, Awaiting};
use super::bodies::Bodies;
use super::command::{End, Entry, Operation, Outcome, Subscribed, Subscription, WantRetained, Will};
use super::keys::Keys;
use super::popular::Popular;
use super::quota::QueueLimits;
use super::session::{Holder, Inbox, Session, SessionId};
use super::share::{Share, ShareId};
use super::sweep::SWEPT_MEMBERS;
use super::timers::Timers;
use super::unreleased::Pages;
use super::users::Users;
use crate::capacity::Shrink as _;
use crate::rows::{self, Rows};
use crate::subscriptions::{Options, QosCounts, route_bytes, subscription_bytes};
use crate::topic::{self, Filter, Tree};

/// Most bytes of all filters of a session. The answer to a claim has them all, and must fit into a frame.
const FILTER_BYTES: usize = 1 << 20;

/// Value of row `m`: shard time, and the last number used of each kind; 0 for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    /// Shard time of the last entry, in milliseconds.
    pub(super) time: u64,
    pub(super) last_session: SessionId,
    /// Owner epoch of the last claim.
    #[serde(with = "covey_types::zero_is_none")]
    pub(super) last_owner: Option<OwnerEpoch>,
    pub(super) last_body: u64,
    pub(super) last_will: u64,
}

/// Value of a row `p`: what the shard knows about a node that sends to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sender {
    /// All epochs up to this one are over.
    #[serde(with = "covey_types::zero_is_none")]
    pub(super) ended: Option<NodeEpoch>,
    /// Newest epoch from which the node sent.
    #[serde(with = "covey_types::zero_is_none")]
    pub(super) epoch: Option<NodeEpoch>,
    /// Number of the last `Enqueue` of that epoch.
    pub(super) last: u64,
    /// Numbers of that epoch that no inbox took, at or above the sender's floor.
    pub(super) rejected: BTreeSet<u64>,
}

/// Work that an entry causes for the shard's leader. Followers discard it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// The inbox of a session or a share, or the session's holder, changed: deliveries may be possible.
    Ready(SessionId),
    /// The connection `owner` of `holder` no longer holds the session and must be closed.
    Lost { id: SessionId, client: Box<str>, owner: OwnerEpoch, holder: Holder },
    /// The highest QoS of the subscriptions with this filter may have changed.
    Route(Box<str>),
    /// The will with this number was queued and must be published.
    Will(u64),
    /// This many inboxes were full and did not take a message.
    Missed(u64),
    /// This many expired messages were removed from the inbox of an offline session, or from that of a share.
    Expired(u64),
    /// The session with this client id, or the share with this text, has ended with so many messages in its inbox.
    Discarded(Box<str>, u64),
    /// A client has resumed its durable session, which was offline for this time in milliseconds.
    Returned(u64),
}

/// State of one shard. Its fields are rebuilt from rows at start, except `effects` and `dirty`.
#[derive(Debug, Default)]
pub struct ShardState {
    /// Shard time and last numbers.
    pub(super) header: Header,
    /// All sessions, transient ones included. Boxed, since half of the slots of the tree are unused.
    pub(super) sessions: BTreeMap<SessionId, Box<Session>>,
    /// Numbers of the sessions, by client id.
    pub(super) clients: HashMap<Box<str>, SessionId>,
    /// Durable sessions and queued bytes, by user.
    pub(super) users: Users,
    /// Shared subscriptions.
    pub(super) shares: BTreeMap<ShareId, Share>,
    /// Numbers of the shares, by their text.
    pub(super) share_ids: HashMap<Box<str>, ShareId>,
    /// All subscriptions; a share has one for all its members.
    pub(super) tree: Tree<SessionId, Options>,
    /// Number of those with QoS 0.
    pub(super) qos0_subscriptions: usize,
    /// Subscriptions per filter, counted by QoS: the source of the routes.
    pub(super) filters: BTreeMap<Box<str>, QosCounts>,
    /// Those of the filters that many sessions have.
    pub(super) popular: Popular,
    /// Bytes that subscriptions, shares and routes are charged.
    pub(super) subscription_bytes: u64,
    /// Bytes of the members of shares. They count as subscriptions from format level 7 on.
    pub(super) member_bytes: u64,
    /// Limit of those bytes; `None` before the first [`Operation::LimitSubscriptions`].
    pub(super) subscription_limit: Option<u64>,
    /// Bytes that the notes of subscriptions that await retained messages are charged.
    pub(super) note_bytes: usize,
    /// Number of the packet ids that sessions have reserved for their QoS 2 publishes.
    pub(super) unreleased: usize,
    /// Those of them that are not in the rows of their sessions.
    pub(super) pages: Pages,
    /// Bytes that all slots are charged, those of discarded inboxes included.
    pub(super) slot_bytes: u64,
    /// Limits of the index of all queues; `None` before the first [`Operation::LimitQueues`].
    pub(super) queue_limits: Option<QueueLimits>,
    /// Messages to which slots refer.
    pub(super) bodies: Bodies,
    /// Sequence numbers and ended epochs, by sending node.
    pub(super) senders: BTreeMap<NodeId, Sender>,
    /// Format level whose rules the shard follows; 0 before the first [`Operation::Upgrade`].
    pub(super) format_level: u32,
    /// Epoch and connection of the last claim, by node.
    pub(super) last_claims: BTreeMap<NodeId, (NodeEpoch, ConnectionId)>,
    /// Exactly-once state, by key.
    pub(super) keys: Keys,
    /// Wills to be published, by number.
    pub(super) wills: BTreeMap<u64, Will>,
    /// Bytes that those wills and the wills of sessions are charged.
    pub(super) will_bytes: u64,
    /// Bytes that the durable sessions are charged.
    pub(super) session_bytes: u64,
    /// Inboxes of removed sessions and shares whose slots are still to be deleted; none is empty.
    pub(super) discarded: BTreeMap<SessionId, Inbox>,
    /// Subscriptions of removed sessions that are still to be deleted; no map is empty. They are still in `tree` and `filters`, and
    /// still charged, but match no message.
    pub(super) discarded_subscriptions: BTreeMap<SessionId, BTreeMap<Box<str>, Options>>,
    /// Sessions that are still held under an epoch that has ended.
    pub(super) abandoned: BTreeSet<SessionId>,
    /// Shares that may still have members of an epoch that has ended.
    pub(super) deserted: BTreeSet<ShareId>,
    /// Offline sessions, by the time at which something is due.
    pub(super) timers: Timers,
    /// Effects since the last `take_effects`.
    pub(super) effects: Vec<Effect>,
    /// What the current entry changed so far.
    pub(super) dirty: Dirty,
}

/// Subjects whose rows are written at the end of the entry, by kind of row: `s`, `n`, `q`, `u` and `p`.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    /// Changed profiles (rows `s`).
    pub(super) profiles: BTreeSet<SessionId>,
    /// Changed inbox counters (rows `n`).
    pub(super) counters: BTreeSet<SessionId>,
    /// Changed QoS 2 publishes from clients (rows `q`).
    pub(super) receiving: BTreeSet<SessionId>,
    /// Changed subscriptions, by session and filter (rows `u`).
    pub(super) subscriptions: BTreeSet<(SessionId, Box<str>)>,
    /// Changed common notes of live copies (rows `y`).
    pub(super) common_notes: BTreeSet<SessionId>,
    /// Changed senders (rows `p`).
    pub(super) senders: BTreeSet<NodeId>,
}

impl ShardState {
    /// Applies an entry and returns one outcome per operation, in their order.
    pub fn apply(&mut self, entry: Entry, rows: &mut dyn Rows) -> Vec<Outcome> {
        self.header.time = self.header.time.max(entry.time);
        let outcomes = entry.operations.into_iter().map(|operation| self.operate(operation, rows)).collect();
        self.sweep(rows);
        self.write_dirty(rows);
        outcomes
    }

    fn operate(&mut self, operation: Operation, rows: &mut dyn Rows) -> Outcome {
        match operation {
            Operation::Claim(claim) => self.claim(claim, rows),
            Operation::End(end) => self.end(&end, rows),
            Operation::Subscribe { client, owner, subscriptions } => self.subscribe(&client, owner, &subscriptions),
            Operation::Unsubscribe { client, owner, filters } => self.unsubscribe(&client, owner, &filters),
            Operation::Enqueue(enqueue) => self.enqueue(enqueue, rows),
            Operation::Acknowledge { client, owner, ranges } => self.acknowledge(&client, owner, &ranges, rows),
            Operation::Pubrec { client, owner, sequence } => self.pubrec(&client, owner, sequence, rows),
            Operation::BeginQos2 { client, owner, packet } => self.begin_qos2(&client, owner, packet),
            Operation::Release { client, owner, packet } => self.release(&client, owner, packet),
            Operation::DeliverRetained { client, owner, filter, messages, last } => {
                self.deliver_retained(&client, owner, &filter, messages, last, rows)
            }
            Operation::NodeDown { node, epoch } => self.node_down(node, epoch, rows),
            Operation::Expire { client, owner } => self.expire(&client, owner, rows),
            Operation::WillDue { client, owner } => self.will_due(&client, owner, rows),
            Operation::WillDone { will } => {
                rows.delete(rows::key(b'w', &[will]));
                let done = self.wills.remove(&will);
                self.will_bytes -= done.as_ref().map_or(0, Will::bytes);
                Outcome::Known(done.is_some())
            }
            Operation::Join(join) => self.join(join, None, rows),
            Operation::JoinAs(join, user) => self.join(join, Some(user), rows),
            Operation::Leave { share, client, owner } => self.leave_share(&share, &client, owner, rows),
            Operation::Dismiss { share, client, joined } => self.dismiss(share, &client, joined, rows),
            Operation::AcknowledgeShared { share, client, sequences } => {
                self.acknowledge_shared(share, &client, &sequences, rows)
            }
            Operation::DropExpired { session, owner, sequences } => self.drop_expired(session, owner, &sequences, rows),
            Operation::ForgetKeys { keep_bytes } => {
                self.keys.shrink_to(keep_bytes, self.header.time);
                Outcome::Done
            }
            Operation::Upgrade { level } => {
                self.format_level = self.format_level.max(level);
                rows.put(rows::key(b'v', &[]), rows::encode(&self.format_level));
                Outcome::Done
            }
            Operation::Withdraw { client, holder } => self.withdraw(client, holder, rows),
            Operation::Sweep => Outcome::Done,
            Operation::Recover => self.recover(rows),
            Operation::Refuse(once) => Outcome::Known(self.keys.refuse(&once, self.header.time)),
            Operation::LimitSubscriptions { bytes } => self.limit_subscriptions(bytes, rows),
            Operation::LimitQueues(limits) => self.limit_queues(limits, rows),
            Operation::LimitUsers { queued_bytes } => self.limit_users(queued_bytes, rows),
            Operation::HasSubscription { client, filter } => {
                let session = self.session_of(&client).map(|(_, session)| session);
                Outcome::Known(session.is_some_and(|session| session.profile.subscriptions.contains_key(&filter)))
            }
        }
    }

    /// Returns the session if `owner` holds it.
    pub(super) fn held(&mut self, client: &str, owner: OwnerEpoch) -> Option<(SessionId, &mut Session)> {
        let id = *self.clients.get(client)?;
        let session = self.sessions.get_mut(&id)?;
        session.is_held_by(owner).then_some((id, session))
    }

    /// Takes the holder from the session, if it has one: the session is offline and its will delay begins. A will
    /// without delay is queued at once, even if another connection has claimed the session.
    pub(super) fn leave(&mut self, id: SessionId, rows: &mut dyn Rows) {
        let now = self.header.time;
        self.forget_live_copies(id);
        let Some(session) = self.sessions.get_mut(&id) else { return };
        let profile = &mut session.profile;
        if let Some(holder) = profile.holder.take() {
            self.abandoned.remove(&id);
            profile.offline_since = Some(now).filter(|now| *now > 0);
            profile.dup_below = session.inbox.counters.next;
            let (client, owner) = (profile.client.clone(), profile.owner);
            self.effects.push(Effect::Lost { id, client, owner, holder });
            self.dirty.profiles.insert(id);
        }
        if profile.will.as_ref().is_some_and(|will| will.delay == 0) {
            let will = profile.will.take();
            self.queue_will(will, rows);
        }
    }

    pub(super) fn end(&mut self, end: &End, rows: &mut dyn Rows) -> Outcome {
        let Some((id, session)) = self.held(&end.client, end.owner) else { return Outcome::Stale };
        let profile = &mut session.profile;
        let dropped = profile.will.take_if(|_| end.drop_will);
        // MQTT 5, section 3.14.2.2.2: DISCONNECT must not set an expiry if that of CONNECT was 0.
        if let Some(expiry) = end.expiry.filter(|_| profile.expiry > 0) {
            profile.expiry = expiry;
        }
        self.will_bytes -= dropped.as_deref().map_or(0, Will::bytes);
        self.leave(id, rows);
        self.remove_if_over(id, rows);
        Outcome::Done
    }

    /// Removes a session whose expiry is 0, after its connection has ended.
    pub(super) fn remove_if_over(&mut self, id: SessionId, rows: &mut dyn Rows) {
        if self.sessions.get(&id).is_some_and(|session| session.profile.expiry == 0) {
            self.remove_session(id, rows);
        }
    }

    /// Adds a session that is new or restored.
    pub(super) fn insert_session(&mut self, id: SessionId, session: Session) {
        let profile = &session.profile;
        if profile.durable {
            self.users.add_durable_session(&profile.principal);
        }
        self.subscription_bytes += profile.subscriptions.keys().map(|filter| subscription_bytes(filter)).sum::<u64>();
        self.will_bytes += profile.will.as_deref().map_or(0, Will::bytes);
        self.session_bytes += profile.session_bytes();
        self.clients.insert(profile.client.clone(), id);
        self.timers.update(id, Some(&session));
        self.sessions.insert(id, Box::new(session));
    }

    /// Removes a session with its rows; a will that is left is queued, since the session's end makes it due (MQTT 5,
    /// section 3.1.3.2.2).
    pub(super) fn remove_session(&mut self, id: SessionId, rows: &mut dyn Rows) {
        self.reduce_awaiting(id, |awaiting| *awaiting = Awaiting::default());
        let Some(mut session) = self.sessions.remove(&id) else { return };
        self.timers.update(id, None);
        self.unreleased -= session.receiving.numbers.len() + self.pages.remove_all(id);
        self.session_bytes -= session.profile.session_bytes();
        self.clients.remove(&session.profile.client);
        self.clients.shrink_if_sparse();
        if session.profile.durable {
            self.users.remove_durable_session(&session.profile.principal);
        }
        if !session.inbox.is_empty() {
            self.users.update_bytes(&session.profile.principal, |bytes| bytes - session.inbox.bytes());
        }
        self.queue_will(session.profile.will.take(), rows);
        self.end_inbox(id, session.profile.client, session.inbox);
        self.discard_subscriptions(id, session.profile.subscriptions, session.profile.has_inline_filters);
        for kind in [b's', b'n', b'q', b'a'] {
            rows.delete(rows::key(kind, &[id]));
        }
    }

    /// Adds a subscription of a session or a share to those that messages are matched with, or replaces it.
    pub(super) fn match_filter(&mut self, id: SessionId, filter: &Filter, options: Options) {
        let former = self.tree.insert(filter, id, options);
        self.qos0_subscriptions += usize::from(is_qos0(options));
        self.qos0_subscriptions -= usize::from(former.is_some_and(is_qos0));
        let counts = self.filters.entry(filter.as_str().into()).or_default();
        if counts.highest().is_none() {
            self.subscription_bytes += route_bytes(filter.as_str());
        }
        counts.add(options.qos);
        match former {
            Some(former) => counts.remove(former.qos),
            None => self.popular.update(filter.as_str(), counts.total() - 1, counts.total()),
        }
        self.effects.push(Effect::Route(filter.as_str().into()));
    }

    /// Removes a subscription that was added with this QoS. That of a member of a share was not added.
    pub(super) fn forget_filter(&mut self, id: SessionId, filter: &str, qos: QoS) {
        if let Ok(parsed) = filter.parse::<Filter>() {
            let former = self.tree.remove(&parsed, &id);
            self.qos0_subscriptions -= usize::from(former.is_some_and(is_qos0));
        }
        if let Some(counts) = self.filters.get_mut(filter) {
            let before = counts.total();
            counts.remove(qos);
            self.popular.update(filter, before, counts.total());
            if counts.highest().is_none() {
                self.filters.remove(filter);
                self.subscription_bytes -= route_bytes(filter);
            }
        }
        self.effects.push(Effect::Route(filter.into()));
    }

    /// Releases a subscription that was taken from its session, and deletes its row.
    pub(super) fn forget_subscription(&mut self, id: SessionId, filter: Box<str>, qos: QoS) {
        self.forget_filter(id, &filter, qos);
        self.subscription_bytes -= subscription_bytes(&filter);
        self.dirty.subscriptions.insert((id, filter));
    }

    fn subscribe(&mut self, client: &str, owner: OwnerEpoch, subscriptions: &[Subscription]) -> Outcome {
        let Some((id, _)) = self.held(client, owner) else { return Outcome::Stale };
        Outcome::Subscribed(subscriptions.iter().map(|wanted| self.subscribe_one(id, wanted)).collect())
    }

    fn subscribe_one(&mut self, id: SessionId, wanted: &Subscription) -> Subscribed {
        let Ok(filter) = matched(&wanted.filter) else { return Subscribed::LimitReached };
        let has_room = self.has_room_for_filter(&wanted.filter)
            && filter.as_ref().is_none_or(|filter| self.has_room_for_pattern(filter));
        let Some(session) = self.sessions.get_mut(&id) else { return Subscribed::LimitReached };
        let profile = &mut session.profile;
        let known = profile.subscriptions.contains_key(&wanted.filter);
        if !known {
            let is_full = profile.subscriptions.len() >= profile.limits.subscriptions as usize;
            if is_full || !has_room || session.filter_bytes + wanted.filter.len() > FILTER_BYTES {
                return Subscribed::LimitReached;
            }
            session.filter_bytes += wanted.filter.len();
            self.subscription_bytes += subscription_bytes(&wanted.filter);
        }
        profile.subscriptions.insert(wanted.filter.clone(), wanted.options);
        self.dirty.subscriptions.insert((id, wanted.filter.clone()));
        // The session only keeps its membership of a share; retained messages are not sent for one (MQTT 5, 4.8.2).
        let Some(filter) = filter else {
            return Subscribed::Granted { qos: wanted.options.qos, awaits_retained: false };
        };
        let awaits_retained = match wanted.retained {
            WantRetained::Always => true,
            WantRetained::IfNew => !known,
            WantRetained::Never => false,
        };
        if awaits_retained {
            self.change_awaiting(id, |awaiting| awaiting.insert(wanted.filter.clone(), Awaited::default()));
        }
        // This replaces a former subscription in the tree. A removal would join and split the labels of its neighbours, which may be long.
        self.match_filter(id, &filter, wanted.options);
        Subscribed::Granted { qos: wanted.options.qos, awaits_retained }
    }

    fn unsubscribe(&mut self, client: &str, owner: OwnerEpoch, filters: &[Box<str>]) -> Outcome {
        let Some((id, _)) = self.held(client, owner) else { return Outcome::Stale };
        let mut existed = Vec::with_capacity(filters.len());
        for filter in filters {
            self.reduce_awaiting(id, |awaiting| awaiting.remove(filter));
            let former = self.sessions.get_mut(&id).and_then(|session| {
                let former = session.profile.subscriptions.remove(filter)?;
                session.profile.subscriptions.shrink_closely();
                session.filter_bytes -= filter.len();
                Some(former)
            });
            if let Some(options) = former {
                self.forget_subscription(id, filter.clone(), options.qos);
            }
            existed.push(former.is_some());
        }
        Outcome::Unsubscribed(existed)
    }

    pub(super) fn node_down(&mut self, node: NodeId, epoch: NodeEpoch, rows: &mut dyn Rows) -> Outcome {
        let sender = self.senders.entry(node).or_default();
        if Some(epoch) <= sender.ended {
            return Outcome::Done;
        }
        sender.ended = Some(epoch);
        // The refused numbers may belong to a later epoch, which can still repeat these messages.
        if sender.epoch <= sender.ended {
            sender.rejected.clear();
        }
        self.dirty.senders.insert(node);
        self.find_abandoned();
        if !self.has_bounded_entries() {
            self.end_abandoned(usize::MAX, rows);
        }
        if self.format_level < SWEPT_MEMBERS {
            self.end_memberships(usize::MAX, rows);
        }
        Outcome::Done
    }

    fn expire(&mut self, client: &str, owner: OwnerEpoch, rows: &mut dyn Rows) -> Outcome {
        let now = self.header.time;
        let Some(id) = self.clients.get(client).copied() else { return Outcome::Known(false) };
        let due = |session: &Session| session.profile.owner == owner && session.is_expired(now);
        let expired = self.session(id).is_some_and(due);
        if expired {
            self.remove_session(id, rows);
        }
        Outcome::Known(expired)
    }

    fn will_due(&mut self, client: &str, owner: OwnerEpoch, rows: &mut dyn Rows) -> Outcome {
        let now = self.header.time;
        let session = self.clients.get(client).and_then(|id| self.sessions.get_mut(id).map(|session| (*id, session)));
        let Some((id, session)) =
            session.filter(|(_, session)| session.profile.owner == owner && session.is_will_due(now))
        else {
            return Outcome::Known(false);
        };
        let will = session.profile.will.take();
        self.dirty.profiles.insert(id);
        self.queue_will(will, rows);
        Outcome::Known(true)
    }
}

fn is_qos0(options: Options) -> bool {
    options.qos == QoS::AtMostOnce
}

/// Returns the filter that messages for a session are matched with; `None` for a shared subscription, whose messages go
/// to the share.
///
/// # Errors
/// Returns the error of a text that is neither.
pub(super) fn matched(filter: &str) -> Result<Option<Filter>, topic::Error> {
    match filter.parse() {
        Ok(filter) => Ok(Some(filter)),
        Err(topic::Error::Shared) => Ok(None),
        Err(error) => Err(error),
    }
}
