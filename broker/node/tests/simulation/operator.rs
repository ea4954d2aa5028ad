//! A stand-in for the operator and the StatefulSet controller, which make a cluster smaller and larger.
//!
//! ```text
//!  smaller: Resize ─► the groups move ─► the highest pod stops ─► its epoch ends ─► Leave ─► the next pod stops
//!  larger:  pods start, Resize ─► a kept volume is told that it has left, and is emptied ─► Join ─► the groups move
//! ```
//!
//! [`Operator::next`] follows `next` in operator/src/cluster/scale.rs. Invariant: it reads only the state of pods, and what
//! the status of a node contains. No cut of a link affects it.

use std::collections::BTreeSet;
use std::time::Duration;

use covey_node::Node;
use covey_types::NodeId;
use tokio::time::timeout;
use tracing::info;

use crate::history::count;
use crate::machine::{Machine, Pod};
use crate::scheduler::now;

/// Name of the count of members that were removed for good, and not replaced.
pub(crate) const LEFT: &str = "nodes that have left";
/// Name of the count of nodes that were admitted at an ordinal without a member.
pub(crate) const JOINED: &str = "nodes that have joined";
/// Time for the meta group to commit a change.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Least time between two requests. Meta refuses a Leave for some seconds, and each refusal is an entry of its log.
const RETRY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Operator {
    /// Number of nodes in the spec.
    wanted: usize,
    /// Replicas of the StatefulSet.
    replicas: usize,
    /// Set for the `scaleDownPolicy` Delete.
    deletes_volumes: bool,
    /// Number of members at the last look that found all pods ready.
    members: usize,
    is_done: bool,
    /// Earliest time of the next request.
    next_request: Duration,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Done,
    Wait,
    RemovePod,
    Tell(Change),
}

/// A request that the meta group commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Resize(u32),
    Leave(NodeId),
}

impl Operator {
    /// Returns the operator of a formed cluster.
    pub(crate) fn new(nodes: usize, deletes_volumes: bool) -> Self {
        Self { wanted: nodes, replicas: nodes, deletes_volumes, members: nodes, is_done: false, next_request: now() }
    }

    /// Changes the number of nodes in the spec. Missing pods are created at once.
    pub(crate) fn set_size(&mut self, nodes: usize) {
        info!(nodes, "the spec has changed");
        (self.wanted, self.replicas, self.is_done) = (nodes, self.replicas.max(nodes), false);
    }

    /// Returns whether the last look found exactly the pods and members of the spec, and all of them ready.
    pub(crate) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Looks at the cluster and takes the next step.
    pub(crate) fn look(&mut self, machines: &mut [Machine]) {
        self.control_pods(machines);
        let pods = &machines[..self.replicas];
        let are_ready = pods.iter().all(Machine::is_ready);
        // A node without a lease may list the members of long ago.
        if are_ready {
            self.count_members(pods);
        }
        let step = self.next(machines);
        self.is_done = are_ready && step == Step::Done;
        match step {
            Step::Done | Step::Wait => {}
            Step::RemovePod => self.replicas -= 1,
            Step::Tell(change) => self.tell(pods, change),
        }
    }

    /// Stops the pods beyond the replicas and creates those below them. A pod that stops must end before it is created again.
    fn control_pods(&self, machines: &mut [Machine]) {
        for (ordinal, machine) in machines.iter_mut().enumerate() {
            machine.pod = match machine.pod {
                Pod::Running if ordinal >= self.replicas => Pod::Stopping,
                Pod::Stopping if machine.has_process() => {
                    // At each look, since a node that has not started yet misses it.
                    machine.stop(now());
                    continue;
                }
                Pod::Stopping => {
                    if self.deletes_volumes {
                        machine.empty_disk();
                    }
                    Pod::Absent
                }
                Pod::Absent if ordinal < self.replicas => Pod::Running,
                Pod::Running | Pod::Absent => continue,
            };
            info!(ordinal, pod = ?machine.pod);
        }
    }

    fn count_members(&mut self, pods: &[Machine]) {
        let listed = members_of(pods.iter().filter_map(Machine::answering));
        let ordinals: BTreeSet<usize> = listed.into_iter().map(|(ordinal, _)| ordinal).collect();
        let (before, after) = (self.members, ordinals.len());
        for _ in 0..before.abs_diff(after) {
            count(if after < before { LEFT } else { JOINED });
        }
        self.members = after;
    }

    fn next(&self, machines: &[Machine]) -> Step {
        let (pods, beyond) = machines.split_at(self.replicas);
        let pods = pods_of_members(pods);
        if pods.is_empty() || beyond.iter().any(|machine| machine.pod != Pod::Absent) {
            return Step::Wait;
        }
        let nodes: Vec<&Node> = pods.iter().copied().filter_map(Machine::answering).collect();
        let has_ready = pods.iter().copied().any(Machine::is_ready);
        let current = pods.iter().copied().filter(|pod| pod.is_ready() || !has_ready).filter_map(Machine::answering);
        let gone = members_of(current).into_iter().find(|(ordinal, _)| *ordinal >= self.replicas);
        let (shrinks, are_ready) =
            (self.replicas > self.wanted || gone.is_some(), pods.iter().copied().all(Machine::is_ready));
        let wanted: u32 = self.wanted.try_into().unwrap();
        // Before the first Resize any node may join, so a cluster that grows need not know its size.
        if nodes.iter().any(|node| node.cluster_size().map_or(shrinks, |size| size != wanted)) {
            let told = || nodes.iter().filter_map(|node| node.cluster_size());
            let raises = told().any(|size| size < wanted) && told().all(|size| size <= wanted);
            return if shrinks && !raises && !are_ready { Step::Wait } else { Step::Tell(Change::Resize(wanted)) };
        }
        match gone {
            Some((_, node)) if have_moved(&nodes) => Step::Tell(Change::Leave(node)),
            None if !shrinks => Step::Done,
            None if are_ready && have_moved(&nodes) && pods.iter().all(|pod| pod.inspect(is_settled) == Some(true)) => {
                Step::RemovePod
            }
            _ => Step::Wait,
        }
    }

    /// Sends the change to the first pod that is ready, if the next request is due. A later look shows its effect.
    fn tell(&mut self, pods: &[Machine], change: Change) {
        if now() < self.next_request {
            return;
        }
        let Some(pod) = pods.iter().find(|pod| pod.is_ready()) else { return };
        self.next_request = now() + RETRY;
        pod.spawn(|(_, membership)| async move {
            let request = match change {
                Change::Resize(nodes) => membership.resize(nodes),
                Change::Leave(node) => membership.leave(node),
            };
            let answer = timeout(COMMIT_TIMEOUT, request).await;
            info!(?change, ?answer, "request of the operator");
        });
    }
}

/// Returns the pods whose ordinals have a member, except one that retires and has lost its disk.
fn pods_of_members(pods: &[Machine]) -> Vec<&Machine> {
    let members = members_of(pods.iter().filter_map(Machine::answering));
    let size = pods.iter().filter_map(Machine::answering).filter_map(Node::cluster_size).max();
    let is_unknown = |node: &Node| members.iter().all(|(_, member)| *member != node.id());
    let counts = |ordinal: usize| {
        members.iter().any(|(listed, _)| *listed == ordinal)
            && (size.is_none_or(|size| ordinal < size as usize) || !pods[ordinal].answering().is_some_and(is_unknown))
    };
    pods.iter().enumerate().filter(|(ordinal, _)| counts(*ordinal)).map(|(_, pod)| pod).collect()
}

/// Returns ordinal and id of each member that one of the nodes lists.
fn members_of<'a>(nodes: impl Iterator<Item = &'a Node>) -> BTreeSet<(usize, NodeId)> {
    nodes.flat_map(Node::members_by_ordinal).map(|(ordinal, node)| (ordinal.get() as usize, node)).collect()
}

/// Returns whether each group has a leader and the voters that it is to have.
fn have_moved(nodes: &[&Node]) -> bool {
    let led = nodes.iter().copied().flat_map(Node::groups_led).count();
    nodes.first().is_some_and(|node| node.groups().count() == led)
        && nodes.iter().all(|node| node.groups_changing().next().is_none())
}

/// Returns whether the node knows the leaders of its groups, and no voter is behind in those that it leads.
fn is_settled(node: &Node) -> bool {
    node.groups_held().all(|group| node.has_leader(group)) && node.voters_behind().is_empty()
}
