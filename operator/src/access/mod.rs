//! Projects a cluster's users and shared rules into the access document.
//!
//! The cluster reconcile and `covey local` call [`project`]. Pure except for the salts of new
//! verifiers. Invariants: the same users yield the same document and the same revision; a revision is never
//! used for different contents; a password source that did not change keeps its verifier.

mod amend;
mod capacity;
mod entry;
mod groups;
mod impact;
pub mod record;
mod removals;
mod rule_set;
mod verifiers;

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_contract::access::{
    Document, Effect, FORMAT, OF_OBJECT, Quotas, Rule, SharedUser, User, Verifier, fills_placeholder,
};
use covey_crds::MqttUser;
use jiff::Timestamp;

pub(crate) use amend::{amend, difference};
use capacity::Entry;
use entry::{Composed, Draft};
pub use impact::HeldRules;
pub(crate) use impact::{Cuts, Impact, Terms};
pub use record::Record;
pub use removals::HeldRemoval;
pub(crate) use removals::{Removals, is_gone};
pub use rule_set::{AclOutcome, Affected, RuleSet, selecting};
pub use verifiers::{Credential, Origin, generate_password};
use verifiers::{Overlap, is_pending, pending};

/// Revisions above this are ignored: a forged document can claim any number, but there must be a next revision.
const MAX_REVISION: u64 = 1 << 53;

/// Overlap of a user whose object is gone or cannot be parsed: a running overlap keeps its end.
pub(crate) const UNKNOWN_OVERLAP: Duration = Duration::MAX;

/// An `MqttUser` to be projected into the document.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// Name of the object; `<namespace>/<name>` if it is in another namespace than the cluster.
    pub object: String,
    /// UID of the object; absent for one that no API server has stored.
    pub uid: Option<String>,
    /// MQTT user name.
    pub username: String,
    /// When the object was created. Of several objects with one user name the oldest keeps it.
    pub created: Option<Timestamp>,
    pub client_id_pattern: Option<String>,
    /// Absent if there are none, or if they are invalid: `rules` then has the problem.
    pub quotas: Option<Quotas>,
    /// The rules, or a message that says what is wrong with them.
    pub rules: Result<Vec<Rule>, String>,
    /// The `MqttAcl`s that select the user, by name. Absent if that is not known: it keeps the rules that it has of any.
    pub acls: Option<Vec<Arc<RuleSet>>>,
    /// Absent if the Secret is missing or unusable.
    pub credential: Option<Credential>,
    /// Time for which a replaced password stays valid. Absent if it ends at once.
    pub overlap: Option<Duration>,
}

/// Result of the projection of one candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// In the document with its current password and rules.
    Included,
    /// In the document with its previous verifier, because its password cannot be read.
    Kept,
    /// Not in the document, because there has never been a usable password.
    NoCredential,
    /// Not in the document, because an older object has the user name.
    Conflict { winner: String },
    /// The rules do not fit in the document. The previous rules of this object, if any, stay in it.
    TooLarge,
    /// The rules cannot be enforced. The previous rules of this object, if any, stay in the document.
    Invalid { problem: String },
    /// In the document with its previous rules, because the new ones wait for approval.
    Held,
}

/// The result of a projection.
#[derive(Debug, Clone)]
pub struct Projection {
    pub document: Document,
    /// [`Document::hash`].
    pub hash: String,
    /// Bytes of all users in the document.
    pub bytes: usize,
    /// Outcomes by name of the object.
    pub outcomes: BTreeMap<String, Outcome>,
    /// Names of the objects whose entry differs from the previous document.
    pub changed: BTreeSet<String>,
    /// Outcomes of the `MqttAcl`s by name.
    pub acls: BTreeMap<String, AclOutcome>,
}

impl Projection {
    /// Returns the number of rules in the document.
    pub fn rules(&self) -> usize {
        self.document.users.iter().map(|user| user.rules.len()).sum()
    }
}

/// Why a verifier could not be made.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to hash a password: {0}")]
    Hash(argon2::password_hash::Error),
}

/// Turns an `MqttUser`, its password, and the `MqttAcl`s that select it into a candidate.
pub fn candidate(user: &MqttUser, credential: Option<Credential>, acls: Vec<Arc<RuleSet>>) -> Candidate {
    let has_pattern = user.spec.client_id_pattern.is_some();
    let rules: Result<Vec<Rule>, String> = user.spec.acl.iter().map(|rule| rule.to_access(has_pattern)).collect();
    let quotas = user.spec.quotas.as_ref().map(covey_crds::Quotas::to_access).transpose();
    let rules = quotas.clone().and(rules);
    Candidate {
        object: crate::user::guest::key(user).into_owned(),
        uid: user.metadata.uid.clone(),
        username: user.username().to_owned(),
        created: user.metadata.creation_timestamp.as_ref().map(|time| time.0),
        client_id_pattern: user.spec.client_id_pattern.clone(),
        quotas: quotas.unwrap_or_default(),
        rules: rules.and_then(|rules| check_placeholders(user, &rules).map(|()| rules)),
        acls: Some(acls),
        credential,
        overlap: user.spec.authentication.password.as_ref().and_then(|password| password.overlap.as_ref()?.duration()),
    }
}

/// Checks that brokers can fill the placeholders of allow rules with the user's names.
fn check_placeholders(user: &MqttUser, rules: &[Rule]) -> Result<(), String> {
    let pattern = user.spec.client_id_pattern.as_deref().unwrap_or_default();
    for (placeholder, field, name, remedy) in [
        ("{username}", "username", user.username(), "create an MqttUser with another username"),
        ("{clientId}", "clientIdPattern", pattern, "choose another clientIdPattern"),
    ] {
        let mut allowed = rules.iter().filter(|rule| rule.effect == Effect::Allow).flat_map(|rule| &rule.topics);
        if !fills_placeholder(name)
            && let Some(topic) = allowed.find(|topic| topic.contains(placeholder))
        {
            return Err(format!(
                "topic {topic:?} allows nothing, because {field} {name:?} contains / + # $ or NUL: write the topic \
                 without {placeholder}, or {remedy}"
            ));
        }
    }
    Ok(())
}

/// Projects all users of a cluster, and the groups that its `MqttAcl`s name.
///
/// `previous` is the document of record. `seen` is the highest revision that any node has reported, as enforced or
/// refused, or that the record or the memory contains. `anonymous` are the rules of clients without a user name, absent
/// if these are not admitted. `acls` are all `MqttAcl`s of the cluster. Overlaps of passwords count from `now`.
///
/// # Errors
/// If a password cannot be hashed.
pub fn project<C: Borrow<Candidate>>(
    previous: Option<&Document>,
    seen: u64,
    anonymous: Option<&[Rule]>,
    acls: &[Arc<RuleSet>],
    candidates: &[C],
    now: Timestamp,
) -> Result<Projection, Error> {
    let groups = groups::candidates(acls, previous);
    let all: Vec<&Candidate> = candidates.iter().map(Borrow::borrow).chain(&groups).collect();
    let mut projection = project_candidates(previous, seen, anonymous, acls, &all, now)?;
    for group in &groups {
        projection.outcomes.remove(&group.object);
        projection.changed.remove(&group.object);
    }
    Ok(projection)
}

/// Projects these candidates and no others. The parameters are those of [`project`].
fn project_candidates<C: Borrow<Candidate>>(
    previous: Option<&Document>,
    seen: u64,
    anonymous: Option<&[Rule]>,
    acls: &[Arc<RuleSet>],
    candidates: &[C],
    now: Timestamp,
) -> Result<Projection, Error> {
    let mut entries = Vec::new();
    let mut outcomes = BTreeMap::new();
    let mut changed = BTreeSet::new();
    let mut winners: BTreeMap<&str, &str> = BTreeMap::new();
    let mut room = capacity::room(previous);
    for candidate in by_age(candidates) {
        if let Some(winner) = winners.get(candidate.username.as_str()) {
            outcomes.insert(candidate.object.clone(), Outcome::Conflict { winner: (*winner).to_owned() });
            continue;
        }
        winners.insert(&candidate.username, &candidate.object);
        let former = previous.and_then(|document| document.user(&candidate.username));
        let (entry, outcome) =
            admit(candidate, former.filter(|former| candidate.is_object_of(former)), acls, now, &mut room);
        if entry.is_none() && former.is_some() {
            changed.insert(candidate.object.clone());
        }
        entries.extend(entry);
        outcomes.insert(candidate.object.clone(), outcome);
    }
    let mut users: Vec<SharedUser> =
        anonymous.and_then(|rules| anonymous_entry(rules, acls, previous)).into_iter().collect();
    let mut bytes = users.iter().map(SharedUser::bytes).sum();
    for mut fitted in capacity::fit(bytes, entries) {
        // Only now: argon2id takes tens of milliseconds, and a user that is left out would be hashed in each pass.
        if let Some(user) = fitted.user.as_mut().filter(|user| user.verifiers.iter().any(is_pending))
            && let Some(credential) = fitted.credential
        {
            *user = User {
                verifiers: verifiers::completed(user, fitted.known.map(|known| &**known), credential, fitted.overlap)?,
                ..User::clone(user)
            }
            .into();
        }
        if fitted.is_cut {
            outcomes.insert(fitted.object.to_owned(), Outcome::TooLarge);
        }
        if fitted.user.as_ref() != fitted.known {
            changed.insert(fitted.object.to_owned());
        }
        bytes += fitted.bytes;
        users.extend(fitted.user);
    }
    users.sort_by(|a, b| a.name.cmp(&b.name));
    let document = number(Document { format: FORMAT, revision: 0, users }, previous, seen);
    let acls = rule_set::outcomes(acls, candidates.iter().map(Borrow::<Candidate>::borrow), &outcomes, &document);
    Ok(Projection { hash: document.hash(), document, bytes, outcomes, changed, acls })
}

/// Sorts by age, then by name. Of several candidates with one user name the first has it.
pub fn by_age<C: Borrow<Candidate>>(candidates: &[C]) -> Vec<&Candidate> {
    let mut sorted: Vec<&Candidate> = candidates.iter().map(Borrow::borrow).collect();
    sorted.sort_by_key(|candidate| (candidate.created.unwrap_or(Timestamp::MAX), &candidate.object));
    sorted
}

/// Returns the entry of a user, and its outcome if there is room for it. `known` is its entry in the previous document.
fn admit<'a>(
    candidate: &'a Candidate,
    known: Option<&'a SharedUser>,
    acls: &[Arc<RuleSet>],
    now: Timestamp,
    room: &mut usize,
) -> (Option<Entry<'a>>, Outcome) {
    let overlap = Overlap::new(candidate.overlap, now);
    let previous = known.and_then(|known| with_present_credential(candidate, known, overlap, room));
    let credential = candidate.credential.as_ref();
    let (source, verifiers) = match (&previous, credential) {
        (Some(previous), _) if !previous.verifiers.is_empty() => {
            (previous.own_source().to_owned(), previous.verifiers.clone())
        }
        (_, Some(credential)) => (candidate.source(credential), vec![pending(credential)]),
        (_, None) => (String::new(), vec![]),
    };
    let Composed { wanted, partly } =
        Draft { candidate, source, verifiers, previous: previous.as_ref(), acls }.compose();
    let entry = |user, partly| {
        let previous = previous.clone();
        Some(Entry { object: &candidate.object, credential, overlap, user, partly, previous, known })
    };
    match (wanted, credential) {
        (Err(problem), _) => {
            let kept = partly.or_else(|| previous.clone());
            (kept.and_then(|kept| entry(kept, None)), Outcome::Invalid { problem })
        }
        (Ok(wanted), _) if wanted.group().is_some() => {
            (if wanted.rules.is_empty() { None } else { entry(wanted, None) }, Outcome::Included)
        }
        (Ok(wanted), _) if wanted.verifiers.is_empty() => (None, Outcome::NoCredential),
        (Ok(wanted), Some(_)) => (entry(wanted, partly), Outcome::Included),
        (Ok(wanted), None) => (entry(wanted, partly), Outcome::Kept),
    }
}

/// Returns the entry of clients without a user name. While it cannot be enforced as it is wanted, the present one stays.
fn anonymous_entry(rules: &[Rule], acls: &[Arc<RuleSet>], previous: Option<&Document>) -> Option<SharedUser> {
    let previous = previous.and_then(|document| document.user(""));
    let candidate = Candidate::anonymous(rules.to_vec(), acls);
    let draft = Draft { candidate: &candidate, source: String::new(), verifiers: vec![], previous, acls };
    let Composed { wanted, partly } = draft.compose();
    wanted.ok().or(partly).or_else(|| previous.cloned())
}

/// Returns the entry in force with the present credential: rules that are wrong or have no room must not stop the change of a
/// password. A previous password and the keys of a ServiceAccount need `room`, which counts the free bytes of the document. Without
/// it there is no overlap, and the user of a ServiceAccount competes for a place like a new one (`None`).
fn with_present_credential(
    candidate: &Candidate,
    known: &SharedUser,
    overlap: Overlap,
    room: &mut usize,
) -> Option<SharedUser> {
    let credential = candidate.credential.as_ref();
    let source = credential.map_or_else(|| known.own_source().to_owned(), |credential| candidate.source(credential));
    let verifiers = match credential.filter(|credential| !has_password(known, credential)) {
        Some(credential) => verifiers::replaced(known, credential, overlap),
        None => verifiers::kept(known, overlap),
    };
    if known.own_source() == source && known.verifiers == verifiers {
        return Some(known.clone());
    }
    let present = SharedUser::from(User { source: known.source_with(&source), verifiers, ..User::clone(known) });
    if let Some(left) = room.checked_sub(present.bytes().saturating_sub(known.bytes())) {
        *room = left;
        return Some(present);
    }
    let current = present.verifiers.first().filter(|current| !matches!(current, Verifier::ServiceAccount(_)))?;
    Some(User { verifiers: vec![current.clone()], ..User::clone(&present) }.into())
}

impl Candidate {
    /// Returns clients without a user name, who have these rules beside those of `MqttAcl`s.
    pub fn anonymous(rules: Vec<Rule>, acls: &[Arc<RuleSet>]) -> Self {
        Self {
            object: String::new(),
            uid: None,
            username: String::new(),
            created: None,
            client_id_pattern: None,
            quotas: None,
            rules: Ok(rules),
            acls: Some(rule_set::for_anonymous(acls)),
            credential: None,
            overlap: None,
        }
    }

    /// Returns the user as brokers would have it if there was no document yet, without password.
    ///
    /// # Errors
    /// A sentence if the rules cannot be enforced.
    pub fn declared(&self) -> Result<SharedUser, String> {
        Draft { candidate: self, source: String::new(), verifiers: vec![], previous: None, acls: &[] }.compose().wanted
    }

    /// Returns the source of the entry: that of the password, and the object that the entry was made for.
    fn source(&self, credential: &Credential) -> String {
        match &self.uid {
            Some(uid) => format!("{}{OF_OBJECT}{uid}", credential.source),
            None => credential.source.clone(),
        }
    }

    /// Returns whether the object is in another namespace than the cluster.
    fn is_guest(&self) -> bool {
        crate::user::guest::split(&self.object).0.is_some_and(|namespace| !namespace.is_empty())
    }

    /// Returns whether an entry with the same user name was made for this object. Another object that has taken over the
    /// name must get neither rules nor password of the former one.
    fn is_object_of(&self, entry: &User) -> bool {
        entry.is_of_object(self.uid.as_deref())
    }
}

/// Returns whether the verifiers of an entry were made from this password.
fn has_password(entry: &User, credential: &Credential) -> bool {
    let source = entry.own_source();
    source.rsplit_once(OF_OBJECT).map_or(source, |(source, _)| source) == credential.source
}

fn number(mut document: Document, previous: Option<&Document>, seen: u64) -> Document {
    let seen = if seen > MAX_REVISION { 0 } else { seen };
    let revision = previous.map(|document| document.revision).filter(|revision| *revision <= MAX_REVISION).unwrap_or(0);
    let unchanged = previous.is_some_and(|previous| previous.users == document.users);
    document.revision = if unchanged && revision >= seen.max(1) { revision } else { revision.max(seen) + 1 };
    document
}

#[cfg(test)]
mod tests;
