//! The users of a cluster: their passwords, which are generated once and kept, and the resulting access document.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_contract::access::{Document, Rule};
use covey_crds::MqttUser;
use covey_operator::access::{self, AclOutcome, Candidate, Credential, Origin, Outcome, Projection, RuleSet};
use covey_operator::cluster::build;
use covey_operator::user::credentials;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use uuid::Uuid;

use super::directory::UserState;

/// A user with its credential.
#[derive(Debug, Clone)]
pub(super) struct User {
    pub(super) object: MqttUser,
    /// Credential, or a sentence that says why there is none.
    pub(super) credential: Result<Credential, String>,
}

impl User {
    /// Returns the password; `None` if the user has none, only its hash is known, or it is not text.
    pub(super) fn password(&self) -> Option<String> {
        let is_known = |credential: &&Credential| {
            matches!(credential.origin, Origin::Generated | Origin::Brought | Origin::Scram { .. })
        };
        let credential = self.credential.as_ref().ok().filter(is_known)?;
        String::from_utf8(credential.password.clone()).ok()
    }
}

/// Updates the stored users to those in the manifests: a new user gets a password, a removed one is deleted.
pub(super) fn keep(kept: &mut BTreeMap<String, UserState>, users: &[MqttUser]) {
    kept.retain(|name, _| users.iter().any(|user| user.name_any() == *name));
    for user in users {
        kept.entry(user.name_any()).or_insert_with(|| UserState {
            uid: Uuid::new_v4().to_string(),
            created: Timestamp::now(),
            password: access::generate_password(),
        });
    }
}

/// Resolves every user's password as the operator does from Secrets.
pub(super) fn resolve(
    users: &[MqttUser],
    kept: &BTreeMap<String, UserState>,
    secrets: &BTreeMap<String, Secret>,
) -> Vec<User> {
    let mut secrets: BTreeMap<String, Secret> = secrets.clone();
    for (name, secret) in &mut secrets {
        identify(secret, name);
    }
    let mut resolved = Vec::new();
    for user in users {
        let mut object = user.clone();
        if let Some(state) = kept.get(&user.name_any()) {
            object.metadata.uid = Some(state.uid.clone());
            object.metadata.creation_timestamp =
                Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(state.created));
            if credentials::is_generated(&object) {
                let mut secret = credentials::generated(&object, &state.password, &credentials::Entries::new());
                identify(&mut secret, &state.uid);
                secrets.insert(secret.name_any(), secret);
            }
        }
        let credential = credentials::read(&object, &secrets).map_err(|problem| problem.to_string());
        resolved.push(User { object, credential });
    }
    resolved
}

/// Sets UID and resource version, which the API server would set. The version is a hash of the content.
fn identify(secret: &mut Secret, uid: &str) {
    secret.metadata.uid = Some(uid.to_owned());
    secret.metadata.resource_version = Some(build::hash(&secret.data));
}

/// Projects the users and the rules that they share into an access document. Takes an argon2id hash for each new password
/// that was not generated, so it must run on a blocking thread.
pub(super) fn project(
    users: &[User],
    acls: &[Arc<RuleSet>],
    previous: Option<&Document>,
    seen: u64,
    anonymous: Option<&[Rule]>,
) -> Result<Projection, access::Error> {
    let candidate = |user: &User| {
        access::candidate(&user.object, user.credential.clone().ok(), access::selecting(acls, &user.object))
    };
    let candidates: Vec<Candidate> = users.iter().map(candidate).collect();
    access::project(previous, seen, anonymous, acls, &candidates, Timestamp::now())
}

/// Returns a sentence for each user and each `MqttAcl` that is not in the document as its manifest defines it.
pub(super) fn complaints(users: &[User], projection: &Projection) -> Vec<String> {
    let lacking = |(acl, outcome): (&String, &AclOutcome)| {
        let users = outcome.without_pattern.as_ref()?;
        Some(format!("MqttAcl {acl}: topics with {{clientId}} need a clientIdPattern, which is missing for {users}"))
    };
    let mut complaints: Vec<String> = projection.acls.iter().filter_map(lacking).collect();
    complaints.extend(projection.acls.values().filter_map(|outcome| outcome.group_problem.clone()));
    for user in users {
        let name = user.object.name_any();
        let complaint = match projection.outcomes.get(&name) {
            Some(Outcome::Conflict { winner }) => format!("its user name is taken by MqttUser {winner}"),
            Some(Outcome::Invalid { problem }) => problem.clone(),
            Some(Outcome::TooLarge) => "the rules of all users do not fit in one document".to_owned(),
            Some(Outcome::NoCredential | Outcome::Kept) => user.credential.clone().err().unwrap_or_default(),
            Some(Outcome::Included | Outcome::Held) | None => continue,
        };
        complaints.push(format!("MqttUser {name}: {complaint}"));
    }
    complaints
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> MqttUser {
        let text = format!("metadata: {{name: {name}, namespace: default}}\nspec: {{clusterRef: {{name: prod}}}}\n");
        let head = "apiVersion: covey.io/v1alpha1\nkind: MqttUser\n";
        serde_saphyr::from_str(&format!("{head}{text}")).unwrap()
    }

    #[test]
    fn a_password_is_made_once_and_goes_with_its_user() {
        let mut kept = BTreeMap::new();
        keep(&mut kept, &[user("a"), user("b")]);
        let first = kept["a"].password.clone();
        keep(&mut kept, &[user("a")]);
        assert_eq!((kept["a"].password == first, kept.len()), (true, 1));
        keep(&mut kept, &[]);
        keep(&mut kept, &[user("a")]);
        assert_ne!(kept["a"].password, first);
    }

    #[test]
    fn the_same_users_project_to_the_same_document() {
        let mut kept = BTreeMap::new();
        keep(&mut kept, &[user("a")]);
        let users = resolve(&[user("a")], &kept, &BTreeMap::new());
        assert_eq!(users[0].password().unwrap(), kept["a"].password);
        let first = project(&users, &[], None, 0, None).unwrap();
        let again = project(&users, &[], Some(&first.document), 1, None).unwrap();
        assert_eq!((first.document.revision, &again.document), (1, &first.document));
        assert!(complaints(&users, &first).is_empty());
    }
}
