//! Computes the quorum state of a cluster and the condition messages about it.

use std::collections::BTreeMap;

use covey_contract::proto::StatusReply;
use covey_crds::Quorum;

use super::super::nodes::{self, Node};
use super::super::problem::Cause;
use super::{Observed, Phase};

/// Number of the meta group in a report.
const META: u32 = 0;
/// Number of the group of shard 0 in a report.
const FIRST_SHARD: u32 = 2;

/// Returns whether a majority is in contact, as the status shows it.
pub(super) fn quorum(observed: &Observed<'_>) -> Quorum {
    let nodes = observed.nodes;
    let reports: Vec<_> = nodes.iter().filter_map(|node| node.report.as_ref()).collect();
    let in_touch: Vec<_> = nodes.iter().filter(|node| is_in_touch(node)).collect();
    let leader = in_touch.iter().filter_map(|node| node.report.as_ref()).map(|report| &report.meta_leader).next();
    let leader = leader.and_then(|id| nodes.iter().find(|node| node.report.as_ref().is_some_and(|r| r.node_id == *id)));
    let leaderless = i64::try_from(nodes::leaderless_groups(nodes, observed.groups)).unwrap_or(i64::MAX);
    let state = match observed.phase {
        Phase::Forming { .. } => "Forming",
        Phase::AllDisksEmpty => "Lost",
        Phase::Foreign { .. } | Phase::TooFew { .. } => "Unknown",
        Phase::Formed if reports.is_empty() || is_out_of_reach(nodes) => "Unknown",
        Phase::Formed if !has_majority(nodes) && !has_lease(nodes) => "Lost",
        Phase::Formed if leaderless > 0 || in_touch.len() < nodes.len() => "Degraded",
        Phase::Formed => "Healthy",
    };
    Quorum { state: state.into(), meta_leader: leader.map(|node| node.name.clone()), leaderless_groups: leaderless }
}

/// Returns whether the node reports that it is in contact with the others. One that is cut off goes on naming the last leader.
fn is_in_touch(node: &Node) -> bool {
    let is_cut_off = |report: &StatusReply| report.groups.iter().any(|one| one.group == META && !one.has_leader);
    node.report.as_ref().is_some_and(|report| report.member && !report.meta_leader.is_empty() && !is_cut_off(report))
}

/// Returns whether most members report that they are in contact. Nodes that have not joined do not count. Of two members only the
/// leader votes, so that one is enough.
fn has_majority(nodes: &[Node]) -> bool {
    let members = nodes::members(nodes);
    let in_touch = || members.iter().filter(|node| is_in_touch(node));
    in_touch().count() * 2 > members.len() || in_touch().any(|node| nodes::is_only_voter(nodes, node))
}

/// Returns whether a node is in contact and ready, for which a majority of the voters of meta renews its lease. Of four, six or more
/// members only three or five vote, so that majority can be half of the members or fewer.
fn has_lease(nodes: &[Node]) -> bool {
    nodes.iter().any(|node| is_in_touch(node) && node.report.as_ref().is_some_and(|report| report.ready))
}

/// Returns whether no majority reports that it is in contact, while some nodes that do not answer are ready according to
/// the kubelet. A node is ready only while a majority renews its lease, so the majority is probably there.
pub(super) fn is_out_of_reach(nodes: &[Node]) -> bool {
    !has_majority(nodes) && nodes.iter().any(Node::is_unreachable)
}

/// Returns a warning if the loss of one node or machine would end the majority of a cluster that has several nodes, or that of a shard.
pub(super) fn at_risk(nodes: &[Node]) -> Option<String> {
    let members = nodes::members(nodes);
    let all = members.len();
    if all == 2 {
        return Some("only 2 nodes are members, and the loss of the one that votes stops the cluster".to_owned());
    }
    let mut machines: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
    for node in &members {
        if let Some(machine) = node.pod.as_ref().and_then(|pod| pod.machine.as_deref()) {
            machines.entry(machine).or_default().push(node);
        }
    }
    let (machine, count) =
        machines.iter().map(|(machine, here)| (machine, here.len())).max_by_key(|(_, count)| *count)?;
    if all > 1 && count * 2 >= all {
        return Some(format!(
            "{count} of {all} nodes run on machine {machine}, and its loss stops the cluster: add machines, or set \
             placement.spread to Required"
        ));
    }
    let stopped = machines.iter().map(|(machine, here)| (machine, shards_stopped_without(here, &members)));
    let (machine, shards) = stopped.filter(|(_, shards)| *shards > 0).max_by_key(|(_, shards)| *shards)?;
    Some(format!(
        "machine {machine} has the majority of the replicas of {shards} shards, and its loss stops those: run each node on a \
         machine of its own"
    ))
}

/// Returns the number of shards of which the nodes `here` report several replicas, and at least half of all.
fn shards_stopped_without(here: &[&Node], members: &[&Node]) -> usize {
    let replicas = |nodes: &[&Node]| {
        let mut counts = BTreeMap::<u32, usize>::new();
        let groups = nodes.iter().filter_map(|node| node.report.as_ref()).flat_map(|report| &report.groups);
        for replica in groups.filter(|replica| replica.group >= FIRST_SHARD) {
            *counts.entry(replica.group).or_default() += 1;
        }
        counts
    };
    let all = replicas(members);
    replicas(here).iter().filter(|(shard, count)| **count > 1 && all.get(shard) <= Some(&(**count * 2))).count()
}

/// Returns the message for a formed cluster without a majority.
pub(super) fn without_quorum(nodes: &[Node]) -> String {
    let is_empty = |node: &&Node| node.report.as_ref().is_some_and(|report| report.cluster_id.is_empty());
    let empty: Vec<&str> = nodes.iter().filter(is_empty).map(|node| node.name.as_str()).collect();
    if empty.len() * 2 > nodes.len() {
        let names = empty.join(", ");
        return format!("{names} have empty volumes, and the others are no majority: docs/recovery.md says what to do");
    }
    "no majority of the nodes is in contact, so nothing is acknowledged; check pods and network. If volumes are lost for \
     good: docs/recovery.md"
        .to_owned()
}

/// Returns the message for nodes that the operator does not reach.
pub(super) fn out_of_reach(nodes: &[Node]) -> String {
    let unreachable = || nodes.iter().filter(|node| node.is_unreachable());
    let former = unreachable().find_map(|node| {
        let problem = node.problem.as_ref().filter(|problem| problem.cause == Cause::FormerCluster)?;
        Some(format!("{} {}", node.name, problem.message))
    });
    if let Some(message) = former {
        return message;
    }
    let names: Vec<&str> = unreachable().map(|node| node.name.as_str()).collect();
    format!(
        "{} do not answer the operator on TCP port {}, although the kubelet reports them as ready: they probably serve; \
         check NetworkPolicy and firewalls between the operator and the brokers",
        names.join(", "),
        covey_contract::names::PORT_ADMIN
    )
}
