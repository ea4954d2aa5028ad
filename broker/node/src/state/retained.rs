//! The replica of the retained group, and its clock.
//!
//! Its messages can take half of the memory, so it frees them before it loads a snapshot (docs/adr/0085-snapshot-memory.md).
//! Invariant: nobody reads the empty state in between.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_core::retained::{Entry, RetainedState};
use covey_raft::{Rows, StateMachine, StoreError};
use parking_lot::{MappedRwLockReadGuard, Mutex, RwLock, RwLockReadGuard};
use tokio::sync::Notify;

use super::{RowsAdapter, Stored, replace, restore, unreadable};
use crate::clock;
use crate::pressure::{Baseline, MemoryPressure};

/// Milliseconds by which an entry may lag behind the clock of a node without setting it back. Each commit that takes longer
/// delays all expiries by its duration.
const COMMIT_TIME: u64 = 1000;
/// Most milliseconds by which an entry advances the time of the retained group. A leader commits the time more often.
const MAX_ADVANCE: u64 = 45_000;

/// Returns group time now from that of a moment (milliseconds) and the boot-time clock then; `None` while it stands still.
fn estimate((time, since): (u64, Option<Duration>)) -> u64 {
    let passed = since.map(|since| clock::now().saturating_sub(since)).unwrap_or_default();
    time + u64::try_from(passed.as_millis()).unwrap_or(u64::MAX)
}

/// The replica is loading a snapshot, and has no messages meanwhile.
#[derive(Debug)]
pub(crate) struct Loading;

/// The facts about a state that stay known during a load.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Summary {
    /// Group time of the last entry, in milliseconds.
    pub time: u64,
    /// True if it remembers a write with an exactly-once key.
    pub has_keys: bool,
    /// Number of retained messages.
    pub messages: usize,
    /// Bytes that they are charged.
    pub bytes: u64,
}

#[derive(Debug)]
struct Content {
    /// The state machine; empty during a load.
    state: RetainedState,
    /// `Some` during a load.
    former: Option<Summary>,
}

/// State of the retained group.
#[derive(Debug)]
pub(crate) struct RetainedReplica {
    content: RwLock<Content>,
    /// Notified at the end of a load.
    loaded: Notify,
    /// Most bytes of retained messages by the configuration of this node, for the entries that it proposes.
    pub limit: u64,
    pub baseline: Baseline,
    /// Group time (milliseconds), and the boot-time clock since which it runs; `None` while it stands still.
    clock: Mutex<(u64, Option<Duration>)>,
}

impl RetainedReplica {
    pub(crate) fn new(limit: u64, pressure: &MemoryPressure) -> Arc<Self> {
        let (baseline, clock) = (Baseline::new(pressure), Mutex::new((0, None)));
        let content = RwLock::new(Content { state: RetainedState::new(limit), former: None });
        Arc::new(Self { content, loaded: Notify::new(), limit, baseline, clock })
    }

    /// Locks the state for reading.
    ///
    /// # Errors
    /// Fails during a load.
    pub(crate) fn try_read(&self) -> Result<MappedRwLockReadGuard<'_, RetainedState>, Loading> {
        let locked =
            RwLockReadGuard::try_map(self.content.read(), |content| content.former.is_none().then_some(&content.state));
        locked.map_err(|_| Loading)
    }

    /// Locks the state for reading. During a load it waits for its end.
    pub(crate) async fn read(&self) -> MappedRwLockReadGuard<'_, RetainedState> {
        loop {
            let loaded = self.loaded.notified();
            if let Ok(state) = self.try_read() {
                return state;
            }
            loaded.await;
        }
    }

    /// Returns the summary of the state; during a load that of the former one.
    pub(crate) fn summary(&self) -> Summary {
        let Content { state, former } = &*self.content.read();
        former.unwrap_or_else(|| Summary {
            time: state.time(),
            has_keys: state.has_keys(),
            messages: state.len(),
            bytes: state.bytes(),
        })
    }

    /// Returns group time now, in milliseconds: that of the last applied entry plus the time since then.
    pub(crate) fn time(&self) -> u64 {
        estimate(*self.clock.lock())
    }

    /// Returns the time for an entry of this node. Its clock may be far ahead, if it has missed entries that set the others back.
    pub(crate) fn time_for_entry(&self) -> u64 {
        self.time().min(self.summary().time + MAX_ADVANCE)
    }

    /// Sets the clock to the time of an entry that was just applied, also back: a node that has restarted is behind, and its
    /// messages must not expire early. So expiry may be late by the time that passed without entries.
    ///
    /// An entry that another node has under way meanwhile still has the later time. To keep that difference small, the clock runs
    /// only while a message can expire, and the leader then commits the time regularly.
    fn follow(&self, time: u64, can_expire: bool) {
        let mut clock = self.clock.lock();
        let expected = estimate(*clock);
        // Within the time that a commit takes the clock runs on, or it would stand still under load.
        let runs_on = can_expire && clock.1.is_some() && time <= expected && expected <= time + COMMIT_TIME;
        if !runs_on {
            *clock = (time, can_expire.then(clock::now));
        }
    }
}

/// Applies entries to [`RetainedReplica`].
#[derive(Debug)]
pub(crate) struct RetainedMachine(pub Arc<RetainedReplica>);

impl StateMachine for RetainedMachine {
    fn apply(&mut self, index: u64, command: &Bytes, rows: &mut Rows) -> Result<Bytes, StoreError> {
        let entry = Entry::decode(command).map_err(unreadable)?;
        let state = &mut self.0.content.write().state;
        let outcomes = state.apply(index, entry, &mut RowsAdapter(rows));
        self.0.follow(state.time(), state.can_expire());
        self.0.baseline.follow(state.bytes(), false);
        Ok(covey_core::encode(&outcomes).into())
    }

    fn on_readable(&mut self) {}

    fn row_bytes(&self) -> Option<u64> {
        Some(self.0.summary().bytes)
    }

    fn load(&mut self, _applied: u64, rows: Stored<'_>) -> Result<(), StoreError> {
        let empty = Content { state: RetainedState::new(self.0.limit), former: Some(self.0.summary()) };
        replace(self.0.content.write(), empty);
        let state = restore(rows, |rows| RetainedState::restore(self.0.limit, rows))?;
        self.0.follow(state.time(), state.can_expire());
        self.0.baseline.follow(state.bytes(), false);
        replace(self.0.content.write(), Content { state, former: None });
        self.0.loaded.notify_waiters();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use covey_core::retained::{Refusal, Write};
    use covey_types::{NodeEpoch, NodeId};
    use futures::FutureExt as _;

    use super::*;

    /// Returns an entry that retains a message on the topic `a`.
    fn entry(replica: &RetainedReplica, number: u64, expiry: Option<u32>) -> Entry {
        let (node, epoch, topic) = (NodeId::new(1), NodeEpoch::new(1), "a".into());
        let (qos, body, refusal) = (covey_codec::QoS::AtLeastOnce, Bytes::from_static(b"body"), Refusal::Temporary);
        let write =
            Write { node, epoch, number, topic, qos, expiry, empty: false, once: None, refusal, token: None, body };
        Entry { time: replica.time(), bounds_expiry: true, writes: vec![write], ..Entry::default() }
    }

    #[test]
    fn the_former_messages_are_freed_before_a_snapshot_is_read_and_readers_wait_for_the_new_ones() {
        let replica = RetainedReplica::new(1 << 20, &MemoryPressure::default());
        let (mut machine, mut rows) = (RetainedMachine(replica.clone()), std::collections::BTreeMap::new());
        machine.apply(1, &entry(&replica, 1, None).encode(), &mut Rows::new()).unwrap();
        RetainedState::new(1 << 20).apply(7, entry(&replica, 1, None), &mut rows);

        let mut reader = Box::pin(replica.read());
        let mut snapshot = rows.into_iter().map(|(key, value)| {
            assert!(replica.content.read().state.is_empty() && replica.try_read().is_err());
            assert!(reader.as_mut().now_or_never().is_none());
            assert_eq!(replica.summary().messages, 1);
            Ok((Bytes::from(key), Bytes::from(value)))
        });
        machine.load(7, &mut snapshot).unwrap();
        assert_eq!(reader.now_or_never().unwrap().index_of("a"), Some(7));
    }

    /// A node that was away proposes with the time of the last entry that it knows.
    #[test]
    fn group_time_follows_the_entries_and_runs_on_between_them() {
        let replica = RetainedReplica::new(0, &MemoryPressure::default());
        replica.follow(5000, true);
        assert!((5000..6000).contains(&replica.time()));
        replica.follow(4950, true);
        assert!(replica.time() >= 5000, "the entry was under way");
        replica.follow(1000, true);
        assert!((1000..2000).contains(&replica.time()));
    }

    #[test]
    fn slow_commits_do_not_set_group_time_back() {
        let replica = RetainedReplica::new(0, &MemoryPressure::default());
        replica.follow(5000, true);
        for _ in 0..10 {
            replica.follow(replica.time() - 400, true);
        }
        assert!(replica.time() >= 5000, "{}", replica.time());
    }

    #[test]
    fn a_node_whose_clock_is_an_hour_ahead_does_not_let_messages_expire_an_hour_early() {
        let replica = RetainedReplica::new(0, &MemoryPressure::default());
        replica.follow(3_600_000, true);
        assert_eq!(replica.time_for_entry(), MAX_ADVANCE);
    }

    #[test]
    fn group_time_runs_only_while_a_message_can_expire() {
        let replica = RetainedReplica::new(1 << 20, &MemoryPressure::default());
        for (number, expiry) in [(1, None), (2, Some(3600)), (3, None)] {
            let entry = entry(&replica, number, expiry);
            RetainedMachine(replica.clone()).apply(number, &entry.encode(), &mut Rows::new()).unwrap();
            std::thread::sleep(Duration::from_millis(5));
            assert_eq!(replica.time() > entry.time, expiry.is_some(), "after write {number}");
        }
    }
}
