//! Exactly-once keys of a shard: which wills and QoS 2 publishes it has queued, and which it has refused permanently.
//!
//! Invariants: the work for a message does not grow with the number of keys, and every replica forgets the same keys. A row has all
//! numbers of its key, which can be thousands, so an entry writes it once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::command::Once;
use crate::dedup::Window;
use crate::rows::{self, Rows};

/// Milliseconds of shard time after which an unused key is dropped.
const KEPT: u64 = crate::dedup::RETENTION.as_secs() * 1000;
/// Most keys of that age that one message drops, to bound the work of an entry.
const DROPPED_PER_MESSAGE: usize = 16;
/// Bytes that a key is charged besides its text and numbers.
const KEY_BYTES: usize = 288;
/// Bytes that a number is charged.
const NUMBER_BYTES: usize = 16;

/// Value of a row `o`: exactly-once state of one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Seen {
    /// Numbers that were seen.
    pub(super) window: Window,
    /// Shard time of the last use, in milliseconds.
    pub(super) used: u64,
}

/// The keys of a shard. Each is either in `by_use` of its kind or in `old`.
#[derive(Debug, Default)]
pub(super) struct Keys {
    seen: BTreeMap<Arc<str>, Seen>,
    /// Wills and QoS 2 publishers. They are bounded apart: an outage causes many wills just when publishers repeat their messages.
    kinds: [Kind; 2],
    /// Keys that were unused for [`KEPT`]. All versions drop them in the order of their text.
    old: BTreeSet<Arc<str>>,
    /// Keys that the current entry has changed or dropped.
    dirty: BTreeSet<Arc<str>>,
}

/// The keys of one kind.
#[derive(Debug, Default)]
struct Kind {
    /// Keys by the time of their last use.
    by_use: BTreeSet<(u64, Arc<str>)>,
    /// Bytes that the keys are charged.
    bytes: u64,
}

impl Keys {
    /// Records the number at shard time `now`, and returns whether it was recorded before or is below the key's floor.
    pub(super) fn is_repeated(&mut self, once: &Once, now: u64) -> bool {
        let (key, mut seen) = self.take(&once.key).unwrap_or_else(|| ((*once.key).into(), Seen::default()));
        let is_repeated = seen.window.is_repeated(once.number, once.floor);
        self.write(key, Seen { used: now, ..seen });
        self.drop_old(DROPPED_PER_MESSAGE, now);
        is_repeated
    }

    /// Drops at most `most` keys that were unused for [`KEPT`] at shard time `now`.
    pub(super) fn drop_old(&mut self, most: usize, now: u64) {
        self.age(now);
        for _ in 0..most {
            let Some(key) = self.old.pop_first() else { break };
            self.delete(key);
        }
    }

    /// Returns whether the last [`drop_old`](Self::drop_old) has left such keys.
    pub(super) fn has_old(&self) -> bool {
        !self.old.is_empty()
    }

    /// Removes the number of a message that no inbox took.
    pub(super) fn forget(&mut self, once: &Once) {
        if let Some((key, mut seen)) = self.take(&once.key) {
            seen.window.forget(once.number);
            self.write(key, seen);
        }
    }

    /// Records a number as refused, unless a queue has its message. Returns whether it is refused.
    pub(super) fn refuse(&mut self, once: &Once, now: u64) -> bool {
        let is_taken = self.has(&once.key, once.number);
        if !is_taken {
            self.is_repeated(&Once { key: refusals_of(&once.key).into(), ..*once }, now);
        }
        !is_taken
    }

    /// Returns whether [`refuse`](Self::refuse) has recorded the number.
    pub(super) fn is_refused(&self, once: &Once) -> bool {
        self.has(&refusals_of(&once.key), once.number) && !self.has(&once.key, once.number)
    }

    fn has(&self, key: &str, number: u64) -> bool {
        self.seen.get(key).is_some_and(|seen| seen.window.has(number))
    }

    /// Drops the keys that were unused for the longest time, until those of each kind are charged at most `bytes`.
    pub(super) fn shrink_to(&mut self, bytes: u64, now: u64) {
        // A replica that was restarted has none in `old` yet.
        self.age(now);
        while let Some(kind) = self.kinds.iter_mut().find(|kind| kind.bytes > bytes)
            && let Some(key) = self.old.pop_first().or_else(|| kind.by_use.pop_first().map(|(_, key)| key))
        {
            self.delete(key);
        }
    }

    /// Returns the bytes that the larger kind is charged.
    pub(super) fn bytes(&self) -> u64 {
        self.kinds.iter().map(|kind| kind.bytes).max().unwrap_or_default()
    }

    /// Returns how many numbers the row of a key has.
    pub(super) fn numbers_of(&self, key: &str) -> usize {
        self.seen.get(key).map_or(0, |seen| seen.window.held())
    }

    /// Writes the rows that have changed since the last call.
    pub(super) fn write_dirty(&mut self, rows: &mut dyn Rows) {
        while let Some(key) = self.dirty.pop_first() {
            rows::put_or_delete(rows, row_key(&key), self.seen.get(&key));
        }
    }

    /// Adds a key that is not there, without writing its row.
    pub(super) fn insert(&mut self, key: Arc<str>, seen: Seen) {
        let kind = self.kind_of(&key);
        kind.bytes += size(&key, &seen);
        kind.by_use.insert((seen.used, key.clone()));
        self.seen.insert(key, seen);
    }

    fn kind_of(&mut self, key: &str) -> &mut Kind {
        let [wills, publishers] = &mut self.kinds;
        if key.starts_with("w:") { wills } else { publishers }
    }

    fn age(&mut self, now: u64) {
        for Kind { by_use, .. } in &mut self.kinds {
            while by_use.first().is_some_and(|(used, _)| is_old(*used, now)) {
                self.old.extend(by_use.pop_first().map(|(_, key)| key));
            }
        }
    }

    fn write(&mut self, key: Arc<str>, seen: Seen) {
        self.dirty.insert(key.clone());
        self.insert(key, seen);
    }

    fn delete(&mut self, key: Arc<str>) {
        self.take(&key);
        self.dirty.insert(key);
    }

    fn take(&mut self, key: &str) -> Option<(Arc<str>, Seen)> {
        let (key, seen) = self.seen.remove_entry(key)?;
        self.old.remove(&key);
        let kind = self.kind_of(&key);
        kind.bytes -= size(&key, &seen);
        kind.by_use.remove(&(seen.used, key.clone()));
        Some((key, seen))
    }
}

/// Returns whether a key that was last used at `used` is to be dropped. Tests count the calls as the work of a message.
fn is_old(used: u64, now: u64) -> bool {
    #[cfg(test)]
    tests::EXAMINED.set(tests::EXAMINED.get() + 1);
    used.saturating_add(KEPT) < now
}

/// Returns the key that has the refused numbers of another one. If it is dropped first, those count as new, and never as queued.
pub(super) fn refusals_of(key: &str) -> String {
    ["r:", key].concat()
}

fn size(key: &str, seen: &Seen) -> u64 {
    (KEY_BYTES + key.len() + NUMBER_BYTES * seen.window.held()) as u64
}

fn row_key(key: &str) -> rows::Key {
    rows::key_with_text(b'o', &[], key)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        /// Number of keys whose age this thread has examined.
        pub(super) static EXAMINED: Cell<usize> = const { Cell::new(0) };
    }

    fn will(number: u64) -> Once {
        Once { key: format!("w:0:{number:02}").into(), number: 1, floor: 0 }
    }

    /// Returns 40 keys, of which that with the highest number is the oldest, and their rows.
    fn forty() -> (Keys, BTreeMap<Vec<u8>, Vec<u8>>) {
        let (mut keys, mut rows) = (Keys::default(), BTreeMap::new());
        for time in 0..40 {
            assert!(!keys.is_repeated(&will(39 - time), time));
        }
        keys.write_dirty(&mut rows);
        (keys, rows)
    }

    #[test]
    fn a_message_examines_only_the_oldest_key_while_that_is_kept() {
        let (mut keys, _) = forty();
        EXAMINED.set(0);
        assert!(!keys.is_repeated(&will(40), 40));
        assert_eq!(EXAMINED.get(), 1);
    }

    #[test]
    fn keys_are_dropped_after_a_week_a_few_at_a_time_in_the_order_of_their_text() {
        let (mut keys, mut rows) = forty();
        assert!(keys.is_repeated(&will(0), KEPT));
        keys.write_dirty(&mut rows);
        assert_eq!(rows.len(), 40);
        assert!(keys.is_repeated(&will(0), KEPT + 40));
        keys.write_dirty(&mut rows);
        assert_eq!(rows.keys().nth(1), Some(&row_key("w:0:17").into_vec()));
        assert!(keys.is_repeated(&will(20), KEPT + 40));
        assert!(keys.is_repeated(&will(20), KEPT + 40));
        keys.write_dirty(&mut rows);
        assert_eq!(rows.into_keys().collect::<Vec<_>>(), ["w:0:00", "w:0:20"].map(|key| row_key(key).into_vec()));
    }

    #[test]
    fn the_keys_that_were_unused_for_the_longest_time_make_room_for_their_own_kind() {
        let (mut keys, mut rows) = forty();
        assert!(keys.is_repeated(&will(39), 40));
        assert!(!keys.is_repeated(&Once { key: "q:c:1".into(), ..will(0) }, 0));
        keys.shrink_to(keys.bytes() / 20, 40);
        keys.write_dirty(&mut rows);
        assert_eq!(
            rows.keys().cloned().collect::<Vec<_>>(),
            ["q:c:1", "w:0:00", "w:0:39"].map(|key| row_key(key).into_vec())
        );
        keys.shrink_to(0, 40);
        keys.write_dirty(&mut rows);
        assert!(rows.is_empty() && keys.seen.is_empty() && keys.bytes() == 0);
    }
}
