//! Reasons why a broker does not start, and their exit codes.

use std::net::SocketAddr;

use covey_contract::names::{DAMAGED_DISK, EXIT_DAMAGED_DISK};
use covey_log::marker;
use covey_log::segment::{Damage, OpenError};
use covey_peer::TlsError;
use covey_raft::{StartError, StoreError};
use uuid::Uuid;

/// Error that keeps a broker from starting.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("node name {0:?} does not end in its ordinal (as in prod-0)")]
    Name(String),
    #[error("cluster id {0:?} in the configuration is not a UUID")]
    ClusterId(String),
    #[error(transparent)]
    Disk(#[from] marker::Error),
    #[error(transparent)]
    Log(#[from] OpenError),
    #[error("{DAMAGED_DISK} {cluster}")]
    Damaged { cluster: Uuid, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("failed to load the peer certificate")]
    Tls(#[from] TlsError),
    #[error("failed to start the Raft groups")]
    Groups(#[from] StartError),
    #[error("failed to recover the cluster")]
    Recovery(#[source] std::io::Error),
    #[error("failed to open the data directory")]
    Opening(#[source] tokio::task::JoinError),
    #[error("failed to register metrics")]
    Metrics(#[from] prometheus::Error),
    #[error("failed to listen on {address}")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("listen address {0:?} in the configuration is not an IP address")]
    Bind(String),
}

impl Error {
    /// Returns the exit code of the process.
    pub fn exit_code(&self) -> u8 {
        if matches!(self, Self::Damaged { .. }) { EXIT_DAMAGED_DISK } else { 1 }
    }

    /// Turns damage into [`Self::Damaged`] if the marker of the disk names a cluster. The operator of that cluster may then delete
    /// the volume (docs/adr/0072-damaged-disks.md).
    pub(super) fn on_disk_of(self, cluster: Option<Uuid>) -> Self {
        let Some(cluster) = cluster else { return self };
        let source = match self {
            // Its checksum matches, so another version may be able to read it.
            Self::Log(OpenError::Corrupt { damage: Damage::Content, .. }) => return self,
            Self::Log(error @ (OpenError::Corrupt { .. } | OpenError::Missing { .. })) => error.into(),
            Self::Groups(StartError::Open { source: error @ StoreError::Lost(_), .. }) => error.into(),
            Self::Groups(error @ StartError::Load { source: StoreError::Lost(_), .. }) => error.into(),
            _ => return self,
        };
        Self::Damaged { cluster, source }
    }
}

#[cfg(test)]
mod tests {
    use covey_types::GroupId;

    use super::*;

    #[test]
    fn data_that_another_version_may_read_is_not_damaged() {
        let log = |damage| Error::Log(OpenError::Corrupt { file: "f".into(), offset: 0, damage, dir: "d".into() });
        let rows = |source| Error::Groups(StartError::Load { group: GroupId::META, source });
        let code = |error: Error| error.on_disk_of(Some(Uuid::nil())).exit_code();
        assert_eq!([log(Damage::Middle), rows(StoreError::Lost(String::new()))].map(code), [EXIT_DAMAGED_DISK; 2]);
        let newer = StoreError::NewerLevel { found: 2, known: 1 };
        assert_eq!([log(Damage::Content), rows(newer), rows(StoreError::Decode("x".into()))].map(code), [1; 3]);
    }
}
