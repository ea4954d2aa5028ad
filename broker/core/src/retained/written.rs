//! Writes with an exactly-once key that the retained group has stored or refused for good, so that it stores no further copy.
//!
//! Invariant: the keys are charged at most [`MAX_BYTES`]. Those that were not used for the longest time are forgotten, in
//! the same order on every replica.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Outcome;
use crate::rows::{self, Rows};
use crate::shard::Once;

/// Most bytes that the keys are charged: about 35,000 publishers, or up to 400,000 wills.
const MAX_BYTES: usize = 16 << 20;
/// Bytes that a key is charged besides its text, which is held twice.
const KEY_BYTES: usize = 400;
/// Bytes that a number is charged.
const NUMBER_BYTES: usize = 32;
/// Stands in place of the log index of a number that was refused.
const REFUSED: u64 = u64::MAX;

/// Value of a row `o`: the writes of one key.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Numbers {
    /// Log index of the last write.
    used: u64,
    /// Numbers below this one count as stored.
    floor: u64,
    /// Log index of each number from the floor on that was stored, or [`REFUSED`].
    indexes: BTreeMap<u64, u64>,
}

/// The writes of all keys.
#[derive(Debug, Default)]
pub(super) struct Written {
    keys: BTreeMap<Box<str>, Numbers>,
    /// The keys, by the log index of their last write.
    by_use: BTreeSet<(u64, Box<str>)>,
    /// Bytes that the keys are charged.
    bytes: usize,
    /// Keys that the current entry has changed or forgotten. A row can have thousands of numbers, so an entry writes it once.
    dirty: BTreeSet<Box<str>>,
}

impl Written {
    /// Returns [`Outcome::Repeated`] or [`Outcome::Full`] for a message that was noted or is below the floor; `None` for a new one.
    pub(super) fn outcome_of(&self, once: &Once) -> Option<Outcome> {
        let numbers = self.keys.get(&once.key)?;
        let index = if once.number < numbers.floor { 0 } else { *numbers.indexes.get(&once.number)? };
        Some(if index == REFUSED { Outcome::Full } else { Outcome::Repeated { index } })
    }

    /// Notes that the message was stored at the log index, or refused with [`Outcome::Full`].
    pub(super) fn note(&mut self, once: Once, index: u64, outcome: Outcome) {
        let mut numbers = self.take(&once.key).unwrap_or_default();
        numbers.used = index;
        numbers.floor = numbers.floor.max(once.floor);
        numbers.indexes.insert(once.number, if outcome == Outcome::Full { REFUSED } else { index });
        numbers.indexes.extract_if(..numbers.floor, |_, _| true).for_each(drop);
        self.dirty.insert(once.key.clone());
        self.insert(once.key, numbers);
        self.shrink_to(MAX_BYTES);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Forgets the oldest keys until the others are charged at most `bytes`.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes && self.forget_oldest() {}
    }

    /// Returns the log index of the last write of the key that was unused for the longest time; `None` if there is no key.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.by_use.first().map(|(used, _)| *used)
    }

    /// Forgets that key. Returns `false` if there is none.
    pub(super) fn forget_oldest(&mut self) -> bool {
        let Some((_, oldest)) = self.by_use.pop_first() else { return false };
        self.take(&oldest);
        self.dirty.insert(oldest);
        true
    }

    /// Writes the rows that have changed since the last call.
    pub(super) fn write_dirty(&mut self, rows: &mut dyn Rows) {
        while let Some(key) = self.dirty.pop_first() {
            rows::put_or_delete(rows, row_key(&key), self.keys.get(&key));
        }
    }

    /// Adds a key that is not there, without writing its row.
    pub(super) fn insert(&mut self, key: Box<str>, numbers: Numbers) {
        self.bytes += size(&key, &numbers);
        self.by_use.insert((numbers.used, key.clone()));
        self.keys.insert(key, numbers);
    }

    fn take(&mut self, key: &str) -> Option<Numbers> {
        let (key, numbers) = self.keys.remove_entry(key)?;
        self.bytes -= size(&key, &numbers);
        self.by_use.remove(&(numbers.used, key));
        Some(numbers)
    }
}

fn size(key: &str, numbers: &Numbers) -> usize {
    KEY_BYTES + 2 * key.len() + NUMBER_BYTES * numbers.indexes.len()
}

fn row_key(key: &str) -> rows::Key {
    rows::key_with_text(b'o', &[], key)
}
