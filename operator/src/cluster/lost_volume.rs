//! Finds volumes that a node cannot go on with, and says what to do about them.
//!
//! - A volume is damaged: its broker refuses it.
//! - It holds an older copy of the node's data, because somebody restored it: the other brokers refuse the node.
//! - It is lost together with its machine: the claim stays bound, and no other machine fits the pod. Only a volume that names the
//!   host names of its machines counts, as a local volume does. A volume of a zone is not lost when the zone has no machines for a while.

use std::collections::BTreeSet;

use covey_crds::ReplaceLostVolume;
use k8s_openapi::api::core::v1::{Node as Machine, PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::nodes::Node;
use super::problem::{Cause, Problem};

/// Label of a machine with its host name.
const HOST_NAME: &str = "kubernetes.io/hostname";

/// Returns why a node needs another volume than that of its claim. `None` if it does not, or if that is not known.
///
/// # Errors
/// If a request to the API server fails.
pub(crate) async fn loss_of(
    client: &Client,
    node: &Node,
    claim: &PersistentVolumeClaim,
) -> Result<Option<Problem>, kube::Error> {
    let problem = node.problem.as_ref();
    if let Some(problem) = problem.filter(|problem| problem.blames_volume()) {
        // The status of a pod lags. A broker that answers has accepted its disk, which somebody may have repaired.
        let is_repaired = problem.cause == Cause::DiskDamaged && node.report.is_some();
        return Ok((!is_repaired).then(|| problem.clone()));
    }
    if !node.is_unscheduled() {
        return Ok(None);
    }
    let message = |why| format!("cannot be scheduled: its claim {} {why}", claim.name_any());
    Ok(why_lost(client, claim).await?.map(|why| Problem { cause: Cause::VolumeLost, message: message(why) }))
}

/// Returns why the volume of a claim is lost, as a clause about the claim. `None` if it is not lost, or not bound yet.
async fn why_lost(client: &Client, claim: &PersistentVolumeClaim) -> Result<Option<String>, kube::Error> {
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost") {
        return Ok(Some("has lost its volume".into()));
    }
    let Some(name) = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()) else { return Ok(None) };
    let Some(volume) = Api::<PersistentVolume>::all(client.clone()).get_opt(name).await? else { return Ok(None) };
    let hosts: Vec<&str> = hosts(&volume).into_iter().collect();
    if hosts.is_empty() {
        return Ok(None);
    }
    let with_name = ListParams::default().labels(&format!("{HOST_NAME} in ({})", hosts.join(","))).limit(1);
    let machines = Api::<Machine>::all(client.clone()).list_metadata(&with_name).await?;
    let gone = machines.items.is_empty();
    Ok(gone.then(|| format!("is bound to machine {}, which is not in the Kubernetes cluster", hosts.join(", "))))
}

/// Returns the host names of the only machines that can mount the volume; empty if others may.
fn hosts(volume: &PersistentVolume) -> BTreeSet<&str> {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = affinity.map(|required| required.node_selector_terms.as_slice()).unwrap_or_default();
    let mut all = BTreeSet::new();
    for term in terms {
        let expressions = term.match_expressions.as_deref().unwrap_or_default();
        let named = expressions.iter().find(|one| one.key == HOST_NAME && one.operator == "In");
        // A machine has to match one of the terms.
        let Some(named) = named else { return BTreeSet::new() };
        all.extend(named.values.iter().flatten().map(String::as_str));
    }
    all
}

/// Returns why the volume of a node is kept even if the other nodes have all data, and what to do instead. `None` if it is not.
pub(crate) fn why_kept(
    problem: &Problem,
    node: &Node,
    nodes: &[Node],
    cluster_id: Option<&str>,
) -> Option<&'static str> {
    if cluster_id.is_some_and(|id| problem.is_of_foreign_disk(id)) {
        return Some("that is another cluster, so give the node its own claim");
    }
    if nodes.len() == 1 {
        return Some("no other node has its data, so keep the claim, or restore the volume from a backup");
    }
    // An image that takes sound disks for damaged would cost each node its volume in turn.
    let own = &node.pod.as_ref()?.revision;
    let others = nodes.iter().filter(|other| other.ordinal != node.ordinal);
    let (alike, unlike): (Vec<_>, Vec<_>) =
        others.filter_map(|other| Some((other, other.pod.as_ref()?))).partition(|(_, pod)| pod.revision == *own);
    // A node that was added with this template has begun with an empty disk, and proves nothing.
    let is_added = |one: &Node| {
        one.report.as_ref().is_none_or(|report| report.incarnation == 1)
            && unlike.iter().all(|(other, _)| other.ordinal < one.ordinal)
    };
    let is_unproved = !unlike.is_empty() && alike.iter().all(|(one, _)| is_added(one));
    (problem.cause == Cause::DiskDamaged && is_unproved)
        .then_some("its template has read no other disk and may be at fault, so take the rollout back first")
}

/// Returns what happens to the claim of a node that needs another volume, or what a person has to do. `can_spare` is true if
/// all other nodes are ready and have all data.
pub(crate) fn remedy(
    claim: &PersistentVolumeClaim,
    pod: &str,
    cause: Cause,
    can_spare: bool,
    policy: ReplaceLostVolume,
) -> String {
    let (name, namespace) = (claim.name_any(), claim.namespace().unwrap_or_default());
    let condition = if cause == Cause::VolumeLost { "if it does not come back, " } else { "" };
    match (can_spare, policy) {
        (true, ReplaceLostVolume::Auto) => "it gets an empty volume now".to_owned(),
        (true, ReplaceLostVolume::Manual) => format!(
            "{condition}give the node an empty volume: kubectl delete pvc {name} -n {namespace} \
             --wait=false && kubectl delete pod {pod} -n {namespace}"
        ),
        (false, ReplaceLostVolume::Auto) => {
            "it gets an empty volume once all other nodes are ready and have all data".to_owned()
        }
        (false, ReplaceLostVolume::Manual) => {
            "keep the claim until all other nodes are ready and have all data".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_contract::proto::StatusReply;
    use serde_json::{Value, json};

    use super::*;

    fn volume(terms: &Value) -> PersistentVolume {
        let affinity = json!({"required": {"nodeSelectorTerms": terms}});
        serde_json::from_value(json!({"metadata": {}, "spec": {"nodeAffinity": affinity}})).unwrap()
    }

    #[test]
    fn only_a_volume_that_names_its_machines_can_be_lost_with_them() {
        let term = |key: &str, values: &[&str]| json!({"matchExpressions": [{"key": key, "operator": "In", "values": values}]});
        let (local, zone) = (term(HOST_NAME, &["m1"]), term("topology.kubernetes.io/zone", &["z1"]));
        assert_eq!(hosts(&volume(&json!([local]))), BTreeSet::from(["m1"]));
        assert_eq!(hosts(&volume(&json!([local, term(HOST_NAME, &["m2"])]))), BTreeSet::from(["m1", "m2"]));
        assert_eq!(hosts(&volume(&json!([zone]))), BTreeSet::new());
        assert_eq!(hosts(&volume(&json!([local, zone]))), BTreeSet::new(), "any machine of the zone can mount it");
        assert_eq!(hosts(&PersistentVolume::default()), BTreeSet::new());
    }

    #[test]
    fn a_single_node_is_not_told_to_wait_for_others() {
        let problem = Problem { cause: Cause::VolumeLost, message: String::new() };
        let nodes = super::super::nodes::from_pods("a", 3, &[]);
        assert!(
            why_kept(&problem, &nodes[0], &nodes[..1], Some("c1")).is_some_and(|why| why.starts_with("no other node"))
        );
        assert_eq!(why_kept(&problem, &nodes[0], &nodes, Some("c1")), None);
    }

    #[test]
    fn new_nodes_do_not_prove_that_a_template_reads_the_disks_of_the_former_one() {
        let problem = Problem { cause: Cause::DiskDamaged, message: String::new() };
        let is_kept = |revisions: [&str; 5], starts_of_last: Option<u64>| {
            let mut nodes = super::super::node_samples::nodes(revisions);
            for (node, starts) in nodes.iter_mut().zip([Some(1), Some(1), None, Some(1), starts_of_last]) {
                node.report = starts.map(|incarnation| StatusReply { incarnation, ..StatusReply::default() });
            }
            why_kept(&problem, &nodes[2], &nodes, None).is_some()
        };
        let grown = ["old", "old", "new", "new", "new"];
        assert_eq!([Some(1), None, Some(2)].map(|starts| is_kept(grown, starts)), [true, true, false]);
        assert!(!is_kept(["new"; 5], Some(1)), "no rollout is under way");
        assert!(!is_kept(["old", "old", "old", "new", "new"], Some(1)), "it was taken back");
    }

    #[test]
    fn the_commands_are_named_only_while_the_others_have_all_data() {
        let claim = json!({"metadata": {"name": "data-a-1", "namespace": "iot"}});
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        let say = |cause, can_spare, policy| remedy(&claim, "a-1", cause, can_spare, policy);
        let commands = "give the node an empty volume: kubectl delete pvc data-a-1 -n iot --wait=false && kubectl delete pod \
                        a-1 -n iot";
        let (lost, rolled_back) = (Cause::VolumeLost, Cause::DiskRolledBack);
        assert_eq!(say(rolled_back, true, ReplaceLostVolume::Manual), commands);
        assert_eq!(say(lost, true, ReplaceLostVolume::Manual), format!("if it does not come back, {commands}"));
        assert!(!say(lost, false, ReplaceLostVolume::Manual).contains("kubectl"));
        assert!(
            say(lost, false, ReplaceLostVolume::Auto).ends_with("once all other nodes are ready and have all data")
        );
    }
}
