//! Subscriptions of which the rules allow only some topics (`acl.onPartialDeny: Filter`).

use std::cell::Cell;

use covey_codec::QoS;

use super::{Decision, Effect, Identity, Rule, Rules};
use crate::topic::Filter;

/// Most comparisons of a topic with all rules in one check. A user can have thousands of topics, and a packet as many filters.
const MAX_SCANS: usize = 16;

/// Deny rules that overrule only the later allow rules of a user. Those of a token do that with the rules of its groups.
#[derive(Debug, Clone, Copy)]
pub struct Veto<'a> {
    /// The deny rules.
    pub denies: &'a Rules,
    /// Position of the first rule that they overrule.
    pub from: usize,
}

impl Rules {
    /// Returns whether the user may receive some of the topics that the filter matches, at this QoS. Of each message
    /// [`decide_subscribe`](Self::decide_subscribe) tells by its topic whether it may be delivered.
    ///
    /// A topic of an allow rule counts if it overlaps the filter, and no deny rule covers either of the two. One has to count. None that
    /// counts may be limited to a lower QoS, unless a rule with this QoS covers it or the filter. After 16 comparisons of a topic
    /// with all rules, each further one that overlaps the filter counts and keeps its limit.
    pub fn may_subscribe_in_part(&self, who: Identity<'_>, asked: &Filter, qos: QoS, veto: Option<Veto<'_>>) -> bool {
        if self.denies_whole(who, asked) {
            return false;
        }
        let usable = veto.filter(|veto| veto.denies.denies_whole(who, asked)).map_or(usize::MAX, |veto| veto.from);
        let allows = || {
            let rules = self.all().enumerate().take(usable);
            let rules = rules.filter(|(_, rule)| rule.subscribe && rule.effect == Effect::Allow);
            rules.map(|(position, rule)| (rule, veto.filter(|veto| position >= veto.from).map(|veto| veto.denies)))
        };
        let has_qos = |rule: &Rule| rule.max_qos.is_none_or(|max| qos <= max);
        let scans = Cell::new(0);
        let may_scan = || scans.replace(scans.get() + 1) < MAX_SCANS;
        let is_denied = |topic: &Filter, veto: Option<&Self>| {
            may_scan() && [Some(self), veto].into_iter().flatten().any(|rules| rules.denies_whole(who, topic))
        };
        let is_allowed_at_qos = |topic: &Filter, veto: Option<&Self>| {
            let covers = |wider: &Filter| wider.contains(topic) || wider.contains(asked);
            // A veto may take topics from the wider rule that it leaves to this one.
            let is_weaker =
                |denies: &Self| veto.is_none() && denies.decide_subscribe(who, topic, qos) != Decision::NoMatch;
            let wider = || allows().find(|(rule, _)| has_qos(rule) && rule.any_topic(who, covers));
            may_scan() && wider().is_some_and(|(_, veto)| !veto.is_some_and(is_weaker))
        };
        let counts = |topic: &Filter, veto| topic.intersects(asked) && !is_denied(topic, veto);
        allows().any(|(rule, veto)| rule.any_topic(who, |topic| counts(topic, veto)))
            && !allows().any(|(rule, veto)| {
                !has_qos(rule) && rule.any_topic(who, |topic| counts(topic, veto) && !is_allowed_at_qos(topic, veto))
            })
    }

    /// Returns whether one topic of a deny rule covers all that the filter matches.
    fn denies_whole(&self, who: Identity<'_>, filter: &Filter) -> bool {
        let mut denies = self.all().filter(|rule| rule.subscribe && rule.effect == Effect::Deny);
        denies.any(|rule| rule.any_topic(who, |denied| denied.contains(filter)))
    }
}
