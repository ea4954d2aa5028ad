//! The `MqttAcl`s of a cluster: reads them, and builds their status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_crds::condition::{OF_ACL, READY, reason};
use covey_crds::{MqttAcl, MqttAclStatus, UserSources};
use jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt as _};

use super::nodes::Node;
use crate::access::{AclOutcome, RuleSet};
use crate::conditions::{Draft, merge};

/// The `MqttAcl`s of a cluster, without those that are being deleted.
#[derive(Debug, Default)]
pub struct Acls {
    pub objects: Vec<MqttAcl>,
    /// Those that cannot be parsed, for example because a later version of the operator accepted them.
    pub unreadable: Vec<Arc<RuleSet>>,
    /// Uid and generation of each `MqttAcl`, including the unreadable ones.
    pub(super) versions: BTreeSet<Version>,
}

/// Reads the `MqttAcl`s of cluster `name`.
///
/// # Errors
/// If the request to the API server fails.
pub(super) async fn read(client: &Client, namespace: &str, name: &str) -> Result<Acls, kube::Error> {
    let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, &ApiResource::erase::<MqttAcl>(&()));
    let of_cluster = ListParams::default().fields(&format!("spec.clusterRef.name={name}"));
    let mut all = Acls::default();
    api.list(&of_cluster).await?.items.into_iter().for_each(|acl| all.add(acl));
    Ok(all)
}

impl Acls {
    /// Adds an object unless it is being deleted. One that cannot be parsed must not be taken for deleted: it may deny
    /// something.
    fn add(&mut self, mut object: DynamicObject) {
        if object.metadata.deletion_timestamp.is_some() {
            return;
        }
        object.metadata.managed_fields = None;
        self.versions.insert((object.uid(), object.metadata.generation));
        let name = object.name_any();
        let subjects = object.data.pointer("/spec/subjects").cloned();
        match object.try_parse::<MqttAcl>() {
            Ok(acl) => self.objects.push(acl),
            Err(error) => {
                tracing::warn!(acl = %name, %error, "failed to parse an MqttAcl: its former rules stay in force");
                let subjects = subjects.and_then(|subjects| serde_json::from_value(subjects).ok());
                self.unreadable.push(Arc::new(RuleSet::unreadable(name, subjects, error.to_string())));
            }
        }
    }
}

/// The revision since which the present rules of each `MqttAcl` are in the document, by name. The version is `None` while the
/// document lacks these rules for some of the selected users.
#[derive(Debug, Default)]
pub(crate) struct Since(BTreeMap<String, (Option<Version>, u64)>);

/// Uid and generation of an object.
type Version = (Option<String>, Option<i64>);

impl Since {
    /// Notes that these are the `MqttAcl`s at this revision, with their outcomes by name.
    pub(crate) fn note(&mut self, acls: &[MqttAcl], outcomes: &BTreeMap<String, AclOutcome>, revision: u64) {
        let former = std::mem::take(&mut self.0);
        self.0.extend(acls.iter().map(|acl| {
            let name = acl.name_any();
            let waits = outcomes.get(&name).is_some_and(|one| one.held.is_some() || one.without_room.is_some());
            let version = (!waits).then(|| (acl.uid(), acl.metadata.generation));
            let since = former.get(&name).filter(|(known, _)| *known == version).map_or(revision, |(_, since)| *since);
            (name, (version, since))
        }));
    }

    fn of(&self, acl: &MqttAcl) -> u64 {
        self.0.get(&acl.name_any()).map_or(0, |(_, revision)| *revision)
    }
}

/// Builds the status. `sources` are those of the cluster.
pub(crate) fn status(
    acl: &MqttAcl,
    sources: &UserSources,
    outcome: &AclOutcome,
    since: &Since,
    nodes: &[Node],
    now: Timestamp,
) -> MqttAclStatus {
    let before = acl.status.as_ref().map(|status| status.conditions.as_slice()).unwrap_or_default();
    let (generation, ready) = (acl.metadata.generation, ready(acl, sources, outcome, since.of(acl), nodes));
    MqttAclStatus {
        observed_generation: generation,
        users: Some(i64::try_from(outcome.users).unwrap_or(i64::MAX)),
        conditions: merge(before, &OF_ACL, vec![ready], generation, now),
    }
}

fn ready(acl: &MqttAcl, sources: &UserSources, outcome: &AclOutcome, since: u64, nodes: &[Node]) -> Draft {
    let is_behind = |node: &&Node| node.revision().is_none_or(|revision| revision < since);
    let behind: Vec<&str> = nodes.iter().filter(is_behind).map(|node| node.name.as_str()).collect();
    let (total, groups) = (nodes.len(), &acl.spec.subjects.groups);
    let (is_ready, reason, message) = if let Some(problem) = &outcome.problem {
        let until_then = "its former rules stay in force, and no new user that it selects is admitted";
        (false, reason::INVALID, format!("{problem}; until this is corrected {until_then}"))
    } else if let Some(problem) = &outcome.group_problem {
        (false, reason::INVALID, problem.clone())
    } else if let Some(users) = &outcome.without_room {
        let message = format!("the access document has no room for these rules for {users}; what was in force stays");
        (false, reason::TOO_MANY_RULES, message)
    } else if let Some(users) = &outcome.held {
        let message =
            format!("changes of the rules of {users} wait for approval: see condition AclSynced of the cluster");
        (false, reason::ACL_CHANGE_HELD, message)
    } else if !behind.is_empty() {
        let enforcing = total - behind.len();
        let message =
            format!("{enforcing} of {total} nodes enforce revision {since}; waiting for {}", behind.join(", "));
        (false, reason::NODES_NOT_SYNCED, message)
    } else if let Some(users) = &outcome.without_pattern {
        let message = format!(
            "topics with {{clientId}} need a clientIdPattern, which is missing for {users}: without one they are not \
             allowed, or denied for every client id"
        );
        (false, reason::CLIENT_ID_PATTERN_MISSING, message)
    } else if !groups.is_empty() && !sources.has_members(groups) {
        let message = "spec.subjects.groups selects no client: the MqttCluster has no authentication.jwt.groupsClaim, \
                       and none of them in authentication.http.groups";
        (true, reason::NO_SUBJECTS, message.to_owned())
    } else if outcome.users == 0 && !acl.spec.subjects.anonymous && groups.is_empty() {
        (true, reason::NO_SUBJECTS, "spec.subjects selects no MqttUser of the cluster".to_owned())
    } else {
        (true, reason::SYNCED, format!("all {total} nodes enforce these rules"))
    };
    Draft::new(READY, Some(is_ready), reason, message)
}

#[cfg(test)]
mod tests {
    use covey_contract::proto::{AccessStatus, StatusReply};
    use serde_json::json;

    use super::*;
    use crate::access::Affected;
    use crate::test_support::{acl, cluster};

    fn node(revision: u64) -> Node {
        let access = Some(AccessStatus { revision, ..AccessStatus::default() });
        let report = Some(StatusReply { access, ..StatusReply::default() });
        Node { ordinal: 0, name: format!("at-{revision}"), pod: None, report, problem: None }
    }

    #[test]
    fn rules_that_have_waited_or_belong_to_a_new_object_count_from_a_later_revision() {
        let (mut acls, mut since) = ([acl("common", "subjects: {}, rules: []")], Since::default());
        let held = AclOutcome { held: Some(Affected { count: 1, first: "press".into() }), ..AclOutcome::default() };
        since.note(&acls, &[("common".to_owned(), held)].into(), 5);
        since.note(&acls, &BTreeMap::new(), 6);
        assert_eq!(since.of(&acls[0]), 6);
        acls[0].metadata.uid = Some("another".into());
        since.note(&acls, &BTreeMap::new(), 7);
        assert_eq!(since.of(&acls[0]), 7);
    }

    #[test]
    fn the_status_says_whether_the_rules_are_in_force_and_why_not() {
        let acl = acl("common", "subjects: {}, rules: []");
        let mut since = Since::default();
        since.note(std::slice::from_ref(&acl), &BTreeMap::new(), 7);
        since.note(std::slice::from_ref(&acl), &BTreeMap::new(), 9);
        let users = |count| Some(Affected { count, first: "press".into() });
        let selecting = || AclOutcome { users: 3, ..AclOutcome::default() };
        for (outcome, revision, status, reason, part) in [
            (selecting(), 7, "True", "Synced", "all 1 nodes"),
            (selecting(), 6, "False", "NodesNotSynced", "waiting for at-6"),
            (AclOutcome::default(), 7, "True", "NoSubjects", "selects no MqttUser"),
            (
                AclOutcome { problem: Some("too long".into()), ..selecting() },
                7,
                "False",
                "Invalid",
                "former rules stay",
            ),
            (AclOutcome { without_room: users(2), ..selecting() }, 7, "False", "TooManyRules", "press and 1 more"),
            (AclOutcome { held: users(1), ..selecting() }, 7, "False", "AclChangeHeld", "press wait for approval"),
            (
                AclOutcome { without_pattern: users(1), ..selecting() },
                7,
                "False",
                "ClientIdPatternMissing",
                "MqttUser press:",
            ),
        ] {
            let built = super::status(
                &acl,
                &UserSources::default(),
                &outcome,
                &since,
                &[node(revision)],
                Timestamp::UNIX_EPOCH,
            );
            let ready = &built.conditions[0];
            assert_eq!((ready.status.as_str(), ready.reason.as_str()), (status, reason), "{}", ready.message);
            assert!(ready.message.contains(part), "{}", ready.message);
        }
    }

    #[test]
    fn the_status_says_if_no_client_can_be_in_a_group() {
        let acl = acl("common", "subjects: {groups: [ops]}, rules: []");
        let reason = |sources: &str| {
            let sources = cluster(&format!("{{authentication: {{{sources}}}}}")).spec.authentication;
            ready(&acl, &sources, &AclOutcome::default(), 7, &[node(7)]).reason
        };
        assert_eq!(reason("jwt: {issuer: a, audience: b}"), "NoSubjects");
        assert_eq!(reason("jwt: {issuer: a, audience: b, groupsClaim: roles}"), "Synced");
        assert_eq!(reason("http: {url: a, groups: [dev]}"), "NoSubjects");
        assert_eq!(reason("http: {url: a, groups: [dev, ops]}"), "Synced");
    }

    #[test]
    fn an_object_that_cannot_be_parsed_is_kept_apart() {
        let object = |name: &str, action: &str| {
            serde_json::from_value(json!({
                "metadata": {"name": name},
                "spec": {"clusterRef": {"name": "mosaic"}, "subjects": {"anonymous": true},
                    "rules": [{"allow": [action], "topics": ["a"]}]}
            }))
            .unwrap()
        };
        let mut all = Acls::default();
        all.add(object("good", "Publish"));
        all.add(object("later", "Observe"));
        assert_eq!((all.objects.len(), all.objects[0].name_any().as_str()), (1, "good"));
        assert!(all.unreadable[0].object == "later" && all.unreadable[0].problem().unwrap().contains("Observe"));
    }
}
