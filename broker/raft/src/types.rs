//! Types of the Raft groups: nodes, groups, state machines and errors.
//!
//! Users of the runtime see only these types and none of openraft's, so that the engine can be replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_rpc::Client;
use covey_types::{GroupId, NodeId, Ordinal};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::raft::DecodeError;
use super::rows::Rows;

/// A node in the membership of a group. Its address follows from the ordinal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// Ordinal of the node's pod.
    pub ordinal: Ordinal,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ordinal {}", self.ordinal)
    }
}

/// Traffic class. Each class has its own connection to a peer, to avoid head-of-line blocking.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Purpose {
    /// Votes and heartbeats, whose late answer costs a leadership.
    Raft,
    /// Log entries.
    Entries,
    /// Forwarded proposals, reads, messages, leases.
    Data,
    Snapshot,
    /// No requests: its end tells that the peer is gone ([`Channels::ended`]).
    Watch,
}

impl Purpose {
    pub const ALL: [Self; 5] = [Self::Raft, Self::Entries, Self::Data, Self::Snapshot, Self::Watch];
}

/// Why no connection to a peer could be made.
pub type ChannelError = Box<dyn std::error::Error + Send + Sync>;

/// Connections to the other nodes. The implementation authenticates the peer before it returns a connection.
pub trait Channels: Send + Sync + 'static {
    /// Returns a connection to the node; an open one is reused.
    ///
    /// # Errors
    /// Resolves to an error if the node is not reachable or not authenticated.
    fn channel(&self, node: NodeId, ordinal: Ordinal, purpose: Purpose) -> BoxFuture<'_, Result<Client, ChannelError>>;

    /// Resolves when the node does not answer any more: connects for [`Purpose::Watch`] if needed, and waits for the end of
    /// that connection. The end of a process is noticed at once, that of a machine or a network after a time-out of pings.
    ///
    /// # Errors
    /// Resolves to an error if the node is not reachable or not authenticated at the time of the call.
    fn ended(&self, node: NodeId, ordinal: Ordinal) -> BoxFuture<'_, Result<(), ChannelError>>;
}

/// A deterministic state machine that a group drives. It does no I/O of its own.
pub trait StateMachine: Send + 'static {
    /// Applies one committed command and returns its answer. The same commands must give the same state, rows and
    /// answers. The next checkpoint stores the rows with the applied index: after a crash the commands above that index
    /// are applied again.
    ///
    /// # Errors
    /// The command cannot be decoded. This is fatal: a replica that skips a command would have another state than the
    /// others. The group goes on without this replica.
    fn apply(&mut self, index: u64, command: &Bytes, rows: &mut Rows) -> Result<Bytes, StoreError>;

    /// Called when the rows of one or more applied commands can be read through [`RowReader`](super::RowReader): their
    /// effects may be sent now. The rows are in memory; the state store gets them later.
    fn on_readable(&mut self);

    /// Returns whether the state is read on followers or with a read index. If not, followers learn of a commit with a later
    /// entry or the next heartbeat instead of a request of its own, and the group gives no read index.
    fn serves_reads(&self) -> bool {
        true
    }

    /// Estimates the bytes of all rows, rather too high than too low. The space of deleted rows is freed when the group takes
    /// twice as much on disk. With `None` it is freed only as later writes replace it.
    fn row_bytes(&self) -> Option<u64> {
        None
    }

    /// Replaces the state by that of the rows, which come in key order: at start, after a snapshot was installed, and for
    /// [`unload`](super::RaftGroups::unload).
    ///
    /// # Errors
    /// A row cannot be read or decoded.
    fn load(
        &mut self,
        applied: u64,
        rows: &mut dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
    ) -> Result<(), StoreError>;
}

/// The state store or a snapshot could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The tables of the state store could not be read or written.
    #[error("failed to access the state store")]
    Store(#[source] std::io::Error),
    /// Rows that were durable are missing or have changed.
    #[error(
        "the state store is damaged: {0}. This disk counts as lost: move the node's whole data directory aside, so that \
         the node joins again with an empty one; what it acknowledged is on the majority of the cluster"
    )]
    Lost(String),
    /// Rows are missing in the state store, since an earlier write failed.
    #[error("an earlier write to the state store failed")]
    Incomplete,
    /// A file operation failed.
    #[error("failed to {action} {path}")]
    File { action: &'static str, path: PathBuf, source: std::io::Error },
    /// A snapshot has a frame with a wrong checksum, or lacks one.
    #[error("the snapshot is damaged or incomplete")]
    Snapshot,
    /// The volume lacks the room for the rest of a snapshot.
    #[error("the volume has no room for the snapshot; enlarge it")]
    NoRoom,
    /// A compaction was aborted before it filled the volume. The tables are unchanged.
    #[error("the volume has no room to compact the state store; enlarge it")]
    NoRoomToCompact,
    /// Stored bytes could not be decoded.
    #[error("failed to decode a row or an entry: {0}")]
    Decode(Box<dyn std::error::Error + Send + Sync>),
    /// The snapshot was written by a newer version.
    #[error("the snapshot has format {found}, this version reads up to {known}")]
    Newer { found: u32, known: u32 },
    /// All members have run a later version, and the group has stored its format level.
    #[error("the cluster has format level {found}, this version knows up to {known}; start the later version again")]
    NewerLevel { found: u32, known: u32 },
}

impl StoreError {
    /// Returns a function that describes a failed operation on a file.
    pub(super) fn file(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }

    /// Returns the error for a damaged file. `problem` follows its name, as in "is missing".
    pub(super) fn lost(path: &Path, problem: &str) -> Self {
        Self::Lost(format!("{} {problem}", path.display()))
    }
}

impl From<lsm_tree::Error> for StoreError {
    fn from(error: lsm_tree::Error) -> Self {
        match error {
            lsm_tree::Error::Io(error) => Self::Store(error),
            other => Self::Lost(other.to_string()),
        }
    }
}

impl From<DecodeError> for StoreError {
    fn from(error: DecodeError) -> Self {
        Self::Decode(error.into())
    }
}

/// Answer to a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// Log index of the command's entry.
    pub index: u64,
    /// Answer from [`StateMachine::apply`].
    pub bytes: Bytes,
}

/// Reason why a command has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command was not accepted. The id is that of the node that may lead, if one is known.
    #[error("this node does not lead the group (leader: {0:?})")]
    NotLeader(Option<NodeId>),
    /// The command may or may not be committed, now or later. It can be repeated if it is deduplicated.
    #[error("whether the command was committed is unknown")]
    Unknown,
    /// The node is stopping or does not run the group. The command was not accepted.
    #[error("the group does not run on this node")]
    Stopped,
}

/// Reason why there is no read index.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Another node may lead; its id, if one is known.
    #[error("this node does not lead the group (leader: {0:?})")]
    NotLeader(Option<NodeId>),
    /// No majority confirmed the leadership in time, or the leader was not reachable.
    #[error("no majority confirmed the leader in time")]
    NoQuorum,
    /// The node is stopping or does not run the group, or the group serves no reads.
    #[error("the group serves no reads on this node")]
    Stopped,
}

/// Reason why members or leader of a group were not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Another node may lead; its id, if one is known.
    #[error("this node does not lead the group (leader: {0:?})")]
    NotLeader(Option<NodeId>),
    /// Another change is in progress.
    #[error("another membership change is in progress")]
    InProgress,
    /// The node lacks too many entries or does not answer, or it is to lead and is not a voter.
    #[error("node {0} lacks entries of the group or does not answer")]
    Behind(NodeId),
    /// The node did not become leader in time.
    #[error("node {0} did not become leader in time")]
    NotTaken(NodeId),
    /// openraft refused the change.
    #[error("the membership change was refused: {0}")]
    Refused(String),
    /// The node is stopping or does not run the group.
    #[error("the group does not run on this node")]
    Stopped,
}

/// Reason why a cluster was not formed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitializeError {
    /// The members do not include this node.
    #[error("this node is not among the members")]
    NotListed,
    /// openraft refused to form the group.
    #[error("group {group} refused to be formed: {reason}")]
    Refused { group: GroupId, reason: String },
    /// The node is stopping or does not run the group.
    #[error("the group does not run on this node")]
    Stopped,
}

/// Reason why the runtime did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The state store could not be opened.
    #[error("failed to open the state store in {path}")]
    Open { path: PathBuf, source: StoreError },
    /// The rows of a group could not be loaded.
    #[error("failed to load group {group}")]
    Load { group: GroupId, source: StoreError },
    /// The log of a group could not be read, or openraft did not start.
    #[error("failed to start group {group}: {reason}")]
    Group { group: GroupId, reason: String },
    /// Heartbeat interval and election timeouts do not fit together.
    #[error("the Raft timing is not valid: {0}")]
    Timing(String),
}

/// Leader of a group, as known by this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Raft term of the node's vote. It identifies a leader only together with `leader`.
    pub term: u64,
    /// Leader of the term, if known.
    pub leader: Option<NodeId>,
    /// This node leads, has applied everything that earlier leaders committed, and accepts commands. It turns false, within the
    /// same term, when no majority has answered for four election timeouts, and true again when one answers.
    pub ours: bool,
}

/// State of a group on this node. Log indexes are 0 where there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// Current Raft term.
    pub term: u64,
    /// Leader of the term, if known.
    pub leader: Option<NodeId>,
    /// Highest log index known to be committed.
    pub commit: u64,
    /// Log index up to which this node has applied the log.
    pub applied: u64,
    /// Log index of the last entry of this node's log.
    pub last: u64,
    /// Log index of the last checkpoint, which is what a snapshot of this node covers.
    pub snapshot: u64,
    /// Log index up to which the log was purged.
    pub purged: u64,
    /// Voters, by the newest membership in this node's log.
    pub voters: BTreeMap<NodeId, Member>,
    /// Learners, by the newest membership in this node's log.
    pub learners: BTreeMap<NodeId, Member>,
    /// A joint membership change is in progress.
    pub joint: bool,
    /// On the leader, for each other replica: number of entries that it has not acknowledged; `None` if it has never
    /// answered.
    pub lag: BTreeMap<NodeId, Option<u64>>,
    /// On the leader: other replicas that have answered no request of the last election timeout. In an idle group their lag
    /// stays small.
    pub silent: BTreeSet<NodeId>,
    /// On the leader: all other replicas have confirmed a coalesced heartbeat of the last election timeout, so the group is idle or just was.
    pub quiescent: bool,
}

impl GroupStatus {
    /// Returns whether the node is a voter or a learner, by this node's log.
    pub fn has_member(&self, node: NodeId) -> bool {
        self.voters.contains_key(&node) || self.learners.contains_key(&node)
    }

    /// Returns the candidate that is best fit to lead: among those that answer, the one that lacks the fewest entries.
    pub fn successor(&self, candidates: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        candidates
            .min_by_key(|node| (self.silent.contains(node), self.lag.get(node).copied().flatten().unwrap_or(u64::MAX)))
    }

    /// Returns whether another replica answers this leader and lacks at most `entries`.
    pub fn is_close(&self, node: NodeId, entries: u64) -> bool {
        !self.silent.contains(&node) && self.lag.get(&node).copied().flatten().is_some_and(|lag| lag <= entries)
    }
}

/// Thresholds and rates. The defaults are for production; tests use smaller ones.
#[derive(Debug, Clone)]
pub struct Tuning {
    /// A checkpoint of a group is due after this many bytes of entries. It bounds what a restart applies again.
    pub checkpoint_bytes: u64,
    /// Interval at which a group that has applied anything writes a checkpoint.
    pub checkpoint_every: Duration,
    /// Bytes of the node's log beyond which entries are purged although an absent replica lacks them.
    pub max_log_behind: u64,
    /// Interval at which logs are purged and tables are compacted.
    pub check_every: Duration,
    /// Most bytes per second of all snapshots that this node sends; `None` for no limit.
    pub snapshot_rate: Option<u64>,
    /// The transfer of a snapshot is aborted if its receiver takes no frame for this long.
    pub snapshot_timeout: Duration,
    /// Time for which leaders stay where they are before the node spreads them. The default is the window of the alert
    /// `MqttRaftLeaderFlapping`, so that this change does not add to those of a rollout.
    pub balance_after: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            checkpoint_bytes: 8 << 20,
            checkpoint_every: Duration::from_secs(15),
            max_log_behind: 256 << 20,
            check_every: Duration::from_secs(1),
            snapshot_rate: Some(64 << 20),
            snapshot_timeout: Duration::from_mins(5),
            balance_after: Duration::from_mins(15),
        }
    }
}

/// Called with a group and a reason when the group cannot continue. The process must end.
pub type Fatal = Arc<dyn Fn(GroupId, &str) + Send + Sync>;
