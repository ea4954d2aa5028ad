//! Upkeep of state and log: when collected rows are written, when snapshots are made, and how much of the log is purged.
//!
//! One task per node checks each group in turn. A snapshot is due after enough entries or bytes since the last one,
//! if the group alone holds back old segments, or when a burst is over, whose entries would otherwise stay in memory.
//! The task makes a snapshot, waits until it is on disk (writing it fsyncs
//! the state first), and only then purges the log up to it, so that a restart or a new replica always finds the rest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_log::segment::Log;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};

use super::driver::blocking;
use super::group::{Group, NodeContext};
use super::raft::Types;
use super::types::Tuning;

/// Time that a round waits for a snapshot; a later round continues.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(10);
/// Bytes of commands below which a burst is not worth a snapshot.
const BURST_BYTES: u64 = 16 << 10;

/// How far a group was at one moment.
#[derive(Clone, Copy)]
struct Position {
    /// Index of the last applied entry.
    applied: u64,
    /// Bytes of commands since the last snapshot.
    unsaved: u64,
}

impl Position {
    fn of(group: &Group) -> Self {
        Self { applied: *group.progress.applied.borrow(), unsaved: group.progress.unsaved.load(Ordering::Relaxed) }
    }
}

/// Runs until the node stops.
pub(super) async fn run(groups: Vec<Arc<Group>>, log: Log, tuning: Tuning, context: Arc<NodeContext>) {
    // Beside each other: a snapshot may take minutes.
    tokio::select! {
        () = write_rows(&groups, &tuning, &context) => {}
        () = purge_logs(&groups, &log, &tuning) => {}
        () = context.stop.cancelled() => {}
    }
}

fn ticks(tuning: &Tuning) -> Interval {
    let mut ticks = interval(tuning.check_every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Writes the collected rows of each group at intervals, which bounds how much of the log a node applies again after a crash.
async fn write_rows(groups: &[Arc<Group>], tuning: &Tuning, context: &NodeContext) {
    let mut ticks = ticks(tuning);
    loop {
        ticks.tick().await;
        for group in groups {
            if let Err(error) = group.flush().await {
                // Rows are missing in the store from now on, so no later write succeeds either.
                (context.fatal)(group.id, &format!("failed to write the state: {error}"));
            }
        }
    }
}

/// Makes snapshots and purges logs where they are due. Ends when a group has failed.
async fn purge_logs(groups: &[Arc<Group>], log: &Log, tuning: &Tuning) {
    let mut ticks = ticks(tuning);
    let positions = || (Instant::now(), groups.iter().map(|group| Position::of(group)).collect::<Vec<_>>());
    let (mut since, mut before) = positions();
    loop {
        ticks.tick().await;
        if since.elapsed() >= tuning.calm {
            for (group, before) in groups.iter().zip(before) {
                if release_burst(group, before).await.is_err() {
                    return;
                }
            }
            (since, before) = positions();
        }
        let pinned: BTreeSet<u16> = log.pinned(tuning.max_log_behind).iter().map(|pin| pin.group).collect();
        for group in groups {
            if look_after(group, tuning, pinned.contains(&group.id.get())).await.is_err() {
                return;
            }
        }
    }
}

/// Makes a snapshot of one group and purges its log, if due.
async fn look_after(group: &Group, tuning: &Tuning, pinned: bool) -> Result<(), Fatal<Types>> {
    let Position { applied, unsaved } = Position::of(group);
    let current = group.snapshots.current();
    let covered = current.as_ref().and_then(|file| file.index());
    let new = applied.saturating_sub(covered.unwrap_or(0));
    let size = tuning.snapshot_bytes.max(current.map_or(0, |file| file.bytes));
    let due = new >= tuning.snapshot_entries || unsaved >= size || pinned;
    // A peer that receives a snapshot needs the log above it, unless the disk needs the space.
    let held = group.snapshots.is_sending() && !pinned;
    if !due || held || (applied == 0 && covered.is_none()) {
        return Ok(());
    }
    if new > 0 {
        snapshot(group, applied).await?;
    }
    purge(group, if pinned { 0 } else { tuning.keep_entries }).await
}

/// Frees the memory of a group's log and recent rows, if the log is larger than the last snapshot and at most an eighth of it is
/// newer than `before`. Those newer entries stay, for replicas that are slightly behind.
async fn release_burst(group: &Group, before: Position) -> Result<(), Fatal<Types>> {
    let now = Position::of(group);
    let is_large = now.unsaved >= BURST_BYTES.max(group.snapshots.current().map_or(0, |file| file.bytes));
    let is_over = now.unsaved.checked_sub(before.unsaved).is_some_and(|new| new <= now.unsaved / 8);
    if !is_large || !is_over || group.snapshots.is_sending() {
        return Ok(());
    }
    snapshot(group, now.applied).await?;
    let store = Arc::clone(&group.store);
    if let Err(error) = blocking(move || store.release_memory()).await {
        tracing::warn!(group = %group.id, %error, "failed to move recent rows from memory to files");
    }
    // openraft purges nothing that the snapshot lacks.
    group.raft.trigger().purge_log(before.applied).await
}

/// Makes a snapshot and waits until it covers at least the index.
async fn snapshot(group: &Group, at_least: u64) -> Result<(), Fatal<Types>> {
    let mut progress = group.raft.data_metrics();
    group.raft.trigger().snapshot().await?;
    let covered = async {
        loop {
            if progress.borrow_watched().snapshot.is_some_and(|id| id.index >= at_least) {
                return;
            }
            if progress.changed().await.is_err() {
                return;
            }
        }
    };
    if timeout(SNAPSHOT_TIMEOUT, covered).await.is_err() {
        tracing::warn!(group = %group.id, "snapshot not completed in time; a later round continues");
    }
    Ok(())
}

/// Purges the log below the snapshot, except the last `keep` entries.
async fn purge(group: &Group, keep: u64) -> Result<(), Fatal<Types>> {
    let covered = group.snapshots.current().and_then(|file| file.index());
    match covered.and_then(|index| index.checked_sub(keep)) {
        Some(up_to) => group.raft.trigger().purge_log(up_to).await,
        None => Ok(()),
    }
}
