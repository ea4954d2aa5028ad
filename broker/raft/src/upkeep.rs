//! Upkeep of state and log: checkpoints that are due by time, purging of the log, and compaction.
//!
//! The log is purged up to the last checkpoint, except for what [`retention`](super::retention) keeps for other replicas.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use covey_supervise::ticks;
use futures::future::join_all;
use openraft::errors::Fatal;
use tokio::time::Instant;

use super::driver::blocking;
use super::group::{Group, NodeContext};
use super::raft::Types;
use super::retention::{CatchUp, Volume, unneeded};
use super::types::Tuning;

/// Runs until the node stops.
pub(super) async fn run(groups: Vec<Arc<Group>>, volume: Volume, tuning: Tuning, context: Arc<NodeContext>) {
    // Beside each other: a compaction may take minutes, and a checkpoint may wait for it.
    tokio::select! {
        _ = join_all(groups.iter().map(|group| look_after(group, &volume, &tuning, &context))) => {}
        () = compact(&groups, &tuning, &context) => {}
        () = context.stop.cancelled() => {}
    }
}

/// Compacts one group at a time, which bounds the space and the processor time that this takes.
async fn compact(groups: &[Arc<Group>], tuning: &Tuning, context: &NodeContext) {
    let mut ticks = ticks(tuning.check_every);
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
async fn look_after(
    group: &Group,
    volume: &Volume,
    tuning: &Tuning,
    context: &NodeContext,
) -> Result<(), Fatal<Types>> {
    let (mut ticks, mut since, mut reported) = (ticks(tuning.check_every), Instant::now(), 0);
    // Otherwise all groups would write and fsync in the same round.
    let mut pause = tuning.checkpoint_every.saturating_sub(tuning.check_every * u32::from(group.id.get() % 10));
    let mut catch_up = CatchUp::default();
    loop {
        ticks.tick().await;
        let (status, mut pinned) = (group.status(), volume.pinned(group.id.get(), volume.absence_limit(tuning)));
        if catch_up.is_under_way(&status, &group.marks, pinned) {
            pinned = volume.pinned(group.id.get(), volume.catch_up_limit(tuning));
        }
        // Not `status.commit`: a heartbeat raises it beyond the entries that this replica has, and so beyond any purge.
        if pinned.is_some() && status.purged >= group.local_commit().max(status.applied) {
            relocate(group, volume).await;
        }
        let forced = pinned.unwrap_or(0);
        // A round after the checkpoint, so that a follower that becomes leader has what the third replica may lack.
        let up_to = reported.min(group.reported_checkpoint()).min(forced.max(unneeded(&status)));
        if up_to > status.purged {
            group.raft.trigger().purge_log(up_to).await?;
            group.marks.purge_up_to.store(up_to, Ordering::Relaxed);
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

/// Moves entries that are not known to be committed to the end of the log, since they cannot be purged. A node that was removed
/// from a group keeps some for good.
async fn relocate(group: &Group, volume: &Volume) {
    let (log, id) = (volume.log.clone(), group.id);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || log.relocate(id.get())).await {
        tracing::warn!(group = %id, %error, "failed to move old entries to the end of the log, which keeps growing");
    }
}
