//! Formation: empty disks become a cluster.
//!
//! ```text
//! write the first members -> bind the disk -> initialize the groups -> commit `Form` -> delete the first members
//! ```
//! The operator does not call a node again once its disk is bound, so the node completes the other steps by itself, also
//! after a restart. Invariant: a node initializes groups only with the members of the request that bound its disk.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use covey_contract::proto;
use covey_core::meta::Command;
use covey_log::marker;
use covey_raft::{InitializeError, Member};
use covey_types::{GroupId, NodeId, Ordinal};
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tracing::{info, warn};
use uuid::Uuid;

use super::{Membership, disks};

/// Name of the file in the data directory that holds the [`FirstMembers`] until the cluster is formed.
const FILE: &str = "forming";
/// Pause before the first members are proposed again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The members with which a cluster is formed.
pub(super) type FirstMembers = BTreeMap<NodeId, Ordinal>;

/// Error of a formation request. The texts are returned to the operator.
#[derive(Debug, thiserror::Error)]
pub enum FormError {
    /// The request has no valid cluster id.
    #[error("the cluster id is not a UUID")]
    ClusterId,
    /// The request has a member without a valid node id.
    #[error("the id of a member is not a node id")]
    MemberId,
    /// The request does not list this node.
    #[error("this node ({0}) is not among the members")]
    NotListed(NodeId),
    /// The data directory belongs to another cluster, or could not be written.
    #[error(transparent)]
    Disk(#[from] marker::Error),
    #[error(transparent)]
    Groups(#[from] InitializeError),
}

impl Membership {
    /// Forms the cluster on this node. The work continues if the future is dropped. The call has no effect if the disk
    /// belongs to the cluster already.
    ///
    /// # Errors
    /// Returns [`FormError`] if the request is not valid for this node, or the disk or the groups refuse it.
    pub fn initialize<'a>(&'a self, request: &'a proto::InitializeRequest) -> BoxFuture<'a, Result<(), FormError>> {
        Box::pin(async move {
            let cluster = Uuid::parse_str(&request.cluster_id).map_err(|_| FormError::ClusterId)?;
            let mut members = BTreeMap::new();
            for member in &request.members {
                let id = member.node_id.parse().map_err(|_| FormError::MemberId)?;
                members.insert(id, Ordinal::new(member.ordinal));
            }
            if !members.contains_key(&self.identity.node()) {
                return Err(FormError::NotListed(self.identity.node()));
            }
            if self.identity.bind(cluster, Some(&members))? {
                self.spawn_formation(cluster, members).await.unwrap_or(Err(InitializeError::Stopped))?;
            }
            Ok(())
        })
    }

    /// Continues a formation that the previous process did not complete. Called once, when the node starts.
    pub(crate) fn resume_formation(&self) {
        let Some(cluster) = self.identity.cluster() else { return };
        match load(&self.identity.dir()) {
            Ok(members) => drop(self.spawn_formation(cluster, members)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warn!(%error, file = FILE, "failed to read the first members; not continuing the formation"),
        }
    }

    /// Starts the steps that follow the binding of the disk. The receiver gets the result of the groups' initialization.
    fn spawn_formation(&self, cluster: Uuid, members: FirstMembers) -> oneshot::Receiver<Result<(), InitializeError>> {
        info!(%cluster, members = members.len(), "forming the cluster");
        self.node.format_level.note_formation();
        let (node, dir) = (self.node.clone(), self.identity.dir());
        let voters: BTreeMap<NodeId, Member> =
            members.iter().map(|(id, ordinal)| (*id, Member { ordinal: *ordinal })).collect();
        let command =
            Command::Form { cluster: cluster.to_string().into(), shards: node.config.cluster.shards, members };
        let (reply, initialized) = oneshot::channel();
        self.node.tasks.spawn_ending("formation", async move {
            let result = node.raft.initialize(&voters).await;
            drop(reply.send(result.clone()));
            if let Err(error) = result {
                warn!(%error, "failed to initialize the groups; the next start tries again");
                return;
            }
            while node.meta.state.read().header().cluster.is_none() {
                drop(node.raft.propose_at_leader(GroupId::META, command.encode()).await);
                tokio::time::sleep(RETRY_DELAY).await;
            }
            // Until then a restart has to know that the cluster is new (docs/adr/0056-level-of-a-new-cluster.md).
            while node.replicas.iter().all(|replica| replica.state.lock().format_level() == 0) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            // A file that remains is harmless: a group with a log or a vote is not initialized again.
            if let Err(error) = fs::remove_file(dir.join(FILE)) {
                warn!(%error, file = FILE, "failed to delete the first members");
            }
        });
        initialized
    }
}

/// Durably stores the first members in a data directory that is about to be bound. `None`, for a node that joins, deletes
/// those of a request that did not bind the disk: the operator may have formed the cluster with other members since.
pub(super) fn store(dir: &Path, members: Option<&FirstMembers>) -> Result<(), marker::Error> {
    let path = dir.join(FILE);
    let stored = match members {
        Some(members) => covey_log::fs::replace(&path, &disks::encode(members), disks::MODE),
        None => match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| covey_log::fs::sync_dir(dir)),
        },
    };
    stored.map_err(|source| marker::Error::Io { operation: "update", path, source })
}

fn load(dir: &Path) -> io::Result<FirstMembers> {
    let bytes = fs::read(dir.join(FILE))?;
    disks::decode(&bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}
