//! Reconciles an `MqttUser` whose cluster does not exist, or does not admit it. The reconcile of a cluster handles all other
//! users, at once, because they form one document.

use std::sync::Arc;

use covey_crds::condition::{OF_USER, READY, reason};
use covey_crds::{MqttCluster, MqttUser, MqttUserStatus};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt as _};

use super::{credentials, guest};
use crate::conditions::{Draft, merge};
use crate::context::Context;

/// Sets reason `ClusterNotFound` or `NotAdmitted` if no cluster takes the user.
///
/// # Errors
/// If a request to the API server fails.
pub async fn reconcile(user: &MqttUser, context: &Arc<Context>) -> Result<(), kube::Error> {
    // First: its version is the precondition of the write, so a status that a cluster writes meanwhile stays.
    let users: Api<MqttUser> = Api::namespaced(context.client.clone(), &user.namespace().unwrap_or_default());
    let Some(mut live) = users.get_opt(&user.name_any()).await? else { return Ok(()) };
    if has_cluster(&live, context).await? {
        return Ok(());
    }
    let status = status(&live, Timestamp::now());
    if live.status.as_ref() != Some(&status) {
        let is_news = super::status::is_news(live.status.as_ref(), &status, false);
        live.status = Some(status);
        let written = context.write_status(&live).await?;
        if is_news {
            super::tell(context, &written).await;
        }
    }
    Ok(())
}

async fn has_cluster(user: &MqttUser, context: &Context) -> Result<bool, kube::Error> {
    let name = &user.spec.cluster_ref.name;
    let clusters: Api<MqttCluster> = Api::namespaced(context.client.clone(), user.cluster_namespace());
    let Some(from) = user.guest_from() else { return Ok(clusters.get_metadata_opt(name).await?.is_some()) };
    if !context.watches_all() || guest::problem(user).is_some() {
        return Ok(false);
    }
    let namespace = Api::<Namespace>::all(context.client.clone()).get_metadata(from).await?;
    Ok(clusters.get_opt(name).await?.is_some_and(|cluster| guest::admits(&cluster, namespace.labels())))
}

/// Returns why a guest is not admitted. It does not tell which clusters other namespaces have.
fn not_admitted(user: &MqttUser) -> String {
    guest::problem(user).unwrap_or_else(|| {
        format!(
            "MqttCluster {}/{} does not exist, its acl.namespaceSelector does not select this namespace, or the operator \
             does not watch all namespaces",
            user.cluster_namespace(),
            user.spec.cluster_ref.name
        )
    })
}

fn status(user: &MqttUser, now: Timestamp) -> MqttUserStatus {
    let before = user.status.clone().unwrap_or_default();
    let cluster = &user.spec.cluster_ref.name;
    let (reason, message) = match user.guest_from() {
        Some(_) => (reason::NOT_ADMITTED, not_admitted(user)),
        None => (reason::CLUSTER_NOT_FOUND, format!("MqttCluster {cluster} does not exist in this namespace")),
    };
    let draft = Draft::new(READY, Some(false), reason, message);
    MqttUserStatus {
        observed_generation: user.metadata.generation,
        secret: credentials::secret_name(user),
        conditions: merge(&before.conditions, &OF_USER, vec![draft], user.metadata.generation, now),
        ..MqttUserStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::user;

    #[test]
    fn a_user_without_a_cluster_says_so_once() {
        let mut user = user("a", "acl: []");
        let first = status(&user, Timestamp::UNIX_EPOCH);
        assert_eq!(first.conditions[0].reason, "ClusterNotFound");
        assert!(first.conditions[0].message.contains("MqttCluster mosaic"));
        user.status = Some(first.clone());
        assert_eq!(status(&user, Timestamp::from_second(99).unwrap()), first);
    }
}
