//! Notices that the disk of this node hangs.
//!
//! Its groups go on for a while, because their followers commit without it. They stop at their next read from the disk, or when
//! too much waits to be written (docs/adr/0040-backlog.md).

use covey_log::segment::{Log, Position};

#[derive(Debug, Default)]
pub(super) struct Detector {
    /// Durable end of the log and its file operation at the last look; `None` if it had nothing to do.
    busy_at: Option<(Position, Option<u64>)>,
    hangs: bool,
}

impl Detector {
    /// Looks at the log. The caller does so at intervals that are much longer than an fsync.
    pub(super) fn look(&mut self, log: &Log) {
        let operation = log.operation();
        let busy_at = (operation.is_some() || log.has_queued()).then(|| (log.position(), operation));
        self.hangs = busy_at.is_some() && busy_at == self.busy_at;
        self.busy_at = busy_at;
    }

    /// Returns whether the log had work and made no progress between the last two looks.
    pub(super) fn hangs(&self) -> bool {
        self.hangs
    }
}
