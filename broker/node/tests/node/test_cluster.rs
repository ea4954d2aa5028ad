//! A test cluster: several nodes in one process, which can be stopped and started.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use covey_codec::packet::PublishProperties;
use covey_codec::{MqttStr, PacketId, ProtocolVersion, QoS, ReasonCode};
use covey_contract::config::{Config, Raft};
use covey_contract::{names, proto};
use covey_log::marker::{Directory, Expected};
use covey_log::segment::{Log, Options};
use covey_mqtt::session::{ConnectRequest, Connected, Delivery, Event, Message, Session, Sessions, Subscription};
use covey_node::{
    Identity, Membership, Node, NodeSession, NodeSessions, Observer, StartOptions, peer_service, recover, start,
};
use covey_peer::{Pool, Tls, serve_peers};
use covey_raft::Tuning;
use covey_supervise::Supervisor;
use covey_types::{GroupId, Ordinal};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use crate::links::Links;

const UID: &str = "test-uid";

/// One cluster in a process: free ports are determined before they are used. nextest gives each test a process and a
/// network of its own, and runs them side by side.
static TURN: LazyLock<Arc<Mutex<()>>> = LazyLock::new(Arc::default);

/// A cluster with its temporary directories and certificates.
pub(crate) struct TestCluster {
    _turn: OwnedMutexGuard<()>,
    /// Running nodes by ordinal; `None` for a stopped one.
    pub(crate) nodes: Vec<Option<Running>>,
    config: Arc<Config>,
    dirs: Vec<TempDir>,
    tls: TempDir,
    /// `None` if the nodes connect to each other directly.
    links: Option<Links>,
    pub(crate) counts: Arc<Counts>,
}

pub(crate) struct Running {
    pub(crate) node: Arc<Node>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) sessions: NodeSessions,
    log: Log,
    shutdown: CancellationToken,
}

/// Events that the nodes have counted.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) slow: AtomicU64,
    pub(crate) unreachable: AtomicU64,
    pub(crate) unrouted: AtomicU64,
    pub(crate) no_room: AtomicU64,
    pub(crate) outdated: AtomicU64,
    pub(crate) expired: AtomicU64,
    pub(crate) missed: AtomicU64,
}

impl Observer for Counts {
    fn dropped_unreachable(&self) {
        self.unreachable.fetch_add(1, Ordering::Relaxed);
    }

    fn dropped_unrouted(&self) {
        self.unrouted.fetch_add(1, Ordering::Relaxed);
    }

    fn dropped_no_room(&self) {
        self.no_room.fetch_add(1, Ordering::Relaxed);
    }

    fn dropped_outdated(&self) {
        self.outdated.fetch_add(1, Ordering::Relaxed);
    }

    fn dropped_slow(&self) {
        self.slow.fetch_add(1, Ordering::Relaxed);
    }

    fn missed(&self, count: u64) {
        self.missed.fetch_add(count, Ordering::Relaxed);
    }

    fn expired(&self, count: u64) {
        self.expired.fetch_add(count, Ordering::Relaxed);
    }

    fn discarded(&self, _count: u64) {}

    fn acknowledged(&self, _after: Duration) {}

    fn returned(&self, _offline: Duration) {}
}

fn write_certificates(dir: &Path) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec![]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = params.self_signed(&key).unwrap().pem();
    let issuer = Issuer::new(params, key);
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec![names::PEER_TLS_NAME.into()]).unwrap();
    params.subject_alt_names.push(SanType::URI(names::broker_uri(UID).as_str().try_into().unwrap()));
    let certificate = params.signed_by(&key, &issuer).unwrap();
    std::fs::write(dir.join(names::TLS_CERT), certificate.pem()).unwrap();
    std::fs::write(dir.join(names::TLS_KEY), key.serialize_pem()).unwrap();
    std::fs::write(dir.join(names::TLS_CA), ca).unwrap();
}

/// Returns the first of `count` consecutive free ports.
fn free_ports(count: u16) -> u16 {
    for base in (20_000..30_000_u16).step_by(16).skip(usize::try_from(std::process::id() % 500).unwrap()) {
        let free = |port| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
        if (base..base + count).all(free) {
            return base;
        }
    }
    panic!("no free ports");
}

impl TestCluster {
    /// Returns a cluster that is formed, has [settled](Self::settled), and serves.
    pub(crate) async fn formed(count: u32) -> Self {
        let mut cluster = Self::fresh(count).await;
        cluster.form().await;
        cluster.settled().await;
        cluster.all_serve().await;
        cluster
    }

    pub(crate) async fn fresh(count: u32) -> Self {
        Self::configured(count, |_| {}).await
    }

    /// Returns nodes that are not formed yet, with changes of their configuration.
    pub(crate) async fn configured(count: u32, configure: impl FnOnce(&mut Config)) -> Self {
        Self::build(count, false, configure).await
    }

    /// Returns three nodes that serve, and whose [`links`](Self::links) can be cut.
    pub(crate) async fn with_links(configure: impl FnOnce(&mut Config)) -> Self {
        Self::linked(3, configure).await
    }

    /// The same with any number of nodes.
    pub(crate) async fn linked(count: u32, configure: impl FnOnce(&mut Config)) -> Self {
        let mut cluster = Self::build(count, true, configure).await;
        cluster.form().await;
        cluster.settled().await;
        cluster.all_serve().await;
        cluster
    }

    pub(crate) fn links(&self) -> &Links {
        self.links.as_ref().unwrap()
    }

    /// Moves the leadership of a group to a node.
    pub(crate) async fn lead(&self, group: GroupId, ordinal: usize) {
        let moving = async {
            while !self.node(ordinal).leads(group) {
                for running in self.nodes.iter().flatten().filter(|running| running.node.leads(group)) {
                    drop(running.node.transfer_leader(group, self.node(ordinal).id()).await);
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        within("the leadership moves", moving).await;
    }

    async fn build(count: u32, has_links: bool, configure: impl FnOnce(&mut Config)) -> Self {
        drop(
            tracing_subscriber::fmt()
                .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
                .with_test_writer()
                .try_init(),
        );
        let turn = TURN.clone().lock_owned().await;
        let tls = tempfile::tempdir().unwrap();
        write_certificates(tls.path());
        let size = u16::try_from(count).unwrap();
        let port = free_ports(if has_links { size + size * size } else { size });
        let links = if has_links { Some(Links::start(port, size).await) } else { None };
        let yaml = format!("cluster: {{name: test, uid: {UID}, replicas: {count}}}\npeers: {{port: {port}}}\n");
        let mut config = Config::parse(&yaml).unwrap();
        config.raft = Raft {
            heartbeat: Duration::from_millis(200),
            election_min: Duration::from_millis(700),
            election_max: Duration::from_millis(1100),
        };
        // Long enough for a debug build on a busy machine.
        config.fence.lease = Duration::from_secs(6);
        configure(&mut config);
        let dirs = (0..count).map(|_| tempfile::tempdir().unwrap()).collect();
        let (nodes, config) = ((0..count).map(|_| None).collect(), Arc::new(config));
        let mut cluster = Self { _turn: turn, nodes, config, dirs, tls, links, counts: Arc::default() };
        for ordinal in 0..count {
            cluster.start(ordinal).await;
        }
        cluster
    }

    /// Changes the configuration of the nodes that start from now on.
    pub(crate) fn reconfigure(&mut self, configure: impl FnOnce(&mut Config)) {
        configure(Arc::make_mut(&mut self.config));
    }

    pub(crate) async fn start(&mut self, ordinal: u32) {
        self.start_node(ordinal, false).await;
    }

    /// Starts a node as the only member of the cluster.
    pub(crate) async fn recover(&mut self, ordinal: u32) {
        self.start_node(ordinal, true).await;
    }

    /// Opens the log of a node that does not run.
    pub(crate) fn open_log(&self, ordinal: u32) -> Log {
        let path = self.dirs[ordinal as usize].path().join("log");
        Log::open(&path, Options::new(Arc::new(|error| panic!("{error}")))).unwrap().0
    }

    async fn start_node(&mut self, ordinal: u32, alone: bool) {
        let dir = self.dirs[ordinal as usize].path().to_owned();
        let name = format!("test-{ordinal}");
        let directory = Directory::open(&dir, &Expected { cluster_id: None, node_name: &name }).unwrap();
        let open_log = || self.open_log(ordinal);
        let (log, disk) = match directory {
            Directory::Fresh(fresh) => (open_log(), fresh.create().unwrap()),
            Directory::Existing(existing) => (open_log(), existing.claim().unwrap()),
            Directory::Left(left) => {
                let fresh = left.empty().unwrap();
                (open_log(), fresh.create().unwrap())
            }
        };
        let identity = Identity::new(disk, log.clone(), Ordinal::new(ordinal), self.config.fence.lease);
        if alone {
            recover(&self.config, &identity, &log).await.unwrap();
        }
        let tls = self.tls();
        let greeting = identity.clone();
        let mut peers = self.config.peers.clone();
        if let Some(links) = &self.links {
            peers.port = links.ports[ordinal as usize];
        }
        let pool = Pool::new(tls.clone(), peers, &self.config.raft, move |_, channel| greeting.greet(channel));
        let shutdown = CancellationToken::new();
        let (node, membership) = start(StartOptions {
            config: self.config.clone(),
            identity,
            log: log.clone(),
            dir,
            pool,
            observer: self.counts.clone(),
            judge: Arc::new(|_, _| true),
            access_revision: tokio::sync::watch::channel(0).1,
            tuning: Tuning::default(),
            fatal: Arc::new(|group, reason| panic!("{group}: {reason}")),
            supervisor: Supervisor::new(|reason| panic!("{reason}")),
            shutdown: shutdown.clone(),
        })
        .await
        .unwrap();
        let port = self.config.peers.port_of(self.config.peers.port, ordinal);
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], port))).await.unwrap();
        tokio::spawn(serve_peers(listener, tls, peer_service(&node, membership.clone()), shutdown.clone()));
        let sessions = node.sessions();
        self.nodes[ordinal as usize] = Some(Running { node, membership, sessions, log, shutdown });
    }

    /// Stops a node without disconnecting its clients or transferring leaderships.
    pub(crate) async fn stop(&mut self, ordinal: usize) {
        let running = self.nodes[ordinal].take().unwrap();
        running.shutdown.cancel();
        tokio::time::timeout(Duration::from_secs(10), running.node.stop()).await.expect("the tasks did not end");
        running.log.close();
        running.membership.identity().release();
    }

    /// Stops the nodes that run.
    pub(crate) async fn stop_all(&mut self) {
        for ordinal in 0..self.nodes.len() {
            if self.nodes[ordinal].is_some() {
                self.stop(ordinal).await;
            }
        }
    }

    /// Returns the request that forms a cluster of the running nodes.
    pub(crate) fn formation(&self) -> proto::InitializeRequest {
        let members = self
            .nodes
            .iter()
            .zip(0..)
            .filter_map(|(running, ordinal)| Some((running.as_ref()?, ordinal)))
            .map(|(running, ordinal)| proto::Member { ordinal, node_id: running.node.id().to_string() })
            .collect();
        let cluster_id = "6f1c3a52-0000-4000-8000-000000000001".into();
        proto::InitializeRequest { cluster_id, members }
    }

    pub(crate) async fn form(&mut self) {
        let request = self.formation();
        for running in self.nodes.iter().flatten() {
            running.membership.initialize(&request).await.unwrap();
        }
    }

    pub(crate) async fn all_serve(&self) {
        until("every node serves", || self.nodes.iter().flatten().all(|running| running.sessions.is_serving())).await;
    }

    pub(crate) fn sessions(&self, ordinal: usize) -> &NodeSessions {
        &self.nodes[ordinal].as_ref().unwrap().sessions
    }

    pub(crate) fn node(&self, ordinal: usize) -> &Node {
        &self.nodes[ordinal].as_ref().unwrap().node
    }

    /// Returns the certificates with which the nodes call each other.
    pub(crate) fn tls(&self) -> Tls {
        Tls::load(self.tls.path(), UID).unwrap()
    }

    /// Replaces the disk of a stopped node by an empty one.
    pub(crate) fn lose_disk(&mut self, ordinal: usize) {
        self.replace_disk(ordinal, tempfile::tempdir().unwrap());
    }

    /// Returns a copy of the disk of a stopped node.
    pub(crate) fn copy_disk(&self, ordinal: usize) -> TempDir {
        assert!(self.nodes[ordinal].is_none());
        let copy = tempfile::tempdir().unwrap();
        let from = self.dirs[ordinal].path().join(".");
        let copied = std::process::Command::new("cp").arg("-a").args([from.as_path(), copy.path()]).status();
        assert!(copied.unwrap().success());
        copy
    }

    /// Replaces the disk of a stopped node.
    pub(crate) fn replace_disk(&mut self, ordinal: usize, disk: TempDir) {
        assert!(self.nodes[ordinal].is_none());
        self.dirs[ordinal] = disk;
    }

    /// Makes each change of a file on the disk of a node fail, until the returned directory is removed.
    pub(crate) fn obstruct(&self, ordinal: usize, file: &str) -> PathBuf {
        let obstacle = self.dirs[ordinal].path().join(file);
        std::fs::create_dir(&obstacle).unwrap();
        obstacle
    }

    /// Deletes a file on the disk of a stopped node.
    pub(crate) fn delete(&self, ordinal: usize, file: &str) {
        assert!(self.nodes[ordinal].is_none());
        std::fs::remove_file(self.dirs[ordinal].path().join(file)).unwrap();
    }

    /// Returns when a file on the disk of a node was written last; `None` if it does not exist.
    pub(crate) fn written(&self, ordinal: usize, file: &str) -> Option<SystemTime> {
        self.dirs[ordinal].path().join(file).metadata().ok()?.modified().ok()
    }

    /// Waits until every group has a leader among the running nodes, and its voters are those that it is to have, in sync.
    pub(crate) async fn settled(&self) {
        let running = || self.nodes.iter().flatten().map(|running| &running.node);
        let all: BTreeSet<_> = running().next().unwrap().groups().collect();
        until("every group has its voters", || {
            let led: BTreeSet<_> = running().flat_map(|node| node.groups_led()).collect();
            led == all
                && running().all(|node| node.groups_changing().next().is_none() && node.voters_behind().is_empty())
        })
        .await;
    }

    /// Connects as a client does that is told 0x88 by a node whose lease has lapsed for a moment: on a busy machine that
    /// happens while groups change their voters.
    pub(crate) async fn admitted(&self, ordinal: usize, client: &str) -> Connected<impl Session + use<>> {
        self.admit(ordinal, request(client, 600)).await
    }

    /// Connects with any request, as [`admitted`](Self::admitted) does.
    pub(crate) async fn admit(&self, ordinal: usize, request: ConnectRequest) -> Connected<NodeSession> {
        let trying = async {
            loop {
                match self.sessions(ordinal).connect(request.clone()).await {
                    Err(ReasonCode::ServerUnavailable) => tokio::time::sleep(Duration::from_millis(500)).await,
                    connected => return connected.unwrap(),
                }
            }
        };
        within(&format!("node {ordinal} serves"), Box::pin(trying)).await
    }

    /// Returns the ordinals of the three nodes, the one that leads the most shards last.
    pub(crate) fn by_leaderships(&self) -> [usize; 3] {
        let led = |ordinal: &usize| {
            let node = &self.nodes[*ordinal].as_ref().unwrap().node;
            node.groups_led().filter(|group| group.as_shard().is_some()).count()
        };
        let mut nodes = [0, 1, 2];
        nodes.sort_by_key(led);
        assert!(led(&nodes[2]) > 0, "nobody leads a shard");
        nodes
    }

    pub(crate) async fn connect(&self, ordinal: usize, client: &str, expiry: u64) -> Connected<impl Session + use<>> {
        self.sessions(ordinal).connect(request(client, expiry)).await.unwrap()
    }
}

pub(crate) async fn until(what: &str, mut is: impl FnMut() -> bool) {
    for _ in 0..600 {
        if is() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("not reached within 30 s: {what}");
}

/// Waits for work that has to end, also on a busy machine.
pub(crate) async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(Duration::from_secs(90), work).await;
    done.unwrap_or_else(|_| panic!("not reached within 90 s: {what}"))
}

pub(crate) fn request(client: &str, expiry: u64) -> ConnectRequest {
    ConnectRequest {
        client_id: text(client),
        assigned: false,
        principal: "someone".into(),
        version: ProtocolVersion::V5,
        clean_start: false,
        expiry: Duration::from_secs(expiry),
        receive_maximum: 100,
        will: None,
        will_delay: Duration::ZERO,
        access_revision: Some(1),
    }
}

pub(crate) fn text(text: &str) -> MqttStr {
    MqttStr::new(text).unwrap()
}

pub(crate) fn message(topic: &str, payload: &str) -> Message {
    Message {
        topic: text(topic),
        payload: payload.to_owned().into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        properties: PublishProperties::default(),
    }
}

pub(crate) fn filter(filter: &str) -> Subscription {
    Subscription {
        filter: text(filter),
        qos: QoS::AtLeastOnce,
        no_local: false,
        retain_as_published: false,
        retain_handling: 0,
        identifier: None,
    }
}

/// Waits for the next delivery. After the death of a node, a lease that has lapsed takes more than 10 s to return.
pub(crate) async fn delivery<S>(connected: &mut Connected<S>) -> Delivery {
    loop {
        match within("a delivery", connected.events.recv()).await.expect("the session was closed") {
            Event::Deliver(delivery) => return *delivery,
            Event::Flush(written) => written.send(()).unwrap_or_default(),
            other => panic!("{other:?}"),
        }
    }
}

/// Waits for the next delivery; returns its payload and packet id.
pub(crate) async fn receive<S>(connected: &mut Connected<S>) -> (String, PacketId) {
    let delivery = delivery(connected).await;
    (String::from_utf8(delivery.message.payload.to_vec()).unwrap(), delivery.packet_id.unwrap())
}
