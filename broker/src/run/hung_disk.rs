//! Ends the process when its disk does not answer.
//!
//! Such a node would go on sending heartbeats and renewing its lease. The groups that it leads would take no more entries
//! (docs/adr/0040-backlog.md), and it could not store a new access document. Once it has ended, the others elect new leaders.

use std::time::Duration;

use covey_log::segment::Log;
use covey_supervise::sleep_period;
use tokio_util::sync::CancellationToken;

/// Seconds that one write of the log may take, with its fsync.
const LIMIT: u32 = 30;

/// Watches the log until shutdown. It counts looks, so that the time in which the whole process was paused does not count.
pub(super) async fn watch(log: Log, shutdown: CancellationToken) {
    let (mut last, mut looks) = (None, 0);
    while shutdown.run_until_cancelled(sleep_period(Duration::from_secs(1))).await.is_some() {
        let operation = log.operation();
        looks = if operation.is_some() && operation == last { looks + 1 } else { 0 };
        last = operation;
        if looks >= LIMIT {
            super::end_process(&format!("the disk has not completed a write for {LIMIT} s; check the volume"));
        }
    }
}
