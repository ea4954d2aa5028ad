//! The rules of an `MqttAcl`, and which of them a selected user gets. Pure.
//!
//! A client whose user has no client id pattern could fill `{clientId}` with any text. Such a user gets no allowed topic
//! with that placeholder, and a denied one for every client id: it may do less than others, and never more.
//!
//! Rules that cannot be enforced change nothing: who has former ones of the same `MqttAcl` keeps them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use covey_contract::access::{Document, Effect, Portion, Rule, SharedUser, USER_BYTES, User, group_of_entry};
use covey_crds::{AclRule, MqttAcl, MqttUser, Subjects, format};
use kube::ResourceExt as _;
use kube::core::{Selector, SelectorExt as _};

use super::{Candidate, Outcome};
use crate::user::guest;

/// Bytes of the rules of one `MqttAcl`, so that a user has room for those of several and for its own.
const ACL_BYTES: usize = USER_BYTES / 4;
const CLIENT_ID: &str = "{clientId}";
const USERNAME: &str = "{username}";

/// The rules of an `MqttAcl`.
#[derive(Debug)]
pub struct RuleSet {
    /// Name of the object.
    pub object: String,
    /// UID and generation of the object; absent for one that no API server has stored.
    version: Option<(String, i64)>,
    /// Selects users by their labels. Absent: none.
    selector: Option<Selector>,
    /// Whether the rules hold for clients without a user name.
    is_for_anonymous: bool,
    /// Groups for whose clients the rules hold. Absent if that is not known: it is taken to be all of them.
    pub(super) groups: Option<Vec<String>>,
    /// Selects users by their ServiceAccounts, as `<namespace>/<name>`.
    service_accounts: Vec<String>,
    /// The rules, or a sentence that says what is wrong with them.
    rules: Result<Variants, String>,
}

/// The rules for both kinds of users.
#[derive(Debug)]
struct Variants {
    with_pattern: Numbered,
    /// Absent if no rule has `{clientId}`.
    without_pattern: Option<Numbered>,
}

/// Rules with their numbers in the `MqttAcl`, as [`Portion`] has them.
#[derive(Debug)]
struct Numbered {
    rules: Vec<Rule>,
    numbers: String,
}

/// What the projection made of an `MqttAcl`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AclOutcome {
    /// Number of `MqttUser`s that it selects.
    pub users: usize,
    /// Those that lack a client id pattern, which the rules need.
    pub without_pattern: Option<Affected>,
    /// Those for whom the document has no room for all rules.
    pub without_room: Option<Affected>,
    /// Those whose new rules wait for approval.
    pub held: Option<Affected>,
    /// What is wrong with the rules, if they cannot be enforced.
    pub problem: Option<String>,
    /// Why one of its groups does not get the rules, if they can be enforced for others.
    pub group_problem: Option<String>,
}

/// `MqttUser`s and groups that do not get all rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Affected {
    pub count: usize,
    /// Name of one of them.
    pub first: String,
}

impl fmt::Display for Affected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match group_of_entry(&self.first) {
            Some(group) => write!(f, "group {group:?}")?,
            None => write!(f, "MqttUser {}", self.first)?,
        }
        if self.count > 1 { write!(f, " and {} more", self.count - 1) } else { Ok(()) }
    }
}

impl Affected {
    /// Adds a user.
    pub(super) fn add(affected: &mut Option<Self>, candidate: &Candidate) {
        affected.get_or_insert_with(|| Self { count: 0, first: candidate.object.clone() }).count += 1;
    }
}

impl From<&MqttAcl> for RuleSet {
    fn from(acl: &MqttAcl) -> Self {
        let version = acl.uid().zip(acl.metadata.generation);
        Self::new(acl.name_any(), version, &acl.spec.subjects, check(&acl.spec.subjects, &acl.spec.rules))
    }
}

impl RuleSet {
    /// Returns the rules of an object that cannot be parsed. Without subjects it is taken to select every user and group.
    pub(crate) fn unreadable(object: String, subjects: Option<Subjects>, problem: String) -> Self {
        if let Some(subjects) = subjects {
            return Self::new(object, None, &subjects, Err(problem));
        }
        let all = Subjects { user_selector: Some(Selector::default().into()), anonymous: true, ..Subjects::default() };
        Self { groups: None, ..Self::new(object, None, &all, Err(problem)) }
    }

    fn new(
        object: String,
        version: Option<(String, i64)>,
        subjects: &Subjects,
        rules: Result<Vec<Rule>, String>,
    ) -> Self {
        let selector = subjects.user_selector.clone().map(Selector::try_from).transpose();
        let (selector, rules) = match selector {
            Ok(selector) => (selector, rules.map(Variants::new)),
            Err(error) => (Some(Selector::default()), Err(format!("subjects.userSelector: {error}"))),
        };
        let (groups, service_accounts) = (Some(subjects.groups.clone()), subjects.service_accounts.clone());
        Self { object, version, selector, is_for_anonymous: subjects.anonymous, groups, service_accounts, rules }
    }

    /// Returns what is wrong with the rules, if they cannot be enforced.
    pub fn problem(&self) -> Option<&str> {
        self.rules.as_ref().err().map(String::as_str)
    }

    /// Returns whether this was made of the same version of the object.
    pub(crate) fn is_of(&self, acl: &MqttAcl) -> bool {
        self.version.is_some() && self.version == acl.uid().zip(acl.metadata.generation)
    }

    fn selects(&self, user: &MqttUser) -> bool {
        let account = user.spec.authentication.service_account.as_ref().map(|account| account.name.as_str());
        let account = user.metadata.namespace.as_deref().zip(account);
        account.is_some_and(|account| self.service_accounts.iter().any(|named| named.split_once('/') == Some(account)))
            || self.selector.as_ref().is_some_and(|selector| selector.matches(&guest::labels(user)))
    }

    /// Returns whether the entry has the present rules of this set, or these cannot be enforced for any user.
    fn is_applied_to(&self, entry: &User) -> bool {
        let Ok(rules) = &self.rules else { return true };
        let own = entry.portions().1.into_iter().filter(|portion| portion.acl == self.object);
        own.flat_map(|portion| portion.rules).eq(&rules.for_user(entry.client_id_pattern.is_some()).rules)
    }

    /// Returns whether a user without client id pattern gets less than others.
    fn needs_pattern(&self) -> bool {
        self.rules.as_ref().is_ok_and(|rules| rules.without_pattern.is_some())
    }
}

/// Returns the rules for the access document, or a sentence for their author.
fn check(subjects: &Subjects, rules: &[AclRule]) -> Result<Vec<Rule>, String> {
    let rules = rules.iter().map(|rule| rule.to_access(true)).collect::<Result<Vec<Rule>, String>>()?;
    let is_named = |topic: &String| topic.contains(CLIENT_ID) || topic.contains(USERNAME);
    if subjects.anonymous && rules.iter().flat_map(|rule| &rule.topics).any(is_named) {
        let problem = "rules for anonymous clients cannot use {clientId} or {username}: an anonymous client could choose \
                       its own topics";
        return Err(problem.into());
    }
    if !subjects.groups.is_empty() && rules.iter().flat_map(|rule| &rule.topics).any(|topic| topic.contains(CLIENT_ID))
    {
        return Err(
            "rules for groups cannot use {clientId}: a client could choose its own topics; use {username}".into()
        );
    }
    let is_account = |account: &String| {
        account.split_once('/').is_some_and(|(from, name)| [from, name].into_iter().all(format::is_object_name))
    };
    if !subjects.service_accounts.iter().all(is_account) {
        return Err("write a ServiceAccount as <namespace>/<name>, such as apps/collector".into());
    }
    match SharedUser::from(User::anonymous(rules.clone())).bytes() {
        bytes if bytes > ACL_BYTES => {
            Err(format!("the rules have {bytes} bytes as JSON, and an MqttAcl has at most {ACL_BYTES}"))
        }
        _ => Ok(rules),
    }
}

impl Variants {
    fn new(rules: Vec<Rule>) -> Self {
        let needs_pattern = rules.iter().flat_map(|rule| &rule.topics).any(|topic| topic.contains(CLIENT_ID));
        let without_pattern = needs_pattern.then(|| Numbered::new(rules.iter().map(for_every_client_id)));
        Self { with_pattern: Numbered::new(rules.into_iter().map(Some)), without_pattern }
    }

    fn for_user(&self, has_pattern: bool) -> &Numbered {
        self.without_pattern.as_ref().filter(|_| !has_pattern).unwrap_or(&self.with_pattern)
    }
}

impl Numbered {
    /// Numbers the rules from 1, and leaves out those that are absent.
    fn new(rules: impl Iterator<Item = Option<Rule>>) -> Self {
        let present = (1..).zip(rules).filter_map(|(number, rule): (u32, _)| Some((number.to_string(), rule?)));
        let (numbers, rules): (Vec<String>, Vec<Rule>) = present.unzip();
        Self { rules, numbers: numbers.join(",") }
    }
}

/// Returns what is left of a rule for a user that may take every client id: an allow rule without the topics that have
/// `{clientId}`, a deny rule with `+` in its place. `None` if nothing is.
fn for_every_client_id(rule: &Rule) -> Option<Rule> {
    let mut rule = rule.clone();
    match rule.effect {
        Effect::Allow => rule.topics.retain(|topic| !topic.contains(CLIENT_ID)),
        Effect::Deny => rule.topics.iter_mut().for_each(|topic| *topic = topic.replace(CLIENT_ID, "+")),
    }
    (!rule.topics.is_empty()).then_some(rule)
}

/// Returns the sets that select a user.
pub fn selecting(sets: &[Arc<RuleSet>], user: &MqttUser) -> Vec<Arc<RuleSet>> {
    sets.iter().filter(|set| set.selects(user)).map(Arc::clone).collect()
}

/// Returns the sets for clients without a user name.
pub(super) fn for_anonymous(sets: &[Arc<RuleSet>]) -> Vec<Arc<RuleSet>> {
    sets.iter().filter(|set| set.is_for_anonymous).map(Arc::clone).collect()
}

/// Returns the rules that a user gets of these sets. `former` are those that it has, absent for a user that is new.
///
/// # Errors
/// A sentence if a set cannot be enforced and the user is new: it is unknown what the rules were meant to deny.
pub(super) fn portions<'a>(
    sets: &'a [Arc<RuleSet>],
    has_pattern: bool,
    former: Option<&[Portion<'a>]>,
) -> Result<Vec<Portion<'a>>, String> {
    let mut portions = Vec::new();
    for set in sets {
        match (&set.rules, former) {
            (Ok(rules), _) => {
                let rules = rules.for_user(has_pattern);
                let portion = Portion { acl: &set.object, numbers: &rules.numbers, rules: &rules.rules };
                portions.extend((!portion.rules.is_empty()).then_some(portion));
            }
            (Err(_), Some(former)) => portions.extend(former.iter().filter(|known| known.acl == set.object)),
            (Err(problem), None) => {
                return Err(format!("MqttAcl {} selects this user and cannot be enforced: {problem}", set.object));
            }
        }
    }
    Ok(portions)
}

/// Returns the denies that a user keeps of sets which no longer select it. It keeps them while it is selected by one that
/// cannot be enforced and has given it nothing so far: if a label moves a user from one set to another, both may be meant
/// to deny the same. `all` are the sets of the cluster: the denies of a deleted one end at once.
pub(super) fn kept_denies<'a>(sets: &[Arc<RuleSet>], all: &[Arc<RuleSet>], former: &[Portion<'a>]) -> Vec<Portion<'a>> {
    let has_rules_of = |set: &Arc<RuleSet>| former.iter().any(|known| known.acl == set.object);
    if !sets.iter().any(|set| set.problem().is_some() && !has_rules_of(set)) {
        return vec![];
    }
    let is_in = |sets: &[Arc<RuleSet>], known: &Portion<'_>| sets.iter().any(|set| set.object == known.acl);
    let left = former.iter().filter(|known| is_in(all, known) && !is_in(sets, known));
    left.flat_map(|&Portion { acl, numbers, rules }| {
        let denies = numbers.split(',').zip(rules).filter(|(_, rule)| rule.effect == Effect::Deny);
        denies.map(move |(numbers, rule)| Portion { acl, numbers, rules: std::slice::from_ref(rule) })
    })
    .collect()
}

/// Returns the outcome of each set by the name of its object. `users` are those of the candidates.
pub(super) fn outcomes<'a>(
    sets: &[Arc<RuleSet>],
    candidates: impl Iterator<Item = &'a Candidate>,
    users: &BTreeMap<String, Outcome>,
    document: &Document,
) -> BTreeMap<String, AclOutcome> {
    let outcome =
        |set: &Arc<RuleSet>| AclOutcome { problem: set.problem().map(str::to_owned), ..AclOutcome::default() };
    let mut outcomes: BTreeMap<String, AclOutcome> =
        sets.iter().map(|set| (set.object.clone(), outcome(set))).collect();
    for candidate in candidates {
        let has_no_room = users.get(&candidate.object) == Some(&Outcome::TooLarge);
        for set in candidate.acls.iter().flatten() {
            let Some(outcome) = outcomes.get_mut(&set.object) else { continue };
            match (group_of_entry(&candidate.username), users.get(&candidate.object)) {
                (None, Some(Outcome::Invalid { .. })) => {
                    outcome.users += 1;
                    // The limit of one user can keep the rules out, too.
                    if document.user(&candidate.username).is_some_and(|entry| !set.is_applied_to(entry)) {
                        Affected::add(&mut outcome.without_room, candidate);
                    }
                }
                (None, _) => outcome.users += 1,
                (Some(group), Some(Outcome::Invalid { problem })) => {
                    outcome.group_problem = Some(format!("the rules of group {group:?} stay as they were: {problem}"));
                }
                (Some(_), _) => {}
            }
            if candidate.client_id_pattern.is_none() && set.needs_pattern() {
                Affected::add(&mut outcome.without_pattern, candidate);
            }
            if has_no_room {
                Affected::add(&mut outcome.without_room, candidate);
            }
        }
    }
    outcomes
}

impl Candidate {
    /// Returns a sentence if the user does not get all rules of the `MqttAcl`s that select it.
    pub(crate) fn lacks(&self) -> Option<String> {
        let sets = self.acls.iter().flatten();
        let lacks = |set: &Arc<RuleSet>| match set.problem() {
            Some(_) => Some(format!("MqttAcl {} cannot be enforced, and changes nothing", set.object)),
            None if self.client_id_pattern.is_none() && set.needs_pattern() => Some(format!(
                "MqttAcl {} has topics with {CLIENT_ID}, which need a clientIdPattern: without one they are not allowed, or \
                 denied for every client id",
                set.object
            )),
            None => None,
        };
        let sentences: Vec<String> = sets.filter_map(lacks).collect();
        (!sentences.is_empty()).then(|| sentences.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Credential, Origin, Projection, candidate, project};
    use super::*;
    use crate::test_support::{acl, user};

    const EVERY_USER: &str = "subjects: {userSelector: {}}";

    fn sets(acls: &[MqttAcl]) -> Vec<Arc<RuleSet>> {
        acls.iter().map(|acl| Arc::new(RuleSet::from(acl))).collect()
    }

    fn broken(name: &str) -> Vec<Arc<RuleSet>> {
        vec![Arc::new(RuleSet::unreadable(name.into(), None, "it is too new".into()))]
    }

    fn run(previous: Option<&Document>, sets: &[Arc<RuleSet>], users: &[MqttUser]) -> Projection {
        let candidate = |user: &MqttUser| {
            let (source, password) = (user.name_any(), b"secret".to_vec());
            let credential = Credential { source, origin: Origin::Generated, password };
            candidate(user, Some(credential), selecting(sets, user))
        };
        let candidates: Vec<Candidate> = users.iter().map(candidate).collect();
        let projection = project(previous, 0, Some(&[]), sets, &candidates, jiff::Timestamp::UNIX_EPOCH).unwrap();
        projection.document.check().unwrap();
        projection
    }

    /// Returns the topics that a user may or may not use, `""` for clients without a user name.
    fn topics(projection: &Projection, name: &str) -> Vec<String> {
        let rules = &projection.document.user(name).unwrap().rules;
        let sign = |rule: &Rule| if rule.effect == Effect::Deny { "not " } else { "" };
        rules.iter().flat_map(|rule| rule.topics.iter().map(move |topic| format!("{}{topic}", sign(rule)))).collect()
    }

    #[test]
    fn labels_select_and_an_absent_selector_selects_nobody() {
        let mut edge = user("edge", "acl: [{allow: [Publish], topics: [own]}]");
        edge.metadata.labels = Some([("tier".into(), "edge".into())].into());
        let users = [edge, user("office", "acl: []")];
        let rules = |topic: &str| format!("rules: [{{allow: [Publish], topics: [{topic}]}}]");
        let acls = [
            acl("a", &format!("{EVERY_USER}, {}", rules("every"))),
            acl("b", &format!("subjects: {{userSelector: {{matchLabels: {{tier: edge}}}}}}, {}", rules("edge"))),
            acl("c", &format!("subjects: {{anonymous: true}}, {}", rules("anonymous"))),
        ];
        let first = run(None, &sets(&acls), &users);
        assert_eq!(topics(&first, "edge"), ["own", "every", "edge"]);
        assert_eq!((topics(&first, "office"), topics(&first, "")), (vec!["every".into()], vec!["anonymous".into()]));
        assert_eq!(first.acls.values().map(|outcome| outcome.users).collect::<Vec<_>>(), [2, 1, 0]);
        let entry = first.document.user("edge").unwrap();
        assert_eq!((entry.shared_rule(0), entry.shared_rule(2)), (None, Some(("b", 1))));
        let same = run(Some(&first.document), &sets(&acls), &users);
        assert_eq!(same.document, first.document);
        let gone = run(Some(&first.document), &sets(&acls[1..]), &users);
        assert_eq!((topics(&gone, "edge"), topics(&gone, "office")), (vec!["own".into(), "edge".into()], vec![]));
    }

    #[test]
    fn a_service_account_selects_its_users_in_its_namespace_only() {
        let of = |account: &str| acl("a", &format!("subjects: {{serviceAccounts: [{account}]}}, rules: []"));
        let pod = user("pod", "authentication: {serviceAccount: {name: collector}}");
        for (account, is_selected) in [("floor/collector", true), ("apps/collector", false), ("floor/pod", false)] {
            assert_eq!(RuleSet::from(&of(account)).selects(&pod), is_selected, "{account}");
        }
        assert!(!RuleSet::from(&of("floor/collector")).selects(&user("collector", "acl: []")));
        assert!(RuleSet::from(&of("collector")).problem().unwrap().contains("<namespace>/<name>"));
    }

    #[test]
    fn without_a_client_id_pattern_nothing_more_is_allowed_and_nothing_less_denied() {
        let rules = "[{allow: [Publish], topics: ['of/{clientId}']}, {allow: [Publish], topics: ['to/{clientId}', all]}, \
                     {deny: [Publish], topics: ['not/{clientId}/x']}]";
        let sets = sets(&[acl("common", &format!("{EVERY_USER}, rules: {rules}"))]);
        let users = [user("any", "acl: []"), user("own", "clientIdPattern: 'own-*'")];
        let projection = run(None, &sets, &users);
        assert_eq!(topics(&projection, "any"), ["all", "not not/+/x"]);
        assert_eq!(projection.document.user("any").unwrap().shared_rule(1), Some(("common", 3)));
        assert_eq!(topics(&projection, "own").len(), 4);
        let outcome = &projection.acls["common"];
        assert_eq!(
            (outcome.users, outcome.without_pattern.as_ref().unwrap().to_string().as_str()),
            (2, "MqttUser any")
        );
        let lacks = |user: &MqttUser| candidate(user, None, selecting(&sets, user)).lacks();
        assert!(lacks(&users[0]).unwrap().contains("MqttAcl common") && lacks(&users[1]).is_none());
    }

    #[test]
    fn rules_that_cannot_be_enforced_change_nothing_and_hold_up_no_other_change() {
        let deny = acl("common", &format!("{EVERY_USER}, rules: [{{deny: [Publish], topics: [secret]}}]"));
        let first = run(None, &sets(&[deny]), &[user("a", "acl: [{allow: [Publish], topics: [b]}]")]);
        let users = [user("a", "acl: [{allow: [Publish], topics: [c]}]"), user("late", "acl: []")];
        let second = run(Some(&first.document), &broken("common"), &users);
        assert_eq!(topics(&second, "a"), ["c", "not secret"]);
        assert!(second.document.user("late").is_none(), "it is unknown what it may not do");
        assert!(matches!(&second.outcomes["late"], Outcome::Invalid { problem } if problem.contains("MqttAcl common")));
        let other = run(Some(&first.document), &broken("never-enforced"), &users[..1]);
        assert_eq!(topics(&other, "a"), ["c"]);
    }

    #[test]
    fn a_label_that_leads_to_rules_that_cannot_be_enforced_ends_no_deny() {
        let mut press = user("press", "acl: [{allow: [Publish], topics: ['#']}]");
        let labels = |tier: &str| Some([("tier".to_owned(), tier.to_owned())].into());
        press.metadata.labels = labels("edge");
        let rules = "rules: [{allow: [Publish], topics: [$x]}, {deny: [Publish], topics: [secret]}]";
        let edge = acl("edge", &format!("subjects: {{userSelector: {{matchLabels: {{tier: edge}}}}}}, {rules}"));
        let edge = sets(&[edge]);
        let first = run(None, &edge, std::slice::from_ref(&press));
        press.metadata.labels = labels("core");
        let users = [press];
        let both = [edge.clone(), broken("core")].concat();
        let second = run(Some(&first.document), &both, &users);
        assert_eq!(topics(&second, "press"), ["#", "not secret"]);
        assert_eq!(second.document.user("press").unwrap().shared_rule(1), Some(("edge", 2)));
        assert_eq!(run(Some(&second.document), &both, &users).document, second.document);
        assert_eq!(topics(&run(Some(&second.document), &edge, &users), "press"), ["#"]);
        assert_eq!(topics(&run(Some(&second.document), &broken("core"), &users), "press"), ["#"]);
    }

    #[test]
    fn a_user_whose_own_rules_are_wrong_gets_the_changes_of_shared_ones() {
        let shared = |topic: &str| {
            sets(&[acl("common", &format!("{EVERY_USER}, rules: [{{deny: [Publish], topics: [{topic}]}}]"))])
        };
        let first = run(None, &shared("b"), &[user("a", "acl: [{allow: [Publish], topics: [own]}]")]);
        let wrong = [user("a", "acl: [{allow: [Publish], topics: ['own/#/x']}]")];
        let second = run(Some(&first.document), &shared("c"), &wrong);
        assert_eq!(topics(&second, "a"), ["own", "not c"]);
        assert!(matches!(second.outcomes["a"], Outcome::Invalid { .. }));
    }

    #[test]
    fn large_rules_are_refused_and_a_full_document_delays_no_revocation() {
        let rules = |count: usize| {
            let topics = vec!["t".repeat(500); count].join(", ");
            sets(&[acl("common", &format!("{EVERY_USER}, rules: [{{allow: [Publish], topics: [{topics}]}}]"))])
        };
        assert!(rules(40)[0].problem().unwrap().contains("at most 16384"));
        let users = |topic: &str| -> Vec<MqttUser> {
            (0..900)
                .map(|n| user(&format!("u{n}"), &format!("acl: [{{allow: [Publish], topics: [{topic}]}}]")))
                .collect()
        };
        let first = run(None, &[], &users("before"));
        let second = run(Some(&first.document), &rules(30), &users("after"));
        let without_room = second.acls["common"].without_room.as_ref().unwrap().count;
        assert!((1..900).contains(&without_room), "{without_room}");
        assert!((0..900).all(|n| topics(&second, &format!("u{n}"))[0] == "after"));
        // A user can be denied more than the rules of the MqttAcl have left.
        let mut users = users("after");
        let denied = vec!["d".repeat(500); 40].join(", ");
        users[0] = user("u0", &format!("acl: [{{deny: [Publish], topics: [{denied}]}}]"));
        let third = run(Some(&second.document), &rules(30), &users);
        assert_eq!(topics(&third, "u0").iter().filter(|topic| topic.starts_with("not ")).count(), 40);
    }
}
