//! The writer thread: the only code that changes an opened log.
//!
//! It takes what is queued, writes one frame, fsyncs, records what is durable, and runs the callbacks. Between batches
//! it starts new segments and unlinks old ones. Invariant: it stops at the first failure. It marks the log as failed,
//! calls [`Options::on_fatal`](super::Options::on_fatal), and answers all submissions with the error.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

use super::disk::{Disk, DiskFile};
use super::format::{FrameBuffer, HEADER_BYTES, Header};
use super::group::{Mark, evict};
use super::ledger::Ledger;
use super::{Error, Options, Record, Shared, Submission, segment_name, temporary_path};

/// Least number of frames like the present one that have to fit into the zeros.
const FRAMES_IN_ZEROS: u64 = 8;
/// Estimated bytes of a submission in a frame, besides its payload.
const SUBMISSION_BYTES: usize = 64;

/// Segment to which the writer appends.
#[derive(Debug)]
pub(super) struct Current {
    /// The open file.
    file: Box<dyn DiskFile>,
    /// Number and salt of the segment.
    header: Header,
    /// Bytes of the header and the frames.
    bytes: u64,
    /// Offset up to which zeros were written.
    zeroed: u64,
}

impl Current {
    /// Writes a segment under a temporary name, fsyncs and renames it durably.
    fn write(disk: &dyn Disk, dir: &Path, header: Header, bytes: &[u8]) -> io::Result<Self> {
        let temporary = temporary_path(dir, header.seq);
        let write = || {
            let mut file = disk.create(&temporary)?;
            file.append(bytes)?;
            file.sync()?;
            disk.rename(&temporary, &dir.join(segment_name(header.seq)))?;
            disk.sync_dir(dir)?;
            Ok(file)
        };
        match write() {
            Ok(file) => Ok(Self { file, header, bytes: u64::try_from(bytes.len()).unwrap_or(u64::MAX), zeroed: 0 }),
            Err(error) => {
                // On a full disk the space would be missed. A file that stays is removed at the next start.
                if let Err(error) = disk.remove(&temporary) {
                    tracing::debug!(%error, "half-written segment stays until the next start");
                }
                Err(error)
            }
        }
    }

    /// Opens a segment whose last valid frame begins at `offset`: writes the frame again in its place, drops what follows it, and
    /// makes the file and its name durable.
    pub(super) fn resume(disk: &dyn Disk, dir: &Path, header: Header, offset: u64, frame: &[u8]) -> io::Result<Self> {
        let mut file = disk.overwrite(&dir.join(segment_name(header.seq)), offset, frame)?;
        file.sync()?;
        disk.sync_dir(dir)?;
        let bytes = offset.saturating_add(u64::try_from(frame.len()).unwrap_or(u64::MAX));
        Ok(Self { file, header, bytes, zeroed: 0 })
    }

    /// Appends a frame and returns its bytes. If the file grows by a small one, zeros follow it.
    fn append(&mut self, frame: &[u8], options: &Options) -> io::Result<u64> {
        self.file.append(frame)?;
        let written = u64::try_from(frame.len()).unwrap_or(u64::MAX);
        self.bytes = self.bytes.saturating_add(written);
        // Zeros double the bytes that are written, which pays off only if they serve many frames.
        if self.bytes > self.zeroed && written <= options.zeroed_bytes / FRAMES_IN_ZEROS {
            // Frames replace all of them before the segment is full.
            let zeros = options.zeroed_bytes.min(options.segment_bytes.saturating_sub(self.bytes));
            self.zeroed = self.bytes.saturating_add(zeros);
            // A volume without room for them may have room for frames. The next fsync reports a failing disk.
            if let Err(error) = self.file.zero_ahead(zeros) {
                tracing::debug!(%error, "failed to write zeros ahead of the log");
            }
        }
        Ok(written)
    }

    /// Makes this the current segment of a ledger.
    pub(super) fn begin_in(&self, ledger: &mut Ledger) {
        ledger.begin(self.header, self.bytes);
    }
}

/// Creates a segment that contains only a checkpoint.
pub(super) fn create_segment(
    disk: &dyn Disk,
    dir: &Path,
    seq: u64,
    marks: &BTreeMap<u16, Mark>,
) -> io::Result<Current> {
    let header = Header { seq, salt: rand::random() };
    let mut frame = FrameBuffer::default();
    frame.clear();
    let marks: Vec<_> = marks.iter().collect();
    frame.push(&marks).map_err(io::Error::other)?;
    let mut bytes = header.encode();
    let offset = u64::try_from(HEADER_BYTES).unwrap_or(u64::MAX);
    bytes.extend_from_slice(frame.finish(header.salt, offset).ok_or(io::ErrorKind::FileTooLarge)?);
    Current::write(disk, dir, header, &bytes)
}

/// Next action of the writer.
enum Work {
    /// Write these submissions as one frame.
    Write(Vec<Submission>),
    /// Unlink the segment with this number.
    Unlink(u64),
    /// End the thread.
    Stop,
}

/// Writes what was submitted to a log.
pub struct Writer {
    /// Queue and segments.
    shared: Arc<Shared>,
    /// Segment to which it appends.
    current: Current,
    /// Marks of every group after the last written record: the content of a checkpoint at this point.
    marks: BTreeMap<u16, Mark>,
    /// Buffer of the frame.
    frame: FrameBuffer,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").field("dir", &self.shared.dir).finish_non_exhaustive()
    }
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, current: Current, marks: BTreeMap<u16, Mark>) -> Self {
        Self { shared, current, marks, frame: FrameBuffer::default() }
    }

    /// Runs until the log is closed or fails.
    pub(super) fn run(mut self) {
        // After a panic in a callback the groups must not wait for an fsync that will never happen.
        let guard = PanicGuard { shared: Arc::clone(&self.shared) };
        while self.work() {}
        drop(guard);
    }

    /// Writes one frame or unlinks one segment, if there is such work and the log has not failed.
    pub fn step(&mut self) {
        let is_removable = self.shared.ledger.lock().removable().is_some();
        let has_work = {
            let state = self.shared.state.lock();
            state.failed.is_none() && (is_removable || state.closing || !state.queue.is_empty())
        };
        if has_work {
            self.work();
        }
    }

    /// Waits for work and does it. Returns `false` if the log is closed or has failed.
    fn work(&mut self) -> bool {
        let (result, batch) = match self.next_work() {
            Work::Write(batch) => (self.write(&batch), batch),
            Work::Unlink(seq) => (self.unlink(seq), Vec::new()),
            Work::Stop => return false,
        };
        self.shared.operation.end();
        if let Err(error) = result {
            fail(&self.shared, &error, batch);
            return false;
        }
        for submission in batch {
            submission.finish(Ok(()));
        }
        true
    }

    /// Waits for work. Submissions take precedence over unlinking, which is done one segment at a time.
    fn next_work(&self) -> Work {
        let removable = self.shared.ledger.lock().removable();
        let mut state = self.shared.state.lock();
        loop {
            if !state.queue.is_empty() {
                let mut batch = Vec::new();
                let mut bytes = 0_usize;
                while bytes < self.shared.options.batch_bytes
                    && let Some(submission) = state.queue.pop_front()
                {
                    bytes = bytes.saturating_add(submission.bytes);
                    batch.push(submission);
                }
                return Work::Write(batch);
            }
            if let Some(seq) = removable {
                return Work::Unlink(seq);
            }
            if state.closing {
                let records = state.take_lazy();
                if records.is_empty() {
                    return Work::Stop;
                }
                return Work::Write(vec![Submission { records, bytes: 0, done: None }]);
            }
            self.shared.work.wait(&mut state);
        }
    }

    fn write(&mut self, batch: &[Submission]) -> Result<(), Error> {
        let is_full = self.current.bytes >= self.shared.options.segment_bytes;
        if is_full {
            self.shared.operation.begin();
            self.roll().map_err(|source| failed("start a segment of", source))?;
            self.unlink_purged()?;
        }
        self.shared.operation.begin();
        self.frame.clear();
        self.frame.reserve(batch.iter().map(|submission| submission.bytes + SUBMISSION_BYTES).sum());
        for record in batch.iter().flat_map(|submission| &submission.records) {
            self.frame.push(record).map_err(|source| failed("encode", io::Error::other(source)))?;
            self.marks.entry(record.group()).or_default().step(record)?;
        }
        let frame = self.frame.finish(self.current.header.salt, self.current.bytes);
        let frame = frame.ok_or_else(|| failed("encode", io::ErrorKind::FileTooLarge.into()))?;
        let written = self.current.append(frame, &self.shared.options).map_err(|source| failed("write", source))?;
        let started = Instant::now();
        self.current.file.sync().map_err(|source| failed("sync", source))?;
        (self.shared.options.on_sync)(started.elapsed());
        self.frame.shrink();
        self.shared.ledger.lock().add_frame(written, batch.iter().flat_map(|submission| &submission.records));
        if is_full {
            self.evict();
        }
        Ok(())
    }

    /// Drops the entries of older segments from memory. Called when all that was taken from the queue is in the ledger.
    fn evict(&self) {
        let mut evictable = self.shared.ledger.lock().evictable();
        let mut state = self.shared.state.lock();
        for record in state.queue.iter().flat_map(|submission| &submission.records) {
            // Memory may have other entries at these indexes than the segments.
            if let Record::Truncate { group, .. } = record {
                evictable.remove(group);
            }
        }
        evict(&mut state.groups, evictable);
    }

    /// Starts a new segment.
    fn roll(&mut self) -> io::Result<()> {
        let seq = self.current.header.seq.saturating_add(1);
        self.current = create_segment(self.shared.options.disk.as_ref(), &self.shared.dir, seq, &self.marks)?;
        self.current.begin_in(&mut self.shared.ledger.lock());
        Ok(())
    }

    /// Unlinks all removable segments. Under constant load the writer has no other opportunity.
    fn unlink_purged(&self) -> Result<(), Error> {
        loop {
            let removable = self.shared.ledger.lock().removable();
            match removable {
                Some(seq) => self.unlink(seq)?,
                None => return Ok(()),
            }
        }
    }

    /// Unlinks the oldest segment. The directory is fsynced each time, so that a crash cannot restore an older segment
    /// without the following ones.
    fn unlink(&self, seq: u64) -> Result<(), Error> {
        self.shared.operation.begin();
        let disk = self.shared.options.disk.as_ref();
        disk.remove(&self.shared.dir.join(segment_name(seq)))
            .map_err(|source| failed("remove a segment of", source))?;
        disk.sync_dir(&self.shared.dir).map_err(|source| failed("remove a segment of", source))?;
        self.shared.ledger.lock().remove_oldest();
        Ok(())
    }
}

/// Number of the writer's file operation: odd while one is in progress. Only the writer changes it.
#[derive(Debug, Default)]
pub(super) struct Operation(AtomicU64);

impl Operation {
    /// Begins an operation, and ends the one in progress if there is one.
    fn begin(&self) {
        self.0.store((self.0.load(Ordering::Relaxed) + 1) | 1, Ordering::Relaxed);
    }

    /// Ends the operation in progress.
    fn end(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of the operation in progress; `None` if there is none.
    pub(super) fn current(&self) -> Option<u64> {
        Some(self.0.load(Ordering::Relaxed)).filter(|number| number % 2 == 1)
    }
}

fn failed(operation: &'static str, source: io::Error) -> Error {
    Error::Failed { operation, source: Arc::new(source) }
}

/// Marks the log as failed and answers all submissions. The hook is called first, so that the process ends before a
/// caller sees the error.
fn fail(shared: &Shared, error: &Error, batch: Vec<Submission>) {
    let queued = {
        let mut state = shared.state.lock();
        state.failed = Some(error.clone());
        std::mem::take(&mut state.queue)
    };
    tracing::error!(%error, "the log failed");
    (shared.options.on_fatal)(error);
    for submission in batch.into_iter().chain(queued) {
        submission.finish(Err(error.clone()));
    }
}

/// Marks the log as failed if the writer panics.
struct PanicGuard {
    shared: Arc<Shared>,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = failed("serve", io::Error::other("the writer panicked"));
            fail(&self.shared, &error, Vec::new());
        }
    }
}
