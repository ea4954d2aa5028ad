//! Tests of the Raft groups of several nodes in one process over loopback, with real files.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a test that cannot go on fails here"
)]

mod backlog;
mod failover;
mod faults;
mod formation;
mod harness;
mod lifecycle;
mod members;
mod network;
mod pacing;
mod quiescence;
mod snapshots;
