//! Watches the free space of the data volume, and has the node refuse messages while less than the reserve is free.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use covey_log::space::Space;
use covey_log::spare;
use covey_node::Node;
use covey_supervise::sleep_period;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::metrics::{Metrics, gauge_value};

/// Longest and shortest pause between two looks at the volume.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
const SHORTEST_PAUSE: Duration = Duration::from_millis(20);
/// Bytes a millisecond at which the volume is assumed to fill at most: 2 GB a second.
const FASTEST_FILL: u64 = 2_000_000;

/// The volume with the data directory of a node.
pub(crate) struct Volume {
    pub(crate) node: Arc<Node>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) data: PathBuf,
}

impl Volume {
    /// Runs until shutdown.
    pub(crate) async fn watch(self, shutdown: CancellationToken) {
        let (mut is_nearly_full, mut spare_at) = (false, Instant::now());
        loop {
            // First, so that the file is no step in the trend of the free space.
            if Instant::now() >= spare_at {
                self.keep_spare().await;
                spare_at = Instant::now() + LONGEST_PAUSE / 2;
            }
            let short = self.look(&mut is_nearly_full).await.and_then(short_pause);
            if shutdown.run_until_cancelled(short.map_or_else(|| sleep_period(LONGEST_PAUSE), sleep)).await.is_none() {
                return;
            }
        }
    }

    /// Makes the spare file if it is missing and the volume has room for it.
    async fn keep_spare(&self) {
        let (data, config) = (self.data.clone(), self.node.config().storage.clone());
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || spare::keep(&data, &config)).await {
            // Some file systems cannot allocate ahead, so this may fail each time.
            debug!(%error, "failed to make the spare file");
        }
    }

    /// Samples the free space and tells the node. Returns the bytes that are free above the reserve; `None` if the volume is below it or
    /// has not answered.
    async fn look(&self, was_nearly_full: &mut bool) -> Option<u64> {
        let data = self.data.clone();
        // A network file system asks its server.
        let space = tokio::task::spawn_blocking(move || Space::read(&data)).await.ok()?.ok()?;
        self.metrics.storage.free_bytes.set(gauge_value(space.free));
        self.metrics.storage.capacity_bytes.set(gauge_value(space.capacity));
        let config = &self.node.config().storage;
        let (shortfall, reserve) = (space.shortfall(config), space.reserve(config));
        self.node.set_shortfall(shortfall);
        match (std::mem::replace(was_nearly_full, shortfall > 0), shortfall > 0) {
            (false, true) => {
                warn!(
                    free = space.free,
                    reserve, "the volume is nearly full: messages that must be stored are refused"
                );
            }
            (true, false) => info!(free = space.free, reserve, "the volume has room again: messages are taken"),
            _ => {}
        }
        space.free.checked_sub(reserve)
    }
}

/// Returns the time in which publishers could fill this room, in bytes; `None` if they need more than [`LONGEST_PAUSE`]. In that pause they
/// could otherwise fill the reserve too, and the process would end.
fn short_pause(room: u64) -> Option<Duration> {
    Some(Duration::from_millis(room / FASTEST_FILL).max(SHORTEST_PAUSE)).filter(|pause| *pause < LONGEST_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_looks_again_before_publishers_can_have_filled_the_room_above_the_reserve() {
        let millis = |megabytes: u64| short_pause(megabytes * 1_000_000).map(|pause| pause.as_millis());
        assert_eq!([0, 100, 3000, 4000].map(millis), [Some(20), Some(50), Some(1500), None]);
    }
}
