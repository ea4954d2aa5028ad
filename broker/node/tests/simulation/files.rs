//! Real files of the machines (state store and marker): which parts of them are durable, and what a power cut leaves.
//!
//! `preload.c` hands each fsync to a thread of this module, and waits for its answer. An fsync makes the content of a file or the
//! entries of a directory durable, and nothing else. The directory of a machine is a volume, so it needs no entry.
//!
//! Invariant: the files are on a tmpfs, which never uses the number of an inode twice.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::disk::Unsynced;
use crate::history::count;

/// Name of the count of checkpoints, compactions and received snapshots that a crash has interrupted.
pub(crate) const INTERRUPTED: &str = "interrupted writes of the state";

static STATE: Mutex<State> =
    Mutex::new(State { contents: BTreeMap::new(), entries: BTreeMap::new(), fsyncs_left: None, failed: None });

struct State {
    /// Content of each file at its last fsync, by inode.
    contents: BTreeMap<u64, Vec<u8>>,
    /// Entries of each directory at its last fsync, by inode.
    entries: BTreeMap<u64, BTreeMap<OsString, Inode>>,
    /// Number of fsyncs that still succeed; `None` if all do.
    fsyncs_left: Option<u32>,
    /// Path of the first fsync that has failed.
    failed: Option<PathBuf>,
}

#[derive(Clone, Copy)]
struct Inode {
    number: u64,
    is_dir: bool,
}

impl Inode {
    fn of(path: &Path) -> Self {
        let metadata = fs::metadata(path).unwrap();
        Self { number: metadata.ino(), is_dir: metadata.is_dir() }
    }
}

/// Starts the thread that answers the fsyncs of this process.
pub(crate) fn install() {
    let listener = UnixListener::bind("fsyncs").unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut descriptor = [0; 4];
        while stream.read_exact(&mut descriptor).is_ok() {
            let path = format!("/proc/self/fd/{}", i32::from_ne_bytes(descriptor));
            let is_synced = STATE.lock().fsync(Path::new(&path));
            stream.write_all(&[u8::from(is_synced)]).unwrap();
        }
    });
}

/// Runs `work` and counts its fsyncs down from `left`, unless that is `None`. At zero they fail, which ends the write that is
/// under way. Returns whether one has failed; the process must then end before a task sees the error.
pub(crate) fn limit_fsyncs(left: &mut Option<u32>, work: impl FnOnce()) -> bool {
    STATE.lock().fsyncs_left = *left;
    work();
    let mut state = STATE.lock();
    *left = state.fsyncs_left.take();
    let Some(path) = state.failed.take() else { return false };
    tracing::info!(path = %path.display(), "write interrupted");
    if path.iter().any(|part| part == "rows") {
        count(INTERRUPTED);
    }
    true
}

/// Turns the directory of a machine into what a crash leaves. Its process must have ended.
pub(crate) fn crash(dir: &Path, unsynced: Unsynced) {
    let kept = match unsynced {
        Unsynced::Kept => return,
        Unsynced::Lost | Unsynced::FirstNameBack => None,
        Unsynced::Prefix(bytes) => Some(bytes),
        Unsynced::Holes(_) => Some(0),
    };
    if dir.exists() {
        let survivors = dir.with_extension("cut");
        STATE.lock().copy_survivors(dir, Inode::of(dir), &survivors, kept);
        replace(dir, &survivors);
    }
}

/// Moves another directory into the place of a machine's, and makes all of it durable.
pub(crate) fn replace(dir: &Path, other: &Path) {
    remove(dir);
    fs::rename(other, dir).unwrap();
    STATE.lock().record_tree(dir);
}

/// Removes the directory of a machine, if it has one.
pub(crate) fn remove(dir: &Path) {
    if dir.exists() {
        fs::remove_dir_all(dir).unwrap();
    }
}

fn list(dir: &Path) -> BTreeMap<OsString, Inode> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries
        .map(|entry| {
            // Unlike `Inode::of`, this needs no system call.
            let number = std::os::unix::fs::DirEntryExt::ino(&entry);
            (entry.file_name(), Inode { number, is_dir: entry.file_type().unwrap().is_dir() })
        })
        .collect()
}

impl State {
    /// Returns whether the fsync succeeds. `link` is the descriptor's entry in `/proc`.
    fn fsync(&mut self, link: &Path) -> bool {
        if self.fsyncs_left == Some(0) {
            self.failed.get_or_insert_with(|| fs::read_link(link).unwrap());
            return false;
        }
        self.fsyncs_left = self.fsyncs_left.map(|left| left - 1);
        self.record(link);
        true
    }

    fn record(&mut self, path: &Path) {
        let inode = Inode::of(path);
        if inode.is_dir {
            self.entries.insert(inode.number, list(path));
        } else {
            self.contents.insert(inode.number, fs::read(path).unwrap());
        }
    }

    fn record_tree(&mut self, path: &Path) {
        self.record(path);
        if path.is_dir() {
            for name in list(path).into_keys() {
                self.record_tree(&path.join(name));
            }
        }
    }

    /// Copies what was synced of a file or a tree. With `kept`, all names survive instead, and this many bytes that were appended
    /// to each file since its last fsync.
    fn copy_survivors(&self, from: &Path, inode: Inode, to: &Path, kept: Option<usize>) {
        if inode.is_dir {
            fs::create_dir(to).unwrap();
            let entries = if kept.is_some() { Some(list(from)) } else { self.entries.get(&inode.number).cloned() };
            for (name, child) in entries.unwrap_or_default() {
                self.copy_survivors(&from.join(&name), child, &to.join(&name), kept);
            }
        } else {
            let mut bytes = self.contents.get(&inode.number).cloned().unwrap_or_default();
            if let Some(kept) = kept {
                let written = fs::read(from).unwrap();
                let appended = written.strip_prefix(bytes.as_slice()).unwrap_or_default();
                bytes.extend(appended.iter().take(kept));
            }
            fs::write(to, bytes).unwrap();
        }
    }
}
