//! Users in other namespaces than their cluster: who is admitted, and what a namespace cannot make the operator do for it.

use covey_contract::access::{Effect, Verifier};
use covey_crds::{MqttAcl, MqttUser};
use k8s_openapi::api::core::v1::{Namespace, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::Client;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use super::passes::{create_cluster, create_user, document};
use super::process::Process;
use super::real::{secret, text};
use super::{clusters, started, until};

/// Reason of a user that is in the document of a cluster without nodes.
const INCLUDED: &str = "NodesNotSynced";

/// Creates a namespace, or replaces its labels.
pub(crate) async fn label(client: &Client, namespace: &str, labels: Value) {
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": labels}});
    let namespaces: Api<Namespace> = Api::all(client.clone());
    namespaces.patch(namespace, &PatchParams::apply("test"), &Patch::Apply(object)).await.unwrap();
}

pub(crate) async fn create_secret(client: &Client, namespace: &str, name: &str, labels: Value) -> Secret {
    // As long as a generated password.
    let secret = json!({"metadata": {"name": name, "labels": labels}, "stringData": {"password": "x".repeat(32)}});
    let secrets = Api::namespaced(client.clone(), namespace);
    secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap()
}

/// Returns API and name of the user `<namespace>/<name>`.
fn locate<'a>(client: &Client, user: &'a str) -> (Api<MqttUser>, &'a str) {
    let (namespace, name) = user.split_once('/').unwrap();
    (Api::namespaced(client.clone(), namespace), name)
}

/// Creates a user of cluster `default/prod` with the name `<namespace>.<name>`, unless the spec says otherwise.
pub(crate) async fn create(client: &Client, user: &str, mut spec: Value) {
    let fields = spec.as_object_mut().unwrap();
    fields.entry("clusterRef").or_insert(json!({"name": "prod", "namespace": "default"}));
    fields.entry("username").or_insert(user.replace('/', ".").into());
    let (users, name) = locate(client, user);
    // An attempt to escape the denies for its namespace.
    let object = json!({"metadata": {"name": name, "labels": {"covey.io/namespace": "another"}}, "spec": spec});
    users.create(&PostParams::default(), &serde_json::from_value(object).unwrap()).await.unwrap();
}

pub(crate) async fn change(client: &Client, user: &str, spec: Value) -> Result<(), String> {
    let (users, name) = locate(client, user);
    let changed = users.patch(name, &PatchParams::default(), &Patch::Merge(json!({"spec": spec}))).await;
    changed.map(drop).map_err(|error| error.to_string())
}

/// Waits until a condition of the user has this reason, or this text in its message.
pub(crate) async fn says(client: &Client, user: &str, text: &str) {
    let (users, name) = locate(client, user);
    let has_text = |condition: &Condition| condition.reason == text || condition.message.contains(text);
    let conditions = async || users.get(name).await.unwrap().status.unwrap_or_default().conditions;
    until(&format!("{text:?} of {user}"), async || conditions().await.iter().any(has_text)).await;
}

async fn select(client: &Client, selector: Value) {
    let patch = Patch::Merge(json!({"spec": {"acl": {"namespaceSelector": selector}}}));
    clusters(client).patch("prod", &PatchParams::default(), &patch).await.unwrap();
}

async fn names(client: &Client) -> Vec<String> {
    document(client).await.users.iter().map(|user| user.name.clone()).collect()
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_guest_has_access_while_its_namespace_is_admitted_and_gets_nothing_of_others() {
    let server = started().await;
    let client = &server.client;
    label(client, "press", json!({"mqtt": "prod"})).await;
    label(client, "paint", json!({})).await;
    create_cluster(client, json!({"replicas": 1})).await;
    // Older than the user whose name it wants.
    create(client, "press/squatter", json!({"username": "worker"})).await;
    create(client, "press/worker", json!({})).await;
    create(client, "paint/worker", json!({})).await;
    let _operator = Process::start(&server, "operator");
    create_user(client, "worker", json!({})).await;
    says(client, "press/worker", "NotAdmitted").await;
    says(client, "default/worker", INCLUDED).await;
    assert_eq!(names(client).await, ["worker"], "without a selector");

    select(client, json!({"matchLabels": {"mqtt": "prod"}})).await;
    says(client, "press/worker", INCLUDED).await;
    let own = secret(client, "press", "worker-mqtt").await.unwrap();
    assert_eq!([text(&own, "username"), text(&own, "host")], ["press.worker", "prod.default.svc"]);
    assert!(document(client).await.user("press.worker").unwrap().source.starts_with(&own.metadata.uid.unwrap()));
    let moved = change(client, "press/worker", json!({"clusterRef": {"namespace": null}})).await;
    assert!(moved.unwrap_err().contains("clusterRef cannot change"));

    Box::pin(nothing_of_others_is_taken(client)).await;
    Box::pin(only_the_cluster_has_shared_rules(client)).await;
    assert_eq!(names(client).await, ["press.pod", "press.worker", "worker"]);
    assert_eq!(secret(client, "paint", "worker-mqtt").await, None);

    label(client, "paint", json!({"mqtt": "prod"})).await;
    label(client, "press", json!({})).await;
    until("the other namespace", async || names(client).await == ["paint.late", "paint.worker", "worker"]).await;
    says(client, "press/worker", "NotAdmitted").await;
    says(client, "paint/worker", INCLUDED).await;
    select(client, Value::Null).await;
    until("the end of all guests", async || names(client).await == ["worker"]).await;
    says(client, "paint/worker", "NotAdmitted").await;
}

async fn nothing_of_others_is_taken(client: &Client) {
    let from = |secret: &str| json!({"authentication": {"password": {"secretRef": {"name": secret}}}});
    create_secret(client, "default", "private", json!({"covey.io/user": "thief"})).await;
    create_secret(client, "press", "hidden", json!({"covey.io/user": "thief"})).await;
    for (user, spec, answer) in [
        ("paint/late", json!({}), "NotAdmitted"),
        ("press/prefix", json!({"username": "pressure.worker"}), "must begin with \"press.\""),
        ("press/device", json!({"authentication": {"x509": {"dnsName": "device.example"}}}), "x509 cannot be used"),
        ("press/home", json!({"clusterRef": {"name": "prod"}}), "ClusterNotFound"),
        ("default/away", json!({"clusterRef": {"name": "prod", "namespace": "press"}}), "NotAdmitted"),
        ("press/thief", from("private"), "SecretMissing"),
        ("default/thief", from("press/hidden"), "SecretMissing"),
        ("press/pod", json!({"authentication": {"serviceAccount": {"name": "app"}}}), INCLUDED),
    ] {
        create(client, user, spec).await;
        says(client, user, answer).await;
    }
    let document = document(client).await;
    let Verifier::ServiceAccount(account) = &document.user("press.pod").unwrap().verifiers[0] else { panic!() };
    assert_eq!([&account.subject, &account.audience], ["system:serviceaccount:press:app", "covey://default/prod"]);
}

async fn only_the_cluster_has_shared_rules(client: &Client) {
    let of_press = json!({"matchLabels": {"covey.io/namespace": "press"}});
    for (namespace, effect, selector) in [("press", "allow", json!({})), ("default", "deny", of_press)] {
        let rules = json!([{effect: ["Subscribe"], "topics": ["payroll/#"]}]);
        let spec = json!({"clusterRef": {"name": "prod"}, "subjects": {"userSelector": selector}, "rules": rules});
        let acl = serde_json::from_value(json!({"metadata": {"name": effect}, "spec": spec})).unwrap();
        Api::<MqttAcl>::namespaced(client.clone(), namespace).create(&PostParams::default(), &acl).await.unwrap();
    }
    change(client, "press/worker", json!({"acl": [{"allow": ["Subscribe"], "topics": ["#"]}]})).await.unwrap();
    let effects = async |user: &str| -> Vec<Effect> {
        document(client).await.user(user).unwrap().rules.iter().map(|rule| rule.effect).collect()
    };
    until("the rules of the guest", async || effects("press.worker").await == [Effect::Allow, Effect::Deny]).await;
    assert_eq!(effects("worker").await, []);
}
