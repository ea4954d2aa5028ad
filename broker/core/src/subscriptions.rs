//! Subscriptions of many sessions: options, one delivery per session, and the counts that become routes. Used by shards
//! and by nodes with transient sessions.

use covey_codec::QoS;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::topic::{Name, Tree};

/// Options of a subscription that affect each delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    /// Highest QoS of deliveries.
    pub qos: QoS,
    /// No Local: messages that this client published are not delivered to it.
    pub no_local: bool,
    /// Retain As Published: deliveries keep the retain flag of the PUBLISH.
    pub retain_as_published: bool,
    /// Subscription Identifier, sent with each delivery.
    pub identifier: Option<u32>,
}

/// Returns the bytes of memory that a subscription is charged, for a filter of this text.
pub fn subscription_bytes(filter: &str) -> u64 {
    2 * filter.len() as u64 + 128
}

/// Returns the bytes of memory that a filter is charged once for all its subscriptions: its route, and its nodes in the trees.
pub fn route_bytes(filter: &str) -> u64 {
    5 * filter.len() as u64 + 768
}

/// One delivery to a session: all of its subscriptions that a message matched ([MQTT-3.3.4-2]).
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Match {
    /// Highest QoS of the subscriptions. That of the delivery is not above the QoS of the message.
    pub qos: QoS,
    /// True if at least one of the subscriptions has Retain As Published.
    pub retain_as_published: bool,
    /// Their subscription identifiers.
    pub identifiers: Vec<u32>,
}

impl From<Options> for Match {
    fn from(Options { qos, retain_as_published, identifier, .. }: Options) -> Self {
        Self { qos, retain_as_published, identifiers: identifier.map_or_else(Vec::new, |only| vec![only]) }
    }
}

impl Match {
    /// Adds further matching subscriptions.
    fn append(&mut self, other: &mut Self) {
        self.qos = self.qos.max(other.qos);
        self.retain_as_published |= other.retain_as_published;
        self.identifiers.append(&mut other.identifiers);
    }
}

/// Receivers of a message with what each has matched, in ascending order and each once. Most messages have few.
pub type Matches<K, V = Match> = SmallVec<[(K, V); 2]>;

/// Matches of single filters that are collected before they are merged for the first time.
const UNMERGED: usize = 1024;

/// Returns the keys with a filter that matches the name. `select` turns the value of a filter into a match or skips it, and `add` merges a
/// later match of a key into its first one.
pub(crate) fn receivers<K: Copy + Ord, T, V>(
    tree: &Tree<K, T>,
    name: &Name<impl AsRef<str>>,
    select: impl Fn(K, &T) -> Option<V>,
    add: impl Fn(&mut V, &mut V),
) -> Matches<K, V> {
    let (mut matches, mut most) = (Matches::new(), UNMERGED);
    tree.matches(name, |key, value| {
        let Some(matched) = select(*key, value) else { return };
        matches.push((*key, matched));
        // One receiver can have thousands of matching filters, and memory must grow only with the receivers.
        if matches.len() >= most {
            merge(&mut matches, &add);
            most = most.max(2 * matches.len());
        }
    });
    merge(&mut matches, &add);
    matches
}

/// Sorts the matches of single filters, and merges those of the same receiver into its first one.
fn merge<K: Copy + Ord, V>(matches: &mut Matches<K, V>, add: impl Fn(&mut V, &mut V)) {
    if matches.is_sorted_by(|(one, _), (next, _)| one < next) {
        return;
    }
    // Stable, since the order of subscription identifiers is part of the rows of a shard.
    matches.sort_by_key(|(receiver, _)| *receiver);
    matches.dedup_by(|(receiver, later), (kept, first)| (receiver == kept).then(|| add(first, later)).is_some());
}

/// Returns the sessions with a subscription that matches the topic name. `is_own` tells whether a session is the publisher's, for
/// No Local.
pub fn matching<K: Copy + Ord>(
    tree: &Tree<K, Options>,
    name: &Name<impl AsRef<str>>,
    is_own: impl Fn(K) -> bool,
) -> Matches<K> {
    let select = |session, options: &Options| (!(options.no_local && is_own(session))).then(|| Match::from(*options));
    receivers(tree, name, select, Match::append)
}

/// Subscriptions with the same filter, counted by QoS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QosCounts {
    /// QoS 0.
    zero: u32,
    /// QoS 1.
    one: u32,
    /// QoS 2.
    two: u32,
}

impl QosCounts {
    /// Counts a subscription.
    pub fn add(&mut self, qos: QoS) {
        *self.count(qos) += 1;
    }

    /// Removes a subscription that was counted with this QoS.
    pub fn remove(&mut self, qos: QoS) {
        let count = self.count(qos);
        *count = count.saturating_sub(1);
    }

    /// Returns the number of subscriptions.
    pub fn total(&self) -> u32 {
        self.zero + self.one + self.two
    }

    /// Returns the highest QoS of the subscriptions; `None` if there are none.
    pub fn highest(&self) -> Option<QoS> {
        let counts = [(self.two, QoS::ExactlyOnce), (self.one, QoS::AtLeastOnce), (self.zero, QoS::AtMostOnce)];
        counts.into_iter().find(|(count, _)| *count > 0).map(|(_, qos)| qos)
    }

    fn count(&mut self, qos: QoS) -> &mut u32 {
        match qos {
            QoS::AtMostOnce => &mut self.zero,
            QoS::AtLeastOnce => &mut self.one,
            QoS::ExactlyOnce => &mut self.two,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::topic::Filter;

    fn any_options() -> impl Strategy<Value = Options> {
        (0_u8..3, any::<bool>(), any::<bool>(), prop::option::of(1_u32..9)).prop_map(
            |(bits, no_local, retain_as_published, identifier)| Options {
                qos: QoS::from_bits(bits).unwrap(),
                no_local,
                retain_as_published,
                identifier,
            },
        )
    }

    proptest! {
        /// Each session gets one delivery, with the highest QoS and all identifiers of the subscriptions that match.
        #[test]
        fn a_session_gets_one_delivery_for_all_its_subscriptions(
            wanted in prop::collection::vec((0_u8..3, 0_usize..5, any_options()), 0..12),
            own in 0_u8..3,
        ) {
            const FILTERS: [&str; 5] = ["a/b", "a/+", "#", "a/#", "b"];
            let name: Name = "a/b".parse().unwrap();
            let (mut tree, mut list) = (Tree::default(), BTreeMap::new());
            for (session, which, options) in wanted {
                let filter: Filter = FILTERS[which].parse().unwrap();
                tree.insert(&filter, session, options);
                list.insert((session, which), options);
            }
            let matches = matching(&tree, &name, |session| session == own);
            prop_assert!(matches.is_sorted_by(|(one, _), (next, _)| one < next));
            let matches = BTreeMap::from_iter(matches);
            for session in 0..3 {
                let counts = |which: &usize, options: &Options| {
                    FILTERS[*which].parse::<Filter>().unwrap().matches(&name) && !(options.no_local && session == own)
                };
                let expected: Vec<&Options> = list
                    .iter()
                    .filter(|((owner, which), options)| *owner == session && counts(which, options))
                    .map(|(_, options)| options)
                    .collect();
                let found = matches.get(&session);
                prop_assert_eq!(found.map(|found| found.qos), expected.iter().map(|options| options.qos).max());
                let Some(found) = found else { continue };
                let kept = expected.iter().any(|options| options.retain_as_published);
                prop_assert_eq!(found.retain_as_published, kept);
                let mut identifiers = found.identifiers.clone();
                identifiers.sort_unstable();
                let mut wanted: Vec<u32> = expected.iter().filter_map(|options| options.identifier).collect();
                wanted.sort_unstable();
                prop_assert_eq!(identifiers, wanted);
            }
        }

        /// The highest QoS is that of a list of the subscriptions.
        #[test]
        fn the_highest_qos_is_that_of_the_subscriptions_that_are_left(
            steps in prop::collection::vec((0_u8..3, any::<prop::sample::Index>()), 0..40)
        ) {
            let (mut counts, mut list) = (QosCounts::default(), Vec::new());
            for (bits, which) in steps {
                // Half of the steps remove a subscription, if there is one.
                if which.index(2) == 0 && !list.is_empty() {
                    counts.remove(list.swap_remove(which.index(list.len())));
                } else {
                    let qos = QoS::from_bits(bits).unwrap();
                    counts.add(qos);
                    list.push(qos);
                }
                prop_assert_eq!(counts.highest(), list.iter().max().copied());
            }
        }
    }

    #[test]
    fn a_match_takes_memory_for_its_sessions_and_not_for_each_of_their_filters() {
        let (mut tree, name) = (Tree::new(), Name::borrowed("a/a/a/a/a/a/a/a/a").unwrap());
        for number in 0..512_u32 {
            let levels: Vec<_> = (0..9).map(|level| if number >> level & 1 == 0 { "a" } else { "+" }).collect();
            let options =
                Options { qos: QoS::AtMostOnce, no_local: false, retain_as_published: false, identifier: Some(number) };
            for session in 0..20 {
                tree.insert(&levels.join("/").parse().unwrap(), session, options);
            }
        }
        let mut visited = Vec::new();
        tree.matches(&name, |session, options| visited.extend(options.identifier.filter(|_| *session == 0)));
        let matches = matching(&tree, &name, |_| false);
        assert!(matches.iter().map(|(session, _)| *session).eq(0..20));
        assert!(matches.iter().all(|(_, matched)| matched.identifiers == visited), "in the order of the tree");
        assert!(matches.capacity() <= UNMERGED, "{}", matches.capacity());
    }
}
