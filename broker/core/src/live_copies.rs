//! Retained messages for a new subscription: which of them a live copy has made obsolete. Used by shards.
//!
//! While a subscription awaits its retained messages, it receives live messages too. A retained message must not follow
//! a live copy of the same topic that is as new or newer, so the index of each live copy is noted until then.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Bytes that a topic is charged besides its text.
pub(crate) const TOPIC_BYTES: usize = 64;

/// Highest retained index of a live copy, by topic. Encoded as the map.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BTreeMap<Box<str>, u64>")]
pub struct LiveIndexes {
    /// Sorted by topic. Most filters have one copy, and the first node of a tree would take four times what that is charged.
    highest: Vec<(Box<str>, u64)>,
    /// Bytes that the topics are charged.
    #[serde(skip)]
    bytes: usize,
}

impl From<BTreeMap<Box<str>, u64>> for LiveIndexes {
    fn from(highest: BTreeMap<Box<str>, u64>) -> Self {
        Self {
            bytes: highest.keys().map(|topic| topic.len() + TOPIC_BYTES).sum(),
            highest: highest.into_iter().collect(),
        }
    }
}

impl LiveIndexes {
    /// Returns the bytes that the topics are charged.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of topics.
    pub(crate) fn len(&self) -> usize {
        self.highest.len()
    }

    /// Notes a live copy. Copies of several publishers may arrive in another order than the retained group stored them;
    /// the highest index stays. Returns whether it is a new highest one.
    pub fn note(&mut self, topic: &str, index: u64) -> bool {
        match self.search(topic) {
            Ok(place) => match self.highest.get_mut(place) {
                Some((_, highest)) if *highest < index => *highest = index,
                _ => return false,
            },
            Err(place) => {
                // An empty vector would grow to four places.
                self.highest.reserve_exact(usize::from(self.highest.is_empty()));
                self.highest.insert(place, (topic.into(), index));
                self.bytes += topic.len() + TOPIC_BYTES;
            }
        }
        true
    }

    /// Returns the place of a topic, or the one at which it would be inserted.
    fn search(&self, topic: &str) -> Result<usize, usize> {
        self.highest.binary_search_by(|(known, _)| (**known).cmp(topic))
    }

    /// Forgets the copies with the lowest indexes, until the others are charged at most `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        self.highest.sort_by_key(|(_, index)| *index);
        self.highest.retain(|(topic, _)| {
            let stays = self.bytes <= bytes;
            if !stays {
                self.bytes -= topic.len() + TOPIC_BYTES;
            }
            stays
        });
        self.highest.sort_unstable();
        self.highest.shrink_to_fit();
    }

    /// Returns whether a retained message is newer than every live copy of its topic that was noted. A message without
    /// an index counts as older than any live copy.
    pub fn is_newer(&self, topic: &str, index: Option<u64>) -> bool {
        self.highest(topic).is_none_or(|highest| index > Some(highest))
    }

    /// Returns whether a live copy of the topic is newer than the retained message with this index.
    pub(crate) fn has_newer(&self, topic: &str, index: Option<u64>) -> bool {
        self.highest(topic) > index
    }

    fn highest(&self, topic: &str) -> Option<u64> {
        self.highest.get(self.search(topic).ok()?).map(|(_, highest)| *highest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TOPICS: [&str; 3] = ["a", "a/b", "b"];

    #[test]
    fn copies_hold_no_more_than_they_are_charged() {
        for count in [1, 2, 5, 1000] {
            let mut live = LiveIndexes::default();
            let held = allocation_counter::measure(|| {
                (0..count).for_each(|index| assert!(live.note(&index.to_string(), index)));
            });
            assert!(usize::try_from(held.bytes_current).unwrap() <= live.bytes(), "{count}: {held:?}");
        }
    }

    proptest! {
        /// Rows of earlier builds have a map, whose oldest copies went in the order of their topics.
        #[test]
        fn copies_are_encoded_and_forgotten_like_a_map(
            copies in prop::collection::btree_map("[ab]{1,3}".prop_map(Box::<str>::from), 1_u64..4, 0..9),
            kept in 0_usize..9,
        ) {
            let mut live = LiveIndexes::default();
            copies.iter().rev().for_each(|(topic, index)| assert!(live.note(topic, *index)));
            prop_assert_eq!(crate::rows::encode(&live), crate::rows::encode(&copies));
            let mut by_age: Vec<_> = copies.into_iter().collect();
            by_age.sort_by_key(|(_, index)| *index);
            let newest = LiveIndexes::from(by_age.into_iter().rev().take(kept).collect::<BTreeMap<_, _>>());
            live.shrink_to(newest.bytes());
            prop_assert_eq!(live, newest);
        }

        /// A retained message is newer exactly if no live copy of its topic has its index or a higher one, whatever the
        /// order of the copies.
        #[test]
        fn a_retained_message_is_newer_than_all_live_copies_or_obsolete(
            copies in prop::collection::vec((0_usize..3, 1_u64..20), 0..20),
            topic in 0_usize..3,
            index in 1_u64..20,
        ) {
            let mut live = LiveIndexes::default();
            for (topic, index) in &copies {
                live.note(TOPICS[*topic], *index);
            }
            let obsolete = copies.iter().any(|(copied, at)| *copied == topic && *at >= index);
            prop_assert_eq!(live.is_newer(TOPICS[topic], Some(index)), !obsolete);
            let replaced = copies.iter().any(|(copied, at)| *copied == topic && *at > index);
            prop_assert_eq!(live.has_newer(TOPICS[topic], Some(index)), replaced);
            let is_copied = copies.iter().any(|(copied, _)| *copied == topic);
            prop_assert_eq!(live.is_newer(TOPICS[topic], None), !is_copied);
        }

        /// Another order of the same live copies gives the same state, and so the same bytes.
        #[test]
        fn the_order_of_live_copies_does_not_matter(
            copies in prop::collection::vec((0_usize..3, 1_u64..20), 0..20),
        ) {
            let noted = |copies: &mut dyn Iterator<Item = &(usize, u64)>| {
                let mut live = LiveIndexes::default();
                copies.for_each(|(topic, index)| {
                    live.note(TOPICS[*topic], *index);
                });
                live
            };
            prop_assert_eq!(noted(&mut copies.iter()), noted(&mut copies.iter().rev()));
        }
    }
}
