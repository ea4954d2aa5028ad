//! The manifests of a user.

use std::collections::BTreeMap;

use covey_contract::access::checksum;
use covey_contract::names;
use covey_crds::format::{is_label_value, is_object_name};
use covey_crds::{Authentication, MqttUser, MqttUserSpec, Password, SecretRef, UserClusterRef};
use k8s_openapi::api::core::v1::Secret;
use kube::api::ObjectMeta;
use serde::Serialize;
use serde_saphyr::ser::Error;
use serde_saphyr::{ser_options, to_string_with_options};

use super::{ACL, Notes, Target, USERS, User};

/// Returns the `MqttUser`, and the Secret with its password if that is known.
pub(super) fn manifests(user: &User, target: &Target, notes: &mut Notes) -> Result<String, Error> {
    let object = object_name(&user.name);
    let metadata = |name: &str| ObjectMeta {
        name: Some(name.to_owned()),
        namespace: target.namespace.clone(),
        ..ObjectMeta::default()
    };
    let secret = format!("{object}-password");
    let password = match &user.password {
        Ok((key, _)) => {
            let reference = SecretRef { name: secret.clone(), key: (*key).to_owned() };
            Password { generate: None, secret_ref: Some(reference), ..Password::default() }
        }
        Err(problem) => {
            let text = format!(
                "the password hash of {:?} {problem}. It gets a new password, in Secret {object}-mqtt",
                user.name
            );
            notes.add(USERS, user.line, &text);
            Password::default()
        }
    };
    let has_client_id = user.rules.iter().flat_map(|rule| &rule.topics).any(|topic| topic.contains("{clientId}"));
    if has_client_id {
        let text = "users of rules with the client id have clientIdPattern \"*\", which refuses ids with / + or #. \
                    Narrow it if you can, for example to \"line-7-*\": a client chooses its id";
        notes.add(ACL, 0, text);
    }
    let spec = MqttUserSpec {
        cluster_ref: UserClusterRef { name: target.cluster.clone(), namespace: None },
        publish_secret: None,
        username: (object != user.name).then(|| user.name.clone()),
        client_id_pattern: has_client_id.then(|| "*".to_owned()),
        authentication: Authentication { password: Some(password), ..Authentication::default() },
        acl: user.rules.clone(),
        quotas: None,
    };
    let mut text = document(&MqttUser { metadata: metadata(&object), spec, status: None })?;
    if let Ok((key, value)) = &user.password {
        let labels = BTreeMap::from([(names::LABEL_USER.to_owned(), object)]);
        let metadata = ObjectMeta { labels: Some(labels), ..metadata(&secret) };
        let data = BTreeMap::from([((*key).to_owned(), value.clone())]);
        text.push_str(&document(&Secret { metadata, string_data: Some(data), ..Secret::default() })?);
    }
    Ok(text)
}

fn document(object: &impl Serialize) -> Result<String, Error> {
    // A hash over several lines could not be compared by eye or searched for.
    let yaml = to_string_with_options(object, ser_options! { prefer_block_scalars: false })?;
    Ok(format!("---\n{yaml}"))
}

/// Returns the name of the object: the user name, or a similar one with a checksum if Kubernetes refuses the user name.
pub(super) fn object_name(username: &str) -> String {
    // The Secret has it as the value of a label.
    if username.split('.').all(is_object_name) && is_label_value(username) {
        return username.to_owned();
    }
    let similar =
        |character: char| if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { '-' };
    let word: String = username.chars().take(40).map(similar).collect();
    let word = Some(word.trim_matches('-')).filter(|word| !word.is_empty()).unwrap_or("user");
    format!("{word}-{}", checksum(username.as_bytes()).get(..8).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_object_has_the_user_name_where_kubernetes_permits_it() {
        for name in ["line-7", "a.b", "0"] {
            assert_eq!(object_name(name), name);
        }
        let long = "x".repeat(64);
        let names = ["Line 7", "line_7", "-line-7", "a..b", "部门", long.as_str()];
        let objects = names.map(object_name);
        assert!(objects[0].starts_with("line-7-") && objects[4].starts_with("user-"), "{objects:?}");
        assert!(objects.iter().all(|name| is_object_name(name) && is_label_value(name)), "{objects:?}");
        assert_eq!(objects.iter().collect::<std::collections::BTreeSet<_>>().len(), names.len());
    }
}
