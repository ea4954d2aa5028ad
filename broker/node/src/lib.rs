//! The node: everything between client connections and the Raft groups.
//!
//! ```text
//! connection ── session ─┬─ publish ── routes (meta), peers' filters, local filters
//!                        │      └── shard::ShardClient ══ shard::Leader (on this node or another one)
//!                        │      └── transient::Outgoing ══ transient::Incoming (on other nodes)
//!                        └─ session::Registry: the sessions of this node
//! lease::Holder ── renews at ── lease::Grantor (meta leader)    membership ── formation, joining, voters
//! ```
//! Invariant: nothing is acknowledged to a client unless the node held its lease after the work was done.
//!
//! This crate owns leases, shards, publishes, transient sessions and membership. It does not own the protocol of clients
//! (`covey-mqtt`, whose traits it implements), replication (`covey-raft`) or the replicated state machines
//! (`covey-core`). Start reading at [`start`](fn@start) and [`NodeSessions`].

mod access_revisions;
mod channel;
mod clock;
mod durables;
#[cfg(test)]
mod format;
mod frame;
mod holder_context;
mod intake;
mod leader_context;
mod lease;
mod marks;
mod membership;
mod memory_use;
mod network;
mod node;
mod observer;
mod pressure;
mod publish;
mod retention;
mod server;
mod session;
mod shard;
mod shedding;
mod start;
mod state;
mod tally;
mod tasks;
mod transient;
mod turn;
mod usage;
mod window;

pub use clock::simulate_clock;
pub use durables::{DurableTotals, Durables};
pub use membership::{FormError, Identity, Membership, Obsolete, ResizeError, recover};
pub use memory_use::{MemoryKind, MemoryUse};
pub use node::Node;
pub use observer::Observer;
pub use publish::{WillAuthor, WillJudge};
pub use server::peer_service;
pub use session::{NodeSession, NodeSessions, Surveyed};
pub use start::{StartOptions, Started, start};
