//! A log that is never read. A sync is one system call, which bypasses the page cache and changes no metadata.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::fs::OFlags;

/// Alignment of the address, the length and the offset of a direct write, in bytes.
const BLOCK: usize = 4096;
/// Bytes of the file. Writes go round in it.
const FILE_BYTES: usize = 16 << 20;
/// Most bytes of one sync.
const SYNC_BYTES: usize = 1 << 20;

/// Counters of the syncs so far.
#[derive(Debug, Default)]
pub(crate) struct Syncs {
    count: AtomicU64,
    nanoseconds: AtomicU64,
}

impl Syncs {
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    pub(crate) fn time(&self) -> Duration {
        Duration::from_nanos(self.nanoseconds.load(Relaxed))
    }
}

pub(crate) struct Log {
    file: File,
    offset: usize,
    /// Has the unsynced bytes from `start` to `end`. `start` is aligned.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    syncs: Arc<Syncs>,
}

impl Log {
    /// Creates the file at its full size.
    pub(crate) fn create(path: &str) -> Result<Self> {
        std::fs::write(path, vec![0; FILE_BYTES])?;
        let flags = i32::try_from((OFlags::DIRECT | OFlags::DSYNC).bits())?;
        let file = OpenOptions::new().write(true).custom_flags(flags).open(path)?;
        file.sync_all()?;
        let buffer = vec![0; SYNC_BYTES + BLOCK];
        let start = buffer.as_ptr().align_offset(BLOCK);
        Ok(Self { file, offset: 0, buffer, start, end: start, syncs: Arc::default() })
    }

    pub(crate) fn syncs(&self) -> Arc<Syncs> {
        self.syncs.clone()
    }

    /// Adds bytes to the next sync.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        let place = self.buffer.get_mut(self.end..self.end + bytes.len()).context("too many bytes for one sync")?;
        place.copy_from_slice(bytes);
        self.end += bytes.len();
        Ok(())
    }

    /// Blocks until the appended bytes are durable.
    #[expect(clippy::disallowed_types, reason = "this program has no runtime")]
    pub(crate) fn sync(&mut self) -> Result<()> {
        let length = (self.end - self.start).next_multiple_of(BLOCK);
        if length == 0 {
            return Ok(());
        }
        if self.offset + length > FILE_BYTES {
            self.offset = 0;
        }
        let blocks = self.buffer.get(self.start..self.start + length).context("too many bytes for one sync")?;
        let began = std::time::Instant::now();
        self.file.write_all_at(blocks, self.offset as u64)?;
        self.syncs.nanoseconds.fetch_add(u64::try_from(began.elapsed().as_nanos())?, Relaxed);
        self.syncs.count.fetch_add(1, Relaxed);
        (self.offset, self.end) = (self.offset + length, self.start);
        Ok(())
    }
}
