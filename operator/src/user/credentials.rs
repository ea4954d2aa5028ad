//! Builds and reads the Secret with a user's password. Pure; the cluster's reconcile creates the Secret.
//!
//! A generated Secret also says where to connect, with the entries that servicebinding.io defines.

use std::collections::{BTreeMap, BTreeSet};

use covey_contract::access::password_hash::PasswordHash;
use covey_contract::access::{MAX_PASSWORD_BYTES, checksum};
use covey_contract::names;
use covey_crds::condition::reason;
use covey_crds::format::is_object_name;
use covey_crds::{Mechanism, MqttUser, SecretRef, X509};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::ObjectMeta;
use kube::{Resource as _, ResourceExt as _};

use super::guest;
use crate::access::{Credential, Origin};

/// Key of a Secret that has the password, unless the user names another.
pub const PASSWORD: &str = "password";
/// Key of a Secret that has a hash of the password in place of the password ([`PasswordHash::imported`]).
pub const PASSWORD_HASH: &str = "passwordHash";
const CLIENT_ID_PATTERN: &str = "clientIdPattern";
/// Entries that not every generated Secret has.
const OPTIONAL: [&str; 2] = [names::TLS_CA, CLIENT_ID_PATTERN];
/// Entries that every generated Secret has.
const REQUIRED: [&str; 7] = ["type", "provider", "host", "port", "uri", "username", PASSWORD];
/// Type of a Secret that servicebinding.io defines for its entry `type: mqtt`. The type of a Secret cannot change, so
/// those that an earlier version has made are Opaque.
const BINDING_TYPE: &str = "servicebinding.io/mqtt";

/// Entries that the Secrets of all users have, besides user name and password ([`crate::cluster::listeners::binding`]).
pub type Entries = BTreeMap<&'static str, String>;

/// What is wrong with the source of a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// There is no password to read.
    #[error("{0}")]
    Missing(String),
    /// There is a password, but it cannot be the one that clients send.
    #[error("{0}")]
    Invalid(String),
    /// The keys that verify tokens of ServiceAccounts are not known.
    #[error("failed to read the keys of ServiceAccount tokens from the API server: {0}")]
    NoKeys(String),
}

impl Problem {
    /// Returns the reason of the user's Ready condition.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Missing(_) => reason::SECRET_MISSING,
            Self::Invalid(_) => reason::INVALID_PASSWORD,
            Self::NoKeys(_) => reason::KEYS_UNAVAILABLE,
        }
    }
}

/// Returns the name of the Secret with the user's password, whether or not it exists. `None` if the user has no password.
pub fn secret_name(user: &MqttUser) -> Option<String> {
    user.spec.authentication.password.as_ref()?;
    Some(reference(user).map_or_else(|| generated_name(user), |reference| reference.name.clone()))
}

/// Returns the key of that Secret among those of the cluster's users. `None` also if no Secret can have the name: one with a
/// slash would reach into another namespace.
pub(crate) fn secret_key(user: &MqttUser) -> Option<String> {
    let name = secret_name(user).filter(|name| is_generated(user) || is_object_name(name))?;
    Some(guest::qualified(user.guest_from(), &name).into_owned())
}

fn reference(user: &MqttUser) -> Option<&SecretRef> {
    user.spec.authentication.password.as_ref()?.secret_ref.as_ref()
}

/// Returns the name that the Secret of a generated password has.
pub(super) fn generated_name(user: &MqttUser) -> String {
    format!("{}-mqtt", user.name_any())
}

/// Returns whether the operator generates the password.
pub fn is_generated(user: &MqttUser) -> bool {
    user.spec.authentication.password.as_ref().is_some_and(|password| password.secret_ref.is_none())
}

/// Returns the Secret of the generated password if the user owns it and has another password, or none, by now.
/// `labelled` are the Secrets with the user label, by name.
pub fn replaced<'a>(user: &MqttUser, labelled: &'a BTreeMap<String, Secret>) -> Option<&'a Secret> {
    if is_generated(user) {
        return None;
    }
    let name = generated_name(user);
    let secret = labelled
        .get(&*guest::qualified(user.guest_from(), &name))
        .filter(|_| secret_name(user).as_ref() != Some(&name))?;
    owns(user, secret).then_some(secret)
}

/// Returns whether the Secret belongs to the user, and is deleted with it.
pub fn owns(user: &MqttUser, secret: &Secret) -> bool {
    secret.owner_references().iter().any(|owner| owner.controller == Some(true) && is_owner(user, owner))
}

fn is_owner(user: &MqttUser, owner: &OwnerReference) -> bool {
    user.metadata.uid.as_ref() == Some(&owner.uid)
}

/// Returns the entries that a user's generated Secret is to have besides user name and password.
fn wanted<'a>(user: &'a MqttUser, entries: &'a Entries) -> BTreeMap<&'a str, &'a str> {
    let pattern = user.spec.client_id_pattern.as_deref().map(|pattern| (CLIENT_ID_PATTERN, pattern));
    entries.iter().map(|(key, text)| (*key, text.as_str())).chain(pattern).collect()
}

/// Returns the entries of a generated Secret that are missing or have another value, and without a value those that it
/// is to have no longer. Empty if the Secret is not the user's, or its password is not generated.
pub fn outdated(user: &MqttUser, secret: &Secret, entries: &Entries) -> BTreeMap<String, Option<ByteString>> {
    if !is_generated(user) || !secret.owner_references().iter().any(|owner| is_owner(user, owner)) {
        return BTreeMap::new();
    }
    let wanted = wanted(user, entries);
    let present = |key: &str| Some(secret.data.as_ref()?.get(key)?.0.as_slice());
    let keys: BTreeSet<&str> = wanted.keys().copied().chain(OPTIONAL).collect();
    let bytes = |key: &str| wanted.get(key).map(|text| text.as_bytes());
    let outdated = keys.into_iter().filter(|key| present(key) != bytes(key));
    outdated.map(|key| (key.to_owned(), bytes(key).map(|bytes| ByteString(bytes.to_vec())))).collect()
}

/// Returns whether the generated password is older than `rotateEvery`. A time of the last rotation that cannot be read counts as
/// none.
pub fn is_due(user: &MqttUser, secret: &Secret, now: Timestamp) -> bool {
    let settings = user.spec.authentication.password.as_ref();
    let Some(every) = settings.and_then(|settings| settings.rotate_every.as_ref()?.duration()) else { return false };
    let rotated = secret.annotations().get(names::ANNOTATION_ROTATED_AT).and_then(|time| time.parse().ok());
    let since: Option<Timestamp> = rotated.or_else(|| Some(secret.creation_timestamp()?.0));
    is_generated(user)
        && owns(user, secret)
        && secret.immutable != Some(true)
        && since.is_some_and(|since| since.checked_add(every).is_ok_and(|due| due <= now))
}

fn entry(key: &str, text: &str) -> (String, ByteString) {
    (key.to_owned(), ByteString(text.as_bytes().to_vec()))
}

/// Builds the Secret for a generated password. The user owns it, so that it is deleted with the user.
pub fn generated(user: &MqttUser, password: &str, entries: &Entries) -> Secret {
    let labels =
        [(names::LABEL_USER, user.name_any()), ("app.kubernetes.io/managed-by", names::FIELD_MANAGER.to_owned())];
    let credentials = [entry("username", user.username()), entry(PASSWORD, password)];
    Secret {
        metadata: ObjectMeta {
            name: secret_name(user),
            namespace: user.namespace(),
            labels: Some(labels.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()),
            owner_references: Some(vec![OwnerReference {
                api_version: MqttUser::api_version(&()).into_owned(),
                kind: MqttUser::kind(&()).into_owned(),
                name: user.name_any(),
                uid: user.uid().unwrap_or_default(),
                controller: Some(true),
                block_owner_deletion: Some(true),
            }]),
            ..ObjectMeta::default()
        },
        type_: Some(BINDING_TYPE.into()),
        data: Some(wanted(user, entries).into_iter().map(|(key, text)| entry(key, text)).chain(credentials).collect()),
        ..Secret::default()
    }
}

/// Returns the Secret without metadata, and without the entries that others have added. `None` unless the operator has
/// generated its password for this user.
pub(super) fn generated_part(user: &MqttUser, secret: Secret) -> Option<Secret> {
    if !is_ours(user, &secret, &secret.data.as_ref()?.get(PASSWORD)?.0) {
        return None;
    }
    let mut data = secret.data?;
    data.retain(|key, _| REQUIRED.iter().chain(&OPTIONAL).any(|own| own == key));
    Some(Secret { type_: Some(BINDING_TYPE.into()), data: Some(data), ..Secret::default() })
}

/// Reads the user's password from the Secrets that have the user label, by name, or the name in its certificate.
///
/// # Errors
/// If the Secret or the key does not exist, the label is not this user's, clients cannot send the password, or brokers
/// cannot compute its hash.
pub fn read(user: &MqttUser, labelled: &BTreeMap<String, Secret>) -> Result<Credential, Problem> {
    let Some(name) = secret_name(user) else { return certificate(user) };
    let label = names::LABEL_USER;
    let object = user.name_any();
    let secret = secret_key(user).and_then(|key| labelled.get(&key));
    let secret = secret.filter(|secret| secret.labels().get(label) == Some(&object));
    let secret = secret.ok_or_else(|| {
        let sentence = format!("Secret {name} does not exist in this namespace, or lacks the label {label}: {object}");
        Problem::Missing(sentence)
    })?;
    let key = reference(user).map_or(PASSWORD, |reference| &reference.key);
    let password = secret.data.as_ref().and_then(|data| data.get(key));
    let password = password.ok_or_else(|| Problem::Missing(format!("Secret {name} has no value under key {key}")))?;
    let is_hash = key == PASSWORD_HASH;
    let settings = user.spec.authentication.password.as_ref();
    let is_scram = settings.is_some_and(|settings| settings.mechanism == Some(Mechanism::Scram));
    if is_scram && (is_hash || !password.0.is_ascii()) {
        // RFC 5802, 2.2: a server without SASLprep refuses other passwords.
        return Err(Problem::Invalid(format!(
            "mechanism Scram needs a password of ASCII characters, which key {key} of Secret {name} does not have"
        )));
    }
    let checked = if is_hash { check_hash(&password.0) } else { check(&password.0).map_err(str::to_owned) };
    checked.map_err(|problem| {
        Problem::Invalid(format!(
            "key {key} of Secret {name} {problem}; correct it, for example with `kubectl patch secret {name} --type=merge -p '{{\"stringData\":{{\"{key}\":\"...\"}}}}'`, or with `printf %s ... | base64` where a manifest needs base64"
        ))
    })?;
    let version = secret.resource_version().unwrap_or_default();
    let origin = if is_hash {
        Origin::Imported
    } else if is_scram {
        Origin::Scram { generated: is_ours(user, secret, &password.0) }
    } else if is_ours(user, secret, &password.0) {
        Origin::Generated
    } else {
        Origin::Brought
    };
    let mechanism = if is_scram { ":scram" } else { "" };
    let source = format!("{}:{version}:{key}{mechanism}", secret.uid().unwrap_or_default());
    Ok(Credential { source, origin, password: password.0.clone() })
}

/// Returns what proves that a client is a user without password.
fn certificate(user: &MqttUser) -> Result<Credential, Problem> {
    if user.spec.authentication.service_account.is_some() {
        return Err(Problem::Missing("tokens of a ServiceAccount need Kubernetes".to_owned()));
    }
    let name = user.spec.authentication.x509.as_ref().and_then(X509::name);
    let name =
        name.ok_or_else(|| Problem::Invalid("authentication needs a password or one name in x509".to_owned()))?;
    // A name may have the characters that separate the parts of a source.
    let source = format!("x509:{}", checksum(name.as_str().as_bytes()));
    Ok(Credential { source, origin: Origin::Certificate, password: name.as_str().into() })
}

fn check_hash(text: &[u8]) -> Result<(), String> {
    PasswordHash::imported(&String::from_utf8_lossy(text)).map(drop)
}

/// Checks that clients can send a password unchanged. It is not trimmed, because a client that mounts the same Secret
/// sends what the Secret holds. Spaces are permitted anywhere.
fn check(password: &[u8]) -> Result<(), &'static str> {
    match password {
        [] => Err("is empty"),
        [.., b'\n' | b'\r'] => Err("ends in a line break, which clients would have to send as part of the password"),
        _ if password.iter().any(u8::is_ascii_control) => {
            Err("contains a control character, which clients would have to send as part of the password")
        }
        _ if password.len() > MAX_PASSWORD_BYTES => Err("has more than 1024 bytes, which brokers do not hash"),
        _ => Ok(()),
    }
}

/// Returns whether the operator generated the password. Only then it has enough random bits for a keyed hash. A
/// password that was written into the generated Secret by hand is recognised by its length.
fn is_ours(user: &MqttUser, secret: &Secret, password: &[u8]) -> bool {
    let owned = secret.owner_references().iter().any(|owner| is_owner(user, owner));
    is_generated(user) && owned && password.len() == crate::access::generate_password().len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::listeners::binding;
    use crate::test_support::{cluster, user};

    fn generated(user: &MqttUser, password: &str) -> Secret {
        super::generated(user, password, &binding(&cluster("{}"), None))
    }

    fn stored(mut secret: Secret, version: &str) -> BTreeMap<String, Secret> {
        secret.metadata.uid = Some("s-uid".into());
        secret.metadata.resource_version = Some(version.into());
        BTreeMap::from([(secret.name_any(), secret)])
    }

    #[test]
    fn a_generated_secret_is_named_after_the_object_and_holds_the_user_name() {
        let user = user("line-7", "username: press");
        let secret = generated(&user, "pw");
        assert_eq!(secret.name_any(), "line-7-mqtt");
        let data = secret.data.unwrap();
        assert_eq!((data["username"].0.as_slice(), data["password"].0.as_slice()), (&b"press"[..], &b"pw"[..]));
        assert_eq!(secret.metadata.owner_references.unwrap()[0].uid, "uid-line-7");
    }

    #[test]
    fn a_generated_secret_is_a_service_binding_and_one_of_an_earlier_version_becomes_one() {
        let user = user("a", "acl: []");
        let entries = binding(&cluster("{listeners: [{name: plain, port: 2883}]}"), None);
        let mut secret = super::generated(&user, "pw", &entries);
        assert_eq!(secret.type_.as_deref(), Some("servicebinding.io/mqtt"));
        let data = secret.data.clone().unwrap();
        let text = |key: &str| String::from_utf8(data[key].0.clone()).unwrap();
        for (key, value) in [
            ("type", "mqtt"),
            ("provider", "covey"),
            ("host", "mosaic.floor.svc"),
            ("port", "2883"),
            ("uri", "mqtt://mosaic.floor.svc:2883"),
            ("username", "a"),
            ("password", "pw"),
        ] {
            assert_eq!(text(key), value);
        }
        assert!(outdated(&user, &secret, &entries).is_empty());
        let credentials = |(key, _): &(&String, &ByteString)| ["username", "password"].contains(&key.as_str());
        let earlier = data.iter().filter(credentials).map(|(key, value)| (key.clone(), value.clone())).collect();
        secret.data = Some(earlier);
        let missing: Vec<String> = outdated(&user, &secret, &entries).into_keys().collect();
        assert_eq!(missing, ["host", "port", "provider", "type", "uri"]);
        secret.metadata.owner_references = None;
        assert!(outdated(&user, &secret, &entries).is_empty(), "a Secret that somebody made");
    }

    #[test]
    fn authority_and_client_id_pattern_follow_their_change_and_go_when_they_are_gone() {
        let cluster = cluster("{}");
        let with = |pattern: &str, ca| (user("a", &format!("{pattern}acl: []")), binding(&cluster, ca));
        let (first, entries) = with("clientIdPattern: 'a-*', ", Some("old"));
        let secret = super::generated(&first, "pw", &entries);
        let data = secret.data.clone().unwrap();
        assert_eq!((data["ca.crt"].0.as_slice(), data["clientIdPattern"].0.as_slice()), (&b"old"[..], &b"a-*"[..]));
        assert!(outdated(&first, &secret, &entries).is_empty());
        let (changed, entries) = with("clientIdPattern: 'b-*', ", Some("new"));
        let bytes = |text: &str| Some(ByteString(text.into()));
        let changes = BTreeMap::from([("ca.crt".into(), bytes("new")), ("clientIdPattern".into(), bytes("b-*"))]);
        assert_eq!(outdated(&changed, &secret, &entries), changes);
        let (without, entries) = with("", None);
        let gone = BTreeMap::from([("ca.crt".into(), None), ("clientIdPattern".into(), None)]);
        assert_eq!(outdated(&without, &secret, &entries), gone);
    }

    #[test]
    fn a_generated_password_is_recognised_and_its_version_recorded() {
        let user = user("a", "acl: []");
        let password = crate::access::generate_password();
        let credential = read(&user, &stored(generated(&user, &password), "41")).unwrap();
        assert_eq!((credential.origin, credential.source.as_str()), (Origin::Generated, "s-uid:41:password"));
        let weak = read(&user, &stored(generated(&user, "1234"), "42")).unwrap();
        assert_eq!(weak.origin, Origin::Brought);
    }

    #[test]
    fn a_generated_secret_that_another_one_replaced_is_found_if_it_is_the_users() {
        let generates = user("a", "acl: []");
        let brings = user("a", "authentication: {password: {secretRef: {name: mine}}}");
        let reads_it = user("a", "authentication: {password: {secretRef: {name: a-mqtt}}}");
        let secret = generated(&generates, "x");
        let found = |user: &MqttUser, secret: &Secret| replaced(user, &stored(secret.clone(), "1")).is_some();
        assert!(found(&brings, &secret));
        assert!(!found(&generates, &secret) && !found(&reads_it, &secret), "it is in use");
        let mut other = secret;
        other.owner_references_mut()[0].uid = "of-a-former-user".into();
        assert!(!found(&brings, &other));
        other.metadata.owner_references = None;
        assert!(!found(&brings, &other), "a Secret that somebody made");
    }

    #[test]
    fn a_secret_that_does_not_consent_is_not_read() {
        let user = user("a", "authentication: {password: {secretRef: {name: mine, key: pin}}}");
        let mut secret = generated(&user, "x");
        secret.data = Some(BTreeMap::from([("pin".into(), ByteString(b"1234".to_vec()))]));
        let credential = read(&user, &stored(secret.clone(), "1")).unwrap();
        assert_eq!((credential.origin, credential.password.as_slice()), (Origin::Brought, &b"1234"[..]));
        secret.labels_mut().insert(names::LABEL_USER.into(), "another".into());
        assert!(read(&user, &stored(secret, "1")).unwrap_err().to_string().contains("covey.io/user: a"));
        let missing = read(&user, &BTreeMap::new()).unwrap_err();
        assert!(missing.to_string().contains("Secret mine does not exist"));
        assert_eq!(missing.reason(), reason::SECRET_MISSING);
    }

    #[test]
    fn a_user_with_a_certificate_has_no_secret_and_loses_the_one_that_it_had() {
        let secret = generated(&user("a", "acl: []"), "x");
        let certified = user("a", "authentication: {x509: {dnsName: Line-7.example}}");
        let secrets = stored(secret, "1");
        let credential = read(&certified, &secrets).unwrap();
        assert_eq!(
            (credential.origin, credential.password.as_slice()),
            (Origin::Certificate, &b"dns:line-7.example"[..])
        );
        assert!(secret_name(&certified).is_none() && !is_generated(&certified));
        assert!(replaced(&certified, &secrets).is_some());
        for unclear in ["{}", "{x509: {}}", "{x509: {dnsName: a, uri: b}}"] {
            let unclear = user("a", &format!("authentication: {unclear}"));
            assert!(matches!(read(&unclear, &secrets), Err(Problem::Invalid(_))));
        }
    }

    #[test]
    fn a_hash_of_another_system_is_read_and_one_that_brokers_do_not_compute_is_refused() {
        let user = user("a", "authentication: {password: {secretRef: {name: mine, key: passwordHash}}}");
        let found = |hash: &str| {
            let mut secret = generated(&user, "x");
            secret.data = Some(BTreeMap::from([("passwordHash".into(), ByteString(hash.as_bytes().to_vec()))]));
            read(&user, &stored(secret, "1"))
        };
        let hash = "$pbkdf2-sha512$i=101$c2FsdA$MTIzNDU2Nzg5MDEyMzQ1Ng";
        let credential = found(hash).unwrap();
        assert_eq!((credential.origin, credential.password.as_slice()), (Origin::Imported, hash.as_bytes()));
        for bad in ["secret", &hash.replace("101", "999999"), &format!("{hash}\n")] {
            let problem = found(bad).unwrap_err();
            assert_eq!(problem.reason(), reason::INVALID_PASSWORD);
            assert!(problem.to_string().contains("key passwordHash of Secret mine "), "{problem}");
        }
    }

    #[test]
    fn scram_takes_ascii_and_another_mechanism_is_another_source() {
        let (plain, scram) = (user("a", "acl: []"), user("a", "authentication: {password: {mechanism: Scram}}"));
        let found = |user, password| read(user, &stored(generated(user, password), "1"));
        assert_eq!(found(&scram, "x").unwrap().origin, Origin::Scram { generated: false });
        assert_ne!(found(&scram, "x").unwrap().source, found(&plain, "x").unwrap().source);
        assert!(found(&scram, "пароль").unwrap_err().to_string().contains("needs a password of ASCII"));
    }

    #[test]
    fn a_password_that_no_client_would_send_is_refused_and_names_its_secret() {
        let user = user("a", "acl: []");
        let (longest, too_long) = ("x".repeat(MAX_PASSWORD_BYTES), "x".repeat(MAX_PASSWORD_BYTES + 1));
        for (bad, sentence) in [
            ("", "key password of Secret a-mqtt is empty"),
            ("secret\n", "ends in a line break"),
            ("secret\r\n", "ends in a line break"),
            ("\n", "ends in a line break"),
            ("sec\0ret", "contains a control character"),
            ("sec\nret", "contains a control character"),
            ("\tsecret", "contains a control character"),
            ("secret\u{7f}", "contains a control character"),
            (too_long.as_str(), "more than 1024 bytes"),
        ] {
            let problem = read(&user, &stored(generated(&user, bad), "1")).unwrap_err();
            assert_eq!(problem.reason(), reason::INVALID_PASSWORD);
            let text = problem.to_string();
            assert!(
                text.contains(sentence) && text.contains(r#"{"stringData":{"password":"..."}}"#),
                "{bad:.20?}: {text}"
            );
        }
        for good in [" secret ", "two words", "пароль", longest.as_str()] {
            let credential = read(&user, &stored(generated(&user, good), "1")).unwrap();
            assert_eq!(credential.password, good.as_bytes());
        }
    }
}
