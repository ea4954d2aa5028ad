//! Applied state of all groups: a checkpoint of the log (docs/adr/0028-checkpoints.md).
//!
//! Applied rows are collected in memory. A checkpoint writes them and the applied position ([`Applied`]) to the group's [`Tables`],
//! durably and as one unit. The log may then be purged up to there, and a restart applies the log above it again.
//!
//! ```text
//!  apply ─► collect ─► collected ─► checkpoint ─► writing ─► tables ─► compaction
//!                       └─── get looks here first ───┘
//!
//!  rows/g3      the number of the current generation of group 3; absent for generation 0
//!  rows/g3-7/   the tables of generation 7
//! ```
//!
//! A received snapshot fills a new generation, and its installation replaces the file with the number. After a crash the group
//! has either the old state or the new one.

mod compaction;
mod room;
mod stored_row;
mod tables;
#[cfg(test)]
mod tests;
mod verify;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use covey_log::fs::sync_dir;
use covey_types::GroupId;
use lsm_tree::Cache;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::raft::{LogId, StoredMembership};
use super::rows::{Changes, Rows};
use super::types::StoreError;
use compaction::Compaction;
use room::Room;

pub(super) use tables::{Row, Tables, View};

/// Name of the store in the data directory.
const DIR: &str = "rows";
/// Bytes of blocks that the store caches, for all groups.
const CACHE_BYTES: u64 = 32 << 20;
/// Bytes of collected rows from which a checkpoint is due.
const COLLECTED_BYTES: u64 = 4 << 20;

/// Applied position of a group: how far its state has got in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Applied {
    /// Id of the last applied entry; `None` before the first.
    pub(super) last: Option<LogId>,
    /// Last applied membership.
    pub(super) membership: StoredMembership,
}

/// State store of the node.
#[derive(Clone)]
pub(super) struct StateStore {
    dir: PathBuf,
    cache: Arc<Cache>,
    room: Room,
    /// Bytes of applied entries from which a checkpoint is due.
    checkpoint_bytes: u64,
    /// Dropped with the last clone, when no table is in use any more.
    _alive: tokio::sync::mpsc::Sender<()>,
}

impl StateStore {
    /// Opens or creates the store in a data directory; `alive` is dropped with the last handle.
    pub(super) fn open(
        data: &Path,
        checkpoint_bytes: u64,
        alive: tokio::sync::mpsc::Sender<()>,
    ) -> Result<Self, StoreError> {
        remove_abandoned_snapshots(data)?;
        let dir = data.join(DIR);
        fs::create_dir_all(&dir).and_then(|()| sync_dir(data)).map_err(StoreError::file("create", &dir))?;
        let (cache, room) = (Arc::new(Cache::with_capacity_bytes(CACHE_BYTES)), Room::of(&dir));
        Ok(Self { dir, cache, room, checkpoint_bytes, _alive: alive })
    }

    /// Opens the state of a group.
    pub(super) fn group(&self, group: GroupId) -> Result<GroupStore, StoreError> {
        let generation = read_generation(&generation_file(&self.dir, group))?;
        let current = tables_dir(&self.dir, group, generation);
        // A process that was killed before the last fsync of a checkpoint has left it visible, but not durable. The tree is about
        // to delete the former one, and the log will be purged.
        if current.exists() {
            sync_dir(&current).map_err(StoreError::file("fsync", &current))?;
        }
        let tables = Arc::new(Tables::open(self, current, generation, true)?);
        sync_dir(&self.dir).map_err(StoreError::file("fsync", &self.dir))?;
        Ok(GroupStore {
            store: self.clone(),
            group,
            recent: Mutex::new(Recent::at(Arc::clone(&tables).view().applied.clone())),
            tables: RwLock::new(tables),
            writer: Mutex::default(),
            compaction: Mutex::default(),
            next_generation: AtomicU64::new(generation + 1),
        })
    }
}

fn generation_file(dir: &Path, group: GroupId) -> PathBuf {
    dir.join(format!("g{}", group.get()))
}

fn tables_dir(dir: &Path, group: GroupId, generation: u64) -> PathBuf {
    dir.join(format!("g{}-{generation}", group.get()))
}

fn read_generation(path: &Path) -> Result<u64, StoreError> {
    let Some(content) = verify::read(path)? else { return Ok(0) };
    String::from_utf8_lossy(&content).parse().map_err(|_| StoreError::lost(path, "has no number"))
}

/// Returns group 3 for the name `g3-7`; `None` for a name that is not that of a generation.
fn group_of_generation(name: &str) -> Option<GroupId> {
    let (group, generation) = name.strip_prefix('g')?.split_once('-')?;
    group.parse().ok().filter(|_| generation.parse::<u64>().is_ok()).map(GroupId::new)
}

/// Returns the directory of each generation in `dir` with its group.
fn generations(dir: &Path) -> Result<Vec<(GroupId, PathBuf)>, StoreError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(StoreError::file("read", dir))? {
        let entry = entry.map_err(StoreError::file("read", dir))?;
        found.extend(entry.file_name().to_str().and_then(group_of_generation).map(|group| (group, entry.path())));
    }
    Ok(found)
}

/// Removes what an interrupted transfer or installation of a snapshot has left in a data directory whose groups do not run. That may
/// have filled the volume, so a broker calls it before it writes anything. Blocks.
///
/// # Errors
/// If a file operation fails, or the number of a group's current generation is damaged.
pub fn remove_abandoned_snapshots(data: &Path) -> Result<(), StoreError> {
    let dir = data.join(DIR);
    if !dir.exists() {
        return Ok(());
    }
    // The switch to a new generation may be visible, but not durable.
    sync_dir(&dir).map_err(StoreError::file("fsync", &dir))?;
    for (group, path) in generations(&dir)? {
        let current = tables_dir(&dir, group, read_generation(&generation_file(&dir, group))?);
        // The number has no checksum, so this entry may be the real current generation.
        if !current.try_exists().map_err(StoreError::file("read", &current))? {
            return Err(StoreError::lost(&current, "is missing"));
        }
        if path != current {
            fs::remove_dir_all(&path).map_err(StoreError::file("remove", &path))?;
        }
    }
    Ok(())
}

/// Removes the tables that an interrupted compaction or checkpoint has left in a data directory whose groups do not run. The start of a
/// group does that too, but a broker has to write before. It takes as long as that start takes to open the tables. Blocks.
///
/// # Errors
/// If a file operation fails, or the tables are damaged.
pub fn remove_abandoned_tables(data: &Path) -> Result<(), StoreError> {
    if !data.join(DIR).exists() {
        return Ok(());
    }
    let store = StateStore::open(data, 0, tokio::sync::mpsc::channel(1).0)?;
    generations(&store.dir)?.into_iter().try_for_each(|(group, _)| store.group(group).map(drop))
}

/// Result of applying some entries.
pub(super) struct Step<'a> {
    /// Changes of rows; they are taken out.
    pub(super) changes: &'a mut Rows,
    /// Position after the entries.
    pub(super) applied: &'a Applied,
    /// Bytes of the entries.
    pub(super) entry_bytes: u64,
    /// Estimated bytes of all rows after them; `None` if there is no estimate.
    pub(super) row_bytes: Option<u64>,
}

/// State of a group since its last checkpoint.
#[derive(Default)]
struct Recent {
    /// Changes since the last checkpoint began.
    collected: Changes,
    /// Changes that are being written; they stay here if that fails.
    writing: Option<Arc<Changes>>,
    /// Position of the group after all these changes.
    applied: Applied,
    /// Estimated bytes of all rows at that position.
    row_bytes: Option<u64>,
    /// Bytes of the entries since the last checkpoint began.
    entry_bytes: u64,
    /// Number of times that a checkpoint was reported as due since the last one began.
    requests: u64,
    /// Last entry that the tables have.
    checkpoint: Option<LogId>,
    /// Estimated bytes of all rows at the checkpoint.
    checkpoint_row_bytes: Option<u64>,
    /// Set by a checkpoint, and cleared once no compaction is due.
    wants_compaction: bool,
}

impl Recent {
    fn at(applied: Applied) -> Self {
        Self { checkpoint: applied.last, applied, ..Self::default() }
    }
}

/// State of one group.
pub(super) struct GroupStore {
    store: StateStore,
    group: GroupId,
    /// The current generation.
    tables: RwLock<Arc<Tables>>,
    /// Changes that are not in the tables yet.
    recent: Mutex<Recent>,
    /// Locked during a checkpoint or an installation.
    writer: Mutex<()>,
    compaction: Mutex<Compaction>,
    next_generation: AtomicU64,
}

impl GroupStore {
    fn tables(&self) -> Arc<Tables> {
        Arc::clone(&self.tables.read())
    }

    /// Returns the position after all changes.
    pub(super) fn applied(&self) -> Applied {
        self.recent.lock().applied.clone()
    }

    /// Returns the id of the last entry that is durable in the tables; `None` before the first checkpoint.
    pub(super) fn last_checkpoint(&self) -> Option<LogId> {
        self.recent.lock().checkpoint
    }

    /// Takes a step into memory, without I/O. Returns whether a [`checkpoint`](Self::checkpoint) is due. If none begins, the next
    /// one is due after as many bytes again.
    pub(super) fn collect(&self, Step { changes, applied, entry_bytes, row_bytes }: Step<'_>) -> bool {
        let mut recent = self.recent.lock();
        recent.collected.append(changes);
        recent.applied.clone_from(applied);
        recent.row_bytes = row_bytes;
        recent.entry_bytes += entry_bytes;
        let times = recent.requests + 1;
        let is_due = recent.collected.bytes() as u64 >= times * COLLECTED_BYTES
            || recent.entry_bytes >= times.saturating_mul(self.store.checkpoint_bytes);
        recent.requests += u64::from(is_due);
        is_due
    }

    /// Notes the estimated bytes of rows that were loaded. An earlier process may have left deleted rows in the tables.
    pub(super) fn note_loaded(&self, row_bytes: Option<u64>) {
        let mut recent = self.recent.lock();
        (recent.row_bytes, recent.checkpoint_row_bytes, recent.wants_compaction) = (row_bytes, row_bytes, true);
    }

    /// Returns whether entries were applied since the last checkpoint.
    pub(super) fn is_behind(&self) -> bool {
        let recent = self.recent.lock();
        recent.checkpoint != recent.applied.last
    }

    /// Returns the value of a row; `None` if there is none.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        {
            let recent = self.recent.lock();
            if let Some(change) = recent.collected.get(key).or_else(|| recent.writing.as_ref()?.get(key)) {
                return Ok(change.value().cloned());
            }
        }
        self.tables().get(key)
    }

    fn read_all(&self) -> Result<BTreeMap<Bytes, Bytes>, StoreError> {
        let _writer = self.writer.lock();
        let mut rows: BTreeMap<Bytes, Bytes> = self.view().collect::<Result<_, _>>()?;
        let recent = self.recent.lock();
        for (key, value) in recent.writing.iter().flat_map(|writing| writing.iter()).chain(recent.collected.iter()) {
            match value {
                Some(value) => rows.insert(Bytes::copy_from_slice(key), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows)
    }

    /// Writes all changes that were collected before the call. They are durable when it returns.
    pub(super) fn checkpoint(&self) -> Result<(), StoreError> {
        let _writer = self.writer.lock();
        let (changes, applied, row_bytes) = {
            let mut recent = self.recent.lock();
            if recent.writing.is_some() {
                return Err(StoreError::Incomplete);
            }
            if recent.checkpoint == recent.applied.last {
                return Ok(());
            }
            let changes = Arc::new(std::mem::take(&mut recent.collected));
            (recent.writing, recent.entry_bytes, recent.requests) = (Some(Arc::clone(&changes)), 0, 0);
            (changes, recent.applied.clone(), recent.row_bytes)
        };
        self.tables().write(changes.iter(), Some(&applied))?;
        let mut recent = self.recent.lock();
        (recent.writing, recent.wants_compaction) = (None, true);
        (recent.checkpoint, recent.checkpoint_row_bytes) = (applied.last, row_bytes);
        Ok(())
    }

    /// Returns whether [`compact`](Self::compact) may have work.
    pub(super) fn wants_compaction(&self) -> bool {
        self.recent.lock().wants_compaction
    }

    /// Compacts the tables as far as that is due and the volume has room.
    pub(super) fn compact(&self) -> Result<(), StoreError> {
        let mut compaction = self.compaction.lock();
        let row_bytes = {
            let mut recent = self.recent.lock();
            recent.wants_compaction = false;
            recent.checkpoint_row_bytes
        };
        if !compaction.run(&self.tables(), row_bytes)? {
            self.recent.lock().wants_compaction = true;
        }
        Ok(())
    }

    /// Returns the state at the last checkpoint.
    pub(super) fn view(&self) -> View {
        self.tables().view()
    }

    /// Creates an empty generation. It is removed when it is dropped, unless it was installed.
    pub(super) fn new_generation(&self) -> Result<Tables, StoreError> {
        let generation = self.next_generation.fetch_add(1, Ordering::Relaxed);
        Tables::open(&self.store, tables_dir(&self.store.dir, self.group, generation), generation, false)
    }

    /// Replaces rows and position by those of a new generation. Durable when it returns.
    pub(super) fn install(&self, view: &View) -> Result<(), StoreError> {
        let _writer = self.writer.lock();
        let (path, number) = (generation_file(&self.store.dir, self.group), view.tables.generation.to_string());
        sync_dir(&self.store.dir).map_err(StoreError::file("fsync", &self.store.dir))?;
        // Before the file is written: after a failure it may name either generation.
        view.tables.set_current(true);
        covey_log::fs::replace(&path, number.as_bytes(), 0o666).map_err(StoreError::file("write", &path))?;
        let former = {
            // Together, so that `get` finds no earlier change beside the new rows.
            let mut recent = self.recent.lock();
            *recent = Recent::at(view.applied.clone());
            std::mem::replace(&mut *self.tables.write(), Arc::clone(&view.tables))
        };
        former.set_current(false);
        Ok(())
    }
}

/// Reads the applied rows of a group.
#[derive(Clone)]
pub struct RowReader {
    group: Arc<GroupStore>,
}

impl RowReader {
    pub(super) fn new(group: Arc<GroupStore>) -> Self {
        Self { group }
    }

    /// Returns the value of a key; `None` if there is no such row.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the store cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.group.get(key)
    }

    /// Returns the log index of the last entry that the rows include; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.group.recent.lock().applied.last.map_or(0, |id| id.index)
    }

    /// Returns all rows by key, for tests that compare replicas. It blocks, delays checkpoints, and reads the whole state into memory.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the store cannot be read.
    pub fn read_all(&self) -> Result<BTreeMap<Bytes, Bytes>, StoreError> {
        self.group.read_all()
    }
}

impl std::fmt::Debug for RowReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RowReader").field("group", &self.group.group).finish_non_exhaustive()
    }
}
