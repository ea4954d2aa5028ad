//! All Raft groups of a node over one log and one state store.
//!
//! The node starts it with a [`StateMachine`] per group, passes the requests of peers to it and proposes commands. Only
//! this crate uses openraft. Invariant: a command is answered after a majority has its entry on fsynced disks.
//!
//! ```text
//!  propose ─► queue ─► openraft ─► segment log, fsync ─► commit ─► StateMachine::apply ─► effects, answer
//!                         │  ▲                                          │
//!                         ▼  │ calls: Raft, Append, Snapshot            └─► checkpoint, later ─► purge of the log
//!                        peers
//! ```
//!
//! This crate owns the Raft groups, their state store and their snapshots. It does not know what the commands mean (a
//! [`StateMachine`] does), how a node is reached ([`Channels`]), or how the log is laid out on the disk (`covey-log`). Start
//! reading at [`RaftGroups`].

mod backlog;
mod detector;
mod driver;
mod failover;
#[cfg(test)]
mod format;
mod formation;
mod group;
mod heard;
mod heartbeats;
mod leadership;
mod log_store;
mod membership;
mod network;
mod proposals;
mod quiescence;
mod raft;
mod recovery;
mod retention;
mod rows;
mod serve;
mod snapshot;
mod state_store;
mod status;
#[cfg(test)]
mod tests;
mod turns;
mod types;
mod upgrade;
mod upkeep;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use covey_contract::config::{Raft as Timing, Storage};
use covey_log::segment::Log;
use covey_supervise::Supervisor;
use covey_types::{GroupId, NodeId};
use futures::future::{BoxFuture, try_join_all};
use parking_lot::RwLock;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use group::{Group, GroupParts, NodeContext};
use log_store::LogStore;
use network::rate::Rate;
use proposals::PipelineState;
use retention::Volume;
use state_store::StateStore;

pub use leadership::{unless_replaced, until_replaced};
pub use network::pacing::BATCH_ENTRIES;
pub use network::transfer_time;
pub use proposals::Pipeline;
pub use recovery::take_over;
pub use rows::Rows;
pub use state_store::{RowReader, remove_abandoned_snapshots, remove_abandoned_tables};
pub use types::{
    ChangeError, ChannelError, Channels, Fatal, GroupStatus, InitializeError, Leadership, Member, ProposeError,
    Purpose, ReadError, Response, StartError, StateMachine, StoreError, Tuning,
};

/// Time that [`RaftGroups::stop`] waits for the last user of the state store.
const CLOSE_WAIT: Duration = Duration::from_secs(10);

/// Options of the runtime.
pub struct Options {
    /// Id of this node.
    pub node: NodeId,
    /// Data directory, in which the state store has the directory `rows`.
    pub dir: PathBuf,
    /// The node's log, which is shared by all groups.
    pub log: Log,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
    /// Thresholds of checkpoints and of the log.
    pub tuning: Tuning,
    /// The reserve of the volume. The log does not grow into it for the sake of a replica that catches up.
    pub storage: Storage,
    /// Connections to the other nodes.
    pub channels: Arc<dyn Channels>,
    /// The groups of this node, each with its state machine.
    pub machines: Vec<(GroupId, Box<dyn StateMachine>)>,
    /// Called if a group cannot continue.
    pub fatal: Fatal,
    /// Watches the tasks of the runtime.
    pub supervisor: Supervisor,
    /// Cancelled when the node stops; the groups then stop answering.
    pub shutdown: CancellationToken,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("node", &self.node).field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// A handle to the runtime, cheap to clone.
#[derive(Clone)]
pub struct RaftGroups {
    inner: Arc<Inner>,
}

/// State of the runtime.
struct Inner {
    /// What the groups use, too.
    shared: Arc<NodeContext>,
    /// Running groups; empty after `stop`.
    groups: RwLock<BTreeMap<GroupId, Arc<Group>>>,
    /// Tasks of the runtime.
    tracker: TaskTracker,
    /// Returns `None` when the last handle of the state store is dropped.
    closed: tokio::sync::Mutex<mpsc::Receiver<()>>,
}

impl fmt::Debug for RaftGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftGroups").field("node", &self.inner.shared.node).finish_non_exhaustive()
    }
}

impl RaftGroups {
    /// Opens the state, applies the log above it and starts every group.
    ///
    /// # Errors
    /// Returns [`StartError`] if the timing is invalid, the state store cannot be opened, or a group cannot be
    /// started.
    pub fn start(options: Options) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let Options { node, dir, log, timing, tuning, storage, channels, machines, fatal, supervisor, shutdown } =
                options;
            let stop = shutdown.child_token();
            // If a group fails to start, the end of the earlier ones is not fatal: that would hide the error.
            let stop_on_error = stop.clone().drop_guard();
            let (loaded, stopping) = (AtomicBool::new(false), AtomicBool::new(false));
            let turns = turns::Turns::new();
            let shared = Arc::new(NodeContext { node, channels, fatal, stop: stop.clone(), loaded, stopping, turns });
            let tracker = TaskTracker::new();
            let parts = GroupParts {
                context: Arc::clone(&shared),
                config: group::config(&timing)?,
                rate: Arc::new(Rate::new(tuning.snapshot_rate)),
                snapshot_timeout: tuning.snapshot_timeout,
                installing: Arc::default(),
                tracker: tracker.clone(),
                supervisor: supervisor.clone(),
            };
            let (alive, closed) = mpsc::channel(1);
            let failed = |source| StartError::Open { path: dir.clone(), source };
            let store = StateStore::open(&dir, tuning.checkpoint_bytes, alive).map_err(failed)?;
            let mut groups = BTreeMap::new();
            for (id, machine) in machines {
                let state = store.group(id).map_err(failed)?;
                upgrade::import_snapshots(&dir, id, &state).map_err(failed)?;
                let log = LogStore::new(log.clone(), id);
                let group = Arc::new(Group::start(&parts, id, machine, state, log).await?);
                let failover = failover::run(Arc::clone(&group), Arc::clone(&shared));
                tracker.spawn(supervisor.clone().ending("failover", stop.clone(), failover));
                groups.insert(id, group);
            }
            upgrade::remove_leftovers(&dir).map_err(failed)?;
            shared.loaded.store(true, Ordering::Relaxed);
            let all: Vec<Arc<Group>> = groups.values().cloned().collect();
            let heartbeats = heartbeats::run(all.clone(), timing.heartbeat, Arc::clone(&shared));
            tracker.spawn(supervisor.clone().lasting("heartbeats", stop.clone(), heartbeats));
            let upkeep = upkeep::run(all, Volume { log, dir, storage }, tuning, Arc::clone(&shared));
            tracker.spawn(supervisor.lasting("log upkeep", stop, upkeep));
            stop_on_error.disarm();
            let closed = tokio::sync::Mutex::new(closed);
            let inner = Inner { shared, groups: RwLock::new(groups), tracker, closed };
            Ok(Self { inner: Arc::new(inner) })
        })
    }

    /// Stops every group and waits until the state store is closed, at most 10 seconds. The log stays open; the
    /// caller closes it.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.shared.stopping.store(true, Ordering::Relaxed);
            self.inner.shared.stop.cancel();
            let groups = std::mem::take(&mut *self.inner.groups.write());
            for group in groups.values() {
                if let Err(error) = group.raft.shutdown().await {
                    tracing::warn!(group = %group.id, %error, "failed to stop a group");
                }
            }
            // The next start has less of the log to apply. An engine that ran meanwhile would disturb the election of its successor.
            for group in groups.values() {
                if let Err(error) = group.checkpoint().await {
                    tracing::warn!(group = %group.id, %error, "failed to write the state");
                }
            }
            drop(groups);
            self.inner.tracker.close();
            self.inner.tracker.wait().await;
            let mut closed = self.inner.closed.lock().await;
            if tokio::time::timeout(CLOSE_WAIT, closed.recv()).await.is_err() {
                tracing::warn!("the state store is still in use; stopping without closing it");
            }
        })
    }

    /// Returns the id of this node.
    pub fn node(&self) -> NodeId {
        self.inner.shared.node
    }

    /// Returns the groups that run on this node.
    pub fn groups(&self) -> Vec<GroupId> {
        self.inner.groups.read().keys().copied().collect()
    }

    fn group(&self, id: GroupId) -> Option<Arc<Group>> {
        self.inner.groups.read().get(&id).cloned()
    }

    /// Forms every group with these voters. Called on every listed node with the same members; a group that has
    /// members is left as it is. Before the call, a replica without members must get no request for its vote.
    ///
    /// # Errors
    /// Returns [`InitializeError`] if this node is not listed, or a group does not run or refuses.
    pub fn initialize<'a>(
        &'a self,
        members: &'a BTreeMap<NodeId, Member>,
    ) -> BoxFuture<'a, Result<(), InitializeError>> {
        Box::pin(async move {
            if !members.contains_key(&self.node()) {
                return Err(InitializeError::NotListed);
            }
            // All at once: a replica that votes before it has the entry gets that only from the winner.
            let initialize =
                |id| async move { self.group(id).ok_or(InitializeError::Stopped)?.initialize(members).await };
            try_join_all(self.groups().into_iter().map(initialize)).await.map(drop)
        })
    }

    /// Proposes a command to the group on this node. Commands are submitted at the time of the call, in the order of
    /// calls; dropping the future withdraws only a command of 16 KiB or more that waits for this node's disk or state machine. A command
    /// may be committed although an earlier one has failed; a [`Pipeline`] prevents that.
    ///
    /// # Errors
    /// Resolves to [`ProposeError`] if this node does not lead, or the fate of the command is unknown.
    pub fn propose(
        &self,
        group: GroupId,
        command: Bytes,
    ) -> impl Future<Output = Result<Response, ProposeError>> + Send + 'static + use<> {
        self.submit(group, command, None)
    }

    /// Queues a command at once, alone or as part of a pipeline.
    fn submit(
        &self,
        group: GroupId,
        command: Bytes,
        pipeline: Option<Arc<PipelineState>>,
    ) -> impl Future<Output = Result<Response, ProposeError>> + Send + 'static + use<> {
        let proposal = self.group(group).map(|group| group.propose(command, pipeline));
        async move {
            match proposal {
                Some(proposal) => proposal.await,
                None => Err(ProposeError::Stopped),
            }
        }
    }

    /// Returns the index that a linearizable read must have applied, after a majority has confirmed that this node
    /// leads (ReadIndex, Raft dissertation, section 6.4). The confirmation is by messages sent after this call.
    ///
    /// # Errors
    /// Returns [`ReadError`] if this node does not lead or no majority confirmed it.
    pub fn read_index(&self, group: GroupId) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(async move { self.group(group).ok_or(ReadError::Stopped)?.read_index().await })
    }

    /// Waits until this node has applied the index. Returns `false` if the group stops first.
    pub async fn await_applied(&self, group: GroupId, index: u64) -> bool {
        let stop = self.inner.shared.stop.clone();
        let mut applied = self.applied(group);
        tokio::select! {
            applied = applied.wait_for(|applied| *applied >= index) => applied.is_ok(),
            () = stop.cancelled() => false,
        }
    }

    /// Watches the leader of the group. A group that does not run here has none.
    pub fn leadership(&self, group: GroupId) -> watch::Receiver<Leadership> {
        let closed = || watch::channel(Leadership::default()).1;
        self.group(group).map_or_else(closed, |group| group.leadership.clone())
    }

    /// Watches the index that this node has applied.
    pub fn applied(&self, group: GroupId) -> watch::Receiver<u64> {
        self.group(group).map_or_else(|| watch::channel(0).1, |group| group.progress.applied.subscribe())
    }

    /// Returns the state of the group on this node; the default if it does not run here.
    pub fn status(&self, group: GroupId) -> GroupStatus {
        self.group(group).map(|group| group.status()).unwrap_or_default()
    }

    /// Transfers the leadership to a voter that has every entry, and returns when it leads. Only on the leader.
    ///
    /// # Errors
    /// Returns [`ChangeError`] if this node does not lead, or the voter does not answer, lacks entries or did not take over in time.
    /// Another voter may lead then.
    pub fn transfer_leader(&self, group: GroupId, to: NodeId) -> BoxFuture<'_, Result<(), ChangeError>> {
        Box::pin(async move {
            let group = self.group(group).ok_or(ChangeError::Stopped)?;
            group.transfer_leader(to).await
        })
    }

    /// Changes the members of the group as far as that is possible now: adds learners, changes the voters in one joint change
    /// if the new ones have caught up, and removes all other learners. Only on the leader; to be repeated until it succeeds.
    ///
    /// # Errors
    /// Returns [`ChangeError::Behind`] if a new voter has not caught up yet, and another [`ChangeError`] if this node does not
    /// lead or stops leading, or another change runs. A part of the change may be committed nevertheless.
    pub fn set_voters(
        &self,
        group: GroupId,
        voters: BTreeMap<NodeId, Member>,
        learners: BTreeMap<NodeId, Member>,
    ) -> BoxFuture<'_, Result<(), ChangeError>> {
        Box::pin(async move {
            let group = self.group(group).ok_or(ChangeError::Stopped)?;
            group.set_voters(voters, learners).await
        })
    }

    /// Frees the memory of a replica that this node has given up: its [`StateMachine`] is loaded with no rows. Log, vote and rows
    /// stay, and the machine gets its rows again before the next entry (docs/adr/0032-given-up-shards.md).
    ///
    /// Does nothing while this node hears the group's leader or may lead itself, so the caller repeats it. Afterwards only a
    /// leader may read the machine's state.
    pub fn unload(&self, group: GroupId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(group) = self.group(group) else { return };
            if let Err(error) = group.unload(self.node()).await {
                self.inner.shared.fail(group.id, "failed to unload the state", &error);
            }
        })
    }

    /// Returns a reader of the group's rows; `None` if the group does not run here. The state store stays open while a
    /// reader exists.
    pub fn rows(&self, group: GroupId) -> Option<RowReader> {
        self.group(group).map(|group| RowReader::new(Arc::clone(&group.store)))
    }
}
