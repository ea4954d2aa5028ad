//! Sessions whose connections are on this node.
//!
//! ```text
//! NodeSessions (CONNECT: claims the session) -> NodeSession, one per connection
//!                                                 |-- PublishQueue: publishes in order
//!                                                 '-- LocalSession: Inflight, or TransientSession; Shares
//! Unanswered: publishes that are not acknowledged
//! Registry: all LocalSessions, for deliveries; Seen: QoS 2 publishes that they have had; Payloads: large ones that they share
//! ```

mod connect;
mod context;
mod inflight;
mod local;
mod node_session;
mod payloads;
mod publish_queue;
mod queued;
mod registry;
mod retained_write;
mod retaining;
mod seen;
mod shares;
mod subscribe;
mod unanswered;
mod will_wait;

pub(crate) use connect::CLAIM_TIMEOUT;
pub use connect::NodeSessions;
pub(crate) use context::SessionContext;
#[cfg(test)]
pub(crate) use inflight::packet_of;
pub(crate) use inflight::{Full, LAST_PACKET, PACKET_IDS};
pub use local::Surveyed;
pub use node_session::NodeSession;
pub(crate) use registry::Registry;
pub(crate) use unanswered::Unanswered;
pub(crate) use will_wait::WillWait;
