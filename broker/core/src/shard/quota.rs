//! The memory of all subscriptions, queues and wills of a shard, and their limits.
//!
//! Every replica holds the subscriptions and an index of the queued messages, and each start loads them again. Without limits, sessions
//! that are offline could make all nodes run out of memory for good.

use serde::{Deserialize, Serialize};

use super::command::{Outcome, Will};
use super::session::Profile;
use super::session::{SessionId, Summary};
use super::state::ShardState;
use crate::rows::{self, Rows};
use crate::subscriptions::{route_bytes, subscription_bytes};
use crate::topic::Filter;

/// Format level from which a shard bounds the patterns of its filters, the members of its shares, the notes about retained messages,
/// and the packet ids of unreleased QoS 2 publishes.
pub const BOUNDED_FILTERS: u32 = 7;
/// Format level from which a share is charged [`SHARE_BYTES`], and only small slots are [`GUARANTEED`].
pub const CHARGED_SHARES: u32 = 12;
/// Format level from which a member of a share is charged [`MEMBER_COPIES`] times.
pub const CHARGED_MEMBERS: u32 = 16;
/// Records of a connected member, each with its client id: in the share, two at the leader, and two on the node of its connection.
const MEMBER_COPIES: u64 = 5;
/// Bytes of memory that a share is charged besides its text: for itself, the first node of the tree of its members, the first chunk of
/// its inbox, and its state at the leader.
const SHARE_BYTES: u64 = 1536;
/// Most subscription identifiers of a slot that is [`GUARANTEED`]. One message can match thousands of filters of a session.
const GUARANTEED_IDENTIFIERS: usize = 8;
/// Bytes of memory that the packet id of an unreleased QoS 2 publish is charged.
const UNRELEASED_BYTES: u64 = 32;
/// Bytes of memory that a slot is charged. In a long queue it takes a sixth of that, and alone in its chunk about as much.
const SLOT_BYTES: u64 = 64;
/// Bytes that a durable session is charged besides its client id, which is held twice, and the name of its user.
const SESSION_BYTES: u64 = 2048;
/// The same for a body, whatever its size. One with several references takes that, with the spare capacity of the table of bodies.
const BODY_BYTES: u64 = 64;
/// Number of messages from which the inbox of a connected session, or of a share, is a backlog.
const BACKLOG: usize = 1000;
/// Number of messages that the inbox of a connected session, or of a share, takes whatever the limits are.
pub const GUARANTEED: usize = 16;
/// Bytes on disk that a session or a will is assumed to take.
const PROFILE_BYTES: u64 = 256;

/// Limits of [`ShardState::index_bytes`]. Value of row `k`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueLimits {
    /// Bytes up to which backlogs grow: the inboxes of offline sessions, and long ones.
    pub backlogs: u64,
    /// Bytes up to which the other inboxes grow. The difference keeps abandoned sessions from stopping clients that keep up.
    pub all: u64,
}

impl Summary {
    /// Returns the bytes of memory that the slot is charged.
    pub(super) fn index_bytes(&self) -> u64 {
        SLOT_BYTES + (self.identifiers * size_of::<u32>()) as u64
    }
}

/// Returns the bytes of one record of a member of a share.
pub(super) fn member_bytes(client: &str) -> u64 {
    client.len() as u64 + 128
}

impl Profile {
    /// Returns the bytes of memory that a durable session is charged, without its subscriptions, messages and will; 0 for a transient one.
    pub(super) fn session_bytes(&self) -> u64 {
        if self.durable { SESSION_BYTES + (2 * self.client.len() + self.principal.len()) as u64 } else { 0 }
    }
}

impl Will {
    /// Bytes of memory that a will takes besides its topic and its body.
    pub const FIXED_BYTES: u64 = 192;

    /// Returns the bytes of memory that the will is charged.
    pub fn bytes(&self) -> u64 {
        Self::FIXED_BYTES + (self.topic.len() + self.body.len()) as u64
    }
}

impl ShardState {
    /// Returns the bytes of memory that all durable sessions are charged.
    pub fn session_bytes(&self) -> u64 {
        self.session_bytes
    }

    /// Returns the bytes that the wills of all sessions, and those that are due, are charged.
    pub fn will_bytes(&self) -> u64 {
        self.will_bytes
    }

    /// Returns the bytes of memory that the index of all queued messages is charged.
    pub fn index_bytes(&self) -> u64 {
        self.slot_bytes + BODY_BYTES * self.bodies.len() as u64
    }

    /// Returns the limits of [`index_bytes`](Self::index_bytes); `None` before a leader has set them.
    pub fn queue_limits(&self) -> Option<QueueLimits> {
        self.queue_limits
    }

    /// Estimates the bytes that the queued messages of the shard take on disk.
    pub fn queue_row_bytes(&self) -> u64 {
        self.bodies.bytes() + self.slot_bytes
    }

    /// Estimates the bytes that all rows of the shard take on disk.
    pub fn row_bytes(&self) -> u64 {
        let profiles = PROFILE_BYTES * (self.sessions.len() + self.wills.len()) as u64;
        let subscriptions = self.subscription_bytes + self.member_bytes + self.note_bytes as u64;
        self.queue_row_bytes() + subscriptions + 2 * self.keys.bytes() + profiles
    }

    /// Applies [`Operation::LimitQueues`](super::Operation::LimitQueues). Queued messages stay.
    pub(super) fn limit_queues(&mut self, limits: QueueLimits, rows: &mut dyn Rows) -> Outcome {
        self.queue_limits = Some(limits);
        rows.put(rows::key(b'k', &[]), rows::encode(&limits));
        Outcome::Done
    }

    /// Returns whether the index has room for another slot of a session or a share. Near the limits, retained messages are read
    /// only as fast as their client takes them, so they never count as a backlog.
    pub(super) fn has_room_for_slot(&self, id: SessionId, identifiers: usize, is_retained: bool) -> bool {
        let (Some(limits), bytes) = (self.queue_limits, self.index_bytes()) else { return true };
        if bytes < limits.backlogs {
            return true;
        }
        let queued = match self.sessions.get(&id) {
            Some(session) => session.profile.holder.map(|_| session.inbox.len()),
            None => self.shares.get(&id).map(|share| share.inbox.len()),
        };
        let is_small = identifiers <= GUARANTEED_IDENTIFIERS || self.format_level < CHARGED_SHARES;
        queued.is_some_and(|queued| {
            (queued < GUARANTEED && is_small) || (bytes < limits.all && (is_retained || queued < BACKLOG))
        })
    }

    /// Returns the bytes that subscriptions, shares and their routes are charged.
    pub fn subscription_bytes(&self) -> u64 {
        let members = self.member_copies() * self.member_bytes;
        self.subscription_bytes + members + self.fixed_share_bytes() * self.shares.len() as u64
    }

    fn member_copies(&self) -> u64 {
        match self.format_level {
            CHARGED_MEMBERS.. => MEMBER_COPIES,
            BOUNDED_FILTERS.. => 1,
            _ => 0,
        }
    }

    fn fixed_share_bytes(&self) -> u64 {
        if self.format_level >= CHARGED_SHARES { SHARE_BYTES } else { 0 }
    }

    /// Returns the limit of [`subscription_bytes`](Self::subscription_bytes); `None` before a leader has set one.
    pub fn subscription_limit(&self) -> Option<u64> {
        self.subscription_limit
    }

    /// Applies [`Operation::LimitSubscriptions`](super::Operation::LimitSubscriptions). Present subscriptions stay.
    pub(super) fn limit_subscriptions(&mut self, bytes: u64, rows: &mut dyn Rows) -> Outcome {
        self.subscription_limit = Some(bytes);
        rows.put(rows::key(b'l', &[]), rows::encode(&bytes));
        Outcome::Done
    }

    /// Returns whether one more subscription with this text fits. Its filter is assumed to be new.
    pub(super) fn has_room_for_filter(&self, text: &str) -> bool {
        self.has_room_for(subscription_bytes(text) + route_bytes(text))
    }

    /// Returns whether one more share with this text fits. Its filter is assumed to be new.
    pub(super) fn has_room_for_share(&self, text: &str) -> bool {
        self.has_room_for(subscription_bytes(text) + route_bytes(text) + self.fixed_share_bytes())
    }

    /// Returns whether a share may get this client as a new member.
    pub(super) fn has_room_for_member(&self, client: &str) -> bool {
        !self.has_bounded_filters() || self.has_room_for(self.member_copies() * member_bytes(client))
    }

    fn has_room_for(&self, bytes: u64) -> bool {
        self.subscription_limit.is_none_or(|limit| self.subscription_bytes() + bytes <= limit)
    }

    /// Returns whether the packet ids of unreleased QoS 2 publishes take less than an eighth of the limit of subscriptions. They do not
    /// count in that limit.
    pub(super) fn has_room_for_unreleased(&self) -> bool {
        let limit = self.subscription_limit.filter(|_| self.has_bounded_filters());
        limit.is_none_or(|limit| self.unreleased as u64 * UNRELEASED_BYTES < limit / 8)
    }

    /// Returns whether the shard follows the rules of [`BOUNDED_FILTERS`].
    pub(super) fn has_bounded_filters(&self) -> bool {
        self.format_level >= BOUNDED_FILTERS
    }

    /// Returns the levels of the [patterns](crate::topic::Patterns) of all subscriptions and shares.
    pub fn pattern_levels(&self) -> usize {
        self.tree.patterns().levels()
    }

    /// Returns whether messages may be matched with one more filter like this one.
    pub(super) fn has_room_for_pattern(&self, filter: &Filter) -> bool {
        !self.has_bounded_filters() || self.tree.patterns().has_room_for(filter)
    }
}
