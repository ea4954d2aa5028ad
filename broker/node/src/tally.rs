//! Sums events for a warning that would otherwise be logged for each of them.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Least time between two warnings.
const INTERVAL: Duration = Duration::from_secs(10);

/// Time of the last warning, and the number of events since then; `None` before the first.
#[derive(Debug, Default)]
pub(crate) struct Tally(Mutex<Option<(Instant, u64)>>);

impl Tally {
    /// Counts events. If a warning is due, returns the number of those since the last one, these included.
    pub(crate) fn add(&self, count: u64) -> Option<u64> {
        match &mut *self.0.lock() {
            Some((at, sum)) if at.elapsed() < INTERVAL => {
                *sum += count;
                None
            }
            last => Some(count + last.replace((Instant::now(), 0)).map_or(0, |(_, sum)| sum)),
        }
    }
}
