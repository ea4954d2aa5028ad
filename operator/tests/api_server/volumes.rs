//! Volumes that grow, that are damaged or lost, and that nodes leave behind. Where no controllers of Kubernetes
//! run, the tests act for them: they bind and enlarge claims, collect garbage, and schedule no pod.

use std::sync::Arc;

use covey_contract::names::{DAMAGED_DISK, EXIT_DAMAGED_DISK};
use covey_operator::context::Context;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node as Machine, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};

use super::passes::{condition, context, create_cluster, pass};
use super::{broker, clusters, server, started, until};

fn claims(client: &Client) -> Api<PersistentVolumeClaim> {
    Api::namespaced(client.clone(), "default")
}

fn sets(client: &Client) -> Api<StatefulSet> {
    Api::namespaced(client.clone(), "default")
}

fn pods(client: &Client) -> Api<Pod> {
    Api::namespaced(client.clone(), "default")
}

/// Creates the claim of a pod, bound to `volume`.
async fn bound_claim(client: &Client, ordinal: u32, volume: &str) {
    let claim = json!({
        "metadata": {"name": format!("data-prod-{ordinal}"), "labels": {"covey.io/cluster": "prod"}},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "storageClassName": "disks", "volumeName": volume,
            "resources": {"requests": {"storage": "10Gi"}}
        }
    });
    claims(client).create(&PostParams::default(), &serde_json::from_value(claim).unwrap()).await.unwrap();
    set_status(client, ordinal, json!({"phase": "Bound", "capacity": {"storage": "10Gi"}})).await;
}

async fn set_status(client: &Client, ordinal: u32, status: Value) {
    let patch = Patch::Merge(json!({"status": status}));
    claims(client).patch_status(&format!("data-prod-{ordinal}"), &PatchParams::default(), &patch).await.unwrap();
}

async fn set_storage(client: &Client, storage: Value) -> Result<(), String> {
    let patch = Patch::Merge(json!({"spec": {"storage": storage}}));
    let patched = clusters(client).patch("prod", &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(|error| error.to_string())
}

async fn requested(client: &Client) -> String {
    let claim = claims(client).get("data-prod-0").await.unwrap();
    claim.spec.unwrap().resources.unwrap().requests.unwrap()["storage"].0.clone()
}

fn template_size(set: StatefulSet) -> String {
    let claim = set.spec.unwrap().volume_claim_templates.unwrap().remove(0);
    claim.spec.unwrap().resources.unwrap().requests.unwrap()["storage"].0.clone()
}

/// Does what the garbage collector does with an object that is deleted without its dependents.
async fn collect(client: &Client) {
    let finalizers = sets(client).get("prod").await.unwrap().metadata.finalizers;
    assert_eq!(finalizers, Some(vec!["orphan".to_owned()]), "the pods would be deleted");
    let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    sets(client).patch("prod", &PatchParams::default(), &patch).await.unwrap();
    assert!(sets(client).get_opt("prod").await.unwrap().is_none());
}

/// Every pass is that of an operator that has just started, as if it was killed after each step.
async fn pass_of_another(client: &Client) {
    pass(&context(client)).await;
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn volumes_grow_claims_first_and_the_pods_stay() {
    let server = started().await;
    let client = &server.client;
    let classes: Api<StorageClass> = Api::all(client.clone());
    let class = json!({"metadata": {"name": "disks"}, "provisioner": "example.org/disks"});
    classes.create(&PostParams::default(), &serde_json::from_value(class).unwrap()).await.unwrap();
    create_cluster(client, json!({"replicas": 1, "storage": {"size": "10Gi", "storageClassName": "disks"}})).await;
    pass_of_another(client).await;
    let _node = broker::start(client, 0, "").await;
    bound_claim(client, 0, "disk-0").await;
    for _ in 0..3 {
        pass_of_another(client).await;
    }
    assert_eq!(condition(client, "Resizing").await.reason, "SizeReached");
    let pod = pods(client).get("prod-0").await.unwrap().uid();

    // The class cannot expand volumes. Everything else is applied, and the size can be taken back.
    set_storage(client, json!({"size": "20Gi", "scaleDownPolicy": "Delete"})).await.unwrap();
    pass_of_another(client).await;
    let refused = condition(client, "Resizing").await;
    assert_eq!((refused.status.as_str(), refused.reason.as_str()), ("True", "ExpansionRefused"));
    let sentence = "set allowVolumeExpansion: true in StorageClass disks if its driver can enlarge volumes, or set \
                    storage.size back to 10Gi";
    assert!(refused.message.contains(sentence), "{}", refused.message);
    assert_eq!(condition(client, "Ready").await.reason, "AllNodesReady");
    let set = sets(client).get("prod").await.unwrap();
    let retention = set.spec.as_ref().unwrap().persistent_volume_claim_retention_policy.clone().unwrap();
    assert_eq!(retention.when_scaled.as_deref(), Some("Delete"));
    assert_eq!(template_size(set), "10Gi");
    set_storage(client, json!({"size": "10Gi"})).await.unwrap();
    pass_of_another(client).await;
    assert_eq!(condition(client, "Resizing").await.status, "False");

    let expand = Patch::Merge(json!({"allowVolumeExpansion": true}));
    classes.patch("disks", &PatchParams::default(), &expand).await.unwrap();
    set_storage(client, json!({"size": "20Gi"})).await.unwrap();
    until("the API server to know that the class can expand", async || {
        pass_of_another(client).await;
        requested(client).await == "20Gi"
    })
    .await;
    let growing = condition(client, "Resizing").await;
    assert_eq!((growing.status.as_str(), growing.reason.as_str()), ("True", "VolumesGrow"));
    pass_of_another(client).await;
    assert_eq!(condition(client, "Ready").await.reason, "Rolling", "the template may have changed too");
    collect(client).await;
    pass_of_another(client).await;
    assert_eq!(condition(client, "Ready").await.reason, "Rolling", "no controller has seen the new StatefulSet");
    assert_eq!(template_size(sets(client).get("prod").await.unwrap()), "20Gi");
    assert_eq!(condition(client, "Resizing").await.message, "the storage driver enlarges data-prod-0");
    let pending = json!([{"type": "FileSystemResizePending", "status": "True"}]);
    set_status(client, 0, json!({"conditions": pending})).await;
    pass_of_another(client).await;
    assert!(condition(client, "Resizing").await.message.contains("delete pod prod-0 while all other nodes are ready"));
    set_status(client, 0, json!({"capacity": {"storage": "20Gi"}, "conditions": []})).await;
    pass_of_another(client).await;
    assert_eq!(condition(client, "Resizing").await.reason, "SizeReached");
    assert!(set_storage(client, json!({"size": "10Gi"})).await.unwrap_err().contains("never shrink"));

    killed_between_claims_and_stateful_set(client).await;
    assert_eq!(pods(client).get("prod-0").await.unwrap().uid(), pod, "the pod was replaced");
}

async fn killed_between_claims_and_stateful_set(client: &Client) {
    set_storage(client, json!({"size": "30Gi"})).await.unwrap();
    let larger = Patch::Merge(json!({"spec": {"resources": {"requests": {"storage": "30Gi"}}}}));
    claims(client).patch("data-prod-0", &PatchParams::default(), &larger).await.unwrap();
    pass_of_another(client).await;
    collect(client).await;
    pass_of_another(client).await;
    assert_eq!(template_size(sets(client).get("prod").await.unwrap()), "30Gi");
}

/// Replaces the pod of a node by one that no machine fits.
async fn unschedule(client: &Client, name: &str) {
    pods(client).delete(name, &DeleteParams::default().grace_period(0)).await.unwrap();
    let pod = json!({
        "metadata": {"name": name, "labels": {"covey.io/cluster": "prod", "app.kubernetes.io/component": "broker"}},
        "spec": {"containers": [{"name": "broker", "image": "none"}]}
    });
    pods(client).create(&PostParams::default(), &serde_json::from_value(pod).unwrap()).await.unwrap();
    let message = "0/3 nodes are available: 3 node(s) didn't match PersistentVolume's node affinity.";
    let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message});
    let status = Patch::Merge(json!({"status": {"conditions": [condition]}}));
    pods(client).patch_status(name, &PatchParams::default(), &status).await.unwrap();
}

async fn set_ready(client: &Client, name: &str, ready: &str) {
    let status = Patch::Merge(json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}}));
    pods(client).patch_status(name, &PatchParams::default(), &status).await.unwrap();
}

/// Starts three nodes, and runs the passes that form their cluster.
pub(crate) async fn form_three_nodes(client: &Client) -> (Arc<Context>, [broker::Node; 3]) {
    let context = context(client);
    pass(&context).await;
    let nodes =
        [broker::start(client, 0, "").await, broker::start(client, 1, "").await, broker::start(client, 2, "").await];
    for _ in 0..3 {
        pass(&context).await;
    }
    (context, nodes)
}

async fn create_local_volume(client: &Client) {
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    let hosts = json!([{"key": "kubernetes.io/hostname", "operator": "In", "values": ["machine-1"]}]);
    let volume = json!({"metadata": {"name": "disk-1"}, "spec": {
        "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "disks",
        "local": {"path": "/disks/1"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": hosts}]}}
    }});
    volumes.create(&PostParams::default(), &serde_json::from_value(volume).unwrap()).await.unwrap();
    let machine = json!({"metadata": {"name": "machine-1", "labels": {"kubernetes.io/hostname": "machine-1"}}});
    let machines: Api<Machine> = Api::all(client.clone());
    machines.create(&PostParams::default(), &serde_json::from_value(machine).unwrap()).await.unwrap();
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_volume_that_is_lost_with_its_machine_is_replaced_only_while_the_others_have_all_data() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 3})).await;
    let (context, [first, lost, _third]) = form_three_nodes(client).await;
    drop(lost);
    create_local_volume(client).await;
    bound_claim(client, 1, "disk-1").await;
    unschedule(client, "prod-1").await;
    pass(&context).await;
    assert_eq!(condition(client, "Degraded").await.reason, "Unschedulable", "its machine is there");

    Api::<Machine>::all(client.clone()).delete("machine-1", &DeleteParams::default()).await.unwrap();
    pass(&context).await;
    let degraded = condition(client, "Degraded").await;
    assert_eq!(degraded.reason, "VolumeLost");
    let command = "kubectl delete pvc data-prod-1 -n default --wait=false && kubectl delete pod prod-1 -n default";
    assert!(degraded.message.ends_with(command), "{}", degraded.message);

    set_ready(client, "prod-2", "False").await;
    set_storage(client, json!({"replaceLostVolume": "Auto"})).await.unwrap();
    pass(&context).await;
    let message = condition(client, "Degraded").await.message;
    assert!(message.ends_with("once all other nodes are ready and have all data"), "{message}");
    let claim = claims(client).get("data-prod-1").await.unwrap();
    assert_eq!(claim.metadata.deletion_timestamp, None, "the other nodes are not ready");

    set_ready(client, "prod-2", "True").await;
    first.state.lock().peers.lock().unseen_groups = 1;
    pass(&context).await;
    let claim = claims(client).get_opt("data-prod-1").await.unwrap();
    assert!(claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_none()), "it has the only copy of a shard");

    first.state.lock().peers.lock().unseen_groups = 0;
    pass(&context).await;
    let claim = claims(client).get_opt("data-prod-1").await.unwrap();
    assert!(claim.is_none_or(|claim| claim.metadata.deletion_timestamp.is_some()), "the claim is kept");
    assert!(pods(client).get_opt("prod-1").await.unwrap().is_none(), "the pod is kept");
}

pub(crate) async fn set_revision(client: &Client, name: &str, revision: &str) {
    let label = Patch::Merge(json!({"metadata": {"labels": {"controller-revision-hash": revision}}}));
    pods(client).patch(name, &PatchParams::default(), &label).await.unwrap();
}

/// Gives a pod the status of a broker that refuses its disk.
async fn refuse_disk(client: &Client, name: &str, cluster_id: &str) {
    let ended = json!({"exitCode": EXIT_DAMAGED_DISK, "message": format!("covey: {DAMAGED_DISK} {cluster_id}: 1.seg")});
    let broker = json!({
        "name": "broker", "image": "none", "imageID": "", "ready": false, "restartCount": 1,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": ended}
    });
    let status =
        json!({"status": {"conditions": [{"type": "Ready", "status": "False"}], "containerStatuses": [broker]}});
    pods(client).patch_status(name, &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_damaged_volume_is_replaced_only_if_it_is_ours_and_the_others_have_all_data() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 3, "storage": {"replaceLostVolume": "Auto"}})).await;
    let (_, [first, damaged, _third]) = form_three_nodes(client).await;
    let own = clusters(client).get("prod").await.unwrap().status.unwrap().cluster_id.unwrap();
    bound_claim(client, 1, "disk-1").await;
    let is_kept = async || {
        // Without the connections of earlier passes, on which a dropped node still answers.
        pass_of_another(client).await;
        let claim = claims(client).get_opt("data-prod-1").await.unwrap();
        claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_none())
    };
    refuse_disk(client, "prod-1", &own).await;
    assert!(is_kept().await, "its broker answers");

    drop(damaged);
    refuse_disk(client, "prod-1", "other").await;
    assert!(is_kept().await, "it is the disk of another cluster");
    let degraded = condition(client, "Degraded").await;
    assert_eq!(degraded.reason, "DiskDamaged");
    assert!(degraded.message.ends_with("give the node its own claim"), "{}", degraded.message);

    refuse_disk(client, "prod-1", &own).await;
    set_revision(client, "prod-1", "new").await;
    assert!(is_kept().await, "a new image may be at fault");
    set_revision(client, "prod-2", "new").await;
    first.state.lock().peers.lock().unseen_groups = 1;
    assert!(is_kept().await, "it has the only copy of a shard");
    first.state.lock().peers.lock().unseen_groups = 0;
    assert!(!is_kept().await);
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_cluster_without_an_id_in_its_status_keeps_the_pods_whose_volumes_may_hold_data() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 5})).await;
    let context = context(client);
    pass(&context).await;
    bound_claim(client, 4, "disk-4").await;
    let smaller = Patch::Merge(json!({"spec": {"replicas": 3}}));
    clusters(client).patch("prod", &PatchParams::default(), &smaller).await.unwrap();
    pass(&context).await;
    assert_eq!(sets(client).get("prod").await.unwrap().spec.unwrap().replicas, Some(5));

    sets(client).delete("prod", &DeleteParams::default()).await.unwrap();
    pass(&context).await;
    assert_eq!(sets(client).get("prod").await.unwrap().spec.unwrap().replicas, Some(5), "the status has five nodes");
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn the_pass_that_deletes_the_stateful_set_evicts_no_pod() {
    let server = started().await;
    let client = &server.client;
    let _node = super::rollouts::outdated(client).await;
    set_storage(client, json!({"size": "20Gi"})).await.unwrap();
    pass_of_another(client).await;
    let message = condition(client, "Progressing").await.message;
    assert!(message.starts_with("the StatefulSet is made again"), "{message}");
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn the_claims_of_nodes_that_have_left_are_deleted_and_no_others() {
    let mut server = started().await;
    server.start_controllers(&server::binaries());
    let client = &server.client;
    create_cluster(client, json!({"replicas": 5, "storage": {"scaleDownPolicy": "Delete"}})).await;
    let context = context(client);
    pass(&context).await;
    let kept = async || {
        let mut all = claims(client).list(&ListParams::default()).await.unwrap().items;
        // The controller that removes their finalizer does not run.
        all.retain(|claim| claim.metadata.deletion_timestamp.is_none());
        all
    };
    until("a claim for each node", async || kept().await.len() == 5).await;
    // A claim is created before its pod, and is deleted only with a pod that the controller has seen.
    until("a pod for each node", async || {
        sets(client).get("prod").await.unwrap().status.is_some_and(|status| status.replicas == 5)
    })
    .await;
    // An earlier cluster of this name had more nodes.
    bound_claim(client, 7, "disk-7").await;

    // The cluster is not formed and its claims are not bound, so no sessions have to move first.
    let smaller = Patch::Merge(json!({"spec": {"replicas": 3}}));
    clusters(client).patch("prod", &PatchParams::default(), &smaller).await.unwrap();
    pass(&context).await;
    until("the deletion of two claims", async || kept().await.len() <= 4).await;
    let kept = kept().await;
    let names: Vec<String> = kept.iter().map(PersistentVolumeClaim::name_any).collect();
    assert_eq!(names, ["data-prod-0", "data-prod-1", "data-prod-2", "data-prod-7"]);
    assert!(kept.iter().all(|claim| claim.owner_references().is_empty()), "one with an owner would go with it");
}
