//! Decides how far the log of a group is purged (docs/adr/0030-log-on-disk.md).
//!
//! A leader keeps the entries that another replica lacks. If that replica is absent, it keeps them for
//! [`Tuning::max_log_behind`] bytes of the node's log, and the replica gets a snapshot later. While a replica catches up, the
//! leader keeps more: otherwise the entries after a snapshot could be gone before the snapshot has arrived, again and again.
//! On a volume with little room it keeps less. Publishes stop at the reserve, so no further entries would push the old ones out.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use covey_contract::config::Storage;
use covey_log::segment::Log;
use covey_log::space::Space;
use covey_types::NodeId;

use super::types::{GroupStatus, Tuning};

/// Multiple of [`Tuning::max_log_behind`] that is kept at most. A restart reads all of it.
const CATCH_UP_FACTOR: u64 = 16;
/// Divisor of it for the bytes that are kept however full the volume is. A replica that only restarts should need no snapshot, which takes room too.
const LEAST_DIVISOR: u64 = 16;
/// Rounds without progress after which a replica does not count as catching up.
const PATIENCE_ROUNDS: u32 = 60;

/// State that the upkeep of a group shares with the streams to its other replicas. The streams report their progress, and the
/// upkeep tells them which entries it purges.
#[derive(Debug, Default)]
pub(super) struct Marks {
    /// Number of frames of snapshots that were sent.
    pub(super) snapshot_frames: AtomicU64,
    /// Each transfer of a snapshot has a clone until it is answered. The replica answers after it has loaded all rows.
    pub(super) transfers: Arc<()>,
    /// Set when a replica had no room for a snapshot. The upkeep resets it.
    pub(super) lacks_room: AtomicBool,
    /// Index up to which the log is to be purged. A stream of entries that is behind it has to end: openraft would postpone
    /// this and all later purges for it.
    pub(super) purge_up_to: AtomicU64,
}

/// The node's log and the volume that it is on.
pub(super) struct Volume {
    pub(super) log: Log,
    /// The data directory.
    pub(super) dir: PathBuf,
    /// The reserve of the volume.
    pub(super) storage: Storage,
}

impl Volume {
    /// Returns the bytes of log that are kept for a replica that is absent. They leave the reserve alone.
    pub(super) fn absence_limit(&self, tuning: &Tuning) -> u64 {
        let used = self.log.metrics().bytes;
        // An idle node does not ask the file system.
        let space = (used > tuning.max_log_behind / LEAST_DIVISOR).then(|| Space::read(&self.dir).ok()).flatten();
        space.map_or(tuning.max_log_behind, |space| {
            part_of(used.saturating_add(space.free).saturating_sub(space.reserve(&self.storage)), tuning)
        })
    }

    /// Returns the bytes of log that may be kept for a replica that catches up: as much as stays free above the reserve. Up to
    /// [`Tuning::max_log_behind`] they may also take a part of the reserve, since the group needs that replica.
    pub(super) fn catch_up_limit(&self, tuning: &Tuning) -> u64 {
        let Ok(space) = Space::read(&self.dir) else { return tuning.max_log_behind };
        let room = space.free.saturating_sub(space.reserve(&self.storage));
        let least = part_of(self.log.metrics().bytes.saturating_add(space.free), tuning);
        room.min(tuning.max_log_behind.saturating_mul(CATCH_UP_FACTOR)).max(least)
    }

    /// Returns the index up to which a group has entries more than `max_behind` bytes before the end of the log.
    pub(super) fn pinned(&self, group: u16, max_behind: u64) -> Option<u64> {
        self.log.pinned(max_behind).iter().find(|pin| pin.group == group).map(|pin| pin.up_to_index)
    }
}

/// Returns how many bytes of log are kept if the log could grow to `room`. The other half is for the state and for compactions.
fn part_of(room: u64, tuning: &Tuning) -> u64 {
    (room / 2).clamp(tuning.max_log_behind / LEAST_DIVISOR, tuning.max_log_behind)
}

/// Notices that a replica of a group catches up.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// Last index of each other replica in the last round.
    matched: BTreeMap<NodeId, u64>,
    /// Number of frames of snapshots that had been sent then.
    snapshot_frames: u64,
    /// Rounds for which the last progress of a snapshot still counts.
    snapshot_patience: u32,
    /// The same for old entries.
    entry_patience: u32,
}

impl CatchUp {
    /// Takes in a round, and returns whether a replica catches up: it gets a snapshot, or entries up to `pinned`.
    pub(super) fn is_under_way(&mut self, status: &GroupStatus, marks: &Marks, pinned: Option<u64>) -> bool {
        let before = std::mem::replace(&mut self.matched, matched(status).collect());
        let gets_old_entries =
            |(node, now): (&NodeId, &u64)| Some(*now) < pinned && before.get(node).is_some_and(|before| before < now);
        let frames = marks.snapshot_frames.load(Ordering::Relaxed);
        if marks.lacks_room.swap(false, Ordering::Relaxed) {
            // The frames were in vain, and that replica needs no entries until it has room.
            (self.snapshot_frames, self.snapshot_patience) = (frames, 0);
        }
        let gets_snapshot =
            std::mem::replace(&mut self.snapshot_frames, frames) != frames || Arc::strong_count(&marks.transfers) > 1;
        let next =
            |patience: u32, has_progress| if has_progress { PATIENCE_ROUNDS } else { patience.saturating_sub(1) };
        self.snapshot_patience = next(self.snapshot_patience, gets_snapshot);
        self.entry_patience = next(self.entry_patience, self.matched.iter().any(gets_old_entries));
        self.snapshot_patience > 0 || self.entry_patience > 0
    }
}

/// Returns the last index of each other replica, as the leader knows it; 0 for one that has never answered.
fn matched(status: &GroupStatus) -> impl Iterator<Item = (NodeId, u64)> {
    status.lag.iter().map(|(node, lag)| (*node, lag.map_or(0, |lag| status.last.saturating_sub(lag))))
}

/// Returns the index up to which no other replica needs the log of this node.
pub(super) fn unneeded(status: &GroupStatus) -> u64 {
    if status.leader.is_none() {
        // This node may be the next leader.
        return 0;
    }
    matched(status).map(|(_, matched)| matched).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of a leader with 1000 entries, a follower that has them all, and one with `matched`.
    fn status(matched: u64) -> GroupStatus {
        let lag = [(NodeId::new(1), Some(0)), (NodeId::new(2), Some(1000 - matched))].into();
        GroupStatus { last: 1000, lag, ..GroupStatus::default() }
    }

    #[test]
    fn a_replica_catches_up_while_it_gets_a_snapshot_or_old_entries_and_for_some_rounds_afterwards() {
        let (mut catch_up, marks, pinned) = (CatchUp::default(), Marks::default(), Some(500));
        let mut rounds = |matched, frames| {
            marks.snapshot_frames.store(frames, Ordering::Relaxed);
            (0..100).filter(|_| catch_up.is_under_way(&status(matched), &marks, pinned)).count()
        };
        assert_eq!(rounds(10, 0), 0, "it is absent");
        assert_eq!(rounds(10, 1), 60, "it gets a snapshot");
        let transfer = marks.transfers.clone();
        assert_eq!(rounds(10, 1), 100, "it loads the snapshot");
        drop(transfer);
        assert_eq!(rounds(400, 1), 60, "it gets old entries");
        assert_eq!(rounds(900, 1), 0, "it needs no old entries");
        marks.lacks_room.store(true, Ordering::Relaxed);
        assert_eq!(rounds(900, 2), 0, "it had no room for a snapshot");
    }
}
