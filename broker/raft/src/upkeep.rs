//! Upkeep of state and log: checkpoints that are due by time, purging of the log, and compaction.
//!
//! The log is purged up to the last checkpoint, except that a leader keeps what another replica lacks. It keeps that for at most
//! [`Tuning::max_log_behind`] bytes of log; a replica that is further behind gets a snapshot.

use std::sync::Arc;

use covey_log::segment::Log;
use futures::future::join_all;
use openraft::errors::Fatal;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::driver::blocking;
use super::group::{Group, NodeContext};
use super::raft::Types;
use super::types::{GroupStatus, Tuning};

/// Runs until the node stops.
pub(super) async fn run(groups: Vec<Arc<Group>>, log: Log, tuning: Tuning, context: Arc<NodeContext>) {
    // Beside each other: a compaction may take minutes, and a checkpoint may wait for it.
    tokio::select! {
        _ = join_all(groups.iter().map(|group| look_after(group, &log, &tuning, &context))) => {}
        () = compact(&groups, &tuning, &context) => {}
        () = context.stop.cancelled() => {}
    }
}

fn ticks(tuning: &Tuning) -> Interval {
    let mut ticks = interval(tuning.check_every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Compacts one group at a time, which bounds the space and the processor time that this takes.
async fn compact(groups: &[Arc<Group>], tuning: &Tuning, context: &NodeContext) {
    let mut ticks = ticks(tuning);
    loop {
        ticks.tick().await;
        for group in groups.iter().filter(|group| group.store.wants_compaction()) {
            let store = Arc::clone(&group.store);
            if let Err(error) = blocking(move || store.compact()).await {
                context.fail(group.id, "failed to compact the state", &error);
            }
        }
    }
}

/// Writes the checkpoints of a group that are due by time or for the sake of the log, and purges its log. Ends with its engine.
async fn look_after(group: &Group, log: &Log, tuning: &Tuning, context: &NodeContext) -> Result<(), Fatal<Types>> {
    let (mut ticks, mut since, mut reported) = (ticks(tuning), Instant::now(), 0);
    // Otherwise all groups would write and fsync in the same round.
    let mut pause = tuning.checkpoint_every.saturating_sub(tuning.check_every * u32::from(group.id.get() % 10));
    loop {
        ticks.tick().await;
        let pins = log.pinned(tuning.max_log_behind);
        let pin = pins.iter().find(|pin| pin.group == group.id.get());
        let (forced, status) = (pin.map_or(0, |pin| pin.up_to_index), group.status());
        if pin.is_some() && status.purged >= status.commit.max(status.applied) {
            // Entries that are not known to be committed cannot be purged. A node that was removed from a group keeps some for good.
            log.relocate(group.id.get());
        }
        // A round after the checkpoint, so that a follower that becomes leader has what the third replica may lack.
        let up_to = reported.min(forced.max(unneeded(&status)));
        if up_to > status.purged {
            group.raft.trigger().purge_log(up_to).await?;
        }
        if since.elapsed() >= pause || forced > status.snapshot {
            (since, pause) = (Instant::now(), tuning.checkpoint_every);
            if let Err(error) = group.checkpoint().await {
                context.fail(group.id, "failed to write the state", &error);
            }
        }
        let checkpoint = group.store.last_checkpoint().map_or(0, |id| id.index);
        if checkpoint > group.reported_checkpoint() {
            // openraft purges nothing above what it knows as its snapshot.
            group.raft.trigger().snapshot().await?;
        }
        reported = checkpoint;
    }
}

/// Returns the index up to which no other replica needs the log of this node.
fn unneeded(status: &GroupStatus) -> u64 {
    if status.leader.is_none() {
        // This node may be the next leader.
        return 0;
    }
    let matched = status.lag.values().map(|lag| lag.map_or(0, |lag| status.last.saturating_sub(lag)));
    matched.min().unwrap_or(u64::MAX)
}
