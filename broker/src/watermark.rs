//! Watches the memory of the process. Above a watermark the node lowers its limits (docs/adr/0081-memory-watermark.md), and the connections
//! that hold the most bytes are closed (docs/adr/0083-eviction-by-user.md). Above a ceiling it also refuses new clients.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use covey_contract::log_limited;
use covey_mqtt::connection::Context;
use covey_mqtt::eviction::Demand;
use covey_node::{Node, NodeSessions};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::adapters::AccessGuard;
use crate::allocator;
use crate::metrics::{Metrics, SocketMemory, anonymous_bytes, gauge_value};

/// Five eighths of the limit. The rest is for queues, buffers, checkpoints and the code. The connections may keep an eighth, so that
/// consumers can still read when stored state has filled the memory.
const WATERMARK: Level = Level { from: 40, tolerated: 8 };
/// Seven eighths of the limit. Above it the number of clients is bounded too. Otherwise stored state at its peak, idle connections and
/// an eighth in buffers would exceed the limit.
const CEILING: Level = Level { from: 56, tolerated: 1 };
/// Further clients that a broker accepts above the [`CEILING`], so that a consumer can return. With TLS they take 6 MiB.
const SPARE_CLIENTS: u64 = 500;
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
/// An eviction frees the bytes above a level this many times. Clients that have just added them go on while it runs.
const EXCESS_FACTOR: u64 = 3;
/// Time for which an eviction that has found no client is not repeated, unless the connections grow by a 64th of the limit.
const FUTILE_PAUSE: Duration = Duration::from_millis(200);
/// Shortest time between two purges of the allocator. Each page that it returns costs a fault when it is used again.
const PURGE_PAUSE: Duration = Duration::from_millis(50);

/// The parts of a broker that follow its memory.
pub(crate) struct Watermark {
    pub(crate) node: Arc<Node>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) clients: Arc<Context<NodeSessions, AccessGuard>>,
}

/// A level of the memory above which clients are evicted, in 64ths of `resources.limits.memory`.
#[derive(Debug, Clone, Copy)]
struct Level {
    /// The memory at which the level begins.
    from: u64,
    /// The memory that all connections together may keep while the process is above this level.
    tolerated: u64,
}

/// Memory that the kernel cannot reclaim; sizes are in bytes.
#[derive(Debug, Clone, Copy)]
struct Memory {
    /// `resources.limits.memory`.
    limit: u64,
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

    /// Returns the bytes that evictions can free.
    fn held(self) -> u64 {
        self.buffers + self.reserved + self.sockets
    }

    /// Converts 64ths of the limit to bytes.
    fn bytes(self, parts: u64) -> u64 {
        self.limit / 64 * parts
    }

    /// Returns the bytes that are free below a level.
    fn room(self, level: Level) -> u64 {
        self.bytes(level.from).saturating_sub(self.total())
    }

    /// Returns the bytes by which the connections can grow before an eviction begins.
    fn room_before_eviction(self) -> u64 {
        let room = |level: Level| self.room(level).max(self.bytes(level.tolerated).saturating_sub(self.held()));
        room(WATERMARK).min(room(CEILING))
    }

    /// Returns what an eviction has to free; `None` if none is needed.
    fn demand(self) -> Option<Demand> {
        let excess = |level: Level| {
            let above = self.total().saturating_sub(self.bytes(level.from));
            (above * EXCESS_FACTOR).min(self.held().saturating_sub(self.bytes(level.tolerated)))
        };
        let tolerated = self.bytes(if self.is_above_ceiling() { CEILING } else { WATERMARK }.tolerated);
        let [excess, tolerated] = [excess(WATERMARK).max(excess(CEILING)), tolerated]
            .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        (excess > 0).then_some(Demand { excess, tolerated })
    }

    fn is_above_ceiling(self) -> bool {
        self.total() > self.bytes(CEILING.from)
    }

    /// Returns the time in which the clients could fill this room, in bytes.
    fn pause(self, room: u64) -> Duration {
        let by_growth = room.saturating_sub(self.clients * SOCKET_BYTES) / FASTEST_GROWTH;
        Duration::from_millis(by_growth.max(room / FASTEST_FILLING)).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
    }
}

/// State that is kept from one reading of the memory to the next.
#[derive(Debug, Default)]
struct History {
    /// The number of clients from which on new ones are refused; `None` below the ceiling.
    most_clients: Option<u64>,
    /// Time and [held](Memory::held) bytes of the last eviction, if it found no client. That happens because those bytes include the
    /// sockets of peers.
    futile: Option<(Instant, u64)>,
    /// Time at which the last purge of the allocator has ended.
    purged: Option<Instant>,
}

impl History {
    /// Returns whether the allocator is to be purged now. Its free pages would cause pressure and evictions.
    fn needs_purge(&self, memory: Memory) -> bool {
        memory.room(WATERMARK) == 0 && self.purged.is_none_or(|at| at.elapsed() >= PURGE_PAUSE)
    }

    /// Takes in a look, and returns whether new clients are refused.
    fn refuses_clients(&mut self, memory: Memory) -> bool {
        let most = self.most_clients.unwrap_or(u64::MAX).min(memory.clients + SPARE_CLIENTS);
        self.most_clients = memory.is_above_ceiling().then_some(most);
        self.most_clients.is_some_and(|most| memory.clients >= most)
    }

    /// Returns whether an eviction would probably find no client. It would cost a system call for each client.
    fn is_futile(&self, memory: Memory) -> bool {
        self.futile.is_some_and(|(at, held)| at.elapsed() < FUTILE_PAUSE && memory.held() < held + memory.bytes(1))
    }
}

impl Watermark {
    /// Watches the memory until this future is dropped; it resolves only after a panic.
    ///
    /// The work has a thread of its own, since the clients that fill the memory also keep the runtime busy.
    pub(crate) async fn watch(self) {
        let (_running, stopped) = sync_channel(0);
        // The only error is a panic, which is logged already. The supervisor ends the process when this task ends.
        drop(spawn_blocking(move || self.watch_until(&stopped)).await);
    }

    fn watch_until(&self, stopped: &Receiver<Infallible>) {
        let (sockets, mut was_high, mut history) = (SocketMemory::find(), false, History::default());
        loop {
            let mut memory = self.read(sockets.as_ref());
            if history.needs_purge(memory) {
                allocator::purge();
                history.purged = Some(Instant::now());
                memory = self.read(sockets.as_ref());
            }
            let watermark = memory.bytes(WATERMARK.from);
            self.metrics.node.memory_watermark_bytes.set(gauge_value(watermark));
            self.metrics.node.memory_anonymous_bytes.set(gauge_value(memory.anonymous));
            let is_high = is_high(memory.anonymous, watermark, was_high);
            if std::mem::replace(&mut was_high, is_high) != is_high {
                self.node.set_memory_pressure(is_high);
                self.clients.set_memory_pressure(is_high);
                log_change(is_high, memory.anonymous, watermark);
            }
            self.limit_clients(memory, &mut history);
            let room = if is_high { memory.room_before_eviction() } else { memory.room(WATERMARK) };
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
        let outside_budget = census.tls_bytes + census.rule_bytes;
        Memory {
            // The budget of the connections is an eighth of the limit.
            limit: self.node.config().mqtt.max_buffered_bytes.saturating_mul(8),
            anonymous: anonymous_bytes().unwrap_or(0),
            reserved: census.reserved_bytes as u64,
            sockets: sockets.unwrap_or(0),
            buffers: (self.node.buffered_bytes().saturating_sub(census.reserved_bytes) + outside_budget) as u64,
            clients: census.clients as u64,
        }
    }

    /// Refuses new clients and evicts present ones, as far as that is needed.
    fn limit_clients(&self, memory: Memory, history: &mut History) {
        let Memory { limit, anonymous, reserved, sockets, buffers, clients } = memory;
        let refuses = history.refuses_clients(memory);
        self.clients.set_refusing(refuses);
        if refuses {
            log_limited!(
                WARN,
                clients,
                bytes = memory.total(),
                limit,
                "the memory is nearly full: new clients are refused; raise resources.limits.memory \
                 (docs/sizing.md#client-eviction)"
            );
        }
        let Some(demand) = memory.demand().filter(|_| !history.is_futile(memory)) else { return };
        let evicted = self.clients.eviction().evict(demand);
        history.futile = (evicted == 0).then(|| (Instant::now(), memory.held()));
        if evicted == 0 {
            return;
        }
        log_limited!(
            WARN,
            evicted,
            clients,
            anonymous,
            reserved,
            sockets,
            buffers,
            limit,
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

    /// Returns the memory with these MiB and a limit of 1 GiB.
    fn memory(mebibytes: [u64; 4]) -> Memory {
        let [anonymous, reserved, sockets, buffers] = mebibytes.map(|mebibytes| mebibytes << 20);
        Memory { limit: 1 << 30, anonymous, reserved, sockets, buffers, clients: 0 }
    }

    #[test]
    fn connections_keep_an_eighth_of_the_limit_above_the_watermark_and_a_64th_above_the_ceiling() {
        // The excess and the tolerated MiB.
        for (what, mebibytes, expected) in [
            ("at the watermark", [300, 0, 340, 200], None),
            ("above it", [300, 0, 341, 200], Some((3, 128))),
            ("sockets", [20, 0, 684, 0], Some((192, 128))),
            ("buffers", [704, 0, 0, 500], Some((192, 128))),
            ("reserved room", [600, 104, 0, 100], Some((76, 128))),
            ("stored state at the ceiling", [832, 0, 64, 64], None),
            ("stored state above it", [833, 0, 64, 64], Some((3, 16))),
            ("buffers above it", [897, 0, 0, 500], Some((372, 16))),
            ("far above it", [9000, 0, 0, 200], Some((184, 16))),
            ("far above it with small buffers", [9000, 0, 0, 16], None),
        ] {
            let demand = memory(mebibytes).demand();
            assert_eq!(demand.map(|demand| (demand.excess >> 20, demand.tolerated >> 20)), expected, "{what}");
        }
    }

    #[test]
    fn the_room_before_an_eviction_ends_at_the_nearer_level() {
        let room = |anonymous| memory([anonymous, 0, 0, 6]).room_before_eviction() >> 20;
        assert_eq!([400, 700, 850, 950].map(room), [240, 122, 46, 10]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_allocator_is_purged_only_above_the_watermark_and_with_pauses() {
        let history = History { purged: Some(Instant::now()), ..History::default() };
        let needs_purge = |anonymous| history.needs_purge(memory([anonymous, 0, 100, 0]));
        assert!(!needs_purge(900));
        tokio::time::advance(PURGE_PAUSE).await;
        assert_eq!([539, 541].map(needs_purge), [false, true]);
    }

    #[test]
    fn above_the_ceiling_a_broker_accepts_500_clients_more_than_its_fewest() {
        let mut history = History::default();
        for (anonymous, clients, expected) in [
            (897, 9000, false),
            (897, 9500, true),
            (897, 9499, false),
            (897, 100, false),
            (897, 600, true),
            (896, 9900, false),
            (897, 9900, false),
        ] {
            let memory = Memory { clients, ..memory([anonymous, 0, 0, 0]) };
            assert_eq!(history.refuses_clients(memory), expected, "{anonymous} MiB, {clients} clients");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_eviction_that_found_no_client_is_repeated_after_a_pause_or_when_the_connections_grow() {
        let history = History { futile: Some((Instant::now(), 200 << 20)), ..History::default() };
        let is_futile = |sockets| history.is_futile(memory([700, 0, sockets, 0]));
        assert_eq!([215, 216].map(is_futile), [true, false]);
        tokio::time::sleep(FUTILE_PAUSE).await;
        assert!(!is_futile(200));
    }
}
