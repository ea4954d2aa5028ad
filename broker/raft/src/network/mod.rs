//! Requests between the nodes of a group: openraft's requests in the messages of `peer.proto`.
//!
//! openraft sends with [`client`]; the node's service passes requests to [`server`]. Votes and leadership
//! transfers are single calls. Each group has two streams to each peer: one for heartbeats, and one for entries, with a window.
//! Idle groups share one more stream for their heartbeats.
//! Snapshots are a stream on a connection of their own. Payloads are postcard, entries as in the log.

pub(super) mod client;
pub(super) mod forward;
pub(super) mod heartbeat;
pub(super) mod pacing;
mod pipeline;
pub(super) mod rate;
pub(super) mod server;
pub(super) mod wire;

/// Values of `RaftRequest.kind`: the type of the payload.
pub(super) const KIND_APPEND: u32 = 1;
pub(super) const KIND_VOTE: u32 = 2;
pub(super) const KIND_PRE_VOTE: u32 = 3;
pub(super) const KIND_TRANSFER: u32 = 4;
pub(super) const KIND_COALESCED: u32 = 5;

/// Returns the time that a timeout allows for the transfer of a frame: a second for each 256 KiB. A receiver answers only whole frames,
/// so one that takes too long is sent again without end. The rate is low because all copies of a large message, for each shard and
/// replica, share the network.
pub fn transfer_time(bytes: usize) -> std::time::Duration {
    std::time::Duration::from_secs(u64::try_from(bytes >> 18).unwrap_or_default())
}
