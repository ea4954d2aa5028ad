//! Writes log lines without waiting for their reader (docs/adr/0049-log-output.md).
//!
//! In a container, standard error is a pipe. Its reader stops while the disk of the machine hangs or the container runtime is stuck. A
//! thread that waits for it serves no client, and a broker that has to end could not write why.
//!
//! The pipe itself is the buffer, so the lines that it has taken survive a crash of the process.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt as _;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::{PIPE_BUF, fcntl_getpipe_size, fcntl_setpipe_size};

/// Size in bytes to which a pipe is enlarged: the most that Linux grants without privileges, and about 4,000 lines.
const PIPE_BYTES: usize = 1 << 20;

/// Destination of log lines. Each write is one line. If it is a pipe and full, lines are dropped and counted.
#[derive(Debug)]
pub(super) struct Output {
    file: File,
    is_pipe: bool,
    /// Locked during each write, so that no other thread takes the room that was found.
    dropped: Mutex<Dropped>,
}

#[derive(Debug, Default)]
struct Dropped {
    /// Number of lines that were dropped, wholly or in part, and not yet reported.
    lines: u64,
    /// The last line in the pipe lacks its end.
    is_cut: bool,
}

impl Output {
    /// Returns an output to a duplicate of `destination`.
    ///
    /// # Errors
    /// If the descriptor cannot be duplicated or examined.
    pub(super) fn new(destination: impl AsFd) -> io::Result<Self> {
        let file = File::from(destination.as_fd().try_clone_to_owned()?);
        let is_pipe = file.metadata()?.file_type().is_fifo();
        if is_pipe && fcntl_getpipe_size(&file).is_ok_and(|bytes| bytes < PIPE_BYTES) {
            // Fails if the user's pipes are at their common limit. A smaller pipe only drops lines earlier.
            fcntl_setpipe_size(&file, PIPE_BYTES).ok();
        }
        Ok(Self { file, is_pipe, dropped: Mutex::default() })
    }

    /// Returns the number of lines that were dropped since the last report; `None` if there are none or the pipe is still full.
    pub(super) fn take_dropped(&self) -> Option<u64> {
        let mut dropped = self.dropped.lock();
        (dropped.lines > 0 && self.has_room()).then(|| std::mem::take(&mut dropped.lines))
    }

    /// Writes a line, including its line feed.
    pub(super) fn write_line(&self, line: &[u8]) {
        let mut dropped = self.dropped.lock();
        if dropped.is_cut && self.write_part(b"\n") {
            dropped.is_cut = false;
        }
        let parts =
            if dropped.is_cut { 0 } else { line.chunks(PIPE_BUF).take_while(|part| self.write_part(part)).count() };
        if parts * PIPE_BUF < line.len() {
            dropped.lines += 1;
            dropped.is_cut |= parts > 0;
        }
    }

    /// Writes at most [`PIPE_BUF`] bytes, and returns whether they were written.
    fn write_part(&self, part: &[u8]) -> bool {
        self.has_room() && (&self.file).write_all(part).is_ok()
    }

    /// Returns whether a write of [`PIPE_BUF`] bytes would not wait for a reader (pipe(7)). `O_NONBLOCK` is no alternative: it would
    /// also hold for other processes that write to this pipe.
    fn has_room(&self) -> bool {
        let mut pipe = [PollFd::new(&self.file, PollFlags::OUT)];
        !self.is_pipe || poll(&mut pipe, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    }
}

impl Write for &Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_line(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{PipeReader, Read as _};

    use super::*;

    /// Returns all that the pipe holds.
    fn drain(mut reader: &PipeReader) -> String {
        let mut bytes = vec![0; usize::try_from(rustix::io::ioctl_fionread(reader).unwrap()).unwrap()];
        reader.read_exact(&mut bytes).unwrap();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn lines_that_a_full_pipe_does_not_take_are_counted_and_reported_once_it_has_room() {
        let (reader, writer) = io::pipe().unwrap();
        let output = Output::new(writer).unwrap();
        let line = |number| format!("{number:0255}\n");
        (0..5000).for_each(|number| output.write_line(line(number).as_bytes()));
        assert_eq!(output.take_dropped(), None);

        let taken = drain(&reader);
        let count = taken.lines().count();
        assert!(count > 4000, "{count} lines");
        assert!(taken == (0..count).map(line).collect::<String>());
        assert_eq!([output.take_dropped(), output.take_dropped()], [Some(5000 - count as u64), None]);
    }

    #[test]
    fn the_line_after_one_that_was_cut_begins_on_its_own() {
        let (reader, writer) = io::pipe().unwrap();
        let output = Output::new(writer).unwrap();
        output.write_line(format!("{}\n", "a".repeat(2 * PIPE_BYTES)).as_bytes());
        output.write_line(b"dropped\n");
        assert!(drain(&reader).bytes().all(|byte| byte == b'a'));
        output.write_line(b"next\n");
        assert_eq!((drain(&reader).as_str(), output.take_dropped()), ("\nnext\n", Some(2)));
    }

    #[test]
    fn a_file_takes_every_line() {
        let file = tempfile::tempfile().unwrap();
        let output = Output::new(&file).unwrap();
        output.write_line(&vec![b'a'; 2 * PIPE_BYTES]);
        assert_eq!((file.metadata().unwrap().len(), output.take_dropped()), (2 << 20, None));
    }
}
