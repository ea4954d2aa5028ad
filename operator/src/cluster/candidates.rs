//! The users of a cluster as candidates for its access document. A candidate is made again only if the user, the Secret with
//! its password or an `MqttAcl` that selects it has changed: a cluster can have ten thousand users, and a pass follows each
//! change of one.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crds::{MqttAcl, MqttUser};
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;

use super::acls::Acls;
use crate::access::{self, Candidate, RuleSet, selecting};
use crate::user::issuer::Issuer;
use crate::user::{credentials, guest};

/// Condition reason and message for a user whose password cannot be read.
pub(crate) type Problem = (&'static str, String);

/// The candidates of the last pass.
#[derive(Debug, Default)]
pub(crate) struct Candidates {
    /// By name of the user object.
    made: BTreeMap<String, Made>,
    /// The rules of all `MqttAcl`s, by name.
    acls: Vec<Arc<RuleSet>>,
    /// Source of the credentials of users with a ServiceAccount.
    pub(crate) issuer: Issuer,
}

/// A candidate, and what it was made of.
#[derive(Debug)]
struct Made {
    /// Version of the user.
    user: Option<String>,
    /// Name of the Secret, and its version if it exists. The name is empty for a user without password.
    secret: (String, Option<String>),
    candidate: Arc<Candidate>,
    problem: Option<Problem>,
}

impl Candidates {
    /// Returns the candidates for these users, and the problems with their passwords by name of the user object. `secrets` are
    /// the Secrets with the user label, by name.
    pub(crate) fn of(
        &mut self,
        users: &[MqttUser],
        secrets: &BTreeMap<String, Secret>,
        acls: &Acls,
    ) -> (Vec<Arc<Candidate>>, BTreeMap<String, Problem>) {
        let mut former = std::mem::take(&mut self.made);
        let sets = self.rule_sets(acls);
        let is_same_selection = is_same(&sets, &self.acls);
        let mut problems = BTreeMap::new();
        let mut candidates = Vec::with_capacity(users.len());
        for user in users {
            let name = guest::key(user).into_owned();
            let is_selected_as_before = |made: &Made| is_same_selection || made.has_rules_of(&selecting(&sets, user));
            let is_current = |made: &Made| made.is_current(user, secrets) && is_selected_as_before(made);
            let made = former.remove(&name).filter(is_current);
            let made = made.unwrap_or_else(|| Made::new(user, secrets, &self.issuer, selecting(&sets, user)));
            problems.extend(made.problem.clone().map(|problem| (name.clone(), problem)));
            candidates.push(Arc::clone(&made.candidate));
            self.made.insert(name, made);
        }
        self.acls = sets;
        (candidates, problems)
    }

    /// Returns the candidate for one user, with the `MqttAcl`s of the last call.
    pub(crate) fn one(&self, user: &MqttUser, secrets: &BTreeMap<String, Secret>) -> Candidate {
        Arc::unwrap_or_clone(Made::new(user, secrets, &self.issuer, selecting(&self.acls, user)).candidate)
    }

    /// Returns the rules of all `MqttAcl`s of the last call, by name.
    pub(crate) fn acls(&self) -> &[Arc<RuleSet>] {
        &self.acls
    }

    /// Returns a sentence if the user does not get all rules of the `MqttAcl`s that select it.
    pub(crate) fn lacks(&self, user: &str) -> Option<String> {
        self.made.get(user)?.candidate.lacks()
    }

    /// Returns the rules of these `MqttAcl`s. Those that have not changed are the same as before.
    fn rule_sets(&self, acls: &Acls) -> Vec<Arc<RuleSet>> {
        let known: BTreeMap<&str, &Arc<RuleSet>> = self.acls.iter().map(|set| (set.object.as_str(), set)).collect();
        let set = |acl: &MqttAcl| {
            let known = known.get(acl.name_any().as_str()).filter(|set| set.is_of(acl));
            known.map_or_else(|| Arc::new(RuleSet::from(acl)), |set| Arc::clone(set))
        };
        let mut sets: Vec<_> = acls.objects.iter().map(set).chain(acls.unreadable.iter().map(Arc::clone)).collect();
        sets.sort_by(|a, b| a.object.cmp(&b.object));
        sets
    }
}

fn is_same(sets: &[Arc<RuleSet>], others: &[Arc<RuleSet>]) -> bool {
    sets.len() == others.len() && sets.iter().zip(others).all(|(one, other)| Arc::ptr_eq(one, other))
}

impl Made {
    fn new(user: &MqttUser, secrets: &BTreeMap<String, Secret>, issuer: &Issuer, acls: Vec<Arc<RuleSet>>) -> Self {
        let credential = issuer.credential(user).unwrap_or_else(|| credentials::read(user, secrets));
        let problem = credential.as_ref().err().map(|problem| (problem.reason(), problem.to_string()));
        let secret = credentials::secret_key(user).unwrap_or_default();
        let version = version(&secret, secrets);
        let candidate = Arc::new(access::candidate(user, credential.ok(), acls));
        Self { user: user.resource_version(), secret: (secret, version), candidate, problem }
    }

    fn is_current(&self, user: &MqttUser, secrets: &BTreeMap<String, Secret>) -> bool {
        let (secret, known) = &self.secret;
        // The keys of the issuer have no version.
        user.spec.authentication.service_account.is_none()
            && self.user.is_some()
            && self.user == user.metadata.resource_version
            && *known == version(secret, secrets)
    }

    fn has_rules_of(&self, selecting: &[Arc<RuleSet>]) -> bool {
        self.candidate.acls.as_ref().is_some_and(|acls| is_same(acls, selecting))
    }
}

fn version(secret: &str, secrets: &BTreeMap<String, Secret>) -> Option<String> {
    secrets.get(secret)?.resource_version()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::listeners::binding;
    use crate::test_support::{acl, cluster, user};

    fn at(version: &str, mut user: MqttUser) -> MqttUser {
        user.metadata.resource_version = Some(version.into());
        user
    }

    #[test]
    fn a_candidate_is_made_again_if_its_user_or_its_password_has_changed() {
        let mut all = Candidates::default();
        let users = [at("1", user("a", "acl: []")), at("2", user("b", "acl: []"))];
        let mut secrets = BTreeMap::new();
        let none = Acls::default();
        let (first, problems) = all.of(&users, &secrets, &none);
        assert_eq!(problems.keys().collect::<Vec<_>>(), ["a", "b"], "neither has a password");

        let mut secret = credentials::generated(&users[0], "secret", &binding(&cluster("{}"), None));
        secret.metadata.resource_version = Some("3".into());
        secrets.insert(secret.name_any(), secret);
        let (second, problems) = all.of(&users, &secrets, &none);
        assert!(second[0].credential.is_some() && problems.keys().eq(["b"]));
        assert!(Arc::ptr_eq(&first[1], &second[1]));

        let users = [users[0].clone(), at("4", user("b", "username: other"))];
        let (third, _) = all.of(&users, &secrets, &none);
        assert!(Arc::ptr_eq(&second[0], &third[0]));
        assert_eq!(third[1].username, "other");
        all.of(&users[1..], &secrets, &none);
        assert!(all.made.keys().eq(["b"]), "a user that is gone is forgotten");
    }

    #[test]
    fn a_changed_acl_concerns_only_those_whom_it_selects() {
        let mut all = Candidates::default();
        let mut users = [at("1", user("a", "acl: []")), at("1", user("b", "acl: []"))];
        users[0].labels_mut().insert("tier".into(), "edge".into());
        let subjects = "subjects: {userSelector: {matchLabels: {tier: edge}}}";
        let mut edge = acl("edge", &format!("{subjects}, rules: [{{allow: [Publish], topics: [a]}}]"));
        let mut of = |acls: &[MqttAcl]| {
            let acls = Acls { objects: acls.to_vec(), ..Acls::default() };
            all.of(&users, &BTreeMap::new(), &acls).0
        };
        let is_kept = |one: &[Arc<Candidate>], other: &[Arc<Candidate>]| {
            one.iter().zip(other).map(|(one, other)| Arc::ptr_eq(one, other)).collect::<Vec<_>>()
        };
        let without = of(&[]);
        let with = of(std::slice::from_ref(&edge));
        assert_eq!(is_kept(&without, &with), [false, true]);
        assert_eq!(with.iter().map(|user| user.acls.as_ref().unwrap().len()).collect::<Vec<_>>(), [1, 0]);
        edge.metadata.resource_version = Some("written by the operator".into());
        let same = of(std::slice::from_ref(&edge));
        assert_eq!(is_kept(&with, &same), [true, true]);
        edge.metadata.generation = Some(2);
        assert_eq!(is_kept(&same, &of(&[edge])), [false, true]);
    }
}
