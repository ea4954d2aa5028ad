//! Rules of another broker, where the first one that matches decides, as rules without an order, where a deny wins.
//!
//! Invariant: what the ordered rules deny is denied. An allow that cannot be written here is left out, and a deny that
//! cannot be written denies more. What no rule allows is denied here, so a deny is written only if a later rule allows
//! some of its topics.

use std::collections::{BTreeMap, BTreeSet};

use covey_contract::access::{self, Action, Effect, fills_placeholder};

/// Most rules of a user, and most topics of a rule.
const MOST: usize = 32;
/// Longest topic of a rule in bytes.
pub(super) const TOPIC_BYTES: usize = 512;

/// Placeholders of another broker for a whole level, each with the one that has its meaning here.
pub type Placeholders = &'static [(&'static str, &'static str)];

/// A rule of another broker.
#[derive(Debug, Clone, Default)]
pub struct Rule {
    /// Line in the file of the rules.
    pub line: usize,
    /// Whether it denies; otherwise it allows.
    pub is_deny: bool,
    pub actions: Vec<Action>,
    /// Topic filter with placeholders of the other broker.
    pub topic: String,
    /// Placeholders that the topic may have.
    pub placeholders: Placeholders,
    /// Highest QoS that it applies to; `None` means all.
    pub max_qos: Option<u8>,
    /// RETAIN flag of the publishes that it applies to; `None` means both.
    pub retain: Option<bool>,
    /// Whether the rule has a condition that no rule here can have, such as an address.
    pub is_conditional: bool,
}

/// Receives what a user may no longer do, or what else differs: the line of a rule and a text.
pub type Notes<'a> = dyn FnMut(usize, &str) + 'a;

/// A rule for one action, with a topic as it is written here.
struct Entry {
    line: usize,
    is_deny: bool,
    action: Action,
    topic: String,
    max_qos: Option<u8>,
    retain: Option<bool>,
    /// What to say if the entry denies more than its rule, and this has an effect.
    excess: Option<String>,
}

impl Entry {
    fn tell_excess(&self, notes: &mut Notes<'_>) {
        if let Some(excess) = &self.excess {
            notes(self.line, excess);
        }
    }
}

/// Returns the rules of a user without an order. `rules` are in the order in which the other broker tries them.
pub fn unordered(username: &str, rules: &[&Rule], notes: &mut Notes<'_>) -> Vec<access::Rule> {
    let line = rules.first().map_or(0, |rule| rule.line);
    if rules.len() > MOST * MOST {
        notes(line, &format!("{username:?} has more rules than an MqttUser can have: it gets none"));
        return Vec::new();
    }
    let ordered: Vec<Entry> = rules.iter().flat_map(|rule| entries(username, rule, notes)).collect();
    let mut effective: Vec<Entry> = Vec::new();
    for entry in ordered {
        if entry.is_deny || !is_shadowed(&entry, &effective, notes) {
            effective.push(entry);
        }
    }
    let mut needed = Vec::new();
    for (at, entry) in effective.iter().enumerate() {
        if !entry.is_deny || is_needed(entry, at, &effective, notes) {
            needed.push(entry);
        }
    }
    let mut written = grouped(&needed);
    if written.len() > MOST {
        // Those that deny come first, so only allowed topics get lost.
        written.truncate(MOST);
        notes(line, &format!("{username:?} has more rules than an MqttUser can have: some that allow are left out"));
    }
    written
}

/// Returns all rules that deny. [`unordered`] leaves out those that only deny what is not allowed.
pub(super) fn denies(username: &str, rules: &[&Rule]) -> Vec<access::Rule> {
    let denying = rules.iter().filter(|rule| rule.is_deny);
    let entries: Vec<Entry> = denying.flat_map(|rule| entries(username, rule, &mut |_, _| {})).collect();
    grouped(&entries.iter().collect::<Vec<_>>())
}

/// Returns rules that have the topics of all entries. Those that deny come first.
fn grouped(entries: &[&Entry]) -> Vec<access::Rule> {
    let mut topics: BTreeMap<_, BTreeSet<Action>> = BTreeMap::new();
    for entry in entries {
        let key = (!entry.is_deny, entry.max_qos, entry.retain, &entry.topic);
        topics.entry(key).or_default().insert(entry.action);
    }
    let mut groups: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for ((is_allow, max_qos, retain, topic), actions) in topics {
        groups.entry((is_allow, max_qos, retain, actions)).or_default().push(topic.clone());
    }
    let mut rules = Vec::new();
    for ((is_allow, max_qos, retain, actions), topics) in groups {
        let actions: Vec<Action> = actions.into_iter().collect();
        let effect = if is_allow { Effect::Allow } else { Effect::Deny };
        let rule = access::Rule { effect, actions, topics: Vec::new(), max_qos, retain, on_denial: None };
        rules.extend(topics.chunks(MOST).map(|topics| access::Rule { topics: topics.to_vec(), ..rule.clone() }));
    }
    rules
}

/// Returns a rule as it is written here, for each of its actions.
fn entries(username: &str, rule: &Rule, notes: &mut Notes<'_>) -> Vec<Entry> {
    // A shared subscription is checked by its filter, there and here, and no topic begins like this.
    if rule.topic.is_empty() || rule.topic.split('/').next() == Some("$share") {
        return Vec::new();
    }
    let reason = if rule.is_conditional { "for some clients only" } else { "with a topic that rules here cannot have" };
    let (topic, excess) = match filter(username, rule) {
        Ok(topic) if !rule.is_conditional => (topic, None),
        _ if !rule.is_deny => {
            notes(rule.line, &format!("{:?} is allowed {reason}: the rule is left out", rule.topic));
            return Vec::new();
        }
        Ok(topic) | Err(topic) => {
            let excess = format!("{:?} is denied {reason}: here {topic:?} is denied to all of its users", rule.topic);
            (topic, Some(excess))
        }
    };
    let entry = |action: &Action| Entry {
        line: rule.line,
        is_deny: rule.is_deny,
        action: *action,
        topic: topic.clone(),
        max_qos: rule.max_qos,
        retain: rule.retain.filter(|_| *action == Action::Publish),
        excess: excess.clone(),
    };
    rule.actions.iter().map(entry).collect()
}

/// Returns the topic filter of a rule as it is written here. The error is a filter that matches all its topics and
/// more.
fn filter(username: &str, rule: &Rule) -> Result<String, String> {
    let has_level = !username.is_empty() && fills_placeholder(username);
    let mut levels = Vec::new();
    let mut rest = rule.topic.split('/').peekable();
    while let Some(level) = rest.next() {
        let is_wildcard = level == "+" || level == "#" && rest.peek().is_none();
        let is_literal =
            !["+", "#", "\0", "{username}", "{clientId}", "${"].iter().any(|special| level.contains(special));
        match rule.placeholders.iter().find(|(theirs, _)| level.contains(*theirs)) {
            Some((theirs, ours)) if *theirs == level && has_level => levels.push(*ours),
            None if is_wildcard || is_literal => levels.push(level),
            _ => {
                levels.push(level);
                return Err(above(&levels.join("/")));
            }
        }
    }
    let topic = levels.join("/");
    if topic.len() > TOPIC_BYTES { Err(above(&topic)) } else { Ok(topic) }
}

/// Returns the filter for everything beside and below the last level, or below the last that is short enough.
fn above(topic: &str) -> String {
    let head = topic.get(..topic.floor_char_boundary(TOPIC_BYTES - "/#".len())).unwrap_or_default();
    head.rsplit_once('/').map_or_else(|| "#".to_owned(), |(above, _)| format!("{above}/#"))
}

/// Returns whether an earlier rule denies everything that the entry allows.
fn is_shadowed(allow: &Entry, earlier: &[Entry], notes: &mut Notes<'_>) -> bool {
    for deny in earlier.iter().filter(|deny| deny.is_deny && deny.action == allow.action) {
        // In EMQX a wildcard matches a first level with $, and here it does not: the deny would not hold.
        let is_wider_there = allow.topic.starts_with('$') && deny.topic.split('/').next().is_some_and(is_open);
        if is_wider_there && meet(&deny.topic, &allow.topic) {
            let text = format!("{:?} is left out, because line {} denies some of it", allow.topic, deny.line);
            notes(allow.line, &text);
            return true;
        }
        let is_same_flag = deny.retain.is_none() || deny.retain == allow.retain;
        if is_same_flag && covers(&deny.topic, &allow.topic) {
            deny.tell_excess(notes);
            return true;
        }
    }
    false
}

/// Returns whether a later rule allows what the entry denies.
fn is_needed(deny: &Entry, at: usize, entries: &[Entry], notes: &mut Notes<'_>) -> bool {
    let allows = |other: &&Entry| !other.is_deny && other.action == deny.action && meet(&deny.topic, &other.topic);
    if !entries.iter().skip(at + 1).any(|other| allows(&other)) {
        return false;
    }
    if let Some(first) = entries.iter().take(at).find(allows) {
        let text = format!(
            "{:?} is denied, and some of it is allowed by line {}, which counted first: here a deny wins",
            deny.topic, first.line
        );
        notes(deny.line, &text);
    }
    deny.tell_excess(notes);
    true
}

/// Returns whether a level can match several texts.
fn is_open(level: &str) -> bool {
    matches!(level, "+" | "#" | "{username}" | "{clientId}")
}

/// Returns whether two filters can match the same topic.
fn meet(one: &str, other: &str) -> bool {
    let (mut one, mut other) = (one.split('/'), other.split('/'));
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || is_open(a) || is_open(b) => {}
            _ => return false,
        }
    }
}

/// Returns whether the outer filter matches every topic that the inner one matches.
fn covers(outer: &str, inner: &str) -> bool {
    let (mut outer, mut inner) = (outer.split('/'), inner.split('/'));
    loop {
        match (outer.next(), inner.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == "+" && b != "#" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_contract::access::User;
    use proptest::prelude::*;

    use super::*;
    use crate::access::{Question, decide};

    const BOTH: [Action; 2] = [Action::Publish, Action::Subscribe];
    const PLACEHOLDERS: Placeholders = &[("%u", "{username}"), ("%c", "{clientId}")];

    fn rule(is_deny: bool, topic: &str) -> Rule {
        Rule { is_deny, actions: BOTH.into(), topic: topic.into(), placeholders: PLACEHOLDERS, ..Rule::default() }
    }

    /// Returns the rules of a user, and the number of different notes.
    fn noted(username: &str, rules: &[Rule]) -> (Vec<access::Rule>, usize) {
        let mut notes = BTreeSet::new();
        let mut note = |line: usize, text: &str| {
            notes.insert((line, text.to_owned()));
        };
        let rules = unordered(username, &rules.iter().collect::<Vec<_>>(), &mut note);
        (rules, notes.len())
    }

    /// Returns the topics that are allowed and those that are denied, and the number of notes.
    fn converted(rules: &[Rule]) -> (Vec<String>, Vec<String>, usize) {
        let (rules, notes) = noted("ann", rules);
        let topics = |effect: Effect| {
            let found = rules.iter().filter(|rule| rule.effect == effect);
            found.flat_map(|rule| rule.topics.clone()).collect()
        };
        (topics(Effect::Allow), topics(Effect::Deny), notes)
    }

    #[test]
    fn a_user_name_that_brokers_do_not_fill_in_makes_no_rule_that_the_operator_refuses() {
        for name in ["$dev", "a/b", "x$share"] {
            assert_eq!(noted(name, &[rule(false, "of/%u")]), (vec![], 1), "{name}");
        }
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().copied().map(str::to_owned).collect()
    }

    #[test]
    fn a_deny_behind_all_that_it_meets_is_not_needed() {
        let rules = [rule(false, "a/%u/#"), rule(false, "b"), rule(true, "#"), rule(false, "never/reached")];
        assert_eq!(converted(&rules), (texts(&["a/{username}/#", "b"]), vec![], 0));
    }

    #[test]
    fn a_deny_before_an_allow_stays_and_is_noted_if_it_hits_an_earlier_one() {
        let exception = [rule(true, "a/secret"), rule(false, "a/#")];
        assert_eq!(converted(&exception), (texts(&["a/#"]), texts(&["a/secret"]), 0));
        let conflict = [rule(false, "a/1"), rule(true, "a/+"), rule(false, "#")];
        assert_eq!(converted(&conflict), (texts(&["#", "a/1"]), texts(&["a/+"]), 1));
    }

    #[test]
    fn what_cannot_be_written_allows_nothing_and_denies_more() {
        for topic in ["a/x%c/b", "a/{clientId}/b", "a/b+/c", "a/#/b"] {
            assert_eq!(converted(&[rule(false, topic)]), (vec![], vec![], 1), "{topic}");
            let denied = converted(&[rule(true, topic), rule(false, "a/1"), rule(false, "#")]);
            assert_eq!(denied, (texts(&["#"]), texts(&["a/#"]), 1), "{topic}");
        }
        let conditional = |rule: Rule| Rule { is_conditional: true, ..rule };
        assert_eq!(converted(&[conditional(rule(false, "a"))]), (vec![], vec![], 1));
        assert_eq!(converted(&[conditional(rule(true, "a")), rule(false, "#")]), (texts(&["#"]), texts(&["a"]), 1));
        assert_eq!(converted(&[rule(false, "a"), conditional(rule(true, "#"))]), (texts(&["a"]), vec![], 0));
        let long = format!("a/{}", "b".repeat(TOPIC_BYTES));
        assert_eq!(converted(&[rule(true, &long), rule(false, "#")]), (texts(&["#"]), texts(&["a/#"]), 1));
    }

    #[test]
    fn many_topics_fit_into_few_rules_and_too_many_are_left_out() {
        let rules = |count: usize| (0..count).map(|n| rule(false, &format!("t/{n}"))).collect::<Vec<_>>();
        assert_eq!(converted(&rules(1024)).0.len(), 1024);
        assert_eq!(converted(&rules(1025)), (vec![], vec![], 1));
    }

    fn any_topic(levels: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::vec(prop::sample::select(levels), 1..4).prop_map(|levels| levels.join("/"))
    }

    fn any_rule() -> impl Strategy<Value = Rule> {
        const LEVELS: &[&str] = &["a", "b", "$x", "+", "#", "%u", "%c", "x%u", "a+", "{username}", "{clientId}"];
        let actions = prop::sample::subsequence(BOTH.to_vec(), 1..=2);
        let limits = (prop::option::of(0..3u8), prop::option::of(any::<bool>()), prop::bool::weighted(0.2));
        (any::<bool>(), actions, any_topic(LEVELS), limits).prop_map(|(is_deny, actions, topic, limits)| {
            let (max_qos, retain, is_conditional) = limits;
            let max_qos = max_qos.filter(|_| !is_deny);
            Rule { actions, max_qos, retain, is_conditional, ..rule(is_deny, &topic) }
        })
    }

    /// A request, and what is open about the other broker.
    #[derive(Debug)]
    struct Request<'a> {
        username: &'a str,
        topic: &'a str,
        action: Action,
        qos: u8,
        retain: bool,
        /// Whether the client fulfils the conditions of rules.
        holds: bool,
        /// Whether wildcards match a first level that begins with $, as in EMQX.
        reserved: bool,
    }

    /// Decides as the other broker: the first rule that matches counts.
    fn allows(rules: &[Rule], request: &Request<'_>) -> bool {
        let matches = |rule: &&Rule| {
            let topic = rule.topic.replace("%u", request.username).replace("%c", "c1");
            let wildcard = topic.starts_with(['+', '#']) && request.topic.starts_with('$');
            rule.actions.contains(&request.action)
                && rule.max_qos.is_none_or(|max| request.qos <= max)
                && (request.action == Action::Subscribe || rule.retain.is_none_or(|flag| flag == request.retain))
                && (!rule.is_conditional || request.holds)
                && (!wildcard || request.reserved)
                && is_match(&levels(&topic), &levels(request.topic))
        };
        rules.iter().find(matches).is_some_and(|rule| !rule.is_deny)
    }

    fn levels(topic: &str) -> Vec<&str> {
        topic.split('/').collect()
    }

    fn is_match(filter: &[&str], topic: &[&str]) -> bool {
        match (filter, topic) {
            (["#"], _) | ([], []) => true,
            ([a, filter @ ..], [b, topic @ ..]) => (a == b || *a == "+") && is_match(filter, topic),
            _ => false,
        }
    }

    /// Decides as a broker of ours.
    fn allowed(rules: Vec<access::Rule>, request: &Request<'_>) -> bool {
        assert!(rules.iter().all(|rule| rule.check(true).is_ok()), "{rules:?}");
        let user = User { name: request.username.into(), ..User::anonymous(rules) };
        let (action, topic, qos, retain) = (request.action, request.topic, request.qos, request.retain);
        decide(&user, &Question { client_id: "c1", action, topic, qos, retain }).unwrap().is_allowed()
    }

    proptest! {
        #[test]
        fn nothing_is_allowed_that_the_ordered_rules_deny(
            rules in prop::collection::vec(any_rule(), 0..8),
            username in prop::sample::select(vec!["ann", "a/b", "+", "$x", ""]),
            topic in any_topic(&["a", "b", "ann", "c1", "$x", "xann", "{username}"]),
            action in prop::sample::select(BOTH.to_vec()),
            qos in 0..3u8,
            retain in any::<bool>(),
            holds in any::<bool>(),
            reserved in any::<bool>(),
        ) {
            let request = Request { username, topic: &topic, action, qos, retain, holds, reserved };
            let (written, _) = noted(username, &rules);
            prop_assert!(!allowed(written.clone(), &request) || allows(&rules, &request), "{request:?} by {written:?}");
        }
    }
}
