//! Wills that are due: their numbers, and the exactly-once keys that follow from those (docs/adr/0090-wills-of-a-fleet.md).
//!
//! Invariant: the key of a will depends only on its shard and its number, so every leader publishes it under the same one.

use covey_types::ShardId;

use super::command::{Once, Will};
use super::state::{Effect, ShardState};
use crate::rows::{self, Rows};

/// Format level from which consecutive wills share an exactly-once key.
pub const GROUPED_WILLS: u32 = 20;
/// Number of the first such will. A will that was due before the upgrade has a lower one, and keeps the key of its own.
const FIRST_GROUPED: u64 = 1 << 40;
/// Wills that share a key. Each of them takes a twelfth of the memory of a key.
const WILLS_PER_KEY: u64 = 64;

impl Once {
    /// Returns the identity of the will with this number in a shard.
    pub fn of_will(shard: ShardId, will: u64) -> Self {
        let place = if will < FIRST_GROUPED { 0 } else { will % WILLS_PER_KEY };
        Self { key: format!("w:{shard}:{}", will - place).into(), number: 1 + place, floor: 0 }
    }

    /// Returns whether the key is that of a will.
    pub fn is_will(&self) -> bool {
        self.key.starts_with("w:")
    }
}

impl ShardState {
    /// Assigns a number to the will of a session and stores it for the leader. It stays charged.
    pub(super) fn queue_will(&mut self, will: Option<Box<Will>>, rows: &mut dyn Rows) {
        let Some(will) = will else { return };
        let first = if self.format_level >= GROUPED_WILLS { FIRST_GROUPED } else { 1 };
        let number = first.max(self.header.last_will + 1);
        self.header.last_will = number;
        rows.put(rows::key(b'w', &[number]), rows::encode(&will));
        self.wills.insert(number, *will);
        self.effects.push(Effect::Will(number));
    }
}
