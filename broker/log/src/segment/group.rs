//! State of one Raft group in the log: its marks, and its entries that are not purged.
//!
//! [`GroupState`] is changed by submissions, under the log's lock, and when segments are read, both through
//! [`GroupState::apply`], so a restart finds what a reader saw. Invariant: entries
//! are contiguous from the purge mark to the last index (while segments are read there may be a hole until a later
//! purge covers it).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Record;

/// A submission that contradicts the log: a bug of the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Misuse {
    /// The entries do not follow the last index.
    #[error("entries of group {group} begin at index {first}, expected {expected}")]
    Gap {
        /// The Raft group.
        group: u16,
        /// First index of the entries.
        first: u64,
        /// Index that must come next.
        expected: u64,
    },
    /// The truncation includes purged entries.
    #[error("group {group} cannot be truncated from index {from}: purged up to {purged}")]
    TruncatePurged {
        /// The Raft group.
        group: u16,
        /// First index to remove.
        from: u64,
        /// Last purged index.
        purged: u64,
    },
    /// An index is at the end of the range of numbers.
    #[error("an index of group {group} is out of range")]
    Range {
        /// The Raft group.
        group: u16,
    },
    /// The submission exceeds the limit of a frame.
    #[error("a submission of {bytes} bytes is too large")]
    TooLarge {
        /// Bytes of payload.
        bytes: usize,
    },
}

/// Marks of a group: everything but its entries. Checkpoints consist of these, so the layout is part of the format on
/// disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// Next index: one above the last index, 0 for a new group.
    pub(super) next: u64,
    /// Last purged index and its log id; `None` if nothing was purged.
    pub(super) purged: Option<(u64, Bytes)>,
    /// Last vote.
    pub(super) vote: Option<Bytes>,
    /// Last committed log id.
    pub(super) committed: Option<Bytes>,
}

impl Mark {
    /// Returns the lowest index that is not purged.
    pub(super) fn floor(&self) -> u64 {
        self.purged.as_ref().map_or(0, |(index, _)| index.saturating_add(1))
    }

    /// Applies a record, or returns an error without any change.
    pub(super) fn step(&mut self, record: &Record) -> Result<(), Misuse> {
        match record {
            Record::Entries { group, first_index, entries } => {
                if *first_index != self.next {
                    return Err(Misuse::Gap { group: *group, first: *first_index, expected: self.next });
                }
                let count = u64::try_from(entries.len()).ok();
                let next = count.and_then(|count| first_index.checked_add(count));
                self.next = next.ok_or(Misuse::Range { group: *group })?;
            }
            Record::Truncate { group, from_index } => match &self.purged {
                Some((purged, _)) if from_index <= purged => {
                    return Err(Misuse::TruncatePurged { group: *group, from: *from_index, purged: *purged });
                }
                _ => self.next = self.next.min(*from_index),
            },
            Record::Purge { group, up_to_index, meta } => {
                let above = up_to_index.checked_add(1).ok_or(Misuse::Range { group: *group })?;
                if above > self.floor() {
                    self.next = self.next.max(above);
                    self.purged = Some((*up_to_index, meta.clone()));
                }
            }
            Record::Vote { data, .. } => self.vote = Some(data.clone()),
            Record::Committed { data, .. } => self.committed = Some(data.clone()),
        }
        Ok(())
    }
}

/// A group in memory: its marks and its newest entries.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupState {
    /// Marks after the last record.
    pub(super) mark: Mark,
    /// Number of truncations and purges. Entries that were read are still in the log if it has not changed.
    pub(super) removals: u64,
    /// Index of the first live entry.
    pub(super) first: u64,
    /// Index of the first entry in `cached`. Live entries below it are only in segments.
    pub(super) cached_from: u64,
    /// The newest live entries, in the order of their indexes.
    cached: VecDeque<Bytes>,
}

impl GroupState {
    /// Starts from the checkpoint of the oldest segment. Entries of older segments are not available.
    pub(super) fn from_mark(mark: Mark) -> Self {
        Self { first: mark.next, cached_from: mark.next, mark, ..Self::default() }
    }

    /// Applies a record to marks and entries, or returns an error without any change.
    pub(super) fn apply(&mut self, record: &Record) -> Result<(), Misuse> {
        self.mark.step(record)?;
        match record {
            Record::Entries { entries, .. } => self.cached.extend(entries.iter().cloned()),
            Record::Truncate { .. } | Record::Purge { .. } => {
                self.removals += 1;
                self.first = self.first.max(self.mark.floor()).min(self.mark.next);
                self.cached.truncate(to_usize(self.mark.next.saturating_sub(self.cached_from)));
                self.cache_from(self.first);
            }
            Record::Vote { .. } | Record::Committed { .. } => {}
        }
        Ok(())
    }

    /// Drops the entries below an index from memory.
    pub(super) fn cache_from(&mut self, index: u64) {
        self.cached.drain(..to_usize(index.saturating_sub(self.cached_from)).min(self.cached.len()));
        self.cached_from = self.cached_from.max(index).min(self.mark.next);
        if self.cached.capacity() > 1024 && self.cached.len() < self.cached.capacity() / 4 {
            self.cached.shrink_to(self.cached.len() * 2);
        }
    }

    /// Returns the first index that is missing although it is not purged; `None` if there is none.
    pub(super) fn hole(&self) -> Option<u64> {
        let floor = self.mark.floor();
        (floor < self.first).then_some(floor)
    }

    /// Returns the entries of a range that are in memory, each with its index.
    pub(super) fn cached(&self, range: Range<u64>) -> impl Iterator<Item = (u64, Bytes)> {
        let start = range.start.max(self.cached_from);
        (start..range.end).zip(self.cached.iter().skip(to_usize(start - self.cached_from)).cloned())
    }

    pub(super) fn summary(&self) -> Summary {
        Summary {
            last_index: self.mark.next.checked_sub(1),
            purged: self.mark.purged.clone(),
            vote: self.mark.vote.clone(),
            committed: self.mark.committed.clone(),
        }
    }
}

/// Drops the entries of each group up to an index from memory. The segments must have the same entries.
pub(super) fn evict(groups: &mut BTreeMap<u16, GroupState>, up_to: BTreeMap<u16, u64>) {
    for (group, index) in up_to {
        groups.entry(group).and_modify(|state| state.cache_from(index + 1));
    }
}

/// The marks of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Index of the last entry, or of the purge mark if there is no entry; `None` for a new group.
    pub last_index: Option<u64>,
    /// Last purged index and the log id given at the purge.
    pub purged: Option<(u64, Bytes)>,
    /// Last vote.
    pub vote: Option<Bytes>,
    /// Last committed log id.
    pub committed: Option<Bytes>,
}

fn to_usize(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}
