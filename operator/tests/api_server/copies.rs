//! `publishSecret`: where copies of a generated Secret appear, when they go, and what is never copied, replaced or deleted.

use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};

use super::guests::{change, create_secret, label, says};
use super::passes::{create_cluster, create_user};
use super::process::Process;
use super::real::secret;
use super::{started, until, users};

const COPY: &str = "default.worker-mqtt";

fn publish(targets: &[&str]) -> Value {
    json!({"publishSecret": {"targetNamespaces": targets}})
}

fn secrets(client: &Client, namespace: &str) -> Api<Secret> {
    Api::namespaced(client.clone(), namespace)
}

async fn gone(client: &Client, namespace: &str) {
    until(&format!("the deletion in {namespace}"), async || secret(client, namespace, COPY).await.is_none()).await;
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_generated_secret_is_copied_while_both_sides_want_it_and_no_other_is_touched() {
    let server = started().await;
    let client = &server.client;
    let consent = || json!({"secrets-from.covey.io/default": "true"});
    for namespace in ["apps", "jobs", "taken"] {
        label(client, namespace, consent()).await;
    }
    label(client, "shy", json!({"secrets-from.covey.io/another": "true", "secrets-from.covey.io/default": "no"})).await;
    let forged = json!({"covey.io/copy-from": "default", "covey.io/copy-of": "worker"});
    let foreign = create_secret(client, "taken", COPY, forged).await;
    create_cluster(client, json!({"replicas": 1})).await;
    create_user(client, "worker", publish(&["shy", "taken", "apps", "jobs"])).await;
    let mut operator = Process::start(&server, "first");
    says(client, "default/worker", "namespace shy: it does not exist, or lacks the label").await;
    says(client, "default/worker", "namespace taken: Secret default.worker-mqtt exists").await;
    assert_eq!(secret(client, "shy", COPY).await, None);
    Box::pin(a_copy_follows_the_generated_secret(client)).await;
    Box::pin(no_secret_of_others_is_copied(client)).await;

    label(client, "shy", consent()).await;
    until("the copy after the consent", async || secret(client, "shy", COPY).await.is_some()).await;
    change(client, "default/worker", publish(&["shy", "apps"])).await.unwrap();
    gone(client, "jobs").await;
    says(client, "default/worker", "Copied").await;
    label(client, "shy", json!({})).await;
    gone(client, "shy").await;
    label(client, "shy", consent()).await;
    until("the copy after the second consent", async || secret(client, "shy", COPY).await.is_some()).await;
    Box::pin(a_consent_is_withdrawn_while_the_user_cannot_be_parsed(client)).await;

    operator.signal("TERM");
    assert!(operator.end().await);
    assert!(secret(client, "apps", COPY).await.is_some());
    users(client).delete("worker", &DeleteParams::default()).await.unwrap();
    let _operator = Process::start(&server, "second");
    gone(client, "apps").await;
    assert_eq!(secret(client, "taken", COPY).await, Some(foreign));
}

async fn a_copy_follows_the_generated_secret(client: &Client) {
    let data = async |namespace: &str, name: &str| secret(client, namespace, name).await?.data;
    let first = data("default", "worker-mqtt").await;
    assert_eq!(data("apps", COPY).await, first);
    secrets(client, "default").delete("worker-mqtt", &DeleteParams::default()).await.unwrap();
    until("a new password", async || data("apps", COPY).await != first).await;
    let second = data("default", "worker-mqtt").await;
    assert_eq!(data("apps", COPY).await, second);

    let added = Patch::Merge(json!({"stringData": {"database": "not for others"}}));
    secrets(client, "default").patch("worker-mqtt", &PatchParams::default(), &added).await.unwrap();
    secrets(client, "apps").delete(COPY, &DeleteParams::default()).await.unwrap();
    until("a deleted copy", async || data("apps", COPY).await.is_some()).await;
    assert_eq!(data("apps", COPY).await, second);
}

async fn a_consent_is_withdrawn_while_the_user_cannot_be_parsed(client: &Client) {
    let rules = |max_qos| json!({"acl": [{"allow": ["Publish"], "topics": ["a"], "maxQos": max_qos}]});
    let odd = Patch::Merge(json!({"spec": rules(json!(1.000_000_000_1))}));
    let stored = users(client).patch("worker", &PatchParams::default(), &odd).await;
    assert!(matches!(stored, Err(kube::Error::SerdeError(_))), "it is stored, and cannot be parsed: {stored:?}");
    label(client, "shy", json!({})).await;
    gone(client, "shy").await;
    change(client, "default/worker", rules(json!(1))).await.unwrap();
}

async fn no_secret_of_others_is_copied(client: &Client) {
    // It has the name and the label that a generated one would have.
    create_secret(client, "default", "bank-mqtt", json!({"covey.io/user": "bank"})).await;
    create_user(client, "bank", publish(&["apps"])).await;
    says(client, "default/bank", "the operator has not generated its password").await;
    assert_eq!(secret(client, "apps", "default.bank-mqtt").await, None);
    let brought = json!({"authentication": {"password": {"generate": null, "secretRef": {"name": "bank-mqtt"}}}});
    assert!(change(client, "default/bank", brought).await.unwrap_err().contains("needs a generated password"));
    assert!(change(client, "default/bank", publish(&["../apps"])).await.unwrap_err().contains("should match"));
}
