//! A second implementation of the decisions, by the words of `docs/access.md`. It knows no relations between filters: it
//! tries every topic of up to three levels, which is as many as its filters have.

use std::slice::from_ref;

use covey_codec::{MqttStr, QoS};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::{Action, Decision, Effect, Identity, RuleParts, Rules};
use crate::topic::{Name, Subscription};

const LEVELS: [&str; 5] = ["", "a", "b", "$x", "+"];
const LEVELS_OF_RULES: [&str; 7] = ["", "a", "b", "$x", "+", "{username}", "{clientId}"];
/// Names that clients choose: some are levels of topics, others try to be more than that.
const NAMES: [&str; 12] = ["a", "b", "ann", "\u{430}", "", "+", "#", "a/b", "a\0", "$x", "$share", "a$share"];
const ACTIONS: [&[Action]; 3] = [&[Action::Publish], &[Action::Subscribe], &[Action::Publish, Action::Subscribe]];
const QOS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

#[derive(Debug, Clone)]
struct Rule {
    effect: Effect,
    actions: &'static [Action],
    topics: Vec<String>,
    max_qos: Option<QoS>,
    retain: Option<bool>,
}

/// A rule for one client.
struct Filled<'a> {
    rule: &'a Rule,
    /// The levels of each topic.
    filters: Vec<Vec<&'a str>>,
}

impl Filled<'_> {
    /// Returns whether one of the rule's filters matches all topics.
    fn covers(&self, topics: &[Vec<&str>]) -> bool {
        self.filters.iter().any(|filter| topics.iter().all(|topic| matches(filter, topic)))
    }

    /// Returns whether one of the rule's filters matches one of the topics.
    fn touches(&self, topics: &[Vec<&str>]) -> bool {
        topics.iter().any(|topic| self.matches(topic))
    }

    fn matches(&self, topic: &[&str]) -> bool {
        self.filters.iter().any(|filter| matches(filter, topic))
    }

    fn has_qos(&self, qos: QoS) -> bool {
        self.rule.max_qos.is_none_or(|max| qos <= max)
    }
}

struct Naive<'a>(Vec<Filled<'a>>);

impl<'a> Naive<'a> {
    fn new(rules: &'a [Rule], who: Identity<'a>) -> Self {
        let filled = rules.iter().map(|rule| Filled {
            rule,
            filters: rule.topics.iter().filter_map(|topic| fill(topic, rule.effect, who)).collect(),
        });
        Self(filled.collect())
    }

    fn publish(&self, topic: &[&str], qos: QoS, retain: bool) -> Decision {
        let has_retain = |filled: &Filled<'_>| filled.rule.retain.is_none_or(|flag| flag == retain);
        self.decide(Action::Publish, |filled| filled.has_qos(qos) && has_retain(filled) && filled.matches(topic))
    }

    /// Decides on a subscription whose filter matches these topics.
    fn subscribe(&self, topics: &[Vec<&str>], qos: QoS) -> Decision {
        self.decide(Action::Subscribe, |filled| match filled.rule.effect {
            Effect::Allow => filled.has_qos(qos) && filled.covers(topics),
            Effect::Deny => filled.touches(topics),
        })
    }

    /// Returns whether a filter with these topics passes in part; `None` where it may pass or not. The rules are compared one by one, so
    /// they do not notice that several together cover a filter.
    fn subscribe_in_part(&self, topics: &[Vec<&str>], qos: QoS) -> Option<bool> {
        let rules = || self.0.iter().filter(|filled| filled.rule.actions.contains(&Action::Subscribe));
        let is_denied = rules().any(|filled| filled.rule.effect == Effect::Deny && filled.covers(topics));
        let allowing: Vec<&Filled<'_>> =
            rules().filter(|filled| filled.rule.effect == Effect::Allow && filled.touches(topics)).collect();
        let allowed = |qos| topics.iter().filter(|topic| self.subscribe(from_ref(topic), qos).is_allowed()).count();
        let delivered = allowed(QoS::AtMostOnce);
        if is_denied || allowing.is_empty() || allowed(qos) < delivered {
            return Some(false);
        }
        (delivered > 0 && allowing.iter().all(|filled| filled.has_qos(qos))).then_some(true)
    }

    /// A deny wins over every allow, and what no rule allows is denied.
    fn decide(&self, action: Action, applies: impl Fn(&Filled<'_>) -> bool) -> Decision {
        let first = |effect| {
            let is_it = |rule: &Rule| rule.effect == effect && rule.actions.contains(&action);
            self.0.iter().position(|filled| is_it(filled.rule) && applies(filled))
        };
        let allowed = || first(Effect::Allow).map_or(Decision::NoMatch, Decision::Allowed);
        first(Effect::Deny).map_or_else(allowed, Decision::Denied)
    }
}

/// Returns the levels of a rule's topic for a client; `None` if it gives the client nothing.
fn fill<'a>(topic: &'a str, effect: Effect, who: Identity<'a>) -> Option<Vec<&'a str>> {
    let is_level = |name: &str| match effect {
        _ if name.is_empty() || name.contains(['/', '+', '#', '\0']) || name == "$share" => false,
        Effect::Allow => !name.starts_with('$') && !name.contains("$share"),
        Effect::Deny => true,
    };
    let name = |level: &str| match level {
        "{username}" => Some(who.username),
        "{clientId}" => Some(who.client_id),
        _ => None,
    };
    let is_filled = topic.split('/').filter_map(name).all(is_level);
    let filled =
        topic.split('/').map(|level| name(level).map_or(level, |name| if is_level(name) { name } else { "+" }));
    (is_filled || effect == Effect::Deny).then(|| filled.collect())
}

fn matches(filter: &[&str], topic: &[&str]) -> bool {
    let is_hidden = topic[0].starts_with('$') && matches!(filter[0], "+" | "#");
    let is_same = |(filter, topic): (&&str, &&str)| *filter == "+" || filter == topic;
    let levels = filter.strip_suffix(&["#"]).unwrap_or(filter);
    let is_open = levels.len() < filter.len();
    let has_length = topic.len() == levels.len() || (is_open && topic.len() > levels.len());
    !is_hidden && has_length && levels.iter().zip(topic).all(is_same)
}

/// Returns every topic that the filter matches, of levels that filters and names have, and one that none of them has.
fn topics<'a>(filter: &[&str], who: Identity<'a>) -> Vec<Vec<&'a str>> {
    let mut levels = vec!["", "a", "b", "$x", "other"];
    levels.extend([who.username, who.client_id].iter().filter(|name| !name.contains(['/', '+', '#', '\0'])));
    levels.sort_unstable();
    levels.dedup();
    let one: Vec<Vec<&str>> = levels.iter().map(|level| vec![*level]).collect();
    let longer = |topics: &[Vec<&'a str>]| -> Vec<Vec<&'a str>> {
        topics.iter().flat_map(|topic| one.iter().map(move |level| [&topic[..], &level[..]].concat())).collect()
    };
    let two = longer(&one);
    let three = longer(&two);
    let all = one.iter().cloned().chain(two).chain(three);
    all.filter(|topic| topic[..] != [""] && matches(filter, topic)).collect()
}

/// A filter of up to three levels.
fn any_filter(levels: &'static [&'static str]) -> impl Strategy<Value = String> {
    (vec(select(levels), 0..3), select(levels), any::<bool>()).prop_map(|(mut levels, last, is_open)| {
        levels.push(if is_open || (levels.is_empty() && last.is_empty()) { "#" } else { last });
        levels.join("/")
    })
}

fn any_rule() -> impl Strategy<Value = Rule> {
    let effect = select(vec![Effect::Allow, Effect::Deny]);
    let topics = vec(any_filter(&LEVELS_OF_RULES), 1..3);
    (effect, select(&ACTIONS[..]), topics, option::of(select(&QOS[..])), option::of(any::<bool>()))
        .prop_map(|(effect, actions, topics, max_qos, retain)| Rule { effect, actions, topics, max_qos, retain })
}

proptest! {
    // PROPTEST_CASES replaces this number. A million cases:
    // PROPTEST_CASES=1000000 cargo test --release -p covey-core naive
    #![proptest_config(ProptestConfig::with_cases(10_240))]

    #[test]
    fn a_naive_implementation_decides_the_same(
        rules in vec(any_rule(), 0..6),
        (username, client_id) in (select(&NAMES[..]), select(&NAMES[..])),
        (asked, is_shared) in (any_filter(&LEVELS), any::<bool>()),
        (qos, retain) in (select(&QOS[..]), any::<bool>()),
    ) {
        let who = Identity { username, client_id };
        let compiled = Rules::compile(rules.iter().map(|rule| {
            let Rule { effect, actions, topics, max_qos, retain } = rule;
            RuleParts { effect: *effect, actions, topics, max_qos: *max_qos, retain: *retain, on_denial: None }
        })).unwrap();
        let naive = Naive::new(&rules, who);
        let topics = topics(&asked.split('/').collect::<Vec<_>>(), who);
        for topic in &topics {
            let name: Name = topic.join("/").parse().unwrap();
            let decision = compiled.decide_publish(who, &name, qos, retain);
            prop_assert_eq!(decision, naive.publish(topic, qos, retain), "publish {}", name);
        }
        let text = if is_shared { format!("$share/group/{asked}") } else { asked };
        let filter = Subscription::new(&MqttStr::new(&text).unwrap()).unwrap().filter;
        prop_assert_eq!(compiled.decide_subscribe(who, &filter, qos), naive.subscribe(&topics, qos));
        if let Some(passes) = naive.subscribe_in_part(&topics, qos) {
            prop_assert_eq!(compiled.may_subscribe_in_part(who, &filter, qos, None), passes);
        }
    }
}

#[test]
fn a_client_id_that_is_no_level_does_not_escape_a_deny_below_a_user_name_with_a_dollar() {
    let (allowed, denied) = (["$x/#".to_owned()], ["{username}/{clientId}".to_owned()]);
    let rule = |effect, topics| RuleParts {
        effect,
        actions: ACTIONS[0],
        topics,
        max_qos: None,
        retain: None,
        on_denial: None,
    };
    let rules = Rules::compile([rule(Effect::Allow, &allowed), rule(Effect::Deny, &denied)]).unwrap();
    let (who, topic) = (Identity { username: "$x", client_id: "a/b" }, "$x/a".parse::<Name>().unwrap());
    assert_eq!(rules.decide_publish(who, &topic, QoS::AtMostOnce, false), Decision::Denied(1));
}
