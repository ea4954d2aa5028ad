//! Calls between brokers: the service `Peer` of `peer.proto`, over one connection.
//!
//! `covey-raft` and `covey-node` call with a [`Client`], and the node answers as a [`Service`]. Calls travel as length-delimited
//! frames, or as gRPC if the other broker has a version without them (docs/adr/0067-plain-frames.md).
//!
//! ```text
//!  Client -> protobuf -+- frames -+-> Caller: was Hello accepted? -> protobuf -> Service
//!                      +-- gRPC --+
//! ```
//!
//! Invariant: each direction of a call delivers a prefix of its messages, in order.
//!
//! This crate opens no socket and checks no certificate: `covey-peer` does.

mod client;
mod frames;
mod grpc;
mod message;
mod method;
mod service;

pub use client::Client;
pub use frames::Liveness;
pub use grpc::routes as grpc_routes;
pub use message::{MAX_MESSAGE, Messages};
pub use service::{Caller, Service};
