//! Access documents that may come into force: from the mounted Secret, from the operator's requests, and from the copy on the
//! data disk. [`super::Access`] decides whether they do.

use std::fs;
use std::io;
use std::path::Path;

use covey_contract::access::{Changes, Document, Error, FORMAT, INDEX_KEY, Index};
use covey_contract::proto::AccessChanges;
use serde::Deserialize;
use tracing::warn;

use super::users::Users;

/// File name of the copy of the last enforced document. It has two lines: the JSON, and its checksum.
const COPY: &str = "access.json";
/// The symlink by which a kubelet replaces all keys of a mounted Secret at once.
const KUBELET_LINK: &str = "..data";

/// A document that has not been compiled yet.
pub(super) struct Candidate {
    /// `None` if the revision could not be read.
    pub(super) revision: Option<u64>,
    /// The parsed document, or why parsing failed.
    pub(super) document: Result<Document, Error>,
}

impl Candidate {
    /// Parses JSON. The revision is read even if the rest is invalid.
    pub(super) fn parse(json: &[u8]) -> Self {
        Self { revision: peek_revision(json), document: Document::parse(json) }
    }
}

impl Candidate {
    /// Applies changes to the document in force. Returns `None` if they are for another one, or cannot be read.
    pub(super) fn changed(users: &Users, changes: &AccessChanges) -> Option<Self> {
        if (users.revision, &users.hash) != (changes.base_revision, &changes.base_hash) {
            return None;
        }
        let changed = Changes::parse(&changes.changes).ok()?.apply_to(&users.document());
        let document = Document { format: FORMAT, revision: changes.revision, users: changed };
        let is_meant = document.hash() == changes.hash;
        is_meant.then_some(Self { revision: Some(changes.revision), document: Ok(document) })
    }
}

#[derive(Deserialize)]
struct Peek {
    revision: u64,
}

fn peek_revision(json: &[u8]) -> Option<u64> {
    serde_json::from_slice::<Peek>(json).ok().map(|peek| peek.revision)
}

/// The mounted Secret as it was last read.
#[derive(Debug, Default)]
pub(super) struct Mount {
    /// Bytes of the index of the last complete document.
    seen: Option<Vec<u8>>,
}

impl Mount {
    /// Returns the mounted document if it changed since the last call or was incomplete then, and its revision is higher than
    /// `current`.
    pub(super) fn look(&mut self, mount: &Path, current: u64) -> Option<Candidate> {
        // Resolve the link once, so that all keys come from one directory even if the kubelet replaces the link.
        let folder = fs::canonicalize(mount.join(KUBELET_LINK)).unwrap_or_else(|_| mount.to_path_buf());
        let index = fs::read(folder.join(INDEX_KEY)).ok()?;
        if self.seen.as_ref() == Some(&index) {
            return None;
        }
        let revision = peek_revision(&index);
        if revision.is_some_and(|revision| revision <= current) {
            // The parts of a large document are not read in vain.
            self.seen = Some(index);
            return None;
        }
        let document = Index::parse(&index).and_then(|index| Document::from_files(&index, |key| read(&folder, key)));
        self.seen = if matches!(document, Err(Error::Incomplete(_))) { None } else { Some(index) };
        Some(Candidate { revision, document })
    }
}

/// Reads a key of the mounted Secret. A key with a slash is refused, so that an index cannot name other files.
fn read(folder: &Path, key: &str) -> Option<Vec<u8>> {
    if key.contains('/') {
        return None;
    }
    fs::read(folder.join(key)).ok()
}

/// Selects whether the broker saves a document to the data disk after it enforces it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    Yes,
    No,
}

/// Reads the copy on the data disk; `None` if there is none, or if it does not match its checksum. The copy of an earlier version
/// has no checksum, and has to be written again.
pub(super) fn read_copy(data: &Path) -> Option<(Candidate, Keep)> {
    let content = fs::read(data.join(COPY)).ok()?;
    let Some(end) = content.iter().position(|byte| *byte == b'\n') else {
        return Some((Candidate::parse(&content), Keep::Yes));
    };
    let (json, rest) = content.split_at(end);
    if rest != checksum_line(json).as_bytes() {
        warn!(file = COPY, "the saved access document is damaged and is ignored; check the volume");
        return None;
    }
    Some((Candidate::parse(json), Keep::No))
}

/// Replaces the copy on the data disk atomically: after a crash either the old or the new one is there.
pub(super) fn write_copy(data: &Path, document: &Document) -> io::Result<()> {
    let mut content = document.to_json();
    content.extend(checksum_line(&content).into_bytes());
    covey_log::fs::replace(&data.join(COPY), &content, 0o600)
}

/// Returns the text that follows the JSON in the copy: its CRC-32C in decimal, which tools such as `jq` read as another value.
fn checksum_line(json: &[u8]) -> String {
    format!("\n{}\n", crc32c::crc32c(json))
}
