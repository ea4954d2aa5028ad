//! Nodes that can be stopped and started, and a state machine that can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use covey_contract::config::{Raft as Timing, Storage};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use covey_log::segment;
use covey_raft::{ChangeError, Member, Options, RaftGroups, Rows, StateMachine, StoreError, Tuning};
use covey_rpc::Caller;
use covey_supervise::Supervisor;
use covey_types::{GroupId, NodeId, Ordinal, ShardId};

use crate::network::{Net, Service, Wire};

pub(crate) const GROUP: GroupId = GroupId::META;
pub(crate) const OTHER: GroupId = GroupId::shard(ShardId::new(0));
/// A group that serves no reads, like a shard of a broker. Only some tests have it.
pub(crate) const UNREAD: GroupId = GroupId::shard(ShardId::new(1));
/// Long enough for a machine that is busy with other tests.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// A command of this client makes every state machine panic.
pub(crate) const POISON: u32 = u32::MAX;
/// A command of this client is refused by every machine as one that it cannot read.
pub(crate) const UNREADABLE: u32 = u32::MAX - 1;

/// Content of a state machine, for comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    /// Log index and command in order of application, without repetitions.
    pub(crate) entries: Vec<(u64, Bytes)>,
    /// Log indexes applied since the machine was loaded, repetitions included.
    pub(crate) applies: Vec<u64>,
    pub(crate) loads: usize,
}

/// Appends commands to a list, each once. A command is a client (u32), a sequence number (u32) and padding.
#[derive(Default)]
pub(crate) struct ListMachine {
    seen: BTreeSet<(u32, u32)>,
    contents: Arc<Mutex<Contents>>,
    pause: Pause,
    on_load: Option<Hook>,
    serves_reads: bool,
}

/// Code of a test that a machine calls.
pub(crate) type Hook = Arc<dyn Fn() + Send + Sync>;

/// Blocks the threads that pass it while a test holds the lock for writing.
pub(crate) type Pause = Arc<tokio::sync::RwLock<()>>;

pub(crate) fn command(client: u32, sequence: u32, padding: usize) -> Bytes {
    [&client.to_be_bytes()[..], &sequence.to_be_bytes(), &vec![b'x'; padding]].concat().into()
}

pub(crate) fn parse(mut command: &[u8]) -> (u32, u32) {
    (command.get_u32(), command.get_u32())
}

impl StateMachine for ListMachine {
    fn apply(&mut self, index: u64, command: &Bytes, rows: &mut Rows) -> Result<Bytes, StoreError> {
        if self.pause.try_read().is_err() {
            #[expect(clippy::disallowed_methods, reason = "the test blocks this task alone")]
            tokio::task::block_in_place(|| drop(self.pause.blocking_read()));
        }
        let mut contents = self.contents.lock();
        contents.applies.push(index);
        let (client, sequence) = parse(command);
        assert_ne!(client, POISON, "as the test wants it");
        if client == UNREADABLE {
            return Err(StoreError::Decode("no such operation".into()));
        }
        if !self.seen.insert((client, sequence)) {
            return Ok(Bytes::from_static(b"repeat"));
        }
        contents.entries.push((index, command.clone()));
        rows.put(index.to_be_bytes(), command.clone());
        Ok(Bytes::from(contents.entries.len().to_string()))
    }

    fn on_readable(&mut self) {}

    fn serves_reads(&self) -> bool {
        self.serves_reads
    }

    fn load(
        &mut self,
        _applied: u64,
        rows: &mut dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
    ) -> Result<(), StoreError> {
        self.on_load.iter().for_each(|hook| hook());
        let mut contents = self.contents.lock();
        contents.entries.clear();
        contents.applies.clear();
        contents.loads += 1;
        self.seen.clear();
        for row in rows {
            let (mut key, command) = row?;
            self.seen.insert(parse(&command));
            contents.entries.push((key.get_u64(), command));
        }
        Ok(())
    }
}

/// A running node.
pub(crate) struct TestNode {
    pub(crate) cluster: RaftGroups,
    pub(crate) ordinal: u32,
    pub(crate) log: segment::Log,
    /// Passed after each fsync of the log.
    pub(crate) syncs: Pause,
    /// Passed before each apply.
    pub(crate) applies: Pause,
    contents: BTreeMap<GroupId, Arc<Mutex<Contents>>>,
    server: tokio::task::JoinHandle<()>,
    stop_server: CancellationToken,
}

impl TestNode {
    pub(crate) fn contents(&self, group: GroupId) -> Contents {
        self.contents[&group].lock().clone()
    }
}

/// A cluster whose nodes can be stopped and started.
pub(crate) struct TestCluster {
    pub(crate) net: Arc<Net>,
    /// By the number of the node id, which is small here.
    pub(crate) nodes: BTreeMap<u64, TestNode>,
    pub(crate) tuning: Tuning,
    pub(crate) storage: Storage,
    pub(crate) segment_bytes: u64,
    pub(crate) timing: Timing,
    pub(crate) groups: Vec<GroupId>,
    pub(crate) fatal: Arc<Mutex<Vec<String>>>,
    /// Called when a group is loaded. [`OTHER`] starts last.
    pub(crate) on_load: BTreeMap<GroupId, Hook>,
    dirs: TempDir,
}

pub(crate) fn members(nodes: &[(u64, u32)]) -> BTreeMap<NodeId, Member> {
    nodes.iter().map(|(id, ordinal)| (NodeId::new(*id), Member { ordinal: Ordinal::new(*ordinal) })).collect()
}

/// Timing for a machine that is busy with other tests.
fn timing() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(75),
        election_min: Duration::from_millis(500),
        election_max: Duration::from_millis(900),
    }
}

/// Thresholds that are never reached.
pub(crate) fn quiet() -> Tuning {
    Tuning { check_every: Duration::from_millis(50), checkpoint_every: Duration::MAX, ..Tuning::default() }
}

impl TestCluster {
    pub(crate) fn new(tuning: Tuning) -> Self {
        let dirs = tempfile::tempdir().unwrap();
        let fatal = Arc::default();
        Self {
            net: Arc::default(),
            nodes: BTreeMap::new(),
            tuning,
            storage: Storage { reserve_percent: 0, reserve_min_bytes: 0 },
            segment_bytes: 64 << 20,
            timing: timing(),
            groups: vec![GROUP, OTHER],
            fatal,
            on_load: BTreeMap::new(),
            dirs,
        }
    }

    /// Returns a formed cluster of three nodes, 1 to 3.
    pub(crate) async fn formed(tuning: Tuning) -> Self {
        let mut cluster = Self::new(tuning);
        cluster.form().await;
        cluster
    }

    /// Starts three nodes, 1 to 3, and waits until each has the entries of a leader in every group.
    pub(crate) async fn form(&mut self) {
        self.initialize_apart().await;
        self.net.heal();
        for group in &self.groups {
            self.converged(*group).await;
        }
    }

    /// Starts three nodes, 1 to 3, and tells them the members. They are cut off from each other.
    pub(crate) async fn initialize_apart(&mut self) {
        for (id, ordinal) in [(1, 0), (2, 1), (3, 2)] {
            self.start(id, ordinal).await;
        }
        let members = members(&[(1, 0), (2, 1), (3, 2)]);
        // A broker does not vote before it is told the members.
        (1..=3).for_each(|id| self.net.cut(id));
        try_join_all(self.nodes.values().map(|node| node.cluster.initialize(&members))).await.unwrap();
    }

    pub(crate) fn dir(&self, id: u64) -> PathBuf {
        self.dirs.path().join(id.to_string())
    }

    pub(crate) async fn start(&mut self, id: u64, ordinal: u32) {
        self.try_start(id, ordinal).await.unwrap();
    }

    pub(crate) async fn try_start(&mut self, id: u64, ordinal: u32) -> Result<(), covey_raft::StartError> {
        let dir = self.dir(id);
        std::fs::create_dir_all(&dir).unwrap();
        let fatal = Arc::clone(&self.fatal);
        let on_fatal = Arc::new(move |error: &segment::Error| fatal.lock().push(format!("log: {error:?}")));
        let mut options = segment::Options::new(on_fatal);
        options.segment_bytes = self.segment_bytes;
        let (syncs, applies) = (Pause::default(), Pause::default());
        let pause = Arc::clone(&syncs);
        options.on_sync = Arc::new(move |_| drop(futures::executor::block_on(pause.read())));
        let (log, _recovered) = segment::Log::open(&dir.join("log"), options).unwrap();
        let contents: BTreeMap<GroupId, Arc<Mutex<Contents>>> =
            self.groups.iter().map(|group| (*group, Arc::default())).collect();
        let machines = contents.iter().map(|(group, contents)| {
            let (pause, on_load) = (Arc::clone(&applies), self.on_load.get(group).cloned());
            let (contents, serves_reads) = (Arc::clone(contents), *group != UNREAD);
            let machine = ListMachine { seen: BTreeSet::new(), contents, pause, on_load, serves_reads };
            (*group, Box::new(machine) as Box<dyn StateMachine>)
        });
        let (fatal, failed) = (Arc::clone(&self.fatal), Arc::clone(&self.fatal));
        let wire = Wire { net: Arc::clone(&self.net), node: id, cached: Mutex::default() };
        let cluster = RaftGroups::start(Options {
            node: NodeId::new(id),
            dir,
            log: log.clone(),
            timing: self.timing.clone(),
            tuning: self.tuning.clone(),
            storage: self.storage.clone(),
            channels: Arc::new(wire),
            machines: machines.collect(),
            fatal: Arc::new(move |group, reason| fatal.lock().push(format!("{id} {group}: {reason}"))),
            supervisor: Supervisor::new(move |reason| failed.lock().push(format!("{id}: {reason}"))),
            shutdown: CancellationToken::new(),
        });
        let cluster = cluster.await?;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.net.addresses.write().insert(ordinal, listener.local_addr().unwrap());
        let service = Arc::new(Service { cluster: cluster.clone(), net: Arc::clone(&self.net), node: id });
        let stop_server = CancellationToken::new();
        let stopped = stop_server.clone();
        let server = tokio::spawn(async move {
            while let Some(accepted) = stopped.run_until_cancelled(listener.accept()).await {
                let (socket, address) = accepted.unwrap();
                socket.set_nodelay(true).unwrap();
                tokio::spawn(Caller::new(service.clone(), address).serve_frames(socket));
            }
        });
        self.nodes.insert(id, TestNode { cluster, ordinal, log, syncs, applies, contents, server, stop_server });
        Ok(())
    }

    /// Stops a node; its files stay.
    pub(crate) async fn stop(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        // Connections that are open outlive the server.
        self.net.addresses.write().remove(&node.ordinal);
        node.stop_server.cancel();
        node.server.await.unwrap();
        node.cluster.stop().await;
        node.log.close();
    }

    pub(crate) async fn stop_all(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }

    /// Waits for the node that leads the group and accepts commands.
    pub(crate) async fn leader(&self, group: GroupId) -> u64 {
        self.leader_where(group, |_| true).await
    }

    pub(crate) async fn leader_where(&self, group: GroupId, accept: impl Fn(u64) -> bool) -> u64 {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let leads = |node: &TestNode| node.cluster.leadership(group).borrow().ours;
            if let Some((id, _)) = self.nodes.iter().find(|(id, node)| accept(**id) && leads(node)) {
                return *id;
            }
            assert!(Instant::now() < deadline, "no leader of {group}: {}", self.describe(group));
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns what the nodes know of a group, for the message of a failure.
    fn describe(&self, group: GroupId) -> String {
        let nodes: BTreeMap<_, _> = self.nodes.iter().map(|(id, node)| (id, node.cluster.status(group))).collect();
        format!("{nodes:?}, fatal: {:?}", self.fatal.lock())
    }

    pub(crate) fn cluster(&self, id: u64) -> RaftGroups {
        self.nodes[&id].cluster.clone()
    }

    /// Proposes at whichever node leads, until it is acknowledged.
    pub(crate) async fn write(&self, group: GroupId, command: Bytes) -> covey_raft::Response {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let leader = self.leader(group).await;
            if let Ok(Ok(response)) =
                timeout(Duration::from_secs(2), self.cluster(leader).propose(group, command.clone())).await
            {
                return response;
            }
            assert!(Instant::now() < deadline, "no answer");
        }
    }

    /// Changes the members at the leader until it succeeds.
    pub(crate) async fn set_voters(
        &self,
        group: GroupId,
        voters: &BTreeMap<NodeId, Member>,
        learners: &BTreeMap<NodeId, Member>,
    ) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let leader = self.cluster(self.leader(group).await);
            match leader.set_voters(group, voters.clone(), learners.clone()).await {
                Ok(()) => return,
                Err(ChangeError::NotLeader(_) | ChangeError::InProgress) => (),
                Err(ChangeError::Behind(_)) => sleep(Duration::from_millis(10)).await,
                Err(other) => assert_eq!(other, ChangeError::InProgress),
            }
            assert!(Instant::now() < deadline, "the members did not change");
        }
    }

    /// Waits until all nodes have applied what the leader has, and compares their contents.
    pub(crate) async fn converged(&self, group: GroupId) -> Vec<(u64, Bytes)> {
        let deadline = Instant::now() + PATIENCE;
        // A leader that was just replaced may not know it yet.
        let (leader, index) = loop {
            let leader = self.leader(group).await;
            match self.cluster(leader).read_index(group).await {
                Ok(index) => break (leader, index),
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
        };
        for (id, node) in &self.nodes {
            let applied = timeout(PATIENCE, node.cluster.await_applied(group, index)).await;
            assert_eq!(applied, Ok(true), "node {id} did not apply {index}: {:?}", node.cluster.status(group));
        }
        let expected = self.nodes[&leader].contents(group).entries;
        for (id, node) in &self.nodes {
            assert_eq!(node.contents(group).entries, expected, "node {id} differs from leader {leader}");
        }
        expected
    }

    pub(crate) fn assert_no_fatal(&self) {
        assert_eq!(*self.fatal.lock(), Vec::<String>::new());
    }
}

/// Waits until the condition holds.
pub(crate) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "{what}");
        sleep(Duration::from_millis(10)).await;
    }
}
