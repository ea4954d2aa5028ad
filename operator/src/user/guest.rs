//! Guests: users in another namespace than their cluster. Decides which are admitted, and names their objects. Pure.
//!
//! Invariant: a guest that is not admitted is no input of a pass. It gets no Secret, and holds no user name.

use std::borrow::Cow;
use std::collections::BTreeMap;

use covey_crds::{MqttCluster, MqttUser};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt as _;
use kube::core::{Selector, SelectorExt as _};
use serde::Deserialize as _;

/// Label by which an `MqttAcl` selects the guests of a namespace. They cannot remove or change it.
const LABEL_NAMESPACE: &str = "covey.io/namespace";

/// Returns whether the cluster admits guests from a namespace with these labels. A selector that is not valid admits none.
pub(crate) fn admits(cluster: &MqttCluster, labels: &BTreeMap<String, String>) -> bool {
    let selector = cluster.spec.acl.namespace_selector.as_ref();
    let selector = selector.and_then(|selector| Selector::try_from(LabelSelector::deserialize(selector).ok()?).ok());
    selector.is_some_and(|selector| selector.matches(labels))
}

/// Returns whether a guest from this namespace may have the user name. The name of a namespace has no dot, so no two
/// namespaces may have the same one.
pub(crate) fn may_be_named(namespace: &str, username: &str) -> bool {
    username.split_once('.').is_some_and(|(prefix, _)| prefix == namespace)
}

/// Returns a sentence if the user is a guest that no cluster admits.
pub(crate) fn problem(user: &MqttUser) -> Option<String> {
    let from = user.guest_from()?;
    if !may_be_named(from, user.username()) {
        return Some(format!(
            "the cluster is in another namespace, so the user name must begin with \"{from}.\": create an MqttUser with \
             such a spec.username"
        ));
    }
    // It could name the certificate of another user, whose clients would then be refused unless they send a user name.
    let problem = "the cluster is in another namespace, so x509 cannot be used: use a password or a ServiceAccount";
    user.spec.authentication.x509.as_ref().map(|_| problem.to_owned())
}

/// Returns the labels by which `MqttAcl`s select a user.
pub(crate) fn labels(user: &MqttUser) -> Cow<'_, BTreeMap<String, String>> {
    let mut labels = Cow::Borrowed(user.labels());
    if let Some(from) = user.guest_from() {
        labels.to_mut().insert(LABEL_NAMESPACE.into(), from.into());
    }
    labels
}

/// Returns the key of an object among those of a cluster: its name, or `<namespace>/<name>` if it is `from` another namespace.
pub(crate) fn qualified<'a>(from: Option<&str>, name: &'a str) -> Cow<'a, str> {
    from.map_or(Cow::Borrowed(name), |from| format!("{from}/{name}").into())
}

/// Reverses [`qualified`].
pub(crate) fn split(key: &str) -> (Option<&str>, &str) {
    key.split_once('/').map_or((None, key), |(from, name)| (Some(from), name))
}

/// Returns the key of a user.
pub(crate) fn key(user: &MqttUser) -> Cow<'_, str> {
    qualified(user.guest_from(), user.metadata.name.as_deref().unwrap_or_default())
}
