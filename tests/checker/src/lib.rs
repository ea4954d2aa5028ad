//! The checker of histories: it judges what clients have seen by the promises of docs/design/replication.md.
//!
//! The simulation and the fault tests of broker processes record [`Event`]s and pass them to [`check`]. The checker knows the
//! events and nothing of the nodes. It has no state of its own, and takes O(n log n) for n events and owed messages.
//! The program `check-journals` makes the events of the scenarios on Kubernetes from the journals of their clients.

mod event;
mod invariants;
#[cfg(test)]
mod tests;

pub use event::{ConnectionId, EVERYTHING, Event, FORMER_FILTER, MessageId, Received, SessionId};
pub use invariants::{Counts, Report, check};
