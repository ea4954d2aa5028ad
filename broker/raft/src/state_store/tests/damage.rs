//! Damage to any file of a group's state is reported, or changes no row (docs/adr/0072-damaged-disks.md).

use super::*;

#[derive(Debug, Clone, Copy)]
enum Damage {
    Flip { byte: usize, bit: usize },
    Truncate { length: usize },
    Remove,
}

impl Damage {
    /// Returns the damages to try on a file.
    fn all(path: &Path, length: usize) -> impl Iterator<Item = Self> + use<> {
        // lsm-tree allocates by the number of sections of a table before it verifies that. A high bit there aborts the process.
        let bits = if is_table(path) { 1 } else { 8 };
        let flips = (0..length).flat_map(move |byte| (0..bits).map(move |bit| Self::Flip { byte, bit }));
        flips.chain([0, length / 2, length - 1].map(|length| Self::Truncate { length })).chain([Self::Remove])
    }

    fn apply(self, path: &Path) {
        let mut content = fs::read(path).unwrap();
        match self {
            Self::Flip { byte, bit } => content[byte] ^= 1 << bit,
            Self::Truncate { length } => content.truncate(length),
            Self::Remove => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, content).unwrap();
    }
}

fn is_table(path: &Path) -> bool {
    path.parent().unwrap().ends_with("tables")
}

/// An installed snapshot in a compacted table, and two later checkpoints that replace and delete its rows.
struct Sample {
    dir: tempfile::TempDir,
    files: Files,
}

impl Sample {
    fn new() -> Self {
        // Each test opens the state thousands of times.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let group = open(dir.path());
        write(&group, 1, |rows| ["deleted", "kept", "replaced"].iter().for_each(|key| rows.put(key, "old")));
        group.install(&receive(&group, frames(&group)).unwrap()).unwrap();
        group.tables().compact_all().unwrap();
        write(&group, 2, |rows| rows.delete("deleted"));
        write(&group, 3, |rows| rows.put("replaced", "new"));
        drop(group);
        // This also removes the former manifests.
        assert!(is_unchanged(&open(dir.path())).unwrap());
        Self { files: files(dir.path()), dir }
    }

    /// Calls `is_handled` for each damage of each file, on a fresh copy. Panics unless it returns `true` for all.
    fn try_all(&self, is_handled: impl Fn(&Path, Damage) -> bool) {
        assert_eq!(self.files.keys().filter(|path| is_table(path)).count(), 3);
        let mut failed = Vec::new();
        for (path, content) in &self.files {
            for damage in Damage::all(path, content.len()) {
                self.restore();
                if !is_handled(path, damage) {
                    failed.push((path, damage));
                }
            }
        }
        assert!(failed.is_empty(), "{} damages, such as {:?}", failed.len(), &failed[..failed.len().min(8)]);
    }

    fn restore(&self) {
        fs::remove_dir_all(self.dir.path().join(DIR)).unwrap();
        for (path, content) in &self.files {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }
}

/// Reads all rows, as a start does, and returns whether they and the position are those of the [`Sample`].
fn is_unchanged(group: &GroupStore) -> Result<bool, StoreError> {
    let rows = group.view().collect::<Result<Vec<_>, _>>()?;
    Ok(group.applied() == applied(3) && rows == [("kept".into(), "old".into()), ("replaced".into(), "new".into())])
}

fn finds_each_row(group: &GroupStore) -> Result<bool, StoreError> {
    let found = [group.get(b"deleted")?, group.get(b"kept")?, group.get(b"replaced")?];
    Ok(found == [None, Some("old".into()), Some("new".into())])
}

#[test]
fn a_start_refuses_each_damage_that_affects_a_row_and_changes_no_file() {
    let sample = Sample::new();
    let dir = sample.dir.path();
    sample.try_all(|path, damage| {
        damage.apply(path);
        let before = files(dir);
        let started =
            try_open(dir).and_then(|group| Ok(is_unchanged(&group)? && finds_each_row(&group).unwrap_or(false)));
        started.unwrap_or_else(|error| matches!(error, StoreError::Lost(_)) && files(dir) == before)
    });
}

#[test]
fn damage_to_an_open_table_reaches_no_reader_and_no_compacted_table() {
    let sample = Sample::new();
    let dir = sample.dir.path();
    sample.try_all(|path, damage| {
        // The other files are read only by a start.
        if !is_table(path) {
            return true;
        }
        let group = open(dir);
        damage.apply(path);
        let reads = [is_unchanged(&group), finds_each_row(&group)];
        let compacted = group.tables().compact_all().and_then(|()| is_unchanged(&group));
        reads.into_iter().chain([compacted]).all(|is_right| is_right.unwrap_or(true))
    });
}

/// The operator may delete a volume that counts as lost.
#[test]
fn a_failed_read_is_not_taken_for_damage() {
    let sample = Sample::new();
    for path in sample.files.keys() {
        sample.restore();
        fs::remove_file(path).unwrap();
        std::os::unix::fs::symlink(path, path).unwrap();
        let error = try_open(sample.dir.path()).err();
        assert!(matches!(error, Some(StoreError::File { .. })), "{path:?}: {error:?}");
    }
}

#[test]
fn a_stray_file_is_not_taken_for_damage() {
    let sample = Sample::new();
    let dir = sample.dir.path();
    let strays = ["backup-2027", "g5-1.bak"].map(|name| dir.join(DIR).join(name));
    for stray in &strays {
        fs::create_dir(stray).unwrap();
    }
    assert!(is_unchanged(&open(dir)).unwrap() && strays.iter().all(|stray| stray.exists()));
    let stray = sample.files.keys().find(|path| is_table(path)).unwrap().with_extension("bak");
    fs::write(&stray, "").unwrap();
    assert!(matches!(try_open(dir), Err(StoreError::File { path, .. }) if path == stray));
}
