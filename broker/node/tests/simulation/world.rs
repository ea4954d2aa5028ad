//! Machines, network and clients, which take turns tick by tick.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use covey_codec::QoS;
use covey_contract::config::Config;
use covey_node::{MemoryKind, MemoryUse, Node};
use covey_types::GroupId;

use crate::client::{Client, PUBLISHERS, Pace, Role};
use crate::history::{Event, complete, count, record};
use crate::machine::{Machine, Pod};
use crate::network::Network;
use crate::operator::Operator;
use crate::plan::{Plan, Subject};
use crate::pressure::Pressure;
use crate::scheduler::{now, tick};
use crate::{full_queues, knobs, replicas, retained_limit, retained_rate, subscription_limit};

/// Name of the count of new leaders.
pub(crate) const ELECTIONS: &str = "elections";
/// Number of shards.
pub(crate) const SHARDS: u16 = 3;
/// Name of the count of looks at which a node held hints.
pub(crate) const HINTS: &str = "looks that found hints";
/// Time in which a cluster without faults has to reach what is awaited.
const LIMIT: Duration = Duration::from_mins(1);
/// Time without a packet for any client after which nothing more is expected.
const SILENCE: Duration = Duration::from_secs(4);
/// With small knobs, the time before [`LIMIT`] in which clients may keep receiving without such a silence.
const DRAIN: Duration = Duration::from_mins(2);
/// Interval at which conditions and leaders are looked at, and at which the operator acts.
const LOOK: Duration = Duration::from_millis(100);

pub(crate) struct World {
    /// By ordinal.
    pub(crate) machines: Vec<Machine>,
    pub(crate) network: Network,
    pub(crate) clients: Vec<Client>,
    pub(crate) pace: Pace,
    /// `None` while the size of the cluster is fixed.
    pub(crate) operator: Option<Operator>,
    /// `None` unless the faults of a seed with memory pressure have begun.
    pub(crate) pressure: Option<Pressure>,
    /// Highest term in which each group was seen with a leader.
    terms: BTreeMap<GroupId, u64>,
    has_retained_rate: bool,
}

impl World {
    /// Returns a formed cluster with the default timing, whose clients are at work.
    pub(crate) fn new(plan: &Plan, root: &Path) -> Self {
        let nodes = plan.nodes;
        let yaml = format!("cluster: {{name: simulation, uid: simulation, replicas: {nodes}, shards: {SHARDS}}}");
        let mut config = Config::parse(&yaml).unwrap();
        match plan.subject {
            Some(Subject::FullQueues) => config.sessions.max_queued_bytes = full_queues::QUEUE_BYTES as u64,
            Some(Subject::FullQuotas) => {
                config.sessions.max_queued_bytes_per_user = Some(u64::from(SHARDS) * full_queues::QUOTA_BYTES as u64);
            }
            Some(Subject::RetainedLimit) => config.mqtt.max_retained_bytes = retained_limit::LIMIT_BYTES,
            Some(Subject::SubscriptionLimit) => config.mqtt.max_buffered_bytes = subscription_limit::BUDGET_BYTES,
            Some(Subject::Timers | Subject::Recovery) | None => {}
        }
        config.mqtt.retained_rate_per_user = retained_rate::PER_SECOND.filter(|_| plan.has_retained_rate);
        let (config, network) = (Arc::new(config), Network::new(plan.link_delay, plan.without_frames));
        let machines = (0..nodes)
            .map(|ordinal| Machine::new(ordinal, config.clone(), network.clone(), plan.write_time, root))
            .collect();
        let mut world = Self {
            machines,
            network,
            clients: Vec::new(),
            pace: Pace::FINISH,
            operator: None,
            pressure: None,
            terms: BTreeMap::new(),
            has_retained_rate: plan.has_retained_rate,
        };
        (plan.formation)(&mut world);
        let roles = [[Role::Publisher; PUBLISHERS].as_slice(), &[Role::Subscriber; 4], &[Role::Visitor; 2]].concat();
        world.clients.push(Client::new(roles.len(), Role::Watcher, QoS::ExactlyOnce));
        for number in 1..=nodes {
            world.clients.push(Client::new(roles.len() + number, Role::TransientWatcher, QoS::ExactlyOnce));
        }
        world.calm_down();
        for (number, role) in roles.into_iter().enumerate() {
            world.clients.push(Client::new(number, role, [QoS::AtLeastOnce, QoS::ExactlyOnce][number % 2]));
        }
        // After a refusal a device would read a will that is older than its last acknowledged message. A sensor would not learn of it.
        if plan.subject != Some(Subject::RetainedLimit) {
            world.add_client(Role::Device, QoS::AtLeastOnce);
            world.add_client(Role::Sensor, QoS::AtLeastOnce);
        }
        for role in [Role::Worker, Role::Worker, Role::TransientWorker] {
            world.add_client(role, QoS::AtLeastOnce);
        }
        for _ in 0..nodes {
            world.add_client(Role::Loner, QoS::AtLeastOnce);
        }
        world.add_client(Role::Restarter, QoS::ExactlyOnce);
        for role in [Role::Display, Role::TransientDisplay] {
            world.add_client(role, QoS::AtMostOnce);
        }
        world.clients.iter_mut().for_each(|client| client.burst = plan.burst);
        world.pace = Pace::CALM;
        world
    }

    pub(crate) fn add_client(&mut self, role: Role, qos: QoS) -> &mut Client {
        self.clients.push(Client::new(self.clients.len(), role, qos));
        self.clients.last_mut().unwrap()
    }

    /// Returns the first client with this role.
    pub(crate) fn client(&mut self, role: Role) -> &mut Client {
        self.clients.iter_mut().find(|client| client.role == role).unwrap()
    }

    /// Runs until the cluster is whole and the clients have completed their operations. They begin no more.
    pub(crate) fn calm_down(&mut self) {
        self.pace = Pace::FINISH;
        self.run_until("the cluster is whole again", Self::is_whole);
        self.run_until("the cluster is at rest", |world| world.is_whole() && world.clients.iter().all(Client::is_idle));
    }

    /// Calms down, and then runs until no more messages arrive.
    pub(crate) fn settle(&mut self) {
        self.calm_down();
        self.run_until_silent();
        record(Event::Settled);
    }

    /// Lets the clients complete their operations, and then one of them read the retained messages. That completes the history.
    pub(crate) fn finish(&mut self) {
        self.settle();
        self.add_client(Role::Reader, QoS::AtLeastOnce);
        self.run_until_silent();
        while self.has_retained_rate && now() < self.clients.last().unwrap().heard + retained_rate::PAUSE {
            self.run_for(LOOK);
        }
        replicas::compare_all(self);
        complete();
    }

    /// Runs until most clients have their answers, but not beyond `end`.
    pub(crate) fn recover(&mut self, end: Duration) {
        while now() < end && self.clients.iter().filter(|client| client.is_idle()).count() * 4 < self.clients.len() * 3
        {
            self.run_for(LOOK);
        }
    }

    fn run_until_silent(&mut self) {
        let since = now();
        // With seven packet ids a session drains about 17 messages a second, and a long fault leaves it more than a thousand.
        let is_receiving = |client: &Client| now() <= client.heard + SILENCE;
        while knobs::are_small() && now() < since + DRAIN && self.clients.iter().any(is_receiving) {
            self.run_for(LOOK);
        }
        let is_done = |client: &Client| client.is_idle() && now() > client.heard.max(since) + SILENCE;
        self.run_until("all clients have their answers", |world| world.clients.iter().all(is_done));
    }

    /// Returns the nodes that have started, by ordinal.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.machines.iter().filter_map(Machine::node)
    }

    /// Returns the number of machines without those at the end that have no pod. Clients and faults choose among them.
    pub(crate) fn pods(&self) -> usize {
        self.machines.iter().rposition(|machine| machine.pod != Pod::Absent).unwrap() + 1
    }

    /// Returns whether the cluster has its size, all nodes serve, and each group has a leader and the voters that it is to have,
    /// in sync.
    pub(crate) fn is_whole(&self) -> bool {
        let led: BTreeSet<GroupId> = self.nodes().flat_map(Node::groups_led).collect();
        let is_settled = |node: &Node| node.groups_changing().next().is_none() && node.voters_behind().is_empty();
        self.operator.as_ref().is_none_or(Operator::is_done)
            && self.machines[..self.pods()].iter().all(Machine::has_lease)
            && self.machines.iter().all(|machine| machine.inspect(is_settled).unwrap_or(true))
            && self.nodes().all(|node| node.groups().all(|group| led.contains(&group)))
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = now() + time;
        while now() < end {
            tick();
            self.network.step();
            self.machines.iter_mut().for_each(Machine::step);
            let pods = self.pods();
            for number in 0..self.clients.len() {
                self.clients[number].step(&self.machines[..pods], self.pace);
                // Right after a SUBACK a node is most likely to lack the route.
                if let Some(topic) = self.clients[number].subscribed.take() {
                    self.clients.iter_mut().for_each(|client| client.prompt(&topic));
                }
            }
            if now().as_millis().is_multiple_of(replicas::INTERVAL.as_millis()) {
                replicas::compare(self);
            }
            if now().as_millis().is_multiple_of(LOOK.as_millis()) {
                record(Event::Time(now()));
                self.count_elections();
                if self.nodes().any(|node| MemoryUse::read(node, MemoryKind::Hints).used > 0) {
                    count(HINTS);
                }
                if let Some(operator) = &mut self.operator {
                    operator.look(&mut self.machines);
                }
                if let Some(pressure) = &mut self.pressure {
                    pressure.look(&self.machines);
                }
            }
        }
    }

    /// Runs until a condition holds, and panics if that takes longer than [`LIMIT`].
    pub(crate) fn run_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        self.step_until(what, LOOK, holds);
    }

    /// The same, and looks at the condition at another interval.
    pub(crate) fn step_until(&mut self, what: &str, interval: Duration, holds: impl Fn(&Self) -> bool) {
        let end = now() + LIMIT;
        while !holds(self) {
            if now() > end {
                self.log_state();
                panic!("progress: not reached within {LIMIT:?}: {what}");
            }
            self.run_for(interval);
        }
    }

    fn log_state(&self) {
        tracing::info!(operator = ?self.operator);
        for machine in &self.machines {
            machine.inspect(|node| {
                for group in node.groups() {
                    tracing::info!(node = %node.id(), %group, status = ?node.group_status(group));
                }
            });
        }
        for client in self.clients.iter().filter(|client| !client.is_idle()) {
            tracing::info!(?client);
        }
    }

    fn count_elections(&mut self) {
        for node in self.machines.iter().filter_map(Machine::node) {
            for group in node.groups_led() {
                let term = node.group_status(group).term;
                let known = self.terms.entry(group).or_insert(term);
                if term > *known {
                    *known = term;
                    count(ELECTIONS);
                }
            }
        }
    }
}
