//! Bounds the bytes of a group's entries that this node has appended, but has not synced or not applied (docs/adr/0040-backlog.md).
//!
//! A majority commits without the slowest replica, even if that is the leader, and openraft bounds its own queues only by count. So
//! after every [`STEP_BYTES`] of entries the group waits until it has completed the step before. A leader then proposes nothing, and a
//! follower holds its answers back.

use std::sync::Arc;

use covey_types::Knob;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

/// Bytes of entries between two waits. A replica can be two steps behind.
const STEP_BYTES: Knob<u64> = Knob::new(8 << 20, 4 << 10);

/// How far the log of a group has come since the start. The log store updates it.
#[derive(Debug, Default)]
pub(super) struct LogProgress {
    pub(super) tail: watch::Sender<Tail>,
    /// The part of [`Tail::bytes`] that the writer has finished.
    pub(super) synced: watch::Sender<u64>,
}

/// The end of a group's log.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Tail {
    /// Bytes of all appended entries.
    pub(super) bytes: u64,
    /// Index of the entry that was appended last.
    pub(super) last: u64,
    /// Highest index that this node knows as committed.
    pub(super) committed: u64,
}

/// The entries of a group that wait for the disk or for the state machine.
#[derive(Debug)]
pub(super) struct Backlog {
    log: Arc<LogProgress>,
    /// Applied log index.
    applied: watch::Receiver<u64>,
    /// Ends all waits.
    stop: CancellationToken,
    /// The log at the end of the last step.
    step: Mutex<Tail>,
}

impl Backlog {
    pub(super) fn new(log: Arc<LogProgress>, applied: watch::Receiver<u64>, stop: CancellationToken) -> Self {
        Self { log, applied, stop, step: Mutex::default() }
    }

    /// Waits until the group may take further entries, or the node stops. Cancel safe.
    pub(super) async fn room(&self) {
        let mut step = self.step.lock().await;
        let now = *self.log.tail.borrow();
        if now.bytes - step.bytes >= STEP_BYTES.get() {
            // This wait is rare. The box keeps the future of `room` small, which callers create for every entry.
            Box::pin(self.stop.run_until_cancelled(self.complete(*step))).await;
            *step = now;
        }
    }

    /// Waits until the entries of a step are synced, and applied as far as they were committed: the commit of later ones may need further
    /// entries. An error means that the group has ended.
    async fn complete(&self, step: Tail) {
        drop(self.log.synced.subscribe().wait_for(|synced| *synced >= step.bytes).await);
        drop(self.applied.clone().wait_for(|applied| *applied >= step.committed).await);
    }
}
