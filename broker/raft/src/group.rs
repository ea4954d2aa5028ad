//! One Raft group on this node: its engine, the queue of proposed commands, and its watched state.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use covey_supervise::Supervisor;
use covey_types::{GroupId, Knob, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::{ReadPolicy, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::backlog::Backlog;
use super::driver::{Driver, GroupMachine, Progress};
use super::failover::Refused;
use super::heard::Heard;
use super::leadership::{Ballot, Transfer, Watcher};
use super::log_store::LogStore;
use super::network::client::Factory;
use super::network::rate::Rate;
use super::proposals::{self, PipelineState, Proposal};
use super::quiescence::Quiescence;
use super::raft::{LeaderId, Raft, Vote};
use super::retention::Marks;
use super::state_store::GroupStore;
use super::turns::Turns;
use super::types::{Fatal, Leadership, ProposeError, ReadError, Response, StartError, StateMachine};
use covey_contract::config::Raft as Timing;

/// Most entries in one append request; their bytes are bounded by the log reader.
const MAX_ENTRIES: Knob<u64> = Knob::new(1024, 8);
/// Capacity of the queues of a group's core task.
const CORE_QUEUE: u64 = 4096;

/// A running group.
pub(super) struct Group {
    /// Id of the group.
    pub(super) id: GroupId,
    /// Handle of the engine.
    pub(super) raft: Raft,
    /// Applied rows.
    pub(super) store: Arc<GroupStore>,
    /// How far the group has applied.
    pub(super) progress: Arc<Progress>,
    /// Entries that wait for the disk or for the state machine.
    pub(super) backlog: Arc<Backlog>,
    /// Leader of the group, as known by this node.
    pub(super) leadership: watch::Receiver<Leadership>,
    /// Vote and membership of this replica.
    pub(super) ballot: watch::Receiver<Ballot>,
    /// Last transfer that this node has begun. It accepts no commands in that term any more, even if the transfer fails.
    pub(super) transfer: watch::Sender<Option<Transfer>>,
    /// Held during a transfer. Two successors would campaign against each other.
    pub(super) transferring: tokio::sync::Mutex<()>,
    /// Shared by the groups of the node, and locked by the one that installs a snapshot.
    pub(super) installing: Arc<tokio::sync::Mutex<()>>,
    /// When a snapshot last did not fit into the volume.
    pub(super) lacked_room: Mutex<Option<Instant>>,
    /// When the log last said that a snapshot has failed for another reason.
    pub(super) warned_of_snapshot: Mutex<Option<Instant>>,
    /// Whether the leader is heard.
    pub(super) heard: Arc<Heard>,
    /// Candidates that have just asked this node in vain.
    pub(super) refused: Refused,
    /// The vote that this node had at its last campaign.
    pub(super) campaigned: Mutex<Option<Vote>>,
    /// Replaces the heartbeats of the engine while the group is idle.
    pub(super) quiescence: Arc<Quiescence>,
    /// The longest election timeout.
    pub(super) election_max: Duration,
    /// Shared with the streams to other replicas.
    pub(super) marks: Arc<Marks>,
    /// The state machine.
    machine: Arc<GroupMachine>,
    /// Whether it gives a read index.
    serves_reads: bool,
    /// Queue of the task that proposes commands, in the order of submission.
    proposals: mpsc::UnboundedSender<Proposal>,
}

/// What the groups of a node are started with.
pub(super) struct GroupParts {
    /// Options of the node.
    pub(super) context: Arc<NodeContext>,
    /// Configuration of openraft.
    pub(super) config: Arc<openraft::Config>,
    /// Limits the bytes per second of sent snapshots.
    pub(super) rate: Arc<Rate>,
    /// See [`Tuning::snapshot_timeout`](crate::Tuning::snapshot_timeout).
    pub(super) snapshot_timeout: Duration,
    /// See [`Group::installing`].
    pub(super) installing: Arc<tokio::sync::Mutex<()>>,
    /// Tasks of the runtime.
    pub(super) tracker: TaskTracker,
    /// Watches them.
    pub(super) supervisor: Supervisor,
}

impl GroupParts {
    fn factory(
        &self,
        group: GroupId,
        log: &LogStore,
        transfer: watch::Receiver<Option<Transfer>>,
        serves_reads: bool,
    ) -> Factory {
        let (context, rate, log) = (Arc::clone(&self.context), Arc::clone(&self.rate), log.progress());
        let (snapshot_timeout, marks) = (self.snapshot_timeout, Arc::default());
        Factory { context, group, rate, snapshot_timeout, marks, log, transfer, serves_reads }
    }
}

/// Options that the groups use while they run.
pub(super) struct NodeContext {
    /// Id of this node.
    pub(super) node: NodeId,
    /// Connections to the other nodes.
    pub(super) channels: Arc<dyn super::Channels>,
    /// Called if a group cannot continue.
    pub(super) fatal: Fatal,
    /// Cancelled when the runtime stops.
    pub(super) stop: CancellationToken,
    /// True from the beginning of `stop`: the end of an engine is then expected.
    pub(super) stopping: AtomicBool,
    /// Set once all groups are loaded.
    pub(super) loaded: AtomicBool,
    /// Orders the groups that have much to apply.
    pub(super) turns: Turns,
}

impl NodeContext {
    /// Ends the process after a failure of a group's state store, unless the node is stopping anyway.
    pub(super) fn fail(&self, group: GroupId, what: &str, error: &dyn std::error::Error) {
        if !self.stop.is_cancelled() {
            (self.fatal)(group, &format!("{what}: {}", chain(error)));
        }
    }
}

/// Returns openraft's configuration for the given timing. Snapshots and purging are left to the upkeep task, not to
/// openraft.
pub(super) fn config(timing: &Timing) -> Result<Arc<openraft::Config>, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = openraft::Config {
        cluster_name: "covey".to_owned(),
        // The module `heartbeats` sets the pace.
        enable_tick: false,
        // This is the timeout of a heartbeat, and so the longest round trip at which a leader is confirmed. openraft's checks allow
        // little more.
        heartbeat_interval: millis(timing.election_min * 2 / 3),
        // A follower that has just acknowledged entries needs no heartbeat.
        heartbeat_min_interval: Some(millis((timing.heartbeat / 2).min(timing.election_min / 6))),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        enable_pre_vote: Some(true),
        // State is not fsynced, so a restarted leader has to win an election.
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        snapshot_policy: SnapshotPolicy::Never,
        // Nothing is purged when a snapshot is completed: the upkeep task decides.
        max_in_snapshot_log_to_keep: u64::MAX,
        install_snapshot_timeout: millis(Duration::from_mins(10)),
        max_payload_entries: MAX_ENTRIES.get(),
        api_channel_size: Some(CORE_QUEUE),
        notification_channel_size: Some(CORE_QUEUE),
        ..openraft::Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| StartError::Timing(error.to_string()))
}

impl Group {
    /// Opens the group's state, applies the log above it and starts the engine.
    pub(super) async fn start(
        parts: &GroupParts,
        id: GroupId,
        machine: Box<dyn StateMachine>,
        store: GroupStore,
        mut log: LogStore,
    ) -> Result<Self, StartError> {
        let failed = |reason: String| StartError::Group { group: id, reason };
        let store = Arc::new(store);
        let serves_reads = machine.serves_reads();
        let opened = Driver::open(id, machine, Arc::clone(&store), &log, Arc::clone(&parts.context));
        let (driver, progress) = opened.map_err(|source| StartError::Load { group: id, source })?;
        // After `Driver::open`, which refuses a state that is behind the purged entries.
        let applied = store.applied().last;
        log.align_with(applied).await.map_err(|error| failed(chain(&error)))?;
        let machine = driver.machine();
        let backlog = Arc::new(Backlog::new(log.progress(), progress.applied.subscribe(), parts.context.stop.clone()));
        let transfer = watch::Sender::new(None);
        let factory = parts.factory(id, &log, transfer.subscribe(), serves_reads);
        let marks = Arc::clone(&factory.marks);
        // Before this returns, openraft applies the log again: from the position of the state store up to the last
        // entry that was known to be committed.
        let raft = Raft::new(parts.context.node, Arc::clone(&parts.config), factory, log, driver);
        let raft = raft.await.map_err(|error| failed(error.to_string()))?;
        let (proposals, queue) = mpsc::unbounded_channel();
        let (ballot_sender, ballot) = watch::channel(Ballot::of(&raft.server_metrics().borrow_watched()));
        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        // Both may end before the node stops, together with their engine.
        let (supervisor, never) = (&parts.supervisor, CancellationToken::new());
        let quiescence = Arc::new(Quiescence::new(raft.clone()));
        let propose = proposals::run(raft.clone(), Arc::clone(&backlog), Arc::clone(&quiescence), queue);
        parts.tracker.spawn(supervisor.clone().ending("proposals", never.clone(), propose));
        let election_max = Duration::from_millis(parts.config.election_timeout_max);
        let watcher = Watcher {
            group: id,
            raft: raft.clone(),
            applied_leader: progress.leader.subscribe(),
            transfer: transfer.subscribe(),
            ballot: ballot_sender,
            leadership: leadership_sender,
            quiescence: Arc::clone(&quiescence),
            election_max,
            context: Arc::clone(&parts.context),
        };
        parts.tracker.spawn(supervisor.clone().ending("leadership", never, watcher.run()));
        Ok(Self {
            id,
            raft,
            store,
            progress,
            backlog,
            leadership,
            ballot,
            transfer,
            transferring: tokio::sync::Mutex::default(),
            installing: Arc::clone(&parts.installing),
            lacked_room: Mutex::default(),
            warned_of_snapshot: Mutex::default(),
            heard: Arc::new(Heard::new(election_max)),
            refused: Refused::default(),
            campaigned: Mutex::default(),
            quiescence,
            election_max,
            marks,
            machine,
            serves_reads,
            proposals,
        })
    }

    /// Queues a command at once; the future resolves to its result.
    pub(super) fn propose(
        &self,
        command: Bytes,
        pipeline: Option<Arc<PipelineState>>,
    ) -> impl Future<Output = Result<Response, ProposeError>> + Send + 'static + use<> {
        let (answer, receiver) = oneshot::channel();
        let taken = self.proposals.send(Proposal { command, pipeline, answer }).is_ok();
        async move {
            if !taken {
                return Err(ProposeError::Stopped);
            }
            match receiver.await {
                Ok(Ok(written)) => Ok(Response { index: written.log_id.index, bytes: written.data }),
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(ProposeError::NotLeader(forward.leader_id)),
                // The entry was removed from this node's log, or the engine stopped: a majority may have stored it
                // before.
                Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
            }
        }
    }

    /// Writes a checkpoint, if entries were applied since the last one.
    pub(super) async fn checkpoint(&self) -> Result<(), std::io::Error> {
        if !self.store.is_behind() {
            return Ok(());
        }
        let store = Arc::clone(&self.store);
        super::driver::blocking(move || store.checkpoint()).await
    }

    /// Empties the state machine, unless a leader keeps this replica current or `node`, which is this one, may lead.
    pub(super) async fn unload(&self, node: NodeId) -> Result<(), std::io::Error> {
        if self.heard.is_recent() || !self.machine.is_idle_with_state() {
            return Ok(());
        }
        self.checkpoint().await?;
        let (machine, leadership) = (Arc::clone(&self.machine), self.leadership.clone());
        // A leadership becomes ours when the last applied entry is its own. If the present one has no such entry, this node
        // has to apply another entry before it leads, and so loads the machine.
        let cannot_lead = move |last: LeaderId| {
            let now = *leadership.borrow();
            !now.ours && (now.term > last.term || (now.term == last.term && last.node_id != node))
        };
        super::driver::blocking(move || machine.unload(cannot_lead)).await
    }

    /// Returns the read index after a new round of confirmations.
    pub(super) async fn read_index(&self) -> Result<u64, ReadError> {
        if !self.serves_reads {
            return Err(ReadError::Stopped);
        }
        match self.quiescence.activate_if_slow(self.raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
            Ok((read, _applied)) => Ok(read.index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadError::NotLeader(forward.leader_id))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoQuorum),
            Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
        }
    }
}

/// Formats an error with its sources in one line.
pub(super) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}
