//! Map from filters to values, queried with a name: a trie over levels. An edge holds several levels if no other
//! filter branches off between them.
//!
//! One filter adds at most two nodes, even with 65,535 levels, so memory is bounded by what clients send. Nodes are in
//! a vector and refer to each other by index, so walking, pruning and dropping are loops. Invariant: a node other than
//! the root has a value or at least two children.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use hashbrown::HashTable;
use smallvec::SmallVec;

use super::{Filter, Name, Patterns, split_level, strip_level};
use crate::capacity::is_sparse;

const ROOT: usize = 0;
/// Bytes of a level whose comparison counts as one more step of a match.
const BYTES_PER_STEP: usize = 256;
/// Levels of a name up to which a match allocates nothing.
const INLINE_LEVELS: usize = 8;
/// Most children, and most bytes of a level, for which comparing with each child is cheaper than a hash.
const COMPARED_CHILDREN: usize = 3;
const COMPARED_BYTES: usize = 64;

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
    /// Hashes the levels of all nodes, so a match hashes each level of its name once.
    hasher: RandomState,
}

/// A node of the trie.
#[derive(Debug, Clone)]
struct Node<K, V> {
    /// Index of the parent; the root is its own parent.
    parent: usize,
    /// Levels between the parent and this node, `+` included; unused in the root.
    label: Box<[u8]>,
    /// Children, by the first level of their label.
    literal: HashTable<Child>,
    /// Child whose label begins with `+`.
    plus: Option<usize>,
    /// Values of the filter that ends at this node.
    exact: BTreeMap<K, V>,
    /// Values of the filter that continues with `#`.
    below: BTreeMap<K, V>,
}

/// A child whose label does not begin with `+`.
#[derive(Debug, Clone, Copy)]
struct Child {
    /// Hash of the first level of its label.
    hash: u64,
    /// Index of its node.
    node: usize,
}

/// A level of a name or a filter, which is hashed when a lookup first needs that.
struct Level<'a> {
    text: &'a [u8],
    hash: OnceCell<u64>,
}

impl<'a> Level<'a> {
    fn new(text: &'a [u8]) -> Self {
        Self { text, hash: OnceCell::new() }
    }
}

impl<K, V> Node<K, V> {
    fn new(parent: usize, label: &[u8]) -> Self {
        Self {
            parent,
            label: label.into(),
            literal: HashTable::new(),
            plus: None,
            exact: BTreeMap::new(),
            below: BTreeMap::new(),
        }
    }

    fn only_child(&self) -> Option<usize> {
        match (self.literal.len(), self.plus) {
            (0, child) => child,
            (1, None) => self.literal.iter().next().map(|child| child.node),
            _ => None,
        }
    }

    fn is_leaf(&self) -> bool {
        self.literal.is_empty() && self.plus.is_none()
    }
}

impl<K, V> Default for Tree<K, V> {
    fn default() -> Self {
        let (free, patterns, hasher) = Default::default();
        Self { nodes: vec![Node::new(ROOT, b"")], free, len: 0, patterns, hasher }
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
            let Some(child) = self.child_towards(at, path) else {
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
    /// for each. Returns the steps that it took: the levels of filters that it compared with the name, long ones several times.
    pub fn matches<'a>(&'a self, name: &Name<impl AsRef<str>>, mut visit: impl FnMut(&'a K, &'a V)) -> usize {
        if self.is_empty() {
            return 0;
        }
        let mut visit_all = |values: &'a BTreeMap<K, V>| {
            if !values.is_empty() {
                for (key, value) in values {
                    visit(key, value);
                }
            }
        };
        // Split and hashed once: thousands of nodes may look at the same level, which may be long.
        let mut levels = SmallVec::<[_; INLINE_LEVELS]>::new();
        levels.extend(name.levels().map(Level::new));
        // Each node is reached by one path of levels, so it is visited at most once.
        let (mut open, mut steps) = (SmallVec::<[_; INLINE_LEVELS]>::new(), 0);
        open.push((ROOT, levels.as_slice()));
        while let Some((at, rest)) = open.pop() {
            let node = self.node(at);
            // Filters that begin with a wildcard are children of the root [MQTT-4.7.2-1].
            let wildcards = at != ROOT || !name.is_reserved();
            if wildcards {
                visit_all(&node.below);
            }
            let Some(level) = rest.first() else {
                visit_all(&node.exact);
                continue;
            };
            for child in self.literal_child(at, level).into_iter().chain(node.plus.filter(|_| wildcards)) {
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
            at = self.child_towards(at, path)?;
            let (_, label_goes_on, path_rest) = split_common(&self.node(at).label, path);
            if label_goes_on {
                return None;
            }
            rest = path_rest;
        }
        Some((at, below))
    }

    /// Returns the child whose label begins with the first level of the path of a filter.
    fn child_towards(&self, at: usize, path: &[u8]) -> Option<usize> {
        match split_level(path).0 {
            b"+" => self.node(at).plus,
            level => self.literal_child(at, &Level::new(level)),
        }
    }

    /// Returns the child whose label begins with this level, which is not `+`.
    fn literal_child(&self, at: usize, level: &Level<'_>) -> Option<usize> {
        let children = Some(&self.node(at).literal).filter(|children| !children.is_empty())?;
        let is_it = |child: &Child| strip_level(&self.node(child.node).label, level.text).is_some();
        let found = if children.len() <= COMPARED_CHILDREN && level.text.len() <= COMPARED_BYTES {
            children.iter().find(|child| is_it(child))
        } else {
            let hash = *level.hash.get_or_init(|| self.hash(level.text));
            children.find(hash, |child| child.hash == hash && is_it(child))
        };
        found.map(|child| child.node)
    }

    fn hash(&self, level: &[u8]) -> u64 {
        // `hash_one` would also hash the length, which takes as long as a short level.
        let mut hasher = self.hasher.build_hasher();
        hasher.write(level);
        hasher.finish()
    }

    /// Returns the hash by which the parent of a node finds it; `None` if its label begins with `+`.
    fn hash_of(&self, node: usize) -> Option<u64> {
        let (level, _) = split_level(&self.node(node).label);
        (level != b"+").then(|| self.hash(level))
    }

    /// Enters a node among the children of its parent, none of which begins with the same level.
    fn attach(&mut self, node: usize) {
        let hash = self.hash_of(node);
        let parent = self.node_mut(self.node(node).parent);
        match hash {
            Some(hash) => drop(parent.literal.insert_unique(hash, Child { hash, node }, |child| child.hash)),
            None => parent.plus = Some(node),
        }
    }

    /// Removes a node from the children of its parent.
    fn detach(&mut self, node: usize) {
        let hash = self.hash_of(node);
        let Node { literal, plus, .. } = self.node_mut(self.node(node).parent);
        let Some(hash) = hash else {
            *plus = None;
            return;
        };
        if let Ok(entry) = literal.find_entry(hash, |child| child.node == node) {
            entry.remove();
        }
        if is_sparse(literal.len(), literal.capacity()) {
            literal.shrink_to(2 * literal.len(), |child| child.hash);
        }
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
        self.attach(id);
        id
    }

    /// Inserts a node between `child` and its parent; its label is the first `common` bytes of the child's label.
    fn split(&mut self, child: usize, common: usize) -> usize {
        let node = self.node(child);
        let parent = node.parent;
        let (head, tail) = node.label.split_at(common);
        let (head, tail): (Box<[u8]>, Box<[u8]>) = (head.into(), tail.get(1..).unwrap_or_default().into());
        self.detach(child);
        let middle = self.add(parent, &head);
        self.reattach(child, middle, tail);
        middle
    }

    /// Gives a node another parent and label. Its former parent has detached it, or is released next.
    fn reattach(&mut self, id: usize, parent: usize, label: Box<[u8]>) {
        let node = self.node_mut(id);
        (node.parent, node.label) = (parent, label);
        self.attach(id);
    }

    /// Restores the invariant for a node that lost a value, and for its ancestors.
    fn prune(&mut self, mut at: usize) {
        while at != ROOT && self.node(at).exact.is_empty() && self.node(at).below.is_empty() {
            let node = self.node(at);
            let parent = node.parent;
            if node.is_leaf() {
                self.detach(at);
                self.release(at);
                at = parent;
            } else if let Some(child) = node.only_child() {
                let label = [&*node.label, &*self.node(child).label].join(&b'/').into();
                self.detach(at);
                self.reattach(child, parent, label);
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
            for child in node.literal.iter_mut().map(|child| &mut child.node).chain(&mut node.plus) {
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
fn follow<'a, 'b>(mut label: &[u8], mut name: &'a [Level<'b>], steps: &mut usize) -> Option<&'a [Level<'b>]> {
    loop {
        *steps += 1;
        let (level, rest) = name.split_first()?;
        let after = if let [b'+', after @ ..] = label {
            after
        } else {
            *steps += level.text.len().min(label.len()) / BYTES_PER_STEP;
            strip_level(label, level.text)?
        };
        let Some((_slash, more)) = after.split_first() else { return Some(rest) };
        (label, name) = (more, rest);
    }
}

#[cfg(test)]
mod tests;
