//! Nodes of a cluster in one process, over real sockets, certificates and files: what sessions see of them.

#![expect(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod bounds;
mod broadcasts;
mod busy;
mod client;
mod failover;
mod fairness;
mod fleet;
mod flow;
mod formation;
mod full_queue;
mod hello;
mod hints;
mod last_requests;
mod links;
mod lost_disk;
mod memory_limits;
mod one_shard;
mod options;
mod partitions;
mod pressure;
mod redelivery;
mod reserve;
mod resize;
mod retained;
mod retained_fences;
mod retained_limit;
mod retained_order;
mod retained_rate;
mod routes;
mod sessions;
mod shard_links;
mod shares;
mod short_queues;
mod takeover;
mod test_cluster;
mod unsent;
mod user_quota;
mod will_order;
