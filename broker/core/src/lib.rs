//! The decisions of the broker: topics, sessions, queues, routes and access rules.
//!
//! No I/O, no clock and no async runtime: time is a parameter and effects are return values. `covey-node` and
//! `covey-raft` drive the state machines.

pub mod access;
#[cfg(test)]
mod behaviour;
pub mod capacity;
pub mod dedup;
#[cfg(test)]
mod format;
pub mod live_copies;
pub mod meta;
pub mod retained;
mod rows;
pub mod shard;
pub mod subscriptions;
pub mod topic;

pub use rows::{Key, Rows, Unreadable, UnreadableEntry, encode};

/// Node epochs and owner epochs that a recovery skips: more than its disk can have missed. The lower bits of an owner epoch choose
/// the first packet id of shares within its range, so they change too.
const SKIPPED_EPOCHS: u64 = (1 << 32) + (1 << 13);
