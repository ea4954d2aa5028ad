//! The groups that `MqttAcl`s name. Each is projected like a user without credentials and without rules of its own. Pure.
//!
//! Invariant: a group without rules has no entry, so a document is the same as before if no `MqttAcl` names a group.

use std::collections::BTreeSet;
use std::sync::Arc;

use covey_contract::access::{Document, entry_of_group};

use super::{Candidate, RuleSet};

/// Returns a candidate for each group that an `MqttAcl` names, or that has rules in the previous document: an `MqttAcl` that cannot
/// be parsed may still be meant for it.
pub(super) fn candidates(acls: &[Arc<RuleSet>], previous: Option<&Document>) -> Vec<Candidate> {
    let named = acls.iter().flat_map(|set| set.groups.iter().flatten()).map(String::as_str);
    let known = previous.into_iter().flat_map(|document| &document.users).filter_map(|entry| entry.group());
    let groups: BTreeSet<&str> = named.chain(known).collect();
    let candidate = |group: &str| {
        let name = entry_of_group(group);
        Candidate { object: name.clone(), ..Candidate::member(&name, &[group], acls) }
    };
    groups.into_iter().map(candidate).collect()
}

impl Candidate {
    /// Returns a user that is in these groups, and has no other rules than theirs.
    pub fn member(username: &str, groups: &[&str], acls: &[Arc<RuleSet>]) -> Self {
        let is_named = |named: &Vec<String>| named.iter().any(|group| groups.contains(&group.as_str()));
        let sets = acls.iter().filter(|set| set.groups.as_ref().is_none_or(is_named)).map(Arc::clone);
        Self { username: username.to_owned(), acls: Some(sets.collect()), ..Self::anonymous(vec![], &[]) }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::super::tests::{candidate, rule};
    use super::super::{Impact, Projection, Removals, Terms, amend, project};
    use super::*;
    use crate::test_support::acl;

    fn set(name: &str, groups: &str, topics: &str) -> Arc<RuleSet> {
        let spec = format!("subjects: {{groups: [{groups}]}}, rules: [{{allow: [Publish], topics: [{topics}]}}]");
        Arc::new(RuleSet::from(&acl(name, &spec)))
    }

    fn run(previous: Option<&Projection>, sets: &[Arc<RuleSet>]) -> Projection {
        let previous = previous.map(|previous| &previous.document);
        let projection =
            project(previous, 0, None, sets, &[candidate("ann", "ann", 1)], Timestamp::UNIX_EPOCH).unwrap();
        projection.document.check().unwrap();
        projection
    }

    /// Returns the topics of each group, as in `ops: a b`.
    fn topics(projection: &Projection) -> Vec<String> {
        let groups = projection.document.users.iter().filter_map(|entry| {
            let topics: Vec<String> = entry.rules.iter().flat_map(|rule| rule.topics.clone()).collect();
            Some(format!("{}: {}", entry.group()?, topics.join(" ")))
        });
        groups.collect()
    }

    #[test]
    fn a_group_has_the_rules_of_all_that_name_it_and_leaves_no_trace() {
        let without = run(None, &[]);
        let sets = [set("all", "ops, dev", "a"), set("more", "ops", "'b/{username}'")];
        let with = run(Some(&without), &sets);
        assert_eq!(topics(&with), ["dev: a", "ops: a b/{username}"]);
        assert_eq!(with.document.user(&entry_of_group("ops")).unwrap().shared_rule(1), Some(("more", 1)));
        assert_eq!((&with.outcomes, with.changed.len(), with.acls["all"].users), (&without.outcomes, 0, 0));
        assert_eq!(run(Some(&with), &sets).document, with.document);
        assert_eq!(topics(&run(Some(&with), &sets[1..])), ["ops: b/{username}"]);
        let gone = run(Some(&with), &[]);
        assert_eq!((gone.hash, gone.document.users), (without.hash, without.document.users));
    }

    #[test]
    fn rules_that_cannot_be_enforced_leave_a_group_as_it_was() {
        let first = run(None, &[set("all", "ops", "a")]);
        let second = run(Some(&first), &[set("all", "ops, dev", "'{clientId}'"), set("more", "ops, dev", "b")]);
        assert!(second.acls["all"].problem.as_ref().unwrap().contains("groups cannot use {clientId}"));
        assert_eq!(topics(&second), ["ops: a b"], "it is unknown what dev may not do");
        assert!(second.acls["more"].group_problem.as_ref().unwrap().contains(r#"group "dev""#));
        let unreadable = Arc::new(RuleSet::unreadable("all".into(), None, "it is too new".into()));
        assert_eq!(topics(&run(Some(&first), &[unreadable])), ["ops: a"]);
    }

    #[test]
    fn groups_are_neither_amended_nor_held_like_users() {
        let groups: Vec<String> = (0..20).map(|number| format!("g{number}")).collect();
        let sets = [set("all", &groups.join(", "), "a")];
        let before = run(None, &sets);
        let edited = [Candidate { rules: Ok(vec![rule("other")]), ..candidate("ann", "ann", 1) }];
        let whole = project(Some(&before.document), 0, None, &sets, &edited, Timestamp::UNIX_EPOCH).unwrap();
        let amended = amend(before.clone(), 0, &sets, &edited, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!((amended.document, amended.bytes), (whole.document, whole.bytes));
        let (present, now) = (edited.map(Arc::new), tokio::time::Instant::now());
        let terms = Terms { impact: Impact { nodes: &[], most: 50 }, approved: None, was_held: false };
        assert_eq!(Removals::default().hold(&before.document, &present, terms, now), None);
    }
}
