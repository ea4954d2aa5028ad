//! Keeps a late write of a client's former connection from undoing a write of its next one (docs/adr/0061-retained-fences.md).
//!
//! Invariant: there are at most [`MAX_FENCES`]. The oldest are forgotten, in the same order on every replica.

use std::collections::{BTreeMap, BTreeSet};

use covey_types::OwnerEpoch;
use serde::{Deserialize, Serialize};

use crate::rows::{self, Rows};

/// Most fences. They take about 3 MiB.
pub(super) const MAX_FENCES: usize = 1 << 15;

/// Orders the writes of one client id to one topic across its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencingToken {
    /// Hash of the client id and the topic.
    pub key: u64,
    /// Owner epoch of the publisher's connection.
    pub owner: OwnerEpoch,
}

/// Value of a row `f`: the newest connection that has stored a write with a key.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Fence {
    owner: OwnerEpoch,
    /// Log index of its first write.
    since: u64,
}

/// The fences of all keys.
#[derive(Debug, Default)]
pub(super) struct Fences {
    by_key: BTreeMap<u64, Fence>,
    /// The keys, by [`Fence::since`].
    by_age: BTreeSet<(u64, u64)>,
}

impl Fences {
    /// Returns whether a later connection has stored a write with the same key.
    pub(super) fn rejects(&self, token: FencingToken) -> bool {
        self.by_key.get(&token.key).is_some_and(|fence| fence.owner > token.owner)
    }

    /// Notes a write that was stored at the log index. Only the first one of a connection changes a row.
    pub(super) fn raise(&mut self, FencingToken { key, owner }: FencingToken, index: u64, rows: &mut dyn Rows) {
        if self.by_key.get(&key).is_none_or(|fence| fence.owner < owner) {
            let fence = Fence { owner, since: index };
            rows.put(row_key(key), rows::encode(&fence));
            self.insert(key, fence);
            self.shrink_to(MAX_FENCES, rows);
        }
    }

    /// Sets the fence of a key, without writing its row.
    pub(super) fn insert(&mut self, key: u64, fence: Fence) {
        if let Some(former) = self.by_key.insert(key, fence) {
            self.by_age.remove(&(former.since, key));
        }
        self.by_age.insert((fence.since, key));
    }

    /// Forgets the oldest fences until at most `count` are left.
    pub(super) fn shrink_to(&mut self, count: usize, rows: &mut dyn Rows) {
        while self.by_key.len() > count && self.forget_oldest(rows) {}
    }

    /// Returns the log index at which the oldest fence was raised; `None` if there is no fence.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.by_age.first().map(|(since, _)| *since)
    }

    /// Forgets that fence. Returns `false` if there is none.
    pub(super) fn forget_oldest(&mut self, rows: &mut dyn Rows) -> bool {
        let Some((_, oldest)) = self.by_age.pop_first() else { return false };
        self.by_key.remove(&oldest);
        rows.delete(row_key(oldest));
        true
    }
}

fn row_key(key: u64) -> rows::Key {
    rows::key(b'f', &[key])
}
