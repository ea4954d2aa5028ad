//! Messages of a shard. Each is stored once, however many inboxes refer to it.
//!
//! Reference counts are in memory only and are recounted from the slots at start. A body without references has no
//! row. Most bodies of a backlog have one reference and are not cached, and such a body takes no memory here.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use covey_types::Knob;
use serde::{Deserialize, Serialize};

use super::session::Summary;
use crate::capacity::Shrink as _;
use crate::rows::{self, Rows};

/// Bytes of message bodies that are cached in memory besides their rows.
const CACHE: Knob = Knob::new(16 << 20, 512);
/// Bytes that a body takes in the cache, besides its topic and its data.
const OVERHEAD: usize = 160;

/// Value of a row `b`: a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Body {
    /// Topic name.
    pub topic: Box<str>,
    /// Shard time at which the message was enqueued, in milliseconds.
    pub arrived: u64,
    /// Message expiry in seconds, counted from `arrived`; `None` for none.
    pub expiry: Option<u32>,
    /// The message as an encoded MQTT 5 PUBLISH; opaque here.
    pub data: Bytes,
}

impl Body {
    /// Decodes the value of a row `b`.
    ///
    /// # Errors
    /// Returns [`rows::Unreadable`] if the bytes are not an encoded body.
    pub fn decode(row: &[u8]) -> Result<Self, rows::Unreadable> {
        rows::decode(b'b', row)
    }

    fn size(&self) -> usize {
        OVERHEAD + self.topic.len() + self.data.len()
    }

    /// Returns the shard time at which the message expires, in milliseconds; `None` for a message without expiry.
    pub fn expires_at(&self) -> Option<u64> {
        self.expiry.map(|expiry| self.arrived.saturating_add(u64::from(expiry) * 1000))
    }

    /// Returns the remaining message expiry in seconds at shard time `now` (milliseconds); `None` for a message
    /// without expiry.
    ///
    /// # Errors
    /// Returns [`Expired`] if no full second is left.
    pub fn remaining(&self, now: u64) -> Result<Option<u32>, Expired> {
        let Some(expiry) = self.expiry else { return Ok(None) };
        let waited = u32::try_from(now.saturating_sub(self.arrived) / 1000).unwrap_or(u32::MAX);
        match expiry.checked_sub(waited) {
            Some(left) if left > 0 => Ok(Some(left)),
            _ => Err(Expired),
        }
    }
}

/// The message has passed its expiry ([MQTT-3.3.2-5]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expired;

/// Reference counts and the cache of all stored bodies.
#[derive(Debug, Default)]
pub(super) struct Bodies {
    /// Bodies that have had several references, by id. Any other body has one reference and the size of that slot.
    held: HashMap<u64, Held>,
    /// The newest bodies that are awaited, by id.
    cache: BTreeMap<u64, Body>,
    /// Number of all bodies.
    len: usize,
    /// Bytes of the cached bodies, at most [`CACHE`].
    cached: usize,
    /// Estimated bytes of all bodies.
    bytes: u64,
}

/// A stored body.
#[derive(Debug)]
struct Held {
    /// Slots that refer to it.
    references: u32,
    /// Estimated bytes of the body.
    size: u32,
}

/// The slots that were added for a new body.
#[derive(Debug, Default)]
pub(super) struct References {
    /// Their number.
    pub(super) count: u32,
    /// Bytes that one of them is charged.
    pub(super) size: u32,
    /// True if a share or a connected session has one of the slots. Only then is the body cached.
    pub(super) is_awaited: bool,
}

impl Bodies {
    /// Stores a body. Only one that is awaited is cached, so that backlogs leave the cache to clients that are connected.
    pub(super) fn insert(&mut self, id: u64, body: Body, references: &References, rows: &mut dyn Rows) {
        rows.add(rows::key(b'b', &[id]), rows::encode(&body));
        self.len += 1;
        self.bytes += u64::from(references.size);
        if references.count > 1 {
            self.held.insert(id, Held { references: references.count, size: references.size });
        }
        if references.is_awaited && body.size() <= CACHE.get() {
            self.cached += body.size();
            self.cache.insert(id, body);
        }
        // A queue that is not drained would otherwise keep the cache for as long as it lasts.
        while self.cached > CACHE.get()
            && let Some((_, oldest)) = self.cache.pop_first()
        {
            self.cached -= oldest.size();
        }
    }

    /// Counts a reference from a slot that was restored, and that is charged `size` bytes.
    pub(super) fn found(&mut self, id: u64, size: u32) {
        let held = self.held.entry(id).or_insert_with(|| {
            self.len += 1;
            self.bytes += u64::from(size);
            Held { references: 0, size }
        });
        held.references += 1;
    }

    /// Releases the memory that [`found`](Self::found) has needed for bodies with one reference.
    pub(super) fn finish_restoring(&mut self) {
        self.held.retain(|_, held| held.references > 1);
        self.held.shrink_to_fit();
    }

    /// Returns the number of bodies.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Estimates the bytes of all bodies.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Releases the reference of a slot, which must have one; the last reference deletes the row.
    pub(super) fn release(&mut self, slot: &Summary, rows: &mut dyn Rows) {
        if let Some(held) = self.held.get_mut(&slot.body).filter(|held| held.references > 1) {
            held.references -= 1;
            return;
        }
        let held = self.held.remove(&slot.body).unwrap_or(Held { references: 1, size: slot.size });
        self.held.shrink_if_sparse();
        self.cached -= self.cache.remove(&slot.body).map_or(0, |body| body.size());
        self.len -= 1;
        self.bytes -= u64::from(held.size);
        rows.delete(rows::key(b'b', &[slot.body]));
    }

    /// Returns the body if it is cached.
    pub(super) fn cached(&self, id: u64) -> Option<&Body> {
        self.cache.get(&id)
    }

    /// Returns the bytes of memory that are allocated.
    #[cfg(test)]
    pub(super) fn allocated(&self) -> usize {
        self.held.capacity() * size_of::<(u64, Held)>() + self.cached
    }
}
