//! Which rules of a user are those of `MqttAcl`s.
//!
//! [`User::source`] says it: brokers of earlier versions do not read that text, and refuse a document with another field.
//!
//! ```text
//!  <version of the Secret>@<uid of the MqttUser>;common-telemetry=1,2;alarms=1
//! ```
//!
//! The user's own rules come first, then those of each `MqttAcl` in this order.

use super::{Rule, User};

/// Stands before the name of each `MqttAcl`.
const ACL: char = ';';
/// Stands between the version of the Secret and the uid of the `MqttUser`.
pub const OF_OBJECT: char = '@';

/// The rules that a user has of one `MqttAcl`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Portion<'a> {
    /// Name of the `MqttAcl`.
    pub acl: &'a str,
    /// Numbers of the rules in the `MqttAcl`, from 1 and separated by commas.
    pub numbers: &'a str,
    pub rules: &'a [Rule],
}

impl User {
    /// Returns the source without the `MqttAcl`s.
    pub fn own_source(&self) -> &str {
        self.source.split_once(ACL).map_or(self.source.as_str(), |(own, _)| own)
    }

    /// Returns whether the entry was made for the `MqttUser` with this uid. True if either is unknown: an entry of an earlier
    /// version names no object.
    pub fn is_of_object(&self, uid: Option<&str>) -> bool {
        self.object().zip(uid).is_none_or(|(own, other)| own == other)
    }

    /// Returns the uid of the `MqttUser` that the entry was made for.
    pub fn object(&self) -> Option<&str> {
        self.own_source().rsplit_once(OF_OBJECT).map(|(_, uid)| uid)
    }

    /// Returns the source with `own` in place of [`User::own_source`].
    pub fn source_with(&self, own: &str) -> String {
        self.source.replacen(self.own_source(), own, 1)
    }

    /// Returns the user's own rules, and those of `MqttAcl`s.
    pub fn portions(&self) -> (&[Rule], Vec<Portion<'_>>) {
        let named: Vec<(&str, &str)> = self.source.split(ACL).skip(1).filter_map(|part| part.split_once('=')).collect();
        let count = |numbers: &str| numbers.split(',').count();
        let shared: usize = named.iter().map(|&(_, numbers)| count(numbers)).sum();
        let (own, mut rest) = self.rules.split_at(self.rules.len().saturating_sub(shared));
        let portions = named.into_iter().map(|(acl, numbers)| {
            let (rules, others) = rest.split_at(count(numbers).min(rest.len()));
            rest = others;
            Portion { acl, numbers, rules }
        });
        (own, portions.collect())
    }

    /// Returns the user with these rules of `MqttAcl`s behind its own.
    #[must_use]
    pub fn with_portions(mut self, portions: &[Portion<'_>]) -> Self {
        for portion in portions {
            self.source.push(ACL);
            self.source.extend([portion.acl, "=", portion.numbers]);
            self.rules.extend_from_slice(portion.rules);
        }
        self
    }

    /// Returns the `MqttAcl` that the rule at this position is from, and its number there; `None` for an own rule.
    pub fn shared_rule(&self, position: usize) -> Option<(&str, usize)> {
        let (own, portions) = self.portions();
        let position = position.checked_sub(own.len())?;
        let mut all =
            portions.into_iter().flat_map(|part| part.numbers.split(',').map(move |number| (part.acl, number)));
        let (acl, number) = all.nth(position)?;
        Some((acl, number.parse().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::user;
    use super::*;

    #[test]
    fn a_rule_is_traced_to_the_object_that_has_it() {
        let (own, shared) = (user("ann", "own"), user("", "shared"));
        let portion = |acl, numbers| Portion { acl, numbers, rules: &shared.rules };
        let portions = [portion("common-telemetry", "2"), portion("alarms", "1")];
        let all = User { source: "s:1@uid".into(), ..own.clone() }.with_portions(&portions);
        assert_eq!(all.source, "s:1@uid;common-telemetry=2;alarms=1");
        assert_eq!(all.portions(), (own.rules.as_slice(), portions.to_vec()));
        let origins: Vec<_> = (0..4).map(|position| all.shared_rule(position)).collect();
        assert_eq!(origins, [None, Some(("common-telemetry", 2)), Some(("alarms", 1)), None]);
        assert_eq!(
            (all.own_source(), all.source_with("s:2@uid").as_str()),
            ("s:1@uid", "s:2@uid;common-telemetry=2;alarms=1")
        );
    }

    #[test]
    fn a_forged_source_names_no_rule_that_does_not_exist() {
        for source in [";a=1,2,3,4", ";a", ";;=;", ";a=1;b=1", "=,;"] {
            let user = User { source: source.into(), ..user("ann", "own") };
            let (own, portions) = user.portions();
            assert!(own.len() + portions.iter().map(|portion| portion.rules.len()).sum::<usize>() <= 1, "{source}");
            user.shared_rule(0);
        }
    }
}
