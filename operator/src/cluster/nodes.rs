//! The observed state of the nodes: their pods from the API server, and their status reports over the admin connection.
//!
//! Part of step *poll nodes* of a pass. Invariant: every ordinal below `replicas` has an entry, even without an answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use covey_contract::access::Document;
use covey_contract::names;
use covey_contract::proto::{AccessChanges, AccessStatus, StatusReply};
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

use super::build;
use super::formation::Answer;
use super::problem::{self, Cause, Problem};
use super::validate::Basics;
use crate::admin::Client;
use crate::context::Memory;

/// Time that a node has to answer a status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time that a pod may be unready before it counts as failed instead of starting. A restart takes seconds.
const UNREADY_LIMIT: SignedDuration = SignedDuration::from_secs(60);
/// From this number of members on, a cluster can do without one.
const REDUNDANT: usize = 3;
/// Most nodes of a cluster, as `spec.replicas` permits.
pub(super) const MAX_NODES: u32 = 99;

/// One node.
#[derive(Debug, Clone)]
pub struct Node {
    pub ordinal: u32,
    /// Name of the pod.
    pub name: String,
    /// Absent if the pod does not exist.
    pub pod: Option<PodFacts>,
    /// Absent if the node did not answer.
    pub report: Option<StatusReply>,
    /// Why its broker does not run. Absent if no problem is known.
    pub problem: Option<Problem>,
}

/// The state of a pod in the API server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodFacts {
    pub uid: String,
    pub ip: Option<String>,
    /// Machine that the pod is assigned to.
    pub machine: Option<String>,
    /// The pod's Ready condition.
    pub ready: bool,
    /// When the Ready condition became false. Absent while it is true, and before the kubelet has written it. For a pod that
    /// no scheduler has seen, it is the time of creation.
    pub unready_since: Option<Timestamp>,
    /// When the Ready condition became true. Absent while it is not.
    pub ready_since: Option<Timestamp>,
    /// True if the kubelet reports a container as not ready. The pods of a silent machine are unready without that.
    pub has_unready_container: bool,
    pub terminating: bool,
    /// Template revision of the pod.
    pub revision: Option<String>,
}

impl Node {
    /// Returns whether the node serves clients, as reported by both the node and the kubelet.
    pub fn is_ready(&self) -> bool {
        self.is_ready_by_kubelet() && self.report.as_ref().is_some_and(|report| report.ready)
    }

    /// Returns whether the kubelet reports the pod as ready: a few seconds ago its broker had a lease.
    pub fn is_ready_by_kubelet(&self) -> bool {
        self.pod.as_ref().is_some_and(|pod| pod.ready && !pod.terminating)
    }

    /// Returns whether the kubelet reports the pod as ready although the node does not answer the operator.
    pub fn is_unreachable(&self) -> bool {
        self.is_ready_by_kubelet() && self.report.is_none()
    }

    /// Returns whether the scheduler finds no machine for the pod.
    pub fn is_unscheduled(&self) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.cause == Cause::Unschedulable)
    }

    /// Returns whether the node enforces this access revision and has refused no newer one.
    pub fn enforces(&self, revision: u64, hash: &str) -> bool {
        let access = self.report.as_ref().and_then(|report| report.access.as_ref());
        access.is_some_and(|access| access.revision == revision && access.hash == hash && access.rejected_revision == 0)
    }

    /// Returns whether the node answers and has not this revision yet. It takes no other document of a revision that it has.
    pub fn is_behind(&self, revision: u64) -> bool {
        self.revision().is_some_and(|enforced| enforced < revision)
    }

    /// Returns whether the node can apply these changes: it enforces the document that they begin with.
    pub fn takes(&self, changes: &AccessChanges) -> bool {
        let access = self.report.as_ref().and_then(|report| report.access.as_ref());
        let is_base = |access: &AccessStatus| {
            access.revision == changes.base_revision && access.hash == changes.base_hash && access.takes_changes
        };
        access.is_some_and(is_base)
    }

    /// Returns the access revision that the node enforces, 0 if it has none, or `None` if it does not answer.
    pub fn revision(&self) -> Option<u64> {
        self.report.as_ref().map(|report| report.access.as_ref().map_or(0, |access| access.revision))
    }
}

/// Returns the highest access revision that a node has enforced or refused. `known` is the operator's document with its hash.
///
/// A node counts as ahead if it enforces another document under the same number, such as that of a former cluster on its volume:
/// it takes only a higher revision.
pub(crate) fn seen_revision(nodes: &[Node], known: Option<&(Document, String)>) -> u64 {
    let seen = |access: &AccessStatus| {
        let is_other =
            known.is_some_and(|(document, hash)| document.revision == access.revision && *hash != access.hash);
        access.revision.saturating_add(u64::from(is_other)).max(access.rejected_revision)
    };
    nodes.iter().filter_map(|node| node.report.as_ref()?.access.as_ref()).map(seen).max().unwrap_or(0)
}

/// Returns the nodes as their pods show them, one entry per ordinal.
pub fn from_pods(cluster_name: &str, replicas: u32, pods: &[Pod]) -> Vec<Node> {
    let node = |ordinal: u32| {
        let name = format!("{cluster_name}-{ordinal}");
        let pod = pods.iter().find(|pod| pod.metadata.name.as_deref() == Some(name.as_str()));
        Node { ordinal, name, pod: pod.map(facts), report: None, problem: pod.and_then(problem::of_pod) }
    };
    (0..replicas).map(node).collect()
}

/// Returns the ordinal of a pod; `None` if its name is not that of a node of the cluster, whatever its labels say.
pub(super) fn ordinal(cluster_name: &str, pod: &Pod) -> Option<u32> {
    let digits = pod.metadata.name.as_deref()?.strip_prefix(cluster_name)?.strip_prefix('-')?;
    digits.parse().ok().filter(|ordinal| *ordinal < MAX_NODES)
}

/// Returns whether Services send clients to the pod.
pub(crate) fn takes_clients(pod: &Pod) -> bool {
    let facts = facts(pod);
    facts.ready && !facts.terminating
}

fn facts(pod: &Pod) -> PodFacts {
    let status = pod.status.as_ref();
    let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let ready = conditions.iter().find(|one| one.type_ == "Ready");
    let is_ready = ready.is_some_and(|one| one.status == "True");
    let since = ready.and_then(|one| one.last_transition_time.as_ref()).map(|time| time.0);
    // A pod that names a scheduler which does not run never gets a condition.
    let unseen_since = pod.metadata.creation_timestamp.as_ref().filter(|_| conditions.is_empty()).map(|time| time.0);
    PodFacts {
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        ip: status.and_then(|status| status.pod_ip.clone()).filter(|ip| !ip.is_empty()),
        machine: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        ready: is_ready,
        unready_since: since.filter(|_| !is_ready).or(unseen_since),
        ready_since: since.filter(|_| is_ready),
        has_unready_container: conditions.iter().any(|one| one.type_ == "ContainersReady" && one.status == "False"),
        terminating: pod.metadata.deletion_timestamp.is_some(),
        revision: pod.metadata.labels.as_ref().and_then(|labels| labels.get(build::REVISION_LABEL).cloned()),
    }
}

/// Returns a client for the node, reused between reconciles. `None` if the node has no address or the client fails.
pub(crate) fn client(memory: &mut Memory, node: &Node) -> Option<Client> {
    let host = node.pod.as_ref()?.ip.clone()?;
    if let Some(client) = memory.clients.get(&host) {
        return Some(client.clone());
    }
    let permit = memory.permit.clone();
    let client = Client::new(&host, names::PORT_ADMIN, memory.credentials.as_ref()?, permit, STATUS_TIMEOUT);
    match client {
        Ok(client) => {
            memory.clients.insert(host, client.clone());
            Some(client)
        }
        Err(error) => {
            tracing::warn!(node = %node.name, %error, "failed to set up the connection to a node");
            None
        }
    }
}

/// Requests the status of all nodes in parallel and stores their reports. Drops the clients of addresses that are gone.
pub(crate) async fn poll(memory: &mut Memory, cluster: &Basics, nodes: &mut [Node]) {
    let addresses: Vec<String> =
        nodes.iter().filter_map(|node| node.pod.as_ref().and_then(|pod| pod.ip.clone())).collect();
    memory.clients.retain(|address, _| addresses.contains(address));
    let asked = nodes.iter().map(|node| {
        let client = client(memory, node);
        async move {
            let Some(mut client) = client else { return (None, false) };
            let report = match client.status(STATUS_TIMEOUT).await {
                Ok(report) if report.ordinal == node.ordinal => Some(report),
                Ok(report) => {
                    tracing::warn!(node = %node.name, ordinal = report.ordinal, "another node answered at its address");
                    None
                }
                Err(error) => {
                    tracing::debug!(node = %node.name, %error, "node did not answer");
                    None
                }
            };
            (report, client.is_foreign())
        }
    });
    let asked: Vec<_> = asked.collect();
    let answers = join_all(asked).await;
    for (node, (report, is_foreign)) in nodes.iter_mut().zip(answers) {
        node.report = report;
        if is_foreign {
            node.problem.get_or_insert_with(|| problem::of_former_cluster(&cluster.namespace, &cluster.name));
        }
    }
}

/// Returns what identifies the certificates that every node uses. `None` if they differ or a node does not answer, and
/// for brokers of an earlier version, which do not report it.
pub fn certificates(nodes: &[Node]) -> Option<String> {
    let mut reported = nodes.iter().map(|node| node.report.as_ref().map(|report| &report.certificates));
    let first = reported.next()?.filter(|first| !first.is_empty())?;
    reported.all(|one| one == Some(first)).then(|| first.clone())
}

/// Returns what the answering nodes report about their disks.
pub fn answers(nodes: &[Node]) -> Vec<Answer> {
    let answer = |node: &Node| {
        node.report.as_ref().map(|report| Answer {
            ordinal: node.ordinal,
            node_id: report.node_id.clone(),
            cluster_id: report.cluster_id.clone(),
            members: members_of(report),
        })
    };
    nodes.iter().filter_map(answer).collect()
}

/// Returns the highest ordinal of the members in the report, plus one: the number of nodes that their cluster needs. 0
/// if the report lists no members.
pub fn members_of(report: &StatusReply) -> u32 {
    report.members.iter().map(|member| member.ordinal.saturating_add(1)).max().unwrap_or_default()
}

/// Returns the nodes that are members. Returns all nodes while no node knows of a member, as before the cluster is
/// formed. A node that has not joined yet holds no data. Nor does a retiring member that has lost its disk, and it never becomes
/// ready: meta admits no ordinal beyond the size.
pub fn members(nodes: &[Node]) -> Vec<&Node> {
    let joined = member_ordinals(nodes);
    let size = nodes.iter().filter_map(|node| Some(node.report.as_ref()?.cluster_size)).max().unwrap_or_default();
    let is_refused = |node: &Node| (1..=node.ordinal).contains(&size) && has_unknown_disk(nodes, node);
    nodes.iter().filter(|node| joined.is_empty() || joined.contains(&node.ordinal) && !is_refused(node)).collect()
}

/// Returns whether the node answers with a node id that no node lists as a member.
fn has_unknown_disk(nodes: &[Node], node: &Node) -> bool {
    let mut listed = nodes.iter().filter_map(|node| node.report.as_ref()).flat_map(|report| &report.members);
    node.report.as_ref().is_some_and(|report| !listed.any(|member| member.node_id == report.node_id))
}

/// Returns the number of nodes that the kubelet reports as ready. Metrics and alerts count these: clients of a node that
/// only the operator does not reach are served.
pub fn ready_by_kubelet(nodes: &[Node]) -> usize {
    nodes.iter().filter(|node| node.is_ready_by_kubelet()).count()
}

/// Returns whether no broker runs in the pod.
pub(super) fn is_stuck(node: &Node) -> bool {
    node.report.is_none() && node.problem.as_ref().is_some_and(Problem::is_stuck)
}

/// Returns whether the pod has been unready for so long that it does not just start.
pub(super) fn is_unready_long(node: &Node, now: Timestamp) -> bool {
    let since = node.pod.as_ref().and_then(|pod| pod.unready_since);
    since.is_some_and(|since| now.duration_since(since) > UNREADY_LIMIT)
}

/// Returns whether the node is out as while its pod is replaced: the pod is missing, stops or starts.
pub(super) fn is_out_briefly(node: &Node, now: Timestamp) -> bool {
    !node.is_ready_by_kubelet() && !is_unready_long(node, now)
}

/// Returns a node that is about to join a cluster of one or two members. Such a cluster stops when it loses a member, so none
/// may go before. A node whose pod does not start is not awaited: machines could not be drained for as long as that lasts. Nor is
/// one whose pod stops: on a machine that died before its kubelet saw the pod it does so for ever, and was never unready.
pub fn awaited(nodes: &[Node], now: Timestamp) -> Option<&Node> {
    let joined = member_ordinals(nodes);
    let starts = |node: &Node| {
        node.pod.as_ref().is_some_and(|pod| !pod.terminating) && !is_stuck(node) && !is_unready_long(node, now)
    };
    let joins = |node: &&Node| !joined.contains(&node.ordinal) && starts(node);
    nodes.iter().filter(|_| (1..REDUNDANT).contains(&joined.len())).find(joins)
}

/// Returns whether `node` is the only voter of the meta group in a cluster that is to grow. Of two members only one votes,
/// which is then the leader.
pub(super) fn is_only_voter(nodes: &[Node], node: &Node) -> bool {
    let leads = node.report.as_ref().is_some_and(|report| report.meta_leader == report.node_id);
    (1..REDUNDANT.min(nodes.len())).contains(&member_ordinals(nodes).len()) && leads
}

/// Returns whether every node answers, knows the leader of every group of which it is a replica, and has all voters in
/// sync in the groups that it leads. New members count as missing until they vote: before, the others have the only copies.
pub fn is_settled(members: &[&Node]) -> bool {
    let reports = || members.iter().filter_map(|node| node.report.as_ref());
    let groups: BTreeSet<u32> = reports().flat_map(|report| &report.groups).map(|group| group.group).collect();
    // A node that was just elected, or that hands over and leaves, is known as the leader and may not report on the voters.
    reports().count() == members.len()
        && groups_led(members.iter().copied()) >= groups.len() as u64
        && reports().all(|report| knows_leaders(report) && has_all_voters(report))
}

fn knows_leaders(report: &StatusReply) -> bool {
    report.groups.iter().all(|group| group.has_leader)
}

/// Returns whether the groups that the node leads have the voters that they are to have, and all of these are in sync.
fn has_all_voters(report: &StatusReply) -> bool {
    report.groups_out_of_sync == 0 && report.groups_changing == 0
}

/// Returns whether the other members can serve without `one`: they are a majority, ready, and know the leaders of their
/// groups, and no voter but `one` lacks entries. A pod that is not ready may still lead groups, and then only it knows their voters.
pub fn can_spare(members: &[&Node], one: &Node) -> bool {
    let others = || members.iter().copied().filter(|node| node.ordinal != one.ordinal);
    let reports = || others().filter_map(|node| node.report.as_ref());
    let id = reports().flat_map(|report| &report.members).find(|member| member.ordinal == one.ordinal);
    let is_one = |node_id: &String| id.is_some_and(|member| member.node_id == *node_id);
    // A broker of an earlier version reports how many groups have a voter that is behind, but not which voter.
    let only_one_is_behind = |report: &StatusReply| {
        report.groups_out_of_sync == 0 || !report.voters_behind.is_empty() && report.voters_behind.iter().all(is_one)
    };
    others().count() * 2 > members.len()
        && others().all(Node::is_ready)
        && reports().all(|report| knows_leaders(report) && only_one_is_behind(report))
        && one.report.as_ref().is_none_or(|report| report.groups_led == 0 || has_all_voters(report))
}

/// Returns whether these nodes lead all `groups` of the cluster, each with a majority behind it. Their reports alone do not show a
/// group that only other nodes hold.
pub(super) fn lead_all<'a>(nodes: impl IntoIterator<Item = &'a Node>, groups: u32) -> bool {
    groups_led(nodes) == u64::from(groups)
}

/// Returns the number of groups that these nodes report to lead.
fn groups_led<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> u64 {
    nodes.into_iter().filter_map(|node| node.report.as_ref()).map(|report| u64::from(report.groups_led)).sum()
}

/// Returns the number of groups whose leader no node knows. A node that is cut off from its peers knows no leader, so a
/// group counts only if none of its replicas knows one. Those of all `groups` whose replicas are all down count too.
pub fn leaderless_groups(nodes: &[Node], groups: u32) -> usize {
    let mut known = BTreeMap::<u32, bool>::new();
    for group in nodes.iter().filter_map(|node| node.report.as_ref()).flat_map(|report| &report.groups) {
        *known.entry(group.group).or_default() |= group.has_leader;
    }
    // A group has three replicas. One that no report names may be on a node that only the operator does not reach.
    let down = members(nodes).iter().filter(|node| node.report.as_ref().is_none_or(|report| !report.member)).count();
    if !known.is_empty() && down >= REDUNDANT && !nodes.iter().any(Node::is_unreachable) {
        for group in 0..groups {
            known.entry(group).or_default();
        }
    }
    known.values().filter(|has_leader| !**has_leader).count()
}

/// Returns the ordinals of the members that the nodes know of. Empty before the cluster is formed.
fn member_ordinals(nodes: &[Node]) -> BTreeSet<u32> {
    let reports = nodes.iter().filter_map(|node| node.report.as_ref());
    reports.flat_map(|report| &report.members).map(|member| member.ordinal).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::node_samples::{NOW, at, growing, nodes};
    use super::super::rollout::{self, Step, Terms};
    use super::*;

    #[test]
    fn a_node_with_another_document_of_the_same_revision_gets_a_higher_one() {
        let project = |previous: Option<&Document>, seen| {
            crate::access::project::<crate::access::Candidate>(previous, seen, None, &[], &[], Timestamp::UNIX_EPOCH)
                .unwrap()
        };
        let first = project(None, 0);
        let known = (first.document, first.hash);
        for (hash, is_behind) in [(known.1.as_str(), false), ("of-a-former-cluster", true)] {
            let access = AccessStatus { revision: known.0.revision, hash: hash.into(), ..AccessStatus::default() };
            let mut all = from_pods("mosaic", 1, &[]);
            all[0].report = Some(StatusReply { access: Some(access), ..StatusReply::default() });
            let next = project(Some(&known.0), seen_revision(&all, Some(&known)));
            assert_eq!(all[0].is_behind(next.document.revision), is_behind, "{hash}");
        }
    }

    #[test]
    fn only_a_pod_with_the_name_of_a_node_has_an_ordinal() {
        let pod = |name: &str| serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        let names = ["prod-7", "debug-7", "prod-debug-7", "prod-4000000000"];
        assert_eq!(names.map(|name| ordinal("prod", &pod(name))), [Some(7), None, None, None]);
    }

    #[test]
    fn the_first_member_is_the_only_voter_until_there_are_three() {
        for (members, expected) in [(1, [true, false, false]), (2, [true, false, false]), (3, [false; 3])] {
            let nodes = growing(members, "old");
            assert_eq!([0, 1, 2].map(|ordinal| is_only_voter(&nodes, &nodes[ordinal])), expected, "{members}");
        }
        let mut recovered = growing(2, "old");
        for node in &mut recovered {
            node.report.as_mut().unwrap().meta_leader = "n1".into();
        }
        assert!(is_only_voter(&recovered, &recovered[1]) && !is_only_voter(&recovered, &recovered[0]));
        let alone = nodes(["old"]);
        assert!(!is_only_voter(&alone, &alone[0]), "it does not grow");
    }

    #[test]
    fn a_pod_that_no_scheduler_sees_stops_the_rollout_and_is_replaced_after_the_correction() {
        let metadata = json!({
            "name": "mosaic-2", "creationTimestamp": at(NOW).to_string(), "labels": {(build::REVISION_LABEL): "broken"}
        });
        let pod: Pod = serde_json::from_value(json!({"metadata": metadata, "status": {"phase": "Pending"}})).unwrap();
        let mut nodes = nodes(["old", "old", "old"]);
        nodes[2] = from_pods("mosaic", 3, &[pod]).remove(2);
        let terms = Terms { is_formed: true, min_ready: SignedDuration::ZERO, postponement: None };
        let step = |revision: &str, seconds: i64| rollout::next(&nodes, Some(revision), &terms, at(NOW + seconds));
        assert!(matches!(step("broken", 59), Step::Wait { .. }));
        assert!(matches!(step("broken", 61), Step::Stopped { .. }));
        assert!(matches!(step("old", 61), Step::Replace { ordinal: 2, serving: false, .. }));
    }
}
