//! Decides when the tables of a group are compacted.
//!
//! Leveled compaction keeps reads fast, but it frees the space of a deleted row only when later writes push the deletion down to it. A
//! volume that is nearly full takes no such writes. Therefore all tables are also written again once at most half of them is in use.
//! The same happens once deletions have large indexes: the tree counts only compressed rows, so it would not push long keys down.
//! A compaction needs room beside its input, and waits while the volume lacks it ([`room`](super::room)).

use tokio::time::Instant;

use super::tables::Tables;
use crate::types::StoreError;

/// Bytes of deleted rows that are not worth a full compaction.
const SMALL_BYTES: u64 = 2 << 20;
/// Bytes of the indexes of tables with deletions from which a full compaction is due at once. The tree reads an index into memory.
const DELETION_INDEX_BYTES: u64 = 32 << 20;
/// Bytes of older rows that a usual leveled step writes. A larger step is aborted if it does not fit. With more, the checkpoints on a
/// small volume would pile up long before it reaches its reserve.
const STEP_BYTES: u64 = 96 << 20;
/// Most leveled steps of a group before the next group has its turn.
const STEPS_PER_TURN: usize = 16;
/// A full or an aborted compaction is followed by a pause of this many times its duration, in case the size of the rows is underestimated.
const PAUSE_FACTOR: u32 = 10;

/// Compacts the tables of one group.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// End of the pause after the last full compaction.
    full_from: Option<Instant>,
    /// End of the pause after the last aborted compaction.
    any_from: Option<Instant>,
    /// Most bytes of rows since the last full compaction, or since the start.
    peak_row_bytes: u64,
    /// Bytes of room that the next full compaction needs at least. It is 0 unless the last one was aborted.
    min_room: u64,
}

impl Compaction {
    /// Does what is due, and returns whether nothing is left. `row_bytes` is the estimated size of the rows that are in use.
    pub(super) fn run(&mut self, tables: &Tables, row_bytes: Option<u64>) -> Result<bool, StoreError> {
        let began = Instant::now();
        if self.any_from.is_some_and(|from| began < from) {
            return Ok(false);
        }
        match self.compact(tables, row_bytes) {
            Err(StoreError::NoRoomToCompact) => {
                self.any_from = Some(end_of_pause(began));
                Ok(false)
            }
            result => result,
        }
    }

    fn compact(&mut self, tables: &Tables, row_bytes: Option<u64>) -> Result<bool, StoreError> {
        let mut is_done = true;
        let is_urgent = tables.deletion_index_bytes() >= DELETION_INDEX_BYTES;
        let in_use = row_bytes.map(|row_bytes| self.bytes_in_use(tables.bytes(), row_bytes));
        if let Some(in_use) = in_use.filter(|in_use| is_urgent || tables.bytes() >= 2 * in_use + SMALL_BYTES) {
            let may_begin = is_urgent || self.full_from.is_none_or(|from| Instant::now() >= from);
            is_done = may_begin && tables.has_room(in_use.max(self.min_room).min(tables.bytes()));
            if is_done {
                let (began, row_bytes) = (Instant::now(), row_bytes.unwrap_or(0));
                // After an abort the estimate may have been too low, and must not fill the volume again and again.
                self.min_room = row_bytes;
                tables.compact_all()?;
                (self.min_room, self.peak_row_bytes) = (0, row_bytes);
                self.full_from = Some(end_of_pause(began));
            }
        }
        for _ in 0..STEPS_PER_TURN {
            if !tables.has_room((tables.bytes() + tables.index_bytes()).min(tables.unmerged_bytes() + STEP_BYTES)) {
                break;
            }
            if !tables.compact_step()? {
                return Ok(is_done);
            }
        }
        Ok(false)
    }

    /// Estimates how many of the bytes of the tables are in use. They are compressed, so they may be far fewer than those of the rows.
    fn bytes_in_use(&mut self, table_bytes: u64, row_bytes: u64) -> u64 {
        self.peak_row_bytes = self.peak_row_bytes.max(row_bytes);
        let part = (u128::from(table_bytes) * u128::from(row_bytes)).checked_div(self.peak_row_bytes.into());
        part.and_then(|part| u64::try_from(part).ok()).map_or(row_bytes, |part| part.min(row_bytes))
    }
}

/// Returns the end of the pause after a compaction that has lasted from `began` until now.
fn end_of_pause(began: Instant) -> Instant {
    Instant::now() + began.elapsed() * PAUSE_FACTOR
}
