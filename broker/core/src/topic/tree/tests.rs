//! The tree agrees with a list of filters, and hostile filters make it neither large nor slow.

use proptest::prelude::*;

use super::super::any::{any_filter, any_name, fastest};
use super::*;

fn matched(tree: &Tree<u8, u32>, name: &Name) -> Vec<(u8, u32)> {
    let mut all = Vec::new();
    tree.matches(name, |key, value| all.push((*key, *value)));
    all.sort_unstable();
    all
}

/// Returns the number of nodes besides the root.
fn check_invariant(tree: &Tree<u8, u32>) -> usize {
    let (mut open, mut count) = (vec![&tree.root], 0);
    while let Some(node) = open.pop() {
        for child in node.literal.iter().map(|child| &child.node).chain(&node.plus) {
            assert!(child.has_values() || child.child_count() > 1, "node without use: {:?}", child.label);
            let found = node.child(Branch::of(&tree.hasher, &child.label));
            assert!(found.is_some_and(|found| std::ptr::eq(found, &raw const **child)), "{:?}", child.label);
            open.push(child);
            count += 1;
        }
    }
    count
}

#[derive(Debug, Clone)]
enum Step {
    Insert(Filter, u8, u32),
    Remove(Filter, u8),
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (any_filter(), 0..3u8, 0..9u32).prop_map(|(filter, key, value)| Step::Insert(filter, key, value)),
        2 => (any_filter(), 0..3u8).prop_map(|(filter, key)| Step::Remove(filter, key)),
    ]
}

proptest! {
    #[test]
    fn agrees_with_a_list(steps in prop::collection::vec(any_step(), 0..80), names in prop::collection::vec(any_name(), 9)) {
        let mut tree = Tree::new();
        let mut list = BTreeMap::new();
        for step in steps {
            match step {
                Step::Insert(filter, key, value) => {
                    prop_assert_eq!(tree.insert(&filter, key, value), list.insert((filter, key), value));
                }
                Step::Remove(filter, key) => {
                    prop_assert_eq!(tree.remove(&filter, &key), list.remove(&(filter, key)));
                }
            }
            prop_assert_eq!(tree.len(), list.len());
            check_invariant(&tree);
        }
        for name in names {
            let mut naive: Vec<_> = list
                .iter()
                .filter(|((filter, _), _)| filter.matches(&name))
                .map(|((_, key), value)| (*key, *value))
                .collect();
            naive.sort_unstable();
            prop_assert_eq!(matched(&tree, &name), naive, "{:?}", name);
            let wanted = list.keys().filter(|(filter, key)| *key > 0 && filter.matches(&name));
            let wanted: BTreeSet<_> = wanted.map(|(filter, _)| filter.as_str().to_owned()).collect();
            prop_assert_eq!(tree.matching_filters(&name, |key| *key > 0), wanted, "{:?}", name);
        }
        for ((filter, key), value) in &list {
            prop_assert_eq!(tree.values(filter).and_then(|values| values.get(key)), Some(value));
        }
        for (filter, key) in list.into_keys() {
            prop_assert!(tree.remove(&filter, &key).is_some());
        }
        prop_assert!(tree.is_empty());
        prop_assert_eq!(check_invariant(&tree), 0);
    }
}

#[test]
fn removed_filters_leave_no_memory_behind() {
    let filter = |number: u32| format!("{number}/+/x").parse::<Filter>().unwrap();
    let mut tree = Tree::new();
    for number in 0..20_000 {
        tree.insert(&filter(number), 0, number);
    }
    let (kept, removed): (Vec<u32>, _) = (0..20_000).partition(|number| number % 5000 == 4999);
    for number in removed {
        assert_eq!(tree.remove(&filter(number), &0), Some(number));
    }
    // A client can make many such nodes, so none keeps a fixed reserve.
    assert!(tree.root.literal.capacity() <= 4 * kept.len(), "{}", tree.root.literal.capacity());
    assert_eq!(check_invariant(&tree), kept.len());
    for number in kept {
        assert_eq!(matched(&tree, &format!("{number}/a/x").parse().unwrap()), [(0, number)]);
    }
}

#[test]
fn a_node_that_stays_keeps_no_memory_for_removed_values() {
    let (mut tree, filter) = (Tree::new(), |text: &str| text.parse::<Filter>().unwrap());
    for kept in ["x/a", "x/b"] {
        tree.insert(&filter(kept), 0, 0);
    }
    let churn = allocation_counter::measure(|| {
        for text in ["x", "x/#", "x/a/#", "x/b/#"] {
            tree.insert(&filter(text), 0, 0);
            assert_eq!(tree.remove(&filter(text), &0), Some(0));
        }
    });
    assert_eq!(churn.bytes_current, 0);
}

/// Returns all paths of this number of levels that consist of `a` and `+`, each with a slash at its end.
fn paths(levels: u32) -> impl Iterator<Item = String> {
    (0..1 << levels)
        .map(move |bits| (0..levels).map(|level| if bits >> level & 1 == 0 { "a/" } else { "+/" }).collect())
}

/// Returns a tree with each of these last levels behind each path of nine levels.
fn bushy(last_levels: &[&str]) -> Tree<u8, u32> {
    let mut tree = Tree::new();
    for path in paths(9) {
        for last in last_levels {
            tree.insert(&format!("{path}{last}").parse().unwrap(), 0, 0);
        }
    }
    tree
}

#[test]
fn a_long_level_is_read_once_however_many_filters_lead_to_it() {
    let tree = bushy(&["+", "b", &"y".repeat(65_000)]);
    let time = |length: usize| {
        let name = ("a/".repeat(9) + &"x".repeat(length)).parse().unwrap();
        fastest(|| assert_eq!(matched(&tree, &name).len(), 512))
    };
    let (short, long) = (time(1), time(65_000));
    assert!(long < short * 20, "{long:?} against {short:?}");
}

#[test]
fn a_long_level_of_a_filter_is_not_read_for_a_short_name() {
    let name = ("a/".repeat(9) + "b").parse().unwrap();
    let time = |length: usize| {
        let tree = bushy(&[&"y".repeat(length)]);
        fastest(|| assert_eq!(matched(&tree, &name), []))
    };
    let (short, long) = (time(1), time(65_000));
    assert!(long < short * 20, "{long:?} against {short:?}");
}

#[test]
fn long_levels_that_are_compared_count_as_steps() {
    let level = "y".repeat(64_000);
    let steps = bushy(&[&level]).matches(&("a/".repeat(9) + &level).parse().unwrap(), |_, _| ());
    assert!(steps >= 512 * 250, "{steps}");
}

#[test]
fn the_deepest_filters_cost_two_nodes_each() {
    let mut tree = Tree::new();
    let deep = "+/".repeat(32_767);
    for cut in 0..500 {
        let filter = format!("{}x{cut}", "+/".repeat(32_760 - 50 * cut));
        tree.insert(&filter.parse().unwrap(), 0, 0);
    }
    assert!(check_invariant(&tree) <= 1000);
    tree.insert(&deep.parse().unwrap(), 1, 7);
    assert_eq!(matched(&tree, &"/".repeat(32_767).parse().unwrap()), [(1, 7)]);
}

#[test]
fn a_deep_tree_is_dropped_on_a_small_stack() {
    let mut tree = Tree::new();
    for depth in (0..2000).rev() {
        tree.insert(&("a/".repeat(depth) + "a").parse().unwrap(), 0, 0);
    }
    assert_eq!(check_invariant(&tree), 2000);
    std::thread::Builder::new().stack_size(32 << 10).spawn(move || drop(tree)).unwrap().join().unwrap();
}
