//! Builds the status of a user, and decides when an Event tells of it. Pure.

use std::collections::BTreeSet;

use covey_contract::access::{Document, display_revision};
use covey_crds::condition::{OF_USER, READY, reason};
use covey_crds::{Binding, MqttUser, MqttUserStatus, PreviousPassword};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::{credentials, guest};
use crate::access::Outcome;
use crate::cluster::nodes::Node;
use crate::conditions::{Draft, find, merge, status_of};

/// Message of a user whose new rules wait for approval.
const HELD: &str = "its previous rules stay in force, because the change takes rights from many connected clients; condition \
                    AclSynced of the cluster has the command that approves it";

/// The inputs of a status.
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    pub user: &'a MqttUser,
    pub outcome: &'a Outcome,
    /// What is wrong with the source of the password, as a reason and a message.
    pub credential_problem: Option<(&'static str, &'a str)>,
    /// Which rules of `MqttAcl`s the user does not get, as a sentence.
    pub lacks: Option<&'a str>,
    /// Revision since which the user is unchanged.
    pub since_revision: u64,
    pub document: &'a Document,
    /// Hash of the document.
    pub hash: &'a str,
    pub nodes: &'a [Node],
    pub now: Timestamp,
}

/// Builds the status.
pub fn build(observed: &Observed<'_>) -> MqttUserStatus {
    let Observed { user, nodes, .. } = observed;
    let before = user.status.clone().unwrap_or_default();
    let enforcing =
        nodes.iter().filter(|node| node.revision().is_some_and(|revision| revision >= observed.since_revision)).count();
    let present = is_in_force(observed);
    let clients = |node: &Node| {
        let clients = node.report.as_ref().and_then(|report| report.clients_by_user.get(user.username()));
        clients.map_or(0, |clients| i64::from(*clients))
    };
    let mut draft = ready(observed, enforcing);
    if let Some(lacks) = observed.lacks.filter(|_| present) {
        draft.message = format!("{}; {lacks}", draft.message);
    }
    MqttUserStatus {
        observed_generation: user.metadata.generation,
        secret: credentials::secret_name(user),
        binding: credentials::secret_name(user)
            .filter(|_| credentials::is_generated(user))
            .map(|name| Binding { name }),
        acl_revision: present.then(|| since_text(observed, &before)),
        synced_nodes: present.then(|| format!("{enforcing}/{}", nodes.len())),
        connected_clients: Some(if present { nodes.iter().map(clients).sum() } else { 0 }),
        previous_password: previous_password(observed, &before).filter(|_| present),
        conditions: merge(&before.conditions, &OF_USER, vec![draft], user.metadata.generation, observed.now),
    }
}

/// Returns the previous password while the document has it. Brokers forget its last use when they restart, so the status keeps it.
fn previous_password(observed: &Observed<'_>, before: &MqttUserStatus) -> Option<PreviousPassword> {
    let username = observed.user.username();
    let time = |second| Timestamp::from_second(second).ok().map(Time);
    let valid_until = time(observed.document.user(username)?.previous_password()?.1)?;
    // A later end belongs to another password, as do the reports of nodes that are behind.
    let known = before.previous_password.as_ref().filter(|known| valid_until <= known.valid_until);
    let reports = observed.nodes.iter().filter_map(|node| node.report.as_ref()?.access.as_ref());
    let reports = reports.filter(|access| access.revision >= observed.since_revision);
    let last = reports.filter_map(|access| access.previous_password_uses.get(username)).max();
    // To the minute, so that logins do not cause a write each.
    let last_used =
        last.and_then(|second| time(second - second % 60)).max(known.and_then(|known| known.last_used.clone()));
    Some(PreviousPassword { valid_until, last_used })
}

/// Returns whether the document has rules of this user. A user that cannot be taken as it is may have previous ones.
fn is_in_force(observed: &Observed<'_>) -> bool {
    match observed.outcome {
        Outcome::Included | Outcome::Kept | Outcome::Held => true,
        Outcome::TooLarge | Outcome::Invalid { .. } => observed.document.user(observed.user.username()).is_some(),
        Outcome::NoCredential | Outcome::Conflict { .. } => false,
    }
}

/// Returns the revision since which the user is unchanged, with its hash. The hash of an earlier revision is taken from
/// the previous status.
fn since_text(observed: &Observed<'_>, before: &MqttUserStatus) -> String {
    if observed.since_revision == observed.document.revision {
        return display_revision(observed.since_revision, observed.hash);
    }
    let prefix = format!("r{}:", observed.since_revision);
    before
        .acl_revision
        .clone()
        .filter(|text| text.starts_with(&prefix))
        .unwrap_or_else(|| format!("r{}", observed.since_revision))
}

fn ready(observed: &Observed<'_>, enforcing: usize) -> Draft {
    let total = observed.nodes.len();
    let until_then =
        if is_in_force(observed) { "its previous rules stay in force" } else { "no client can log in as this user" };
    let (cause, problem) = observed.credential_problem.unwrap_or((reason::SECRET_MISSING, "the password is missing"));
    match observed.outcome {
        Outcome::Included if enforcing == total => {
            Draft::new(READY, Some(true), reason::SYNCED, format!("all {total} nodes enforce this user"))
        }
        Outcome::Included => {
            let names: Vec<&str> = observed
                .nodes
                .iter()
                .filter(|node| node.revision().is_none_or(|revision| revision < observed.since_revision))
                .map(|node| node.name.as_str())
                .collect();
            let message = format!(
                "{enforcing} of {total} nodes enforce revision {}; waiting for {}",
                observed.since_revision,
                names.join(", ")
            );
            Draft::new(READY, Some(false), reason::NODES_NOT_SYNCED, message)
        }
        Outcome::Kept => {
            Draft::new(READY, Some(false), cause, format!("{problem}; the last known password stays in force"))
        }
        Outcome::NoCredential => {
            Draft::new(READY, Some(false), cause, format!("{problem}; no client can log in as this user"))
        }
        Outcome::Conflict { winner } => Draft::new(
            READY,
            Some(false),
            reason::CONFLICT,
            format!(
                "user name {:?} belongs to MqttUser {winner}, which is older; choose another spec.username",
                observed.user.username()
            ),
        ),
        Outcome::TooLarge => Draft::new(
            READY,
            Some(false),
            reason::TOO_MANY_RULES,
            format!(
                "the rules of all users of the cluster do not fit in its access document: give this user fewer, or remove \
                 others; until then {until_then}"
            ),
        ),
        Outcome::Held => Draft::new(READY, Some(false), reason::ACL_CHANGE_HELD, HELD),
        Outcome::Invalid { problem } => {
            Draft::new(READY, Some(false), reason::INVALID, format!("{problem}; until this is corrected {until_then}"))
        }
    }
}

/// Returns whether the difference must be written at once. A difference in the number of clients alone can wait.
pub fn is_urgent(before: Option<&MqttUserStatus>, after: &MqttUserStatus) -> bool {
    let still = |status: &MqttUserStatus| MqttUserStatus { connected_clients: None, ..status.clone() };
    before.map(still).as_ref() != Some(&still(after))
}

/// Returns the reason of the Ready condition if the user or its Secret has a problem. `None` while the user is in the
/// document: whether every node enforces it changes with each restart of a node.
fn problem(status: &MqttUserStatus) -> Option<&str> {
    let cause = find(&status.conditions, READY)?.reason.as_str();
    (![reason::SYNCED, reason::NODES_NOT_SYNCED].contains(&cause)).then_some(cause)
}

fn is_ready(status: &MqttUserStatus) -> bool {
    status_of(&status.conditions, READY) == Some("True")
}

/// Returns the names of the users that no Event has called synced since they were created or had a problem. `unsynced` is
/// what the previous pass returned.
pub fn unsynced(unsynced: &BTreeSet<String>, users: &[MqttUser]) -> BTreeSet<String> {
    let is_reported = |status: &&MqttUserStatus| find(&status.conditions, READY).is_some();
    let is_unsynced = |user: &&MqttUser| match user.status.as_ref().filter(is_reported) {
        Some(status) => !is_ready(status) && (problem(status).is_some() || unsynced.contains(&*guest::key(user))),
        None => true,
    };
    users.iter().filter(is_unsynced).map(|user| guest::key(user).into_owned()).collect()
}

/// Returns whether an Event is due: a problem begins, or every node enforces an unsynced user.
pub fn is_news(before: Option<&MqttUserStatus>, after: &MqttUserStatus, is_unsynced: bool) -> bool {
    match problem(after) {
        Some(now) => before.and_then(problem) != Some(now),
        None => is_unsynced && is_ready(after),
    }
}

#[cfg(test)]
mod tests {
    use covey_contract::access::{self, FORMAT, Verifier};
    use covey_contract::proto::{AccessStatus, StatusReply};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

    use super::*;
    use crate::access::{Credential, Origin, candidate, project};
    use crate::test_support::user;

    fn node(ordinal: u32, revision: Option<u64>) -> Node {
        let report = revision.map(|revision| StatusReply {
            access: Some(AccessStatus { revision, ..AccessStatus::default() }),
            clients_by_user: [("a".to_owned(), 2)].into(),
            ..StatusReply::default()
        });
        Node { ordinal, name: format!("mosaic-{ordinal}"), pod: None, report, problem: None }
    }

    fn status(outcome: &Outcome, since_revision: u64, nodes: &[Node]) -> MqttUserStatus {
        status_in(&Document { format: FORMAT, revision: 9, users: vec![] }, outcome, since_revision, nodes)
    }

    fn status_in(document: &Document, outcome: &Outcome, since_revision: u64, nodes: &[Node]) -> MqttUserStatus {
        build(&Observed {
            user: &user("a", "acl: []"),
            outcome,
            credential_problem: None,
            lacks: None,
            since_revision,
            document,
            hash: &document.hash(),
            nodes,
            now: Timestamp::UNIX_EPOCH,
        })
    }

    #[test]
    fn the_last_use_of_the_previous_password_is_the_latest_of_the_nodes_that_have_it() {
        let verifiers = vec![Verifier::Previous { until: 900, verifier: Box::new(Verifier::Imported(String::new())) }];
        let entry = access::User { name: "a".into(), verifiers, ..access::User::anonymous(vec![]) };
        let document = Document { format: FORMAT, revision: 9, users: vec![entry.into()] };
        let nodes = [(9, 70), (9, 130), (8, 200)].map(|(revision, second)| {
            let mut node = node(0, Some(revision));
            node.report.as_mut().unwrap().access.as_mut().unwrap().previous_password_uses.insert("a".into(), second);
            node
        });
        let previous = status_in(&document, &Outcome::Included, 9, &nodes).previous_password.unwrap();
        assert_eq!((previous.valid_until.0.as_second(), previous.last_used.unwrap().0.as_second()), (900, 120));
    }

    #[test]
    fn ready_means_every_node_enforces_it() {
        let synced = status(&Outcome::Included, 7, &[node(0, Some(7)), node(1, Some(9)), node(2, Some(8))]);
        assert_eq!((synced.conditions[0].status.as_str(), synced.synced_nodes.as_deref()), ("True", Some("3/3")));
        assert_eq!(synced.connected_clients, Some(6));
        let behind = status(&Outcome::Included, 9, &[node(0, Some(9)), node(1, Some(8)), node(2, None)]);
        assert_eq!((behind.conditions[0].status.as_str(), behind.synced_nodes.as_deref()), ("False", Some("1/3")));
        assert!(behind.conditions[0].message.contains("mosaic-1, mosaic-2"), "{}", behind.conditions[0].message);
        assert!(behind.acl_revision.unwrap().starts_with("r9:"));
    }

    #[test]
    fn a_conflict_says_who_has_the_name() {
        let status = status(&Outcome::Conflict { winner: "b".into() }, 0, &[node(0, Some(9))]);
        assert_eq!((status.conditions[0].reason.as_str(), status.synced_nodes), ("Conflict", None));
        assert!(status.conditions[0].message.contains("MqttUser b"));
    }

    #[test]
    fn a_user_that_cannot_be_taken_shows_what_its_previous_rules_do() {
        let previous = covey_contract::access::User {
            name: "a".into(),
            source: String::new(),
            verifiers: vec![],
            client_id_pattern: None,
            quotas: None,
            rules: vec![],
        };
        let nodes = [node(0, Some(9))];
        for outcome in [Outcome::TooLarge, Outcome::Invalid { problem: "acl[0] has no topic".into() }] {
            let without = status(&outcome, 7, &nodes);
            assert_eq!((&without.acl_revision, without.connected_clients), (&None, Some(0)));
            assert!(without.conditions[0].message.ends_with("no client can log in as this user"));
            let document = Document { format: FORMAT, revision: 9, users: vec![previous.clone().into()] };
            let with = status_in(&document, &outcome, 7, &nodes);
            assert_eq!((with.synced_nodes.as_deref(), with.connected_clients), (Some("1/1"), Some(2)));
            assert!(with.conditions[0].message.ends_with("its previous rules stay in force"));
        }
    }

    #[test]
    fn a_user_with_too_many_long_topics_is_told_the_limit() {
        let topics: Vec<String> = (0..32).map(|number| format!("t{number:0511}")).collect();
        let mut large = user("a", &format!("acl: [{{allow: [Publish], topics: {topics:?}}}]"));
        large.spec.acl = vec![large.spec.acl[0].clone(); 32];
        let credential = Credential { source: "a:1".into(), origin: Origin::Generated, password: b"secret".to_vec() };
        let candidates = [candidate(&large, Some(credential), vec![])];
        let projection = project(None, 0, None, &[], &candidates, Timestamp::UNIX_EPOCH).unwrap();
        let status = status_in(&projection.document, &projection.outcomes["a"], 0, &[node(0, Some(9))]);
        let ready = &status.conditions[0];
        assert_eq!((ready.status.as_str(), ready.reason.as_str()), ("False", "Invalid"));
        let end = "and a user has at most 65536; until this is corrected no client can log in as this user";
        assert!(ready.message.starts_with("the rules have ") && ready.message.ends_with(end), "{}", ready.message);
    }

    #[test]
    fn an_event_tells_of_a_problem_and_of_the_first_sync_after_it_and_not_of_restarts() {
        let synced = status(&Outcome::Included, 7, &[node(0, Some(7))]);
        let behind = status(&Outcome::Included, 7, &[node(0, None)]);
        let conflict = status(&Outcome::Conflict { winner: "b".into() }, 0, &[node(0, Some(9))]);
        let mut names = BTreeSet::new();
        let mut user = user("a", "acl: []");
        let mut told = vec![];
        for after in [&behind, &synced, &synced, &behind, &synced, &conflict, &conflict, &behind, &synced] {
            names = unsynced(&names, std::slice::from_ref(&user));
            if is_news(user.status.as_ref(), after, names.contains("a")) {
                told.push(after.conditions[0].reason.as_str());
            }
            user.status = Some(after.clone());
        }
        assert_eq!(told, ["Synced", "Conflict", "Synced"]);
    }

    #[test]
    fn a_condition_of_somebody_else_is_not_taken_for_ready() {
        let conflict = status(&Outcome::Conflict { winner: "b".into() }, 0, &[node(0, Some(9))]);
        let with = |reason: &str| {
            let ready = conflict.conditions[0].clone();
            let foreign = Condition { type_: "example.org/Audited".into(), reason: reason.into(), ..ready };
            MqttUserStatus { conditions: vec![foreign], ..MqttUserStatus::default() }
        };
        assert!(is_news(Some(&with("Conflict")), &conflict, false), "Ready has said nothing yet");
        let mut user = user("a", "acl: []");
        user.status = Some(with("Synced"));
        assert!(unsynced(&BTreeSet::new(), std::slice::from_ref(&user)).contains("a"));
    }

    #[test]
    fn a_client_more_or_less_is_not_urgent() {
        let before = status(&Outcome::Included, 7, &[node(0, Some(7))]);
        let after = MqttUserStatus { connected_clients: Some(99), ..before.clone() };
        assert!(!is_urgent(Some(&before), &after) && is_urgent(None, &after));
        assert!(is_urgent(Some(&before), &MqttUserStatus { synced_nodes: None, ..before.clone() }));
    }
}
