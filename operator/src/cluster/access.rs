//! Projects the users into the access document, and sends it to the nodes once [`super::record`] has written it: no node ever
//! enforces a document that is not recorded. A generated password is deleted after that, because until then it may be the
//! one in force.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_contract::access::Document;
use covey_contract::names::{ANNOTATION_APPROVE_ACCESS, ANNOTATION_ROTATED_AT, FIELD_MANAGER};
use covey_contract::proto::{AccessChanges, ApplyAccessRequest};
use covey_crds::condition::{self, reason};
use covey_crds::{MqttAcl, MqttUser};
use futures::StreamExt as _;
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::apply;
use super::candidates::Problem;
use super::dereference::Inputs;
use super::listeners;
use super::narrow;
use super::nodes::{self, Node};
use super::ownership::{Holder, Ownership, Taken, ownership_of};
use super::record::read_record;
use super::validate::Basics;
use crate::access::{self, Candidate, HeldRemoval, HeldRules, Impact, Outcome, Projection, Terms};
use crate::conditions::find;
use crate::context::Memory;
use crate::user::{credentials, guest};

const PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Secrets that are written at the same time.
const SECRET_WRITES: usize = 16;
/// Time in which a pass begins to write Secrets: while thousands of users are imported or rotated, the access of others must not wait
/// for all of them.
const SECRETS_TIME: Duration = Duration::from_secs(1);
/// Bytes of a document for which a node has another second.
const BYTES_PER_SECOND: u64 = 4 << 20;

/// Why access could not be brought up to date.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Project(#[from] access::Error),
    #[error("failed to hash passwords: {0}")]
    Task(#[from] tokio::task::JoinError),
    #[error("failed to read the recorded access document: {0}")]
    Read(#[source] Box<kube::Error>),
}

/// Result of the projection of all users.
#[derive(Debug)]
pub(crate) struct ProjectedAccess {
    pub projection: Projection,
    /// By name of the user object: what is wrong with the source of its password.
    pub problems: BTreeMap<String, Problem>,
    /// The removal of users that waits for approval.
    pub held: Option<HeldRemoval>,
    /// The change of rules that waits for approval.
    pub held_rules: Option<HeldRules>,
    /// Whether Secrets of users are left for the next pass to create.
    pub has_pending: bool,
    /// In a narrow pass, the keys of the users that it deals with.
    pub only: Option<BTreeSet<String>>,
    /// When all users were last projected.
    pub swept: Instant,
}

/// Users whose generated password has no Secret, by name of the user object.
#[derive(Debug, Default)]
struct WithoutSecret {
    /// An object of another owner has the name of the Secret.
    taken: BTreeMap<String, Taken>,
    /// The next pass creates the Secret. Until then nothing is said about the user.
    pending: BTreeSet<String>,
}

/// Begins writes for [`SECRETS_TIME`], and returns the results of those. `writes` are sorted by the key of their user. `next` is
/// the key at which the last call ran out of time: this call begins there, so that writes that hang or fail do not starve others.
async fn write_in_turn<F: Future>(mut writes: Vec<(String, F)>, next: &mut Option<String>) -> Vec<F::Output> {
    let first = writes.partition_point(|(key, _)| Some(key) < next.as_ref());
    writes.rotate_left(first);
    let (keys, writes): (Vec<String>, Vec<F>) = writes.into_iter().unzip();
    let begun = futures::stream::iter(writes).take_until(tokio::time::sleep(SECRETS_TIME));
    let results: Vec<_> = begun.buffer_unordered(SECRET_WRITES).collect().await;
    *next = keys.into_iter().nth(results.len());
    results
}

/// Creates the Secrets of users whose password the operator generates. A Secret that cannot be created is missing on
/// this pass, and the status of its user says so. The password of a former user of the same name is not read, because
/// its Secret is about to be deleted.
async fn create_secrets(
    client: &Client,
    inputs: &mut Inputs,
    previous: Option<&Document>,
    next: &mut Option<String>,
) -> WithoutSecret {
    let mut all = vec![];
    let entries = listeners::binding(&inputs.cluster, inputs.authority.as_deref());
    let mut missing = vec![];
    for user in inputs.users.iter().filter(|user| credentials::is_generated(user)) {
        let live = credentials::secret_key(user).and_then(|key| inputs.user_secrets.get(&key));
        if live.is_some_and(|live| credentials::owns(user, live)) {
            continue;
        }
        let wanted = credentials::generated(user, &access::generate_password(), &entries);
        match live {
            Some(live) => all.extend(former(ownership_of(&wanted, Some(live))).map(|holder| (user, holder))),
            None => missing.push((user, wanted)),
        }
    }
    let mut pending: BTreeSet<String> = missing.iter().map(|(user, _)| guest::key(user).into_owned()).collect();
    let mut writes = vec![];
    for (user, wanted) in &missing {
        let user = *user;
        writes
            .push((guest::key(user).into_owned(), async move { (user, create(client, user, wanted, previous).await) }));
    }
    for (user, created) in write_in_turn(writes, next).await {
        pending.remove(&*guest::key(user));
        match created {
            Some(Ok(secret)) => inputs.user_secrets.extend(credentials::secret_key(user).map(|key| (key, secret))),
            Some(Err(holder)) => all.push((user, holder)),
            None => {}
        }
    }
    for key in all.iter().filter_map(|(user, _)| credentials::secret_key(user)) {
        inputs.user_secrets.remove(&key);
    }
    WithoutSecret { taken: all.into_iter().map(|(user, holder)| taken(user, holder)).collect(), pending }
}

/// Creates the Secret of a user. Returns who has its name if another object does, and `None` after a failure or if the user is gone.
async fn create(
    client: &Client,
    user: &MqttUser,
    wanted: &Secret,
    previous: Option<&Document>,
) -> Option<Result<Secret, Holder>> {
    // The Secret may have been deleted with its user. If the removal is then held, the password of its clients must stay in force.
    if previous.is_some_and(|document| document.user(user.username()).is_some()) && !still_exists(client, user).await {
        return None;
    }
    match apply::create_secret(client, wanted).await {
        Ok(Some(secret)) => Some(Ok(secret)),
        Ok(None) => holder(client, user, wanted).await.map(Err),
        Err(error) => {
            tracing::warn!(user = %user.name_any(), %error, "failed to create the secret of a user");
            None
        }
    }
}

/// Reads the user again. Returns false if it is deleted or being deleted, and after a failure.
async fn still_exists(client: &Client, user: &MqttUser) -> bool {
    let users: Api<MqttUser> = Api::namespaced(client.clone(), &user.namespace().unwrap_or_default());
    let live = users.get_metadata_opt(&user.name_any()).await;
    let live = live.inspect_err(|error| tracing::warn!(user = %user.name_any(), %error, "failed to read a user"));
    live.ok()
        .flatten()
        .is_some_and(|live| live.metadata.uid == user.metadata.uid && live.metadata.deletion_timestamp.is_none())
}

fn taken(user: &MqttUser, holder: Holder) -> (String, Taken) {
    let name = credentials::secret_name(user).unwrap_or_default();
    (guest::key(user).into_owned(), Taken { kind: "Secret", name, holder, owner: "user" })
}

/// Returns the holder if it is a deleted user. Any other Secret with the user label may be read: the label permits it.
fn former(ownership: Ownership) -> Option<Holder> {
    match ownership {
        Ownership::Taken(holder @ (Holder::Former { .. } | Holder::Deleting)) => Some(holder),
        _ => None,
    }
}

/// Returns who holds the name of `wanted`, or `None` if the user does or it is unknown.
async fn holder(client: &Client, user: &MqttUser, wanted: &Secret) -> Option<Holder> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &user.namespace().unwrap_or_default());
    let live = secrets.get_opt(&wanted.name_any()).await;
    let live = live.inspect_err(|error| tracing::warn!(user = %user.name_any(), %error, "failed to read a secret"));
    match ownership_of(wanted, live.ok().flatten().as_ref()) {
        Ownership::Taken(holder) => Some(holder),
        Ownership::Free | Ownership::Owned { .. } | Ownership::Orphan { .. } => None,
    }
}

/// Steps *Secrets of users* and *project* of a pass. Unless it is [`narrow`], calls [`access::project`] with all users, on a
/// blocking thread, because hashing a password takes tens of milliseconds.
pub(crate) async fn project_users(
    client: &Client,
    cluster: &Basics,
    inputs: &mut Inputs,
    nodes: &[Node],
    memory: &mut Memory,
) -> Result<ProjectedAccess, Error> {
    if let Some(access) = narrow::project(cluster, inputs, nodes, memory) {
        return Ok(access);
    }
    let read = read_record(client, cluster, inputs, &mut memory.recorded).await;
    read.map_err(|error| Error::Read(Box::new(error)))?;
    let recorded = &memory.recorded.record;
    let known = memory.document.as_ref().map(|(document, _)| document);
    // Uses the document in memory if the record cannot be read, for example after a manual edit.
    let previous = memory.recorded.newest().or(known).cloned();
    let without = create_secrets(client, inputs, previous.as_ref(), &mut memory.next_secret_to_create).await;
    let remembered = known.map_or(0, |document| document.revision);
    let seen = nodes::seen_revision(nodes, memory.document.as_ref()).max(recorded.revision).max(remembered);
    Box::pin(memory.candidates.issuer.refresh(client, &inputs.users)).await;
    let (mut candidates, mut problems) = memory.candidates.of(&inputs.users, &inputs.user_secrets, &inputs.acls);
    candidates.extend(inputs.unreadable_users.iter().cloned().map(Arc::new));
    let terms = Terms {
        impact: Impact { nodes, most: cluster.max_cut_clients },
        approved: inputs.cluster.annotations().get(ANNOTATION_APPROVE_ACCESS).map(String::as_str),
        was_held: was_held(inputs),
    };
    let held =
        previous.as_ref().and_then(|previous| memory.removals.hold(previous, &candidates, terms, Instant::now()));
    candidates.extend(held.iter().flat_map(HeldRemoval::candidates));
    let (anonymous, acls, base) = (cluster.anonymous.clone(), memory.candidates.acls().to_vec(), previous.clone());
    let project = move |candidates: &[Arc<Candidate>]| {
        access::project(base.as_ref(), seen, anonymous.as_deref(), &acls, candidates, Timestamp::now())
    };
    let (wanted, candidates, project) = spawn_blocking(move || (project(&candidates), candidates, project)).await?;
    let mut projection = wanted?;
    let held_rules = previous.and_then(|previous| memory.cuts.hold(&previous, &projection, &candidates, terms));
    if let Some(held) = held_rules.clone() {
        projection = spawn_blocking(move || held.project(projection, &candidates, project)).await??;
    }
    projection.outcomes.retain(|user, _| !without.pending.contains(user) && !access::is_gone(user));
    for (user, taken) in &without.taken {
        problems.insert(user.clone(), (reason::NAME_TAKEN, taken.to_string()));
    }
    Ok(ProjectedAccess {
        projection,
        problems,
        held,
        held_rules,
        has_pending: !without.pending.is_empty(),
        only: None,
        swept: Instant::now(),
    })
}

/// Returns whether the status says that a change waits for approval.
fn was_held(inputs: &Inputs) -> bool {
    let conditions = inputs.cluster.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    find(conditions, condition::ACL_SYNCED).is_some_and(|synced| synced.reason == reason::ACL_CHANGE_HELD)
}

/// Updates the revision since which each user and each `MqttAcl` is unchanged.
pub(crate) fn note_revisions(memory: &mut Memory, access: &ProjectedAccess, acls: &[MqttAcl]) {
    let revision = access.projection.document.revision;
    let outcomes = &access.projection.outcomes;
    memory.acls_since.note(acls, &access.projection.acls, revision);
    memory.since_revisions.extend(access.projection.changed.iter().map(|object| (object.clone(), revision)));
    if access.only.is_none() {
        memory.since_revisions.retain(|object, _| outcomes.contains_key(object));
        for object in outcomes.keys() {
            memory.since_revisions.entry(object.clone()).or_insert(revision);
        }
    }
    let present = (access.projection.document.clone(), access.projection.hash.clone());
    let before = memory.document.replace(present);
    if before.as_ref().is_some_and(|(document, _)| document.revision != revision) {
        memory.former_document = before;
    }
}

/// Sends the document to every node that answers and does not enforce it yet: what has changed to a node that enforces the
/// former one, and the whole document to others. A failure is logged and retried by the next pass.
pub(crate) async fn push(memory: &mut Memory, nodes: &mut [Node], projection: &Projection) {
    let Projection { document, hash, .. } = projection;
    let revision = document.revision;
    let is_behind = |node: &Node| node.is_behind(revision);
    if !nodes.iter().any(is_behind) {
        return;
    }
    let changes = memory.former_document.as_ref().map(|(former, base_hash)| AccessChanges {
        base_revision: former.revision,
        base_hash: base_hash.clone(),
        revision: document.revision,
        hash: hash.clone(),
        changes: access::difference(former, document).to_json().into(),
    });
    let whole = &OnceLock::new();
    let timeout = PUSH_TIMEOUT + Duration::from_secs(u64::try_from(projection.bytes).unwrap_or(0) / BYTES_PER_SECOND);
    let pushes: Vec<_> = nodes
        .iter()
        .map(|node| {
            let client = is_behind(node).then(|| nodes::client(memory, node)).flatten();
            let changes = changes.clone().filter(|changes| node.takes(changes));
            async move {
                let mut client = client?;
                let document = || ApplyAccessRequest { document: document.to_json().into(), changes: None };
                let mut answer = match changes {
                    Some(_) => {
                        client
                            .apply_access(ApplyAccessRequest { changes, ..ApplyAccessRequest::default() }, timeout)
                            .await
                    }
                    None => client.apply_access(whole.get_or_init(document).clone(), timeout).await,
                };
                // The changes were not enforced if the node has another document by now.
                if answer.as_ref().is_ok_and(|access| access.revision < revision && access.rejected_revision < revision)
                {
                    answer = client.apply_access(whole.get_or_init(document).clone(), timeout).await;
                }
                answer.inspect_err(|error| tracing::warn!(node = %node.name, %error, "access document not sent")).ok()
            }
        })
        .collect();
    let answers = join_all(pushes).await;
    for (node, answer) in nodes.iter_mut().zip(answers) {
        if let (Some(report), Some(access)) = (node.report.as_mut(), answer) {
            tracing::info!(node = %node.name, revision = access.revision, "access document sent");
            report.access = Some(access);
        }
    }
}

/// Deletes and updates generated Secrets, after the document is recorded. A narrow pass has nothing to do.
pub(crate) async fn tend_secrets(client: &Client, inputs: &Inputs, access: &ProjectedAccess, memory: &mut Memory) {
    if access.only.is_none() {
        delete_replaced_secrets(client, inputs, access).await;
        complete_secrets(client, inputs, &access.projection.document, &mut memory.next_secret_to_update).await;
    }
}

/// Writes how to connect into the generated Secrets that do not say it: those of an earlier version, and all after a
/// change of the listener or of its authority. Replaces the passwords that are due. The next pass finds another version
/// of each and makes one new revision. A failure is logged and retried by the next pass.
async fn complete_secrets(client: &Client, inputs: &Inputs, document: &Document, next: &mut Option<String>) {
    let entries = listeners::binding(&inputs.cluster, inputs.authority.as_deref());
    let now = Timestamp::now();
    let outdated = inputs.users.iter().filter_map(|user| {
        let secret = inputs.user_secrets.get(&credentials::secret_key(user)?)?;
        let mut data = credentials::outdated(user, secret, &entries);
        let mut annotations = BTreeMap::new();
        // A rotation would end a running overlap.
        let has_one_password =
            || document.user(user.username()).is_some_and(|entry| entry.previous_password().is_none());
        if credentials::is_due(user, secret, now) && has_one_password() {
            data.insert(credentials::PASSWORD.into(), Some(ByteString(access::generate_password().into())));
            annotations.insert(ANNOTATION_ROTATED_AT, format!("{now:.0}"));
        }
        let metadata =
            json!({"uid": secret.uid(), "resourceVersion": secret.resource_version(), "annotations": annotations});
        (!data.is_empty()).then(|| {
            let patch = json!({"metadata": metadata, "data": data});
            (guest::key(user).into_owned(), update(client, secret, patch))
        })
    });
    let writes: Vec<_> = outdated.collect();
    write_in_turn(writes, next).await;
}

/// Patches the Secret of a user, and logs a failure.
async fn update(client: &Client, secret: &Secret, patch: serde_json::Value) {
    let api: Api<Secret> = Api::namespaced(client.clone(), &secret.namespace().unwrap_or_default());
    let params = PatchParams { field_manager: Some(FIELD_MANAGER.into()), ..PatchParams::default() };
    let name = secret.name_any();
    if let Err(error) = api.patch(&name, &params, &Patch::Merge(patch)).await {
        tracing::warn!(secret = %name, %error, "failed to update the secret of a user");
    }
}

/// Deletes the generated Secrets of users whose password now comes from another Secret: brokers no longer accept the
/// generated password. A user whose new password could not be read, or whose rules are not enforced, keeps the generated
/// password in force and its Secret too. A failure is logged and retried by the next pass.
async fn delete_replaced_secrets(client: &Client, inputs: &Inputs, access: &ProjectedAccess) {
    let is_in_force = |user: &&MqttUser| access.projection.outcomes.get(&*guest::key(user)) == Some(&Outcome::Included);
    for user in inputs.users.iter().filter(is_in_force) {
        let Some(secret) = credentials::replaced(user, &inputs.user_secrets) else { continue };
        let api: Api<Secret> = Api::namespaced(client.clone(), &user.namespace().unwrap_or_default());
        let name = secret.name_any();
        let as_read = Preconditions { uid: secret.uid(), resource_version: secret.resource_version() };
        match api.delete(&name, &DeleteParams::default().preconditions(as_read)).await {
            Ok(_) => tracing::info!(user = %user.name_any(), secret = %name, "deleted a generated password"),
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            Err(error) => tracing::warn!(user = %user.name_any(), %error, "failed to delete a generated password"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writes_that_hang_in_every_pass_do_not_starve_later_ones() {
        let write = |number: usize| async move {
            tokio::time::sleep(SECRETS_TIME * 10).await;
            number
        };
        let (mut next, mut tried) = (None, BTreeSet::new());
        for passes in 1..=3 {
            let writes = (0..3 * SECRET_WRITES).map(|number| (format!("{number:03}"), write(number))).collect();
            tried.extend(write_in_turn(writes, &mut next).await);
            assert_eq!(tried.len(), passes * SECRET_WRITES);
        }
    }
}
