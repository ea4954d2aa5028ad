//! Keeps compactions and received snapshots from filling the volume, which would end the process.
//!
//! A compaction begins only if its output seems to fit. That is an estimate, and the log and the other groups write meanwhile. So
//! it also reads the free space while it runs, and is aborted before that is gone.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use covey_log::space::Space;
use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};

/// Bytes that stay free for the log and for checkpoints.
const MARGIN_BYTES: u64 = 16 << 20;
/// Bytes of rows after which a compaction reads the free space again.
const CHECK_BYTES: usize = 1 << 20;

/// The free space of the volume that has the state store.
#[derive(Debug, Clone)]
pub(super) struct Room {
    dir: PathBuf,
    /// Bytes that have to stay free.
    pub(super) margin: u64,
}

impl Room {
    pub(super) fn of(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), margin: MARGIN_BYTES }
    }

    /// Returns whether this many bytes fit. Returns `true` if the free space cannot be read.
    pub(super) fn takes(&self, bytes: u64) -> bool {
        Space::read(&self.dir).ok().is_none_or(|space| space.free >= bytes.saturating_add(self.margin))
    }
}

/// The error with which a compaction is aborted. The tree has not begun to change its manifest then.
#[derive(Debug, thiserror::Error)]
#[error("the volume is nearly full")]
pub(super) struct VolumeNearlyFull;

impl VolumeNearlyFull {
    /// Returns whether this is the cause of an error of the tree.
    pub(super) fn has_caused(error: &lsm_tree::Error) -> bool {
        let lsm_tree::Error::Io(error) = error else { return false };
        matches!(error.get_ref(), Some(cause) if cause.is::<Self>())
    }
}

/// Aborts the compactions of one tree when the margin is reached.
#[derive(Debug)]
pub(super) struct RoomGuard {
    room: Room,
    /// True while a compaction must not be aborted.
    is_lifted: AtomicBool,
}

impl RoomGuard {
    pub(super) fn new(room: Room) -> Self {
        Self { room, is_lifted: AtomicBool::new(false) }
    }

    /// Runs a compaction that may use the margin.
    pub(super) fn lift_during<T>(&self, compact: impl FnOnce() -> T) -> T {
        self.is_lifted.store(true, Ordering::Relaxed);
        let result = compact();
        self.is_lifted.store(false, Ordering::Relaxed);
        result
    }
}

impl Factory for RoomGuard {
    fn name(&self) -> &'static str {
        "room"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Watch { room: (!self.is_lifted.load(Ordering::Relaxed)).then(|| self.room.clone()), bytes: 0 })
    }
}

/// Sees each row of one compaction, and keeps all of them. The tree shows it no deletions.
struct Watch {
    /// `None` if the compaction is not to be aborted.
    room: Option<Room>,
    /// Bytes of the rows since the free space was read.
    bytes: usize,
}

impl CompactionFilter for Watch {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        let Some(room) = &self.room else { return Ok(Verdict::Keep) };
        self.bytes += row.key().len() + row.value()?.len();
        if self.bytes >= CHECK_BYTES && !room.takes(std::mem::take(&mut self.bytes) as u64) {
            return Err(io::Error::other(VolumeNearlyFull).into());
        }
        Ok(Verdict::Keep)
    }
}
