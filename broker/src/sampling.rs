//! Samples gauges from the node at intervals. Counters are updated where the event happens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_log::segment::Log;
use covey_node::{DurableTotals, Durables, MemoryKind, MemoryUse, Node};
use covey_peer::Tls;
use covey_supervise::sleep_period;
use covey_types::{GroupId, NodeId};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::client_port::ClientPort;
use crate::metrics::{Label as _, Metrics, SessionKind, SessionState, gauge_value};

/// Interval of sampling.
const SAMPLE: Duration = Duration::from_secs(2);
/// Pause between two steps of the pass over all durable sessions. A process that only yields stays runnable for the whole pass, and the
/// kernel then makes it wait for a time slice of each other busy process on its core.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// Sources of the gauges, and where they are written.
pub(crate) struct Sampling {
    pub(crate) node: Arc<Node>,
    /// Metrics that are written.
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) tls: Tls,
    /// Source of the size of the log.
    pub(crate) log: Log,
    /// Ports for clients.
    pub(crate) ports: Vec<ClientPort>,
}

impl Sampling {
    /// Runs until shutdown.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let limits = &self.node.config().mqtt;
        self.metrics.clients.limit.set(i64::from(limits.max_connections));
        self.metrics.messages.retained_bytes_limit.set(gauge_value(limits.max_retained_bytes));
        self.metrics.messages.buffered_bytes_limit.set(gauge_value(limits.max_buffered_bytes));
        let (mut groups, mut durables) = (GroupSeries::default(), DurableTotals::default());
        // On a busy node the pass over all sessions takes long, and the other gauges must not wait for it.
        let sessions = async {
            loop {
                self.read_durables(&mut durables).await;
                sleep_period(SAMPLE).await;
            }
        };
        let others = async {
            loop {
                self.read(&mut groups);
                sleep_period(SAMPLE).await;
            }
        };
        tokio::select! {
            () = sessions => {}
            () = others => {}
            () = shutdown.cancelled() => {}
        }
    }

    /// Samples the gauges of durable sessions, with a pause after each step.
    async fn read_durables(&self, durables: &mut DurableTotals) {
        let mut durable = Durables::default();
        for so_far in durables.steps(&self.node) {
            durable = so_far;
            sleep(STEP_PAUSE).await;
        }
        let Metrics { sessions, messages, subscribers, .. } = &*self.metrics;
        sessions.sessions.get(SessionState::Online).get(SessionKind::Durable).set(gauge_value(durable.online));
        sessions.sessions.get(SessionState::Offline).get(SessionKind::Durable).set(gauge_value(durable.offline));
        sessions.subscriptions.set(gauge_value(durable.subscriptions));
        messages.queued.set(gauge_value(durable.queued));
        messages.queued_bytes.set(gauge_value(durable.queued_bytes));
        subscribers.fill_ratio_max.set(durable.fill_ratio_max);
        subscribers.slow.set(gauge_value(durable.slow));
    }

    /// Samples all other gauges.
    fn read(&self, groups: &mut GroupSeries) {
        groups.read(&self.node, &self.metrics);
        let (heard, members) = self.node.members_heard();
        self.metrics.cluster.members_alive.set(gauge_value(heard));
        self.metrics.cluster.members_configured.set(gauge_value(members));
        self.metrics.cluster.shards_unreachable.set(gauge_value(self.node.unreachable_shards()));
        let sessions = &self.metrics.sessions;
        let transient = self.node.transient_sessions();
        sessions.sessions.get(SessionState::Online).get(SessionKind::Transient).set(gauge_value(transient));
        for &kind in MemoryKind::ALL {
            let MemoryUse { used, limit } = MemoryUse::read(&self.node, kind);
            sessions.memory_bytes.get(kind).set(gauge_value(used));
            sessions.memory_bytes_limit.get(kind).set(gauge_value(limit));
        }
        let messages = &self.metrics.messages;
        messages.buffered_bytes.set(gauge_value(self.node.buffered_bytes()));
        messages.publish_stalled.set(gauge_value(self.node.stalled_publishes()));
        let (retained, bytes) = self.node.retained_size();
        messages.retained.set(gauge_value(retained));
        messages.retained_bytes.set(gauge_value(bytes));
        self.metrics.node.certificate_expiry("peer").set(self.tls.not_after());
        for ClientPort { settings, certificate, clients } in &self.ports {
            let connected = self.metrics.clients.listener(&settings.name, settings.protocol.as_str());
            connected.set(gauge_value(clients.get()));
            if let Some(certificate) = certificate {
                let status = certificate.status();
                self.metrics.node.certificate_expiry(&settings.name).set(status.not_after);
                self.metrics.node.certificate_unusable(&settings.name).set(i64::from(!status.problem.is_empty()));
            }
        }
        self.metrics.storage.log_bytes.set(gauge_value(self.log.metrics().bytes));
    }
}

/// Series of the Raft groups of which the node holds a replica. Other groups have no series, because alert rules that
/// compare replicas would take zeros for a lagging replica.
#[derive(Debug, Default)]
pub struct GroupSeries {
    /// Last known leader of each group that has series; `None` until one was known.
    leaders: BTreeMap<GroupId, Option<NodeId>>,
}

impl GroupSeries {
    /// Updates the series of the groups that the node holds, and removes those of all others.
    pub fn read(&mut self, node: &Node, metrics: &Metrics) {
        let held: BTreeSet<GroupId> = node.groups_held().collect();
        for (group, _) in self.leaders.extract_if(.., |group, _| !held.contains(group)) {
            metrics.raft.remove_group(&label(group));
        }
        for group in held {
            let status = node.group_status(group);
            let leads = node.leads(group);
            let gauges = metrics.raft.group(&label(group));
            gauges.has_leader.set(i64::from(node.has_leader(group)));
            gauges.is_leader.set(i64::from(leads));
            gauges.term.set(gauge_value(status.term));
            gauges.commit_index.set(gauge_value(status.commit));
            gauges.applied_index.set(gauge_value(status.applied));
            gauges.snapshot_index.set(gauge_value(status.snapshot));
            let uncommitted = status.last.saturating_sub(status.commit);
            gauges.uncommitted.set(if status.leader == Some(node.id()) { gauge_value(uncommitted) } else { 0 });
            let known = self.leaders.entry(group).or_default();
            if let Some(leader) = status.leader
                && known.replace(leader).is_some_and(|former| former != leader)
            {
                gauges.leader_changes.inc();
            }
        }
    }
}

/// Returns the value of the label `group`: `meta`, `retained`, `shard-0`.
fn label(group: GroupId) -> String {
    group.to_string().replace('/', "-")
}
