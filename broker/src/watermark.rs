//! Watches the memory of the process. Above a watermark the node lowers its limits (docs/adr/0081-memory-watermark.md), and the connections
//! that hold the most bytes are closed (docs/adr/0083-eviction-by-user.md).

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use covey_contract::log_limited;
use covey_mqtt::connection::Context;
use covey_mqtt::eviction::Demand;
use covey_node::{Node, NodeSessions};
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use crate::adapters::AccessGuard;
use crate::metrics::{Metrics, SocketMemory, anonymous_bytes, gauge_value};

/// The watermark in eighths of `resources.limits.memory`. The other three are for queues, for buffers, for checkpoints, and
/// for the code and the sockets, which the kernel charges to the container too.
const WATERMARK_EIGHTHS: u64 = 5;
/// Percentage of the watermark below which the pressure ends. It is also the threshold of `MqttMemoryNearWatermark`.
const RELIEF_PERCENT: u64 = 90;
/// Longest and shortest pause between two looks.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
/// Bytes a millisecond at which the process is assumed to grow at most: 1 GB a second.
const FASTEST_GROWTH: u64 = 1_000_000;
/// The same for the sockets that are open already. The kernel fills them at the speed of the network.
const FASTEST_FILLING: u64 = 4_000_000;
/// Bytes that the kernel takes for a socket that was not fast before, in both directions.
const SOCKET_BYTES: u64 = 256 << 10;
/// Divisor of the watermark for the bytes that all connections may hold without an eviction. If stored state has taken the memory, its
/// consumers must still be able to read.
const TOLERATED_DIVISOR: u64 = 5;
/// An eviction frees the bytes above the watermark this many times. Clients that have just added them go on while it runs.
const EXCESS_FACTOR: u64 = 3;

/// The parts of a broker that follow its memory.
pub(crate) struct Watermark {
    pub(crate) node: Arc<Node>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) clients: Arc<Context<NodeSessions, AccessGuard>>,
}

/// Memory that the kernel cannot reclaim; sizes are in bytes.
#[derive(Debug, Clone, Copy)]
struct Memory {
    /// Resident memory of the process that no file backs.
    anonymous: u64,
    /// Room for the rest of large packets. It becomes resident when they arrive, or when the allocator uses it again.
    reserved: u64,
    /// Buffers of sockets in the kernel.
    sockets: u64,
    /// The part of `anonymous` that the connections hold.
    buffers: u64,
    /// Number of the sockets of clients.
    clients: u64,
}

impl Memory {
    fn total(self) -> u64 {
        self.anonymous + self.reserved + self.sockets
    }

    /// Returns the bytes that are free below the watermark.
    fn room(self, watermark: u64) -> u64 {
        watermark.saturating_sub(self.total())
    }

    /// Returns the bytes by which the connections can grow before an eviction begins.
    fn room_before_eviction(self, watermark: u64) -> u64 {
        let tolerated = (watermark / TOLERATED_DIVISOR).saturating_sub(self.buffers + self.sockets);
        self.room(watermark).max(tolerated)
    }

    /// Returns what an eviction has to free; `None` if none is needed.
    fn demand(self, watermark: u64) -> Option<Demand> {
        let (above, tolerated) = (self.total().saturating_sub(watermark), watermark / TOLERATED_DIVISOR);
        let excess = (above * EXCESS_FACTOR).min((self.buffers + self.sockets).saturating_sub(tolerated));
        let [excess, tolerated] = [excess, tolerated].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        (excess > 0).then_some(Demand { excess, tolerated })
    }

    /// Returns the time in which the clients could fill this room, in bytes.
    fn pause(self, room: u64) -> Duration {
        let by_growth = room.saturating_sub(self.clients * SOCKET_BYTES) / FASTEST_GROWTH;
        Duration::from_millis(by_growth.max(room / FASTEST_FILLING)).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
    }
}

impl Watermark {
    /// Runs until it is dropped, and ends only after a panic. It has a thread of its own, since the clients that fill the memory also keep the runtime busy.
    pub(crate) async fn watch(self) {
        let (_running, stopped) = sync_channel(0);
        // The hook has reported a panic, and the end of this task ends the process.
        drop(spawn_blocking(move || self.watch_until(&stopped)).await);
    }

    fn watch_until(&self, stopped: &Receiver<Infallible>) {
        // The budget of the connections is an eighth of the memory limit.
        let watermark = self.node.config().mqtt.max_buffered_bytes.saturating_mul(WATERMARK_EIGHTHS);
        self.metrics.node.memory_watermark_bytes.set(gauge_value(watermark));
        let (sockets, mut was_high) = (SocketMemory::find(), false);
        loop {
            let memory = self.read(sockets.as_ref());
            self.metrics.node.memory_anonymous_bytes.set(gauge_value(memory.anonymous));
            let is_high = is_high(memory.anonymous, watermark, was_high);
            if std::mem::replace(&mut was_high, is_high) != is_high {
                self.node.set_memory_pressure(is_high);
                self.clients.set_memory_pressure(is_high);
                log_change(is_high, memory.anonymous, watermark);
            }
            if let Some(demand) = memory.demand(watermark) {
                self.evict(demand, memory, watermark);
            }
            let room = if is_high { memory.room_before_eviction(watermark) } else { memory.room(watermark) };
            if stopped.recv_timeout(memory.pause(room)) == Err(RecvTimeoutError::Disconnected) {
                return;
            }
        }
    }

    /// Reads the memory. What the kernel does not report counts as 0.
    fn read(&self, sockets: Option<&SocketMemory>) -> Memory {
        let sockets = sockets.map_or(Some(0), SocketMemory::bytes);
        if sockets.is_none() {
            log_limited!(WARN, "failed to read `sock` in memory.stat of the cgroup: the watermark counts no sockets");
        }
        let census = self.clients.eviction().census();
        Memory {
            anonymous: anonymous_bytes().unwrap_or(0),
            reserved: census.reserved_bytes as u64,
            sockets: sockets.unwrap_or(0),
            buffers: (self.node.buffered_bytes().saturating_sub(census.reserved_bytes) + census.tls_bytes) as u64,
            clients: census.clients as u64,
        }
    }

    fn evict(&self, demand: Demand, memory: Memory, watermark: u64) {
        let evicted = self.clients.eviction().evict(demand);
        let Memory { anonymous, reserved, sockets, buffers, clients } = memory;
        log_limited!(
            WARN,
            evicted,
            clients,
            anonymous,
            reserved,
            sockets,
            buffers,
            watermark,
            "connections hold too much memory: the largest are closed; raise resources.limits.memory, or lower \
             mqtt.maxConnectionsPerNode (docs/sizing.md#client-eviction)"
        );
    }
}

/// Returns whether the process is under pressure. The gap between the two thresholds keeps the limits from changing at each look.
fn is_high(bytes: u64, watermark: u64, was_high: bool) -> bool {
    bytes > if was_high { watermark / 100 * RELIEF_PERCENT } else { watermark }
}

fn log_change(is_high: bool, bytes: u64, watermark: u64) {
    if is_high {
        warn!(
            bytes,
            watermark,
            "the memory is above its watermark: sessions, subscriptions, wills and retained messages stop growing; \
             raise resources.limits.memory (docs/runbook/MqttMemoryNearWatermark.md)"
        );
    } else {
        info!(bytes, watermark, "the memory is below its watermark again");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_begins_above_the_watermark_and_ends_a_tenth_below_it() {
        let mut was_high = false;
        for (bytes, expected) in [(1000, false), (1001, true), (901, true), (900, false), (999, false)] {
            was_high = is_high(bytes, 1000, was_high);
            assert_eq!(was_high, expected, "{bytes}");
        }
    }

    #[test]
    fn a_broker_looks_again_before_clients_can_have_filled_the_room_below_the_watermark() {
        let millis =
            |clients, megabytes: u64| Memory { clients, ..memory([0; 4]) }.pause(megabytes * 1_000_000).as_millis();
        assert_eq!([0, 100, 499, 900].map(|room| millis(0, room)), [10, 100, 499, 500]);
        assert_eq!([10, 1000, 20_000].map(|clients| millis(clients, 600)), [500, 337, 150]);
    }

    /// Returns the memory with these MiB.
    fn memory(mebibytes: [u64; 4]) -> Memory {
        let [anonymous, reserved, sockets, buffers] = mebibytes.map(|mebibytes| mebibytes << 20);
        Memory { anonymous, reserved, sockets, buffers, clients: 0 }
    }

    #[test]
    fn the_excess_grows_with_what_lies_above_the_watermark_and_connections_keep_an_eighth_of_the_limit() {
        for (what, mebibytes, excess) in [
            ("at the watermark", [300, 0, 340, 200], None),
            ("above it", [300, 0, 341, 200], Some(3)),
            ("sockets", [20, 0, 684, 0], Some(192)),
            ("buffers", [704, 0, 0, 500], Some(192)),
            ("reserved room", [600, 104, 0, 500], Some(192)),
            ("stored state", [950, 0, 64, 64], None),
            ("far above it", [9000, 0, 0, 200], Some(72)),
        ] {
            let expected = excess.map(|excess: usize| Demand { excess: excess << 20, tolerated: 128 << 20 });
            assert_eq!(memory(mebibytes).demand(640 << 20), expected, "{what}");
        }
    }
}
