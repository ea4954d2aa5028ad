//! Watches the memory of the process, and has the node lower its limits above a watermark (docs/adr/0081-memory-watermark.md).

use std::sync::Arc;
use std::time::Duration;

use covey_node::Node;
use covey_supervise::sleep_period;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::metrics::{Metrics, gauge_value};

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

/// Runs until shutdown.
pub(crate) async fn watch(node: Arc<Node>, metrics: Arc<Metrics>, shutdown: CancellationToken) {
    // The budget of the connections is an eighth of the memory limit.
    let watermark = node.config().mqtt.max_buffered_bytes.saturating_mul(WATERMARK_EIGHTHS);
    metrics.node.memory_watermark_bytes.set(gauge_value(watermark));
    let mut was_high = false;
    loop {
        // Without /proc only the single limits hold, and the gauge shows 0.
        let bytes = anonymous_bytes().unwrap_or(0);
        metrics.node.memory_anonymous_bytes.set(gauge_value(bytes));
        let is_high = is_high(bytes, watermark, was_high);
        if std::mem::replace(&mut was_high, is_high) != is_high {
            node.set_memory_pressure(is_high);
            log_change(is_high, bytes, watermark);
        }
        let short = if is_high { None } else { short_pause(watermark.saturating_sub(bytes)) };
        if shutdown.run_until_cancelled(short.map_or_else(|| sleep_period(LONGEST_PAUSE), sleep)).await.is_none() {
            return;
        }
    }
}

/// Returns the resident memory of the process that no file backs, in bytes. The kernel cannot reclaim it.
fn anonymous_bytes() -> Option<u64> {
    // proc_pid_statm(5): all pages, the resident ones, and those of them that files back.
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = text.split(' ').skip(1).map(str::parse::<u64>);
    let (resident, backed) = (pages.next()?.ok()?, pages.next()?.ok()?);
    Some(resident.saturating_sub(backed) * rustix::param::page_size() as u64)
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
}
