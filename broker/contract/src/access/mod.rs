//! The access document: every user of a cluster with its password verifiers and access rules.
//!
//! The operator derives it from the `MqttCluster` and its `MqttUser`s, the access Secret stores it, and brokers enforce
//! it. The higher revision wins. A document that does not pass [`Document::check`] is never enforced.
//! `docs/design/access.md` describes the document and its way to the brokers.

mod certificate;
mod changes;
mod files;
mod group;
pub mod hash_method;
pub mod password_hash;
mod portion;
mod shared;
mod verifier;

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub use certificate::CertificateName;
pub use changes::Changes;
pub use files::{CHANGES_KEY, INDEX_KEY, Index, PART_BYTES, checksum};
pub use group::{entry_of_group, group_of_entry};
pub use portion::{OF_OBJECT, Portion};
pub use shared::SharedUser;
pub use verifier::{SCRAM_ITERATIONS, SCRAM_SALT_BYTES, ServiceAccount, Verifier};

/// Format of the document that this version writes and reads.
pub const FORMAT: u32 = 1;
/// Bytes of all users of a document ([`User::bytes`]): about 18,000 users with five rules each. Brokers accept requests of
/// up to 20 MiB.
pub const DOCUMENT_BYTES: usize = 12 << 20;
/// Bytes of one user ([`User::bytes`]), so that one cannot fill the document.
pub const USER_BYTES: usize = 64 * 1024;

/// Longest password in bytes. Brokers hash no longer one, so that a client cannot make hashing expensive; the operator
/// refuses a longer one, because no client could log in with it.
pub const MAX_PASSWORD_BYTES: usize = 1024;

/// Users of one cluster at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Document {
    /// Always [`FORMAT`].
    pub format: u32,
    /// Increases with every change; 0 is never used.
    pub revision: u64,
    /// All users, sorted by name. Two documents share the users that are the same in both.
    pub users: Vec<SharedUser>,
}

/// A user with its verifiers and rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct User {
    /// MQTT user name, unique in the document; "" is the user of clients without a user name. The entry of a group has a name
    /// that no client can send ([`entry_of_group`]).
    pub name: String,
    /// Version of the Secret that the verifier was made from, then `@` and the UID of the `MqttUser`, then the `MqttAcl`s
    /// whose rules the user has ([`Portion`]). The operator keeps the verifier while the version is the same. Brokers read
    /// it to name the rule that denies an action, and to notice that another object has taken the name.
    #[serde(default)]
    pub source: String,
    /// Verifiers of the password, or of a certificate ([`Verifier::of_certificate`]). A client that matches any of them is
    /// accepted.
    pub verifiers: Vec<Verifier>,
    /// Client ids that the user may use; `*` matches any text without `/`, `+` and `#`. `None` allows all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id_pattern: Option<String>,
    /// Access rules: the user's own, then those of `MqttAcl`s.
    pub rules: Vec<Rule>,
    /// `None` if the user has no quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quotas: Option<Quotas>,
}

/// What all clients of a user may take of one broker together; `None` is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Quotas {
    /// Client ids that are connected at the same time.
    pub connections: Option<NonZeroU32>,
    /// PUBLISH packets in a second.
    pub publishes_per_second: Option<NonZeroU32>,
    /// Bytes of PUBLISH packets in a second.
    pub bytes_per_second: Option<NonZeroU32>,
}

/// One access rule of a user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Rule {
    /// Whether the rule allows or denies.
    pub effect: Effect,
    /// Actions that the rule applies to; at least one.
    pub actions: Vec<Action>,
    /// Topic filters; at least one. `{username}` and `{clientId}` replace one whole level.
    pub topics: Vec<String>,
    /// Highest QoS that the rule applies to; `None` means all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_qos: Option<u8>,
    /// RETAIN flag of the publishes that the rule applies to; `None` means both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain: Option<bool>,
    /// Only in a rule that denies. `None`: the connection ends if no acknowledgement can carry the refusal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_denial: Option<OnDenial>,
}

/// What happens to the connection of a client whose publish or subscription a rule denies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnDenial {
    /// It stays.
    Ignore,
    /// It ends.
    Disconnect,
}

/// Effect of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    Allow,
    Deny,
}

/// Action of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Action {
    Publish,
    Subscribe,
}

/// Reason why a document, or a rule in it, cannot be enforced. The texts are for the author of the rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("failed to parse the access document: {0}")]
    Parse(String),
    #[error("access document has format {0}, this broker reads format 1")]
    Format(u32),
    #[error("access document has revision 0, which is never used")]
    Revision,
    #[error("user name {0:?} appears twice")]
    DuplicateUser(String),
    #[error("user {user:?}: {problem}")]
    User { user: String, problem: String },
    #[error("part {0} of the access Secret is missing or does not match its checksum; waiting for the complete set")]
    Incomplete(String),
}

/// Encodes what the document consists of. A failure must not become an empty document: it would take every user's access.
fn to_json<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("texts, numbers and lists of them are JSON")
}

impl Document {
    /// Parses and checks JSON.
    ///
    /// # Errors
    /// Fails if the text does not parse or does not pass [`Document::check`].
    pub fn parse(json: &[u8]) -> Result<Self, Error> {
        let document: Self = serde_json::from_slice(json).map_err(|error| Error::Parse(error.to_string()))?;
        document.check()?;
        Ok(document)
    }

    /// Returns the document as JSON.
    pub fn to_json(&self) -> Vec<u8> {
        to_json(self)
    }

    /// Returns the first four hexadecimal digits of the SHA-256 over the format and the SHA-256 of each user. It does not
    /// depend on the revision.
    pub fn hash(&self) -> String {
        let digest = Sha256::new_with_prefix(self.format.to_be_bytes());
        let digest = self.users.iter().fold(digest, |digest, user| digest.chain_update(user.digest()));
        let mut hash = hex(&digest.finalize());
        hash.truncate(4);
        hash
    }

    /// Returns the user with this name.
    pub fn user(&self, name: &str) -> Option<&SharedUser> {
        let position = self.users.binary_search_by(|user| user.name.as_str().cmp(name)).ok()?;
        self.users.get(position)
    }

    /// Checks everything that a broker relies on.
    ///
    /// # Errors
    /// Fails on another format, revision 0, a duplicate user name, or an invalid pattern, verifier or rule.
    pub fn check(&self) -> Result<(), Error> {
        if self.format != FORMAT {
            return Err(Error::Format(self.format));
        }
        if self.revision == 0 {
            return Err(Error::Revision);
        }
        let mut names = BTreeSet::new();
        for user in &self.users {
            if !names.insert(user.name.as_str()) {
                return Err(Error::DuplicateUser(user.name.clone()));
            }
            user.checked()?;
        }
        Ok(())
    }
}

impl User {
    /// Returns the entry for clients without a user name. It has no verifier, so no client can prove to be it.
    pub fn anonymous(rules: Vec<Rule>) -> Self {
        Self {
            name: String::new(),
            source: String::new(),
            verifiers: vec![],
            client_id_pattern: None,
            quotas: None,
            rules,
        }
    }

    fn checked(&self) -> Result<(), Error> {
        self.check().map_err(|problem| Error::User { user: self.name.clone(), problem })
    }

    fn check(&self) -> Result<(), String> {
        if let Some(pattern) = &self.client_id_pattern {
            check_client_id_pattern(pattern)?;
        }
        self.verifiers.iter().try_for_each(Verifier::check)?;
        self.rules.iter().try_for_each(|rule| rule.check(self.client_id_pattern.is_some()))
    }
}

impl Rule {
    /// Checks a rule. `has_pattern` says whether its user has a client id pattern, which `{clientId}` requires.
    ///
    /// # Errors
    /// Returns a sentence for the author of the rule.
    pub fn check(&self, has_pattern: bool) -> Result<(), String> {
        if self.actions.is_empty() || self.topics.is_empty() {
            return Err("a rule needs at least one action and one topic".into());
        }
        if self.max_qos.is_some_and(|qos| qos > 2) {
            return Err("maxQos must be 0, 1 or 2".into());
        }
        if self.on_denial.is_some() && self.effect == Effect::Allow {
            return Err("onDenial belongs to a rule with deny".into());
        }
        self.topics.iter().try_for_each(|topic| self.check_topic(topic, has_pattern))
    }

    fn check_topic(&self, topic: &str, has_pattern: bool) -> Result<(), String> {
        check_filter(topic)?;
        if topic.starts_with("$share/") || topic == "$share" {
            return Err(if self.actions.contains(&Action::Publish) {
                format!("topic {topic:?}: nobody publishes to $share; name the topic itself")
            } else {
                format!("topic {topic:?}: a shared subscription is checked by its filter; leave out $share/<name>/")
            });
        }
        if topic.contains("{clientId}") && !has_pattern {
            return Err(format!("topic {topic:?}: {{clientId}} needs a clientIdPattern on the user"));
        }
        Ok(())
    }
}

/// Returns whether brokers fill a placeholder of an allow rule with this name. They do not if the name is more than one
/// level of a topic, or begins like a topic of the server: the rule then never allows anything.
pub fn fills_placeholder(name: &str) -> bool {
    !name.contains(['/', '+', '#', '\0']) && !name.starts_with('$') && !name.contains("$share")
}

/// Checks the filter of a rule ([MQTT-4.7.1-1], [MQTT-4.7.1-2]). A placeholder must be a whole level. The schema of the
/// custom resources (`crds/src/rule.rs`) and `Rules::compile` in covey-core check the same.
///
/// # Errors
/// Returns a sentence for the author of the rule.
pub fn check_filter(filter: &str) -> Result<(), String> {
    if filter.is_empty() || filter.len() > 65_535 || filter.contains('\0') {
        return Err(format!("topic {filter:?}: must have 1 to 65535 bytes and no NUL"));
    }
    let mut levels = filter.split('/').peekable();
    while let Some(level) = levels.next() {
        if level.contains('#') && (level != "#" || levels.peek().is_some()) {
            return Err(format!("topic {filter:?}: # must be the last level and stand alone"));
        }
        if level.contains('+') && level != "+" {
            return Err(format!("topic {filter:?}: + must stand alone in its level"));
        }
        for placeholder in ["{username}", "{clientId}"] {
            if level.contains(placeholder) && level != placeholder {
                return Err(format!("topic {filter:?}: {placeholder} must stand alone in its level"));
            }
        }
    }
    Ok(())
}

/// Checks a client id pattern.
///
/// # Errors
/// Returns a sentence for the author of the user.
pub fn check_client_id_pattern(pattern: &str) -> Result<(), String> {
    if pattern.is_empty() || pattern.contains(['/', '+', '#', '\0']) {
        return Err(format!("clientIdPattern {pattern:?}: must not be empty or contain / + # or NUL"));
    }
    Ok(())
}

/// Returns the displayed form of a revision: `r<number>:<hash>`.
pub fn display_revision(revision: u64, hash: &str) -> String {
    format!("r{revision}:{hash}")
}

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap_or_default();
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn user(name: &str, topic: &str) -> User {
        User {
            name: name.into(),
            source: String::new(),
            verifiers: vec![],
            client_id_pattern: None,
            quotas: None,
            rules: vec![Rule {
                effect: Effect::Allow,
                actions: vec![Action::Publish],
                topics: vec![topic.into()],
                max_qos: None,
                retain: None,
                on_denial: None,
            }],
        }
    }

    pub(super) fn document(users: Vec<User>) -> Document {
        Document { format: FORMAT, revision: 7, users: users.into_iter().map(SharedUser::from).collect() }
    }

    #[test]
    fn rules_that_mean_something_else_than_they_look_are_refused() {
        for bad in ["a/#/b", "a#", "a+/b", "+a", "$share/g/a", "x{username}", "a/{clientId}", ""] {
            assert!(document(vec![user("u", bad)]).check().is_err(), "{bad}");
        }
        for good in ["a/#", "#", "+", "+/a/+", "a/{username}/b", "/", "$SYS/#", "部门/消息"] {
            assert_eq!(document(vec![user("u", good)]).check(), Ok(()), "{good}");
        }
    }

    #[test]
    fn a_user_twice_is_refused() {
        assert!(document(vec![user("u", "a"), user("u", "b")]).check().is_err());
    }

    #[test]
    fn only_a_deny_has_on_denial_and_other_rules_are_written_without_it() {
        let allow = user("u", "a").rules.remove(0);
        assert_eq!(to_json(&allow), br#"{"effect":"Allow","actions":["Publish"],"topics":["a"]}"#);
        let ignored = Rule { on_denial: Some(OnDenial::Ignore), ..allow };
        assert!(ignored.check(false).unwrap_err().contains("onDenial"));
        assert_eq!(Rule { effect: Effect::Deny, ..ignored }.check(false), Ok(()));
    }
}
