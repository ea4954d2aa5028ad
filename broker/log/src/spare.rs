//! The spare file: space that a broker holds while its volume has room, and frees when it starts on a full one.
//!
//! A broker must write to start, and to deliver what is queued. The reserve does not keep other writers away, and all replicas
//! of a queue fill up together. Invariant: the file has no content, so it may be deleted at any time.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use covey_contract::config;
use rustix::fs::{FallocateFlags, fallocate};

use crate::space::Space;

/// Name of the file in the data directory.
const FILE: &str = "spare";
/// Size of the file on a volume from 1 GiB on. After a start the state store may write a checkpoint for each of ten groups.
const MAX_BYTES: u64 = 128 << 20;

fn size(space: Space) -> u64 {
    MAX_BYTES.min(space.capacity / 8)
}

/// Returns whether the file fits with as much again above the reserve, so that it is not itself the cause of a refusal.
fn fits(space: Space, config: &config::Storage) -> bool {
    space.free >= space.reserve(config).saturating_add(2 * size(space))
}

/// Makes the file in a data directory, unless it is there or the volume has too little room.
///
/// # Errors
/// A file operation failed, or the file system cannot allocate space ahead.
pub fn keep(dir: &Path, config: &config::Storage) -> io::Result<()> {
    let (path, space) = (dir.join(FILE), Space::read(dir).map_err(io::Error::other)?);
    if !fits(space, config) || path.metadata().is_ok_and(|file| file.len() >= size(space)) {
        return Ok(());
    }
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    Ok(fallocate(file, FallocateFlags::empty(), 0, size(space))?)
}

/// Returns whether less than the size of the file is free, so that a start may lack room.
///
/// # Errors
/// The free space cannot be read.
pub fn is_needed(dir: &Path) -> io::Result<bool> {
    Space::read(dir).map(|space| space.free < size(space)).map_err(io::Error::other)
}

/// Deletes the file if it [is needed](is_needed). Returns whether it was deleted.
///
/// # Errors
/// A file operation failed.
pub fn release_if_needed(dir: &Path) -> io::Result<bool> {
    let path = dir.join(FILE);
    if !is_needed(dir)? || !path.exists() {
        return Ok(false);
    }
    fs::remove_file(path).map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_file_is_made_only_well_above_the_reserve() {
        let has_room = |free, capacity| fits(Space { free, capacity }, &config::Storage::default());
        assert!(has_room(1256 * MIB, 10_000 * MIB) && !has_room(1255 * MIB, 10_000 * MIB));
        assert!(has_room(280 * MIB, 800 * MIB) && !has_room(279 * MIB, 800 * MIB));
    }
}
