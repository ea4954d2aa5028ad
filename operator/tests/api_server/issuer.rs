//! The API server refuses the keys of ServiceAccount tokens, or answers with something else.

use axum::http::Request;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::Client;
use kube::api::{Api, DeleteParams};
use kube::client::Body;
use serde_json::json;

use super::passes::{context_with, create_cluster, create_user, document, pass, user_condition};
use super::{rights, started, until};

const KEYS: &str = "/openid/v1/jwks";

/// Returns the operator's client, which gets `answer` in place of the keys.
fn deceived(administrator: &Client, answer: &'static str) -> Client {
    let operator = rights::operator(administrator);
    let service = tower::service_fn(move |request: Request<Body>| {
        let operator = operator.clone();
        async move {
            let is_for_keys = request.uri().path() == KEYS;
            let response = operator.send(request).await?;
            Ok::<_, kube::Error>(if is_for_keys { response.map(|_| Body::from(Vec::from(answer))) } else { response })
        }
    });
    Client::new(service, rights::RELEASE_NAMESPACE)
}

/// Runs a pass of a new operator. Returns the number of users that MqttUserNotReady reads.
async fn not_applied(operator: Client) -> String {
    let context = context_with(operator);
    pass(&context).await;
    let metrics = String::from_utf8(context.metrics.render().unwrap()).unwrap();
    let series = r#"mqtt_operator_cluster_users_not_applied{mqtt_cluster="prod",namespace="default"} "#;
    metrics.lines().find_map(|line| line.strip_prefix(series)).unwrap().to_owned()
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn without_usable_keys_of_the_api_server_no_new_user_is_admitted_and_that_is_reported() {
    let server = started().await;
    let client = &server.client;
    let account = || json!({"authentication": {"serviceAccount": {"name": "worker"}}});
    create_cluster(client, json!({"replicas": 1})).await;
    create_user(client, "known", account()).await;
    assert_eq!(not_applied(rights::operator(client)).await, "0");
    let before = document(client).await;
    assert!(before.user("known").is_some());

    create_user(client, "new", account()).await;
    let is_closed = async |operator: Client, part: &str| {
        assert_eq!(not_applied(operator).await, "2", "{part}");
        assert_eq!(document(client).await, before, "the last keys stay, and the new user is left out");
        for (user, effect) in [("known", "stays in force"), ("new", "no client can log in")] {
            let ready = user_condition(client, user).await;
            assert_eq!((ready.status.as_str(), ready.reason.as_str()), ("False", "KeysUnavailable"));
            assert!(ready.message.contains(part) && ready.message.contains(effect), "{}", ready.message);
        }
    };
    is_closed(deceived(client, "<html>"), KEYS).await;
    is_closed(deceived(client, r#"{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}"#), "no public key").await;

    let bindings: Api<ClusterRoleBinding> = Api::all(client.clone());
    bindings.delete("system:service-account-issuer-discovery", &DeleteParams::default()).await.unwrap();
    let keys = || Request::get(KEYS).body(vec![]).unwrap();
    until("the loss of the right", async || rights::operator(client).request_text(keys()).await.is_err()).await;
    is_closed(rights::operator(client), "forbidden").await;

    assert_eq!(not_applied(client.clone()).await, "0", "an operator that may read them");
    assert!(document(client).await.user("new").is_some());
}
