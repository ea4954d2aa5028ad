//! Segments of the log: their sizes and the live entries that they hold.
//!
//! Filled when the segments are read, updated by the writer after each fsync, read for metrics, pins and old entries.
//! Invariant: it describes only what is durable. A segment is removable only while it is the oldest, is not the current one, and
//! holds no live entry of any group.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Record;
use super::format::Header;

/// Bytes of a segment above which an [`Extent`] takes no further frame.
const EXTENT_BYTES: u64 = 1 << 20;
/// Number of the newest segments whose entries are also in memory.
const CACHED_SEGMENTS: usize = 2;

/// End of the durable part of a log. It never decreases, over restarts as well; a lower one is found after the disk was
/// replaced by an older copy of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// Number of the last segment.
    pub segment: u64,
    /// Its length in bytes.
    pub bytes: u64,
}

/// A group that holds old segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    /// The Raft group.
    pub group: u16,
    /// Bytes of log after the end of the oldest segment that the group holds.
    pub behind_bytes: u64,
    /// Highest index of the group in the segments that are too far behind; purging up to it frees them.
    pub up_to_index: u64,
}

/// Size and state of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Segment files.
    pub segments: usize,
    /// Bytes of all segment files.
    pub bytes: u64,
    /// Submissions that the writer has not taken yet.
    pub queued: usize,
    /// The log has failed and accepts nothing more.
    pub failed: bool,
}

/// Consecutive entries of one group in one segment.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    /// Indexes of the entries; never empty.
    pub(super) indexes: Range<u64>,
    /// Offsets of the frames that have them. If these have an index twice, it was truncated, and the later entry counts.
    pub(super) bytes: Range<u64>,
}

/// One segment.
#[derive(Debug)]
struct Segment {
    /// Number and salt of the segment.
    header: Header,
    /// Size of the file in bytes.
    bytes: u64,
    /// Live entries in the order of their indexes, by group. A group without any is left out.
    live: BTreeMap<u16, Vec<Extent>>,
}

impl Segment {
    /// Adds entries that a frame has.
    fn add(&mut self, group: u16, indexes: Range<u64>, frame: Range<u64>) {
        let extents = self.live.entry(group).or_default();
        let has_room = |last: &Extent| last.bytes.end == frame.end || frame.end - last.bytes.start <= EXTENT_BYTES;
        match extents.last_mut() {
            Some(last) if last.indexes.end == indexes.start && has_room(last) => {
                (last.indexes.end, last.bytes.end) = (indexes.end, frame.end);
            }
            _ => extents.push(Extent { indexes, bytes: frame }),
        }
    }

    /// Returns the highest live index of each group.
    fn last_indexes(&self) -> impl Iterator<Item = (u16, u64)> {
        self.live.iter().filter_map(|(group, extents)| Some((*group, extents.last()?.indexes.end - 1)))
    }
}

/// All segments, oldest first; the last one is the current segment.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    segments: VecDeque<Segment>,
}

impl Ledger {
    /// Adds a segment, which becomes the current one.
    pub(super) fn begin(&mut self, header: Header, bytes: u64) {
        self.segments.push_back(Segment { header, bytes, live: BTreeMap::new() });
    }

    /// Records a frame of this many bytes that was written to the current segment.
    pub(super) fn add_frame<'a>(&mut self, bytes: u64, records: impl IntoIterator<Item = &'a Record>) {
        let Some(current) = self.segments.back_mut() else { return };
        let frame = current.bytes..current.bytes + bytes;
        current.bytes = frame.end;
        for record in records {
            match record {
                Record::Entries { group, first_index, entries } => {
                    let indexes = *first_index..first_index.saturating_add(entries.len() as u64);
                    if let Some(current) = self.segments.back_mut().filter(|_| !indexes.is_empty()) {
                        current.add(*group, indexes, frame.clone());
                    }
                }
                Record::Truncate { group, from_index } => self.keep(*group, 0..*from_index),
                Record::Purge { group, up_to_index, .. } => self.keep(*group, up_to_index.saturating_add(1)..u64::MAX),
                Record::Vote { .. } | Record::Committed { .. } => {}
            }
        }
    }

    /// Forgets the entries of a group that are outside a range of indexes.
    fn keep(&mut self, group: u16, kept: Range<u64>) {
        for segment in &mut self.segments {
            let Some(extents) = segment.live.get_mut(&group) else { continue };
            extents.retain_mut(|Extent { indexes, .. }| {
                *indexes = indexes.start.max(kept.start)..indexes.end.min(kept.end);
                indexes.start < indexes.end
            });
            if extents.is_empty() {
                segment.live.remove(&group);
            }
        }
    }

    /// Returns the segment and the extent that have an entry.
    pub(super) fn locate(&self, group: u16, index: u64) -> Option<(Header, Extent)> {
        self.segments.iter().find_map(|segment| {
            let extent = segment.live.get(&group)?.iter().find(|extent| extent.indexes.contains(&index))?;
            Some((segment.header, extent.clone()))
        })
    }

    /// Returns for each group the highest index that need not be in memory any more.
    pub(super) fn evictable(&self) -> BTreeMap<u16, u64> {
        let old = self.segments.iter().take(self.segments.len().saturating_sub(CACHED_SEGMENTS));
        let mut highest = BTreeMap::new();
        highest.extend(old.flat_map(Segment::last_indexes));
        highest
    }

    /// Returns the number of the oldest segment if it is removable.
    pub(super) fn removable(&self) -> Option<u64> {
        let oldest = self.segments.front()?;
        (self.segments.len() > 1 && oldest.live.is_empty()).then_some(oldest.header.seq)
    }

    /// Removes the oldest segment, whose file was unlinked.
    pub(super) fn remove_oldest(&mut self) {
        self.segments.pop_front();
    }

    /// Returns the end of the last segment.
    pub(super) fn position(&self) -> Position {
        self.segments
            .back()
            .map_or_else(Position::default, |last| Position { segment: last.header.seq, bytes: last.bytes })
    }

    /// Returns the size of the log, with the given state of the writer.
    pub(super) fn stats(&self, queued: usize, failed: bool) -> Stats {
        Stats {
            segments: self.segments.len(),
            bytes: self.segments.iter().map(|segment| segment.bytes).sum(),
            queued,
            failed,
        }
    }

    /// Returns the groups that hold a segment whose end is more than `max_behind` bytes before the end of the log,
    /// furthest first.
    pub(super) fn pinned(&self, max_behind: u64) -> Vec<Pin> {
        let mut behind_bytes: u64 = self.segments.iter().map(|segment| segment.bytes).sum();
        let mut pins: BTreeMap<u16, Pin> = BTreeMap::new();
        for segment in &self.segments {
            behind_bytes -= segment.bytes;
            if behind_bytes <= max_behind {
                break;
            }
            for (group, last) in segment.last_indexes() {
                pins.entry(group).or_insert(Pin { group, behind_bytes, up_to_index: 0 }).up_to_index = last;
            }
        }
        let mut pins: Vec<_> = pins.into_values().collect();
        pins.sort_by_key(|pin| std::cmp::Reverse(pin.behind_bytes));
        pins
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With one segment at a time, a log that grows faster than it is looked at would never be bounded.
    #[test]
    fn a_pin_covers_all_segments_that_are_too_far_behind() {
        let mut ledger = Ledger::default();
        for seq in 1..=5 {
            ledger.begin(Header { seq, salt: 0 }, 50);
            ledger.add_frame(50, [&Record::Entries { group: 7, first_index: seq, entries: vec!["entry".into()] }]);
        }
        assert_eq!(ledger.pinned(150), [Pin { group: 7, behind_bytes: 400, up_to_index: 3 }]);
    }
}
