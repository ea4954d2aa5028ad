//! A machine: a disk, and a broker process that is started again whenever it has ended, as long as its pod runs.
//!
//! The log is on the simulated disk. Marker and state store are real files, whose fsyncs `files` records.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_contract::config::Config;
use covey_log::marker::{Directory, Expected};
use covey_log::segment::{Expect, Log, OpenError, Options, Writer};
use covey_node::{Identity, Node, Observer, Obsolete, StartOptions, Started, peer_service, recover, start};
use covey_peer::{Pool, serve_streams};
use covey_raft::Tuning;
use covey_supervise::Supervisor;
use covey_types::Ordinal;
use futures::FutureExt as _;
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;
use tracing::{error_span, info};

use crate::calls;
use crate::disk::{Sim, Unsynced};
use crate::files;
use crate::history::count;
use crate::network::Network;
use crate::scheduler::{Scheduler, now, once_in};

/// State of the pod of a machine. A process starts only while it is `Running`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pod {
    Running,
    /// The pod was deleted, and its process may not have ended yet.
    Stopping,
    Absent,
}

/// How a process begins.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    #[default]
    Usual,
    /// As after `covey recover`.
    Recovery,
}

pub(crate) struct Machine {
    ordinal: usize,
    pub(crate) pod: Pod,
    config: Arc<Config>,
    network: Network,
    dir: PathBuf,
    disk: Sim,
    /// Whether the disk was told to fail.
    is_failing: bool,
    /// Whether a bit of the log was flipped.
    is_damaged: bool,
    /// Work of the next process before its node starts.
    pub(crate) next_start: Start,
    /// Whether the disk is an older copy, which the others have not refused yet.
    pub(crate) is_rolled_back: bool,
    process: Option<Process>,
    /// Time until which no process runs or starts.
    paused_until: Duration,
    /// Mean time of a write of the log.
    write_time: Duration,
    /// Time until which a write takes a long time.
    pub(crate) slow_until: Duration,
    /// Time until which the disk completes no read and no write.
    pub(crate) stalled_until: Duration,
    /// Number of fsyncs of blocking work after which the machine crashes, at the next one; `None` if it does not.
    pub(crate) fsyncs_left: Option<u32>,
}

struct Process {
    scheduler: Scheduler,
    writer: Writer,
    identity: Arc<Identity>,
    started: Arc<OnceLock<Started>>,
    has_log_failed: Arc<AtomicBool>,
    stop: Stop,
}

/// The parts of a process that its orderly stop uses.
#[derive(Clone)]
struct Stop {
    /// Cancelled first; closes the connections of clients.
    draining: CancellationToken,
    /// Stops the node and its server for peers.
    shutdown: CancellationToken,
    log: Log,
    /// Set last, to the earliest start of the next process.
    restart: Arc<OnceLock<Duration>>,
}

impl Machine {
    pub(crate) fn new(
        ordinal: usize,
        config: Arc<Config>,
        network: Network,
        write_time: Duration,
        root: &Path,
    ) -> Self {
        let dir = root.join(ordinal.to_string());
        let (disk, is_failing, is_damaged, is_rolled_back, process, paused_until, slow_until) = Default::default();
        Self {
            ordinal,
            pod: Pod::Running,
            config,
            network,
            dir,
            disk,
            is_failing,
            is_damaged,
            next_start: Start::Usual,
            is_rolled_back,
            process,
            paused_until,
            write_time,
            slow_until,
            stalled_until: Duration::ZERO,
            fsyncs_left: None,
        }
    }

    /// Returns the node, if it has started.
    pub(crate) fn node(&self) -> Option<&Node> {
        Some(&self.process.as_ref()?.started.get()?.0)
    }

    /// Returns the node, if it would answer a request for its status.
    pub(crate) fn answering(&self) -> Option<&Node> {
        self.node().filter(|_| now() >= self.paused_until)
    }

    /// Returns whether the operator sees the pod as ready.
    pub(crate) fn is_ready(&self) -> bool {
        let serves = self.answering().is_some_and(Node::is_member) && self.has_lease() && self.listener().is_some();
        serves && self.pod == Pod::Running
    }

    /// Returns whether a process exists, even if it is paused or its node has not started.
    pub(crate) fn has_process(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the node has started and has a lease by its own clock.
    pub(crate) fn has_lease(&self) -> bool {
        self.inspect(Node::has_lease).unwrap_or(false)
    }

    /// Looks at the node by its own clocks; `None` if it has not started.
    pub(crate) fn inspect<T>(&self, look: impl FnOnce(&Node) -> T) -> Option<T> {
        self.process.as_ref()?.scheduler.with_clocks(|| self.node().map(look))
    }

    /// Returns the token that closes the connections of clients; `None` if no process accepts any.
    pub(crate) fn listener(&self) -> Option<CancellationToken> {
        let draining = &self.process.as_ref()?.stop.draining;
        (!draining.is_cancelled()).then(|| draining.clone())
    }

    /// Starts a task in the process, if its node has started.
    pub(crate) fn spawn<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Started) -> F) {
        if let Some(process) = &self.process
            && let Some(started) = process.started.get()
        {
            process.scheduler.spawn(task(started.clone()));
        }
    }

    /// Gives the machine its turn of one tick.
    pub(crate) fn step(&mut self) {
        if now() < self.paused_until || (self.pod != Pod::Running && !self.has_process()) {
            return;
        }
        let _span = error_span!("machine", n = self.ordinal).entered();
        let Some(process) = &mut self.process else {
            return if self.is_damaged { self.replace_damaged_disk() } else { self.process = Some(self.boot()) };
        };
        if let Some(restart) = process.stop.restart.get().copied() {
            count("orderly stops");
            self.crash(Unsynced::Kept);
            return self.pause(restart);
        }
        let write_time = if now() < self.slow_until { Duration::from_millis(300) } else { self.write_time };
        if now() >= self.stalled_until && once_in(write_time) {
            process.writer.step();
        }
        if process.has_log_failed.load(Ordering::Relaxed) {
            assert!(self.is_failing, "the log of node {} failed on a sound disk", self.ordinal);
            return self.crash(Unsynced::Lost);
        }
        if now() >= self.stalled_until && once_in(write_time.max(Duration::from_millis(40))) {
            if files::limit_fsyncs(&mut self.fsyncs_left, || process.scheduler.run_blocking_work()) {
                self.fsyncs_left = None;
                let outcomes = [Unsynced::Kept, Unsynced::Lost, Unsynced::Prefix(rand::random_range(1..100))];
                return self.crash(outcomes[rand::random_range(0..outcomes.len())]);
            }
            if let Some(reason) = process.identity.obsolete().now_or_never() {
                if reason == Obsolete::Left {
                    return self.crash(Unsynced::Kept);
                }
                assert!(self.is_rolled_back, "node {} was refused: {reason}", self.ordinal);
                return self.lose_disk();
            }
        }
        process.scheduler.run_tasks();
    }

    /// Lets nothing run, at least until then. The clocks go on.
    pub(crate) fn pause(&mut self, until: Duration) {
        self.paused_until = self.paused_until.max(until);
    }

    /// Stops the node in the order in which a broker does, if it has started. No process starts before `until`.
    pub(crate) fn stop(&self, until: Duration) {
        let Some(stop) = self.process.as_ref().map(|process| process.stop.clone()) else { return };
        self.spawn(|(node, membership)| async move {
            if stop.draining.is_cancelled() {
                return;
            }
            stop.draining.cancel();
            node.prepare_stop().await;
            stop.shutdown.cancel();
            node.stop().await;
            stop.log.close();
            // A broker waits for the thread of the log here.
            tokio::time::sleep(Duration::from_millis(50)).await;
            membership.identity().release();
            stop.restart.set(until).unwrap();
        });
    }

    /// Ends the process, in the middle of a write if it has something to write.
    pub(crate) fn crash(&mut self, unsynced: Unsynced) {
        if let Some(mut process) = self.process.take() {
            count("crashes");
            self.disk.cut_after(rand::random_range(0..3));
            process.writer.step();
            // The scheduler runs the blocking work that is queued.
            files::limit_fsyncs(&mut Some(rand::random_range(0..8)), || drop(process));
        }
        files::crash(&self.dir, unsynced);
        (self.disk, self.is_failing) = (self.disk.crash(unsynced), false);
    }

    /// Lets the next write of the log fail: the disk is full, or its fsync fails.
    pub(crate) fn fail_disk(&mut self) {
        if self.process.is_none() {
            return;
        }
        self.is_failing = true;
        if rand::random() {
            self.disk.fail_append(rand::random_range(0..64), Errno::NOSPC.raw_os_error());
        } else {
            self.disk.fail_sync(Errno::IO.raw_os_error());
        }
    }

    /// Ends the process and empties the disk.
    pub(crate) fn lose_disk(&mut self) {
        count("lost disks");
        self.crash(Unsynced::Lost);
        self.empty_disk();
    }

    /// Replaces the disk with an empty one. No process must exist.
    pub(crate) fn empty_disk(&mut self) {
        files::remove(&self.dir);
        (self.disk, self.is_rolled_back, self.is_damaged) = (Sim::default(), false, false);
    }

    /// Ends the process and flips a bit of the log. Of the last segment only the header is hit, since damage to the last frame
    /// looks like a torn write.
    pub(crate) fn flip_bit(&mut self) {
        self.crash(Unsynced::Lost);
        let mut segments: Vec<_> =
            self.disk.files().into_iter().filter(|(path, _)| path.extension().unwrap() == "seg").collect();
        let chosen = rand::random_range(0..segments.len());
        let is_last = chosen + 1 == segments.len();
        let (path, mut bytes) = segments.swap_remove(chosen);
        let offset = rand::random_range(0..if is_last { 32 } else { bytes.len() });
        bytes[offset] ^= 1 << rand::random_range(0..8);
        self.disk.put(&path, bytes);
        self.is_damaged = true;
    }

    /// Demands that the log is refused, and empties the disk as the error asks.
    fn replace_damaged_disk(&mut self) {
        let options = Options { disk: Arc::new(self.disk.clone()), ..Options::new(Arc::new(|_| ())) };
        let error = Log::open_without_thread(Path::new("log"), options).err();
        assert!(matches!(error, Some(OpenError::Corrupt { .. })), "a flipped bit was not noticed: {error:?}");
        count("flipped bits");
        self.lose_disk();
    }

    /// Ends the process and copies the disk. Returns the log of the copy.
    pub(crate) fn copy_disk(&mut self) -> Sim {
        self.crash(Unsynced::Kept);
        let copied = Command::new("cp").arg("-a").arg(&self.dir).arg(self.dir.with_extension("copy")).status();
        assert!(copied.unwrap().success());
        self.disk.crash(Unsynced::Kept)
    }

    /// Ends the process and puts the copy back. When the others refuse it, it is emptied, as the operator would do.
    pub(crate) fn roll_back(&mut self, log: Sim) {
        count("disks rolled back");
        self.crash(Unsynced::Lost);
        files::replace(&self.dir, &self.dir.with_extension("copy"));
        (self.disk, self.is_rolled_back) = (log, true);
    }

    fn boot(&mut self) -> Process {
        let name = format!("simulation-{}", self.ordinal);
        let (expect, claimed) =
            match Directory::open(&self.dir, &Expected { cluster_id: None, node_name: &name }).unwrap() {
                Directory::Fresh(fresh) => (Expect::Newcomer, fresh.create()),
                Directory::Existing(existing) => (Expect::Member, existing.claim()),
                Directory::Left(left) => {
                    count("kept volumes emptied");
                    // A broker has its log in the directory.
                    self.disk = Sim::default();
                    (Expect::Newcomer, left.empty().unwrap().create())
                }
            };
        let has_log_failed = Arc::new(AtomicBool::new(false));
        let failed = has_log_failed.clone();
        let options = Options::new(Arc::new(move |_| failed.store(true, Ordering::Relaxed)));
        let options = Options { segment_bytes: 16 << 10, expect, disk: Arc::new(self.disk.clone()), ..options };
        let (log, recovered, writer) = Log::open_without_thread(Path::new("log"), options).unwrap();
        if recovered.cut.is_some() {
            count("torn writes");
        }
        let identity = Identity::new(
            claimed.unwrap(),
            log.clone(),
            Ordinal::new(self.ordinal.try_into().unwrap()),
            self.config.fence.lease,
        );
        info!(node = %identity.node(), "process started");
        let (scheduler, started) = (Scheduler::new(), Arc::default());
        let options = self.start_options(identity.clone(), log.clone());
        let (draining, shutdown) = (CancellationToken::new(), options.shutdown.clone());
        let stop = Stop { draining, shutdown, log, restart: Arc::default() };
        scheduler.spawn(serve(
            options,
            std::mem::take(&mut self.next_start),
            self.network.clone(),
            self.ordinal,
            Arc::clone(&started),
        ));
        Process { scheduler, writer, identity, started, has_log_failed, stop }
    }

    fn start_options(&self, identity: Arc<Identity>, log: Log) -> StartOptions {
        let (network, from, first_port) = (self.network.clone(), self.ordinal, self.config.peers.port);
        let greeting = identity.clone();
        let pool = Pool::over_streams(
            move |port| network.clone().connect(from, usize::from(port - first_port)).boxed(),
            self.config.peers.clone(),
            &self.config.raft,
            Box::new(move |_, channel| greeting.greet(channel)),
        );
        StartOptions {
            config: self.config.clone(),
            identity,
            log,
            dir: self.dir.clone(),
            pool,
            observer: Arc::new(Unobserved),
            judge: Arc::new(|_, _| true),
            access_revision: tokio::sync::watch::channel(0).1,
            // A replica that was away for some seconds needs a snapshot.
            tuning: Tuning {
                checkpoint_bytes: 16 << 10,
                max_log_behind: 16 << 10,
                balance_after: Duration::from_secs(10),
                ..Tuning::default()
            },
            fatal: Arc::new(move |group, reason| panic!("node {from}, group {group}: {reason}")),
            supervisor: Supervisor::new(move |reason| panic!("node {from}: {reason}")),
            shutdown: CancellationToken::new(),
        }
    }
}

/// Starts a node and serves its peers.
async fn serve(options: StartOptions, how: Start, network: Network, ordinal: usize, started: Arc<OnceLock<Started>>) {
    if how == Start::Recovery {
        recover(&options.config, &options.identity, &options.log).await.unwrap();
    }
    let shutdown = options.shutdown.clone();
    let (node, membership) = start(options).await.unwrap();
    let service = Arc::new(calls::Counting(peer_service(&node, membership.clone())));
    started.set((node, membership)).unwrap();
    serve_streams(network.listen(ordinal), service, shutdown).await.unwrap();
}

/// The checker judges by what clients see.
struct Unobserved;

impl Observer for Unobserved {
    fn dropped_unreachable(&self) {}
    fn dropped_unrouted(&self) {}
    fn dropped_no_room(&self) {}
    fn dropped_outdated(&self) {}
    fn dropped_slow(&self) {}
    fn missed(&self, _count: u64) {}
    fn expired(&self, _count: u64) {}
    fn discarded(&self, _count: u64) {}
    fn acknowledged(&self, _after: Duration) {}
    fn returned(&self, _offline: Duration) {}
}
