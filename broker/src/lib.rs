//! The broker process: [`run()`] starts the parts from the other crates and stops them in order.
//!
//! This crate owns what exists once per process: access control (`access`), metrics, the HTTP port, readiness and the
//! admin service for the operator (`admin`). It does not own the protocol of clients (`covey-mqtt`), sessions and
//! routes (`covey-node`), replication (`covey-raft`), connections between nodes (`covey-peer`) or the disk
//! (`covey-log`); `adapters` connects them through the traits that they define. Start reading in `run`.

pub mod access;
mod adapters;
pub mod admin;
mod allocator;
mod client_port;
pub mod http;
mod inspect;
pub mod metrics;
pub mod readiness;
pub mod recovery;
mod run;
pub mod sampling;
mod sys;
mod volume;
mod watermark;

pub use run::{Error, Options, ordinal_of, run};
