//! The peer authority is replaced while the nodes read their files late, one after the other.

use covey_contract::names;
use covey_operator::cluster::reconcile::reconcile;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use super::passes::{condition, context, create_cluster, create_user, pass};
use super::{broker, clusters, started};

async fn trusted(client: &Client) -> String {
    let secret = Api::<Secret>::namespaced(client.clone(), "default").get("prod-peer-tls").await.unwrap();
    String::from_utf8(secret.data.unwrap()[names::TLS_CA].0.clone()).unwrap()
}

async fn ask_for_rotation(client: &Client) {
    let ask = Patch::Merge(json!({"metadata": {"annotations": {names::ANNOTATION_ROTATE_CA: "1"}}}));
    clusters(client).patch("prod", &PatchParams::default(), &ask).await.unwrap();
}

async fn rotation(client: &Client) -> Option<String> {
    clusters(client).get("prod").await.unwrap().status.unwrap().certificates.unwrap().rotation
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn an_authority_is_replaced_while_the_operator_reaches_every_node() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 3})).await;
    let operator = context(client);
    pass(&operator).await;
    let mut nodes = vec![];
    for ordinal in 0..3 {
        nodes.push(broker::start(client, ordinal, "").await);
    }
    for _ in 0..4 {
        pass(&operator).await;
    }
    assert_eq!(condition(client, "Ready").await.reason, "AllNodesReady");
    let first = trusted(client).await;
    ask_for_rotation(client).await;

    let mut phases = vec![];
    for _ in 0..4 {
        for node in &mut nodes {
            pass(&operator).await;
            phases.extend(rotation(client).await);
            // One that has just started has neither a certificate nor open connections.
            pass(&context(client)).await;
            assert_eq!(condition(client, "Ready").await.reason, "AllNodesReady", "{phases:?}");
            node.read_certificates(client).await;
        }
    }
    pass(&operator).await;
    phases.dedup();
    assert_eq!((phases, rotation(client).await), (vec!["TrustNew".into(), "ReplaceCertificates".into()], None));
    let last = trusted(client).await;
    assert!(last != first && last.matches("BEGIN").count() == 1, "{last}");
    let metrics = String::from_utf8(operator.metrics.render().unwrap()).unwrap();
    let series = "mqtt_operator_certificate_expiry_timestamp_seconds{certificate=\"authority\"";
    assert!(metrics.contains(series), "{metrics}");
    for _ in 0..3 {
        pass(&operator).await;
    }
    assert_eq!(trusted(client).await, last, "the annotation asks once");
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_new_operator_reaches_the_nodes_although_their_certificates_cannot_be_written() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 1})).await;
    pass(&context(client)).await;
    let node = broker::start(client, 0, "").await;
    pass(&context(client)).await;
    let (secrets, params) = (Api::<Secret>::namespaced(client.clone(), "default"), PatchParams::default());
    secrets.patch("prod-peer-tls", &params, &Patch::Merge(json!({"immutable": true}))).await.unwrap();
    ask_for_rotation(client).await;
    create_user(client, "press", json!({})).await;
    let failed = Box::pin(reconcile(&context(client), "default", "prod")).await.unwrap_err();
    assert!(failed.to_string().contains("prod-peer-tls"), "{failed}");
    assert_eq!(node.state.lock().users, ["press"]);
}
