//! Objects that a backup tool puts back.

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use serde_json::json;

use super::passes::{approve_removal, context, create_cluster, create_user, document, pass};
use super::{clusters, started, until, users};

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn an_older_copy_of_the_access_secret_brings_no_deleted_user_back() {
    let server = started().await;
    let client = &server.client;
    create_cluster(client, json!({"replicas": 1})).await;
    let names: Vec<String> = (0..12).map(|number| format!("user-{number}")).collect();
    for name in &names {
        create_user(client, name, json!({})).await;
    }
    let context = context(client);
    until("all users", async || {
        pass(&context).await;
        document(client).await.users.len() == names.len()
    })
    .await;
    let secrets = Api::<Secret>::namespaced(client.clone(), "default");
    let mut copy = secrets.get("prod-access").await.unwrap();
    for name in &names {
        users(client).delete(name, &DeleteParams::default()).await.unwrap();
    }
    pass(&context).await;
    approve_removal(client).await;
    pass(&context).await;
    assert_eq!(document(client).await.users.len(), 0);

    let withdrawn = Patch::Merge(json!({"metadata": {"annotations": {"covey.io/approve-access": null}}}));
    clusters(client).patch("prod", &PatchParams::default(), &withdrawn).await.unwrap();
    pass(&context).await;
    copy.metadata.resource_version = None;
    secrets.replace("prod-access", &PostParams::default(), &copy).await.unwrap();
    pass(&context).await;
    assert_eq!(document(client).await.users.len(), 0);
}
