//! Examples and properties of the decisions.

use proptest::prelude::*;

use super::*;
use crate::topic::any::{any_filter, any_name};

const BOTH: &[Action] = &[Action::Publish, Action::Subscribe];
const ME: Identity<'static> = Identity { username: "ann", client_id: "c1" };

fn rules(parts: &[(Effect, &str)]) -> Rules {
    try_rules(parts).unwrap()
}

fn try_rules(parts: &[(Effect, &str)]) -> Result<Rules, Error> {
    let topics: Vec<[String; 1]> = parts.iter().map(|(_, topic)| [(*topic).to_owned()]).collect();
    Rules::compile(parts.iter().zip(&topics).map(|((effect, _), topics)| RuleParts {
        effect: *effect,
        actions: BOTH,
        topics,
        max_qos: None,
        retain: None,
        on_denial: None,
    }))
}

fn publish(rules: &Rules, identity: Identity<'_>, topic: &str) -> Decision {
    rules.decide_publish(identity, &topic.parse().unwrap(), QoS::AtMostOnce, false)
}

fn subscribe(rules: &Rules, identity: Identity<'_>, filter: &str) -> Decision {
    rules.decide_subscribe(identity, &filter.parse().unwrap(), QoS::AtMostOnce)
}

#[test]
fn deny_wins_and_no_match_is_deny() {
    let rules = rules(&[(Effect::Allow, "a/#"), (Effect::Allow, "b"), (Effect::Deny, "a/secret/#")]);
    assert_eq!(publish(&rules, ME, "a/x"), Decision::Allowed(0));
    assert_eq!(publish(&rules, ME, "b"), Decision::Allowed(1));
    assert_eq!(publish(&rules, ME, "a/secret"), Decision::Denied(2));
    assert_eq!(publish(&rules, ME, "c"), Decision::NoMatch);
    assert_eq!(publish(&Rules::default(), ME, "a"), Decision::NoMatch);
}

#[test]
fn a_subscription_passes_only_as_a_whole() {
    let rules = rules(&[(Effect::Allow, "a/#"), (Effect::Allow, "b/+"), (Effect::Deny, "a/+/secret")]);
    assert_eq!(subscribe(&rules, ME, "a/x"), Decision::Allowed(0));
    assert_eq!(subscribe(&rules, ME, "b/+"), Decision::Allowed(1));
    assert_eq!(subscribe(&rules, ME, "b/#"), Decision::NoMatch);
    assert_eq!(subscribe(&rules, ME, "#"), Decision::Denied(2));
    assert_eq!(subscribe(&rules, ME, "a/x/+"), Decision::Denied(2));
    assert_eq!(subscribe(&rules, ME, "a/+/public"), Decision::Allowed(0));
}

#[test]
fn a_subscription_passes_in_part_if_one_of_its_topics_is_allowed() {
    let rules = rules(&[(Effect::Allow, "a/#"), (Effect::Allow, "b"), (Effect::Deny, "a/secret/#")]);
    let in_part = |filter: &str| rules.may_subscribe_in_part(ME, &filter.parse().unwrap(), QoS::ExactlyOnce, None);
    for filter in ["#", "a/+", "+", "a/x", "b"] {
        assert!(in_part(filter), "{filter}");
    }
    for filter in ["a/secret", "a/secret/+", "c/#", "b/+"] {
        assert!(!in_part(filter), "{filter}");
    }
}

#[test]
fn a_subscription_passes_in_part_only_at_a_qos_that_holds_for_all_its_topics() {
    let topics = ["a/#", "b", "a/c"].map(String::from);
    let part = |topics, max_qos| RuleParts {
        effect: Effect::Allow,
        actions: BOTH,
        topics,
        max_qos,
        retain: None,
        on_denial: None,
    };
    let rules = [part(&topics[..1], None), part(&topics[1..], Some(QoS::AtMostOnce))];
    let rules = Rules::compile(rules).unwrap();
    let in_part = |filter: &str, qos| rules.may_subscribe_in_part(ME, &filter.parse().unwrap(), qos, None);
    assert!(in_part("#", QoS::AtMostOnce) && !in_part("#", QoS::AtLeastOnce));
    assert!(in_part("a/#", QoS::AtLeastOnce) && in_part("+/c", QoS::AtLeastOnce), "the first rule allows a/c too");
    let denies = self::rules(&[(Effect::Deny, "a/c")]);
    let rules = Rules::compile([part(&topics[2..], Some(QoS::AtMostOnce)), part(&topics[..1], None)]).unwrap();
    let passes = |from| {
        rules.may_subscribe_in_part(ME, &"a/#".parse().unwrap(), QoS::AtLeastOnce, Some(Veto { denies: &denies, from }))
    };
    assert_eq!([0, 1].map(passes), [true, false], "unless a veto overrules only the wider rule");
}

/// The bound keeps the time of a check linear in the rules.
#[test]
fn up_to_sixteen_allow_rules_that_a_deny_rule_covers_let_no_subscription_pass_in_part() {
    let passes = |count| {
        let rules = rules(&[vec![(Effect::Allow, "a/b"); count], vec![(Effect::Deny, "a/#")]].concat());
        rules.may_subscribe_in_part(ME, &"#".parse().unwrap(), QoS::AtMostOnce, None)
    };
    assert_eq!([1, 16, 17].map(passes), [false, false, true]);
}

#[test]
fn qos_and_retain_narrow_a_rule() {
    let topics = ["t".to_owned()];
    let part = |effect, max_qos, retain| RuleParts {
        effect,
        actions: BOTH,
        topics: &topics,
        max_qos,
        retain,
        on_denial: None,
    };
    let name: Name = "t".parse().unwrap();
    let filter: Filter = "t".parse().unwrap();

    let allow = Rules::compile([part(Effect::Allow, Some(QoS::AtLeastOnce), Some(false))]).unwrap();
    assert!(allow.decide_publish(ME, &name, QoS::AtLeastOnce, false).is_allowed());
    assert!(!allow.decide_publish(ME, &name, QoS::ExactlyOnce, false).is_allowed());
    assert!(!allow.decide_publish(ME, &name, QoS::AtMostOnce, true).is_allowed());
    assert!(allow.decide_subscribe(ME, &filter, QoS::AtLeastOnce).is_allowed());
    assert!(!allow.decide_subscribe(ME, &filter, QoS::ExactlyOnce).is_allowed());

    let deny = [part(Effect::Allow, None, None), part(Effect::Deny, Some(QoS::AtMostOnce), None)];
    let deny = Rules::compile(deny).unwrap();
    assert_eq!(deny.decide_publish(ME, &name, QoS::AtMostOnce, false), Decision::Denied(1));
    assert!(deny.decide_publish(ME, &name, QoS::AtLeastOnce, false).is_allowed());
    assert_eq!(deny.decide_subscribe(ME, &filter, QoS::ExactlyOnce), Decision::Denied(1));
}

#[test]
fn the_strictest_deny_decides_in_every_order() {
    let (topics, effect) = (&["t".to_owned()], Effect::Deny);
    let part = |on_denial| RuleParts { effect, actions: BOTH, topics, max_qos: None, retain: None, on_denial };
    let (ignore, disconnect) = (Some(OnDenial::Ignore), Some(OnDenial::Disconnect));
    for (mild, strict) in [(ignore, ignore), (ignore, None), (ignore, disconnect), (None, disconnect)] {
        for order in [[mild, strict], [strict, mild]] {
            let rules = Rules::compile(order.map(part)).unwrap();
            for decision in [publish(&rules, ME, "t"), subscribe(&rules, ME, "+")] {
                assert_eq!(rules.on_denial(decision), strict, "{order:?}");
            }
            assert_eq!(rules.on_denial(publish(&rules, ME, "other")), None);
        }
    }
}

#[test]
fn actions_are_apart() {
    let topics = ["t".to_owned()];
    let actions = &[Action::Publish];
    let part =
        RuleParts { effect: Effect::Allow, actions, topics: &topics, max_qos: None, retain: None, on_denial: None };
    let rules = Rules::compile([part]).unwrap();
    assert!(publish(&rules, ME, "t").is_allowed());
    assert_eq!(subscribe(&rules, ME, "t"), Decision::NoMatch);
}

#[test]
fn placeholders_stand_for_one_level() {
    let rules = rules(&[(Effect::Allow, "dev/{username}/{clientId}/#")]);
    assert!(publish(&rules, ME, "dev/ann/c1/up").is_allowed());
    assert!(!publish(&rules, ME, "dev/bob/c1/up").is_allowed());
    assert!(!publish(&rules, ME, "dev/ann/c2").is_allowed());
    assert!(subscribe(&rules, ME, "dev/ann/c1/+").is_allowed());
    assert!(!subscribe(&rules, ME, "dev/+/c1/x").is_allowed());
}

#[test]
fn hostile_names_get_nothing_and_escape_nothing() {
    let allow = rules(&[(Effect::Allow, "dev/{username}/#"), (Effect::Allow, "{username}/#")]);
    let deny = rules(&[(Effect::Allow, "#"), (Effect::Allow, "$SYS/#"), (Effect::Deny, "dev/{username}/x")]);
    let long = "n".repeat(65_535);
    for username in ["", "a/b", "+", "#", "a+", "$share", "x$share", "$SYS", "a\0", &long] {
        let who = Identity { username, client_id: "c" };
        for topic in ["dev/a", "dev/a/b", "dev//x", "a/b", "$SYS/x", "$share/x", "dev/"] {
            assert!(!publish(&allow, who, topic).is_allowed(), "{username:?} {topic}");
        }
        for filter in ["dev/#", "dev/+/x", "#", "+/#", "$SYS/#"] {
            assert!(!subscribe(&allow, who, filter).is_allowed(), "{username:?} {filter}");
        }
        if !username.contains('$') {
            assert_eq!(publish(&deny, who, "dev/any/x"), Decision::Denied(2), "{username:?}");
        }
    }
    for username in ["$SYS", "x$share"] {
        let who = Identity { username, client_id: "c" };
        assert_eq!(publish(&deny, who, &format!("dev/{username}/x")), Decision::Denied(2));
    }
}

#[test]
fn rules_that_cannot_be_read_are_refused() {
    for bad in ["a/#/b", "{username}x", "a+", "", "{clientId}/#/b", "$share/g/a", "a{username}/b"] {
        assert!(try_rules(&[(Effect::Allow, bad)]).is_err(), "{bad}");
    }
}

fn any_effect() -> impl Strategy<Value = Effect> {
    prop_oneof![Just(Effect::Allow), Just(Effect::Deny)]
}

fn any_username() -> impl Strategy<Value = String> {
    prop_oneof!["[ab/+#$]{0,4}", Just("$share".to_owned()), Just("a".to_owned())]
}

proptest! {
    #[test]
    fn a_deny_rule_never_widens(
        list in prop::collection::vec((any_effect(), any_filter()), 0..6),
        denied in any_filter(),
        at in 0..6usize,
        name in any_name(),
        asked in any_filter(),
    ) {
        let list: Vec<_> = list.into_iter().map(|(effect, filter)| (effect, filter.to_string())).collect();
        let before: Vec<_> = list.iter().map(|(effect, text)| (*effect, text.as_str())).collect();
        let text = denied.to_string();
        let mut after = before.clone();
        after.insert(at.min(after.len()), (Effect::Deny, &text));
        let (before, after) = (rules(&before), rules(&after));
        prop_assert!(publish(&before, ME, name.as_str()).is_allowed() || !publish(&after, ME, name.as_str()).is_allowed());
        prop_assert!(!denied.matches(&name) || !publish(&after, ME, name.as_str()).is_allowed());
        let passes = subscribe(&after, ME, asked.as_str()).is_allowed();
        prop_assert!(!passes || subscribe(&before, ME, asked.as_str()).is_allowed());
        prop_assert!(!passes || !asked.matches(&name) || !denied.matches(&name));
    }

    #[test]
    fn a_subscription_that_passes_covers_allowed_topics_only(
        list in prop::collection::vec((any_effect(), any_filter()), 0..6),
        name in any_name(),
        asked in any_filter(),
    ) {
        let list: Vec<_> = list.into_iter().map(|(effect, filter)| (effect, filter.to_string())).collect();
        let parts: Vec<_> = list.iter().map(|(effect, text)| (*effect, text.as_str())).collect();
        let rules = rules(&parts);
        if asked.matches(&name) && subscribe(&rules, ME, asked.as_str()).is_allowed() {
            prop_assert!(publish(&rules, ME, name.as_str()).is_allowed(), "{:?} {:?}", asked, name);
        }
    }

    #[test]
    fn a_name_reaches_only_its_own_level(username in any_username(), name in any_name(), first in any::<bool>()) {
        let template = if first { "{username}/#" } else { "a/{username}/#" };
        let rules = rules(&[(Effect::Allow, template)]);
        let who = Identity { username: &username, client_id: "c" };
        if publish(&rules, who, name.as_str()).is_allowed() {
            let level = name.levels().nth(usize::from(!first));
            prop_assert_eq!(level, Some(username.as_bytes()));
            prop_assert!(!name.is_reserved());
        }
    }

    #[test]
    fn a_deny_with_a_placeholder_applies_to_every_user_name(username in any_username(), name in any_name()) {
        let rules = rules(&[(Effect::Allow, "#"), (Effect::Deny, "a/{username}/#")]);
        let who = Identity { username: &username, client_id: "c" };
        let mut levels = name.levels();
        if levels.next() == Some(b"a") && levels.next() == Some(username.as_bytes()) {
            prop_assert!(!publish(&rules, who, name.as_str()).is_allowed());
        }
    }
}

#[test]
fn a_rule_takes_little_more_memory_than_its_text() {
    for topic in ["/".repeat(500), "{username}".to_owned() + &"/".repeat(490)] {
        let mut compiled = None;
        let held = allocation_counter::measure(|| compiled = Some(rules(&[(Effect::Allow, &topic)]))).bytes_current;
        let estimate = i64::try_from(compiled.unwrap().bytes()).unwrap();
        assert!(held < 1000 && (held - 100..=held).contains(&estimate), "{held} bytes, estimated as {estimate}");
    }
}
