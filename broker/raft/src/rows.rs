//! Changes of a group's rows that are not in the state store yet.
//!
//! A row that is added and deleted before the changes are written leaves no trace: a message that is acknowledged soon
//! after it was queued never reaches the store.

use bytes::Bytes;
use indexmap::IndexMap;
use indexmap::map::Entry;
use smallvec::SmallVec;

/// Bytes of memory that a change takes besides its key and value.
const CHANGE_BYTES: usize = 96;
/// Changes for which [`Rows`] keeps room between entries. The end of one large session makes tens of thousands.
const KEPT_CAPACITY: usize = 1024;

/// Key of a row. Those of messages and of their places in queues need no allocation.
pub(super) type Key = SmallVec<[u8; 18]>;

/// Change of one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    /// Sets a row that the store does not have.
    Add(Bytes),
    /// Sets a row that the store may have.
    Put(Bytes),
    /// Deletes the row.
    Delete,
}

impl Change {
    /// Returns the value after the change; `None` if the row is deleted.
    pub(super) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Add(value) | Self::Put(value) => Some(value),
            Self::Delete => None,
        }
    }

    /// Returns the change that does the same as this one and then `next`; `None` if that is nothing.
    fn then(&self, next: Self) -> Option<Self> {
        match (self, next) {
            (Self::Add(_), Self::Delete) => None,
            (Self::Add(_), Self::Add(value) | Self::Put(value)) => Some(Self::Add(value)),
            // The store may still have the deleted row.
            (Self::Delete, Self::Add(value)) => Some(Self::Put(value)),
            (_, next) => Some(next),
        }
    }
}

/// Changes of rows by one or more commands, in order.
#[derive(Debug, Default)]
pub struct Rows(Vec<(Key, Change)>);

impl Rows {
    /// Returns an empty set of changes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a row that does not exist. Unlike after [`put`](Self::put), a deletion before the changes are written leaves
    /// nothing to write.
    pub fn add(&mut self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        self.0.push((Key::from_slice(key.as_ref()), Change::Add(value.into())));
    }

    /// Sets a row, replacing an earlier value.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        self.0.push((Key::from_slice(key.as_ref()), Change::Put(value.into())));
    }

    /// Deletes a row; does nothing if there is none.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.0.push((Key::from_slice(key.as_ref()), Change::Delete));
    }

    /// Returns whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The sum of many [`Rows`]: one change for each key.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    /// By key. It grows during an apply, where a `HashMap` would hash and move tens of thousands of keys at once.
    changes: IndexMap<Key, Change>,
    /// Bytes of memory that `changes` takes.
    bytes: usize,
}

impl Changes {
    /// Returns the bytes of memory that the changes take.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the last change of a row.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Change> {
        self.changes.get(key)
    }

    /// Adds later changes, and leaves `later` empty.
    pub(super) fn append(&mut self, later: &mut Rows) {
        for (key, change) in later.0.drain(..) {
            self.change(key, change);
        }
        later.0.shrink_to(KEPT_CAPACITY);
    }

    /// All changed keys with their values, in no particular order. A deleted row has no value.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&Bytes>)> {
        self.changes.iter().map(|(key, change)| (key.as_slice(), change.value()))
    }

    fn change(&mut self, key: Key, change: Change) {
        let size = |key: &[u8], change: &Change| CHANGE_BYTES + key.len() + change.value().map_or(0, Bytes::len);
        match self.changes.entry(key) {
            Entry::Vacant(vacant) => {
                self.bytes += size(vacant.key(), &change);
                vacant.insert(change);
            }
            Entry::Occupied(mut occupied) => {
                self.bytes -= size(occupied.key(), occupied.get());
                match occupied.get().then(change) {
                    Some(merged) => {
                        self.bytes += size(occupied.key(), &merged);
                        occupied.insert(merged);
                    }
                    None => {
                        occupied.swap_remove();
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(changes: &mut Changes, change: impl FnOnce(&mut Rows)) {
        let mut rows = Rows::new();
        change(&mut rows);
        changes.append(&mut rows);
        assert!(rows.is_empty());
    }

    #[test]
    fn a_row_that_came_and_went_leaves_no_trace() {
        let mut changes = Changes::default();
        append(&mut changes, |rows| {
            rows.add("a", "1");
            rows.put("a", "22");
        });
        assert_eq!(changes.get(b"a"), Some(&Change::Add("22".into())));
        assert_eq!(changes.bytes(), CHANGE_BYTES + 3);
        append(&mut changes, |rows| rows.delete("a"));
        assert_eq!(changes, Changes::default());
    }

    #[test]
    fn a_large_entry_leaves_no_large_buffer_behind() {
        let mut rows = Rows::new();
        (0..50_000_u32).for_each(|number| rows.delete(number.to_be_bytes()));
        Changes::default().append(&mut rows);
        assert!(rows.0.capacity() <= KEPT_CAPACITY, "{}", rows.0.capacity());
    }

    #[test]
    fn a_row_that_the_store_may_have_is_deleted_there() {
        let mut changes = Changes::default();
        append(&mut changes, |rows| rows.put("b", "1"));
        for _ in 0..2 {
            append(&mut changes, |rows| rows.delete("b"));
            assert_eq!((changes.get(b"b"), changes.bytes()), (Some(&Change::Delete), CHANGE_BYTES + 1));
            append(&mut changes, |rows| rows.add("b", "2"));
        }
    }
}
