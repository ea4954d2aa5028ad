//! Rules of another broker as those of an `MqttUser`.

use covey_broker::access::emqx::unordered;
use covey_contract::access::{self, Effect};
use covey_crds::{AclRule, Action};

use super::{ACL, Notes};

pub(super) use covey_broker::access::emqx::unordered::{Placeholders, Rule};

/// Returns the rules of a user without an order. `rules` are in the order in which the other broker tries them.
pub(super) fn unordered(username: &str, rules: &[&Rule], notes: &mut Notes) -> Vec<AclRule> {
    let rules = unordered::unordered(username, rules, &mut |line, text| notes.add(ACL, line, text));
    rules.into_iter().map(written).collect()
}

fn written(rule: access::Rule) -> AclRule {
    let actions = rule.actions.into_iter().map(|action| match action {
        access::Action::Publish => Action::Publish,
        access::Action::Subscribe => Action::Subscribe,
    });
    let actions = Some(actions.collect());
    let (allow, deny) = if rule.effect == Effect::Allow { (actions, None) } else { (None, actions) };
    AclRule { allow, deny, topics: rule.topics, max_qos: rule.max_qos, retain: rule.retain, on_denial: None }
}
