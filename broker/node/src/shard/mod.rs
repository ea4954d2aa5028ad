//! Durable sessions: the client of a shard on every node, and the shard's leader.
//!
//! ```text
//! connection -> ShardClient (one per shard: numbers Enqueues, resends, finds the leader)
//!                  |  ToShard                        ^ FromShard
//!                  v                                 |
//!               Leader (one task per shard: commits batches, delivers, publishes routes, runs timers)
//! ```
//! The link is a pair of channels if the leader is on this node, else the gRPC stream `Shard`.

mod client;
mod late_ends;
mod leader;
mod link;
mod wire;

pub(super) use client::{DeliverySink, ShardClient, ShardDialer};
pub(super) use leader::{Leader, LeaderContext, Memory, StoredBodies};
pub(super) use link::{Inbound, LeaderEnd, Link, LinkId, LinkSender};
pub(super) use wire::{Acknowledgement, Flush, FromShard, HeldSession, Item, SharedDelivery, ToShard};
#[cfg(test)]
pub(super) use wire::{HeldMember, Qos0Receiver, Qos0ToMany};
