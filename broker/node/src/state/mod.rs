//! Adapters: the state machines of `covey-core` for the Raft groups, shared with the node, which reads
//! them.

mod retained;

use std::collections::BTreeMap;
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use covey_core::shard::{Effect, Entry, Outcome};
use covey_core::{Unreadable, meta, shard};
use covey_raft::{RaftGroups, Rows, StateMachine, StoreError};
use covey_types::{GroupId, NodeId, Ordinal};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, watch};

pub(super) use self::retained::{Loading, RetainedMachine, RetainedReplica};
use super::channel::tell;
use super::membership::{FormatLevel, Roster};
use super::pressure::{Baseline, MemoryPressure};

/// Writes rows of `covey-core` into the runtime's batch.
struct RowsAdapter<'a>(&'a mut Rows);

impl covey_core::Rows for RowsAdapter<'_> {
    fn add(&mut self, key: covey_core::Key, value: Vec<u8>) {
        self.0.add(key, value);
    }

    fn put(&mut self, key: covey_core::Key, value: Vec<u8>) {
        self.0.put(key, value);
    }

    fn delete(&mut self, key: covey_core::Key) {
        self.0.delete(key);
    }
}

type Stored<'a> = &'a mut dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>>;

/// Passes rows to `restore` one at a time, so that they need not fit into memory together. Returns the first error of either.
fn restore<T>(
    rows: Stored<'_>,
    restore: impl FnOnce(&mut dyn Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Result<T, Unreadable>,
) -> Result<T, StoreError> {
    let mut failure = None;
    let rows = rows.map_while(|row| row.map_err(|error| failure = Some(error)).ok());
    let state = restore(&mut rows.map(|(key, value)| (key.to_vec(), value.to_vec())));
    failure.map_or_else(|| state.map_err(unreadable), Err)
}

/// Replaces a state. The former one is freed after the lock is released, since that can take long and tasks block on the lock.
fn replace<T>(mut locked: impl DerefMut<Target = T>, state: T) {
    let former = std::mem::replace(&mut *locked, state);
    drop((locked, former));
}

fn unreadable(error: impl std::error::Error + Send + Sync + 'static) -> StoreError {
    StoreError::Decode(Box::new(error))
}

/// The size of each kind of state in a shard when the memory pressure began.
#[derive(Debug)]
pub(super) struct ShardBaselines {
    pub sessions: Baseline,
    pub subscriptions: Baseline,
    pub wills: Baseline,
    /// Of the larger kind of exactly-once keys.
    pub keys: Baseline,
}

impl ShardBaselines {
    /// A leader checks sessions, wills and keys against a state that lacks the entries in flight, so it can overshoot their caps.
    fn follow(&self, state: &shard::ShardState, is_led: bool) {
        self.sessions.follow(state.session_bytes(), is_led);
        self.subscriptions.follow(state.subscription_bytes(), is_led);
        self.wills.follow(state.will_bytes(), is_led);
        self.keys.follow(state.key_bytes(), is_led);
    }
}

/// State of a shard, shared by the group, which applies entries, and the leader, which delivers.
#[derive(Debug)]
pub(super) struct ShardReplica {
    /// The state machine.
    pub state: Mutex<shard::ShardState>,
    pub baselines: ShardBaselines,
    /// Bytes of the index of its queues, for readers that must not wait for the state.
    index_bytes: AtomicU64,
    /// True while this node acts as the shard's leader. Only a leader uses effects, so a follower drops them and saves a wake-up.
    is_led: AtomicBool,
    /// To the shard's leader: effects of entries whose rows can be read.
    effects: mpsc::UnboundedSender<Vec<Effect>>,
}

impl ShardReplica {
    /// Returns an empty shard and the receiver of its effects.
    pub(super) fn new(pressure: &MemoryPressure) -> (Arc<Self>, mpsc::UnboundedReceiver<Vec<Effect>>) {
        let (effects, receiver) = mpsc::unbounded_channel();
        let (state, index_bytes, is_led) = Default::default();
        let [sessions, subscriptions, wills, keys] = [pressure; 4].map(Baseline::new);
        let baselines = ShardBaselines { sessions, subscriptions, wills, keys };
        (Arc::new(Self { state, baselines, index_bytes, is_led, effects }), receiver)
    }

    /// Turns effects on or off. A leader that turns them on and then reads the state gets the effects of all later entries.
    pub(super) fn set_led(&self, is_led: bool) {
        self.is_led.store(is_led, Ordering::Relaxed);
    }

    pub(super) fn is_led(&self) -> bool {
        self.is_led.load(Ordering::Relaxed)
    }

    /// Returns the bytes of memory that the index of the shard's queues is charged.
    pub(super) fn index_bytes(&self) -> u64 {
        self.index_bytes.load(Ordering::Relaxed)
    }
}

/// Applies entries to a [`ShardReplica`].
#[derive(Debug)]
pub(super) struct ShardMachine {
    replica: Arc<ShardReplica>,
    /// Gets the level of the shard. After a restart its wills are published before the members have reported theirs, and must have
    /// their exactly-once keys.
    format_level: FormatLevel,
    /// Estimated bytes of the rows. It is read while the state is locked anyway.
    row_bytes: u64,
}

impl ShardMachine {
    pub(super) fn new(replica: Arc<ShardReplica>, format_level: FormatLevel) -> Self {
        Self { replica, format_level, row_bytes: 0 }
    }
}

/// Fails if the shard follows rules that this version does not know. Later versions take its level as proof that all members know them.
fn check_level(state: &shard::ShardState) -> Result<(), StoreError> {
    FormatLevel::check(state.format_level())
}

impl StateMachine for ShardMachine {
    fn apply(&mut self, _index: u64, command: &Bytes, rows: &mut Rows) -> Result<Bytes, StoreError> {
        let entry = Entry::decode(command).map_err(unreadable)?;
        let mut state = self.replica.state.lock();
        let outcomes: Vec<Outcome> = state.apply(entry, &mut RowsAdapter(rows));
        check_level(&state)?;
        self.row_bytes = state.row_bytes();
        drop(state);
        Ok(covey_core::encode(&outcomes).into())
    }

    fn on_readable(&mut self) {
        let effects = {
            let mut state = self.replica.state.lock();
            self.replica.index_bytes.store(state.index_bytes(), Ordering::Relaxed);
            self.replica.baselines.follow(&state, self.replica.is_led());
            self.format_level.raise_to(state.format_level());
            state.take_effects()
        };
        // The lock of the state orders this after `set_led`.
        if !effects.is_empty() && self.replica.is_led() {
            tell(&self.replica.effects, effects);
        }
    }

    fn serves_reads(&self) -> bool {
        false
    }

    fn row_bytes(&self) -> Option<u64> {
        Some(self.row_bytes)
    }

    fn load(&mut self, _applied: u64, rows: Stored<'_>) -> Result<(), StoreError> {
        // Bodies are read when they are sent, so that a backlog need not fit into memory.
        let mut but_bodies = rows.filter(|row| !row.as_ref().is_ok_and(|(key, _)| shard::ShardState::is_body(key)));
        let state = restore(&mut but_bodies, |rows| shard::ShardState::restore(rows))?;
        check_level(&state)?;
        self.row_bytes = state.row_bytes();
        replace(self.replica.state.lock(), state);
        self.on_readable();
        Ok(())
    }
}

/// State of the meta group; read for every publish.
#[derive(Debug)]
pub(super) struct MetaReplica {
    /// The state machine.
    pub state: RwLock<meta::MetaState>,
    /// Incremented when members or epochs may have changed.
    version: watch::Sender<u64>,
}

impl MetaReplica {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { state: RwLock::default(), version: watch::channel(0).0 })
    }

    /// Returns the members that were not removed, by ordinal.
    pub(super) fn members_by_ordinal(&self) -> BTreeMap<Ordinal, NodeId> {
        let state = self.state.read();
        state.present_members().map(|(node, member)| (member.ordinal, node)).collect()
    }

    /// Returns the members that were not removed, and which of them may vote.
    pub(super) fn roster(&self, raft: &RaftGroups) -> Roster {
        let roster = Roster::of(&self.state.read());
        roster.with_one_voter_of_two(|node| raft.status(GroupId::META).voters.contains_key(&node))
    }

    /// Returns a receiver that is notified when members or epochs may have changed. Routes and hints do not count.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }
}

/// Applies entries to [`MetaReplica`].
pub(super) struct MetaMachine {
    replica: Arc<MetaReplica>,
    /// Has the log write how far it is committed.
    write_committed: Box<dyn Fn() + Send>,
    /// True if members or epochs may have changed, and `on_readable` has not announced that yet.
    has_changed: bool,
}

impl MetaMachine {
    pub(super) fn new(replica: Arc<MetaReplica>, write_committed: impl Fn() + Send + 'static) -> Self {
        Self { replica, write_committed: Box::new(write_committed), has_changed: false }
    }
}

impl StateMachine for MetaMachine {
    fn apply(&mut self, index: u64, command: &Bytes, rows: &mut Rows) -> Result<Bytes, StoreError> {
        use meta::Command::{DeleteHints, FenceShard, Routes, StoreHint};
        let command = meta::Command::decode(command).map_err(unreadable)?;
        self.has_changed |=
            !matches!(command, Routes { .. } | FenceShard { .. } | StoreHint { .. } | DeleteHints { .. });
        Ok(self.replica.state.write().apply(index, command, &mut RowsAdapter(rows)).encode())
    }

    fn on_readable(&mut self) {
        if std::mem::take(&mut self.has_changed) {
            // A node that starts looks up the members before any leader has told it which entries are committed.
            (self.write_committed)();
            self.replica.version.send_modify(|version| *version += 1);
        }
    }

    fn row_bytes(&self) -> Option<u64> {
        Some(self.replica.state.read().row_bytes())
    }

    fn load(&mut self, _applied: u64, rows: Stored<'_>) -> Result<(), StoreError> {
        let state = restore(rows, |rows| meta::MetaState::restore(rows))?;
        replace(self.replica.state.write(), state);
        self.has_changed = true;
        self.on_readable();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard_machine() -> ShardMachine {
        ShardMachine::new(ShardReplica::new(&MemoryPressure::default()).0, FormatLevel::default())
    }

    #[test]
    fn the_level_of_a_shard_counts_before_the_members_have_reported() {
        let (mut machine, level) = (shard_machine(), FormatLevel::ORDERED_CLAIMS);
        let upgrade = Entry { time: 0, operations: vec![shard::Operation::Upgrade { level }] };
        machine.apply(1, &upgrade.encode(), &mut Rows::new()).unwrap();
        assert!(!machine.format_level.is_at_least(FormatLevel::RETAINED_KEYS));
        machine.on_readable();
        assert!(machine.format_level.is_at_least(level) && !machine.format_level.is_at_least(level + 1));
    }

    /// Its level would let the node propose entries which the members with this version cannot read.
    #[test]
    fn a_shard_with_the_level_of_a_later_version_is_refused() {
        let upgrade = Entry { time: 0, operations: vec![shard::Operation::Upgrade { level: FormatLevel::OWN + 1 }] };
        let mut rows = BTreeMap::<Vec<u8>, Vec<u8>>::new();
        shard::ShardState::default().apply(upgrade.clone(), &mut rows);
        let mut stored = rows.into_iter().map(|(key, value)| Ok((Bytes::from(key), Bytes::from(value))));
        let errors = [
            shard_machine().apply(1, &upgrade.encode(), &mut Rows::new()).unwrap_err(),
            shard_machine().load(1, &mut stored).unwrap_err(),
        ];
        for error in errors {
            assert!(error.to_string().contains("start the later version again"), "{error}");
        }
    }

    #[test]
    fn an_entry_that_cannot_be_read_is_an_error_and_changes_nothing() {
        let machines: [Box<dyn StateMachine>; 3] = [
            Box::new(shard_machine()),
            Box::new(MetaMachine::new(MetaReplica::new(), || ())),
            Box::new(RetainedMachine(RetainedReplica::new(1 << 20, &MemoryPressure::default()))),
        ];
        for mut machine in machines {
            let mut rows = Rows::new();
            let newer = Bytes::from_static(&[0xff; 16]);
            assert!(machine.apply(1, &newer, &mut rows).is_err());
            assert!(rows.is_empty());
        }
    }

    #[test]
    fn a_state_that_is_replaced_is_freed_without_its_lock() {
        static LOCK: Mutex<Option<Freed>> = Mutex::new(None);
        struct Freed;
        impl Drop for Freed {
            fn drop(&mut self) {
                assert!(!LOCK.is_locked());
            }
        }
        *LOCK.lock() = Some(Freed);
        replace(LOCK.lock(), None);
    }
}
