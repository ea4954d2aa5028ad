//! Recovery of a cluster of three nodes whose majority of disks is lost: what is left, whether it may be done, and the request
//! that `covey recover` leaves in the data directory. The broker carries the request out at its next start.
//!
//! ```text
//! survey (asks the running broker and the other nodes) ─► obstacles ─► request
//! restart ─► run::recover_if_requested ─► covey_node::recover
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use covey_contract::config::Config;
use covey_contract::proto::{HelloReply, HelloRequest};
use covey_log::marker::{self, LOCK, Marker};
use covey_peer::{Pool, Tls, TlsError};
use covey_raft::Purpose;
use covey_rpc::Client;
use covey_types::{NodeId, Ordinal};
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;
use uuid::Uuid;

use crate::run;

/// Name of the request in the data directory. It contains the node id of the disk.
const REQUEST: &str = "recover";
/// Number of nodes of a cluster that can be recovered: in a larger one a disk does not have every session.
const NODES: u64 = 3;
/// Time that a broker has to answer.
const ANSWER: Duration = Duration::from_secs(5);
/// Time to reach another broker: for some seconds after its restart its name has the former address, or none.
const REACHED_WITHIN: Duration = Duration::from_secs(10);
/// Pause between two attempts to reach it.
const RETRY: Duration = Duration::from_millis(100);
/// Largest text of metrics that is read.
const METRICS: u64 = 16 << 20;

/// Why a cluster cannot be examined or recovered.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to read the identity of the disk")]
    Disk(#[from] marker::Error),
    #[error("the disk in {0} belongs to no cluster: there is nothing to recover")]
    Empty(String),
    #[error(transparent)]
    Broker(#[from] run::Error),
    #[error("failed to load the peer certificate")]
    Tls(#[from] TlsError),
    #[error("the broker of this disk does not answer on {address}; it has to run")]
    Silent { address: SocketAddr, source: io::Error },
    #[error("failed to write the request for the broker")]
    Request(#[source] io::Error),
}

/// What another node answered about its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disk {
    /// It belongs to the cluster.
    Member,
    /// It belongs to no cluster.
    Empty,
    /// The node did not answer, or refused this one.
    Unknown,
}

/// What is left of a cluster, as the node with the remaining disk sees it.
#[derive(Debug, Clone)]
pub struct Survey {
    /// Name of the node.
    pub name: String,
    /// Id of its disk.
    pub node: NodeId,
    /// Id of the cluster.
    pub cluster: Uuid,
    /// Whether the node serves clients.
    pub serves: bool,
    /// Number of members of the cluster.
    pub members: u64,
    /// Number of groups of which the node reports no replica. It is no obstacle: the broker may be starting, and its log may have
    /// entries of a group before it is a member.
    pub missing_groups: usize,
    /// Disks of the other nodes, by name.
    pub others: BTreeMap<String, Disk>,
}

impl Survey {
    /// Returns why the cluster must not be recovered, as sentences. `lost` are the names of nodes that do not answer and whose
    /// disks are lost, as a person says.
    pub fn obstacles(&self, lost: &[String]) -> Vec<String> {
        let name = &self.name;
        if self.serves {
            return vec![format!(
                "{name} serves clients: a majority of the nodes is in touch, and nothing is to be recovered"
            )];
        }
        let mut obstacles = Vec::new();
        if self.members != NODES {
            obstacles.push(format!("the cluster has {} nodes, and only one of {NODES} can be recovered", self.members));
        }
        for (other, disk) in &self.others {
            match disk {
                Disk::Member => obstacles.push(format!(
                    "{other} has a disk of this cluster: with {name} it is a majority, and nothing is lost once they reach each \
                     other, unless that disk has just replaced a lost one (docs/recovery.md)"
                )),
                Disk::Unknown if !lost.contains(other) => obstacles.push(format!(
                    "{other} does not answer: wait for it, or add --lost {other} if its disk is lost for good"
                )),
                Disk::Unknown | Disk::Empty => {}
            }
        }
        obstacles
    }
}

/// Asks the running broker `name` and the other nodes of its cluster.
///
/// # Errors
/// If the disk has no cluster, the certificate cannot be loaded, or the broker does not answer.
pub async fn survey(config: &Config, name: &str) -> Result<Survey, Error> {
    let ordinal = run::ordinal_of(name)?;
    let marker = Marker::read(&config.paths.data)?;
    let empty = || Error::Empty(config.paths.data.display().to_string());
    let marker = marker.ok_or_else(empty)?;
    let cluster = marker.cluster_id.ok_or_else(empty)?;
    let address = run::address(config, config.peers.http_port, ordinal)?;
    let text =
        tokio::time::timeout(ANSWER, metrics(address)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let text = text.map_err(|source| Error::Silent { address, source })?;
    let hello = HelloRequest {
        cluster_id: cluster.to_string(),
        node_id: marker.node_id.get(),
        ordinal: ordinal.get(),
        incarnation: marker.incarnation,
        // The broker itself says how far its log is.
        process: None,
        started: None,
        log: None,
        lease_millis: None,
    };
    let tls = Tls::load(&config.paths.peer_tls, &config.cluster.uid)?;
    let greeting = hello.clone();
    let pool = Pool::new(tls, config.peers.clone(), &config.raft, move |_, channel| {
        Box::pin(greet(channel, greeting.clone()))
    });
    let prefix = name.trim_end_matches(|digit: char| digit.is_ascii_digit());
    let others = (0..config.cluster.replicas).map(Ordinal::new).filter(|other| *other != ordinal);
    let disks = others.map(|other| disk_of(&pool, other, &hello).map(move |disk| (format!("{prefix}{other}"), disk)));
    let others = join_all(disks).await.into_iter().collect();
    let (serves, members) =
        (value(&text, "mqtt_broker_ready") == 1, value(&text, "mqtt_broker_cluster_members_configured"));
    // Besides the shards there are the meta group and the retained group.
    let missing_groups = (usize::from(config.cluster.shards) + 2).saturating_sub(groups_with_a_term(&text));
    Ok(Survey { name: name.to_owned(), node: marker.node_id, cluster, serves, members, missing_groups, others })
}

async fn greet(peer: Client, hello: HelloRequest) -> Result<HelloReply, tonic::Status> {
    peer.hello(hello).await
}

async fn disk_of(pool: &Pool, other: Ordinal, hello: &HelloRequest) -> Disk {
    let reach = async {
        loop {
            match pool.channel(None, other, Purpose::Data).await {
                Ok(channel) => return channel,
                Err(_) => sleep(RETRY).await,
            }
        }
    };
    let Ok(channel) = tokio::time::timeout(REACHED_WITHIN, reach).await else { return Disk::Unknown };
    match tokio::time::timeout(ANSWER, greet(channel, hello.clone())).await {
        Ok(Ok(reply)) if reply.cluster_id.is_empty() => Disk::Empty,
        Ok(Ok(reply)) if reply.refused.is_empty() => Disk::Member,
        _ => Disk::Unknown,
    }
}

/// Reads the metrics of a broker on this machine.
async fn metrics(address: SocketAddr) -> io::Result<String> {
    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
    let mut answer = String::new();
    socket.take(METRICS).read_to_string(&mut answer).await?;
    Ok(answer)
}

/// Returns the value of a gauge without labels; 0 if it is missing.
fn value(metrics: &str, name: &str) -> u64 {
    let mut values = metrics.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    values.find_map(|value| value.parse().ok()).unwrap_or_default()
}

/// Returns the number of groups that a node holds, and in which it has heard of a leader or a candidate.
fn groups_with_a_term(metrics: &str) -> usize {
    metrics.lines().filter(|line| line.starts_with("mqtt_broker_raft_term{") && !line.ends_with(" 0")).count()
}

/// Asks the broker with this disk to continue the cluster alone after its next start. Returns the process id of the broker, as
/// in its own container.
///
/// # Errors
/// If the request cannot be written, or no process uses the disk.
pub fn request(config: &Config, survey: &Survey) -> Result<u32, Error> {
    let dir = &config.paths.data;
    let owner = fs::read_to_string(dir.join(LOCK)).map_err(Error::Request)?;
    let owner = owner.trim().parse().map_err(|_| Error::Request(io::ErrorKind::NotFound.into()))?;
    covey_log::fs::replace(&dir.join(REQUEST), survey.node.to_string().as_bytes(), 0o600).map_err(Error::Request)?;
    Ok(owner)
}

/// Returns whether the broker with this disk was asked to continue the cluster alone.
pub(crate) fn is_requested(dir: &Path, node: NodeId) -> io::Result<bool> {
    match fs::read(dir.join(REQUEST)) {
        Ok(text) => Ok(text == node.to_string().as_bytes()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes the request, after it was carried out or has failed. If the process ends before, it is carried out again,
/// which changes nothing.
pub(crate) fn forget_request(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(REQUEST))?;
    covey_log::fs::sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(others: [Disk; 2]) -> Survey {
        let others = ["prod-0", "prod-1"].map(String::from).into_iter().zip(others).collect();
        let (name, node, cluster) = ("prod-2".to_owned(), NodeId::new(7), Uuid::nil());
        Survey { name, node, cluster, serves: false, members: 3, missing_groups: 0, others }
    }

    #[test]
    fn a_cluster_is_recovered_only_when_no_majority_can_come_back() {
        let lost = ["prod-0".to_owned(), "prod-1".to_owned()];
        assert_eq!(survey([Disk::Empty, Disk::Empty]).obstacles(&[]), Vec::<String>::new());
        assert_eq!(survey([Disk::Unknown, Disk::Unknown]).obstacles(&lost), Vec::<String>::new());
        let silent = survey([Disk::Empty, Disk::Unknown]).obstacles(&[]);
        assert!(
            silent.len() == 1 && silent[0].ends_with("add --lost prod-1 if its disk is lost for good"),
            "{silent:?}"
        );
        let alive = survey([Disk::Member, Disk::Empty]).obstacles(&lost);
        assert!(
            alive.len() == 1 && alive[0].starts_with("prod-0 has a disk of this cluster"),
            "whatever a person says"
        );
        let larger = Survey { members: 5, ..survey([Disk::Empty, Disk::Empty]) };
        assert_eq!(larger.obstacles(&lost).len(), 1);
        let serving = Survey { serves: true, ..survey([Disk::Unknown, Disk::Unknown]) };
        assert!(serving.obstacles(&lost)[0].contains("nothing is to be recovered"));
    }

    #[test]
    fn a_group_without_a_term_has_no_replica() {
        let terms = "mqtt_broker_raft_term{group=\"meta\"} 10\nmqtt_broker_raft_term{group=\"retained\"} 0\n";
        assert_eq!(groups_with_a_term(terms), 1);
    }

    #[test]
    fn a_request_is_for_one_disk_and_is_carried_out_once() {
        let dir = tempfile::tempdir().unwrap();
        let is_requested = |node| is_requested(dir.path(), NodeId::new(node)).unwrap();
        assert!(!is_requested(7));
        let mut config = Config::parse("cluster: {name: prod, uid: u, replicas: 3}\n").unwrap();
        config.paths.data = dir.path().into();
        fs::write(dir.path().join(LOCK), "42\n").unwrap();
        assert_eq!(request(&config, &survey([Disk::Empty; 2])).unwrap(), 42);
        assert!(is_requested(7) && !is_requested(8));
        forget_request(dir.path()).unwrap();
        assert!(!is_requested(7));
    }

    #[test]
    fn a_gauge_is_read_by_its_whole_name() {
        let text = "# HELP a b\nmqtt_broker_ready_since 5\nmqtt_broker_ready 1\n";
        assert_eq!((value(text, "mqtt_broker_ready"), value(text, "missing")), (1, 0));
    }
}
