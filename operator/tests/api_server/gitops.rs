//! The health script of docs/gitops.md, run with the status that the operator writes.

use std::process::Command;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use kube::core::{DynamicObject, GroupVersionKind};
use kube::discovery::ApiResource;
use serde_json::{Value, json};

use super::passes::{condition, context, create_cluster, create_user, pass};
use super::{broker, clusters, started};

/// Returns the script of the page.
fn script() -> String {
    let page = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/gitops.md");
    let text = std::fs::read_to_string(page).unwrap();
    let (_, script) = text.split_once("```lua\n").unwrap();
    script.split_once("```").unwrap().0.to_owned()
}

/// Returns a value as an expression of Lua.
fn lua(value: &Value) -> String {
    match value {
        Value::Null => "nil".into(),
        // A text in JSON is one in Lua, except that Lua has other escapes than \u.
        Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
        Value::Array(items) => format!("{{{}}}", items.iter().map(lua).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| format!("[{}] = {}", json!(name), lua(value)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
    }
}

async fn health(client: &Client, kind: &str, name: &str) -> String {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("covey.io", "v1alpha1", kind));
    let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), "default", &resource);
    let object = lua(&serde_json::to_value(api.get(name).await.unwrap()).unwrap());
    let program = format!(
        "obj = {object}\nlocal function health()\n{}\nend\nlocal found = health()\nassert(found.message)\nprint(found.status)",
        script()
    );
    let output = Command::new("lua5.4").args(["-e", &program]).output().expect("the Debian package lua5.4");
    assert!(output.status.success(), "{}\n{program}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

async fn change(client: &Client, spec: Value) {
    let patch = Patch::Merge(json!({"spec": spec}));
    clusters(client).patch("prod", &PatchParams::default(), &patch).await.unwrap();
}

/// What the StatefulSet controller writes when the pod has the current template.
async fn run_the_current_template(client: &Client) {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    let status = json!({"status": {"replicas": 1, "observedGeneration": 99, "updateRevision": "now"}});
    sets.patch_status("prod", &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let label = json!({"metadata": {"labels": {"controller-revision-hash": "now"}}});
    pods.patch("prod-0", &PatchParams::default(), &Patch::Merge(label)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN and lua5.4"]
async fn argo_cd_sees_the_health_of_clusters_and_users() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 1})).await;
    create_user(client, "worker", json!({})).await;
    assert_eq!(health(client, "MqttCluster", "prod").await, "Progressing", "no status");
    let context = context(client);
    pass(&context).await;
    assert_eq!(health(client, "MqttCluster", "prod").await, "Progressing", "it is formed");
    assert_eq!(health(client, "MqttUser", "worker").await, "Progressing");
    let _node = broker::start(client, 0, "").await;
    run_the_current_template(client).await;
    for _ in 0..4 {
        pass(&context).await;
    }
    assert_eq!(health(client, "MqttCluster", "prod").await, "Healthy");
    assert_eq!(health(client, "MqttUser", "worker").await, "Healthy");

    let pods: Api<Pod> = Api::namespaced(client.clone(), "default");
    let label = json!({"metadata": {"labels": {"controller-revision-hash": "earlier"}}});
    pods.patch("prod-0", &PatchParams::default(), &Patch::Merge(label)).await.unwrap();
    pass(&context).await;
    assert_eq!(condition(client, "Ready").await.reason, "Rolling");
    assert_eq!(health(client, "MqttCluster", "prod").await, "Progressing");
    run_the_current_template(client).await;

    change(client, json!({"podTemplate": {"spec": {"hostNetwork": true}}})).await;
    assert_eq!(health(client, "MqttCluster", "prod").await, "Progressing", "the operator has not seen it");
    pass(&context).await;
    assert_eq!(health(client, "MqttCluster", "prod").await, "Degraded");
    change(client, json!({"podTemplate": null, "paused": true})).await;
    pass(&context).await;
    assert_eq!(health(client, "MqttCluster", "prod").await, "Suspended");

    create_user(client, "press", json!({"authentication": {"password": {"secretRef": {"name": "none"}}}})).await;
    pass(&context).await;
    assert_eq!(health(client, "MqttUser", "press").await, "Degraded");
}
