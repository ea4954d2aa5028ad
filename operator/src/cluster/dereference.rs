//! Step *dereference* of a pass: reads all inputs once. I/O only, no decisions.
//!
//! A pass may use the inputs of the pass before it while nothing changes (`reconcile::kept`).

use std::collections::{BTreeMap, BTreeSet};

use covey_contract::names;
use covey_crds::{MqttCluster, MqttUser};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret, Service};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::acls::{self, Acls};
use super::build;
use super::listeners;
use super::user_objects::{self, UserObjects};
use crate::access::Candidate;
use crate::context::Context;
use crate::user_changes::{Changed, UserObject};

/// Most reads of the users in one pass. `MqttAcl`s that keep changing must not hold up a revocation.
const USER_READS: usize = 3;

/// The inputs of one pass.
#[derive(Debug)]
pub struct Inputs {
    /// The cluster as the API server returned it.
    pub cluster: MqttCluster,
    /// Users of this cluster, except those that are being deleted.
    pub users: Vec<MqttUser>,
    /// Users of this cluster that cannot be parsed, for example because a later version of the operator accepted them.
    pub unreadable_users: Vec<Candidate>,
    /// The other namespaces whose users are admitted.
    pub admitted: BTreeSet<String>,
    /// [`UserObjects::edited`] since the last pass.
    pub edited_users: Option<BTreeSet<String>>,
    pub acls: Acls,
    /// Secrets with the user label, by name; those of other namespaces by `<namespace>/<name>`.
    pub user_secrets: BTreeMap<String, Secret>,
    pub access_secret: Option<Secret>,
    /// The Secrets with parts of a large access document, without data.
    pub access_parts: Vec<Secret>,
    pub peer_ca: Option<Secret>,
    pub peer_tls: Option<Secret>,
    pub stateful_set: Option<StatefulSet>,
    /// The Service that clients connect to, or another object of its name.
    pub client_service: Option<Service>,
    /// Authority of the certificate that the first listener presents.
    pub authority: Option<String>,
    pub pods: Vec<Pod>,
    /// The pods of HAProxy, if the spec has it or the Service still leads to it.
    pub proxies: Vec<Pod>,
    pub claims: Vec<PersistentVolumeClaim>,
}

impl Inputs {
    /// Drops the names of the fields that each manager has written: they take more memory than the objects themselves.
    /// Who has written the children stays.
    pub(crate) fn drop_fields(&mut self) {
        self.cluster.metadata.managed_fields = None;
        for user in &mut self.users {
            user.metadata.managed_fields = None;
        }
        let own = [&mut self.access_secret, &mut self.peer_ca, &mut self.peer_tls].into_iter().flatten();
        let secrets = self.user_secrets.values_mut().chain(own).map(|secret| &mut secret.metadata);
        let pods = self.pods.iter_mut().chain(&mut self.proxies).map(|pod| &mut pod.metadata);
        let children = secrets.chain(pods).chain(self.stateful_set.iter_mut().map(|set| &mut set.metadata));
        for entry in children.flat_map(|metadata| metadata.managed_fields.iter_mut().flatten()) {
            entry.fields_v1 = None;
        }
    }
}

impl From<Inputs> for UserObjects {
    fn from(inputs: Inputs) -> Self {
        Self {
            users: inputs.users,
            unreadable: inputs.unreadable_users,
            secrets: inputs.user_secrets,
            admitted: inputs.admitted,
            edited: None,
        }
    }
}

/// Reads all inputs of a pass. Returns `None` if the cluster does not exist or is being deleted. `known` are the inputs of
/// the last pass, and what has changed since.
///
/// # Errors
/// If any request to the API server fails.
pub(crate) async fn dereference(
    context: &Context,
    namespace: &str,
    name: &str,
    known: Option<(Inputs, Changed)>,
) -> Result<Option<Inputs>, kube::Error> {
    let client = &context.client;
    let clusters: Api<MqttCluster> = Api::namespaced(client.clone(), namespace);
    let Some(cluster) = clusters.get_opt(name).await? else { return Ok(None) };
    if cluster.metadata.deletion_timestamp.is_some() {
        return Ok(None);
    }
    let children = build::names(name);
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let stateful_sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
    let services: Api<Service> = Api::namespaced(client.clone(), namespace);
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), namespace);
    let claims_of_cluster = ListParams::default().labels(&format!("{}={name}", names::LABEL_CLUSTER));
    let has_no_secret = |changed: &Changed| changed.keys().all(|object| matches!(object, UserObject::User(_)));
    let known_parts =
        known.as_ref().filter(|(_, changed)| has_no_secret(changed)).map(|(known, _)| known.access_parts.clone());
    let (users, access_parts, access_secret, peer_ca, peer_tls, stateful_set, client_service, authority, pods, claims) =
        tokio::try_join!(
            users_and_acls(context, &cluster, known),
            access_parts(&secrets, name, known_parts),
            secrets.get_opt(&children.access_secret),
            secrets.get_opt(&children.peer_ca),
            secrets.get_opt(&children.peer_tls),
            stateful_sets.get_opt(&children.stateful_set),
            services.get_opt(&children.client_service),
            authority(&secrets, &cluster),
            pods(client, namespace, name),
            claims.list(&claims_of_cluster),
        )?;
    let (users, acls) = users;
    let has_proxy = cluster.spec.proxy.is_some() || listeners::leads_to_proxy(name, client_service.as_ref());
    let proxies = if has_proxy { proxies(client, namespace, name).await? } else { vec![] };
    Ok(Some(Inputs {
        cluster,
        users: users.users,
        unreadable_users: users.unreadable,
        admitted: users.admitted,
        edited_users: users.edited,
        acls,
        user_secrets: users.secrets,
        access_secret,
        access_parts,
        peer_ca,
        peer_tls,
        stateful_set,
        client_service,
        authority,
        pods,
        proxies,
        claims: claims.items,
    }))
}

/// Reads users and `MqttAcl`s that belong together: if an `MqttAcl` has changed meanwhile, all users are listed again.
/// A right that moves from one kind to the other would otherwise be missing for a moment, and brokers would remove its subscriptions.
async fn users_and_acls(
    context: &Context,
    cluster: &MqttCluster,
    known: Option<(Inputs, Changed)>,
) -> Result<(UserObjects, Acls), kube::Error> {
    let (namespace, name) = (cluster.namespace().unwrap_or_default(), cluster.name_any());
    let read_acls = || acls::read(&context.client, &namespace, &name);
    let (mut before, mut known) = match known {
        Some((mut inputs, changed)) => (std::mem::take(&mut inputs.acls), Some((inputs.into(), changed))),
        None => (read_acls().await?, None),
    };
    let mut reads = 0;
    loop {
        let users = user_objects::read(context, cluster, known.take()).await?;
        let after = read_acls().await?;
        reads += 1;
        if after.versions == before.versions || reads == USER_READS {
            return Ok((users, after));
        }
        before = after;
    }
}

/// Lists the Secrets with parts of the access document unless they are `known`: for that the API server goes through the
/// Secrets of all users.
async fn access_parts(
    secrets: &Api<Secret>,
    cluster: &str,
    known: Option<Vec<Secret>>,
) -> Result<Vec<Secret>, kube::Error> {
    if let Some(known) = known {
        return Ok(known);
    }
    let labels = format!("{}={cluster},{}", names::LABEL_CLUSTER, names::LABEL_ACCESS_PART);
    let parts = secrets.list_metadata(&ListParams::default().labels(&labels)).await?;
    Ok(parts.into_iter().map(|part| Secret { metadata: part.metadata, ..Secret::default() }).collect())
}

/// Reads the authority of the certificate that the first listener presents, and keeps nothing else of its Secret.
async fn authority(secrets: &Api<Secret>, cluster: &MqttCluster) -> Result<Option<String>, kube::Error> {
    let Some(name) = listeners::certificate_secret(cluster) else { return Ok(None) };
    Ok(secrets.get_opt(name).await?.and_then(listeners::authority))
}

/// Lists the broker pods of a cluster.
///
/// # Errors
/// If the request to the API server fails.
pub async fn pods(client: &Client, namespace: &str, name: &str) -> Result<Vec<Pod>, kube::Error> {
    pods_with(client, namespace, &build::selector(name)).await
}

/// Lists the pods of HAProxy of a cluster.
async fn proxies(client: &Client, namespace: &str, name: &str) -> Result<Vec<Pod>, kube::Error> {
    pods_with(client, namespace, &build::proxy_selector(name)).await
}

async fn pods_with(
    client: &Client,
    namespace: &str,
    labels: &BTreeMap<String, String>,
) -> Result<Vec<Pod>, kube::Error> {
    let api: Api<Pod> = Api::namespaced(client.clone(), namespace);
    Ok(api.list(&ListParams::default().labels(&build::text_of(labels))).await?.items)
}
