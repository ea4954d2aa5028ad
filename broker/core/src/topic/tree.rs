//! Map from filters to values, queried with a name: a trie over levels. An edge holds several levels if no other
//! filter branches off between them.
//!
//! One filter adds at most two nodes, even with 65,535 levels, so memory is bounded by what clients send. Nodes are in
//! a vector and refer to each other by index, so walking, pruning and dropping are loops. Invariant: a node other than
//! the root has a value or at least two children.

use std::collections::{BTreeMap, HashMap};

use super::{Filter, Name, Patterns, levels, split_level};
use crate::capacity::{Shrink as _, is_sparse};

const ROOT: usize = 0;

/// Map from filters to small maps of values. The order of visits depends only on the contents.
#[derive(Debug, Clone)]
pub struct Tree<K, V> {
    /// Nodes by index; the root is the first.
    nodes: Vec<Node<K, V>>,
    /// Indexes of unused nodes.
    free: Vec<usize>,
    /// Number of values.
    len: usize,
    /// Patterns of the filters of the values.
    patterns: Patterns,
}

/// A node of the trie.
#[derive(Debug, Clone)]
struct Node<K, V> {
    /// Index of the parent; the root is its own parent.
    parent: usize,
    /// Levels between the parent and this node, `+` included; unused in the root.
    label: Box<[u8]>,
    /// Children, by the first level of their label.
    literal: HashMap<Box<[u8]>, usize>,
    /// No key of `literal` is longer, in bytes. A longer level of a name need not be hashed.
    longest: usize,
    /// Child whose label begins with `+`.
    plus: Option<usize>,
    /// Values of the filter that ends at this node.
    exact: BTreeMap<K, V>,
    /// Values of the filter that continues with `#`.
    below: BTreeMap<K, V>,
}

impl<K, V> Node<K, V> {
    fn new(parent: usize, label: &[u8]) -> Self {
        Self {
            parent,
            label: label.into(),
            literal: HashMap::new(),
            longest: 0,
            plus: None,
            exact: BTreeMap::new(),
            below: BTreeMap::new(),
        }
    }

    fn child(&self, level: &[u8]) -> Option<usize> {
        if level == b"+" { self.plus } else { self.literal.get(level).copied() }
    }

    fn set_child(&mut self, level: &[u8], child: usize) {
        if level == b"+" {
            self.plus = Some(child);
        } else {
            self.longest = self.longest.max(level.len());
            self.literal.insert(level.into(), child);
        }
    }

    fn remove_child(&mut self, level: &[u8]) {
        if level == b"+" {
            self.plus = None;
        } else {
            self.literal.remove(level);
            self.literal.shrink_if_sparse();
        }
    }

    fn only_child(&self) -> Option<usize> {
        match (self.literal.len(), self.plus) {
            (0, child) => child,
            (1, None) => self.literal.values().next().copied(),
            _ => None,
        }
    }

    fn is_leaf(&self) -> bool {
        self.literal.is_empty() && self.plus.is_none()
    }
}

impl<K, V> Default for Tree<K, V> {
    fn default() -> Self {
        Self { nodes: vec![Node::new(ROOT, b"")], free: Vec::new(), len: 0, patterns: Patterns::default() }
    }
}

impl<K: Ord, V> Tree<K, V> {
    /// Returns an empty tree.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of values over all filters.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no values.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the patterns of the filters. The tree counts them; its owner refuses filters for which they have no room.
    pub fn patterns(&self) -> &Patterns {
        &self.patterns
    }

    /// Sets the value of `key` under `filter` and returns the previous one.
    pub fn insert(&mut self, filter: &Filter, key: K, value: V) -> Option<V> {
        let (path, below) = split_wildcard(filter);
        let mut at = ROOT;
        let mut rest = path;
        while let Some(path) = rest {
            let (first, _) = split_level(path);
            let Some(child) = self.node(at).child(first) else {
                at = self.add(at, path);
                break;
            };
            let (common, label_goes_on, path_rest) = split_common(&self.node(child).label, path);
            at = if label_goes_on { self.split(child, common) } else { child };
            rest = path_rest;
        }
        let node = self.node_mut(at);
        let values = if below { &mut node.below } else { &mut node.exact };
        let former = values.insert(key, value);
        if former.is_none() {
            self.len += 1;
            self.patterns.add(filter);
        }
        former
    }

    /// Removes the value of `key` under `filter` and returns it.
    pub fn remove(&mut self, filter: &Filter, key: &K) -> Option<V> {
        let (at, below) = self.find(filter)?;
        let node = self.node_mut(at);
        let values = if below { &mut node.below } else { &mut node.exact };
        let value = values.remove(key)?;
        self.len -= 1;
        self.patterns.remove(filter);
        self.prune(at);
        if is_sparse(self.nodes.len() - self.free.len(), self.nodes.len()) {
            self.compact();
        }
        Some(value)
    }

    /// Returns the values of exactly this filter; `None` if there are none.
    pub fn values(&self, filter: &Filter) -> Option<&BTreeMap<K, V>> {
        let (at, below) = self.find(filter)?;
        let node = self.node(at);
        let values = if below { &node.below } else { &node.exact };
        (!values.is_empty()).then_some(values)
    }

    /// Calls `visit` for every value whose filter matches `name`. A key with several matching filters is visited once
    /// for each. Returns the steps that it took: the levels of filters that it compared with the name.
    pub fn matches<'a>(&'a self, name: &Name, mut visit: impl FnMut(&'a K, &'a V)) -> usize {
        if self.is_empty() {
            return 0;
        }
        let mut visit_all = |values: &'a BTreeMap<K, V>| values.iter().for_each(|(key, value)| visit(key, value));
        // Split once: thousands of nodes may look at the same level, which may be long.
        let levels: Vec<&[u8]> = name.levels().collect();
        // Each node is reached by one path of levels, so it is visited at most once.
        let (mut open, mut steps) = (vec![(ROOT, levels.as_slice())], 0);
        while let Some((at, rest)) = open.pop() {
            let node = self.node(at);
            // Filters that begin with a wildcard are children of the root [MQTT-4.7.2-1].
            let wildcards = at != ROOT || !name.is_reserved();
            if wildcards {
                visit_all(&node.below);
            }
            let Some(&level) = rest.first() else {
                visit_all(&node.exact);
                continue;
            };
            let literal = if level.len() <= node.longest { node.literal.get(level).copied() } else { None };
            for child in literal.into_iter().chain(node.plus.filter(|_| wildcards)) {
                if let Some(rest) = follow(&self.node(child).label, rest, &mut steps) {
                    open.push((child, rest));
                }
            }
        }
        steps
    }

    fn find(&self, filter: &Filter) -> Option<(usize, bool)> {
        let (path, below) = split_wildcard(filter);
        let mut at = ROOT;
        let mut rest = path;
        while let Some(path) = rest {
            at = self.node(at).child(split_level(path).0)?;
            let (_, label_goes_on, path_rest) = split_common(&self.node(at).label, path);
            if label_goes_on {
                return None;
            }
            rest = path_rest;
        }
        Some((at, below))
    }

    fn add(&mut self, parent: usize, label: &[u8]) -> usize {
        let node = Node::new(parent, label);
        let id = if let Some(id) = self.free.pop() {
            *self.node_mut(id) = node;
            id
        } else {
            self.nodes.push(node);
            self.nodes.len() - 1
        };
        self.node_mut(parent).set_child(split_level(label).0, id);
        id
    }

    /// Inserts a node between `child` and its parent; its label is the first `common` bytes of the child's label.
    fn split(&mut self, child: usize, common: usize) -> usize {
        let node = self.node(child);
        let parent = node.parent;
        let (head, tail) = node.label.split_at(common);
        let (head, tail): (Box<[u8]>, Box<[u8]>) = (head.into(), tail.get(1..).unwrap_or_default().into());
        let middle = self.add(parent, &head);
        self.node_mut(middle).set_child(split_level(&tail).0, child);
        let node = self.node_mut(child);
        node.parent = middle;
        node.label = tail;
        middle
    }

    /// Restores the invariant for a node that lost a value, and for its ancestors.
    fn prune(&mut self, mut at: usize) {
        while at != ROOT && self.node(at).exact.is_empty() && self.node(at).below.is_empty() {
            let node = self.node(at);
            let parent = node.parent;
            let first: Box<[u8]> = split_level(&node.label).0.into();
            if node.is_leaf() {
                self.node_mut(parent).remove_child(&first);
                self.release(at);
                at = parent;
            } else if let Some(child) = node.only_child() {
                let label = [&*node.label, &*self.node(child).label].join(&b'/').into();
                let child_node = self.node_mut(child);
                child_node.label = label;
                child_node.parent = parent;
                self.node_mut(parent).set_child(&first, child);
                self.release(at);
                return;
            } else {
                return;
            }
        }
    }

    fn release(&mut self, id: usize) {
        *self.node_mut(id) = Node::new(ROOT, b"");
        self.free.push(id);
    }

    /// Moves the nodes that are in use into a vector of their size, and numbers them again, breadth first.
    fn compact(&mut self) {
        let used = self.nodes.len() - std::mem::take(&mut self.free).len();
        let mut nodes = Vec::with_capacity(used);
        // Former index and new parent of each node, in the new order.
        let mut order = Vec::with_capacity(used);
        order.push((ROOT, ROOT));
        while let Some(&(former, parent)) = order.get(nodes.len()) {
            let mut node = std::mem::replace(self.node_mut(former), Node::new(ROOT, b""));
            node.parent = parent;
            for child in node.literal.values_mut().chain(&mut node.plus) {
                order.push((*child, nodes.len()));
                *child = order.len() - 1;
            }
            nodes.push(node);
        }
        self.nodes = nodes;
    }

    #[expect(clippy::indexing_slicing, reason = "indexes are made by add and forgotten by release")]
    fn node(&self, id: usize) -> &Node<K, V> {
        &self.nodes[id]
    }

    #[expect(clippy::indexing_slicing, reason = "indexes are made by add and forgotten by release")]
    fn node_mut(&mut self, id: usize) -> &mut Node<K, V> {
        &mut self.nodes[id]
    }
}

/// Returns the levels before `#`, and whether there is a `#`; no levels for the filter `#`.
fn split_wildcard(filter: &Filter) -> (Option<&[u8]>, bool) {
    match filter.as_bytes() {
        b"#" => (None, true),
        [path @ .., b'/', b'#'] => (Some(path), true),
        path => (Some(path), false),
    }
}

/// Compares `label` with the beginning of `path`, level by level. Returns the length of the common levels in bytes,
/// whether the label has more levels, and the rest of the path.
fn split_common<'a>(label: &[u8], path: &'a [u8]) -> (usize, bool, Option<&'a [u8]>) {
    let mut label_rest = Some(label);
    let mut path_rest = Some(path);
    while let (Some(mine), Some(theirs)) = (label_rest, path_rest) {
        let ((mine, more_label), (theirs, more_path)) = (split_level(mine), split_level(theirs));
        if mine != theirs {
            break;
        }
        label_rest = more_label;
        path_rest = more_path;
    }
    let common = label_rest.map_or(label.len(), |rest| label.len().saturating_sub(rest.len() + 1));
    (common, label_rest.is_some(), path_rest)
}

/// Matches the levels of a label with the first levels of a name, and returns the others; `None` if they differ. Adds the
/// compared levels to `steps`.
fn follow<'a, 'b>(label: &[u8], mut name: &'a [&'b [u8]], steps: &mut usize) -> Option<&'a [&'b [u8]]> {
    for wanted in levels(label) {
        *steps += 1;
        let (level, rest) = name.split_first()?;
        if wanted != b"+" && wanted != *level {
            return None;
        }
        name = rest;
    }
    Some(name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::super::any::{any_filter, any_name, fastest};
    use super::*;

    fn matched(tree: &Tree<u8, u32>, name: &Name) -> Vec<(u8, u32)> {
        let mut all = Vec::new();
        tree.matches(name, |key, value| all.push((*key, *value)));
        all.sort_unstable();
        all
    }

    fn check_invariant(tree: &Tree<u8, u32>) {
        let mut seen = BTreeSet::from([ROOT]);
        let mut open = vec![ROOT];
        while let Some(at) = open.pop() {
            let node = tree.node(at);
            let children: Vec<_> = node.literal.values().chain(&node.plus).copied().collect();
            let used = !node.exact.is_empty() || !node.below.is_empty() || children.len() > 1;
            assert!(at == ROOT || used, "node without use: {node:?}");
            for child in children {
                assert_eq!(tree.node(child).parent, at);
                assert!(seen.insert(child));
                open.push(child);
            }
        }
        assert_eq!(seen.len() + tree.free.len(), tree.nodes.len(), "a node leaked");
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
                // These trees are too small to be compacted by a removal.
                if tree.free.len() > 2 {
                    tree.compact();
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
            }
            for ((filter, key), value) in &list {
                prop_assert_eq!(tree.values(filter).and_then(|values| values.get(key)), Some(value));
            }
            for (filter, key) in list.into_keys() {
                prop_assert!(tree.remove(&filter, &key).is_some());
            }
            prop_assert!(tree.is_empty());
            prop_assert_eq!(tree.free.len() + 1, tree.nodes.len());
        }
    }

    #[test]
    fn removed_filters_leave_no_memory_behind() {
        let filter = |number: u32| format!("{number}/+/x").parse::<Filter>().unwrap();
        let mut tree = Tree::new();
        for number in 0..20_000 {
            tree.insert(&filter(number), 0, number);
        }
        let (kept, removed): (Vec<u32>, _) = (0..20_000).partition(|number| number % 1000 == 999);
        for number in removed {
            assert_eq!(tree.remove(&filter(number), &0), Some(number));
        }
        let capacities = [tree.nodes.capacity(), tree.free.capacity(), tree.node(ROOT).literal.capacity()];
        assert!(capacities.iter().all(|capacity| *capacity <= 256), "{capacities:?}");
        check_invariant(&tree);
        for number in kept {
            assert_eq!(matched(&tree, &format!("{number}/a/x").parse().unwrap()), [(0, number)]);
        }
    }

    #[test]
    fn a_long_level_is_read_once_however_many_filters_lead_to_it() {
        let mut tree = Tree::new();
        for bits in 0..2048 {
            let path: String = (0..11).map(|level| if bits >> level & 1 == 0 { "a/" } else { "+/" }).collect();
            for last in ["+", "b"] {
                tree.insert(&format!("{path}{last}").parse().unwrap(), 0, bits);
            }
        }
        let time = |length: usize| {
            let name = ("a/".repeat(11) + &"x".repeat(length)).parse().unwrap();
            fastest(|| assert_eq!(matched(&tree, &name).len(), 2048))
        };
        let (short, long) = (time(1), time(65_000));
        assert!(long < short * 10, "{long:?} against {short:?}");
    }

    #[test]
    fn the_deepest_filters_cost_two_nodes_each() {
        let mut tree = Tree::new();
        let deep = "+/".repeat(32_767);
        for cut in 0..500 {
            let filter = format!("{}x{cut}", "+/".repeat(32_760 - 50 * cut));
            tree.insert(&filter.parse().unwrap(), 0, 0);
        }
        assert!(tree.nodes.len() <= 1001, "{} nodes", tree.nodes.len());
        check_invariant(&tree);
        tree.insert(&deep.parse().unwrap(), 1, 7);
        assert_eq!(matched(&tree, &"/".repeat(32_767).parse().unwrap()), [(1, 7)]);
    }
}
