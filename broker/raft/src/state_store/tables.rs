//! The rows of one group on disk: an LSM tree without a journal, in a directory of its own.
//!
//! Each write adds sorted tables and is durable when it returns, wholly or not at all. Tables never change, so a reader keeps the
//! state at which it began, and the tree need not keep older versions of a row.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use lsm_tree::compaction::{Leveled, PullDown};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{
    AbstractTree as _, AnyTree, Config, DescriptorTable, Guard, KvPair, SeqNo, SequenceNumberCounter, Table,
};
use parking_lot::Mutex;

use super::room::{RoomGuard, VolumeNearlyFull};
use super::{Applied, StateStore, stored_row, verify};
use crate::raft::{decode, encode};
use crate::types::StoreError;

/// Key of the applied position. It is below the keys of all rows.
const APPLIED: &[u8] = &[0];
/// Sequence number for reads and compactions: only the newest version of a row counts.
const NEWEST: SeqNo = SeqNo::MAX;
/// Size in bytes of the tables that a compaction writes. Small tables keep each step short, and its need for space low.
const TABLE_BYTES: u64 = 8 << 20;
/// Most tables that are open at a time.
const OPEN_FILES: usize = 24;
/// Unmerged writes from which a further write first tries to merge them, even if the volume seems to lack the room.
const MANY_UNMERGED: usize = 20;
/// Unmerged writes from which a further write also waits for a compaction that is under way. The tree cannot record more than 255.
const MOST_UNMERGED: usize = 100;

/// A key and a value.
pub(crate) type Row = (Bytes, Bytes);

/// One generation of a group's rows.
pub(crate) struct Tables {
    tree: AnyTree,
    /// Number of the generation, which is part of the name of the directory.
    pub(super) generation: u64,
    dir: PathBuf,
    /// False before a received snapshot is installed, and after it is replaced. The directory is then removed after this value is dropped.
    is_current: AtomicBool,
    /// Position in the tables; locked while a write becomes visible. Each checkpoint is followed by a [`View`] for its position alone,
    /// and reading that from the tables would fill the cache with blocks of tables that are soon removed.
    applied: Mutex<Applied>,
    /// Locked during a compaction.
    compacting: Mutex<()>,
    /// Unmerged writes from which a further write first tries to merge them.
    merge_from: AtomicUsize,
    /// Shared with the tree.
    guard: Arc<RoomGuard>,
    /// Locked while a write has files that are not part of the tree yet. It is locked after `compacting`.
    ingesting: Mutex<()>,
    /// Set once a write or a compaction has failed.
    has_failed: AtomicBool,
    /// Keeps the store open.
    pub(super) store: StateStore,
}

impl Tables {
    /// Opens or creates the tables in a directory. They are removed after they are dropped, unless `is_current`.
    pub(super) fn open(
        store: &StateStore,
        dir: PathBuf,
        generation: u64,
        is_current: bool,
    ) -> Result<Self, StoreError> {
        let next = SequenceNumberCounter::default();
        let config = Config::new(&dir, next.clone(), SequenceNumberCounter::default());
        // Not shared: open files would keep the space of a generation that was removed.
        let files = Arc::new(DescriptorTable::new(OPEN_FILES));
        let config = config.use_cache(store.cache.clone()).use_descriptor_table(Some(files));
        let guard = Arc::new(RoomGuard::new(store.room.clone()));
        let tree = verify::open(&dir, config.with_compaction_filter_factory(Some(guard.clone())))?;
        next.set(tree.get_highest_seqno().map_or(1, |highest| highest + 1));
        let applied = Mutex::new(read_applied(&tree)?);
        let (is_current, (compacting, ingesting, has_failed)) = (AtomicBool::new(is_current), Default::default());
        Ok(Self {
            tree,
            generation,
            dir,
            is_current,
            applied,
            compacting,
            merge_from: AtomicUsize::new(MANY_UNMERGED),
            guard,
            ingesting,
            has_failed,
            store: store.clone(),
        })
    }

    #[cfg(test)]
    pub(super) fn dir(&self) -> &std::path::Path {
        &self.dir
    }

    /// Returns whether the volume has room for this many bytes, beside a margin for the log and for checkpoints.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        self.store.room.takes(bytes)
    }

    pub(super) fn set_current(&self, is_current: bool) {
        self.is_current.store(is_current, Ordering::Relaxed);
    }

    /// Returns the value of a row; `None` if there is none.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let key = stored_row::key(key);
        let Some(value) = self.tree.get(&key, NEWEST)? else { return Ok(None) };
        Ok(Some(stored_row::decode(key.into_vec().into(), Bytes::from_owner(value))?.1))
    }

    /// Sets rows, deletes those without a value, and sets the position if there is one. Durable when it returns.
    pub(crate) fn write<'a>(
        &self,
        changes: impl Iterator<Item = (&'a [u8], Option<&'a Bytes>)>,
        applied: Option<&Applied>,
    ) -> Result<(), StoreError> {
        let stored = |(key, value): (&[u8], Option<&Bytes>)| {
            (stored_row::key(key), value.map(|value| stored_row::value(key, value.clone())))
        };
        let mut changes: Vec<_> = changes.map(stored).collect();
        // The tree panics unless the keys ascend.
        changes.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        changes.dedup_by(|one, other| one.0 == other.0);
        self.catch_up()?;
        let _ingesting = self.ingesting.lock();
        let mut ingestion = self.tree.ingestion()?;
        if let Some(applied) = applied {
            ingestion.write(APPLIED, &*encode(applied)?)?;
        }
        for (key, value) in changes {
            match value {
                Some(value) => ingestion.write(&*key, &*value)?,
                None => ingestion.write_tombstone(&*key)?,
            }
        }
        let mut stored = self.applied.lock();
        self.change(|| ingestion.finish())?;
        if let Some(applied) = applied {
            stored.clone_from(applied);
        }
        Ok(())
    }

    /// Returns the position and the rows as they are now. It reads nothing yet, but waits for a write that is ending.
    pub(crate) fn view(self: Arc<Self>) -> View {
        let (applied, stored) = {
            let applied = self.applied.lock();
            (applied.clone(), self.tree.iter(NEWEST, None).map(Guard::into_inner))
        };
        let rows = stored.filter(|row| !row.as_ref().is_ok_and(|(key, _)| *key == APPLIED));
        let to_row = |(key, value): KvPair| (Bytes::from_owner(key), Bytes::from_owner(value));
        View { applied, stored: Box::new(rows.map(move |row| row.map(to_row))), tables: self }
    }

    /// Returns the bytes of the compressed rows of all tables, without the indexes.
    pub(super) fn bytes(&self) -> u64 {
        self.tree.disk_space()
    }

    /// Returns the bytes of the writes that are not merged yet. A step takes either all of them or none.
    pub(super) fn unmerged_bytes(&self) -> u64 {
        self.tree.current_version().l0().size()
    }

    /// Returns the bytes of the indexes of all tables.
    pub(super) fn index_bytes(&self) -> u64 {
        self.tree.current_version().iter_tables().map(index_bytes).sum()
    }

    /// Returns the bytes of the indexes of the tables that have deletions. A full compaction leaves no such table.
    pub(super) fn deletion_index_bytes(&self) -> u64 {
        self.tree.current_version().iter_tables().filter(|table| table.tombstone_count() > 0).map(index_bytes).sum()
    }

    /// Merges earlier writes if they have outrun the compactions: a read may have to look into each of them.
    fn catch_up(&self) -> Result<(), StoreError> {
        // A full compaction may take minutes, and the group applies no entries while a checkpoint waits.
        if self.compacting.is_locked() && self.tree.l0_run_count() < MOST_UNMERGED {
            return Ok(());
        }
        match self.merge_into_older_rows() {
            Err(StoreError::NoRoomToCompact) if self.tree.l0_run_count() >= MOST_UNMERGED => self.join_writes(),
            // The write may be one of the deletions that make room.
            Err(StoreError::NoRoomToCompact) => Ok(()),
            result => result,
        }
    }

    fn merge_into_older_rows(&self) -> Result<(), StoreError> {
        while self.tree.l0_run_count() >= self.merge_from.load(Ordering::Relaxed) && self.compact_step()? {}
        if self.tree.l0_run_count() >= MOST_UNMERGED { self.compact_all() } else { Ok(()) }
    }

    /// Turns the unmerged writes into a single one. That needs room for them alone, and gets all that is left: without it the tree
    /// takes no further write.
    fn join_writes(&self) -> Result<(), StoreError> {
        let _compacting = self.compacting.lock();
        // The tree takes the result for the newest write, so none may end meanwhile.
        let _ingesting = self.ingesting.lock();
        self.merge_from.store(MANY_UNMERGED, Ordering::Relaxed);
        self.guard.lift_during(|| self.change(|| self.tree.compact(Arc::new(PullDown(0, 0)), NEWEST)))
    }

    /// Does one step of leveled compaction. Returns `false` if none was due.
    pub(crate) fn compact_step(&self) -> Result<bool, StoreError> {
        let shape = || (0..).map_while(|level| self.tree.level_table_count(level)).collect::<Vec<_>>();
        let _compacting = self.compacting.lock();
        let before = shape();
        self.merge(|| self.tree.compact(Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES)), NEWEST))?;
        Ok(shape() != before)
    }

    /// Writes all rows into new tables and removes the old ones, with everything that was deleted or replaced.
    pub(super) fn compact_all(&self) -> Result<(), StoreError> {
        let _compacting = self.compacting.lock();
        self.merge(|| self.tree.major_compact(TABLE_BYTES, NEWEST))
    }

    /// Runs a compaction. If the volume fills up meanwhile, it removes the output and returns [`StoreError::NoRoomToCompact`]. The
    /// caller has locked `compacting`.
    fn merge(&self, compact: impl FnOnce() -> lsm_tree::Result<()>) -> Result<(), StoreError> {
        let before = self.files()?;
        let is_aborted = self.change(|| match compact() {
            Err(error) if VolumeNearlyFull::has_caused(&error) => Ok(true),
            result => result.map(|()| false),
        })?;
        // Each attempt fills the volume up to the margin, so an aborted one is not repeated by the next writes.
        let left = if is_aborted { self.tree.l0_run_count() } else { 0 };
        self.merge_from.store((left + MANY_UNMERGED).min(MOST_UNMERGED), Ordering::Relaxed);
        if !is_aborted {
            return Ok(());
        }
        tracing::warn!(dir = %self.dir.display(), "aborted a compaction, because the volume is nearly full; enlarge it");
        // The tree would remove the output only at the next start. The other new files are those of writes.
        let _ingesting = self.ingesting.lock();
        // The manifest on disk may name the files of a failed write.
        if self.has_failed.load(Ordering::Relaxed) {
            return Err(StoreError::Incomplete);
        }
        let written: BTreeSet<_> =
            self.tree.current_version().iter_tables().map(|table| table.id().to_string()).collect();
        for name in self.files()?.difference(&before).filter(|name| !written.contains(*name)) {
            let path = self.dir.join(TABLES_FOLDER).join(name);
            std::fs::remove_file(&path).map_err(StoreError::file("remove", &path))?;
        }
        Err(StoreError::NoRoomToCompact)
    }

    /// Returns the names of the files of all tables, which are their ids.
    fn files(&self) -> Result<BTreeSet<String>, StoreError> {
        let dir = self.dir.join(TABLES_FOLDER);
        let name = |entry: std::io::Result<std::fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        std::fs::read_dir(&dir).and_then(|entries| entries.map(name).collect()).map_err(StoreError::file("read", &dir))
    }

    /// Makes a change that ends with a new manifest, unless an earlier one has failed. The manifest of the failed change may be the
    /// current one on disk. The tree would write that file again in place, and a crash would then leave no readable manifest.
    /// A change that has begun before the failure is not stopped.
    fn change<T>(&self, change: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, StoreError> {
        if self.has_failed.load(Ordering::Relaxed) {
            return Err(StoreError::Incomplete);
        }
        change().map_err(|error| {
            self.has_failed.store(true, Ordering::Relaxed);
            // A refused change may end the process before the caller reports the cause.
            tracing::error!(dir = %self.dir.display(), %error, "failed to change the state store");
            error.into()
        })
    }
}

impl Drop for Tables {
    fn drop(&mut self) {
        if self.is_current.load(Ordering::Relaxed) {
            return;
        }
        let (tree, dir, store) = (self.tree.clone(), self.dir.clone(), self.store.clone());
        unlink_in_background(move || {
            if let Err(error) = std::fs::remove_dir_all(&dir) {
                tracing::warn!(dir = %dir.display(), %error, "failed to remove unused rows; the next start removes them");
            }
            drop((tree, store));
        });
    }
}

impl Drop for View {
    fn drop(&mut self) {
        // The tree removes the tables that were compacted meanwhile when their last reader is dropped.
        let held = (std::mem::replace(&mut self.stored, Box::new(std::iter::empty())), self.tables.store.clone());
        unlink_in_background(move || drop(held));
    }
}

/// Removes files on a blocking thread, or at once outside a runtime. Tasks drop snapshots, also within openraft, and a large state has
/// thousands of files.
fn unlink_in_background(unlink: impl FnOnce() + Send + 'static) {
    match tokio::runtime::Handle::try_current() {
        Ok(runtime) => drop(runtime.spawn_blocking(unlink)),
        Err(_) => unlink(),
    }
}

/// Reads the position of the rows in a tree.
fn read_applied(tree: &AnyTree) -> Result<Applied, StoreError> {
    match tree.iter(NEWEST, None).next().map(Guard::into_inner).transpose()? {
        None => Ok(Applied::default()),
        Some((key, value)) if key == APPLIED => Ok(decode(&value)?),
        Some(_) => Err(StoreError::Decode("the rows have no position".into())),
    }
}

/// Returns the bytes of the index of a table. It has the last key of each block, uncompressed, and a long key always ends its block.
fn index_bytes(table: &Table) -> u64 {
    u64::from(table.regions.tli.size()) + table.regions.index.map_or(0, |partitions| u64::from(partitions.size()))
}

/// The state of a group at one checkpoint. It yields all rows in key order, except that keys of 65,535 bytes or more come last.
pub(crate) struct View {
    /// Position of the group with these rows.
    pub(crate) applied: Applied,
    stored: Box<dyn Iterator<Item = lsm_tree::Result<Row>> + Send>,
    /// Keeps the directory.
    pub(super) tables: Arc<Tables>,
}

impl Iterator for View {
    type Item = Result<Row, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let stored = self.stored.next()?.map_err(StoreError::from);
        Some(stored.and_then(|(key, value)| stored_row::decode(key, value)))
    }
}
