//! Starts and stops a broker.
//!
//! ```text
//!  lock the disk -> HTTP (live, not ready) -> log -> TLS, pool -> access rules -> node -> peer and admin ports -> listeners
//!  shutdown: not ready -> clients drained -> leaderships transferred -> everything stops; the node stays a member
//! ```

mod error;
mod hung_disk;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use covey_codec::MqttStr;
use covey_contract::config::{Config, Credentials};
use covey_contract::proto::inspect_server::InspectServer;
use covey_log::marker::{Claimed, Directory, Expected, Fresh};
use covey_log::segment::{self, Expect, Log};
use covey_log::spare;
use covey_mqtt::connection::{Context, Drain, Limits};
use covey_mqtt::listener::Listener;
use covey_mqtt::scheduler::Class;
use covey_mqtt::session::Sessions as _;
use covey_node::{self as node, Identity, Membership, Node, NodeSessions, StartOptions};
use covey_peer::{self as peer, Pool, Tls};
use covey_raft::Tuning;
use covey_supervise::{Supervisor, count_panics};
use covey_types::Ordinal;
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{error, info, warn};
use uuid::Uuid;

use crate::access::{self, Access};
use crate::adapters::{AccessGuard, BrokerBackend, MetricsObserver, will_judge};
use crate::admin::AdminService;
use crate::client_port::ClientPort;
use crate::http;
use crate::inspect::InspectService;
use crate::metrics::{Check, Metrics};
use crate::readiness::{Judge, Readiness};
use crate::recovery;
use crate::sampling::Sampling;
use crate::sys;
use crate::volume::Volume;
use crate::watermark::Watermark;

pub use self::error::Error;

/// Parameters of [`run`].
#[derive(Debug)]
pub struct Options {
    /// Configuration of the broker.
    pub config: Config,
    /// Name of the node. It ends in its ordinal, like the name of a pod of a StatefulSet.
    pub name: String,
    /// Commit that the program was built from, for the build info metric.
    pub commit: String,
}

/// Parts that run before the disk is opened, which may take minutes.
struct Process {
    /// Metrics of the process.
    metrics: Arc<Metrics>,
    /// Readiness checks served on the HTTP port.
    readiness: Readiness,
    /// Ends the process if a task fails.
    supervisor: Supervisor,
    /// Tasks that end after `stop`.
    tasks: TaskTracker,
    /// Stops ports and tasks, after the clients were disconnected.
    stop: CancellationToken,
}

impl Process {
    fn new(metrics: Arc<Metrics>) -> Self {
        let readiness = Readiness::new(metrics.clone());
        readiness.set(Check::NotDraining, true);
        Self {
            metrics,
            readiness,
            supervisor: Supervisor::new(end_process),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Spawns a task that runs until the broker stops; if it ends earlier, the process ends.
    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.supervisor.clone().lasting(name, self.stop.clone(), task));
    }

    /// Serves HTTP from now on and waits for `node`, which opens the disk: the process is live meanwhile, but not ready.
    ///
    /// # Errors
    /// Returns the error of `node`.
    async fn open<T>(&self, http: TcpListener, node: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let serving = http::serve(http, self.metrics.clone(), self.readiness.clone(), self.stop.clone());
        self.spawn("HTTP port", serving);
        let node = node.await?;
        self.readiness.set(Check::Disk, true);
        // A node whose certificate cannot be loaded does not open.
        self.readiness.set(Check::Certificate, true);
        Ok(node)
    }
}

/// A running broker: the parts that have to be stopped in order.
struct Broker {
    /// Metrics, readiness and supervised tasks.
    process: Process,
    /// The node.
    node: Arc<Node>,
    /// The disk, whose lock is released last.
    identity: Arc<Identity>,
    /// Disconnects the clients.
    drain: Drain,
    /// The log.
    log: Log,
}

/// Runs a broker until `shutdown`. A stopped node stays a member of its cluster. A shutdown during the start ends the process.
///
/// The future is boxed so that its code is generated in this crate: that of an `async fn` is generated in the crate that
/// polls it, and with this one would come all of the broker.
///
/// # Errors
/// Returns why the broker could not start. Failures after the start end the process.
pub fn run(options: Options, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let Some(started) = shutdown.run_until_cancelled(start(options)).await else {
            // The thread that opens the disk cannot be stopped, and may take minutes. The disk is as after a crash.
            info!("stopped during the start");
            std::process::exit(0);
        };
        let broker = started?;
        shutdown.cancelled().await;
        broker.stop().await;
        Ok(())
    })
}

/// Parses the ordinal at the end of a node's name.
///
/// # Errors
/// Fails if the name does not end in `-` and a number.
pub fn ordinal_of(name: &str) -> Result<Ordinal, Error> {
    let ordinal = name.rsplit_once('-').and_then(|(_, ordinal)| ordinal.parse().ok());
    ordinal.ok_or_else(|| Error::Name(name.to_owned()))
}

async fn start(options: Options) -> Result<Broker, Error> {
    let Options { config, name, commit } = options;
    let ordinal = ordinal_of(&name)?;
    let config = Arc::new(config);
    let metrics = Metrics::new(env!("CARGO_PKG_VERSION"), &commit)?;
    let panics = metrics.node.task_panics.clone();
    count_panics(move || panics.inc());
    // First, so that a second process on this disk fails on its lock and not on a port.
    let directory = take_disk(&config, &name)?;
    let process = Process::new(metrics);
    let http = listen(address(&config, config.peers.http_port, ordinal)?)?;
    let opening = open_node_blocking(NodeOptions {
        config: config.clone(),
        directory,
        ordinal,
        metrics: process.metrics.clone(),
        supervisor: process.supervisor.clone(),
        stop: process.stop.clone(),
    });
    let NodeParts { node, membership, identity, log, access, tls } = process.open(http, opening).await?;
    let broker = Broker { process, node, identity, drain: Drain::default(), log };
    broker.serve(&config, ordinal, membership, access, tls)?;
    let Broker { process, node, .. } = &broker;
    process.spawn("$SYS topics", sys::publish(name, node.clone(), process.metrics.clone(), process.stop.clone()));
    Ok(broker)
}

/// Parameters of [`open_node`].
struct NodeOptions {
    config: Arc<Config>,
    directory: Directory,
    ordinal: Ordinal,
    metrics: Arc<Metrics>,
    supervisor: Supervisor,
    stop: CancellationToken,
}

/// A node on its open disk, and the parts that it was started with.
struct NodeParts {
    node: Arc<Node>,
    membership: Arc<Membership>,
    identity: Arc<Identity>,
    log: Log,
    access: Access,
    tls: Tls,
}

/// Runs [`open_node`] on a blocking thread: reading the log and loading the state would keep a worker thread from
/// answering probes.
async fn open_node_blocking(options: NodeOptions) -> Result<NodeParts, Error> {
    let runtime = tokio::runtime::Handle::current();
    let cluster = if let Directory::Existing(disk) = &options.directory { disk.cluster_id() } else { None };
    let opening = tokio::task::spawn_blocking(move || runtime.block_on(open_node(options)));
    opening.await.map_err(Error::Opening)?.map_err(|error| error.on_disk_of(cluster))
}

/// Opens the disk and starts the node on it.
async fn open_node(options: NodeOptions) -> Result<NodeParts, Error> {
    let NodeOptions { config, directory, ordinal, metrics, supervisor, stop } = options;
    let (identity, log) = open_log(&config, directory, ordinal, &metrics)?;
    info!(node = %identity.node(), ordinal = ordinal.get(), incarnation = identity.incarnation(), "log read");
    recover_if_requested(&config, &identity, &log).await.map_err(Error::Recovery)?;
    let tls = Tls::load(&config.paths.peer_tls, &config.cluster.uid)?;
    let greeting = identity.clone();
    let pool = Pool::new(tls.clone(), config.peers.clone(), &config.raft, move |_, channel| greeting.greet(channel));
    let shared = tls.clone();
    let secret = Arc::new(move || shared.shared_secret());
    let access = Access::open(access::Options::new(&config, secret, Arc::new(MetricsObserver(metrics.clone()))));
    let (node, membership) = node::start(StartOptions {
        config: config.clone(),
        identity: identity.clone(),
        log: log.clone(),
        dir: config.paths.data.clone(),
        pool,
        judge: will_judge(access.clone(), metrics.clone()),
        access_revision: access.revision(),
        observer: Arc::new(MetricsObserver(metrics)),
        tuning: Tuning::default(),
        fatal: Arc::new(|group, reason| end_process(&format!("group {group} cannot go on: {reason}"))),
        supervisor,
        shutdown: stop,
    })
    .await?;
    Ok(NodeParts { node, membership, identity, log, access, tls })
}

/// Makes this node the only member of its cluster, if `covey recover` has asked for it.
async fn recover_if_requested(config: &Config, identity: &Identity, log: &Log) -> std::io::Result<()> {
    let dir = &config.paths.data;
    if recovery::is_requested(dir, identity.node())? {
        match node::recover(config, identity, log).await {
            Ok(()) => warn!("a majority of the disks is given up: this node continues the cluster alone"),
            Err(error) => error!(%error, "failed to recover the cluster; nothing was changed"),
        }
        recovery::forget_request(dir)?;
    }
    Ok(())
}

/// Locks the data directory and checks that it belongs to this node.
fn take_disk(config: &Config, name: &str) -> Result<Directory, Error> {
    let parse = |id: &String| Uuid::parse_str(id).map_err(|_| Error::ClusterId(id.clone()));
    let cluster_id = config.cluster.id.as_ref().map(parse).transpose()?;
    Ok(Directory::open(&config.paths.data, &Expected { cluster_id, node_name: name })?)
}

/// Reads the log into memory, then claims the disk for this process.
fn open_log(
    config: &Config,
    directory: Directory,
    ordinal: Ordinal,
    metrics: &Arc<Metrics>,
) -> Result<(Arc<Identity>, Log), Error> {
    let dir = &config.paths.data;
    make_room(dir);
    let mut options = segment::Options::new(Arc::new(|error| {
        // The cause tells a full volume from a broken disk.
        let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
        end_process(&format!("the log failed: {error}{cause}"));
    }));
    let synced = metrics.clone();
    options.on_sync = Arc::new(move |duration| {
        synced.storage.fsync_duration.observe(duration.as_secs_f64());
    });
    let log_dir = dir.join("log");
    let (disk, log) = match directory {
        Directory::Existing(disk) => {
            options.expect = Expect::Member;
            let (log, _) = Log::open(&log_dir, options)?;
            // After the log was opened: a disk whose log is refused is not changed.
            (disk.claim()?, log)
        }
        Directory::Fresh(fresh) => created(fresh, &log_dir, options)?,
        Directory::Left(disk) => {
            warn!(node = %disk.marker().node_id, "this node has left its cluster; its files are deleted");
            created(disk.empty()?, &log_dir, options)?
        }
    };
    Ok((Identity::new(disk, log.clone(), ordinal, config.fence.lease), log))
}

/// Frees what an interrupted process has left in the data directory, and the spare file if the volume is full nevertheless.
fn make_room(dir: &Path) {
    // Their errors are reported when the groups start.
    covey_raft::remove_abandoned_snapshots(dir).unwrap_or_default();
    if spare::is_needed(dir).unwrap_or_default() {
        covey_raft::remove_abandoned_tables(dir).unwrap_or_default();
    }
    match spare::release_if_needed(dir) {
        Ok(true) => warn!("the volume is full: its spare file is deleted, so that what is queued can be delivered"),
        Ok(false) => {}
        Err(error) => warn!(%error, "failed to delete the spare file"),
    }
}

/// Creates the log of a node with an empty disk, then its marker.
fn created(fresh: Fresh, log_dir: &Path, mut options: segment::Options) -> Result<(Claimed, Log), Error> {
    options.expect = Expect::Newcomer;
    let (log, _) = Log::open(log_dir, options)?;
    Ok((fresh.create()?, log))
}

/// Ends the process. After a failed fsync or a broken group its state in memory may differ from the disk.
fn end_process(reason: &str) {
    end_process_with(1, reason);
}

fn end_process_with(code: i32, reason: &str) {
    error!(reason, "this process ends now; it starts again from its disk");
    std::process::exit(code);
}

impl Broker {
    fn serve(
        &self,
        config: &Arc<Config>,
        ordinal: Ordinal,
        membership: Arc<Membership>,
        access: Access,
        tls: Tls,
    ) -> Result<(), Error> {
        let bind = |port| address(config, port, ordinal);
        self.serve_peers(bind(config.peers.port)?, membership.clone(), &tls)?;
        let ports = ClientPort::all(config, &tls);
        let backend = BrokerBackend {
            access: access.clone(),
            readiness: self.process.readiness.clone(),
            tls: tls.clone(),
            data: config.paths.data.clone(),
            ports: ports.clone(),
        };
        self.serve_admin(bind(config.peers.admin_port)?, membership.clone(), backend)?;
        let process = &self.process;
        process.spawn("access rules", access.clone().follow(process.stop.clone()));
        process.spawn("peer certificate", tls.clone().follow(process.stop.clone()));
        process.spawn("disk watchdog", hung_disk::watch(self.log.clone(), process.stop.clone()));
        // Behind all tasks of clients, so that it shows their wait.
        let lag = process.metrics.clone().measure_lag(process.stop.clone());
        process.spawn("event loop lag", self.node.sessions().scheduler().run(Class::Last, lag));
        let (identity, stop) = (self.identity.clone(), process.stop.clone());
        process.tasks.spawn(async move {
            if let Some(reason) = stop.run_until_cancelled(identity.obsolete()).await {
                end_process_with(reason.exit_code(), &reason.to_string());
            }
        });
        let clients = self.serve_clients(config, ordinal, &ports, &access)?;
        let watermark = Watermark { node: self.node.clone(), metrics: process.metrics.clone(), clients };
        process.spawn("memory", watermark.watch());
        let judge = Judge {
            node: self.node.clone(),
            membership,
            metrics: process.metrics.clone(),
            readiness: process.readiness.clone(),
            access,
        };
        process.spawn("readiness", judge.run(process.stop.clone()));
        let sampling =
            Sampling { node: self.node.clone(), metrics: process.metrics.clone(), tls, log: self.log.clone(), ports };
        process.spawn("sampling", sampling.run(process.stop.clone()));
        let volume =
            Volume { node: self.node.clone(), metrics: process.metrics.clone(), data: config.paths.data.clone() };
        process.spawn("volume", volume.watch(process.stop.clone()));
        Ok(())
    }

    /// Starts the listeners, and returns the state that they share.
    fn serve_clients(
        &self,
        config: &Config,
        ordinal: Ordinal,
        ports: &[ClientPort],
        access: &Access,
    ) -> Result<Arc<Context<NodeSessions, AccessGuard>>, Error> {
        let process = &self.process;
        let context = Context::new(
            Arc::new(self.node.sessions()),
            Arc::new(AccessGuard(access.clone())),
            Arc::new(MetricsObserver(process.metrics.clone())),
            Limits::from_config(config),
            self.drain.clone(),
        );
        for port in ports {
            let accepted = port.settings.authentication.as_deref().unwrap_or(Credentials::ALL);
            let context = context.of_listener(&port.settings, Arc::new(AccessGuard(access.accepting(accepted))));
            for (number, transport) in port.sockets() {
                let address = address(config, number, ordinal)?;
                let listener = Listener::bind(address, transport, context.clone(), port.clients.clone());
                let listener = listener.map_err(|source| Error::Listen { address, source })?;
                info!(listener = port.settings.name, protocol = port.settings.protocol.as_str(), %address, "listening for clients");
                let running =
                    process.supervisor.clone().lasting("listener", self.drain.stopped().clone(), listener.run());
                process.tasks.spawn(running);
            }
        }
        for certificate in ports.iter().filter_map(|port| port.certificate.clone()) {
            let access = access.clone();
            let following = certificate.follow(process.stop.clone(), move || access.notify_connections());
            process.spawn("certificate of a listener", following);
        }
        Ok(context)
    }

    fn serve_peers(&self, address: SocketAddr, membership: Arc<Membership>, tls: &Tls) -> Result<(), Error> {
        let listener = listen(address)?;
        let service = node::peer_service(&self.node, membership);
        let serving = peer::serve_peers(listener, tls.clone(), service, self.process.stop.clone());
        self.process.spawn("peer port", complain("peer", serving));
        Ok(())
    }

    fn serve_admin(
        &self,
        address: SocketAddr,
        membership: Arc<Membership>,
        backend: BrokerBackend,
    ) -> Result<(), Error> {
        let listener = listen(address)?;
        let tls = backend.tls.clone();
        let inspect = InspectService { node: self.node.clone(), access: backend.access.clone() };
        let service = AdminService { node: self.node.clone(), membership, backend: Arc::new(backend) };
        let routes = service.into_routes().add_service(InspectServer::new(inspect));
        let serving = peer::serve_admin(listener, tls, routes, self.process.stop.clone());
        self.process.spawn("admin port", complain("admin", serving));
        Ok(())
    }

    /// Stops the parts in order. The node stays a member of its cluster.
    async fn stop(self) {
        info!("stopping, clients are being disconnected");
        let process = self.process;
        process.readiness.set(Check::NotDraining, false);
        process.metrics.node.draining.set(1);
        let drain = &self.node.config().drain;
        if let Some(template) = &drain.server_reference {
            let host =
                |ordinal: Ordinal| MqttStr::try_from(template.replace("{ordinal}", &ordinal.get().to_string())).ok();
            self.drain.refer_to(self.node.others_heard().into_iter().filter_map(host));
        }
        self.drain.run(drain.rate, drain.deadline).await;
        self.node.prepare_stop().await;
        process.stop.cancel();
        process.tasks.close();
        self.node.stop().await;
        self.log.close();
        process.tasks.wait().await;
        self.identity.release();
        info!("stopped");
    }
}

pub(crate) fn address(config: &Config, port: u16, ordinal: Ordinal) -> Result<SocketAddr, Error> {
    let bind: IpAddr = config.peers.bind.parse().map_err(|_| Error::Bind(config.peers.bind.clone()))?;
    Ok(SocketAddr::new(bind, config.peers.port_of(port, ordinal.get())))
}

fn listen(address: SocketAddr) -> Result<TcpListener, Error> {
    covey_contract::listen::listen(address).map_err(|source| Error::Listen { address, source })
}

/// Serves a port and logs its error. The end of the task ends the process.
async fn complain<E: std::fmt::Display>(port: &'static str, serving: impl Future<Output = Result<(), E>>) {
    if let Err(error) = serving.await {
        error!(port, %error, "failed to serve a port, the process ends");
    }
}

#[cfg(test)]
mod tests;
