//! `publishSecret`: keeps copies of a generated Secret in the namespaces that consent, and deletes them.
//!
//! [`crate::controllers`] calls both, apart from the passes over clusters. An owner reference cannot cross namespaces and users
//! have no finalizer, so labels say whose a copy is. Invariant: only a Secret that the operator has made as a copy for the same
//! user is changed or deleted.

use std::time::Duration;

use covey_crds::MqttUser;
use covey_crds::condition::{SECRET_PUBLISHED, reason};
use covey_crds::format::is_object_name;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{DeleteParams, ObjectMeta};
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt as _};

use super::credentials;
use crate::cluster::apply;
use crate::cluster::ownership::{Ownership, Taken, ownership_of};
use crate::cluster::surplus::delete_owned;
use crate::conditions::{Draft, find, merge};
use crate::context::Context;

/// Label of a copy with the name of its user.
pub(crate) const LABEL_USER: &str = "covey.io/copy-of";
/// Label of a copy with the namespace of its user.
const LABEL_NAMESPACE: &str = "covey.io/copy-from";
/// Prefix of the label by which a namespace takes copies from the namespace that follows it.
const CONSENT: &str = "secrets-from.covey.io/";
/// Time after which a copy that could not be made is tried again: a quota, or a Secret in its way, is not watched.
const RETRY: Duration = Duration::from_secs(30);

/// Returns the namespaces into which the user wants its Secret copied.
pub(crate) fn targets(user: &MqttUser) -> &[String] {
    user.spec.publish_secret.as_ref().map_or(&[], |publish| &publish.target_namespaces)
}

/// Returns whether [`publish`] has anything to do.
pub(crate) fn concern(user: &MqttUser) -> bool {
    let reported = user.status.as_ref().and_then(|status| find(&status.conditions, SECRET_PUBLISHED));
    reported.is_some() || !targets(user).is_empty()
}

/// Returns the name of a user's copies. With the namespace in it, a user cannot take a name that is meant for another.
pub(crate) fn name(namespace: &str, user: &str) -> String {
    format!("{namespace}.{user}-mqtt")
}

/// Returns namespace and name of the user whose copy this is. `None` if its labels do not fit its name.
pub(crate) fn source(copy: &ObjectMeta) -> Option<(&str, &str)> {
    let label = |key: &str| copy.labels.as_ref()?.get(key).map(String::as_str).filter(|name| is_object_name(name));
    label(LABEL_NAMESPACE).zip(label(LABEL_USER)).filter(|(namespace, user)| copy.name == Some(name(namespace, user)))
}

fn metadata(namespace: &str, user: &str, target: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(name(namespace, user)),
        namespace: Some(target.into()),
        labels: Some([(LABEL_NAMESPACE.into(), namespace.into()), (LABEL_USER.into(), user.into())].into()),
        ..ObjectMeta::default()
    }
}

/// Brings the copies of a user's Secret up to date, and reports the result in condition `SecretPublished`.
///
/// # Errors
/// If the user or its Secret cannot be read, or its status cannot be written.
pub(crate) async fn publish(user: &MqttUser, context: &Context) -> Result<Action, kube::Error> {
    // Not as the watch has it: a new password must not reach a target that was just removed.
    let users: Api<MqttUser> = Api::namespaced(context.client.clone(), &user.namespace().unwrap_or_default());
    let live = if concern(user) { users.get_opt(&user.name_any()).await? } else { None };
    let Some(mut user) = live else { return Ok(Action::await_change()) };
    let (mut drafts, mut next) = (vec![], Action::await_change());
    if !targets(&user).is_empty() {
        let problems = Box::pin(copy_to_all(&user, context)).await?;
        drafts.push(if problems.is_empty() {
            let name = name(&user.namespace().unwrap_or_default(), &user.name_any());
            let message = format!("Secret {name} is in {}", targets(&user).join(", "));
            Draft::new(SECRET_PUBLISHED, Some(true), reason::COPIED, message)
        } else {
            next = Action::requeue(RETRY);
            Draft::new(SECRET_PUBLISHED, Some(false), reason::NOT_COPIED, problems.join("; "))
        });
    }
    let conditions = &mut user.status.get_or_insert_default().conditions;
    let wanted = merge(conditions, &[SECRET_PUBLISHED], drafts, user.metadata.generation, Timestamp::now());
    if *conditions != wanted {
        *conditions = wanted;
        context.write_status(&user).await?;
    }
    Ok(next)
}

/// Makes the copies, and returns sentences about those that could not be made.
async fn copy_to_all(user: &MqttUser, context: &Context) -> Result<Vec<String>, kube::Error> {
    if !context.watches_all() {
        return Ok(vec!["publishSecret needs an operator that watches all namespaces".into()]);
    }
    let (namespace, name) = (user.namespace().unwrap_or_default(), credentials::generated_name(user));
    let secret = Api::<Secret>::namespaced(context.client.clone(), &namespace).get_opt(&name).await?;
    let Some(content) = secret.and_then(|secret| credentials::generated_part(user, secret)) else {
        return Ok(vec![format!("Secret {name} does not exist yet, or the operator has not generated its password")]);
    };
    let mut problems = vec![];
    for target in targets(user) {
        let wanted = Secret { metadata: metadata(&namespace, &user.name_any(), target), ..content.clone() };
        let copied = copy(&wanted, &namespace, context).await;
        problems.extend(copied.err().map(|problem| format!("namespace {target}: {problem}")));
    }
    Ok(problems)
}

/// Makes one copy of a Secret of namespace `from`, or returns a sentence.
async fn copy(wanted: &Secret, from: &str, context: &Context) -> Result<(), String> {
    let (target, name) = (wanted.namespace().unwrap_or_default(), wanted.name_any());
    if !consents(&target, from, context).await.map_err(|error| apply::explain(&error))? {
        return Err(format!("it does not exist, or lacks the label {CONSENT}{from}=true"));
    }
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), &target);
    let live = secrets.get_opt(&name).await.map_err(|error| apply::explain(&error))?;
    if let Ownership::Taken(holder) = ownership_of(wanted, live.as_ref()) {
        return Err(Taken { kind: "Secret", name, holder, owner: "user" }.to_string());
    }
    if live.as_ref().is_none_or(|live| live.data != wanted.data) {
        apply::apply_secret(context, wanted, live.as_ref()).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

async fn consents(target: &str, from: &str, context: &Context) -> Result<bool, kube::Error> {
    let target = Api::<Namespace>::all(context.client.clone()).get_metadata_opt(target).await?;
    Ok(target
        .is_some_and(|target| target.labels().get(&format!("{CONSENT}{from}")).is_some_and(|value| value == "true")))
}

/// Deletes a copy if its user is gone or no longer names the namespace, or if the namespace no longer consents.
///
/// # Errors
/// If a request fails.
pub(crate) async fn delete_unwanted(copy: &ObjectMeta, context: &Context) -> Result<(), kube::Error> {
    let Some(((from, name), target)) = source(copy).zip(copy.namespace.as_ref()) else { return Ok(()) };
    let users = Api::<MqttUser>::namespaced(context.client.clone(), from);
    // The consent is first, so that its withdrawal deletes the copy even if the user cannot be parsed.
    if consents(target, from, context).await?
        && users.get_opt(name).await?.is_some_and(|user| targets(&user).contains(target))
    {
        return Ok(());
    }
    let [ours, live] =
        [metadata(from, name, target), copy.clone()].map(|metadata| Secret { metadata, ..Secret::default() });
    let secrets: Api<Secret> = Api::namespaced(context.client.clone(), target);
    if delete_owned(&secrets, &ours, &live, DeleteParams::default()).await? {
        tracing::info!(namespace = target, secret = copy.name, "deleted a copy of the secret of a user");
    }
    Ok(())
}
