//! The quota of the bytes that are queued for one user (docs/adr/0065-queues-of-a-user.md).

use std::collections::BTreeSet;

use covey_contract::log_limited;
use covey_contract::rate::{NAME_BYTES, cut};
use covey_core::shard::{Operation, QuotaUse, ShardState};

use super::batch::Waiter;
use super::{Leader, Term};
use crate::membership::FormatLevel;

/// The quota as far as the leader knows.
#[derive(Debug)]
pub(super) struct UserQuota {
    /// The quota that the shard has, or that this term has proposed.
    bytes: Option<u64>,
    /// Users that were near it at the last tick.
    near: BTreeSet<Box<str>>,
}

impl UserQuota {
    pub(super) fn of(state: &ShardState) -> Self {
        Self { bytes: state.user_quota(), near: BTreeSet::new() }
    }

    /// Returns the users that have come near the quota since the last call.
    fn newly_near<'a>(&mut self, uses: impl Iterator<Item = (&'a str, QuotaUse)>) -> Vec<(&'a str, QuotaUse)> {
        let mut near: Vec<_> = uses.filter(|(_, used)| used.is_near()).collect();
        let former = std::mem::replace(&mut self.near, near.iter().map(|(user, _)| Box::from(*user)).collect());
        near.retain(|(user, _)| !former.contains(*user));
        near
    }
}

impl Leader {
    /// Gives the shard the quota of this node's configuration, before the operations that wait.
    pub(super) fn update_user_quota(&self, term: &mut Term) {
        // The applied level, or this operation would overtake the one that raises it.
        if term.user_quota.bytes != self.user_quota
            && self.replica.state.lock().format_level() >= FormatLevel::USER_QUOTAS
        {
            term.user_quota.bytes = self.user_quota;
            term.batch.push_first(Operation::LimitUsers { queued_bytes: self.user_quota }, Waiter::None);
        }
    }

    /// Logs the users that have come near the quota since the last call.
    pub(super) fn watch_users(&self, term: &mut Term, state: &ShardState) {
        for (user, QuotaUse { used, quota }) in term.user_quota.newly_near(state.quota_uses()) {
            log_limited!(
                WARN,
                shard = self.shard.get(),
                user = cut(&user, NAME_BYTES),
                bytes = used,
                limit = quota,
                "the queues of a user are near the shard's part of sessions.maxQueuedBytesPerUser, above which they miss \
                 messages; start their consumers, or raise the quota"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_reported_once_each_time_it_reaches_three_quarters_of_the_quota() {
        let mut quota = UserQuota::of(&ShardState::default());
        let mut tick = |used: [u64; 2]| -> Vec<&str> {
            let uses = ["a", "b"].into_iter().zip(used.map(|used| QuotaUse { used, quota: 100 }));
            quota.newly_near(uses).into_iter().map(|(user, _)| user).collect()
        };
        let reported = [[74, 0], [75, 0], [90, 80], [10, 80], [75, 80]].map(|used| tick(used).concat());
        assert_eq!(reported, ["", "a", "b", "", "a"]);
    }
}
