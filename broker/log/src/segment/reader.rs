//! Reads the log of one group: its newest entries from memory, older ones from the segments.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::format::{decode_records, frame_in_part};
use super::group::{GroupState, Summary};
use super::{Record, Shared, segment_name};

/// Entries in order, each with its index.
pub type Entries = Vec<(u64, Bytes)>;

/// Reader of one group's log. It sees everything that was submitted, durable or not.
#[derive(Clone)]
pub struct Group {
    shared: Arc<Shared>,
    group: u16,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("group", &self.group).finish_non_exhaustive()
    }
}

impl Group {
    pub(super) fn new(shared: Arc<Shared>, group: u16) -> Self {
        Self { shared, group }
    }

    /// Calls `look` with the group's state; `None` for a group without records.
    fn state<T>(&self, look: impl FnOnce(&GroupState) -> T) -> Option<T> {
        self.shared.state.lock().groups.get(&self.group).map(look)
    }

    /// Does the same as [`read`](Self::read) if that needs no I/O. Returns `None` otherwise.
    pub fn read_cached(&self, range: Range<u64>, max_bytes: usize) -> Option<Entries> {
        let mut found = Found::new(range, max_bytes);
        self.state(|state| found.take_cached(state)).flatten().is_none().then_some(found.entries)
    }

    /// Returns the entries of a range, as they were at one moment. Purged and missing ones are left out. It stops before
    /// the entry that would exceed `max_bytes`, but not before the first one. Blocks on file I/O.
    ///
    /// # Errors
    /// A segment cannot be read, or has changed since it was written.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Entries> {
        loop {
            let removals = self.state(|state| state.removals);
            let result = self.read_in_steps(Found::new(range.clone(), max_bytes));
            // Otherwise the steps may not fit together, or a segment was unlinked in between.
            if removals == self.state(|state| state.removals) {
                return result;
            }
        }
    }

    fn read_in_steps(&self, mut found: Found) -> io::Result<Entries> {
        while let Some(evicted) = self.state(|state| found.take_cached(state)).flatten() {
            found.take(self.read_extent(evicted)?);
        }
        Ok(found.entries)
    }

    /// Reads the first entries of a range from their segment, as far as they are in one extent.
    fn read_extent(&self, Range { start: index, end }: Range<u64>) -> io::Result<BTreeMap<u64, Bytes>> {
        let place = self.shared.ledger.lock().locate(self.group, index);
        let (header, extent) = place.ok_or_else(|| io::Error::other(format!("no segment has entry {index}")))?;
        let path = self.shared.dir.join(segment_name(header.seq));
        let failed = |reason: String| io::Error::other(format!("failed to read {}: {reason}", path.display()));
        let damaged = || failed(format!("it is damaged between bytes {} and {}", extent.bytes.start, extent.bytes.end));
        let part = self
            .shared
            .options
            .disk
            .read_part(&path, extent.bytes.clone())
            .map_err(|error| failed(error.to_string()))?;
        let (wanted, mut found, mut offset) = (index..extent.indexes.end.min(end), BTreeMap::new(), 0);
        while offset < part.len() {
            let (body, end) = frame_in_part(&part, extent.bytes.start, header.salt, offset).ok_or_else(damaged)?;
            for record in decode_records(body).map_err(|_| damaged())? {
                if let Record::Entries { group, first_index, entries } = record
                    && group == self.group
                {
                    found.extend((first_index..).zip(entries).filter(|(index, _)| wanted.contains(index)));
                }
            }
            offset = end;
        }
        if found.keys().copied().eq(wanted) { Ok(found) } else { Err(damaged()) }
    }

    /// Returns a consistent copy of all marks.
    pub fn summary(&self) -> Summary {
        self.state(GroupState::summary).unwrap_or_default()
    }

    /// Returns the index of the last entry, or of the purge mark if there is no entry; `None` for a new group.
    pub fn last_index(&self) -> Option<u64> {
        self.summary().last_index
    }

    /// Returns the last purged index and the log id given at the purge.
    pub fn purged(&self) -> Option<(u64, Bytes)> {
        self.summary().purged
    }

    /// Returns the last vote.
    pub fn vote(&self) -> Option<Bytes> {
        self.summary().vote
    }

    /// Returns the last committed log id.
    pub fn committed(&self) -> Option<Bytes> {
        self.summary().committed
    }
}

/// A read in progress.
struct Found {
    entries: Entries,
    /// Indexes that are still to be read; empty when the read is complete.
    missing: Range<u64>,
    /// Bytes that further entries may have.
    room: usize,
}

impl Found {
    fn new(range: Range<u64>, max_bytes: usize) -> Self {
        Self { entries: Vec::new(), missing: range, room: max_bytes }
    }

    /// Takes the rest from memory, or returns the indexes that have to be read from segments before. Above those a segment may
    /// have entries whose truncation is not written yet.
    fn take_cached(&mut self, state: &GroupState) -> Option<Range<u64>> {
        self.missing.start = self.missing.start.max(state.first);
        let evicted = self.missing.start..self.missing.end.min(state.cached_from);
        if !evicted.is_empty() {
            return Some(evicted);
        }
        self.take(state.cached(self.missing.clone()));
        None
    }

    /// Takes the next entries, as far as they are wanted and fit.
    fn take(&mut self, entries: impl IntoIterator<Item = (u64, Bytes)>) {
        for (index, entry) in entries {
            if index >= self.missing.end || (entry.len() > self.room && !self.entries.is_empty()) {
                self.missing.start = self.missing.end;
                return;
            }
            (self.missing.start, self.room) = (index + 1, self.room.saturating_sub(entry.len()));
            self.entries.push((index, entry));
        }
    }
}
