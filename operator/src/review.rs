//! The controller of `MqttAccessReview`s: it passes the question on to the brokers, and deletes the object after five minutes.
//!
//! Invariant: each generation of a review is answered once. A failure is an answer too, so no review keeps the brokers busy.

use std::future::ready;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::proto::{Attempt, ReviewReply, ReviewRequest};
use covey_crds::{AclRule, MqttAccessReview, MqttAccessReviewSpec, MqttAccessReviewStatus};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use kube::api::{DeleteParams, Preconditions};
use kube::core::DeserializeGuard;
use kube::runtime::controller::{self, Action, Config};
use kube::runtime::{Controller, watcher};
use kube::{Api, ResourceExt};

use crate::context::Context;
use crate::controllers::RETRY;
use crate::inspect::Brokers;

/// Name of the controller in logs and metrics.
const CONTROLLER: &str = "mqttaccessreview";
/// Age at which a review is deleted.
const LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// Time to find and ask the brokers.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Reviews that are answered at a time.
const CONCURRENCY: u16 = 2;

/// Answers the reviews of `api` until the future is dropped.
pub(crate) fn run(api: Api<DeserializeGuard<MqttAccessReview>>, context: Arc<Context>) -> BoxFuture<'static, ()> {
    let metrics = context.metrics.clone();
    let config = Config::default().concurrency(CONCURRENCY);
    let results = Controller::new(api, watcher::Config::default()).with_config(config).run(
        |review, context| async move { reconcile_watched(&review, &context).await },
        |review, error, _| {
            let (namespace, name) = (review.namespace(), review.name_any());
            tracing::warn!(controller = CONTROLLER, namespace, name, %error, "reconcile failed");
            Action::requeue(RETRY)
        },
        context,
    );
    Box::pin(results.for_each(move |result| {
        if let Err(controller::Error::QueueError(error)) = result {
            tracing::warn!(controller = CONTROLLER, %error, "watch failed; it is tried again");
            metrics.watch_failed(CONTROLLER);
        }
        ready(())
    }))
}

/// A review that cannot be parsed gets no answer, and is deleted after [`LIFETIME`]. The API server accepts 1.0000000001 as an integer, for example.
async fn reconcile_watched(
    review: &DeserializeGuard<MqttAccessReview>,
    context: &Context,
) -> Result<Action, kube::Error> {
    match &review.0 {
        Ok(review) => reconcile(review, context, Timestamp::now()).await,
        Err(error) => {
            let (namespace, name) = (review.namespace(), review.name_any());
            tracing::warn!(controller = CONTROLLER, namespace, name, %error, "failed to parse a review; it gets no answer");
            Ok(delete_if_old(review, context, Timestamp::now())
                .await?
                .map_or_else(Action::await_change, Action::requeue))
        }
    }
}

/// Deletes a review that is [`LIFETIME`] old at `now`. Otherwise returns the time that it has left.
async fn delete_if_old(
    review: &impl ResourceExt,
    context: &Context,
    now: Timestamp,
) -> Result<Option<Duration>, kube::Error> {
    let left = LIFETIME - now.duration_since(review.creation_timestamp().map_or(now, |time| time.0));
    if left.is_positive() {
        return Ok(Some(left.unsigned_abs()));
    }
    let same = DeleteParams::default().preconditions(Preconditions { uid: review.uid(), resource_version: None });
    let namespace = review.namespace().unwrap_or_default();
    let reviews = Api::<DeserializeGuard<MqttAccessReview>>::namespaced(context.client.clone(), &namespace);
    reviews.delete(&review.name_any(), &same).await?;
    Ok(None)
}

/// Answers a review unless it has its answer, or deletes it if it is five minutes old at `now`.
///
/// # Errors
/// If the review cannot be written or deleted.
pub async fn reconcile(review: &MqttAccessReview, context: &Context, now: Timestamp) -> Result<Action, kube::Error> {
    let namespace = review.namespace().unwrap_or_default();
    let Some(left) = delete_if_old(review, context, now).await? else { return Ok(Action::await_change()) };
    let observed_generation = review.metadata.generation;
    if review.status.as_ref().is_none_or(|status| status.observed_generation != observed_generation) {
        // It reads keys and answers that the owner of the namespace controls.
        let asking = AssertUnwindSafe(ask(context, &namespace, &review.spec)).catch_unwind();
        let asking =
            asking.map(|answer| answer.unwrap_or_else(|_| Err("the operator has panicked; see its log".to_owned())));
        let asked = tokio::time::timeout(TIMEOUT, asking).await;
        let status = match asked.unwrap_or_else(|_| Err("the brokers were not found in time".to_owned())) {
            Ok(reply) => MqttAccessReviewStatus {
                observed_generation,
                allowed: Some(reply.allowed),
                explanation: reply.explanation.trim_end().to_owned(),
                affected_clients: review.spec.proposed_rules.is_some().then_some(reply.affected_clients),
                affected_client_ids: reply.affected_client_ids,
            },
            Err(explanation) => MqttAccessReviewStatus { observed_generation, explanation, ..Default::default() },
        };
        context.write_status(&MqttAccessReview { status: Some(status), ..review.clone() }).await?;
    }
    Ok(Action::requeue(left))
}

/// Returns the answer of the brokers, or a sentence that says why there is none.
async fn ask(context: &Context, namespace: &str, spec: &MqttAccessReviewSpec) -> Result<ReviewReply, String> {
    let request = ReviewRequest {
        username: spec.username.clone(),
        client_id: spec.client_id.clone(),
        address: spec.address.clone(),
        attempt: Some(Attempt {
            is_subscription: spec.action == covey_crds::Action::Subscribe,
            topic: spec.topic.clone(),
            qos: spec.qos.into(),
            retain: spec.retain,
        }),
        proposed_rules: spec.proposed_rules.as_deref().map(to_json).transpose()?.map(Into::into),
    };
    let asked =
        async { Brokers::find(&context.client, namespace, &spec.cluster_ref.name).await?.review(&request).await };
    asked.await.map_err(|error| error.to_string())
}

fn to_json(rules: &[AclRule]) -> Result<Vec<u8>, String> {
    // The brokers know whether the user has a pattern of client ids.
    let rules = rules.iter().map(|rule| rule.to_access(true)).collect::<Result<Vec<_>, _>>()?;
    serde_json::to_vec(&rules).map_err(|error| error.to_string())
}
