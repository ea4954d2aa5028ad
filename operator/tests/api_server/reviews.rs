//! `MqttAccessReview`s, with the roles of the chart and fake nodes.

use covey_contract::proto::inspect_server::{Inspect, InspectServer};
use covey_contract::proto::{DenialsReply, DenialsRequest, ReviewReply, ReviewRequest};
use covey_crds::MqttAccessReview;
use covey_operator::review::reconcile;
use covey_operator::{Options, run_with};
use jiff::SignedDuration;
use kube::ResourceExt as _;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::passes::{context, create_cluster, pass};
use super::{broker, rights, started, until};

/// A node with this ordinal and one affected client. Node 0 denies, and its explanation repeats the question.
pub(crate) struct Fake(u32);

pub(crate) fn service(ordinal: u32) -> InspectServer<Fake> {
    InspectServer::new(Fake(ordinal))
}

#[tonic::async_trait]
impl Inspect for Fake {
    async fn review(&self, request: Request<ReviewRequest>) -> Result<Response<ReviewReply>, Status> {
        let (explanation, affected_client_ids) = (format!("{:?}\n", request.get_ref()), vec![format!("c{}", self.0)]);
        Ok(Response::new(ReviewReply { allowed: self.0 > 0, explanation, affected_clients: 1, affected_client_ids }))
    }

    async fn denials(&self, _: Request<DenialsRequest>) -> Result<Response<DenialsReply>, Status> {
        Err(Status::unimplemented("not in these tests"))
    }
}

/// Creates a review of a cluster, and waits for its answer.
async fn answered(reviews: &Api<MqttAccessReview>, cluster: &str) -> MqttAccessReview {
    let review = json!({"metadata": {"name": cluster}, "spec": {
        "clusterRef": {"name": cluster}, "username": "worker", "action": "Subscribe", "topic": "jobs/a",
        "proposedRules": [{"allow": ["Subscribe"], "topics": ["jobs/b"]}],
    }});
    reviews.create(&PostParams::default(), &serde_json::from_value(review).unwrap()).await.unwrap();
    until("the answer", async || reviews.get(cluster).await.unwrap().status.is_some()).await;
    reviews.get(cluster).await.unwrap()
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_review_is_answered_once_by_all_nodes_and_deleted_after_five_minutes() {
    let server = started().await;
    let (client, context) = (&server.client, context(&server.client));
    create_cluster(client, json!({"replicas": 3})).await;
    pass(&context).await;
    let nodes = [broker::start(client, 0, "").await, broker::start(client, 1, "").await];
    broker::make_pod(client, "prod", 2, broker::address()).await;
    let options = Options { http: "127.0.0.1:0".parse().unwrap(), instance: Some("test".into()), ..Options::default() };
    let operator = tokio::spawn(run_with(rights::operator(client), options, CancellationToken::new()));
    let reviews = Api::namespaced(client.clone(), "default");

    let review = answered(&reviews, "prod").await;
    let status = review.status.as_ref().unwrap();
    assert_eq!((status.allowed, status.affected_clients), (Some(false), Some(2)), "{status:?}");
    assert_eq!(status.affected_client_ids, ["c0", "c1"]);
    for part in ["worker", "is_subscription: true", "jobs/a", "jobs/b", "no answer from prod-2"] {
        assert!(status.explanation.contains(part), "{part}: {status:?}");
    }
    let status = answered(&reviews, "absent").await.status.unwrap();
    assert!(status.allowed.is_none() && status.explanation.contains("not found"), "{status:?}");

    operator.abort();
    drop(nodes);
    for (seconds, left) in [(299, Some(&review)), (300, None)] {
        let now = review.creation_timestamp().unwrap().0 + SignedDuration::from_secs(seconds);
        reconcile(&review, &context, now).await.unwrap();
        assert_eq!(reviews.get_opt("prod").await.unwrap().as_ref(), left);
    }
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN"]
async fn a_review_that_cannot_be_parsed_holds_up_no_other() {
    let server = started().await;
    let reviews = Api::<MqttAccessReview>::namespaced(server.client.clone(), "default");
    let odd = json!({"apiVersion": "covey.io/v1alpha1", "kind": "MqttAccessReview", "metadata": {"name": "odd"}, "spec": {
        "clusterRef": {"name": "prod"}, "username": "worker", "action": "Subscribe", "topic": "jobs/a", "qos": 1.000_000_000_1,
    }});
    let stored = reviews.patch("odd", &PatchParams::apply("test"), &Patch::Apply(odd)).await;
    assert!(matches!(stored, Err(kube::Error::SerdeError(_))), "it is stored, and cannot be parsed: {stored:?}");
    let options = Options { http: "127.0.0.1:0".parse().unwrap(), ..Options::default() };
    let operator = tokio::spawn(run_with(server.client.clone(), options, CancellationToken::new()));
    assert!(answered(&reviews, "absent").await.status.unwrap().explanation.contains("not found"));
    operator.abort();
}
