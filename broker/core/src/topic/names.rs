//! Map from names to values, queried with a filter: an ordered map in which the names below a level are adjacent.
//!
//! A query walks the names in order. At a name that does not match, it skips all names that cannot match either. Its
//! cost is that of the matches, plus one skip for each value of a `+` without a match.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::position::{Fingerprint, fingerprint};
use super::{Filter, Name, Position, split_level};

/// Bytes of two names that are compared at a time while they are equal. Clients can make names that share 65,000 bytes.
const CHUNK_BYTES: usize = 128;

/// Map from names to values that finds all names that match a filter.
#[derive(Debug, Clone)]
pub struct Names<V> {
    map: BTreeMap<Key, (Name, V)>,
    /// The names that are too long for a [`Position`].
    long: BTreeMap<Fingerprint, Bytes>,
}

/// A position in the order of names: `topic` itself or, with `after`, the position behind `topic` and everything below
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Key {
    topic: Bytes,
    after: bool,
}

impl Key {
    fn of(topic: Bytes) -> Self {
        Self { topic, after: false }
    }

    /// Returns the rank of a byte; `None` at the end of a name. `/` is before every other byte: `a` is followed by `a/b` and only then by `a!`.
    fn rank(&self, index: usize) -> Option<u16> {
        match self.topic.get(index) {
            Some(b'/') => Some(0),
            Some(byte) => Some(u16::from(*byte) + 2),
            None => (self.after && index == self.topic.len()).then_some(1),
        }
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        let (mine, theirs) = (&*self.topic, &*other.topic);
        let common = skip_equal::<CHUNK_BYTES>(mine, theirs, 0);
        let common = skip_equal::<8>(mine, theirs, common);
        let common = skip_equal::<1>(mine, theirs, common);
        self.rank(common).cmp(&other.rank(common))
    }
}

/// Advances `index` by `N` bytes at a time while those are equal in both names.
fn skip_equal<const N: usize>(one: &[u8], other: &[u8], index: usize) -> usize {
    let [one, other] = [one, other].map(|name| name.get(index..).unwrap_or_default().as_chunks::<N>().0);
    index + N * one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<V> Default for Names<V> {
    fn default() -> Self {
        Self { map: BTreeMap::new(), long: BTreeMap::new() }
    }
}

impl<V> Names<V> {
    /// Returns an empty map.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of names.
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns whether there are no names.
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Sets the value of a name and returns the previous one. It replaces the name too, which may be a part of that value.
    pub fn insert(&mut self, name: Name, value: V) -> Option<V> {
        let key = Key::of(name.clone().into_inner().into_bytes());
        self.long.extend(fingerprint(&key.topic).map(|fingerprint| (fingerprint, key.topic.clone())));
        match self.map.entry(key.clone()) {
            Entry::Vacant(vacant) => {
                vacant.insert((name, value));
                None
            }
            Entry::Occupied(occupied) => {
                let (_, former) = occupied.remove();
                self.map.insert(key, (name, value));
                Some(former)
            }
        }
    }

    /// Removes a name and returns its value.
    pub fn remove(&mut self, name: &Name) -> Option<V> {
        if let Some(fingerprint) = fingerprint(name.as_bytes()) {
            self.long.remove(&fingerprint);
        }
        self.map.remove(&Key::of(name.clone().into_inner().into_bytes())).map(|(_, value)| value)
    }

    /// Returns the value of one name.
    pub fn get(&self, name: &Name) -> Option<&V> {
        self.map.get(&Key::of(name.clone().into_inner().into_bytes())).map(|(_, value)| value)
    }

    /// All names with their values; a name comes before the names below it.
    pub fn iter(&self) -> impl Iterator<Item = (&Name, &V)> {
        self.map.values().map(|(name, value)| (name, value))
    }

    /// Finds the names that match `filter` and come after `after` in the order of [`Names::iter`]. Calls `visit` for
    /// every name that is looked at, with its value if it matches, until `visit` returns `Break`: also a search that
    /// finds nothing can be continued behind any of them.
    pub fn search<'a>(
        &'a self,
        filter: &Filter,
        after: Option<&Position>,
        mut visit: impl FnMut(&'a Name, Option<&'a V>) -> ControlFlow<()>,
    ) {
        let mut from = after.map_or(Bound::Unbounded, |after| {
            let whole = after.fingerprint.and_then(|fingerprint| self.long.get(&fingerprint));
            Bound::Excluded(Key::of(whole.unwrap_or(&after.beginning).clone()))
        });
        while let Some((key, (name, value))) = self.map.range((from, Bound::Unbounded)).next() {
            let step = step(filter.as_bytes(), &key.topic);
            if visit(name, matches!(step, Step::Match).then_some(value)).is_break() {
                return;
            }
            from = match step {
                Step::Match | Step::Next => Bound::Excluded(key.clone()),
                Step::To(bound) => Bound::Included(bound),
                Step::End => return,
            };
        }
    }
}

/// Result of comparing one name with the filter.
enum Step {
    /// The name matches.
    Match,
    /// No match; a name below this one, or further on, may match.
    Next,
    /// No match; no name before this position can match.
    To(Key),
    /// No match, and no name after this one can match.
    End,
}

fn step(filter: &[u8], name: &[u8]) -> Step {
    let (mut filter_rest, mut name_rest) = (Some(filter), Some(name));
    // Length of the name up to and including its last level that matched `+`: the walk resumes there after a mismatch.
    let mut last_plus = None;
    loop {
        let start = name_rest.map_or(name.len(), |rest| name.len() - rest.len());
        match (filter_rest.map(split_level), name_rest.map(split_level)) {
            (Some((b"#" | b"+", _)), Some((level, _))) if start == 0 && level.first() == Some(&b'$') => {
                // [MQTT-4.7.2-1]. `%` follows `$` in byte order.
                return Step::To(Key::of(Bytes::from_static(b"%")));
            }
            (None, None) | (Some((b"#", _)), _) => return Step::Match,
            (Some(_), None) => return Step::Next,
            (None, Some(_)) => return past(name, start.saturating_sub(1)),
            (Some((b"+", filter)), Some((level, rest))) => {
                last_plus = Some(start + level.len());
                (filter_rest, name_rest) = (filter, rest);
            }
            (Some((wanted, filter)), Some((level, rest))) => match wanted.cmp(level) {
                Ordering::Equal => (filter_rest, name_rest) = (filter, rest),
                Ordering::Greater => {
                    return Step::To(Key::of([name.get(..start).unwrap_or_default(), wanted].concat().into()));
                }
                Ordering::Less => return last_plus.map_or(Step::End, |end| past(name, end)),
            },
        }
    }
}

/// Skips the first `end` bytes of a name, which are whole levels, and everything below them.
fn past(name: &[u8], end: usize) -> Step {
    Step::To(Key { topic: Bytes::copy_from_slice(name.get(..end).unwrap_or_default()), after: true })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::any::{any_filter, any_name, fastest};
    use super::*;

    fn ranks(key: &Key) -> impl Iterator<Item = u16> {
        (0..).map_while(|index| key.rank(index))
    }

    #[test]
    fn the_time_to_compare_a_name_grows_with_its_levels_and_no_faster() {
        let time = |levels: usize| {
            let name = "/".repeat(levels);
            fastest(|| assert!(matches!(step(name.as_bytes(), name.as_bytes()), Step::Match)))
        };
        let (short, long) = (time(100), time(2000));
        assert!(long < short * 100, "{long:?} against {short:?}");
    }

    #[test]
    fn names_with_a_long_common_beginning_are_not_compared_byte_by_byte() {
        let [one, other] = ["1", "2"].map(|end| Key::of(("a".repeat(65_000) + end).into()));
        let compared = fastest(|| assert!(one < other));
        let byte_by_byte = fastest(|| assert!(ranks(&one).lt(ranks(&other))));
        assert!(compared * 4 < byte_by_byte, "{compared:?} against {byte_by_byte:?}");
    }

    proptest! {
        #[test]
        fn the_order_does_not_depend_on_the_length_of_the_common_beginning(
            common in 0..3 * CHUNK_BYTES,
            ends in any::<[bool; 2]>(),
            rests in ["[/a!]{0,12}", "[/a!]{0,3}"],
        ) {
            let key = |rest: &str, after| Key { topic: ("a".repeat(common) + rest).into(), after };
            let (one, other) = (key(&rests[0], ends[0]), key(&rests[1], ends[1]));
            prop_assert_eq!(one.cmp(&other), ranks(&one).cmp(ranks(&other)));
        }

        #[test]
        fn agrees_with_a_list(names in prop::collection::btree_set(any_name(), 0..60), filter in any_filter()) {
            let mut index = Names::new();
            for (number, name) in names.iter().enumerate() {
                prop_assert_eq!(index.insert(name.clone(), number), None);
            }
            let (mut found, mut last): (Vec<(Name, usize)>, Option<Position>) = (Vec::new(), None);
            // Three names at a time, whether they match or not.
            loop {
                let (after, mut seen) = (last.take(), 0);
                index.search(&filter, after.as_ref(), |name, value| {
                    found.extend(value.map(|value| (name.clone(), *value)));
                    last = Some(Position::behind(name.as_bytes()));
                    seen += 1;
                    if seen == 3 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                });
                if seen < 3 {
                    break;
                }
            }
            found.sort();
            let naive: Vec<_> = names
                .iter()
                .enumerate()
                .filter(|(_, name)| filter.matches(name))
                .map(|(number, name)| (name.clone(), number))
                .collect();
            prop_assert_eq!(found, naive);
            for (number, name) in names.iter().enumerate() {
                prop_assert_eq!(index.get(name), Some(&number));
                prop_assert_eq!(index.remove(name), Some(number));
            }
            prop_assert!(index.is_empty());
        }
    }

    #[test]
    fn a_position_behind_a_long_name_is_small_and_no_name_is_left_out_when_that_one_is_removed() {
        let name = |first: &str, last: &str| format!("{first}{}{last}", "x".repeat(60_000)).parse::<Name>().unwrap();
        let mut index = Names::new();
        for (number, (first, last)) in [("a", "1"), ("b", "1"), ("b", "2"), ("b", "3"), ("c", "1")].iter().enumerate() {
            index.insert(name(first, last), number);
        }
        let position = Position::behind(name("b", "2").as_bytes());
        assert_eq!(position.beginning.len(), 256);
        let rest = |index: &Names<usize>| {
            let mut found: Vec<usize> = Vec::new();
            index.search(&"#".parse().unwrap(), Some(&position), |_, number| {
                found.extend(number);
                ControlFlow::Continue(())
            });
            found
        };
        assert_eq!(rest(&index), [3, 4]);
        index.remove(&name("b", "2"));
        assert_eq!((rest(&index), index.long.len()), (vec![1, 3, 4], 4));
        index.insert(name("b", "2"), 2);
        assert_eq!(rest(&index), [3, 4]);
    }

    #[test]
    fn control_characters_do_not_hide_names() {
        let mut index = Names::new();
        for name in ["a", "a\u{1}", "a\u{1}/b", "a/b", "a/c/d"] {
            index.insert(name.parse().unwrap(), ());
        }
        let found = |filter: &str| {
            let mut found = Vec::new();
            index.search(&filter.parse().unwrap(), None, |name, value| {
                found.extend(value.map(|()| name.as_str().to_owned()));
                ControlFlow::Continue(())
            });
            found
        };
        assert_eq!(found("+/b"), ["a/b", "a\u{1}/b"]);
        assert_eq!(found("+"), ["a", "a\u{1}"]);
        assert_eq!(found("a/#"), ["a", "a/b", "a/c/d"]);
    }

    #[test]
    fn a_lookup_jumps_over_what_cannot_match() {
        let mut index = Names::new();
        for device in 0..100 {
            for sensor in 0..100 {
                index.insert(format!("{device:03}/{sensor:03}/x").parse().unwrap(), ());
            }
        }
        let filter: Filter = "+/050/x".parse().unwrap();
        let mut steps = 0;
        let mut from = Bound::Unbounded;
        while let Some((key, _)) = index.map.range((from, Bound::Unbounded)).next() {
            steps += 1;
            from = match step(filter.as_bytes(), &key.topic) {
                Step::Match | Step::Next => Bound::Excluded(key.clone()),
                Step::To(bound) => Bound::Included(bound),
                Step::End => break,
            };
        }
        assert!(steps <= 301, "{steps} steps for 100 names");
    }
}
