//! The patterns of the deep filters in a [`Tree`](super::Tree), which bound the time of a match (docs/adr/0039-patterns.md).
//!
//! The pattern of a filter is its number of levels, and which of them are `+`. A match follows at most one path for each pattern, so
//! it compares at most as many levels as all patterns have, however many filters there are.

use std::collections::BTreeMap;

use super::Filter;

/// Levels up to which a filter is not counted. All patterns of that depth together are a match of about 2,000 steps.
const FREE_LEVELS: usize = 10;
/// Most levels of all different patterns that are counted in a tree.
pub const PATTERN_LEVELS: usize = 8192;

/// Patterns with a `+` and more than [`FREE_LEVELS`] levels.
#[derive(Debug, Clone, Default)]
pub struct Patterns {
    /// Number of the values of the tree, by pattern. A pattern has a byte for each level, which is 1 for `+`.
    counts: BTreeMap<Box<[u8]>, usize>,
    /// Levels of all keys of `counts`.
    levels: usize,
}

impl Patterns {
    /// Returns the levels of all different patterns.
    pub fn levels(&self) -> usize {
        self.levels
    }

    /// Returns whether the filter is not counted, has a known pattern, or has one that fits into [`PATTERN_LEVELS`].
    pub fn has_room_for(&self, filter: &Filter) -> bool {
        pattern(filter)
            .is_none_or(|pattern| self.counts.contains_key(&pattern) || self.levels + pattern.len() <= PATTERN_LEVELS)
    }

    pub(super) fn add(&mut self, filter: &Filter) {
        let Some(pattern) = pattern(filter) else { return };
        let levels = pattern.len();
        let count = self.counts.entry(pattern).or_default();
        if *count == 0 {
            self.levels += levels;
        }
        *count += 1;
    }

    pub(super) fn remove(&mut self, filter: &Filter) {
        let Some(pattern) = pattern(filter) else { return };
        match self.counts.get_mut(&pattern) {
            Some(1) => {
                self.counts.remove(&pattern);
                self.levels -= pattern.len();
            }
            Some(count) => *count -= 1,
            None => {}
        }
    }
}

/// Returns the pattern of a filter; `None` if it is not counted. A match follows one path for all filters without `+` together.
fn pattern(filter: &Filter) -> Option<Box<[u8]>> {
    let is_counted = filter.as_bytes().contains(&b'+') && filter.levels().nth(FREE_LEVELS).is_some();
    is_counted.then(|| filter.levels().map(|level| u8::from(level == b"+")).collect())
}

#[cfg(test)]
mod tests {
    use super::super::Tree;
    use super::super::any::wildcards;
    use super::*;

    fn parse(text: &str) -> Filter {
        text.parse().unwrap()
    }

    /// Returns a tree with all those of 65,536 filters of 16 levels that have room.
    fn full() -> Tree<u8, ()> {
        let mut tree = Tree::new();
        for filter in (0..=u16::MAX).map(|bits| parse(&wildcards(bits))) {
            if tree.patterns().has_room_for(&filter) {
                tree.insert(&filter, 0, ());
            }
        }
        tree
    }

    #[test]
    fn the_patterns_bound_the_steps_of_a_match() {
        let (tree, mut matches) = (full(), 0);
        let steps = tree.matches(&wildcards(0).parse().unwrap(), |_, ()| matches += 1);
        assert_eq!(matches, 1 + PATTERN_LEVELS / 16, "the one without + is not counted");
        assert!((matches..=PATTERN_LEVELS).contains(&steps), "{steps}");
    }

    #[test]
    fn a_full_tree_has_room_for_ordinary_filters_and_known_patterns() {
        let tree = full();
        let has_room = |text: &str| tree.patterns().has_room_for(&parse(text));
        assert!(has_room("+/+/+/+/+/+/+/+/+/#") && !has_room("+/+/+/+/+/+/+/+/+/+/#"));
        assert!(has_room(&"a/".repeat(30_000)));
        assert!(has_room(&wildcards(7).replace('a', "other")));
    }

    #[test]
    fn a_pattern_is_counted_until_its_last_value_is_removed() {
        let (mut tree, one, other) = (Tree::new(), parse(&wildcards(1)), parse(&wildcards(1).replace('a', "b")));
        for (filter, key) in [(&one, 0), (&one, 0), (&one, 1), (&other, 0)] {
            tree.insert(filter, key, ());
        }
        let levels = [(&one, 0), (&one, 0), (&one, 1), (&other, 0)].map(|(filter, key)| {
            tree.remove(filter, &key);
            tree.patterns().levels()
        });
        assert_eq!(levels, [16, 16, 16, 0]);
    }
}
