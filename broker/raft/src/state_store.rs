//! Applied state of all groups, in one fjall database per node.
//!
//! The log is the truth and the state a checkpoint of it. Each group has one keyspace: its rows, and the applied
//! position ([`Applied`]). Applied rows are collected in memory and written once a second or when they are many,
//! together with the position in one batch that is not fsynced; a restart applies the log above the position again.
//! Installing a snapshot fills a new keyspace and switches to it in one batch with one fsync, so after a crash the
//! group has either the old state or the new one.
//!
//! ```text
//!  apply ─► collect ─► collected ─► flush ─► writing ─► keyspace
//!                       └── get looks here first ─┘
//! ```

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_types::GroupId;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable as _};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::raft::{LogId, StoredMembership, decode, encode};
use super::rows::{Change, Rows};
use super::stored_row;
use super::types::StoreError;

/// Key of the applied position.
const APPLIED: &[u8] = &[0];
/// Key in the catalog that is written only for the sake of a write. Those of groups have two bytes.
const RELEASED: &[u8] = b"released";
/// Longest wait for a memtable to be written. If that takes longer, its memory is freed later.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Bytes of rows from which a batch of an installed snapshot is complete.
const INSTALL_BATCH: usize = 1 << 20;

/// Applied position of a group: how far its state has got in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Applied {
    /// Id of the last applied entry; `None` before the first.
    pub(super) last: Option<LogId>,
    /// Last applied membership.
    pub(super) membership: StoredMembership,
}

/// Bytes of a group in memory before they are written to sorted files. Kept small, since a node has ten groups by
/// default.
const MEMTABLE: u64 = 8 << 20;
/// Bytes of rows that a group collects before they are written to the database.
const COLLECTED: usize = 4 << 20;

/// State store of the node.
#[derive(Clone)]
pub(super) struct StateStore {
    /// The database.
    database: Database,
    /// Number of the current keyspace of each group.
    catalog: Keyspace,
    /// Dropped with the last clone, when the database is closed.
    _alive: tokio::sync::mpsc::Sender<()>,
}

impl StateStore {
    /// Opens or creates the store; `alive` is dropped with the last handle.
    pub(super) fn open(dir: &Path, alive: tokio::sync::mpsc::Sender<()>) -> Result<Self, StoreError> {
        let database = Database::builder(dir).open()?;
        let catalog = database.keyspace("catalog", keyspace_options)?;
        Ok(Self { database, catalog, _alive: alive })
    }

    /// Opens the state of a group, and removes keyspaces that an interrupted installation left.
    pub(super) fn group(&self, group: GroupId) -> Result<GroupStore, StoreError> {
        let current = self.generation(group)?;
        let prefix = format!("g{}-", group.get());
        let mut highest = current;
        for name in self.database.list_keyspace_names() {
            let generation = name.strip_prefix(prefix.as_str()).and_then(|text| text.parse::<u64>().ok());
            if let Some(generation) = generation.filter(|generation| *generation != current) {
                highest = highest.max(generation);
                let stale = self.database.keyspace(&name, keyspace_options)?;
                self.database.delete_keyspace(stale)?;
            }
        }
        let rows = self.database.keyspace(&keyspace_name(group, current), keyspace_options)?;
        let recent = Mutex::new(Recent { applied: read_applied(rows.get(APPLIED)?.as_deref())?, ..Recent::default() });
        Ok(GroupStore { store: self.clone(), group, rows: RwLock::new(rows), recent, highest: Mutex::new(highest) })
    }

    /// Returns the number of the group's current keyspace; 0 before the first installation.
    fn generation(&self, group: GroupId) -> Result<u64, StoreError> {
        let Some(raw) = self.catalog.get(group.get().to_be_bytes())? else { return Ok(0) };
        decode(&raw).map_err(|error| StoreError::Decode(error.into()))
    }
}

fn keyspace_options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE)
}

fn keyspace_name(group: GroupId, generation: u64) -> String {
    format!("g{}-{generation}", group.get())
}

/// Changes of a group that the database lacks.
#[derive(Default)]
struct Recent {
    /// Changes since the last write began.
    collected: Rows,
    /// Changes that are being written; they stay here if that fails.
    writing: Arc<Rows>,
    /// Position of the group after all these changes.
    applied: Applied,
    /// Whether the database has an earlier position.
    is_behind: bool,
}

/// State of one group.
pub(super) struct GroupStore {
    /// The store of the node.
    store: StateStore,
    /// Id of the group.
    group: GroupId,
    /// Current keyspace.
    rows: RwLock<Keyspace>,
    /// What the keyspace lacks.
    recent: Mutex<Recent>,
    /// Highest number that a keyspace of this group had. Locked while the keyspace is written.
    highest: Mutex<u64>,
}

impl GroupStore {
    fn keyspace(&self) -> Keyspace {
        self.rows.read().clone()
    }

    /// Returns the position after all changes.
    pub(super) fn applied(&self) -> Applied {
        self.recent.lock().applied.clone()
    }

    /// Takes changes and the position after them into memory, without I/O; `changes` is empty afterwards. Returns
    /// whether [`flush`](Self::flush) is due.
    ///
    /// Changes of the meta group are due at once: a node that starts looks up its members there before any leader has told
    /// it which entries are committed.
    pub(super) fn collect(&self, changes: &mut Rows, applied: &Applied) -> bool {
        let mut recent = self.recent.lock();
        recent.collected.append(changes);
        recent.applied.clone_from(applied);
        recent.is_behind = true;
        self.group == GroupId::META || recent.collected.bytes() >= COLLECTED
    }

    /// Returns whether the database lacks collected changes or the present position.
    pub(super) fn is_behind(&self) -> bool {
        self.recent.lock().is_behind
    }

    /// Returns the value of a row; `None` if there is none.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        {
            let recent = self.recent.lock();
            if let Some(change) = recent.collected.get(key).or_else(|| recent.writing.get(key)) {
                return Ok(change.value().cloned());
            }
        }
        let key = stored_row::key(key);
        let Some(value) = self.keyspace().get(&key)? else { return Ok(None) };
        Ok(Some(stored_row::decode(key.into(), value.into())?.1))
    }

    /// Writes all changes that were collected before the call, without an fsync.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let _highest = self.highest.lock();
        let (changes, applied) = {
            let mut recent = self.recent.lock();
            if !recent.writing.is_empty() {
                return Err(StoreError::Incomplete);
            }
            if !recent.is_behind {
                return Ok(());
            }
            recent.writing = Arc::new(std::mem::take(&mut recent.collected));
            recent.is_behind = false;
            (Arc::clone(&recent.writing), recent.applied.clone())
        };
        let rows = self.keyspace();
        let mut batch = self.store.database.batch();
        for (key, change) in changes.iter() {
            match change {
                Change::Add(value) | Change::Put(value) => {
                    batch.insert(&rows, stored_row::key(key), stored_row::value(key, value.clone()));
                }
                Change::Delete => batch.remove(&rows, stored_row::key(key)),
            }
        }
        batch.insert(&rows, APPLIED, encode_applied(&applied)?);
        batch.commit()?;
        self.recent.lock().writing = Arc::default();
        Ok(())
    }

    /// Writes all changes that were collected before the call, and returns a consistent view that has them.
    pub(super) fn view(&self) -> Result<View, StoreError> {
        self.flush()?;
        // Locked, so that no installation deletes the keyspace before the view exists.
        let rows = self.rows.read();
        Ok(View { rows: rows.clone(), snapshot: self.store.database.snapshot() })
    }

    /// Has the database move the group's rows from memory to sorted files. Blocks for up to [`RELEASE_TIMEOUT`].
    pub(super) fn release_memory(&self) -> Result<(), StoreError> {
        // fjall hides these methods from its documentation, and by itself writes only a full memtable.
        let (rows, catalog, began) = (self.keyspace(), &self.store.catalog, Instant::now());
        rows.rotate_memtable()?;
        while rows.sealed_memtable_count() > 0 && began.elapsed() < RELEASE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(2));
        }
        // Older versions of the keyspace still refer to the memtable. fjall drops them at the first rotation of any keyspace
        // after a further write.
        catalog.insert(RELEASED, [])?;
        catalog.rotate_memtable()?;
        Ok(())
    }

    /// Fsyncs everything that was written so far, of all groups.
    pub(super) fn persist(&self) -> Result<(), StoreError> {
        Ok(self.store.database.persist(PersistMode::SyncAll)?)
    }

    /// Replaces rows and position. Durable when it returns.
    pub(super) fn install(
        &self,
        new_rows: &mut dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
        applied: &Applied,
    ) -> Result<(), StoreError> {
        let database = &self.store.database;
        let mut highest = self.highest.lock();
        let generation = highest.saturating_add(1);
        *highest = generation;
        let fresh = database.keyspace(&keyspace_name(self.group, generation), keyspace_options)?;
        let mut batch = database.batch();
        let mut bytes = 0_usize;
        for row in new_rows {
            let (key, value) = row?;
            bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
            batch.insert(&fresh, stored_row::key(&key), stored_row::value(&key, value));
            if bytes >= INSTALL_BATCH {
                std::mem::replace(&mut batch, database.batch()).commit()?;
                bytes = 0;
            }
        }
        batch.insert(&fresh, APPLIED, encode_applied(applied)?);
        let number = encode(&generation).map_err(|error| StoreError::Decode(error.into()))?;
        batch.insert(&self.store.catalog, self.group.get().to_be_bytes().to_vec(), number);
        batch.commit()?;
        self.persist()?;
        let old = {
            // Together, so that `get` finds no earlier change beside the new rows.
            let mut recent = self.recent.lock();
            *recent = Recent { applied: applied.clone(), ..Recent::default() };
            std::mem::replace(&mut *self.rows.write(), fresh)
        };
        database.delete_keyspace(old)?;
        Ok(())
    }
}

fn read_applied(raw: Option<&[u8]>) -> Result<Applied, StoreError> {
    raw.map_or_else(|| Ok(Applied::default()), |raw| decode(raw).map_err(|error| StoreError::Decode(error.into())))
}

fn encode_applied(applied: &Applied) -> Result<Bytes, StoreError> {
    encode(applied).map_err(|error| StoreError::Decode(error.into()))
}

/// A consistent view of a group's state.
pub(super) struct View {
    rows: Keyspace,
    snapshot: fjall::Snapshot,
}

impl View {
    /// Returns the applied position of the group.
    pub(super) fn applied(&self) -> Result<Applied, StoreError> {
        read_applied(self.snapshot.get(&self.rows, APPLIED)?.as_deref())
    }

    /// All rows: in key order, except that those with keys of 65,535 bytes or more come last.
    pub(super) fn rows(&self) -> RowIter {
        RowIter { inner: self.snapshot.range(&self.rows, [stored_row::SHORT]..) }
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
}

impl std::fmt::Debug for RowReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RowReader").field("group", &self.group.group).finish_non_exhaustive()
    }
}

/// Rows as of one point in time.
pub(super) struct RowIter {
    inner: fjall::Iter,
}

impl Iterator for RowIter {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let stored = self.inner.next()?.into_inner().map_err(StoreError::from);
        Some(stored.and_then(|(key, value)| stored_row::decode(key.into(), value.into())))
    }
}

#[cfg(test)]
mod tests {
    use covey_types::{NodeId, ShardId};

    use super::super::raft::LeaderId;
    use super::*;

    const GROUP: GroupId = GroupId::shard(ShardId::new(3));

    fn open(dir: &Path) -> GroupStore {
        StateStore::open(dir, tokio::sync::mpsc::channel(1).0).unwrap().group(GROUP).unwrap()
    }

    fn applied(index: u64) -> Applied {
        let leader = LeaderId { term: 1, node_id: NodeId::new(1) };
        Applied { last: Some(LogId::new(leader, index)), membership: StoredMembership::default() }
    }

    fn collect(group: &GroupStore, index: u64, change: impl FnOnce(&mut Rows)) -> bool {
        let mut rows = Rows::new();
        change(&mut rows);
        group.collect(&mut rows, &applied(index))
    }

    fn stored(group: &GroupStore) -> Vec<(Bytes, Bytes)> {
        group.view().unwrap().rows().map(Result::unwrap).collect()
    }

    #[test]
    fn a_row_is_read_wherever_it_is_and_a_crash_leaves_rows_and_position_of_one_moment() {
        let dir = tempfile::tempdir().unwrap();
        let group = open(dir.path());
        collect(&group, 1, |rows| rows.add("a", "1"));
        collect(&group, 2, |rows| rows.put("b", "1"));
        assert_eq!(group.get(b"a").unwrap(), Some("1".into()));
        group.flush().unwrap();
        assert_eq!(group.get(b"a").unwrap(), Some("1".into()));
        collect(&group, 3, |rows| rows.delete("a"));
        collect(&group, 4, |rows| rows.put("b", "2"));
        assert_eq!(group.get(b"a").unwrap(), None);
        assert_eq!(group.get(b"b").unwrap(), Some("2".into()));
        drop(group);
        let group = open(dir.path());
        assert_eq!(group.applied(), applied(2));
        assert_eq!(stored(&group), [("a".into(), "1".into()), ("b".into(), "1".into())]);
    }

    #[test]
    fn keys_around_the_limit_of_the_database_are_written_installed_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let group = open(dir.path());
        let all =
            [65_534, 65_535, 70_000].map(|length| (Bytes::from(vec![7; length]), Bytes::from(length.to_string())));
        collect(&group, 1, |rows| all.iter().for_each(|(key, value)| rows.add(key.clone(), value.clone())));
        group.install(&mut group.view().unwrap().rows(), &applied(1)).unwrap();
        for (key, value) in &all {
            assert!(stored(&group).contains(&(key.clone(), value.clone())));
            assert_eq!(group.get(key).unwrap().as_ref(), Some(value));
            collect(&group, 2, |rows| rows.delete(key.clone()));
        }
        assert!(stored(&group).is_empty());
    }

    #[test]
    fn a_view_has_everything_that_was_collected() {
        let dir = tempfile::tempdir().unwrap();
        let group = open(dir.path());
        collect(&group, 7, |rows| rows.add("a", "1"));
        let view = group.view().unwrap();
        assert_eq!(view.applied().unwrap(), applied(7));
        assert_eq!(view.rows().count(), 1);
    }

    #[test]
    fn a_flush_is_due_by_the_bytes_that_are_left() {
        let dir = tempfile::tempdir().unwrap();
        let group = open(dir.path());
        let body = vec![0; COLLECTED / 4];
        for index in 0..100 {
            assert!(!collect(&group, index, |rows| rows.add("a", body.clone())), "at {index}");
            assert!(!collect(&group, index, |rows| rows.delete("a")));
        }
        let is_due = |index: u64| collect(&group, index, |rows| rows.add(index.to_be_bytes(), body.clone()));
        assert_eq!([100, 101, 102, 103].map(is_due), [false, false, false, true]);
    }
}
