//! Read access for the shard's leader: sessions, routes, wills and bodies.

use std::ops::Bound;

use covey_codec::QoS;
use covey_types::{NodeEpoch, NodeId, OwnerEpoch};

use super::bodies::Body;
use super::command::Will;
use super::session::{Session, SessionId};
use super::share::{Share, ShareId};
use super::state::{Effect, ShardState};
use crate::rows;

impl ShardState {
    /// Returns shard time as of the last entry, in milliseconds.
    pub fn time(&self) -> u64 {
        self.header.time
    }

    /// Returns the format level whose rules the shard follows.
    pub fn format_level(&self) -> u32 {
        self.format_level
    }

    /// Returns the bytes that the exactly-once keys of wills or those of QoS 2 publishers are charged, whichever is more.
    pub fn key_bytes(&self) -> u64 {
        self.keys.bytes()
    }

    /// Returns the effects since the last call, in the order in which they occurred.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns the session with that number.
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(&id).map(Box::as_ref)
    }

    /// Returns the number and the state of the session with that client id.
    pub fn session_of(&self, client: &str) -> Option<(SessionId, &Session)> {
        let id = self.clients.get(client)?;
        Some((*id, self.sessions.get(id)?))
    }

    /// Returns the same if the connection with this owner epoch holds the session.
    pub fn session_held_by(&self, client: &str, owner: OwnerEpoch) -> Option<(SessionId, &Session)> {
        self.session_of(client).filter(|(_, session)| session.is_held_by(owner))
    }

    /// All sessions, transient ones included, in the order of their numbers.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.sessions.iter().map(|(id, session)| (*id, &**session))
    }

    /// Returns the number of sessions, transient ones included.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the highest number that a session or a share has had; 0 before the first.
    pub fn newest_inbox(&self) -> SessionId {
        self.header.last_session
    }

    /// Returns the lowest numbers above `after` of sessions and shares, at most `count`, in ascending order.
    pub fn inboxes_after(&self, after: SessionId, count: usize) -> Vec<SessionId> {
        let sessions = self.sessions.range(after + 1..).map(|(id, _)| *id).take(count);
        let mut ids: Vec<_> = sessions.chain(self.shares.range(after + 1..).map(|(id, _)| *id).take(count)).collect();
        ids.sort_unstable();
        ids.truncate(count);
        ids
    }

    /// Returns the share with that number.
    pub fn share(&self, id: ShareId) -> Option<&Share> {
        self.shares.get(&id)
    }

    /// Returns the number and the state of the share with that text.
    pub fn share_of(&self, text: &str) -> Option<(ShareId, &Share)> {
        let id = self.share_ids.get(text)?;
        Some((*id, self.shares.get(id)?))
    }

    /// All shared subscriptions, in the order of their numbers.
    pub fn shares(&self) -> impl Iterator<Item = (ShareId, &Share)> {
        self.shares.iter().map(|(id, share)| (*id, share))
    }

    /// Returns the highest QoS of the subscriptions with exactly this filter; `None` if there is no subscription.
    pub fn route_qos(&self, filter: &str) -> Option<QoS> {
        self.filters.get(filter)?.highest()
    }

    /// Returns the filters that have a subscription, each with its highest QoS, in their order from `first` on.
    pub fn routes_from(&self, first: &str) -> impl Iterator<Item = (&str, QoS)> + use<'_> {
        let filters = self.filters.range::<str, _>((Bound::Included(first), Bound::Unbounded));
        filters.filter_map(|(filter, counts)| Some((&**filter, counts.highest()?)))
    }

    /// Returns the filters whose retained messages the session still awaits; empty if `owner` does not hold the
    /// session.
    pub fn awaiting(&self, client: &str, owner: OwnerEpoch) -> Vec<Box<str>> {
        let held = self.session_held_by(client, owner);
        held.map(|(_, session)| session.awaiting.keys().cloned().collect()).unwrap_or_default()
    }

    /// Wills that wait to be published, by number.
    pub fn wills(&self) -> impl Iterator<Item = (u64, &Will)> {
        self.wills_after(0)
    }

    /// Those of the [`wills`](Self::wills) whose number is above `number`. Numbers begin at 1.
    pub fn wills_after(&self, number: u64) -> impl Iterator<Item = (u64, &Will)> {
        self.wills.range(number + 1..).map(|(number, will)| (*number, will))
    }

    /// Returns the highest epoch of the node that has ended as far as this shard knows.
    pub fn ended_epoch(&self, node: NodeId) -> Option<NodeEpoch> {
        self.senders.get(&node)?.ended
    }

    /// Returns whether this shard knows that the epoch of the node has ended.
    pub(super) fn has_ended(&self, node: NodeId, epoch: NodeEpoch) -> bool {
        Some(epoch) <= self.ended_epoch(node)
    }

    /// Returns the id of the newest message. Ids grow in the order in which messages are enqueued.
    pub fn newest_body(&self) -> u64 {
        self.header.last_body
    }

    /// Returns a message that is cached in memory. Any other one is in the row [`body_key`](Self::body_key).
    pub fn cached_body(&self, body: u64) -> Option<&Body> {
        self.bodies.cached(body)
    }

    /// Returns the key of the row that stores a message.
    pub fn body_key(body: u64) -> rows::Key {
        rows::key(b'b', &[body])
    }

    /// Returns whether the row with this key stores a message.
    pub fn is_body(key: &[u8]) -> bool {
        key.first() == Some(&b'b')
    }
}
