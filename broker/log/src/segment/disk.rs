//! File operations of the log, behind a trait.
//!
//! Production uses [`OsDisk`]; tests use a simulated disk that tears writes,
//! loses what was not synced, and fails. Invariant: the log accesses the disk only through this trait.

use std::ffi::OsString;
use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// File operations in a directory.
pub trait Disk: Debug + Send + Sync {
    /// Returns the names in a directory; `None` if it does not exist.
    fn list(&self, dir: &Path) -> io::Result<Option<Vec<OsString>>>;
    /// Creates a directory and fsyncs its parent.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Reads a part of a file. It is an error if the file ends before.
    fn read_part(&self, path: &Path, bytes: Range<u64>) -> io::Result<Vec<u8>>;
    /// Creates an empty file for appending; an existing one is truncated.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Writes bytes over those of a file from `offset` on, ends the file behind them, and opens it for appending. Durable after
    /// [`DiskFile::sync`].
    fn overwrite(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file, replacing an existing one. Durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Unlinks a file. Durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file in which each append continues the one before.
pub trait DiskFile: Debug + Send {
    /// Appends all bytes.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Writes this many zeros behind the appended bytes. The next appends overwrite them. After an error some may be written.
    fn zero_ahead(&mut self, bytes: u64) -> io::Result<()>;
    /// Makes all written bytes and the length durable.
    fn sync(&mut self) -> io::Result<()>;
}

/// File operations of the operating system.
#[derive(Clone, Copy, Debug)]
pub struct OsDisk;

impl Disk for OsDisk {
    fn list(&self, dir: &Path) -> io::Result<Option<Vec<OsString>>> {
        match fs::read_dir(dir) {
            Ok(entries) => {
                entries.map(|entry| entry.map(|entry| entry.file_name())).collect::<io::Result<_>>().map(Some)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir(dir)?;
        match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => self.sync_dir(parent),
            _ => self.sync_dir(Path::new(".")),
        }
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn read_part(&self, path: &Path, bytes: Range<u64>) -> io::Result<Vec<u8>> {
        let mut part = vec![0; usize::try_from(bytes.end.saturating_sub(bytes.start)).map_err(io::Error::other)?];
        File::open(path)?.read_exact_at(&mut part, bytes.start)?;
        Ok(part)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
        Ok(Box::new(OsFile(file)))
    }

    fn overwrite(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<Box<dyn DiskFile>> {
        let mut file = OpenOptions::new().write(true).open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        file.write_all(bytes)?;
        let end = file.stream_position()?;
        file.set_len(end)?;
        Ok(Box::new(OsFile(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        crate::fs::sync_dir(dir)
    }
}

#[derive(Debug)]
struct OsFile(File);

impl DiskFile for OsFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    // Not fallocate: the first write into each of its blocks changes metadata too.
    fn zero_ahead(&mut self, bytes: u64) -> io::Result<()> {
        let (end, zeros) = (self.0.stream_position()?, vec![0; usize::try_from(bytes).map_err(io::Error::other)?]);
        self.0.write_all_at(&zeros, end)
    }

    // fdatasync also flushes the length, since the data cannot be read without it.
    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }
}
