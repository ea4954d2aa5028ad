//! Part of step *dereference* of a pass: reads the users of a cluster and the Secrets with their passwords.
//!
//! At first all are listed. A list is either complete or an error, so a user that is absent from it has been deleted; one
//! that cannot be parsed has not. Later only those are read again that the watches have reported ([`crate::user_changes`]).

use std::collections::{BTreeMap, BTreeSet};

use covey_contract::names;
use covey_crds::{MqttCluster, MqttUser, MqttUserSpec};
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt};

use crate::access::{Candidate, UNKNOWN_OVERLAP};
use crate::context::Context;
use crate::user::{credentials, guest};
use crate::user_changes::{Changed, UserObject};

/// Number of changed objects above which all are listed again.
const MOST: usize = 200;
/// Objects that are read at the same time.
const READS: usize = 16;

/// Users of a cluster, and the Secrets with the user label. The key of an object is its name, and `<namespace>/<name>` in
/// another namespace than that of the cluster.
#[derive(Debug, Default)]
pub struct UserObjects {
    /// Sorted by key, without those that are being deleted or not admitted.
    pub users: Vec<MqttUser>,
    /// Users that cannot be parsed, for example because a later version of the operator accepted them.
    pub unreadable: Vec<Candidate>,
    /// By key.
    pub secrets: BTreeMap<String, Secret>,
    /// The other namespaces that were read.
    pub admitted: BTreeSet<String>,
    /// Keys of the users whose rules may have changed since the last read. Absent if anything else has, or if that is unknown.
    pub edited: Option<BTreeSet<String>>,
}

/// Where the objects of a cluster's users are. A parameter `from` names another namespace than that of the cluster.
struct Source<'a> {
    client: &'a Client,
    namespace: String,
    cluster: String,
}

/// Reads the users of a cluster. `known` is what was read before, and what has changed since.
///
/// # Errors
/// If a request to the API server fails.
pub(super) async fn read(
    context: &Context,
    cluster: &MqttCluster,
    known: Option<(UserObjects, Changed)>,
) -> Result<UserObjects, kube::Error> {
    let namespace = cluster.namespace().unwrap_or_default();
    let source = Source { client: &context.client, namespace, cluster: cluster.name_any() };
    let admitted = admitted(context, cluster).await?;
    let known =
        known.filter(|(known, _)| known.admitted == admitted).map(|(known, changed)| (known.stale(changed), known));
    match known.filter(|(stale, _)| stale.len() <= MOST) {
        Some((stale, known)) => source.refresh(known, stale).await,
        None => source.list_all(admitted).await,
    }
}

/// Returns the other namespaces whose users the cluster admits.
async fn admitted(context: &Context, cluster: &MqttCluster) -> Result<BTreeSet<String>, kube::Error> {
    if cluster.spec.acl.namespace_selector.is_none() || !context.watches_all() {
        return Ok(BTreeSet::new());
    }
    // The selector is not sent: one that the API server refuses would stop all revocations.
    let all = Api::<Namespace>::all(context.client.clone()).list_metadata(&ListParams::default()).await?;
    let others = all.iter().filter(|namespace| namespace.metadata.name != cluster.metadata.namespace);
    Ok(others.filter(|namespace| guest::admits(cluster, namespace.labels())).map(ResourceExt::name_any).collect())
}

impl Source<'_> {
    fn users(&self, from: Option<&str>) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), from.unwrap_or(&self.namespace), &ApiResource::erase::<MqttUser>(&()))
    }

    fn secrets(&self, from: Option<&str>) -> Api<Secret> {
        Api::namespaced(self.client.clone(), from.unwrap_or(&self.namespace))
    }

    /// Returns whether a user names this cluster, and not one of the same name in another namespace.
    fn is_named_by(&self, user: &DynamicObject) -> bool {
        let text = |pointer| user.data.pointer(pointer).and_then(serde_json::Value::as_str);
        let namespace = text("/spec/clusterRef/namespace").or(user.metadata.namespace.as_deref());
        text("/spec/clusterRef/name") == Some(&self.cluster) && namespace == Some(&self.namespace)
    }

    async fn list_all(&self, admitted: BTreeSet<String>) -> Result<UserObjects, kube::Error> {
        let places = std::iter::once(None).chain(admitted.iter().map(|from| Some(from.as_str())));
        let lists: Vec<_> = places.map(|from| self.list(from)).collect();
        let lists = some_at_a_time(lists).await?;
        let mut all = UserObjects { admitted, ..UserObjects::default() };
        for list in lists {
            all.users.extend(list.users);
            all.unreadable.extend(list.unreadable);
            all.secrets.extend(list.secrets);
        }
        all.users.sort_by_cached_key(|user| guest::key(user).into_owned());
        Ok(all)
    }

    /// Lists the users in one namespace, and its Secrets if there are any users.
    async fn list(&self, from: Option<&str>) -> Result<UserObjects, kube::Error> {
        let of_cluster = ListParams::default().fields(&format!("spec.clusterRef.name={}", self.cluster));
        let users = self.users(from).list(&of_cluster).await?;
        let mut all = UserObjects::default();
        users.into_iter().filter(|user| self.is_named_by(user)).for_each(|user| all.add(from, user));
        if !all.users.is_empty() {
            let secrets = self.secrets(from).list(&ListParams::default().labels(names::LABEL_USER)).await?;
            let key = |secret: &Secret| guest::qualified(from, &secret.name_any()).into_owned();
            all.secrets = secrets.into_iter().map(|secret| (key(&secret), lean(secret))).collect();
        }
        Ok(all)
    }

    /// Reads these objects again.
    async fn refresh(&self, mut all: UserObjects, stale: Vec<UserObject>) -> Result<UserObjects, kube::Error> {
        let (mut users, mut secrets) = (vec![], vec![]);
        for object in stale {
            match object {
                UserObject::User(key) => users.push(key),
                UserObject::Secret(key) => secrets.push(key),
            }
        }
        let read: Vec<_> = users.iter().map(|key| self.user(key)).collect();
        let read = some_at_a_time(read).await?;
        let mut only_rules = true;
        for (key, user) in users.iter().zip(read) {
            let before = position(&all.users, key).ok().map(|position| all.users.remove(position));
            all.unreadable.retain(|user| user.object != *key);
            if let Some(user) = user {
                all.add(guest::split(key).0, user);
            }
            only_rules &= before.zip(all.user(key)).is_some_and(|(before, now)| is_same_but_for_rules(before, now));
        }
        // A Secret that is older than its user was reported before anything pointed to this cluster. A copy of it may be from
        // a former user of that name.
        let of_users = users.iter().filter_map(|key| credentials::secret_key(all.user(key)?));
        secrets.extend(of_users.filter(|key| !only_rules || !all.secrets.contains_key(key)));
        all.edited = (only_rules && secrets.is_empty()).then(|| users.into_iter().collect());
        let read: Vec<_> = secrets.iter().map(|key| self.secret(key)).collect();
        let read = some_at_a_time(read).await?;
        for (key, secret) in secrets.into_iter().zip(read) {
            match secret {
                Some(secret) => drop(all.secrets.insert(key, lean(secret))),
                None => drop(all.secrets.remove(&key)),
            }
        }
        Ok(all)
    }

    async fn user(&self, key: &str) -> Result<Option<DynamicObject>, kube::Error> {
        let (from, name) = guest::split(key);
        Ok(self.users(from).get_opt(name).await?.filter(|user| self.is_named_by(user)))
    }

    async fn secret(&self, key: &str) -> Result<Option<Secret>, kube::Error> {
        let (from, name) = guest::split(key);
        Ok(self.secrets(from).get_opt(name).await?.filter(|secret| secret.labels().contains_key(names::LABEL_USER)))
    }
}

/// Returns the answers in the order of the requests.
async fn some_at_a_time<T>(requests: Vec<impl Future<Output = Result<T, kube::Error>>>) -> Result<Vec<T>, kube::Error> {
    futures::stream::iter(requests).buffered(READS).try_collect().await
}

fn is_same_but_for_rules(before: MqttUser, now: &MqttUser) -> bool {
    before.metadata.uid == now.metadata.uid
        && before.labels() == now.labels()
        && MqttUserSpec { acl: now.spec.acl.clone(), ..before.spec } == now.spec
}

/// Returns the users with these keys, or all.
pub(crate) fn select<'a>(users: &'a [MqttUser], keys: Option<&BTreeSet<String>>) -> Vec<&'a MqttUser> {
    match keys {
        Some(keys) => keys.iter().filter_map(|key| users.get(position(users, key).ok()?)).collect(),
        None => users.iter().collect(),
    }
}

/// Puts users that were written in the place of those that were read before.
pub(crate) fn replace(users: &mut [MqttUser], written: impl Iterator<Item = MqttUser>) {
    for user in written {
        let position = position(users, &guest::key(&user)).ok();
        if let Some(place) = position.and_then(|position| users.get_mut(position)) {
            *place = lean(user);
        }
    }
}

/// Returns the position of a user in a list that is sorted by key, or else where it belongs.
fn position(users: &[MqttUser], key: &str) -> Result<usize, usize> {
    users.binary_search_by(|user| (*guest::key(user)).cmp(key))
}

/// Drops what no step needs, and what is half of the object.
fn lean<K: kube::Resource>(mut object: K) -> K {
    object.meta_mut().managed_fields = None;
    object
}

impl UserObjects {
    /// Returns the changed objects. One that has the reported version already was written by the operator itself.
    fn stale(&self, changed: Changed) -> Vec<UserObject> {
        let version = |object: &UserObject| match object {
            UserObject::User(name) => self.user(name)?.metadata.resource_version.as_ref(),
            UserObject::Secret(name) => self.secrets.get(name)?.metadata.resource_version.as_ref(),
        };
        let is_stale = |(object, reported): &(UserObject, String)| version(object) != Some(reported);
        let is_admitted = |(UserObject::User(key) | UserObject::Secret(key)): &UserObject| {
            guest::split(key).0.is_none_or(|from| self.admitted.contains(from))
        };
        changed.into_iter().filter(is_stale).map(|(object, _)| object).filter(is_admitted).collect()
    }

    fn user(&self, key: &str) -> Option<&MqttUser> {
        self.users.get(position(&self.users, key).ok()?)
    }

    /// Adds a user unless it is being deleted or not admitted. One that cannot be parsed must not fail the pass of all others,
    /// and must not be taken for deleted.
    fn add(&mut self, from: Option<&str>, object: DynamicObject) {
        if object.metadata.deletion_timestamp.is_some() {
            return;
        }
        let name = object.name_any();
        let username = object.data.pointer("/spec/username").and_then(serde_json::Value::as_str).unwrap_or(&name);
        let username = username.to_owned();
        let name = guest::qualified(from, &name).into_owned();
        let (uid, created) = (object.uid(), object.metadata.creation_timestamp.as_ref().map(|time| time.0));
        match object.try_parse::<MqttUser>() {
            Ok(user) if guest::problem(&user).is_some() => {}
            Ok(user) => {
                let (Ok(position) | Err(position)) = position(&self.users, &name);
                self.users.insert(position, lean(user));
            }
            Err(_) if from.is_some_and(|from| !guest::may_be_named(from, &username)) => {}
            Err(error) => {
                tracing::warn!(user = %name, %error, "failed to parse a user: its access stays as it is");
                let rules = Err(error.to_string());
                let (client_id_pattern, acls, credential) = (None, None, None);
                self.unreadable.push(Candidate {
                    object: name,
                    uid,
                    username,
                    created,
                    client_id_pattern,
                    rules,
                    acls,
                    credential,
                    overlap: Some(UNKNOWN_OVERLAP),
                    quotas: None,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_user_that_cannot_be_parsed_is_kept_apart_and_the_others_are_read() {
        let user = |name: &str, action: &str| {
            serde_json::from_value(json!({
                "metadata": {"name": name, "creationTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"clusterRef": {"name": "mosaic"}, "username": format!("{name}-login"),
                    "acl": [{"allow": [action], "topics": ["a"]}]}
            }))
            .unwrap()
        };
        let mut all = UserObjects::default();
        all.add(None, user("good", "Publish"));
        all.add(None, user("later", "Observe"));
        // It would keep the user name from its owner.
        all.add(Some("press"), user("good", "Observe"));
        assert!(all.user("good").is_some() && all.users.len() == 1);
        let [later] = &all.unreadable[..] else { panic!("{:?}", all.unreadable) };
        assert_eq!((later.object.as_str(), later.username.as_str()), ("later", "later-login"));
        assert!(later.created.is_some() && later.rules.as_ref().unwrap_err().contains("Observe"));
        assert_eq!(later.overlap, Some(UNKNOWN_OVERLAP));
    }
}
