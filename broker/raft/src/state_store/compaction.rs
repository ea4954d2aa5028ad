//! Decides when the tables of a group are compacted.
//!
//! Leveled compaction keeps reads fast, but it frees the space of a deleted row only when later writes push the deletion down to it. A
//! volume that is nearly full takes no such writes. Therefore all tables are also written again once at most half of them is in use.
//! The same happens once deletions have large indexes: the tree counts only compressed rows, so it would not push long keys down.
//! A compaction needs room beside its input, and waits while the volume lacks it.

use std::time::Duration;

use covey_log::space::Space;
use tokio::time::Instant;

use super::tables::Tables;
use crate::types::StoreError;

/// Bytes of deleted rows that are not worth a full compaction.
const SMALL_BYTES: u64 = 2 << 20;
/// Bytes of the indexes of tables with deletions from which a full compaction is due at once. The tree reads an index into memory.
const DELETION_INDEX_BYTES: u64 = 32 << 20;
/// Most bytes that a leveled step writes.
const STEP_BYTES: u64 = 512 << 20;
/// Bytes that a compaction or a received snapshot leaves free for the log and for checkpoints.
const MARGIN_BYTES: u64 = 16 << 20;
/// Most leveled steps of a group before the next group has its turn.
const STEPS_PER_TURN: usize = 16;
/// A full compaction is followed by a pause of this many times its duration, in case the size of the rows is underestimated.
const PAUSE_FACTOR: u32 = 10;

/// Compacts the tables of one group.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// End of the last full compaction, and the pause that follows it.
    last_full: Option<(Instant, Duration)>,
}

impl Compaction {
    /// Does what is due, and returns whether nothing is left. `row_bytes` is the estimated size of the rows that are in use.
    pub(super) fn run(&mut self, tables: &Tables, row_bytes: Option<u64>) -> Result<bool, StoreError> {
        let mut is_done = true;
        let is_urgent = tables.deletion_index_bytes() >= DELETION_INDEX_BYTES;
        if let Some(row_bytes) =
            row_bytes.filter(|row_bytes| is_urgent || tables.bytes() >= 2 * row_bytes + SMALL_BYTES)
        {
            let may_begin = is_urgent || self.last_full.is_none_or(|(end, pause)| end.elapsed() >= pause);
            is_done = may_begin && has_room(tables, row_bytes);
            if is_done {
                let began = Instant::now();
                tables.compact_all()?;
                self.last_full = Some((Instant::now(), began.elapsed() * PAUSE_FACTOR));
            }
        }
        for _ in 0..STEPS_PER_TURN {
            if !has_room(tables, (tables.bytes() + tables.index_bytes()).min(STEP_BYTES)) {
                break;
            }
            if !tables.compact_step()? {
                return Ok(is_done);
            }
        }
        Ok(false)
    }
}

/// Returns whether the volume has room for this many bytes. Returns `true` if its free space cannot be read.
pub(crate) fn has_room(tables: &Tables, bytes: u64) -> bool {
    Space::read(tables.dir()).ok().is_none_or(|space| space.free >= bytes + MARGIN_BYTES)
}
