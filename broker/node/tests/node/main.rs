//! Nodes of a cluster in one process, over real sockets, certificates and files: what sessions see of them.

#![expect(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod bounds;
mod client;
mod links;
mod lost_disk;
mod options;
mod partitions;
mod redelivery;
mod resize;
mod retained;
mod sessions;
mod shard_links;
mod shares;
mod test_cluster;
