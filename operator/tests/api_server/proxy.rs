//! HAProxy and what belongs to it follow the manifest, and objects of others with their names are kept.

use std::sync::Arc;

use covey_operator::cluster::reconcile::reconcile;
use covey_operator::context::Context;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};

use super::passes::{condition, context, create_cluster, pass};
use super::{clusters, started};

const NAME: &str = "prod-proxy";
/// Address of the machine on which the pod of HAProxy runs.
const MACHINE: &str = "192.0.2.7";

async fn change(client: &Client, spec: Value) {
    let patch = Patch::Merge(json!({"spec": spec}));
    clusters(client).patch("prod", &PatchParams::default(), &patch).await.unwrap();
}

fn deployments(client: &Client) -> Api<Deployment> {
    Api::namespaced(client.clone(), "default")
}

/// Returns the kinds of the objects that are called `prod-proxy`.
async fn children(client: &Client) -> Vec<&'static str> {
    let config_maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let budgets: Api<PodDisruptionBudget> = Api::namespaced(client.clone(), "default");
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), "default");
    let daemon_sets: Api<DaemonSet> = Api::namespaced(client.clone(), "default");
    let found = [
        ("ConfigMap", config_maps.get_opt(NAME).await.unwrap().is_some()),
        ("DaemonSet", daemon_sets.get_opt(NAME).await.unwrap().is_some()),
        ("Deployment", deployments(client).get_opt(NAME).await.unwrap().is_some()),
        ("NetworkPolicy", policies.get_opt(NAME).await.unwrap().is_some()),
        ("PodDisruptionBudget", budgets.get_opt(NAME).await.unwrap().is_some()),
    ];
    found.into_iter().filter(|(_, exists)| *exists).map(|(kind, _)| kind).collect()
}

/// Returns the component whose pods get the clients.
async fn entrance(client: &Client) -> String {
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let selector = services.get("prod").await.unwrap().spec.unwrap().selector.unwrap();
    selector["app.kubernetes.io/component"].clone()
}

/// Runs a pod of the Deployment, as its controller and a kubelet would.
async fn run_pod(client: &Client) {
    let template = deployments(client).get(NAME).await.unwrap().spec.unwrap().template;
    let mut pod = json!({"metadata": template.metadata, "spec": template.spec});
    pod["metadata"]["name"] = json!(NAME);
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    pods.create(&PostParams::default(), &serde_json::from_value(pod).unwrap()).await.unwrap();
    let status = json!({"status": {"hostIP": MACHINE, "conditions": [{"type": "Ready", "status": "True"}]}});
    pods.patch_status(NAME, &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn haproxy_follows_the_manifest_and_gets_the_clients_once_it_is_ready() {
    let server = started().await;
    let client = &server.client;
    create_cluster(
        client,
        json!({"replicas": 1, "proxy": {"replicas": 3, "image": "registry.example.org/haproxy:3.2"}}),
    )
    .await;
    let context = context(client);
    pass(&context).await;
    assert_eq!(children(client).await, ["ConfigMap", "Deployment", "NetworkPolicy", "PodDisruptionBudget"]);
    let deployment = deployments(client).get(NAME).await.unwrap();
    assert_eq!(deployment.owner_references()[0].kind, "MqttCluster");
    let spec = deployment.spec.unwrap();
    assert_eq!(spec.replicas, Some(3));
    let image = spec.template.spec.unwrap().containers[0].image.clone();
    assert_eq!(image.as_deref(), Some("registry.example.org/haproxy:3.2"));
    assert_eq!(entrance(client).await, "broker");
    run_pod(client).await;
    pass(&context).await;
    assert_eq!(entrance(client).await, "proxy");

    // Somebody changes it: the next pass puts it back, and later ones change nothing.
    let scaled = Patch::Merge(json!({"spec": {"replicas": 0}}));
    deployments(client).patch(NAME, &PatchParams::default(), &scaled).await.unwrap();
    pass(&context).await;
    let settled = deployments(client).get(NAME).await.unwrap();
    assert_eq!(settled.spec.as_ref().unwrap().replicas, Some(3));
    pass(&context).await;
    assert_eq!(deployments(client).get(NAME).await.unwrap().resource_version(), settled.resource_version());

    // While the API server refuses the Service, it leads to HAProxy, which has to stay and to reach the brokers.
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), "default");
    let admits = policies.get("prod-broker").await.unwrap().spec;
    let service = json!({"type": "NodePort", "ports": [{"name": "mqtt", "nodePort": 1}]});
    change(client, json!({"proxy": null, "service": service})).await;
    let error = Box::pin(reconcile(&context, "default", "prod")).await.unwrap_err();
    assert!(error.to_string().contains("failed to apply Service prod"), "{error}");
    assert_eq!(entrance(client).await, "proxy");
    assert_eq!(children(client).await.len(), 4);
    assert_eq!(policies.get("prod-broker").await.unwrap().spec, admits);

    change(client, json!({"service": null})).await;
    pass(&context).await;
    assert_eq!(entrance(client).await, "broker");
    assert!(deployments(client).get_opt(NAME).await.unwrap().is_none());
    assert!(policies.get_opt("prod-broker").await.unwrap().is_some(), "that of the brokers stays");
    one_of_others_is_kept(client, &context).await;
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_paused_cluster_has_the_addresses_of_haproxy_while_its_service_leads_there() {
    let server = started().await;
    let client = &server.client;
    let proxy = json!({"image": "registry.example.org/haproxy:3.2"});
    create_cluster(client, json!({"replicas": 1, "proxy": proxy, "service": {"type": "NodePort"}})).await;
    let context = context(client);
    pass(&context).await;
    run_pod(client).await;
    pass(&context).await;
    change(client, json!({"paused": true, "proxy": null})).await;
    pass(&context).await;
    assert_eq!(entrance(client).await, "proxy");
    let listeners = serde_json::to_string(&clusters(client).get("prod").await.unwrap().status.unwrap().listeners);
    assert!(listeners.as_ref().unwrap().contains(MACHINE), "{listeners:?}");
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn no_broker_gets_the_port_of_haproxy_before_a_network_policy_guards_it() {
    let server = started().await;
    let client = &server.client;
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), "default");
    let theirs = json!({"metadata": {"name": "prod-broker"}, "spec": {"podSelector": {}}});
    policies.create(&PostParams::default(), &serde_json::from_value(theirs).unwrap()).await.unwrap();
    create_cluster(client, json!({"replicas": 1, "proxy": {}})).await;
    let context = context(client);
    let error = Box::pin(reconcile(&context, "default", "prod")).await.unwrap_err();
    assert!(error.to_string().contains("NetworkPolicy prod-broker exists"), "{error}");
    let stateful_sets: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    let count = async || stateful_sets.list(&ListParams::default()).await.unwrap().items.len();
    assert_eq!(count().await, 0);
    policies.delete("prod-broker", &DeleteParams::default()).await.unwrap();
    pass(&context).await;
    assert_eq!(count().await, 1);
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn haproxy_does_not_start_without_its_network_policy() {
    let server = started().await;
    let client = &server.client;
    let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), "default");
    let theirs = json!({"metadata": {"name": NAME}, "spec": {"podSelector": {}}});
    policies.create(&PostParams::default(), &serde_json::from_value(theirs).unwrap()).await.unwrap();
    create_cluster(client, json!({"replicas": 1, "proxy": {}})).await;
    let context = context(client);
    Box::pin(reconcile(&context, "default", "prod")).await.unwrap_err();
    assert!(!children(client).await.contains(&"Deployment"));
    policies.delete(NAME, &DeleteParams::default()).await.unwrap();
    pass(&context).await;
    assert!(children(client).await.contains(&"Deployment"));
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_daemon_set_and_a_deployment_of_haproxy_replace_each_other() {
    let server = started().await;
    let client = &server.client;
    let listener = json!({"name": "a", "protocol": "mqtts", "port": 8883, "tls": {"secretName": "own"}});
    let proxy = json!({"terminateTls": ["a"], "stickyByClientId": ["a"]});
    create_cluster(client, json!({"replicas": 1, "listeners": [listener], "proxy": proxy})).await;
    let context = context(client);
    let deployment = ("Deployment", &["ConfigMap", "Deployment", "NetworkPolicy", "PodDisruptionBudget"][..]);
    let daemon_set = ("DaemonSet", &["ConfigMap", "DaemonSet", "NetworkPolicy"][..]);
    for (kind, expected) in [deployment, daemon_set, deployment, daemon_set] {
        change(client, json!({"proxy": {"kind": kind}})).await;
        pass(&context).await;
        assert_eq!(children(client).await, expected);
    }
    let daemon_sets: Api<DaemonSet> = Api::namespaced(client.clone(), "default");
    let settled = daemon_sets.get(NAME).await.unwrap().resource_version();
    pass(&context).await;
    assert_eq!(daemon_sets.get(NAME).await.unwrap().resource_version(), settled);
    change(client, json!({"proxy": null})).await;
    pass(&context).await;
    assert!(daemon_sets.get_opt(NAME).await.unwrap().is_none());
}

async fn one_of_others_is_kept(client: &Client, context: &Arc<Context>) {
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}});
    let theirs = json!({"metadata": {"name": NAME, "labels": {"covey.io/cluster": "prod"}},
        "spec": {"selector": {"matchLabels": labels}, "template": template}});
    let theirs = serde_json::from_value(theirs).unwrap();
    let before = deployments(client).create(&PostParams::default(), &theirs).await.unwrap();
    // A restarted operator does not know what it has deleted.
    pass(&super::passes::context(client)).await;
    assert_eq!(deployments(client).get(NAME).await.unwrap().uid(), before.uid());
    change(client, json!({"proxy": {}})).await;
    let error = Box::pin(reconcile(context, "default", "prod")).await.unwrap_err();
    assert!(error.to_string().contains("Deployment prod-proxy exists and does not belong to this cluster"), "{error}");
    assert_eq!(condition(client, "Ready").await.reason, "NameTaken");
    assert_eq!(deployments(client).get(NAME).await.unwrap().spec, before.spec);
    deployments(client).delete(NAME, &DeleteParams::default()).await.unwrap();
    pass(context).await;
    assert!(!deployments(client).get(NAME).await.unwrap().owner_references().is_empty());
}
