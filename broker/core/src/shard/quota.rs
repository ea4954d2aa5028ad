//! The memory of all subscriptions of a shard, and its limit.
//!
//! Every replica holds the subscriptions, every node their routes, and each start loads them again. Without a limit, a few sessions
//! that are offline could make all nodes run out of memory for good.

use super::command::Outcome;
use super::state::ShardState;
use crate::rows::{self, Rows};
use crate::subscriptions::{route_bytes, subscription_bytes};

impl ShardState {
    /// Returns the bytes that subscriptions, shares and their routes are charged.
    pub fn subscription_bytes(&self) -> u64 {
        self.subscription_bytes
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

    /// Returns whether one more subscription or share with this text fits. Its filter is assumed to be new.
    pub(super) fn has_room_for_filter(&self, text: &str) -> bool {
        let needed = subscription_bytes(text) + route_bytes(text);
        self.subscription_limit.is_none_or(|limit| self.subscription_bytes + needed <= limit)
    }
}
