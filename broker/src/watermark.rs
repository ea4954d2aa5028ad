//! Watches the memory of the process. Above a watermark the node lowers its limits (docs/adr/0081-memory-watermark.md), and the connections
//! that hold the most bytes are closed (docs/adr/0082-client-eviction.md).

use std::sync::Arc;
use std::time::Duration;

use covey_contract::log_limited;
use covey_mqtt::connection::Context;
use covey_mqtt::eviction::{Demand, MIN_THRESHOLD};
use covey_node::{Node, NodeSessions};
use covey_supervise::sleep_period;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::access::Access;
use crate::adapters::AccessGuard;
use crate::metrics::{Metrics, SocketMemory, anonymous_bytes, gauge_value};

/// The watermark in eighths of `resources.limits.memory`. The other three are for queues, for buffers, for checkpoints, and
/// for the code and the sockets, which the kernel charges to the container too.
const WATERMARK_EIGHTHS: u64 = 5;
/// Percentage of the watermark below which the pressure ends. It is also the threshold of `MqttMemoryNearWatermark`.
const RELIEF_PERCENT: u64 = 90;
/// Longest and shortest pause between two looks.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);
/// Bytes a millisecond at which the process is assumed to grow at most: 1 GB a second.
const FASTEST_GROWTH: u64 = 1_000_000;
/// Divisor of the watermark for the bytes that all connections may hold without an eviction. If stored state has taken the memory, its
/// consumers must still be able to read.
const TOLERATED_DIVISOR: u64 = 5;
/// Bytes from which on a connection is evicted just above the watermark.
const FIRST_THRESHOLD: usize = 1 << 20;
/// Divisor of the watermark for the excess that halves the threshold. It reaches [`MIN_THRESHOLD`] at three quarters of the memory limit.
const HALVING_DIVISOR: u64 = 40;
/// Interval at which an eviction wakes all connections, unless its threshold falls sooner.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Time without an evicted connection after which the threshold is halved. Many connections just below it would keep an eviction
/// going, and each consumer above it would be closed again and again.
const PATIENCE: Duration = Duration::from_millis(250);

/// The parts of a broker that follow its memory.
pub(crate) struct Watermark {
    pub(crate) node: Arc<Node>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) clients: Arc<Context<NodeSessions, AccessGuard>>,
    /// Wakes the connections.
    pub(crate) access: Access,
}

/// Memory that the kernel cannot reclaim, in bytes.
#[derive(Debug, Clone, Copy)]
struct Memory {
    /// Resident memory of the process that no file backs.
    anonymous: u64,
    /// Buffers of sockets in the kernel.
    sockets: u64,
    /// The part of `anonymous` that the connections hold.
    buffers: u64,
}

impl Memory {
    /// Returns the bytes that are free below the watermark.
    fn room(self, watermark: u64) -> u64 {
        watermark.saturating_sub(self.anonymous + self.sockets)
    }

    /// Returns the bytes by which the connections can grow before an eviction begins.
    fn room_before_eviction(self, watermark: u64) -> u64 {
        let tolerated = (watermark / TOLERATED_DIVISOR).saturating_sub(self.buffers + self.sockets);
        self.room(watermark).max(tolerated)
    }

    /// Returns the bytes to free and the threshold; `None` if there is no excess. The threshold falls as the memory grows, so the largest
    /// connections go first. It is halved `further` times more.
    fn demand(self, watermark: u64, further: u64) -> Option<Demand> {
        let above = (self.anonymous + self.sockets).saturating_sub(watermark);
        let excess = above.min((self.buffers + self.sockets).saturating_sub(watermark / TOLERATED_DIVISOR));
        let halvings = above / (watermark / HALVING_DIVISOR).max(1) + further;
        let halved = u32::try_from(halvings).ok().and_then(|halvings| FIRST_THRESHOLD.checked_shr(halvings));
        let (threshold, excess) =
            (halved.unwrap_or(0).max(MIN_THRESHOLD), usize::try_from(excess).unwrap_or(usize::MAX));
        (excess > 0).then_some(Demand { threshold, excess })
    }
}

/// The state of an eviction between two readings of the memory.
#[derive(Debug)]
struct Progress {
    /// Connections that were evicted.
    count: usize,
    /// Last time at which nothing was demanded, a connection was evicted, or `halvings` rose.
    since: Instant,
    /// Times that the present eviction has run out of [`PATIENCE`].
    halvings: u64,
    /// The last time at which all connections were woken, and the threshold then.
    sweep: Option<(Instant, usize)>,
}

impl Progress {
    fn new() -> Self {
        Self { count: 0, since: Instant::now(), halvings: 0, sweep: None }
    }

    /// Returns the next demand. `count` is the number of connections that were evicted so far.
    fn demand(&mut self, memory: Memory, watermark: u64, count: usize) -> Option<Demand> {
        let has_evicted = std::mem::replace(&mut self.count, count) != count;
        if memory.demand(watermark, 0).is_none() {
            (self.halvings, self.since) = (0, Instant::now());
        } else if has_evicted || self.since.elapsed() >= PATIENCE {
            (self.halvings, self.since) = (self.halvings + u64::from(!has_evicted), Instant::now());
        }
        memory.demand(watermark, self.halvings)
    }

    /// Notes a sweep if one is due, and returns whether it is. Idle connections have no other reason to look at the demand.
    fn sweeps(&mut self, threshold: usize) -> bool {
        let is_due = self.sweep.is_none_or(|(at, former)| threshold < former || at.elapsed() >= SWEEP_INTERVAL);
        if is_due {
            self.sweep = Some((Instant::now(), threshold));
        }
        is_due
    }
}

impl Watermark {
    /// Runs until shutdown.
    pub(crate) async fn watch(self, shutdown: CancellationToken) {
        // The budget of the connections is an eighth of the memory limit.
        let watermark = self.node.config().mqtt.max_buffered_bytes.saturating_mul(WATERMARK_EIGHTHS);
        self.metrics.node.memory_watermark_bytes.set(gauge_value(watermark));
        let (sockets, mut was_high, mut progress) = (SocketMemory::find(), false, Progress::new());
        loop {
            let memory = self.read(sockets.clone()).await;
            self.metrics.node.memory_anonymous_bytes.set(gauge_value(memory.anonymous));
            let is_high = is_high(memory.anonymous, watermark, was_high);
            if std::mem::replace(&mut was_high, is_high) != is_high {
                self.node.set_memory_pressure(is_high);
                self.clients.set_memory_pressure(is_high);
                log_change(is_high, memory.anonymous, watermark);
            }
            self.evict(memory, watermark, &mut progress);
            let room = if is_high { memory.room_before_eviction(watermark) } else { memory.room(watermark) };
            let pause = short_pause(room).map_or_else(|| sleep_period(LONGEST_PAUSE), sleep);
            if shutdown.run_until_cancelled(pause).await.is_none() {
                return;
            }
        }
    }

    /// Reads the memory. What the kernel does not report counts as 0.
    async fn read(&self, sockets: Option<SocketMemory>) -> Memory {
        let sockets = match sockets {
            Some(sockets) => tokio::task::spawn_blocking(move || sockets.bytes()).await.ok().flatten(),
            None => None,
        };
        let buffers = (self.node.buffered_bytes() + self.clients.eviction().tls_bytes()) as u64;
        Memory { anonymous: anonymous_bytes().unwrap_or(0), sockets: sockets.unwrap_or(0), buffers }
    }

    /// Sets the demand of the eviction, and wakes the connections if that is due.
    fn evict(&self, memory: Memory, watermark: u64, progress: &mut Progress) {
        let eviction = self.clients.eviction();
        let demand = progress.demand(memory, watermark, eviction.count());
        eviction.set(demand);
        if let Some(Demand { threshold, .. }) = demand
            && progress.sweeps(threshold)
        {
            self.access.notify_connections();
            let Memory { anonymous, sockets, buffers } = memory;
            log_limited!(
                WARN,
                threshold,
                anonymous,
                sockets,
                buffers,
                watermark,
                "connections hold too much memory: those above the threshold are closed; raise resources.limits.memory, or \
                 lower mqtt.maxConnectionsPerNode (docs/sizing.md#client-eviction)"
            );
        }
    }
}

/// Returns whether the process is under pressure. The gap between the two thresholds keeps the limits from changing at each look.
fn is_high(bytes: u64, watermark: u64, was_high: bool) -> bool {
    bytes > if was_high { watermark / 100 * RELIEF_PERCENT } else { watermark }
}

/// Returns the time in which clients could fill this room, in bytes; `None` if they need more than [`LONGEST_PAUSE`].
fn short_pause(room: u64) -> Option<Duration> {
    Some(Duration::from_millis(room / FASTEST_GROWTH).max(SHORTEST_PAUSE)).filter(|pause| *pause < LONGEST_PAUSE)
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
        let millis = |megabytes: u64| short_pause(megabytes * 1_000_000).map(|pause| pause.as_millis());
        assert_eq!([0, 100, 499, 500].map(millis), [Some(20), Some(100), Some(499), None]);
    }

    /// Returns the memory with these MiB.
    fn memory([anonymous, sockets, buffers]: [u64; 3]) -> Memory {
        Memory { anonymous: anonymous << 20, sockets: sockets << 20, buffers: buffers << 20 }
    }

    #[test]
    fn the_threshold_falls_as_the_memory_grows_and_connections_keep_an_eighth_of_the_limit() {
        // The threshold in KiB, and the excess in MiB.
        for (what, mebibytes, expected) in [
            ("at the watermark", [300, 340, 200], None),
            ("above it", [300, 341, 200], Some((1024, 1))),
            ("sockets", [20, 684, 0], Some((64, 64))),
            ("buffers", [704, 0, 500], Some((64, 64))),
            ("stored state", [950, 64, 64], None),
            ("three quarters of the limit", [638, 130, 0], Some((4, 2))),
            ("far above it", [9000, 0, 200], Some((4, 72))),
        ] {
            let demand = memory(mebibytes).demand(640 << 20, 0);
            assert_eq!(demand.map(|demand| (demand.threshold >> 10, demand.excess >> 20)), expected, "{what}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_threshold_also_falls_while_no_connection_is_evicted() {
        let (mut progress, mut thresholds) = (Progress::new(), Vec::new());
        for (sockets, count) in [(641, 0), (641, 0), (641, 0), (641, 1), (641, 1), (640, 1), (641, 2)] {
            let demand = progress.demand(memory([0, sockets, 0]), 640 << 20, count);
            thresholds.push(demand.map_or(0, |demand| demand.threshold >> 10));
            sleep(PATIENCE).await;
        }
        assert_eq!(thresholds, [1024, 512, 256, 256, 128, 0, 1024]);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_are_woken_when_the_threshold_falls_and_otherwise_at_an_interval() {
        let mut progress = Progress::new();
        let sweeps = [64, 64, 128, 32, 64, 32].map(|threshold| progress.sweeps(threshold));
        assert_eq!(sweeps, [true, false, false, true, false, false]);
        sleep(SWEEP_INTERVAL).await;
        assert!(progress.sweeps(64));
    }
}
