//! Holds a change of rules that takes rights from many connected clients until it is approved. Pure.
//!
//! Users that are held keep their rules, client id pattern and quotas. Their passwords, and all other users, change as always.
//! Invariant: a hold ends only when it is approved or the change is undone, not when clients leave or a node is silent.
//! `docs/adr/0024-impact.md` has the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use covey_contract::access::{Action, Document, Effect, OnDenial, Rule, User, checksum};

use super::{Affected, Candidate, Outcome, Projection};
use crate::cluster::nodes::Node;

/// The connected clients of a cluster, and how many of them a change may cut without approval.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Impact<'a> {
    pub(crate) nodes: &'a [Node],
    /// `acl.maxImpact.clients`.
    pub(crate) most: u32,
}

impl Impact<'_> {
    /// Returns the clients of these users on the nodes that answer.
    pub(super) fn clients<'a>(&self, users: impl Iterator<Item = &'a str>) -> u64 {
        let reports = || self.nodes.iter().filter_map(|node| node.report.as_ref());
        let of_user = |user| reports().filter_map(move |report| report.clients_by_user.get(user));
        users.flat_map(of_user).map(|clients| u64::from(*clients)).sum()
    }

    /// Returns whether these candidates have too many clients that may lose a right by the projection.
    pub(crate) fn is_exceeded(&self, previous: &Document, projection: &Projection, edited: &[Candidate]) -> bool {
        let cuts = edited.iter().filter_map(|candidate| Cut::of(candidate, previous, projection));
        self.clients(cuts.map(|cut| cut.before.name.as_str())) > self.most.into()
    }
}

/// The entries of a user before and after a change by which it may lose a right.
struct Cut<'a> {
    before: &'a User,
    after: &'a User,
}

impl<'a> Cut<'a> {
    /// Returns `None` if the user loses nothing, or if the former entry is that of another object, whose rules it must not get.
    /// Also for a guest, which could otherwise keep a deny of the cluster's owner waiting by opening connections.
    fn of(candidate: &Candidate, previous: &'a Document, projection: &'a Projection) -> Option<Self> {
        let counts = projection.changed.contains(&candidate.object) && !candidate.is_guest();
        let name = counts.then_some(&candidate.username)?;
        let (before, after): (&User, &User) = (previous.user(name)?, projection.document.user(name)?);
        let has_other_ids = after.client_id_pattern.is_some() && after.client_id_pattern != before.client_id_pattern;
        let keeps_rights = are_within(Effect::Allow, &before.rules, &after.rules)
            && are_within(Effect::Deny, &after.rules, &before.rules);
        (candidate.is_object_of(before) && (has_other_ids || !keeps_rights)).then_some(Self { before, after })
    }

    /// Identifies the change. A new password does not alter it.
    fn digest(&self) -> String {
        let rights = [self.before, self.after].map(|user| (&user.name, &user.client_id_pattern, &user.rules));
        checksum(&serde_json::to_vec(&rights).unwrap_or_default())
    }
}

/// Returns whether `others` evidently have this effect wherever `rules` have it. It compares texts, so in doubt it returns false.
fn are_within(effect: Effect, rules: &[Rule], others: &[Rule]) -> bool {
    let mut changed = rules.iter().filter(|rule| rule.effect == effect && !others.contains(rule)).peekable();
    if changed.peek().is_none() {
        return true;
    }
    let others = RulesByFilter::new(others.iter().filter(|other| other.effect == effect));
    let is_within = |rule: &Rule, action: &Action, topic: &str| {
        others.covering(topic).any(|other| {
            severity(other) >= severity(rule)
                && other.actions.contains(action)
                && other.max_qos.unwrap_or(2) >= rule.max_qos.unwrap_or(2)
                && (other.retain.is_none() || other.retain == rule.retain)
        })
    };
    changed.all(|rule| rule.actions.iter().all(|action| rule.topics.iter().all(|topic| is_within(rule, action, topic))))
}

/// Orders rules by how readily they end a connection.
fn severity(rule: &Rule) -> u8 {
    match rule.on_denial {
        Some(OnDenial::Ignore) => 0,
        None => 1,
        Some(OnDenial::Disconnect) => 2,
    }
}

/// Rules by their filters, each without a final `/#` and with whether it had one. A user can have thousands of filters, so comparing
/// each with each would stall the operator.
struct RulesByFilter<'a>(BTreeMap<(&'a str, bool), Vec<&'a Rule>>);

impl<'a> RulesByFilter<'a> {
    fn new(rules: impl Iterator<Item = &'a Rule>) -> Self {
        let mut by_filter = BTreeMap::<_, Vec<_>>::new();
        for rule in rules {
            for key in rule.topics.iter().map(|filter| Self::key(filter)).collect::<BTreeSet<_>>() {
                by_filter.entry(key).or_default().push(rule);
            }
        }
        Self(by_filter)
    }

    fn key(filter: &str) -> (&str, bool) {
        filter.strip_suffix("/#").map_or((filter, false), |head| (head, true))
    }

    /// Returns the rules that have this filter, or its first levels with `/#` behind them.
    fn covering(&'a self, filter: &'a str) -> impl Iterator<Item = &'a Rule> {
        let heads = filter.match_indices('/').filter_map(|(end, _)| filter.get(..end)).chain([filter]);
        heads.map(|head| (head, true)).chain([(filter, false)]).filter_map(|key| self.0.get(&key)).flatten().copied()
    }
}

/// Names of the users of one cluster whose change is held; `None` after a start of the operator.
#[derive(Debug, Default)]
pub(crate) struct Cuts(Option<BTreeSet<String>>);

/// What decides whether a change waits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terms<'a> {
    pub(crate) impact: Impact<'a>,
    /// The [`HeldRules::revision`] that was approved last.
    pub(crate) approved: Option<&'a str>,
    /// Whether the status of the cluster says that a change is held.
    pub(crate) was_held: bool,
}

impl Cuts {
    /// Returns the change that waits for approval, if there is one. `previous` is the document of record, and `wanted` the
    /// projection of `candidates`.
    pub(crate) fn hold(
        &mut self,
        previous: &Document,
        wanted: &Projection,
        candidates: &[Arc<Candidate>],
        terms: Terms<'_>,
    ) -> Option<HeldRules> {
        let mut cuts: Vec<Cut<'_>> = candidates.iter().filter_map(|user| Cut::of(user, previous, wanted)).collect();
        let known = self.0.replace(BTreeSet::new());
        let is_held = |cut: &Cut<'_>| known.as_ref().map_or(terms.was_held, |held| held.contains(&cut.before.name));
        let new = cuts.iter().filter(|cut| !is_held(cut)).map(|cut| cut.before.name.as_str());
        if terms.impact.clients(new) <= terms.impact.most.into() {
            cuts.retain(is_held);
        }
        cuts.sort_by_key(|cut| &cut.before.name);
        let digests: String = cuts.iter().map(Cut::digest).collect();
        let revision: String = checksum(digests.as_bytes()).chars().take(8).collect();
        if cuts.is_empty() || terms.approved == Some(&revision) {
            return None;
        }
        let users: Vec<String> = cuts.iter().map(|cut| cut.before.name.clone()).collect();
        self.0 = Some(users.iter().cloned().collect());
        Some(HeldRules { revision, users })
    }
}

/// A change of rules that waits for approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldRules {
    /// Digest of the users with their former and their new rules. It is not the revision of a document.
    pub revision: String,
    /// Names of the users, sorted.
    pub users: Vec<String>,
}

impl HeldRules {
    /// Returns the projection in which these users keep their rules. `wanted` is what `project` has made of `candidates`.
    ///
    /// # Errors
    /// Those of `project`.
    pub(crate) fn project<E>(
        &self,
        wanted: Projection,
        candidates: &[Arc<Candidate>],
        project: impl FnOnce(&[Arc<Candidate>]) -> Result<Projection, E>,
    ) -> Result<Projection, E> {
        let Projection { changed, mut acls, .. } = wanted;
        let is_held =
            |user: &Candidate| changed.contains(&user.object) && self.users.binary_search(&user.username).is_ok();
        // With rules that cannot be enforced a user keeps its entry, and its room in the document.
        let kept = |user: &Candidate| Candidate { rules: Err(String::new()), acls: None, ..user.clone() };
        let all: Vec<_> =
            candidates.iter().map(|user| if is_held(user) { Arc::new(kept(user)) } else { user.clone() }).collect();
        let mut projection = project(&all)?;
        for user in candidates.iter().filter(|user| is_held(user)) {
            projection.outcomes.insert(user.object.clone(), Outcome::Held);
            for set in user.acls.iter().flatten() {
                if let Some(outcome) = acls.get_mut(&set.object) {
                    Affected::add(&mut outcome.held, user);
                }
            }
        }
        Ok(Projection { acls, ..projection })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::convert::Infallible;

    use covey_contract::proto::StatusReply;

    use super::super::tests::{candidate, rule, run};
    use super::*;

    /// Returns a node on which users have this many clients.
    pub(in crate::access) fn node(clients: &[(&str, u32)]) -> Node {
        let clients_by_user = clients.iter().map(|(user, count)| ((*user).to_owned(), *count)).collect();
        let report = Some(StatusReply { clients_by_user, ..StatusReply::default() });
        Node { ordinal: 0, name: "prod-0".into(), pod: None, report, problem: None }
    }

    /// The users `a`, `b` and `c`, which may publish to `a/b` and have 50, 2 and 2 clients.
    struct Cluster {
        users: Vec<Candidate>,
        projection: Projection,
        nodes: Vec<Node>,
        cuts: Cuts,
    }

    impl Cluster {
        fn new() -> Self {
            let users = ["a", "b", "c"].map(|name| candidate(name, name, 1)).to_vec();
            let nodes = vec![node(&[("a", 25), ("b", 1), ("c", 1)]); 2];
            Self { projection: run(None, 0, &users), users, nodes, cuts: Cuts::default() }
        }

        fn allow(&mut self, positions: &[usize], topic: &str) -> &mut Self {
            for position in positions {
                self.users[*position].rules = Ok(vec![rule(topic)]);
            }
            self
        }

        fn pass(&mut self, approved: Option<&str>, was_held: bool) -> Option<HeldRules> {
            let previous = self.projection.document.clone();
            let project = |all: &[Arc<Candidate>]| {
                let all: Vec<Candidate> = all.iter().cloned().map(Arc::unwrap_or_clone).collect();
                Ok::<_, Infallible>(run(Some(&previous), 0, &all))
            };
            let all: Vec<_> = self.users.iter().cloned().map(Arc::new).collect();
            let (wanted, impact) = (project(&all).unwrap(), Impact { nodes: &self.nodes, most: 50 });
            let held = self.cuts.hold(&previous, &wanted, &all, Terms { impact, approved, was_held });
            self.projection = match &held {
                Some(held) => held.project(wanted, &all, project).unwrap(),
                None => wanted,
            };
            held
        }

        fn topics(&self) -> Vec<&str> {
            self.projection.document.users.iter().map(|user| user.rules[0].topics[0].as_str()).collect()
        }
    }

    #[test]
    fn only_a_change_that_may_take_a_right_counts() {
        let deny = |topic| Rule { effect: Effect::Deny, ..rule(topic) };
        let with = |rules: &[Rule]| Candidate { rules: Ok(rules.to_vec()), ..candidate("a", "a", 1) };
        let (allowed, denied) = (rule("a/b"), deny("x/#"));
        let before = with(&[allowed.clone(), denied.clone()]);
        let instead = |rule| with(&[rule, denied.clone()]);
        let (previous, nodes) = (run(None, 0, std::slice::from_ref(&before)).document, [node(&[("a", 2)])]);
        for (after, is_cut) in [
            (with(&[denied.clone(), allowed.clone(), rule("more")]), false),
            (instead(Rule { topics: vec!["more".into(), "a/b".into()], ..allowed.clone() }), false),
            (instead(rule("a/#")), false),
            (with(&[allowed.clone(), deny("x/y")]), false),
            (Candidate { uid: Some("another".into()), ..with(&[]) }, false),
            (with(&[allowed.clone(), Rule { on_denial: Some(OnDenial::Ignore), ..denied.clone() }]), false),
            (with(&[allowed.clone(), Rule { on_denial: Some(OnDenial::Disconnect), ..denied.clone() }]), true),
            (Candidate { object: "guest/a".into(), ..with(&[]) }, false),
            (with(&[]), true),
            (instead(rule("a/b/c/#")), true),
            (instead(Rule { actions: vec![Action::Subscribe], ..allowed.clone() }), true),
            (instead(Rule { max_qos: Some(1), ..allowed.clone() }), true),
            (instead(Rule { retain: Some(false), ..allowed.clone() }), true),
            (with(&[allowed, denied.clone(), deny("xy")]), true),
            (Candidate { client_id_pattern: Some("a-*".into()), ..before }, true),
        ] {
            let after = [after];
            let wanted = run(Some(&previous), 0, &after);
            assert_eq!(Impact { nodes: &nodes, most: 1 }.is_exceeded(&previous, &wanted, &after), is_cut, "{after:?}");
        }
    }

    #[test]
    fn a_cut_of_many_clients_waits_for_its_own_approval_and_holds_up_nothing_else() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.allow(&[0], "1").pass(None, false), None, "50 clients");
        let first = cluster.allow(&[0, 1], "2").pass(None, false).unwrap();
        assert_eq!((cluster.topics(), &cluster.projection.outcomes["b"]), (vec!["1", "a/b", "a/b"], &Outcome::Held));

        let verifiers = cluster.projection.document.users[0].verifiers.clone();
        cluster.users[0].credential.as_mut().unwrap().source = "a:2".into();
        cluster.users[0].credential.as_mut().unwrap().password = b"new".to_vec();
        assert_eq!(cluster.allow(&[2], "3").pass(None, true).as_ref(), Some(&first));
        assert_eq!(cluster.topics(), ["1", "a/b", "3"]);
        assert_ne!(cluster.projection.document.users[0].verifiers, verifiers);

        let second = cluster.allow(&[1], "4").pass(Some(&first.revision), true).unwrap();
        assert_eq!(cluster.pass(Some(&second.revision), true), None);
        assert_eq!(cluster.topics(), ["2", "4", "3"]);
    }

    #[test]
    fn a_hold_outlasts_silent_nodes_and_a_restart_and_ends_when_the_change_is_undone() {
        let mut cluster = Cluster::new();
        let held = cluster.allow(&[0, 1], "1").pass(None, false);
        assert!(held.is_some());
        cluster.nodes.clear();
        assert_eq!(cluster.pass(None, false), held);
        cluster.cuts = Cuts::default();
        assert_eq!(cluster.pass(None, true), held);
        assert_eq!(cluster.allow(&[0, 1], "a/b").pass(None, true), None);
        assert_eq!(cluster.projection.document.revision, 1);
    }

    #[test]
    fn a_filter_is_covered_by_itself_and_by_its_first_levels_with_a_hash() {
        let is_covered =
            |narrow, wide| are_within(Effect::Allow, &[Rule { max_qos: Some(0), ..rule(narrow) }], &[rule(wide)]);
        for (narrow, wide) in
            [("a/+", "a/+"), ("a", "a/#"), ("a/b/c", "a/#"), ("a/b/#", "a/#"), ("a/#", "a/#"), ("/a", "/#")]
        {
            assert!(is_covered(narrow, wide), "{narrow} in {wide}");
        }
        for (narrow, wide) in [("ab", "a/#"), ("a/#", "a"), ("a/b", "a"), ("a/#", "a/b/#")] {
            assert!(!is_covered(narrow, wide), "{narrow} in {wide}");
        }
    }

    #[test]
    fn the_time_to_compare_rules_does_not_grow_with_the_square_of_their_filters() {
        let with = |topics: Vec<String>| [Rule { topics, ..rule("") }];
        let topics = || (0..30_000).map(|number| format!("t/{number}"));
        let (before, after, began) =
            (with(topics().collect()), with(topics().rev().collect()), tokio::time::Instant::now());
        assert!(are_within(Effect::Allow, &before, &after));
        assert!(began.elapsed().as_secs() < 5, "{:?}", began.elapsed());
    }
}
