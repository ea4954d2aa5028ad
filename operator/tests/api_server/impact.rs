//! A change that cuts many connected clients waits for approval. The operator runs as a process, so its passes can be narrow.

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};

use super::passes::{approve_removal, condition, create_cluster, create_user, user_condition};
use super::process::Process;
use super::{broker, started, until, users};

fn allowing(topics: &[&str]) -> Value {
    json!({"acl": [{"allow": ["Subscribe"], "topics": topics}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_change_that_cuts_many_clients_waits_for_approval_and_no_other_change_does() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 1})).await;
    for name in ["fleet", "worker"] {
        create_user(client, name, allowing(&["a"])).await;
    }
    let mut operator = Process::start(&server, "operator");
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), "default");
    until("the StatefulSet", async || sets.get_opt("prod").await.unwrap().is_some()).await;
    let node = broker::start(client, 0, "").await;
    node.state.lock().clients = [("fleet".into(), 51), ("worker".into(), 50)].into();
    let topics = |name: &str| Some(node.state.lock().document.as_ref()?.user(name)?.rules[0].topics.join(" "));
    let allow = async |name: &str, topics: &[&str]| {
        let patch = Patch::Merge(json!({"spec": allowing(topics)}));
        users(client).patch(name, &PatchParams::default(), &patch).await.unwrap();
    };
    let has = async |name: &str, wanted: &str| until(wanted, async || topics(name).as_deref() == Some(wanted)).await;
    let says =
        async |part: &str| until(part, async || condition(client, "AclSynced").await.message.contains(part)).await;
    has("fleet", "a").await;
    allow("fleet", &["a", "more"]).await;
    has("fleet", "a more").await;

    allow("fleet", &["a"]).await;
    says("1 users keep their former rules").await;
    assert_eq!(condition(client, "AclSynced").await.reason, "AclChangeHeld");
    until("the user's status", async || user_condition(client, "fleet").await.reason == "AclChangeHeld").await;
    allow("worker", &["b"]).await;
    has("worker", "b").await;
    assert_eq!(topics("fleet").as_deref(), Some("a more"));
    approve_removal(client).await;
    has("fleet", "a").await;

    users(client).delete("fleet", &DeleteParams::default()).await.unwrap();
    says("1 users have no MqttUser").await;
    assert!(topics("fleet").is_some());
    approve_removal(client).await;
    until("the removal", async || topics("fleet").is_none()).await;
    says("every node enforces").await;
    operator.signal("TERM");
    assert!(operator.end().await);
}
