//! The place at which a search among [`Names`](super::Names) goes on.
//!
//! One SUBSCRIBE can start 10,000 searches, and a name can have 65,535 bytes. So a position has only the beginning of a long name, and a
//! fingerprint by which the map finds the whole one.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;

use bytes::Bytes;

/// Most bytes of a name that a position keeps.
const KEPT_BYTES: usize = 256;

/// A hash of a long name. Its key is a secret of this process, so a client cannot choose a name with the fingerprint of another one.
pub(super) type Fingerprint = u64;

/// The place behind a name. It is valid only in this process.
///
/// If the name has more than 256 bytes and has been removed, a search goes on at the first name with the same 256 bytes. It then finds
/// some names again, and leaves none out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    /// The name, or its first [`KEPT_BYTES`].
    pub(super) beginning: Bytes,
    /// `None` if `beginning` is the whole name.
    pub(super) fingerprint: Option<Fingerprint>,
}

impl Position {
    /// Returns the place behind this name.
    pub fn behind(name: &[u8]) -> Self {
        let beginning = Bytes::copy_from_slice(name.get(..KEPT_BYTES).unwrap_or(name));
        Self { beginning, fingerprint: fingerprint(name) }
    }
}

/// Returns the fingerprint of a name; `None` if a position keeps all of it.
pub(super) fn fingerprint(name: &[u8]) -> Option<Fingerprint> {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    (name.len() > KEPT_BYTES).then(|| KEY.hash_one(name))
}
