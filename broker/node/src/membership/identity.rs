//! Identity of a node, and the hello by which nodes tell it to each other.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::{names, proto};
use covey_log::marker::{self, Claimed};
use covey_log::segment::{Log, Position};
use covey_rpc::Client;
use covey_types::{NodeId, Ordinal};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;
use tracing::warn;
use uuid::Uuid;

use super::disks::{self, Disk, Disks, Outdated};
use super::form::{self, FirstMembers};

/// Reason why this process must end, as another node has said.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obsolete {
    /// The node has left the cluster. Its disk is marked.
    #[error("this node has left the cluster; its disk is emptied at the next start")]
    Left,
    /// The disk is an older copy of the node's disk, or another process has started on it later.
    #[error("{}: {reason}", names::OUTDATED_DISK)]
    Outdated {
        /// How the other node knows.
        reason: String,
    },
}

impl Obsolete {
    /// Returns the exit code of the process.
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Left => 1,
            Self::Outdated { .. } => names::EXIT_OUTDATED_DISK,
        }
    }
}

/// Identity of this node: its data directory, and what is known of other processes.
#[derive(Debug)]
pub struct Identity {
    /// The claimed data directory.
    disk: Mutex<Claimed>,
    /// Node id, made once per data directory.
    node: NodeId,
    /// Ordinal of the node's pod.
    ordinal: Ordinal,
    /// Number of this process start on the data directory.
    incarnation: u64,
    /// Random number of this process.
    process: u64,
    /// Length of a lease in milliseconds, which must be the same on all nodes.
    lease_millis: u64,
    /// The log, whose end is part of each hello.
    log: Log,
    /// End of the log when this process started.
    started: Position,
    /// Last known state of the disk of each other node.
    disks: Mutex<Disks>,
    /// Held while `disks` is written to its file. Two saves would share a temporary file, and none may outlast the lock of
    /// the data directory. Hellos do not wait for it.
    saving: Mutex<()>,
    /// Set when another node has said why this process must end.
    obsolete: watch::Sender<Option<Obsolete>>,
}

impl Identity {
    /// Wraps a claimed data directory and its log. `lease` is `fence.lease` of this process.
    pub fn new(disk: Claimed, log: Log, ordinal: Ordinal, lease: Duration) -> Arc<Self> {
        let (node, incarnation) = (disk.marker().node_id, disk.marker().incarnation);
        let (_, process) = Uuid::new_v4().as_u64_pair();
        let disks = Mutex::new(Disks::load(disk.path()));
        let (started, obsolete) = (log.position(), watch::Sender::new(None));
        let (disk, saving) = (Mutex::new(disk), Mutex::new(()));
        let lease_millis = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX);
        Arc::new(Self {
            disk,
            node,
            ordinal,
            incarnation,
            process,
            lease_millis,
            log,
            started,
            disks,
            saving,
            obsolete,
        })
    }

    /// Returns the node id, made once per data directory.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the ordinal of the node's pod.
    pub fn ordinal(&self) -> Ordinal {
        self.ordinal
    }

    /// Returns the number of this process start on the data directory.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns the cluster of this data directory; `None` if it has none yet.
    pub fn cluster(&self) -> Option<Uuid> {
        self.disk.lock().marker().cluster_id
    }

    /// Writes down what is known about the other disks, and releases the lock of the data directory for another process. The
    /// last step of a node's shutdown. Blocks.
    pub fn release(&self) {
        if let Err(error) = self.save_disks(&BTreeSet::new()) {
            warn!(%error, "failed to write down what is known about the disks of the other nodes");
        }
        let _saving = self.saving.lock();
        self.disk.lock().release();
    }

    /// Returns the path of the data directory.
    pub(super) fn dir(&self) -> PathBuf {
        self.disk.lock().path().to_owned()
    }

    /// Assigns the data directory to a cluster for good; `first` is `None` if the node joins. Returns `false`, and changes
    /// nothing, if the directory belongs to that cluster already.
    pub(super) fn bind(&self, cluster: Uuid, first: Option<&FirstMembers>) -> Result<bool, marker::Error> {
        let mut disk = self.disk.lock();
        let is_fresh = disk.marker().cluster_id.is_none();
        if is_fresh {
            form::store(disk.writable()?, first)?;
        }
        disk.bind(cluster)?;
        Ok(is_fresh)
    }

    fn cluster_text(&self) -> String {
        self.cluster().map(|cluster| cluster.to_string()).unwrap_or_default()
    }

    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    fn hello(&self) -> proto::HelloRequest {
        proto::HelloRequest {
            cluster_id: self.cluster_text(),
            node_id: self.node.get(),
            ordinal: self.ordinal.get(),
            incarnation: self.incarnation,
            process: Some(self.process),
            started: Some(message(self.started)),
            log: Some(message(self.log.position())),
            lease_millis: Some(self.lease_millis),
        }
    }

    /// Waits until another node says that this process has to end, and returns why.
    pub async fn obsolete(&self) -> Obsolete {
        let mut reason = self.obsolete.subscribe();
        loop {
            if let Some(reason) = reason.borrow_and_update().clone() {
                return reason;
            }
            // The sender lives as long as `self`.
            drop(reason.changed().await);
        }
    }

    /// Makes this process end if the cluster knows a later start of its disk, which is then an older copy. It would get no epoch.
    pub(crate) fn end_if_started_before(&self, known: u64) {
        if known > self.incarnation {
            let reason = Outdated::Start { known, found: self.incarnation }.to_string();
            self.obsolete.send_replace(Some(Obsolete::Outdated { reason }));
        }
    }

    /// Answers a hello of another node. Refuses a node of another cluster, a process on an outdated disk, and one with another
    /// length of the lease.
    pub(super) fn on_hello(&self, hello: &proto::HelloRequest) -> proto::HelloReply {
        let (cluster, node) = (self.cluster_text(), NodeId::new(hello.node_id));
        let is_foreign = !cluster.is_empty() && !hello.cluster_id.is_empty() && cluster != hello.cluster_id;
        let disk = Disk::new(hello.incarnation, hello.process, hello.log);
        let outdated = if is_foreign { None } else { self.judge(node, disk, hello.started) };
        let refused = match &outdated {
            _ if is_foreign => format!("node {node} belongs to cluster {}, this one to {cluster}", hello.cluster_id),
            Some(reason) => reason.clone(),
            None => self.compare_lease(hello).unwrap_or_default(),
        };
        if !refused.is_empty() {
            warn!(%node, ordinal = hello.ordinal, refused, "refused a node's hello");
        }
        proto::HelloReply {
            refused,
            cluster_id: cluster,
            node_id: self.node.get(),
            incarnation: self.incarnation,
            left: false,
            outdated: outdated.is_some(),
            process: Some(self.process),
            started: Some(message(self.started)),
            log: Some(message(self.log.position())),
            ordinal: Some(self.ordinal.get()),
        }
    }

    /// Returns why a node is refused, if its leases have another length. The meta leader counts all leases by its own length
    /// (docs/adr/0042-one-lease.md).
    fn compare_lease(&self, hello: &proto::HelloRequest) -> Option<String> {
        let other = hello.lease_millis.filter(|other| *other != self.lease_millis)?;
        let (caller, own) = (hello.ordinal, self.ordinal.get());
        Some(format!(
            "fence.lease is {other} ms on broker {caller} and {} ms on broker {own}; start all brokers with the same value",
            self.lease_millis
        ))
    }

    /// Returns why another node's process must not take part, if its disk is outdated.
    fn judge(&self, node: NodeId, disk: Disk, started: Option<proto::LogPosition>) -> Option<String> {
        let started = started.map(disks::position);
        self.disks.lock().judge(node, disk, started).err().map(|outdated| outdated.to_string())
    }

    /// Writes down what is known about the disks of the members, if it has changed. Blocks. Fails after
    /// [`release`](Self::release).
    pub(super) fn save_disks(&self, members: &BTreeSet<NodeId>) -> io::Result<()> {
        let _saving = self.saving.lock();
        let dir = self.disk.lock().writable().map_err(io::Error::other)?.to_owned();
        let changes = self.disks.lock().take_changes(members);
        let saved = changes.map_or(Ok(()), |content| disks::save(&dir, &content));
        saved.inspect_err(|_| self.disks.lock().not_saved())
    }

    /// Sends this node's hello on a new channel and returns the reply.
    ///
    /// # Errors
    /// Resolves to the status of a failed call. A refusal is part of the reply.
    pub fn greet(self: &Arc<Self>, peer: Client) -> BoxFuture<'static, Result<proto::HelloReply, Status>> {
        let identity = self.clone();
        Box::pin(async move {
            let reply = peer.hello(identity.hello()).await?;
            if reply.left {
                identity.on_left();
            }
            if reply.outdated {
                identity.obsolete.send_replace(Some(Obsolete::Outdated { reason: reply.refused.clone() }));
            }
            // Nothing is sent to a node with an outdated disk: it might acknowledge it or vote.
            let disk = Disk::new(reply.incarnation, reply.process, reply.log);
            match identity.judge(NodeId::new(reply.node_id), disk, reply.started) {
                Some(outdated) if reply.refused.is_empty() => Err(Status::failed_precondition(outdated)),
                _ => Ok(reply),
            }
        })
    }

    /// Marks the disk as that of a node that has left.
    fn on_left(&self) {
        match self.disk.lock().leave() {
            Ok(()) => drop(self.obsolete.send_replace(Some(Obsolete::Left))),
            // The node has stopped. Its next process is told again.
            Err(marker::Error::Released { .. }) => {}
            Err(error) => warn!(%error, "failed to mark the disk of this node, which has left the cluster; retrying"),
        }
    }
}

fn message(position: Position) -> proto::LogPosition {
    proto::LogPosition { segment: position.segment, bytes: position.bytes }
}

#[cfg(test)]
mod tests {
    use covey_log::marker::{Directory, Expected};
    use covey_log::segment::Options;

    use super::*;

    /// A save runs on a blocking thread, so it can outlast the task that started it, and the stop of the node.
    #[test]
    fn a_node_that_has_stopped_does_not_save_the_disks_of_others() {
        let dir = tempfile::tempdir().unwrap();
        let expected = Expected { cluster_id: None, node_name: "test-0" };
        let Directory::Fresh(fresh) = Directory::open(dir.path(), &expected).unwrap() else { panic!("not fresh") };
        let (log, _) = Log::open(&dir.path().join("log"), Options::new(Arc::new(|error| panic!("{error}")))).unwrap();
        let identity = Identity::new(fresh.create().unwrap(), log, Ordinal::new(0), Duration::from_secs(3));
        let hear = |node_id| identity.on_hello(&proto::HelloRequest { node_id, ..identity.hello() });
        let saved = || std::fs::read(dir.path().join("disks")).unwrap();

        hear(1);
        identity.release();
        let before = saved();
        hear(2);
        let result = identity.save_disks(&BTreeSet::new());
        assert_eq!(saved(), before);
        assert!(result.is_err());
    }
}
