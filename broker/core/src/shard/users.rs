//! The sessions and queued bytes of each user in a shard, and the quota of those bytes (docs/adr/0065-queues-of-a-user.md).
//!
//! Invariant: while a quota is set, a user is charged the bytes of the inboxes of its sessions, and of the shares whose first member is one
//! of its clients. A discarded inbox is charged to no user. Without a quota no bytes are counted, since that slows every fan-out.

use std::collections::{BTreeMap, HashMap};

use super::command::Outcome;
use super::session::{Session, SessionId};
use super::share::{Share, ShareId};
use super::state::ShardState;
use crate::capacity::Shrink as _;
use crate::rows::{self, Rows};

/// Format level from which a shard applies [`Operation::LimitUsers`](super::Operation::LimitUsers) and
/// [`Operation::JoinAs`](super::Operation::JoinAs).
pub const USER_QUOTAS: u32 = 15;

/// The users that hold something in a shard.
#[derive(Debug, Default)]
pub(super) struct Users {
    /// By user name. No value is the default.
    pub(super) usage: HashMap<Box<str>, Usage>,
    /// Most queued bytes of each user; `None` for any number. Value of row `x`.
    quota: Option<u64>,
    /// Number of the durable sessions of all users.
    durable_sessions: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) durable_sessions: usize,
    queued_bytes: u64,
}

impl Users {
    fn get(&self, user: &str) -> Usage {
        self.usage.get(user).copied().unwrap_or_default()
    }

    pub(super) fn add_durable_session(&mut self, user: &str) {
        self.durable_sessions += 1;
        self.update(user, |usage| usage.durable_sessions += 1);
    }

    pub(super) fn remove_durable_session(&mut self, user: &str) {
        self.durable_sessions -= 1;
        self.update(user, |usage| usage.durable_sessions -= 1);
    }

    fn update(&mut self, user: &str, change: impl FnOnce(&mut Usage)) {
        let usage = match self.usage.get_mut(user) {
            Some(usage) => usage,
            None => self.usage.entry(user.into()).or_default(),
        };
        change(usage);
        if *usage == Usage::default() {
            self.usage.remove(user);
            self.usage.shrink_if_sparse();
        }
    }

    /// Changes the queued bytes of a user, if there is a quota.
    pub(super) fn update_bytes(&mut self, user: &str, change: impl FnOnce(u64) -> u64) {
        if self.quota.is_some() {
            self.update(user, |usage| usage.queued_bytes = change(usage.queued_bytes));
        }
    }
}

/// Returns the user towards whose quota a session or a share counts.
fn user_of<'a>(
    sessions: &'a BTreeMap<SessionId, Box<Session>>,
    shares: &'a BTreeMap<ShareId, Share>,
    id: SessionId,
) -> Option<&'a str> {
    sessions.get(&id).map(|session| &*session.profile.principal).or_else(|| shares.get(&id)?.user())
}

/// The queued bytes of a user that has a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaUse {
    /// Bytes that the inboxes of the user in this shard are charged. They can exceed the quota: by the last message, by a share that
    /// has got another first member, or because it was lowered.
    pub used: u64,
    /// Bytes from which none of these inboxes takes a message.
    pub quota: u64,
}

impl QuotaUse {
    /// Returns whether three quarters of the quota are used.
    pub fn is_near(self) -> bool {
        self.used >= self.quota - self.quota / 4
    }

    /// Returns the bytes from which an inbox is a backlog.
    pub fn backlog_bytes(self) -> u64 {
        self.quota.div_ceil(64)
    }

    /// Backlogs stop an eighth earlier, so that abandoned sessions do not stop the clients of their user that keep up.
    fn has_room(self, is_backlog: bool) -> bool {
        self.used < if is_backlog { self.quota - self.quota / 8 } else { self.quota }
    }
}

impl ShardState {
    /// Returns the number of durable sessions.
    pub fn durable_sessions(&self) -> usize {
        self.users.durable_sessions
    }

    /// Returns the number of durable sessions of a user.
    pub fn durable_sessions_of(&self, user: &str) -> usize {
        self.users.get(user).durable_sessions
    }

    /// Returns the most bytes that are queued for one user; `None` for any number.
    pub fn user_quota(&self) -> Option<u64> {
        self.users.quota
    }

    /// Returns the use of the quota that a session or a share counts towards; `None` without a quota or a user.
    pub fn quota_use(&self, id: SessionId) -> Option<QuotaUse> {
        let quota = self.users.quota?;
        let user = user_of(&self.sessions, &self.shares, id)?;
        Some(QuotaUse { used: self.users.get(user).queued_bytes, quota })
    }

    /// Returns the use of the quota by each user that holds something, in no order; nothing without a quota.
    pub fn quota_uses(&self) -> impl Iterator<Item = (&str, QuotaUse)> {
        self.users.quota.into_iter().flat_map(|quota| {
            self.users.usage.iter().map(move |(user, usage)| (&**user, QuotaUse { used: usage.queued_bytes, quota }))
        })
    }

    /// Applies [`Operation::LimitUsers`](super::Operation::LimitUsers). Queued messages stay.
    pub(super) fn limit_users(&mut self, quota: Option<u64>, rows: &mut dyn Rows) -> Outcome {
        self.set_user_quota(quota);
        rows.put(rows::key(b'x', &[]), rows::encode(&quota));
        Outcome::Done
    }

    /// Sets the quota, and counts the queued bytes anew. That visits each session, but only after a restore or a change of the configuration.
    pub(super) fn set_user_quota(&mut self, quota: Option<u64>) {
        self.users.quota = quota;
        self.users.usage.retain(|_, usage| {
            usage.queued_bytes = 0;
            *usage != Usage::default()
        });
        let sessions = self.sessions.values().map(|session| (&*session.profile.principal, &session.inbox));
        let shares = self.shares.values().filter_map(|share| Some((share.user()?, &share.inbox)));
        for (user, inbox) in sessions.chain(shares).filter(|(_, inbox)| !inbox.is_empty()) {
            self.users.update_bytes(user, |bytes| bytes + inbox.bytes());
        }
    }

    /// Returns whether the quota of its user has room for another message of a session or a share. The leader reads retained messages
    /// only as fast as their client takes them, so they never count as a backlog.
    pub(super) fn has_room_in_quota(&self, id: SessionId, is_retained: bool) -> bool {
        let Some(used) = self.quota_use(id) else { return true };
        let online = match self.sessions.get(&id) {
            Some(session) => session.profile.holder.map(|_| &session.inbox),
            None => self.shares.get(&id).map(|share| &share.inbox),
        };
        used.has_room(online.is_none_or(|inbox| !is_retained && inbox.bytes() >= used.backlog_bytes()))
    }

    /// Changes the queued bytes of the user of a session or a share, if there is one.
    pub(super) fn update_queued_bytes(&mut self, id: SessionId, change: impl FnOnce(u64) -> u64) {
        if let Some(user) = self.users.quota.and_then(|_| user_of(&self.sessions, &self.shares, id)) {
            self.users.update_bytes(user, change);
        }
    }
}
