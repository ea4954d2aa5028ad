//! Construction of a node and start of its tasks.
//!
//! ```text
//! applied states, channels -> groups (apply the log) -> Router, RetainedMessages, Network -> Node -> tasks
//! ```

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use covey_contract::config::Config;
use covey_core::shard::Effect;
use covey_log::segment::Log;
use covey_mqtt::budget::{Budget, Overdraft};
use covey_mqtt::connection::UserRates;
use covey_mqtt::scheduler::Class;
use covey_peer::Pool;
use covey_raft::{Channels, Fatal, RaftGroups, StartError, StateMachine, Tuning};
use covey_supervise::Supervisor;
use covey_types::{GroupId, NodeId, ShardId};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::error;

use crate::access_revisions::AccessRevisions;
use crate::holder_context::NodeHolderContext;
use crate::leader_context::NodeLeaderContext;
use crate::lease::{Grantor, Holder, Lease, Request};
use crate::membership::{FormatLevel, Identity, Membership};
use crate::network::Network;
use crate::node::Node;
use crate::observer::Observer;
use crate::pressure::MemoryPressure;
use crate::publish::read_index::Rounds;
use crate::publish::{Broadcasts, Job, RetainedMessages, Router, WillJudge, WillPublisher};
use crate::retention::Retention;
use crate::session::{NodeSessions, Registry, SessionContext, Unanswered, WillWait};
use crate::shard::{Inbound, Leader, ShardClient, StoredBodies};
use crate::state::{MetaMachine, MetaReplica, RetainedMachine, RetainedReplica, ShardMachine, ShardReplica};
use crate::tally::Tally;
use crate::tasks::Tasks;
use crate::transient::{Filters, Handoff, Incoming, Peers};
use crate::usage::ClusterUsage;
use crate::window::REQUEST_WINDOW_BYTES;

/// What a node is built from.
pub struct StartOptions {
    /// The broker's configuration.
    pub config: Arc<Config>,
    /// The claimed data directory, with node id and incarnation.
    pub identity: Arc<Identity>,
    /// The opened segment log.
    pub log: Log,
    /// Data directory, for the state store.
    pub dir: PathBuf,
    /// Connections to other nodes.
    pub pool: Pool,
    /// Counts events of the node.
    pub observer: Arc<dyn Observer>,
    /// Decides on wills when they are due.
    pub judge: WillJudge,
    /// Revision of the access document that the broker enforces; 0 means none.
    pub access_revision: watch::Receiver<u64>,
    /// Thresholds of checkpoints, of the log, and of the balance of leaders.
    pub tuning: Tuning,
    /// Called if a group cannot continue.
    pub fatal: Fatal,
    /// Watches tasks that the node cannot do without.
    pub supervisor: Supervisor,
    /// Stops the node.
    pub shutdown: CancellationToken,
}

impl std::fmt::Debug for StartOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StartOptions").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Applied states of the groups, shared between the groups and the node.
struct States {
    meta: Arc<MetaReplica>,
    retained: Arc<RetainedReplica>,
    /// By shard number.
    shards: Vec<Arc<ShardReplica>>,
    /// Stops their growth.
    pressure: MemoryPressure,
}

/// Inputs of the task of a shard's leader.
struct LeaderInputs {
    effects: mpsc::UnboundedReceiver<Vec<Effect>>,
    inbound: mpsc::UnboundedReceiver<Inbound>,
}

/// Inputs of the tasks that start once the node is built.
struct Inputs {
    /// By shard number.
    leaders: Vec<LeaderInputs>,
    /// Of the task that commits retained messages.
    writes: mpsc::UnboundedReceiver<Job>,
    /// Of the lease grantor.
    requests: mpsc::Receiver<Request>,
    /// Of the leaders of all shards.
    judge: WillJudge,
    /// Of the same.
    fatal: Fatal,
}

/// A node and its membership.
pub type Started = (Arc<Node>, Arc<Membership>);

/// Starts a node: opens the state, applies the log above it and starts all tasks. The node serves clients when it holds
/// a lease.
///
/// # Errors
/// Returns [`StartError`] if the state store cannot be opened or a group cannot be started.
pub fn start(options: StartOptions) -> BoxFuture<'static, Result<Started, StartError>> {
    Box::pin(async move {
        let StartOptions { config, identity, log, pool, observer, judge, tuning, fatal, supervisor, shutdown, .. } =
            options;
        let (states, leaders, inputs) = applied_states(&config);
        let format_level = FormatLevel::default();
        let channels: Arc<dyn Channels> = Arc::new(pool.clone());
        let (id, balance_after) = (identity.node(), tuning.balance_after);
        let raft = RaftGroups::start(covey_raft::Options {
            node: id,
            dir: options.dir,
            machines: machines(&states, log.clone(), &format_level),
            log,
            timing: config.raft.clone(),
            tuning,
            storage: config.storage.clone(),
            channels: channels.clone(),
            fatal: fatal.clone(),
            supervisor: supervisor.clone(),
            shutdown: shutdown.clone(),
        })
        .await?;
        let tasks = Tasks::new(supervisor, shutdown);
        let (grantor, requests) = mpsc::channel(1024);
        let rates = UserRates::new(config.mqtt.retained_rate_per_user);
        let (retained, writes) =
            RetainedMessages::new(id, raft.clone(), states.retained.clone(), format_level.clone(), rates);
        let network = Network::new(id, raft.clone(), states.meta.clone(), channels, leaders, grantor, observer.clone());
        let replica = states.retained.clone();
        let access_revisions = AccessRevisions::new(options.access_revision);
        let parts =
            Parts { config, id, raft, states, format_level, access_revisions, retained, network, observer, tasks };
        let node = parts.build(pool.clone());
        spawn_tasks(&node, Inputs { leaders: inputs, writes, requests, judge, fatal: fatal.clone() }, identity.clone());
        node.tasks.spawn_lasting("retention", Retention::new(&node, replica).run());
        let membership = Membership::new(node.clone(), identity, pool);
        membership.resume_formation();
        node.tasks.spawn_lasting("membership", membership.clone().run());
        node.tasks.spawn_lasting("hellos", membership.clone().repeat_hellos());
        node.tasks.spawn_lasting("handover", membership.clone().hand_over_when_unfit());
        node.tasks.spawn_lasting("balance", membership.clone().balance_leaders(balance_after));
        node.tasks.spawn_ending("format level", membership.clone().learn_format_level(fatal));
        Ok((node, membership))
    })
}

/// Returns the empty states of all groups, and both ends of the leaders' inputs.
fn applied_states(config: &Config) -> (States, Vec<mpsc::UnboundedSender<Inbound>>, Vec<LeaderInputs>) {
    let (mut shards, mut leaders, mut inputs) = (Vec::new(), Vec::new(), Vec::new());
    let pressure = MemoryPressure::default();
    for _ in ShardId::all(config.cluster.shards) {
        let (state, effects) = ShardReplica::new(&pressure);
        let (leader, inbound) = mpsc::unbounded_channel();
        shards.push(state);
        leaders.push(leader);
        inputs.push(LeaderInputs { effects, inbound });
    }
    let retained = RetainedReplica::new(config.mqtt.max_retained_bytes, &pressure);
    (States { meta: MetaReplica::new(), retained, shards, pressure }, leaders, inputs)
}

/// Returns the state machine of each group.
fn machines(states: &States, log: Log, format_level: &FormatLevel) -> Vec<(GroupId, Box<dyn StateMachine>)> {
    let mut machines: Vec<(GroupId, Box<dyn StateMachine>)> = vec![
        (GroupId::META, Box::new(MetaMachine::new(states.meta.clone(), move || log.write_postponed()))),
        (GroupId::RETAINED, Box::new(RetainedMachine(states.retained.clone()))),
    ];
    for (number, state) in (0..).zip(&states.shards) {
        let machine = ShardMachine::new(state.clone(), format_level.clone());
        machines.push((GroupId::shard(ShardId::new(number)), Box::new(machine)));
    }
    machines
}

/// Parts of which [`Node`] consists.
struct Parts {
    config: Arc<Config>,
    id: NodeId,
    raft: RaftGroups,
    states: States,
    format_level: FormatLevel,
    access_revisions: Arc<AccessRevisions>,
    retained: Arc<RetainedMessages>,
    network: Arc<Network>,
    observer: Arc<dyn Observer>,
    tasks: Tasks,
}

impl Parts {
    fn router(&self, sessions: Arc<Registry>) -> Arc<Router> {
        let max_packet_size = self.config.mqtt.max_packet_size as usize;
        let client = |shard| ShardClient::new(shard, self.id, self.format_level.clone(), max_packet_size);
        Arc::new(Router {
            meta: self.states.meta.clone(),
            shards: ShardId::all(self.config.cluster.shards).map(client).collect(),
            peers: Peers::new(self.id, self.states.meta.clone()),
            sessions,
            broadcasts: Broadcasts::default(),
            lease: Lease::new(),
            observer: self.observer.clone(),
        })
    }

    fn handoff(&self, router: &Router, incoming: Arc<Incoming>, filters: Arc<Filters>, pool: Pool) -> Arc<Handoff> {
        Arc::new(Handoff {
            raft: self.raft.clone(),
            meta: self.states.meta.clone(),
            pool,
            peers: router.peers.clone(),
            incoming,
            filters,
            lease: router.lease.clone(),
            format_level: self.format_level.clone(),
            budget: self.config.mqtt.max_buffered_bytes,
            rounds: Rounds::default(),
        })
    }

    fn build(self, pool: Pool) -> Arc<Node> {
        let filters = Filters::new(self.config.mqtt.max_buffered_bytes, self.states.pressure.clone());
        let budget = Budget::new(usize::try_from(self.config.mqtt.max_buffered_bytes).unwrap_or(usize::MAX));
        let (observer, scheduler) = (self.observer.clone(), self.tasks.scheduler().clone());
        let registry = Registry::new(filters.clone(), self.retained.clone(), observer, budget.clone(), scheduler);
        let (sessions, counter) = (registry.clone(), self.observer.clone());
        let deliver = Arc::new(move |message| sessions.deliver_from_peer(&message));
        let incoming = Incoming::new(filters.clone(), deliver, move || counter.dropped_slow());
        let router = self.router(registry.clone());
        let (lease, handoff) = (router.lease.clone(), self.handoff(&router, incoming.clone(), filters.clone(), pool));
        let Self { config, id, raft, states, format_level, access_revisions, retained, network, observer, tasks } =
            self;
        let usage = ClusterUsage::new(raft.clone(), states.meta.clone(), states.shards.clone(), states.pressure);
        let sessions = NodeSessions::new(SessionContext {
            node: id,
            config: config.clone(),
            lease: lease.clone(),
            format_level: format_level.clone(),
            access_revisions: access_revisions.clone(),
            router: router.clone(),
            retained: retained.clone(),
            registry,
            filters: filters.clone(),
            incoming: incoming.clone(),
            handoff: handoff.clone(),
            observer,
            overdraft: Overdraft::new(budget),
            request_window: Budget::new(REQUEST_WINDOW_BYTES),
            unanswered: Unanswered::default(),
            will_wait: WillWait::default(),
            deferred_ends: TaskTracker::new(),
            usage: usage.clone(),
            connections: AtomicU64::new(1),
            tasks: tasks.clone(),
        });
        let (meta, replicas) = (states.meta, states.shards);
        Arc::new(Node {
            id,
            config,
            raft,
            meta,
            replicas,
            format_level,
            access_revisions,
            lease,
            usage,
            router,
            retained,
            sessions,
            filters,
            incoming,
            handoff,
            network,
            tasks,
        })
    }
}

fn spawn_tasks(node: &Node, inputs: Inputs, identity: Arc<Identity>) {
    spawn_leaders(node, inputs.leaders, inputs.judge, &inputs.fatal);
    for client in &node.router.shards {
        let run = client.clone().run(node.network.clone(), node.router.sessions.clone());
        node.tasks.spawn_lasting("shard client", node.tasks.scheduler().run(Class::Link, run));
    }
    node.handoff.spawn_tasks(&node.tasks);
    let fence = &node.config.fence;
    let grantor = Grantor {
        raft: node.raft.clone(),
        meta: node.meta.clone(),
        lease: fence.lease,
        close_clients_after: fence.close_clients_after,
        requests: inputs.requests,
        shutdown: node.tasks.shutdown().clone(),
    };
    node.tasks.spawn_lasting("lease grantor", grantor.run());
    let context = NodeHolderContext {
        node: node.id,
        meta: node.meta.clone(),
        network: node.network.clone(),
        router: node.router.clone(),
        retained: node.retained.clone(),
        incoming: node.incoming.clone(),
        tasks: node.tasks.clone(),
        lease: fence.lease,
        epoch_over: Mutex::default(),
    };
    let holder = Holder {
        lease: node.lease.clone(),
        raft: node.raft.clone(),
        identity,
        usage: node.usage.clone(),
        duration: fence.lease,
        close_clients_after: fence.close_clients_after,
        context: Arc::new(context),
        shutdown: node.tasks.shutdown().clone(),
    };
    node.tasks.spawn_lasting("lease holder", holder.run());
    let run = node.retained.clone().run(inputs.writes, node.tasks.shutdown().clone());
    node.tasks.spawn_lasting("retained writer", run);
    node.tasks.spawn_lasting("retained read indexes", node.retained.clone().run_rounds());
    let sweep = node.tasks.shutdown().clone().run_until_cancelled_owned(node.filters.clone().sweep());
    node.tasks.spawn_lasting("filter sweeper", async move { _ = sweep.await });
    node.tasks.spawn_lasting("access revisions", node.access_revisions.clone().run(node.network.clone()));
    let (router, replicas) = (node.router.clone(), node.replicas.clone());
    node.tasks.spawn_lasting("broadcasts", async move { router.broadcasts.count_subscribers(&replicas).await });
}

/// Starts the task of each shard's leader, which sleeps while another node leads the shard.
fn spawn_leaders(node: &Node, inputs: Vec<LeaderInputs>, judge: WillJudge, fatal: &Fatal) {
    let wills = WillPublisher {
        turn: tokio::sync::Mutex::default(),
        router: node.router.clone(),
        retained: node.retained.clone(),
        handoff: node.handoff.clone(),
        lease: node.lease.clone(),
        judge,
        usage: node.usage.clone(),
        scheduler: node.tasks.scheduler().clone(),
    };
    let context = Arc::new(NodeLeaderContext {
        raft: node.raft.clone(),
        network: node.network.clone(),
        retained: node.retained.clone(),
        wills: Arc::new(wills),
        observer: node.router.observer.clone(),
        lease: node.config.fence.lease,
        sessions_per_user: node.config.sessions.max_per_user.div_ceil(node.config.cluster.shards.into()) as usize,
        missed: Tally::default(),
    });
    let part = |bytes: u64| bytes.div_ceil(node.config.cluster.shards.into());
    let user_quota = node.config.sessions.max_queued_bytes_per_user.map(part);
    let shards = ShardId::all(node.config.cluster.shards).zip(&node.replicas);
    for ((shard, replica), inputs) in shards.zip(inputs) {
        let Some(rows) = node.raft.rows(GroupId::shard(shard)) else {
            error!(shard = shard.get(), "the shard's group is not running; the shard is not led here");
            continue;
        };
        let leader = Leader {
            shard,
            raft: node.raft.clone(),
            bodies: StoredBodies { group: GroupId::shard(shard), rows, fatal: fatal.clone() },
            replica: replica.clone(),
            meta: node.meta.clone(),
            format_level: node.format_level.clone(),
            memory: node.memory(),
            usage: node.usage.clone(),
            user_quota,
            context: context.clone(),
            inbound: inputs.inbound,
            effects: inputs.effects,
            order: 0,
        };
        node.tasks.spawn_lasting("shard leader", leader.run());
    }
}
