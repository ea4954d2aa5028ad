//! Applies HAProxy and what belongs to it. [`crate::cluster::surplus`] deletes them when the cluster has none.

use super::{Child, Error, Known};
use crate::cluster::build::ProxyChildren;
use crate::context::Context;

/// Applies them in parallel, except that the pods follow their configuration and their NetworkPolicy. Without that policy any pod could
/// reach HAProxy, and name the address of a client.
pub(super) async fn apply(
    context: &Context,
    proxy: &ProxyChildren,
    known: &Known,
    may_differ: bool,
) -> Vec<Result<Known, Error>> {
    let (client, metrics) = (&context.client, &context.metrics);
    let config_map = Child::new(client, "ConfigMap", &proxy.config_map);
    let policy = Child::new(client, "NetworkPolicy", &proxy.network_policy);
    let pods = async {
        let mut applied = policy.reconcile(metrics, known, may_differ).await?;
        applied.extend(config_map.reconcile(metrics, known, may_differ).await?);
        if let Some(deployment) = &proxy.deployment {
            let child = Child::new(client, "Deployment", deployment);
            applied.extend(Box::pin(child.reconcile(metrics, known, may_differ)).await?);
        }
        if let Some(daemon_set) = &proxy.daemon_set {
            let child = Child::new(client, "DaemonSet", daemon_set);
            applied.extend(Box::pin(child.reconcile(metrics, known, may_differ)).await?);
        }
        Ok::<_, Error>(applied)
    };
    let pdb = async {
        let Some(pdb) = &proxy.pdb else { return Ok(Known::default()) };
        Child::new(client, "PodDisruptionBudget", pdb).reconcile(metrics, known, may_differ).await
    };
    let (pods, pdb) = tokio::join!(pods, pdb);
    vec![pods, pdb]
}
