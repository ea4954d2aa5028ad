//! Composes the entry of a user from its own rules and those of the `MqttAcl`s that select it. Pure.
//!
//! If one of the two parts cannot be enforced, or has no room, a change of the other one is enforced nevertheless: a
//! mistake in an `MqttAcl` must not delay the revocations of a user, and the other way round.

use std::sync::Arc;

use covey_contract::access::{Portion, Quotas, Rule, SharedUser, USER_BYTES, User, Verifier, check_client_id_pattern};

use super::Candidate;
use super::rule_set::{RuleSet, kept_denies, portions};

/// What the entry of a user is composed of.
#[derive(Debug)]
pub(super) struct Draft<'a> {
    pub(super) candidate: &'a Candidate,
    /// Source of the password.
    pub(super) source: String,
    pub(super) verifiers: Vec<Verifier>,
    /// The user with its present password and the rules that are in force. Absent if none are.
    pub(super) previous: Option<&'a SharedUser>,
    /// All `MqttAcl`s of the cluster.
    pub(super) acls: &'a [Arc<RuleSet>],
}

/// The entry of a user.
#[derive(Debug)]
pub(super) struct Composed {
    /// The entry as the objects describe it, or a sentence that says why it cannot be enforced.
    pub(super) wanted: Result<SharedUser, String>,
    /// The previous entry with only the user's own changes, or else with only those of `MqttAcl`s. Absent if nothing is in
    /// force, or if these are all changes.
    pub(super) partly: Option<SharedUser>,
}

/// What the object of a user says itself.
#[derive(Clone, Copy)]
struct Own<'a> {
    pattern: Option<&'a str>,
    rules: &'a [Rule],
    quotas: Option<Quotas>,
}

impl Draft<'_> {
    pub(super) fn compose(&self) -> Composed {
        let Candidate { client_id_pattern, rules, acls, quotas, .. } = self.candidate;
        let pattern = client_id_pattern.as_deref();
        let own = rules.as_ref().map(|rules| Own { pattern, rules, quotas: *quotas }).map_err(Clone::clone);
        let Some(previous) = self.previous else {
            let sets = acls.as_deref().unwrap_or_default();
            let wanted = own.and_then(|own| self.entry(own, &portions(sets, pattern.is_some(), None)?));
            return Composed { wanted, partly: None };
        };
        let (rules, former) = previous.portions();
        let shared = |own: Own<'_>| match acls {
            Some(sets) => portions(sets, own.pattern.is_some(), Some(&former)).map(|mut shared| {
                shared.extend(kept_denies(sets, self.acls, &former));
                shared
            }),
            None => Ok(former.clone()),
        };
        let wanted = own.clone().and_then(|own| self.entry(own, &shared(own)?));
        if wanted.as_ref() == Ok(previous) {
            return Composed { wanted, partly: None };
        }
        let own_changes = own.and_then(|own| self.entry(own, &former));
        let former_own = Own { pattern: previous.client_id_pattern.as_deref(), rules, quotas: previous.quotas };
        let partly = own_changes.or_else(|_| self.entry(former_own, &shared(former_own)?));
        Composed { partly: partly.ok().filter(|partly| wanted.as_ref() != Ok(partly)), wanted }
    }

    /// Returns the entry with these rules, or a sentence that says why it cannot be enforced.
    fn entry(&self, own: Own<'_>, shared: &[Portion<'_>]) -> Result<SharedUser, String> {
        let is_same = |previous: &&SharedUser| {
            let (rules, portions) = previous.portions();
            rules == own.rules
                && portions == shared
                && previous.quotas == own.quotas
                && previous.client_id_pattern.as_deref() == own.pattern
                && previous.verifiers == self.verifiers
        };
        if let Some(previous) = self.previous.filter(is_same) {
            return Ok(previous.clone());
        }
        own.pattern.map_or(Ok(()), check_client_id_pattern)?;
        let user = User {
            name: self.candidate.username.clone(),
            source: self.source.clone(),
            verifiers: self.verifiers.clone(),
            client_id_pattern: own.pattern.map(str::to_owned),
            rules: own.rules.to_vec(),
            quotas: own.quotas,
        };
        let user = user.with_portions(shared);
        user.rules.iter().try_for_each(|rule| rule.check(own.pattern.is_some()))?;
        let user = SharedUser::from(user);
        if user.bytes() <= USER_BYTES {
            return Ok(user);
        }
        let names: Vec<&str> = shared.iter().map(|portion| portion.acl).collect();
        let with =
            if names.is_empty() { String::new() } else { format!(" with those of MqttAcl {}", names.join(", ")) };
        Err(format!("the rules{with} have {} bytes as JSON, and a user has at most {USER_BYTES}", user.bytes()))
    }
}
