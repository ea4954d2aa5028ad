//! The compiled rules of one user.

mod in_part;

use std::slice::from_ref;
use std::sync::Arc;

use covey_codec::QoS;

pub use self::in_part::Veto;
use super::Identity;
use super::template::Template;
use crate::topic::{self, Filter, Name};

/// Effect of a rule that applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Allow,
    Deny,
}

/// Action to which a rule applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Publish,
    Subscribe,
}

/// The `onDenial` setting of a deny rule. It tells the broker what to do with the connection after a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDenial {
    /// The broker keeps the connection open.
    Ignore,
    /// The broker closes the connection.
    Disconnect,
}

/// A rule as in the access document.
#[derive(Debug, Clone, Copy)]
pub struct RuleParts<'a> {
    /// Effect of the rule.
    pub effect: Effect,
    /// Actions to which it applies.
    pub actions: &'a [Action],
    /// Topic filters; `{username}` and `{clientId}` stand for one whole level.
    pub topics: &'a [String],
    /// Highest QoS to which the rule applies; `None` for all.
    pub max_qos: Option<QoS>,
    /// Retain flag of the messages to which the rule applies; `None` for both. For publishes only.
    pub retain: Option<bool>,
    /// For deny rules only. `None` is stricter than to ignore the denial, and less strict than to disconnect.
    pub on_denial: Option<OnDenial>,
}

/// Error in a rule; the rules are not enforced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("failed to compile topic {topic:?} of rule {rule}: {source}")]
    /// A topic filter of the rule is malformed.
    Topic { rule: usize, topic: String, source: topic::Error },
    #[error("failed to compile topic {topic:?} of rule {rule}: a placeholder must stand alone in its level")]
    /// A placeholder is only a part of a level.
    Placeholder { rule: usize, topic: String },
}

/// Result of a check, with the position of the deciding rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Allowed by the rule at this position.
    Allowed(usize),
    /// Denied by the rule at this position.
    Denied(usize),
    /// No rule applies: denied.
    NoMatch,
}

impl Decision {
    /// Returns whether the action is allowed.
    pub fn is_allowed(self) -> bool {
        matches!(self, Self::Allowed(_))
    }

    /// Returns the position of the deciding rule; `None` if no rule applied.
    pub fn rule(self) -> Option<usize> {
        match self {
            Self::Allowed(rule) | Self::Denied(rule) => Some(rule),
            Self::NoMatch => None,
        }
    }
}

/// All rules of one user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// In the order of the document: positions are rule numbers.
    rules: Vec<Rule>,
    /// In place of `rules`: those that were joined. None of them has parts itself.
    parts: Vec<Arc<Self>>,
}

/// A compiled rule. Its fields are those of [`RuleParts`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    effect: Effect,
    publish: bool,
    subscribe: bool,
    topics: Vec<Template>,
    max_qos: Option<QoS>,
    retain: Option<bool>,
    on_denial: Option<OnDenial>,
}

impl Rules {
    /// Compiles the rules, all or none. Filters were checked before, by the schema of the custom resources
    /// (`crds/src/rule.rs`) and by `access::check_filter` in covey-contract.
    ///
    /// # Errors
    /// Returns [`Error`] for the first rule with a topic filter that cannot be compiled.
    pub fn compile<'a>(parts: impl IntoIterator<Item = RuleParts<'a>>) -> Result<Self, Error> {
        let rules = parts.into_iter().enumerate().map(|(number, parts)| Rule::compile(number, parts));
        Ok(Self { rules: rules.collect::<Result<_, _>>()?, parts: vec![] })
    }

    /// Returns the rules of all parts, one after the other, without copying them.
    pub fn joined<'a>(parts: impl IntoIterator<Item = &'a Arc<Self>>) -> Self {
        let parts = parts.into_iter().flat_map(|part| if part.parts.is_empty() { from_ref(part) } else { &part.parts });
        Self { rules: vec![], parts: parts.cloned().collect() }
    }

    fn all(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().chain(self.parts.iter().flat_map(|part| &part.rules))
    }

    /// Returns the number of rules.
    pub fn len(&self) -> usize {
        self.all().count()
    }

    /// Returns whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    /// Returns whether there is a rule with [`Effect::Allow`]. Without one, everything is denied.
    pub fn has_allow_rule(&self) -> bool {
        self.all().any(|rule| rule.effect == Effect::Allow)
    }

    /// Returns an estimate of the bytes that the rules take on the heap. Those of joined parts do not count.
    pub fn bytes(&self) -> usize {
        let of_rule = |rule: &Rule| {
            rule.topics.capacity() * size_of::<Template>() + rule.topics.iter().map(Template::bytes).sum::<usize>()
        };
        self.rules.capacity() * size_of::<Rule>() + self.rules.iter().map(of_rule).sum::<usize>()
    }

    /// Returns whether the message may be published.
    pub fn decide_publish(
        &self,
        identity: Identity<'_>,
        topic: &Name<impl AsRef<str>>,
        qos: QoS,
        retain: bool,
    ) -> Decision {
        self.decide(|rule| {
            rule.publish
                && rule.max_qos.is_none_or(|max| qos <= max)
                && rule.retain.is_none_or(|flag| flag == retain)
                && rule.any_topic(identity, |filter| filter.matches(topic))
        })
    }

    /// Returns whether the subscription is allowed: one allow rule covers every topic that the filter can match, and
    /// no deny rule matches any of them. A shared subscription is checked by its filter.
    pub fn decide_subscribe(&self, identity: Identity<'_>, asked: &Filter, qos: QoS) -> Decision {
        self.decide(|rule| {
            rule.subscribe
                && match rule.effect {
                    Effect::Allow => {
                        rule.max_qos.is_none_or(|max| qos <= max)
                            && rule.any_topic(identity, |filter| filter.contains(asked))
                    }
                    // A subscription of any QoS also delivers messages at QoS 0, to which every deny rule applies.
                    Effect::Deny => rule.any_topic(identity, |filter| filter.intersects(asked)),
                }
        })
    }

    /// Returns the `onDenial` setting of the deciding rule; `None` if the rule has none, or no rule applied.
    pub fn on_denial(&self, decision: Decision) -> Option<OnDenial> {
        self.all().nth(decision.rule()?)?.on_denial
    }

    /// Of several deny rules the strictest decides, so that their order has no effect on the connection.
    fn decide(&self, applies: impl Fn(&Rule) -> bool) -> Decision {
        let (mut decision, mut strictest) = (Decision::NoMatch, 0);
        for (number, rule) in self.all().enumerate() {
            match rule.effect {
                Effect::Deny if rule.strictness() > strictest && applies(rule) => {
                    (decision, strictest) = (Decision::Denied(number), rule.strictness());
                }
                Effect::Allow if decision == Decision::NoMatch && applies(rule) => decision = Decision::Allowed(number),
                Effect::Deny | Effect::Allow => {}
            }
        }
        decision
    }
}

impl Rule {
    fn compile(number: usize, parts: RuleParts<'_>) -> Result<Self, Error> {
        let compile = |topic: &String| {
            let alone = |level: &str| matches!(level, "{username}" | "{clientId}");
            let inside = |level: &str| level.contains("{username}") || level.contains("{clientId}");
            if topic.split('/').any(|level| inside(level) && !alone(level)) {
                return Err(Error::Placeholder { rule: number, topic: topic.clone() });
            }
            Template::parse(topic).map_err(|source| Error::Topic { rule: number, topic: topic.clone(), source })
        };
        Ok(Self {
            effect: parts.effect,
            publish: parts.actions.contains(&Action::Publish),
            subscribe: parts.actions.contains(&Action::Subscribe),
            topics: parts.topics.iter().map(compile).collect::<Result<_, _>>()?,
            max_qos: parts.max_qos,
            retain: parts.retain,
            on_denial: parts.on_denial,
        })
    }

    /// Returns the rank of a deny rule, from 1.
    fn strictness(&self) -> u8 {
        match self.on_denial {
            Some(OnDenial::Ignore) => 1,
            None => 2,
            Some(OnDenial::Disconnect) => 3,
        }
    }

    fn any_topic(&self, identity: Identity<'_>, relation: impl Fn(&Filter) -> bool) -> bool {
        self.topics.iter().any(|template| template.fill(identity, self.effect).is(&relation))
    }
}

#[cfg(test)]
mod tests;
