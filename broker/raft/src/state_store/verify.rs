//! Opens a tree, and verifies the parts that lsm-tree does not (docs/adr/0072-damaged-disks.md).
//!
//! ```text
//!  current     number of the manifest (u64), its XXH3 checksum (u128), 0; little-endian
//!  v12         manifest 12: the tables, and which of them is newer
//!  tables/5    blocks of rows, of the index and of the Bloom filter, each with a checksum
//! ```
//!
//! lsm-tree 3.1 writes the checksum of the manifest, but never reads it. With a flipped bit there it returns outdated rows, or
//! deletes tables. It verifies a block when it reads it. A start reads all rows, but that needs no filter.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use bytes::Buf as _;
use lsm_tree::file::{CURRENT_VERSION_FILE, TABLES_FOLDER};
use lsm_tree::table::Block;
use lsm_tree::{AbstractTree as _, AnyTree, CompressionType, Config, Table};
use xxhash_rust::xxh3::xxh3_128;

use crate::types::StoreError;

/// Opens or creates the tree in `dir`. Blocks.
///
/// # Errors
/// Returns [`StoreError::Lost`] if a file is missing or damaged.
pub(super) fn open(dir: &Path, config: Config) -> Result<AnyTree, StoreError> {
    let tables = count_tables(&dir.join(TABLES_FOLDER))?;
    let pointer = dir.join(CURRENT_VERSION_FILE);
    let Some(current) = read(&pointer)? else {
        // A new tree makes that file durable before it writes a table.
        if tables > 0 {
            return Err(StoreError::lost(&pointer, "is missing"));
        }
        return Ok(config.open()?);
    };
    verify_manifest(dir, &current)?;
    let tree = config.open().map_err(|error| read_error(dir, error))?;
    for table in tree.current_version().iter_tables() {
        verify_filter(table).map_err(|error| read_error(&table.path, error))?;
    }
    Ok(tree)
}

/// Returns the content of a file; `None` if it does not exist.
pub(super) fn read(path: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StoreError::file("read", path)(error)),
    }
}

/// Counts the tables in a directory, which need not exist. Fails at any other file, because lsm-tree would report that as damage.
fn count_tables(dir: &Path) -> Result<usize, StoreError> {
    let mut entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        entries => entries.map_err(StoreError::file("read", dir))?,
    };
    entries.try_fold(0, |count, entry| {
        let entry = entry.map_err(StoreError::file("read", dir))?;
        if entry.file_name().to_string_lossy().parse::<u64>().is_err() {
            return Err(StoreError::file("read", &entry.path())(io::Error::other(
                "it is not a table; move it elsewhere",
            )));
        }
        Ok(count + 1)
    })
}

fn verify_manifest(dir: &Path, mut current: &[u8]) -> Result<(), StoreError> {
    let (Ok(number), Ok(checksum)) = (current.try_get_u64_le(), current.try_get_u128_le()) else {
        return Err(StoreError::lost(&dir.join(CURRENT_VERSION_FILE), "is truncated"));
    };
    let path = dir.join(format!("v{number}"));
    let manifest = read(&path)?.ok_or_else(|| StoreError::lost(&path, "is missing"))?;
    if xxh3_128(&manifest) != checksum {
        return Err(StoreError::lost(&path, "does not match its checksum"));
    }
    Ok(())
}

/// Reads the blocks of a table's filter. Otherwise the node would start, and end each time that it looks a message up.
fn verify_filter(table: &Table) -> lsm_tree::Result<()> {
    let Some(filter) = table.regions.filter else { return Ok(()) };
    let mut file = File::open(&*table.path)?;
    file.seek(SeekFrom::Start(*filter.offset()))?;
    let mut blocks = BufReader::new(file.take(filter.size().into()));
    while !blocks.fill_buf()?.is_empty() {
        Block::from_reader(&mut blocks, CompressionType::None)?;
    }
    Ok(())
}

/// Tells damage below `path` from other failures of a read.
fn read_error(path: &Path, error: lsm_tree::Error) -> StoreError {
    match error {
        // These two mean an offset outside of the file.
        lsm_tree::Error::Io(error) if !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidInput) => {
            StoreError::file("read", path)(error)
        }
        lsm_tree::Error::InvalidVersion(_) => StoreError::Decode(error.into()),
        _ => StoreError::lost(path, &format!("cannot be read ({error})")),
    }
}
