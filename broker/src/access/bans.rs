//! Bans, which the operator writes beside the access document.
//!
//! Access control reads them every second. Invariant: a file that cannot be read changes nothing.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use arc_swap::ArcSwap;
use covey_contract::bans::{Ban, FILE};
use jiff::Timestamp;
use tracing::info;

/// The bans in force.
#[derive(Debug, Default)]
pub(super) struct Bans(ArcSwap<Vec<Ban>>);

impl Bans {
    /// Reads the file in `mount` and puts those bans in force that have not ended at `now`. Returns whether this has changed
    /// them. Blocks on file I/O.
    ///
    /// # Errors
    /// Returns why the file cannot be used.
    pub(super) fn look(&self, mount: &Path, now: Timestamp) -> Result<bool, String> {
        let mut bans: Vec<Ban> = match fs::read(mount.join(FILE)) {
            Ok(json) => serde_json::from_slice(&json).map_err(|error| format!("failed to parse {FILE}: {error}"))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => vec![],
            Err(error) => return Err(format!("failed to read {FILE}: {error}")),
        };
        bans.retain(|ban| ban.until.is_none_or(|end| now.as_second() < end));
        if bans == **self.0.load() {
            return Ok(false);
        }
        info!(bans = bans.len(), "other bans are in force");
        self.0.store(Arc::new(bans));
        Ok(true)
    }

    /// Returns the first ban that is for a client.
    pub(super) fn of(&self, user: &str, client_id: &str, address: IpAddr) -> Option<String> {
        self.0.load().iter().find(|ban| ban.applies_to(user, client_id, address)).map(Ban::to_string)
    }

    /// Returns the first ban that is for every client with an address.
    pub(super) fn of_address(&self, address: IpAddr) -> Option<String> {
        self.0.load().iter().find(|ban| ban.applies_to_address(address)).map(Ban::to_string)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::tests::Disk;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn a_ban_ends_by_itself_and_a_damaged_file_ends_none() {
        let mount = tempfile::tempdir().unwrap();
        let write = |json: &str| fs::write(mount.path().join(FILE), json).unwrap();
        let bans = Bans::default();
        assert_eq!(bans.look(mount.path(), at(0)), Ok(false));
        write(r#"[{"clients": {"user": "ann"}, "until": 100}, {"clients": {"address": "10.0.0.0/8"}}]"#);
        assert_eq!(bans.look(mount.path(), at(99)), Ok(true));
        assert_eq!(bans.look(mount.path(), at(99)), Ok(false));
        assert_eq!(bans.of("ann", "c", PEER).as_deref(), Some("user \"ann\" is banned"));
        assert!(bans.of("bob", "ann", PEER).is_none() && bans.of_address(PEER).is_none());
        write("[{");
        assert!(bans.look(mount.path(), at(99)).is_err());
        assert!(bans.of("ann", "c", PEER).is_some());
        write(r#"[{"clients": {"user": "ann"}, "until": 100}, {"clients": {"address": "10.0.0.0/8"}}]"#);
        assert_eq!(bans.look(mount.path(), at(100)), Ok(true));
        assert!(bans.of("ann", "c", PEER).is_none());
        assert!(bans.of_address("10.1.2.3".parse().unwrap()).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn connections_are_told_when_bans_change() {
        let disk = Disk::new();
        let (access, mount) = (disk.open(), &disk.mount);
        let mut revision = access.revision();
        let shutdown = tokio_util::sync::CancellationToken::new();
        let follow = tokio::spawn(access.clone().follow(shutdown.clone()));
        fs::write(mount.path().join(FILE), r#"[{"clients": {"clientId": "c"}}]"#).unwrap();
        tokio::time::timeout(std::time::Duration::from_mins(1), revision.changed()).await.unwrap().unwrap();
        assert!(access.ban_of("", "c", PEER).is_some() && access.ban_of("", "d", PEER).is_none());
        shutdown.cancel();
        follow.await.unwrap();
    }
}
