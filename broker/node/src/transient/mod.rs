//! Transient sessions: in the memory of the node that holds the connection, reached from other nodes over numbered
//! streams (docs/design/replication.md).
//!
//! ```text
//!  publishing node  --Message 1, 2, 3 …-->  node with subscribers
//!                   <--State, Change, Receipt--
//! ```
//! Each node opens a stream to every other node. It publishes on the streams that it opened, and sends its own filters
//! on the streams that it accepted. Messages for a node that does not answer go through meta: [`Handoff`].

mod filters;
mod handoff;
mod incoming;
mod outgoing;
mod peers;
mod queue;
mod session;
#[cfg(test)]
mod storm_tests;
#[cfg(test)]
mod tests;
mod wire;

pub(super) use filters::Filters;
pub(super) use handoff::{Barrier, Handoff};
pub(super) use incoming::Incoming;
pub(super) use outgoing::{Outgoing, PeerDialer, PeerReceipt, Stream};
pub(super) use peers::Peers;
pub(super) use session::{Admission, LiveCopy, Request, TransientSession};
pub(super) use wire::is_qos0;
#[cfg(test)]
pub(super) use wire::{FromTransient, Numbered, ToTransient};
