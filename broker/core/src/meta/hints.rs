//! Messages that meta keeps for the transient sessions of an unreachable node (docs/adr/0071-hinted-handoff.md).
//!
//! Invariant: a hint stays until its receiver deletes it or the receiver's epoch ends. The end of its sender does not matter.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;

use covey_types::{NodeEpoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::rows::{self, Rows};
use crate::shard::Publication;

/// First byte of the key of a hint's row. The epoch of the receiver and the log index follow.
pub(super) const ROW: u8 = b'h';
/// Bytes that a hint and each of its messages are charged besides their contents.
const RECORD_BYTES: u64 = 256;

/// Consecutive messages of the stream from one node to the transient sessions of another; value of a row `h`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hint {
    /// The publishing node.
    pub sender: NodeId,
    /// Its epoch.
    pub sender_epoch: NodeEpoch,
    /// Epoch of the node with the sessions. No two nodes get the same epoch.
    pub receiver_epoch: NodeEpoch,
    /// Number of the first message in the stream. The receiver drops those that it has had.
    pub first: u64,
    /// The messages, in order.
    pub messages: Vec<Publication>,
}

impl Hint {
    /// Returns the bytes of memory that it is charged.
    pub fn bytes(&self) -> u64 {
        RECORD_BYTES + self.messages.iter().map(message_bytes).sum::<u64>()
    }

    /// Returns as many of the first messages as a hint of at most `room` bytes can have.
    pub fn fitting<'a>(messages: impl Iterator<Item = &'a Publication>, room: u64) -> Vec<Publication> {
        let mut bytes = RECORD_BYTES;
        let fitting = messages.take_while(|message| {
            bytes += message_bytes(message);
            bytes <= room
        });
        fitting.cloned().collect()
    }
}

fn message_bytes(message: &Publication) -> u64 {
    let key = message.once.as_ref().map_or(0, |once| once.key.len());
    let publisher = message.publisher.as_deref().map_or(0, str::len);
    RECORD_BYTES + (message.body.len() + message.topic.len() + publisher + key) as u64
}

/// The hints for all nodes.
#[derive(Debug, Default)]
pub struct Hints {
    /// By the epoch of the receiver, then by log index.
    stored: BTreeMap<NodeEpoch, BTreeMap<u64, Arc<Hint>>>,
    bytes: u64,
}

impl Hints {
    /// Returns the bytes that all hints are charged.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether all hints and this one are charged at most `limit` bytes.
    pub(super) fn has_room_for(&self, hint: &Hint, limit: u64) -> bool {
        self.bytes + hint.bytes() <= limit
    }

    /// Returns the oldest hint for a receiver within a range of log indexes, and its index.
    pub fn first(&self, receiver: NodeEpoch, indexes: impl RangeBounds<u64>) -> Option<(u64, Arc<Hint>)> {
        self.stored.get(&receiver)?.range(indexes).next().map(|(index, hint)| (*index, hint.clone()))
    }

    /// Returns the log index of the newest hint for a receiver.
    pub fn last_index(&self, receiver: NodeEpoch) -> Option<u64> {
        self.stored.get(&receiver)?.keys().next_back().copied()
    }

    pub(super) fn receivers(&self) -> Vec<NodeEpoch> {
        self.stored.keys().copied().collect()
    }

    pub(super) fn store(&mut self, index: u64, hint: Hint, rows: &mut dyn Rows) {
        rows.add(rows::key(ROW, &[hint.receiver_epoch.get(), index]), rows::encode(&hint));
        self.insert(index, hint);
    }

    /// Adds a hint whose row exists.
    pub(super) fn insert(&mut self, index: u64, hint: Hint) {
        self.bytes += hint.bytes();
        self.stored.entry(hint.receiver_epoch).or_default().insert(index, Arc::new(hint));
    }

    /// Deletes the hints for a receiver up to and including a log index.
    pub(super) fn delete(&mut self, receiver: NodeEpoch, through: u64, rows: &mut dyn Rows) {
        let Some(hints) = self.stored.get_mut(&receiver) else { return };
        while let Some(oldest) = hints.first_entry().filter(|oldest| *oldest.key() <= through) {
            let (index, hint) = oldest.remove_entry();
            self.bytes -= hint.bytes();
            rows.delete(rows::key(ROW, &[receiver.get(), index]));
        }
        if hints.is_empty() {
            self.stored.remove(&receiver);
        }
    }
}
