//! Deletes children that the cluster no longer needs, of kinds of which it has a varying number.

use std::collections::BTreeSet;
use std::fmt::Debug;

use covey_contract::names;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::Service;
use kube::api::{DeleteParams, ListParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;

use super::build::Children;
use super::ownership::{Ownership, ownership_of};

/// Deletes the objects of the cluster whose names are not in `needed`. `wanted` is any child of the kind: it says whose
/// objects are deleted. Objects of others are kept even if they have its labels.
///
/// # Errors
/// If a request fails. Earlier deletions of the same call remain.
pub(crate) async fn delete<K>(client: &Client, wanted: &K, needed: &BTreeSet<String>) -> Result<(), kube::Error>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let api: Api<K> = Api::namespaced(client.clone(), &wanted.namespace().unwrap_or_default());
    let cluster = wanted.labels().get(names::LABEL_CLUSTER).map(String::as_str).unwrap_or_default();
    let of_cluster = ListParams::default().labels(&format!("{}={cluster}", names::LABEL_CLUSTER));
    for live in api.list(&of_cluster).await? {
        let name = live.name_any();
        if !needed.contains(&name) && delete_owned(&api, wanted, &live, DeleteParams::default()).await? {
            tracing::info!(kind = %K::kind(&()), %name, "deleted an object that the cluster no longer needs");
        }
    }
    Ok(())
}

/// Deletes the Services that are not among the children, if the set of these has changed. `last` is the set of the last
/// deletion. A failure is logged and retried by the next pass.
pub(crate) async fn delete_services(client: &Client, children: &Children, last: &mut Option<BTreeSet<String>>) {
    let common = [&children.client_service, &children.peers_service];
    let needed: BTreeSet<String> = common.into_iter().chain(&children.broker_services).map(Service::name_any).collect();
    if last.as_ref() == Some(&needed) {
        return;
    }
    match delete(client, &children.client_service, &needed).await {
        Ok(()) => *last = Some(needed),
        Err(error) => tracing::warn!(%error, "failed to delete the Services of brokers"),
    }
}

/// What runs the pods of HAProxy. Neither, if the cluster has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProxyWorkload {
    has_deployment: bool,
    has_daemon_set: bool,
}

/// Deletes the objects of HAProxy that are not among the children, if what runs its pods is not `last`, that of the last
/// deletion. Its ConfigMap is deleted with those that no pod mounts. A failure is logged and retried by the next pass.
pub(crate) async fn delete_proxy(client: &Client, children: &Children, last: &mut Option<ProxyWorkload>) {
    let proxy = children.proxy.as_ref();
    let wanted = ProxyWorkload {
        has_deployment: proxy.is_some_and(|proxy| proxy.deployment.is_some()),
        has_daemon_set: proxy.is_some_and(|proxy| proxy.daemon_set.is_some()),
    };
    if *last == Some(wanted) {
        return;
    }
    *last = None;
    let (pdb, policy) = (&children.pdb, &children.network_policy);
    let deleted = async {
        if !wanted.has_deployment {
            let deployment = Deployment { metadata: pdb.metadata.clone(), ..Deployment::default() };
            delete(client, &deployment, &BTreeSet::new()).await?;
            delete(client, pdb, &BTreeSet::from([pdb.name_any()])).await?;
        }
        if !wanted.has_daemon_set {
            let daemon_set = DaemonSet { metadata: pdb.metadata.clone(), ..DaemonSet::default() };
            delete(client, &daemon_set, &BTreeSet::new()).await?;
        }
        if proxy.is_none() {
            delete(client, policy, &BTreeSet::from([policy.name_any()])).await?;
        }
        Ok::<_, kube::Error>(())
    };
    match Box::pin(deleted).await {
        Ok(()) => *last = Some(wanted),
        Err(error) => tracing::warn!(%error, "failed to delete HAProxy"),
    }
}

/// Deletes an object that was read, unless it belongs to another owner than `wanted` or is being deleted. Returns whether
/// this call has deleted it: an object that was replaced or changed in the meantime is kept.
///
/// # Errors
/// If the request fails.
pub(crate) async fn delete_owned<K>(
    api: &Api<K>,
    wanted: &K,
    live: &K,
    params: DeleteParams,
) -> Result<bool, kube::Error>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let ours = matches!(ownership_of(wanted, Some(live)), Ownership::Owned { .. } | Ownership::Orphan { .. });
    if !ours || live.meta().deletion_timestamp.is_some() {
        return Ok(false);
    }
    let this = Preconditions { uid: live.uid(), resource_version: live.resource_version() };
    match api.delete(&live.name_any(), &params.preconditions(this)).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.is_not_found() || status.is_conflict() => Ok(false),
        Err(error) => Err(error),
    }
}
