//! Volumes of a pass: carries out what [`super::super::growth`] and [`super::super::lost_volume`] decide.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_contract::names::FIELD_MANAGER;
use covey_crds::condition::reason;
use covey_crds::{ReplaceLostVolume, WorkloadStatus};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::runtime::events::EventType;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::Instant;

use super::super::growth::{self, Growth};
use super::super::nodes::{self, Node};
use super::super::ownership::{Ownership, ownership_of};
use super::super::problem::Problem;
use super::super::{apply, lost_volume};
use super::roll::evict_only;
use super::{Pass, form};
use crate::context::Memory;

/// Time after which a refused size is asked for again: the StorageClass may have been corrected.
const ASK_AGAIN: Duration = Duration::from_mins(1);

/// A size that the API server refused for some claim.
#[derive(Debug, Clone)]
pub(crate) struct RefusedSize {
    size: String,
    at: Instant,
    growth: Growth,
}

impl Pass<'_> {
    /// Raises the requests of the claims to the size of the spec. While one is refused, the children are applied with the
    /// size that the claims were made with.
    pub(super) async fn grow(&mut self, memory: &mut Memory) {
        if self.not_applied_because().is_some() {
            return;
        }
        let Ok(cluster) = &mut self.validated else { return };
        let size = cluster.storage.size.clone();
        let claims = growth::bound_claims(&cluster.name, cluster.replicas, &self.inputs.claims);
        let small: Vec<_> = claims.iter().copied().filter(|claim| growth::is_too_small(claim, &size)).collect();
        let live = self.inputs.stateful_set.as_ref().and_then(growth::template_size);
        let kept = live.unwrap_or(&size).to_owned();
        let mut refused = memory.refused_size.take();
        refused.take_if(|known| known.size != size || known.at.elapsed() >= ASK_AGAIN);
        if refused.is_none() {
            let growth = enlarge(&self.context.client, &small, &size).await;
            refused = growth.map(|growth| RefusedSize { size: size.clone(), at: Instant::now(), growth });
        }
        if let Some(refused) = refused {
            cluster.storage.size = kept;
            self.growth = Some(refused.growth.clone());
            memory.refused_size = Some(refused);
            return;
        }
        if !small.is_empty() {
            let names: Vec<String> = small.iter().map(|claim| claim.name_any()).collect();
            let note = format!("enlarging {} to {size}", names.join(", "));
            self.context.event(&self.about, EventType::Normal, reason::VOLUMES_GROW, "Grow", &note).await;
        }
        self.growth = Some(match growth::progress(&claims, &size) {
            Growth::Reached if !growth::is_same_size(&kept, &size) => {
                Growth::Growing { waiting: "the StatefulSet is made again with this size; its pods go on".into() }
            }
            growth => growth,
        });
    }

    /// Applies the StatefulSet. The claim template of a live one cannot change: for another size it is deleted without its
    /// pods, and applied again when it is gone. Returns `None` until then.
    pub(super) async fn apply_stateful_set(
        &self,
        wanted: &StatefulSet,
    ) -> Result<Option<WorkloadStatus>, apply::Error> {
        let (client, live) = (&self.context.client, self.inputs.stateful_set.as_ref());
        let ours = matches!(ownership_of(wanted, live), Ownership::Owned { .. } | Ownership::Orphan { .. });
        let has_other_size = |live: &StatefulSet| {
            let sizes = growth::template_size(wanted).zip(growth::template_size(live));
            sizes.is_some_and(|(wanted, live)| !growth::is_same_size(wanted, live))
        };
        let is_leaving =
            |live: &&StatefulSet| ours && (live.metadata.deletion_timestamp.is_some() || has_other_size(live));
        if let Some(live) = live.filter(is_leaving) {
            return apply::delete_without_pods(client, wanted, live).await.map(|()| None);
        }
        let recorded = self.inputs.cluster.status.as_ref().and_then(|status| status.workload.as_ref());
        apply::apply_stateful_set(self.context, wanted, live, recorded).await.map(Some)
    }

    /// Says what to do about volumes that are damaged, outdated or lost with their machine, and replaces the
    /// first of them if the spec allows it and the other nodes have all data.
    pub(super) async fn replace_lost_volume(&self, nodes: &mut [Node]) {
        let Ok(cluster) = &self.validated else { return };
        let policy = cluster.storage.replace_lost;
        let mut may_replace = policy == ReplaceLostVolume::Auto && self.not_applied_because().is_none();
        let cluster_id = self.inputs.cluster.status.as_ref().and_then(|status| status.cluster_id.as_deref());
        let mut problems = BTreeMap::new();
        for node in nodes.iter() {
            let Some(claim) = growth::claim_of(&node.name, &self.inputs.claims) else { continue };
            let problem = match lost_volume::loss_of(&self.context.client, node, claim).await {
                Ok(Some(problem)) => problem,
                Ok(None) => continue,
                Err(error) => {
                    tracing::warn!(claim = %claim.name_any(), %error, "failed to find out whether a volume is lost");
                    continue;
                }
            };
            let others = nodes.iter().filter(|other| other.ordinal != node.ordinal);
            let kept = lost_volume::why_kept(&problem, node, nodes, cluster_id);
            let can_spare = kept.is_none()
                && form::is_formed(&self.inputs.cluster)
                && nodes::can_spare(&nodes::members(nodes), node)
                && nodes::lead_all(others, self.basics.groups);
            if can_spare && may_replace {
                // One at a time: the next one waits until this node is ready and has all data.
                may_replace = false;
                self.replace_volume(claim, node, &problem).await;
            }
            let remedy = kept.map_or_else(
                || lost_volume::remedy(claim, &node.name, problem.cause, can_spare, policy),
                str::to_owned,
            );
            problems.insert(node.ordinal, Problem { message: format!("{}; {remedy}", problem.message), ..problem });
        }
        for node in nodes {
            if let Some(problem) = problems.remove(&node.ordinal) {
                node.problem = Some(problem);
            }
        }
    }

    /// Deletes a claim, and then the pod that waits for it: the StatefulSet controller makes both again. A failure is logged
    /// and tried again by the next pass.
    async fn replace_volume(&self, claim: &PersistentVolumeClaim, node: &Node, problem: &Problem) {
        let (client, namespace) = (&self.context.client, &self.basics.namespace);
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), namespace);
        let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
        let name = claim.name_any();
        if claim.metadata.deletion_timestamp.is_none() {
            let only_this = Preconditions { uid: claim.uid(), resource_version: None };
            if let Err(error) = claims.delete(&name, &DeleteParams::default().preconditions(only_this)).await {
                tracing::warn!(claim = name, %error, "failed to delete the claim of a lost volume; trying again");
                return;
            }
            let note =
                format!("deleted claim {name}: {} {}; it joins with an empty volume", node.name, problem.message);
            self.context.event(&self.about, EventType::Warning, problem.cause.reason(), &node.name, &note).await;
        }
        // The disruption budget allows it, because the pod does not serve and the others have all data.
        if let Some(pod) = &node.pod
            && let Err(error) = evict_only(&pods, &node.name, &pod.uid).await
        {
            tracing::warn!(pod = node.name, %error, "failed to delete the pod of a lost volume");
        }
    }
}

/// Raises the requests of the claims to `size`. Returns the first refusal.
async fn enlarge(client: &Client, claims: &[&PersistentVolumeClaim], size: &str) -> Option<Growth> {
    for claim in claims {
        let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default());
        let patch = json!({
            "metadata": {"uid": claim.uid()}, "spec": {"resources": {"requests": {"storage": size}}}
        });
        let params = PatchParams { field_manager: Some(FIELD_MANAGER.into()), ..PatchParams::default() };
        match api.patch(&claim.name_any(), &params, &Patch::Merge(patch)).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) => return Some(growth::refused(claim, &status.message)),
            Err(error) => return Some(growth::refused(claim, &error.to_string())),
        }
    }
    None
}
