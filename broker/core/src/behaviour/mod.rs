//! Applies fixed logs and compares the results with recorded checksums.
//!
//! During a rolling upgrade replicas of two builds apply the same entries, so the rules of a format level never change.
//! `behaviour.txt` has one line per log: its name, and the checksum of its outcomes and changed rows. Nothing rewrites
//! the file. A change of a generator changes its checksums, so it gets a commit that changes no rule.

mod groups;
mod shard;

use std::cell::Cell;
use std::collections::BTreeMap;

use covey_codec::QoS;
use serde::Serialize;

use crate::format::Samples;
use crate::rows::{Rows, Unreadable};
use crate::shard::Once;

type Stored = BTreeMap<Vec<u8>, Vec<u8>>;

/// A restarting replica with up to this many rows restarts after each entry.
const RESTORED_ROWS_PER_ENTRY: usize = 200;
const ADVICE: &str = "`apply` has changed for an existing format level, so replicas of two builds would diverge during a \
    rolling upgrade. Do not change a line of behaviour.txt. Keep the former rule, and put the change behind a new format \
    level (docs/design/replication.md, Formats). Only the logs of the new level may have its operations. Add their lines \
    by hand; they are printed above";

#[test]
fn each_format_level_keeps_its_rules() {
    checksums(Replica::Steady).compare_with_advice(include_str!("../behaviour.txt"), ADVICE);
}

#[test]
fn a_replica_that_restarts_applies_each_log_like_the_others() {
    let advice = "If `each_format_level_keeps_its_rules` passes, the rows lack a part of the state, or `restore` reads it wrongly";
    checksums(Replica::Restarting).compare_with_advice(include_str!("../behaviour.txt"), advice);
}

fn checksums(replica: Replica) -> Samples {
    let mut samples = Samples::default();
    for level in [0, 3, 4, 6, 7, 8, 9, 10, 11, 12, 15, 16, 20, 21, 22, 23] {
        samples.row(&format!("shard.level.{level}"), &shard::checksum(level, replica).to_be_bytes());
    }
    samples.row("retained", &groups::retained_checksum(replica).to_be_bytes());
    samples.row("retained.level.14", &groups::fenced_checksum(replica).to_be_bytes());
    samples.row("retained.level.21", &groups::forgetting_checksum(replica).to_be_bytes());
    samples.row("meta", &groups::meta_checksum(groups::command, replica).to_be_bytes());
    samples.row("meta.level.17", &groups::meta_checksum(groups::command_with_hints, replica).to_be_bytes());
    samples
}

/// The kind of replica that applies a log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replica {
    /// Keeps its state in memory throughout.
    Steady,
    /// Restores its state from the rows between entries, as after a restart or a snapshot.
    Restarting,
}

/// SplitMix64. The generator of a library may give other numbers in its next version.
struct Random(Cell<u64>);

impl Random {
    fn below(&self, bound: u64) -> u64 {
        self.0.set(self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let mixed = (self.0.get() ^ (self.0.get() >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn any<T>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items: Vec<T> = items.into_iter().collect();
        let position = self.below(items.len().max(1) as u64);
        items.into_iter().nth(position.try_into().unwrap())
    }

    fn pick<T, const N: usize>(&self, items: [T; N]) -> T {
        self.any(items).unwrap()
    }

    fn several<T>(&self, most: u64, make: impl Fn() -> T) -> Vec<T> {
        (0..=self.below(most)).map(|_| make()).collect()
    }

    fn qos(&self) -> QoS {
        self.pick([QoS::AtMostOnce, QoS::AtLeastOnce, QoS::AtLeastOnce, QoS::ExactlyOnce, QoS::ExactlyOnce])
    }

    /// Returns a text with fewer than `bound` bytes.
    fn padding(&self, bound: u64) -> String {
        "x".repeat(self.below(bound).try_into().unwrap())
    }

    /// A few keys repeat their numbers often. The others are so many that they grow old together.
    fn once(&self) -> Once {
        let key = format!("{}:{}", self.pick(["q", "q", "w"]), self.below(self.pick([2, 40])));
        Once { key: key.into(), number: self.below(12), floor: self.below(3) }
    }

    /// Returns the number of a sender's message: mostly the next one, sometimes a repetition or a gap.
    fn number(&self, last: &mut u64) -> u64 {
        match self.below(16) {
            0 => *last + 2,
            1 | 2 => last.saturating_sub(self.below(self.pick([4, 4, 140]))),
            _ => {
                *last += 1;
                *last
            }
        }
    }
}

/// Rows, and the checksum of their history. Replicas may differ in the order of the writes of an entry, and in writes
/// that change nothing, so the checksum leaves both out.
struct Trace {
    replica: Replica,
    /// Number of entries since the last restart.
    entries: usize,
    rows: Stored,
    /// Rows that the present entry has written; `None` for a deleted one.
    written: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    checksum: u64,
}

impl Trace {
    fn of(replica: Replica) -> Self {
        Self { replica, entries: 0, rows: BTreeMap::new(), written: BTreeMap::new(), checksum: 0 }
    }

    /// Replaces the state by that of the rows if a restart is due. A large state is restored less often, to save time.
    fn restart<S>(&mut self, state: &mut S, restore: impl FnOnce(Stored) -> Result<S, Unreadable>) {
        if self.replica == Replica::Restarting && self.entries * RESTORED_ROWS_PER_ENTRY >= self.rows.len() {
            (*state, self.entries) = (restore(self.rows.clone()).unwrap(), 0);
        }
    }

    fn end_entry(&mut self, outcomes: &impl Serialize) {
        self.entries += 1;
        self.fold(&crate::encode(outcomes));
        for (key, value) in std::mem::take(&mut self.written) {
            if self.rows.get(&key) != value.as_ref() {
                self.fold(&key);
                self.fold(value.as_deref().unwrap_or(b"deleted"));
                match value {
                    Some(value) => self.rows.insert(key, value),
                    None => self.rows.remove(&key),
                };
            }
        }
    }

    /// Takes the steps of FNV-1a, after one for the length.
    fn fold(&mut self, bytes: &[u8]) {
        let step = |checksum: u64, next: u64| (checksum ^ next).wrapping_mul(0x0100_0000_01b3);
        self.checksum = bytes.iter().map(|byte| u64::from(*byte)).fold(step(self.checksum, bytes.len() as u64), step);
    }
}

impl Rows for Trace {
    fn add(&mut self, key: crate::Key, value: Vec<u8>) {
        // The state store would keep the former row after the next deletion.
        let exists = self.written.get(&*key).map_or_else(|| self.rows.contains_key(&*key), Option::is_some);
        assert!(!exists, "the added row {key:?} exists already");
        self.put(key, value);
    }

    fn put(&mut self, key: crate::Key, value: Vec<u8>) {
        self.written.insert(key.into_vec(), Some(value));
    }

    fn delete(&mut self, key: crate::Key) {
        self.written.insert(key.into_vec(), None);
    }
}
