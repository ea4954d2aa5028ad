//! Filters of rules, with placeholders that are replaced for each identity.

use std::borrow::Cow;

use super::{Effect, Identity};
use crate::topic::{self, Filter};

const USERNAME: &str = "{username}";
const CLIENT_ID: &str = "{clientId}";

/// The filter of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Template {
    /// Without placeholders.
    Plain(Filter),
    /// The text of a filter in which at least one level is a placeholder.
    Placeholders(Box<str>),
}

/// The filter of a rule for one identity.
#[derive(Debug)]
pub(super) enum Filled<'a> {
    /// Matches what this filter matches.
    Filter(Cow<'a, Filter>),
    /// Matches no topic.
    Nothing,
    /// Matches every topic.
    Everything,
}

impl Filled<'_> {
    /// Returns whether `relation` holds for the filter.
    pub(super) fn is(&self, relation: impl FnOnce(&Filter) -> bool) -> bool {
        match self {
            Filled::Filter(filter) => relation(filter),
            Filled::Nothing => false,
            Filled::Everything => true,
        }
    }
}

impl Template {
    /// Parses a filter; a whole level may be a placeholder.
    pub(super) fn parse(text: &str) -> Result<Self, topic::Error> {
        if !text.split('/').any(|level| matches!(level, USERNAME | CLIENT_ID)) {
            return Ok(Self::Plain(text.parse()?));
        }
        // The syntax does not depend on the names: an error with `x` in their place is an error with any name.
        text.replace(USERNAME, "x").replace(CLIENT_ID, "x").parse::<Filter>()?;
        Ok(Self::Placeholders(text.into()))
    }

    /// Returns the bytes that it has requested from the allocator.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Plain(filter) => filter.as_str().len(),
            Self::Placeholders(text) => text.len(),
        }
    }

    /// Replaces the placeholders. If a name is not usable as a level, an allow rule matches nothing. In a deny rule its
    /// placeholders become `+`, so that no choice of a name evades the rule.
    pub(super) fn fill<'a>(&'a self, identity: Identity<'_>, effect: Effect) -> Filled<'a> {
        let text = match self {
            Self::Plain(filter) => return Filled::Filter(Cow::Borrowed(filter)),
            Self::Placeholders(text) => text,
        };
        let usable = |name| is_one_level(name, effect).then_some(name);
        let filter = |text: Option<String>| Some(Filled::Filter(Cow::Owned(text?.parse().ok()?)));
        match effect {
            Effect::Allow => filter(replace(text, identity, usable)).unwrap_or(Filled::Nothing),
            // A usable name stays, because a leading `+` does not match a name that begins with `$`.
            Effect::Deny => filter(replace(text, identity, |name| usable(name).or(Some("+"))))
                // The names make the filter too long.
                .or_else(|| filter(replace(text, identity, |_| Some("+"))))
                .unwrap_or(Filled::Everything),
        }
    }
}

/// Returns whether a name, as a level of a filter, matches only itself. `$share` does not as the first one. For an allow rule
/// the name also must not begin with `$`, as a wildcard would not match such a topic.
fn is_one_level(name: &str, effect: Effect) -> bool {
    let special = name.starts_with('$') || name.contains("$share");
    let is_several = name.is_empty() || name.contains(['/', '+', '#', '\0']) || name == "$share";
    !(is_several || special && effect == Effect::Allow)
}

/// Replaces each placeholder by the level that `level_for` returns for its name; `None` if it returns `None` for one of them.
fn replace<'a>(text: &str, identity: Identity<'a>, level_for: impl Fn(&'a str) -> Option<&'a str>) -> Option<String> {
    let mut filled = String::with_capacity(2 * text.len());
    for level in text.split('/') {
        filled.push_str(match level {
            USERNAME => level_for(identity.username)?,
            CLIENT_ID => level_for(identity.client_id)?,
            level => level,
        });
        filled.push('/');
    }
    filled.pop();
    Some(filled)
}
