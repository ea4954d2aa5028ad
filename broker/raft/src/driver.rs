//! Driver of a group's [`StateMachine`](super::StateMachine): applies entries, and hands out and installs snapshots.
//!
//! Called by openraft's state machine worker, one call at a time; checkpoints are written in the background. A snapshot is the
//! last checkpoint. Invariants: rows, applied id and membership change together; effects and answers are sent when the rows can
//! be read; an installed snapshot is durable before `install_snapshot` returns; an unloaded machine applies nothing.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_types::GroupId;
use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::group::NodeContext;
use super::log_store::LogStore;
use super::raft::{LeaderId, LogId, SnapshotMeta, StoredMembership, Types, command_len};
use super::rows::Rows;
use super::snapshot::meta_of;
use super::state_store::{Applied, GroupStore, Step, View};
use super::types::{Fatal, StateMachine, StoreError};

/// A checkpoint in openraft's form.
pub(super) type Snapshot = openraft::type_config::alias::SnapshotOf<Types, View>;

/// Time after which other tasks get their turn while more entries wait.
const TURN: Duration = Duration::from_millis(1);
/// Most entries that are taken from openraft at a time. Room for all of them is allocated each time, also for a single one.
const CHUNK: usize = 16;
/// Bytes of memory that an entry of the log takes besides its command.
const ENTRY_BYTES: u64 = 128;

/// Watched state of a group's applying.
pub(super) struct Progress {
    /// Applied log index; 0 before the first entry.
    pub(super) applied: watch::Sender<u64>,
    /// Leader that proposed the last applied entry.
    pub(super) leader: watch::Sender<Option<LeaderId>>,
}

impl Progress {
    fn publish(&self, applied: Option<LogId>) {
        let Some(applied) = applied else { return };
        self.applied.send_replace(applied.index);
        self.leader.send_if_modified(|leader| leader.replace(applied.leader_id) != Some(applied.leader_id));
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        // openraft keeps only the text of an error, not its causes.
        Self::other(super::group::chain(&error))
    }
}

/// Calls `fatal` if the state machine panics. Otherwise only the worker that runs it would end.
struct PanicGuard<'a> {
    fatal: &'a Fatal,
    group: GroupId,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (self.fatal)(self.group, "the state machine panicked");
        }
    }
}

/// State that changes with every entry.
struct Applier {
    /// The state machine of the group.
    machine: Box<dyn StateMachine>,
    /// Changes of entries whose effects are not sent yet.
    rows: Rows,
    /// Position after those changes.
    applied: Applied,
    /// False while the machine is empty, and the last checkpoint alone has the state at that position.
    is_loaded: bool,
}

/// State machine of one group, shared with tasks of the blocking pool.
pub(super) struct GroupMachine {
    /// Id of the group.
    group: GroupId,
    /// Applied rows.
    store: Arc<GroupStore>,
    /// Watched state.
    progress: Arc<Progress>,
    /// Shared by the groups of the node.
    context: Arc<NodeContext>,
    /// Only `unload` contends for it: openraft makes one call at a time.
    applier: Mutex<Applier>,
}

/// Drives the state machine of one group on behalf of openraft.
pub(super) struct Driver {
    shared: Arc<GroupMachine>,
    /// The last checkpoint that it began, if its result was not looked at.
    checkpoint: Option<JoinHandle<Result<(), StoreError>>>,
}

/// Answers to send when the rows can be read.
type Waiting = Vec<(ApplyResponder<Types>, Bytes)>;

impl Driver {
    /// Loads the machine from the stored rows.
    pub(super) fn open(
        group: GroupId,
        machine: Box<dyn StateMachine>,
        store: Arc<GroupStore>,
        log: &LogStore,
        context: Arc<NodeContext>,
    ) -> Result<(Self, Arc<Progress>), StoreError> {
        let applied = store.applied();
        if let Some(purged) = log.purged()?.filter(|purged| Some(*purged) > applied.last) {
            return Err(StoreError::Lost(format!("it lacks entry {}, which the log no longer has", purged.index)));
        }
        let progress = Arc::new(Progress { applied: watch::Sender::new(0), leader: watch::Sender::new(None) });
        let mut applier = Applier { machine, rows: Rows::new(), applied, is_loaded: false };
        applier.load(&store, store.view())?;
        progress.publish(applier.applied.last);
        let shared =
            GroupMachine { group, store, progress: Arc::clone(&progress), context, applier: Mutex::new(applier) };
        Ok((Self { shared: Arc::new(shared), checkpoint: None }, progress))
    }

    /// Returns the group's state machine.
    pub(super) fn machine(&self) -> Arc<GroupMachine> {
        Arc::clone(&self.shared)
    }
}

impl Applier {
    /// Replaces the state by that of a checkpoint of the store.
    fn load(&mut self, store: &GroupStore, mut view: View) -> Result<(), StoreError> {
        (self.rows, self.applied) = (Rows::new(), view.applied.clone());
        self.machine.load(self.applied.last.map_or(0, |id| id.index), &mut view)?;
        store.note_loaded(self.machine.row_bytes());
        self.is_loaded = true;
        Ok(())
    }
}

/// Work that the driver has to do after a turn.
enum Next {
    /// The driver goes on with the remaining entries.
    Continue,
    /// A checkpoint is due.
    Checkpoint,
    /// The turn has applied nothing, because the machine is unloaded.
    Reload,
}

impl GroupMachine {
    /// Applies entries until the [`TURN`] that `began` is over, at least one, then releases effects and answers.
    fn apply(
        &self,
        entries: &mut impl Iterator<Item = EntryResponder<Types>>,
        began: Instant,
    ) -> Result<Next, StoreError> {
        let _guard = PanicGuard { fatal: &self.context.fatal, group: self.group };
        let mut applier = self.applier.lock();
        let applier = &mut *applier;
        if !applier.is_loaded {
            return Ok(Next::Reload);
        }
        let (mut waiting, mut entry_bytes) = (Waiting::new(), 0);
        for (entry, responder) in entries {
            entry_bytes += ENTRY_BYTES + command_len(&entry) as u64;
            let answer = match entry.payload {
                EntryPayload::Blank => Bytes::new(),
                EntryPayload::Normal(command) => {
                    applier.machine.apply(entry.log_id.index, &command.0, &mut applier.rows)?
                }
                EntryPayload::Membership(membership) => {
                    applier.applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Bytes::new()
                }
            };
            applier.applied.last = Some(entry.log_id);
            waiting.extend(responder.map(|responder| (responder, answer)));
            if began.elapsed() >= TURN {
                break;
            }
        }
        let (changes, applied, row_bytes) = (&mut applier.rows, &applier.applied, applier.machine.row_bytes());
        let is_due = self.store.collect(Step { changes, applied, entry_bytes, row_bytes });
        applier.machine.on_readable();
        self.progress.publish(applier.applied.last);
        for (responder, answer) in waiting {
            responder.send(answer);
        }
        Ok(if is_due { Next::Checkpoint } else { Next::Continue })
    }

    /// Returns whether the machine holds a state and is not in use.
    pub(super) fn is_idle_with_state(&self) -> bool {
        self.applier.try_lock().is_some_and(|applier| applier.is_loaded && applier.applied.last.is_some())
    }

    /// Empties the machine if the last checkpoint has its state, and `allows` returns true for the leader that proposed the
    /// last applied entry. Blocks.
    pub(super) fn unload(&self, allows: impl FnOnce(LeaderId) -> bool) -> Result<(), StoreError> {
        let _guard = PanicGuard { fatal: &self.context.fatal, group: self.group };
        let mut applier = self.applier.lock();
        if !self.store.is_behind() && applier.applied.last.is_some_and(|last| allows(last.leader_id)) {
            applier.is_loaded = false;
            applier.machine.load(0, &mut std::iter::empty::<Result<(Bytes, Bytes), StoreError>>())?;
        }
        Ok(())
    }

    /// Loads an unloaded machine from the last checkpoint. Blocks.
    fn reload(&self) -> Result<(), StoreError> {
        let _guard = PanicGuard { fatal: &self.context.fatal, group: self.group };
        let mut applier = self.applier.lock();
        applier.load(&self.store, self.store.view())
    }

    fn install(&self, snapshot: View) -> Result<(), StoreError> {
        let _guard = PanicGuard { fatal: &self.context.fatal, group: self.group };
        let mut applier = self.applier.lock();
        self.store.install(&snapshot)?;
        applier.load(&self.store, snapshot)?;
        self.progress.publish(applier.applied.last);
        Ok(())
    }
}

/// Runs file I/O on the blocking pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, io::Error> {
    Ok(tokio::task::spawn_blocking(work).await.map_err(io::Error::other)??)
}

impl Driver {
    /// Writes a checkpoint in the background. Waits for the former one, which bounds the rows in memory.
    async fn begin_checkpoint(&mut self) -> Result<(), io::Error> {
        self.finish_checkpoint().await?;
        let store = Arc::clone(&self.shared.store);
        self.checkpoint = Some(tokio::task::spawn_blocking(move || store.checkpoint()));
        Ok(())
    }

    /// Waits for the end of the last checkpoint, if there is one.
    async fn finish_checkpoint(&mut self) -> Result<(), io::Error> {
        match self.checkpoint.take() {
            Some(checkpoint) => Ok(checkpoint.await.map_err(io::Error::other)??),
            None => Ok(()),
        }
    }
}

impl RaftStateMachine<Types> for Driver {
    type SnapshotData = View;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applier = self.shared.applier.lock();
        Ok((applier.applied.last, applier.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        if self.checkpoint.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish_checkpoint().await?;
        }
        let (mut chunks, mut began) = (entries.ready_chunks(CHUNK), Instant::now());
        while let Some(chunk) = chunks.next().await {
            let mut chunk = chunk.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter();
            while chunk.len() > 0 {
                let next = self.shared.apply(&mut chunk, began)?;
                match next {
                    Next::Continue => (),
                    Next::Checkpoint => self.begin_checkpoint().await?,
                    Next::Reload => {
                        let shared = self.machine();
                        blocking(move || shared.reload()).await?;
                    }
                }
                if began.elapsed() >= TURN {
                    self.shared.context.turns.next().await;
                    began = Instant::now();
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(Arc::clone(&self.shared.store))
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: View) -> Result<(), io::Error> {
        let (shared, began) = (self.machine(), Instant::now());
        blocking(move || shared.install(snapshot)).await?;
        tracing::info!(group = %self.shared.group, took = ?began.elapsed(), "installed a snapshot from the leader");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.shared.store.last_checkpoint().is_none() {
            return Ok(None);
        }
        self.get_snapshot_builder().await.build_snapshot().await.map(Some)
    }
}

/// Gives openraft the last checkpoint as its snapshot. It writes nothing.
pub(super) struct Builder(Arc<GroupStore>);

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = View;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let store = Arc::clone(&self.0);
        let view = blocking(move || Ok(store.view())).await?;
        Ok(Snapshot { meta: meta_of(&view), snapshot: view })
    }
}
