//! Records how far the log of each other node has been written, to detect a disk that was replaced by an older copy.
//!
//! A node says in each hello how far its log is durable, and repeats the hello while the log grows. A process that starts
//! with a shorter log runs on an older copy of the disk, for example on a volume that was restored from a snapshot: what
//! the node acknowledged after the copy was made is missing, and so are its votes. No node that knows this exchanges
//! anything but hellos with it, and the process ends.
//!
//! The knowledge is kept in a file, so that it survives a restart of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use covey_contract::proto::LogPosition;
use covey_log::segment::Position;
use covey_types::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// Name of the file in the data directory: CRC-32C of the rest (little-endian), then the disks in postcard.
const FILE: &str = "disks";
/// Permissions of the file, before the umask.
pub(super) const MODE: u32 = 0o666;

/// State of a node's disk, as its process has said last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Disk {
    /// Number of process starts on the disk.
    pub incarnation: u64,
    /// Random number of the process; `None` if it has not said it.
    pub process: Option<u64>,
    /// End of the durable log; `None` if no process has said it.
    pub log: Option<Position>,
}

impl Disk {
    pub(super) fn new(incarnation: u64, process: Option<u64>, log: Option<LogPosition>) -> Self {
        Self { incarnation, process, log: log.map(position) }
    }

    /// Returns what is known after a hello of the same disk, by a process that started with the log at `started`.
    fn succeeded_by(self, found: Self, started: Option<Position>) -> Result<Self, Outdated> {
        let is_same = found.incarnation == self.incarnation
            && self.process.zip(found.process).is_none_or(|(known, found)| known == found);
        if !is_same && found.incarnation <= self.incarnation {
            return Err(Outdated::Start { known: self.incarnation, found: found.incarnation });
        }
        // `covey recover` may have announced the start, without a process, before the process says hello.
        let is_new = self.process != found.process;
        match (self.log, started) {
            (Some(known), Some(found)) if is_new && found < known => Err(Outdated::Log { known, found }),
            _ => Ok(Self {
                process: found.process.or_else(|| self.process.filter(|_| is_same)),
                log: found.log.max(self.log),
                ..found
            }),
        }
    }
}

/// Returns the position of a message.
pub(super) fn position(log: LogPosition) -> Position {
    Position { segment: log.segment, bytes: log.bytes }
}

/// Reason why a process must not take part: its disk was further, or another process has started on it later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Outdated {
    #[error("this process is start {found} of the disk, and another process was start {known}")]
    Start { known: u64, found: u64 },
    #[error(
        "the log of this disk ended at byte {} of segment {}; it had reached byte {} of segment {} before",
        found.bytes, found.segment, known.bytes, known.segment
    )]
    Log { known: Position, found: Position },
}

/// Last known state of the disk of each other node.
#[derive(Debug, Default)]
pub(super) struct Disks {
    known: BTreeMap<NodeId, Disk>,
    /// Set if `known` has changed since it was saved.
    changed: bool,
}

impl Disks {
    /// Reads the file of a data directory. A damaged file is ignored: what it said is learnt again from the next hellos.
    pub(super) fn load(dir: &Path) -> Self {
        let path = dir.join(FILE);
        let known = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(BTreeMap::new()),
            Err(_) => None,
        };
        if known.is_none() {
            warn!(path = %path.display(), "failed to read what is known about the disks of the other nodes");
        }
        Self { known: known.unwrap_or_default(), changed: false }
    }

    /// Compares a node's disk with what is known about it, and remembers it. `started` is the end of its log when its process
    /// started: with an older copy it may have grown since then.
    ///
    /// # Errors
    /// Returns [`Outdated`] if the node's process must not take part. Nothing is remembered then.
    pub(super) fn judge(&mut self, node: NodeId, found: Disk, started: Option<Position>) -> Result<(), Outdated> {
        let latest = match self.known.get(&node) {
            Some(known) => known.succeeded_by(found, started)?,
            None => found,
        };
        self.changed |= self.known.insert(node, latest) != Some(latest);
        Ok(())
    }

    /// Returns the content for [`save`] if it has changed since the last call. Forgets the nodes that are not members;
    /// none are known before the cluster is formed.
    pub(super) fn take_changes(&mut self, members: &BTreeSet<NodeId>) -> Option<Vec<u8>> {
        self.known.retain(|node, _| members.is_empty() || members.contains(node));
        std::mem::take(&mut self.changed).then(|| encode(&self.known))
    }

    /// Takes note that the last changes were not saved.
    pub(super) fn not_saved(&mut self) {
        self.changed = true;
    }
}

/// Replaces the file of a data directory durably. Blocks.
pub(super) fn save(dir: &Path, content: &[u8]) -> io::Result<()> {
    covey_log::fs::replace(&dir.join(FILE), content, MODE)
}

/// Returns the content of a file with one value for each node: the checksum, then the map in postcard.
pub(super) fn encode<T: Serialize>(nodes: &BTreeMap<NodeId, T>) -> Vec<u8> {
    let nodes = covey_core::encode(nodes);
    [crc32c::crc32c(&nodes).to_le_bytes().as_slice(), &nodes].concat()
}

/// Reverses [`encode`]; `None` if the content is damaged.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<BTreeMap<NodeId, T>> {
    let (checksum, nodes) = bytes.split_first_chunk()?;
    let is_intact = u32::from_le_bytes(*checksum) == crc32c::crc32c(nodes);
    is_intact.then(|| postcard::from_bytes(nodes).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::new(7);

    fn at(segment: u64, bytes: u64) -> Position {
        Position { segment, bytes }
    }

    fn disk(incarnation: u64, process: impl Into<Option<u64>>, log: impl Into<Option<Position>>) -> Disk {
        Disk { incarnation, process: process.into(), log: log.into() }
    }

    /// Judges a disk whose log has not grown since its process started.
    fn judge(disks: &mut Disks, disk: Disk) -> Result<(), Outdated> {
        disks.judge(NODE, disk, disk.log)
    }

    #[test]
    fn a_restart_with_the_same_or_a_longer_log_is_accepted() {
        let mut disks = Disks::default();
        for found in [
            disk(1, 11, at(1, 100)),
            disk(1, 11, at(2, 50)),
            // Sent before the last one.
            disk(1, 11, at(1, 900)),
            disk(2, 12, at(2, 50)),
            disk(5, 13, at(3, 1)),
        ] {
            assert_eq!(judge(&mut disks, found), Ok(()), "{found:?}");
        }
    }

    #[test]
    fn an_older_copy_is_recognised_by_its_log_or_by_its_starts() {
        let mut disks = Disks::default();
        judge(&mut disks, disk(3, 11, at(2, 50))).unwrap();
        judge(&mut disks, disk(3, 11, at(2, 40))).unwrap();
        let shorter = Outdated::Log { known: at(2, 50), found: at(2, 49) };
        assert_eq!(judge(&mut disks, disk(4, 12, at(2, 49))), Err(shorter));
        let grown = disks.judge(NODE, disk(4, 12, at(9, 0)), Some(at(2, 49)));
        assert_eq!(grown, Err(shorter), "others have accepted it, and it has written since");
        // The copy was made before the last start, so the next one counts the same number again.
        assert_eq!(judge(&mut disks, disk(3, 13, at(9, 0))), Err(Outdated::Start { known: 3, found: 3 }));
        assert_eq!(judge(&mut disks, disk(2, 14, at(9, 0))), Err(Outdated::Start { known: 3, found: 2 }));
        assert_eq!(judge(&mut disks, disk(4, 15, at(2, 50))), Ok(()), "a refused process changes nothing");
        assert_eq!(disks.judge(NodeId::new(8), disk(1, 16, at(1, 0)), None), Ok(()), "another disk");
    }

    #[test]
    fn a_version_that_does_not_say_its_log_is_judged_by_its_starts_alone() {
        let mut disks = Disks::default();
        for (incarnation, process, log) in
            [(1, Some(11), Some(at(5, 0))), (2, None, None), (2, None, None), (3, None, None)]
        {
            judge(&mut disks, disk(incarnation, process, log)).unwrap();
        }
        assert!(judge(&mut disks, disk(2, None, None)).is_err());
        assert!(judge(&mut disks, disk(4, 12, at(4, 0))).is_err(), "what was known before stays known");
    }

    #[test]
    fn a_program_that_asks_for_the_process_beside_it_changes_nothing() {
        let mut disks = Disks::default();
        for (process, log) in [(Some(11), Some(at(1, 9))), (None, None), (Some(11), Some(at(1, 9)))] {
            judge(&mut disks, disk(1, process, log)).unwrap();
        }
        assert!(judge(&mut disks, disk(1, 12, at(1, 9))).is_err());
        judge(&mut disks, disk(2, None, None)).unwrap();
        assert!(judge(&mut disks, disk(2, 13, at(1, 8))).is_err(), "it was announced, and runs on an older copy");
        judge(&mut disks, disk(2, 14, at(1, 9))).unwrap();
    }

    #[test]
    fn the_file_keeps_its_content_and_a_damaged_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut disks = Disks::load(dir.path());
        judge(&mut disks, disk(300, 0x0123_4567, at(2, 50))).unwrap();
        disks.judge(NodeId::new(8), disk(1, 2, None), None).unwrap();
        let content = disks.take_changes(&BTreeSet::from([NODE])).unwrap();
        let recorded = [0xf2, 0xdd, 0x5b, 0x56, 1, 7, 0xac, 2, 1, 0xe7, 0x8a, 0x8d, 9, 1, 2, 50];
        assert_eq!(content, recorded, "{content:02x?}");
        assert_eq!(disks.take_changes(&BTreeSet::new()), None);
        save(dir.path(), &content).unwrap();
        assert_eq!(Disks::load(dir.path()).known, disks.known);
        for offset in 0..content.len() {
            let mut damaged = content.clone();
            damaged[offset] ^= 1;
            save(dir.path(), &damaged).unwrap();
            assert!(Disks::load(dir.path()).known.is_empty(), "byte {offset}");
        }
    }
}
