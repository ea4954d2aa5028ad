//! Decides which pod is replaced next. Pure; the reconcile carries out the step.
//!
//! Pods are replaced one at a time, and a second one only after a pod of the new template runs:
//!
//! ```text
//!  a pod is missing or stopping ------------------------------------> Wait, or Stopped if it cannot be created; a new
//!                                                                     node for which a quota has no room is left out
//!  a pod of the new template does not run its broker ---------------> Stopped (or Wait, in its first minute)
//!  a pod of an earlier template cannot run its broker --------------> Replace: it serves nothing; after a minute, if a
//!                                                                     pod of the new template is not ready
//!  another pod is not ready ----------------------------------------> Wait; after a minute Replace, if it has an
//!                                                                     earlier template and the others can serve
//!                                                                     without it. One of an earlier template in which
//!                                                                     only a sidecar fails counts as ready below
//!  a pod of the new template lacks a certificate that others have --> Stopped
//!  the cluster has one or two members, and new nodes are joining ---> Wait; Postponed, if they do not start
//!  a pod of the new template has not been ready for long enough ----> Wait
//!  every member is ready and every group has its voters in sync ----> Replace, the meta leader last; or Postponed
//! ```
//!
//! A failing pod of the new template is considered before one of the earlier template, to prevent an outage: if the new
//! template fails, a pod of the earlier one that is unready for a moment becomes ready again, but would not with the new
//! template. If no pod of the new template fails, a pod that cannot run is replaced without further conditions: a
//! corrected manifest repairs the cluster.

use jiff::{SignedDuration, Timestamp};

use super::nodes::{self, Node, can_spare, is_settled, is_stuck, is_unready_long};
use super::postponement::Postponement;
use super::problem::{Cause, Problem};

/// The next step of a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Nothing is to be done: every pod runs the current template, or the pass may not replace any, because the cluster is
    /// paused, invalid, not applied, or on foreign disks.
    Idle,
    /// Some pod runs an earlier template. `reason` says what its replacement waits for.
    Wait { reason: String },
    /// A pod of the new template does not start. The other pods are kept until the cause in `reason` is corrected.
    Stopped { reason: String },
    /// The API server would refuse a pod of the new template ([`super::trial`]). No pod of the earlier one may be evicted,
    /// because it could not be created again. [`next`] does not return it.
    Refused { reason: String },
    /// The next pod could be replaced, but not now.
    Postponed(Postponement),
    /// Evict this pod; the StatefulSet controller creates it again. If `serving`, move its leaderships away first.
    Replace { ordinal: u32, pod: String, uid: String, serving: bool },
}

/// The inputs of a rollout other than the state of the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terms {
    /// True once the cluster is formed. Before that no node holds data, and none is needed by the others.
    pub is_formed: bool,
    /// Time that a pod of the new template must have been ready before the next pod is evicted.
    pub min_ready: SignedDuration,
    /// Why a pod whose broker runs must not be replaced now.
    pub postponement: Option<Postponement>,
}

/// Returns the nodes whose pod runs another template than `revision`.
pub fn outdated<'a>(nodes: &'a [Node], revision: &str) -> Vec<&'a Node> {
    nodes.iter().filter(|node| node.pod.is_some() && !is_current(node, revision)).collect()
}

/// Returns whether some pods run the template `revision` and others an earlier one.
pub fn is_under_way(nodes: &[Node], revision: &str) -> bool {
    !outdated(nodes, revision).is_empty() && nodes.iter().any(|node| is_current(node, revision))
}

/// Decides the next step. `revision` is the StatefulSet's update revision, once its controller has seen the last change.
pub fn next(nodes: &[Node], revision: Option<&str>, terms: &Terms, now: Timestamp) -> Step {
    let Some(revision) = revision else {
        return wait("the StatefulSet's controller has not seen the last change");
    };
    let outdated = outdated(nodes, revision);
    if outdated.is_empty() {
        return Step::Idle;
    }
    let members = nodes::members(nodes);
    let is_newcomer = |node: &Node| !members.iter().any(|member| member.ordinal == node.ordinal);
    // Scaling beyond a quota says nothing about the template, and the members have room already.
    let has_no_room = |node: &Node| node.problem.as_ref().is_some_and(|problem| problem.cause == Cause::OverQuota);
    let is_left_out = |node: &Node| node.pod.is_none() && is_newcomer(node) && has_no_room(node);
    let absent = |node: &&Node| node.pod.as_ref().is_none_or(|pod| pod.terminating) && !is_left_out(node);
    if let Some(node) = nodes.iter().find(absent) {
        // The problem of a stopping pod does not apply to its replacement.
        let problem = node.problem.as_ref().filter(|_| node.pod.is_none());
        return problem.map_or_else(
            || wait(format!("pod {} is being replaced", node.name)),
            |problem| stopped(&format!("{} {}", node.name, problem.message), &outdated),
        );
    }
    let mut unready = nodes.iter().filter(|node| is_current(node, revision) && !node.is_ready());
    if let Some(step) = unready.find_map(|node| unproved(node, is_newcomer(node), &outdated, now)) {
        return step;
    }
    // While a pod of the new template answers and is not ready, the template is not proved: an earlier pod that only waits
    // for its restart is more likely to serve again than the next one.
    let is_proved = !nodes.iter().any(|node| is_current(node, revision) && !node.is_ready());
    if let Some(node) = outdated.iter().find(|node| is_stuck(node) && (is_proved || is_unready_long(node, now))) {
        return replace(node, false);
    }
    let unready: Vec<&Node> = members.iter().copied().filter(|node| !node.is_ready()).collect();
    if let Some(first) = unready.first() {
        let has_failed = !is_current(first, revision) && is_unready_long(first, now);
        if has_failed && (!terms.is_formed || members.len() == 1 || can_spare(&members, first)) {
            return unless_postponed(terms, replace(first, false));
        }
        if let Some(node) = unready.iter().find(|node| is_current(node, revision) || !has_failed_sidecar(node, now)) {
            return wait(format!("node {} is not ready", node.name));
        }
    }
    let mut current = nodes.iter().filter(|node| is_current(node, revision));
    if let Some(step) = current.find_map(|node| lacks_certificate(node, &outdated)) {
        return step;
    }
    if !is_settled(&members) {
        return wait("a group changes its voters, or has one that is not in sync");
    }
    if let Some(node) = nodes::awaited(nodes, now) {
        return wait(format!("{} joins, and until then the cluster cannot do without a node", node.name));
    }
    let is_new = |node: &&Node| !is_ready_long(node, terms.min_ready, now);
    if let Some(node) = nodes.iter().filter(|node| is_current(node, revision)).find(is_new) {
        let seconds = terms.min_ready.as_secs();
        return wait(format!("{} must be ready for {seconds} s before the next pod is evicted", node.name));
    }
    let leader = |node: &Node| node.report.as_ref().is_some_and(|report| report.meta_leader == report.node_id);
    let next = outdated.iter().max_by_key(|node| (has_failed_sidecar(node, now), !leader(node), node.ordinal));
    let Some(node) = next else { return Step::Idle };
    if nodes::is_only_voter(nodes, node) {
        return unless_postponed(terms, Step::Postponed(Postponement::OnlyVoter { pod: node.name.clone() }));
    }
    // A newcomer that does not answer leads no group.
    unless_postponed(terms, replace(node, node.report.is_some() && !has_failed_sidecar(node, now)))
}

/// Returns whether the broker is ready, and another container has kept its pod unready for long. The Service sends it no clients.
fn has_failed_sidecar(node: &Node, now: Timestamp) -> bool {
    node.report.as_ref().is_some_and(|report| report.ready)
        && node.pod.as_ref().is_some_and(|pod| pod.has_unready_container)
        && is_unready_long(node, now)
}

fn unless_postponed(terms: &Terms, step: Step) -> Step {
    terms.postponement.clone().filter(|_| terms.is_formed).map_or(step, Step::Postponed)
}

/// Returns the step if the broker of a pod of the new template does not answer. `None` if it answers, or if the template is
/// not the cause: the volume is lost, or the pod of a new node cannot be scheduled or created.
fn unproved(node: &Node, is_newcomer: bool, outdated: &[&Node], now: Timestamp) -> Option<Step> {
    let problem = node.problem.as_ref().filter(|problem| problem.is_stuck());
    let is_other_cause = |problem: &Problem| problem.blames_volume() || is_newcomer && !problem.blames_template();
    if node.report.is_some() || problem.is_some_and(is_other_cause) {
        return None;
    }
    Some(match problem {
        Some(problem) => fails(node, &problem.message, outdated),
        None if is_unready_long(node, now) => fails(node, "does not answer", outdated),
        None if node.pod.as_ref().is_some_and(|pod| pod.ready) => wait(format!("node {} does not answer", node.name)),
        None => wait(format!("pod {} starts with the new template", node.name)),
    })
}

/// Stops the rollout if a new pod has no certificate for a listener, unless the earlier pods lack it too. A broker that starts with a
/// missing or broken Secret is ready without any, and refuses the clients of that listener.
fn lacks_certificate(node: &Node, outdated: &[&Node]) -> Option<Step> {
    let is_new_fault = |listener: &str| {
        let mut earlier = outdated.iter().filter_map(|node| node.report.as_ref());
        earlier.any(|report| {
            report.listener_certificates.iter().all(|one| one.listener != listener || !one.sha256.is_empty())
        })
    };
    let mut own = node.report.as_ref()?.listener_certificates.iter();
    let lacking = own.find(|one| one.sha256.is_empty() && is_new_fault(&one.listener))?;
    Some(fails(node, &format!("has no certificate for listener {} ({})", lacking.listener, lacking.problem), outdated))
}

fn fails(node: &Node, why: &str, outdated: &[&Node]) -> Step {
    stopped(&format!("{} runs the new template and {why}", node.name), outdated)
}

fn stopped(why: &str, outdated: &[&Node]) -> Step {
    let kept: Vec<&str> = outdated.iter().map(|node| node.name.as_str()).collect();
    let verb = if kept.len() == 1 { "keeps" } else { "keep" };
    Step::Stopped { reason: format!("{why}; {} {verb} the earlier one until the cause is corrected", kept.join(", ")) }
}

fn is_current(node: &Node, revision: &str) -> bool {
    node.pod.as_ref().is_some_and(|pod| pod.revision.as_deref() == Some(revision))
}

/// Returns whether the pod has been ready for this time. A pod for which no time is known counts.
fn is_ready_long(node: &Node, time: SignedDuration, now: Timestamp) -> bool {
    let since = node.pod.as_ref().and_then(|pod| pod.ready_since);
    time.is_zero() || since.is_none_or(|since| now.duration_since(since) >= time)
}

fn wait(reason: impl Into<String>) -> Step {
    Step::Wait { reason: reason.into() }
}

fn replace(node: &Node, serving: bool) -> Step {
    let uid = node.pod.as_ref().map(|pod| pod.uid.clone()).unwrap_or_default();
    Step::Replace { ordinal: node.ordinal, pod: node.name.clone(), uid, serving }
}

#[cfg(test)]
mod tests;
