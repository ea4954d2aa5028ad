//! Takes over a data directory of format 1, which has the state in `state` and a snapshot file of each group in `snapshots`.
//!
//! Snapshot and log have all of the state, so `state` is not read. Every step may be repeated after a crash.

use std::fs::{self, File};
use std::io::{BufReader, ErrorKind, Read as _};
use std::path::Path;

use covey_log::space::Space;
use covey_types::GroupId;

use super::snapshot::Receiver;
use super::state_store::{GroupStore, View};
use super::types::StoreError;

/// First bytes of a snapshot file. Its frames follow.
const MAGIC: &[u8] = b"COVEYSN1";
/// Bytes of a frame before its payload: length and checksum.
const FRAME_HEAD: u64 = 8;

/// Installs the snapshot files of a group that are newer than its state, and removes them.
pub(super) fn import_snapshots(data: &Path, group: GroupId, store: &GroupStore) -> Result<(), StoreError> {
    let (dir, prefix) = (data.join("snapshots"), format!("g{}-", group.get()));
    let entries = match fs::read_dir(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(StoreError::file("read", &dir))?,
    };
    for entry in entries {
        let entry = entry.map_err(StoreError::file("read", &dir))?;
        let (name, path) = (entry.file_name(), entry.path());
        if name.to_string_lossy().starts_with(&prefix) && path.extension().is_some_and(|kind| kind == "snap") {
            make_room(data, &path)?;
            let snapshot = read(&path, Receiver::new(group, store)?)?;
            if snapshot.applied.last > store.last_checkpoint() {
                store.install(&snapshot)?;
                tracing::info!(%group, "imported the snapshot of an earlier version");
            }
            fs::remove_file(&path).map_err(StoreError::file("remove", &path))?;
        }
    }
    Ok(())
}

/// Removes `state` if the volume lacks the room to import a file. Otherwise it stays until the groups have started.
fn make_room(data: &Path, file: &Path) -> Result<(), StoreError> {
    let needed = file.metadata().map_err(StoreError::file("read", file))?.len().saturating_mul(2);
    if Space::read(data).is_ok_and(|space| space.free < needed) { remove(&data.join("state")) } else { Ok(()) }
}

fn read(path: &Path, mut receiver: Receiver) -> Result<View, StoreError> {
    let mut file = BufReader::new(File::open(path).map_err(StoreError::file("open", path))?);
    let mut take = |length: u64| {
        let mut bytes = Vec::new();
        file.by_ref().take(length).read_to_end(&mut bytes).map_err(StoreError::file("read", path))?;
        Ok::<_, StoreError>(bytes)
    };
    if take(MAGIC.len() as u64)? != MAGIC {
        return Err(StoreError::Snapshot);
    }
    loop {
        let head = take(FRAME_HEAD)?;
        let Some(length) = head.first_chunk().copied().map(u32::from_be_bytes) else { return receiver.finish() };
        receiver.take([head, take(length.into())?].concat().into())?;
    }
}

/// Removes the directories of format 1. Called when all groups have started without them.
pub(super) fn remove_leftovers(data: &Path) -> Result<(), StoreError> {
    ["state", "state.torn", "snapshots"].into_iter().try_for_each(|name| remove(&data.join(name)))
}

fn remove(dir: &Path) -> Result<(), StoreError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(StoreError::file("remove", dir)),
    }
}
