//! Objects of one namespace that must not stop the operator for the others.

use axum::http::Request;
use covey_contract::names::LABEL_USER;
use covey_operator::cluster::reconcile::reconcile;
use covey_operator::{Options, run_with};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::passes::{condition, context, create_cluster, pass};
use super::{broker, clusters, has_status, started, until, users};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_deeply_nested_cluster_stops_no_other() {
    let server = started().await;
    let client = &server.client;
    let nested = (0..200).fold(json!({}), |inner, _| json!({"a": inner}));
    let deep = json!({"apiVersion": "covey.io/v1alpha1", "kind": "MqttCluster", "metadata": {"name": "deep"},
        "spec": {"podTemplate": {"spec": nested}}});
    let stored = clusters(client).patch("deep", &PatchParams::apply("test"), &Patch::Apply(deep)).await;
    assert!(matches!(stored, Err(kube::Error::SerdeError(_))), "it is stored, and cannot be parsed: {stored:?}");
    assert_another_cluster_is_served(client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_cluster_with_a_time_out_of_range_stops_no_other() {
    let server = started().await;
    let client = &server.client;
    let late = json!({"apiVersion": "covey.io/v1alpha1", "kind": "MqttCluster", "metadata": {"name": "late"}, "spec": {"replicas": 1}});
    let created = clusters(client).patch("late", &PatchParams::apply("test"), &Patch::Apply(late)).await.unwrap();
    // The API server ignores a request that changes only times.
    let mut change = json!({"metadata": {"labels": {"a": "b"}, "managedFields": created.metadata.managed_fields}});
    change["metadata"]["managedFields"][0]["time"] = json!("9999-12-31T23:59:59Z");
    let stored = clusters(client).patch("late", &PatchParams::default(), &Patch::Merge(change)).await;
    assert!(matches!(stored, Err(kube::Error::SerdeError(_))), "it is stored, and cannot be parsed: {stored:?}");
    assert_another_cluster_is_served(client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_secret_with_a_byte_that_is_not_utf_8_stops_no_cluster() {
    let server = started().await;
    let client = &server.client;
    let user = json!({"apiVersion": "covey.io/v1alpha1", "kind": "MqttUser", "metadata": {"name": "ann"},
        "spec": {"clusterRef": {"name": "prod"}, "authentication": {"password": {"generate": true}}}});
    users(client).patch("ann", &PatchParams::apply("test"), &Patch::Apply(user)).await.unwrap();
    let mut secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "odd", "labels": {LABEL_USER: "ann"}}});
    let secrets = Api::<Secret>::namespaced(client.clone(), "default");
    secrets.patch("odd", &PatchParams::apply("test"), &Patch::Apply(&secret)).await.unwrap();
    secret["metadata"]["managedFields"] = json!([{"manager": "m", "operation": "Update", "apiVersion": "v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:?": {}}}]);
    let body = secret.to_string().bytes().map(|byte| if byte == b'?' { 0xFF } else { byte }).collect();
    let put = Request::put("/api/v1/namespaces/default/secrets/odd").header("content-type", "application/json");
    let stored = client.request_text(put.body(body).unwrap()).await;
    assert!(matches!(stored, Err(kube::Error::FromUtf8(_))), "it is stored, and cannot be parsed: {stored:?}");
    assert_another_cluster_is_served(client).await;
}

async fn assert_another_cluster_is_served(client: &Client) {
    create_cluster(client, json!({"replicas": 1})).await;
    let shutdown = CancellationToken::new();
    let options = Options { http: "127.0.0.1:0".parse().unwrap(), ..Options::default() };
    let operator = tokio::spawn(run_with(client.clone(), options, shutdown.clone()));
    until("the first pass", async || has_status(&clusters(client)).await).await;
    shutdown.cancel();
    operator.await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn neither_a_labelled_pod_nor_a_stateful_set_of_others_makes_a_cluster_huge() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 3})).await;
    let nodes = async || {
        // The name of the StatefulSet may be taken.
        drop(Box::pin(reconcile(&context(client), "default", "prod")).await);
        clusters(client).get("prod").await.unwrap().status.unwrap().nodes.len()
    };
    let labels = json!({"app": "other"});
    let pod = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "other", "image": "none"}]}});
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "prod"},
        "spec": {"replicas": 500, "selector": {"matchLabels": labels}, "template": pod}});
    let sets = Api::<StatefulSet>::namespaced(client.clone(), "default");
    sets.patch("prod", &PatchParams::apply("test"), &Patch::Apply(set)).await.unwrap();
    broker::make_pod(client, "prod", 400, broker::address()).await;
    assert_eq!(nodes().await, 3);
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_cluster_that_never_had_pods_holds_up_no_rollout_after_a_restart() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 3})).await;
    pass(&context(client)).await;
    assert_eq!(condition(client, "Ready").await.status, "False");
    let restarted = context(client);
    pass(&restarted).await;
    assert_eq!(restarted.fleet.enter(&("iot".to_owned(), "other".to_owned())), Ok(()));
}
