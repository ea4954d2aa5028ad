//! Map from filters to values, queried with a name: a trie over levels. An edge holds several levels if no other
//! filter branches off between them.
//!
//! One filter adds at most two nodes, even with 65,535 levels, so memory is bounded by what clients send. The tree can be thousands of
//! nodes deep, so walking and dropping are loops. Invariant: a node other than the root has a value or at least two children.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use hashbrown::HashTable;
use smallvec::SmallVec;

use super::{Filter, Name, Patterns, split_level, strip_level};
use crate::capacity::{Shrink as _, TINY, is_sparse};

/// Bytes of a level whose comparison counts as one more step of a match.
const BYTES_PER_STEP: usize = 256;
/// Levels of a name up to which a match allocates nothing.
const INLINE_LEVELS: usize = 8;
/// Most children, and most bytes of a level, for which comparing with each child is cheaper than a hash.
const COMPARED_CHILDREN: usize = 3;
const COMPARED_BYTES: usize = 64;

/// Map from filters to small maps of values. The order of visits depends only on the contents.
pub struct Tree<K, V> {
    /// Its label is unused.
    root: Node<K, V>,
    /// Number of values.
    len: usize,
    /// Patterns of the filters of the values.
    patterns: Patterns,
    /// Hashes the levels of all nodes, so a match hashes each level of its name once.
    hasher: RandomState,
}

/// A node of the trie. Each has an allocation of its own: a vector of all would be copied as it grows and shrinks, in one entry.
struct Node<K, V> {
    /// Levels between the parent and this node, `+` included.
    label: Box<[u8]>,
    /// Children, by the first level of their label.
    literal: HashTable<Child<K, V>>,
    /// Child whose label begins with `+`.
    plus: Option<Box<Self>>,
    /// Values of the filter that ends at this node.
    exact: BTreeMap<K, V>,
    /// Values of the filter that continues with `#`.
    below: BTreeMap<K, V>,
}

/// A child whose label does not begin with `+`.
struct Child<K, V> {
    /// Hash of the first level of its label.
    hash: u64,
    node: Box<Node<K, V>>,
}

/// A node that a match has reached, with those of its values whose filter matches the name.
struct Visit<'a, K, V> {
    /// Number of its ancestors; 0 for the root.
    depth: usize,
    label: &'a [u8],
    below: Option<&'a BTreeMap<K, V>>,
    exact: Option<&'a BTreeMap<K, V>>,
}

/// A level of a name, which is hashed when a lookup first needs that.
struct Level<'a> {
    text: &'a [u8],
    hash: OnceCell<u64>,
}

impl<'a> Level<'a> {
    fn new(text: &'a [u8]) -> Self {
        Self { text, hash: OnceCell::new() }
    }
}

fn hash(hasher: &RandomState, level: &[u8]) -> u64 {
    // `hash_one` would also hash the length, which takes as long as a short level.
    let mut hasher = hasher.build_hasher();
    hasher.write(level);
    hasher.finish()
}

/// The place of a child in its parent: the first level of its label.
#[derive(Clone, Copy)]
enum Branch<'a> {
    Plus,
    Literal { level: &'a [u8], hash: u64 },
}

impl<'a> Branch<'a> {
    /// Returns the branch towards a path of a filter.
    fn of(hasher: &RandomState, path: &'a [u8]) -> Self {
        match split_level(path).0 {
            b"+" => Self::Plus,
            level => Self::Literal { level, hash: hash(hasher, level) },
        }
    }
}

impl<K, V> Child<K, V> {
    fn begins_with(&self, level: &[u8]) -> bool {
        strip_level(&self.node.label, level).is_some()
    }

    fn is_at(&self, level: &[u8], hash: u64) -> bool {
        self.hash == hash && self.begins_with(level)
    }
}

impl<K, V> Node<K, V> {
    fn new(label: &[u8]) -> Self {
        Self {
            label: label.into(),
            literal: HashTable::new(),
            plus: None,
            exact: BTreeMap::new(),
            below: BTreeMap::new(),
        }
    }

    fn values_mut(&mut self, below: bool) -> &mut BTreeMap<K, V> {
        if below { &mut self.below } else { &mut self.exact }
    }

    fn remove_value(&mut self, below: bool, key: &K) -> Option<V>
    where
        K: Ord,
    {
        let values = self.values_mut(below);
        let value = values.remove(key);
        values.shrink_closely();
        value
    }

    fn has_values(&self) -> bool {
        !self.exact.is_empty() || !self.below.is_empty()
    }

    fn child_count(&self) -> usize {
        self.literal.len() + usize::from(self.plus.is_some())
    }

    fn child(&self, branch: Branch<'_>) -> Option<&Self> {
        match branch {
            Branch::Plus => self.plus.as_deref(),
            Branch::Literal { level, hash } => Some(&self.literal.find(hash, |child| child.is_at(level, hash))?.node),
        }
    }

    fn child_mut(&mut self, branch: Branch<'_>) -> Option<&mut Self> {
        match branch {
            Branch::Plus => self.plus.as_deref_mut(),
            Branch::Literal { level, hash } => {
                Some(&mut self.literal.find_mut(hash, |child| child.is_at(level, hash))?.node)
            }
        }
    }

    /// Returns the child whose label begins with this level of a name.
    fn literal_child(&self, hasher: &RandomState, level: &Level<'_>) -> Option<&Self> {
        if self.literal.is_empty() {
            None
        } else if self.literal.len() <= COMPARED_CHILDREN && level.text.len() <= COMPARED_BYTES {
            Some(&self.literal.iter().find(|child| child.begins_with(level.text))?.node)
        } else {
            let hash = *level.hash.get_or_init(|| hash(hasher, level.text));
            self.child(Branch::Literal { level: level.text, hash })
        }
    }

    /// Returns the child on a branch, which is made first if there is none.
    fn child_or_insert(&mut self, branch: Branch<'_>, make: impl FnOnce() -> Self) -> &mut Self {
        match branch {
            Branch::Plus => self.plus.get_or_insert_with(|| Box::new(make())),
            Branch::Literal { level, hash } => {
                let entry = self.literal.entry(hash, |child| child.is_at(level, hash), |child| child.hash);
                &mut entry.or_insert_with(|| Child { hash, node: Box::new(make()) }).into_mut().node
            }
        }
    }

    fn remove_child(&mut self, branch: Branch<'_>) {
        let Branch::Literal { level, hash } = branch else {
            self.plus = None;
            return;
        };
        if let Ok(entry) = self.literal.find_entry(hash, |child| child.is_at(level, hash)) {
            entry.remove();
        }
        if is_sparse(self.literal.len(), self.literal.capacity(), TINY) {
            self.literal.shrink_to(2 * self.literal.len(), |child| child.hash);
        }
    }

    fn take_children(&mut self) -> impl Iterator<Item = Box<Self>> + use<K, V> {
        std::mem::take(&mut self.literal).into_iter().map(|child| child.node).chain(self.plus.take())
    }

    /// Keeps the first `common` bytes of the label, and moves everything else into a child.
    fn split(&mut self, hasher: &RandomState, common: usize) {
        let label = std::mem::take(&mut self.label);
        let (head, tail) = label.split_at(common);
        let tail = tail.get(1..).unwrap_or_default();
        let mut child = std::mem::replace(self, Self::new(head));
        child.label = tail.into();
        self.child_or_insert(Branch::of(hasher, tail), || child);
    }

    /// Undoes a split if the node has no values and one child. It must not be the root.
    fn join_only_child(&mut self) {
        if !self.has_values()
            && self.child_count() == 1
            && let Some(mut child) = self.take_children().next()
        {
            child.label = [&*self.label, &*child.label].join(&b'/').into();
            *self = *child;
        }
    }
}

impl<K, V> Default for Tree<K, V> {
    fn default() -> Self {
        Self { root: Node::new(b""), len: 0, patterns: Patterns::default(), hasher: RandomState::new() }
    }
}

impl<K, V> Drop for Tree<K, V> {
    fn drop(&mut self) {
        let mut open: Vec<_> = self.root.take_children().collect();
        while let Some(mut node) = open.pop() {
            open.extend(node.take_children());
        }
    }
}

impl<K, V> fmt::Debug for Tree<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tree").field("len", &self.len).finish_non_exhaustive()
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
        let (mut rest, below) = split_wildcard(filter);
        let mut node = &mut self.root;
        while let Some(path) = rest {
            node = node.child_or_insert(Branch::of(&self.hasher, path), || Node::new(path));
            let (common, label_goes_on, path_rest) = split_common(&node.label, path);
            if label_goes_on {
                node.split(&self.hasher, common);
            }
            rest = path_rest;
        }
        let former = node.values_mut(below).insert(key, value);
        if former.is_none() {
            self.len += 1;
            self.patterns.add(filter);
        }
        former
    }

    /// Removes the value of `key` under `filter` and returns it.
    pub fn remove(&mut self, filter: &Filter, key: &K) -> Option<V> {
        let value = match split_wildcard(filter) {
            (Some(path), below) => self.remove_below_root(path, below, key)?,
            (None, below) => self.root.remove_value(below, key)?,
        };
        self.len -= 1;
        self.patterns.remove(filter);
        Some(value)
    }

    /// Removes a value, and restores the invariant for its node and that node's parent.
    fn remove_below_root(&mut self, mut path: &[u8], below: bool, key: &K) -> Option<V> {
        let (mut parent, mut is_root) = (&mut self.root, true);
        let mut branch = Branch::of(&self.hasher, path);
        while let Some(rest) = strip_label(&parent.child(branch)?.label, path)? {
            (parent, is_root) = (parent.child_mut(branch)?, false);
            (path, branch) = (rest, Branch::of(&self.hasher, rest));
        }
        let node = parent.child_mut(branch)?;
        let value = node.remove_value(below, key)?;
        if node.has_values() || node.child_count() > 0 {
            node.join_only_child();
        } else {
            parent.remove_child(branch);
            if !is_root {
                parent.join_only_child();
            }
        }
        Some(value)
    }

    /// Returns the values of exactly this filter; `None` if there are none.
    pub fn values(&self, filter: &Filter) -> Option<&BTreeMap<K, V>> {
        let (mut rest, below) = split_wildcard(filter);
        let mut node = &self.root;
        while let Some(path) = rest {
            node = node.child(Branch::of(&self.hasher, path))?;
            rest = strip_label(&node.label, path)?;
        }
        let values = if below { &node.below } else { &node.exact };
        (!values.is_empty()).then_some(values)
    }

    /// Calls `visit` for every value whose filter matches `name`. A key with several matching filters is visited once
    /// for each. Returns the steps that it took: the levels of filters that it compared with the name, long ones several times.
    pub fn matches<'a>(&'a self, name: &Name<impl AsRef<str>>, mut visit: impl FnMut(&'a K, &'a V)) -> usize {
        let mut visit_all = |values: Option<&'a BTreeMap<K, V>>| {
            if let Some(values) = values.filter(|values| !values.is_empty()) {
                for (key, value) in values {
                    visit(key, value);
                }
            }
        };
        self.walk(name, |node| {
            visit_all(node.below);
            visit_all(node.exact);
        })
    }

    /// Returns the filters that match `name` and have a key that `is_wanted`.
    pub fn matching_filters(&self, name: &Name<impl AsRef<str>>, is_wanted: impl Fn(&K) -> bool) -> BTreeSet<String> {
        let has_wanted = |values: Option<&BTreeMap<K, V>>| values.is_some_and(|values| values.keys().any(&is_wanted));
        // The path has a slash behind each label. `ends` has its length at the root and at each further node.
        let (mut filters, mut path, mut ends) = (BTreeSet::new(), Vec::new(), Vec::new());
        self.walk(name, |node| {
            ends.truncate(node.depth);
            if let Some(parent) = ends.last() {
                path.truncate(*parent);
                path.extend_from_slice(node.label);
                path.push(b'/');
            }
            ends.push(path.len());
            if has_wanted(node.exact) {
                filters.extend(path.strip_suffix(b"/").map(<[u8]>::to_vec));
            }
            if has_wanted(node.below) {
                filters.insert([path.as_slice(), b"#"].concat());
            }
        });
        // Each path has the bytes of a filter's text, so none fails to convert.
        filters.into_iter().flat_map(String::from_utf8).collect()
    }

    /// Visits the nodes on the paths that match `name`, depth first. Returns the steps that it took.
    fn walk<'a>(&'a self, name: &Name<impl AsRef<str>>, mut visit: impl FnMut(Visit<'a, K, V>)) -> usize {
        if self.is_empty() {
            return 0;
        }
        // Split and hashed once: thousands of nodes may look at the same level, which may be long.
        let mut levels = SmallVec::<[_; INLINE_LEVELS]>::new();
        levels.extend(name.levels().map(Level::new));
        // Each node is reached by one path of levels, so it is visited at most once.
        let (mut open, mut steps) = (SmallVec::<[_; INLINE_LEVELS]>::new(), 0);
        open.push((&self.root, 0, levels.as_slice()));
        while let Some((node, depth, rest)) = open.pop() {
            // Filters that begin with a wildcard are children of the root [MQTT-4.7.2-1].
            let wildcards = depth > 0 || !name.is_reserved();
            let (below, exact) = (wildcards.then_some(&node.below), rest.is_empty().then_some(&node.exact));
            visit(Visit { depth, label: &node.label, below, exact });
            let Some(level) = rest.first() else { continue };
            let plus = node.plus.as_deref().filter(|_| wildcards);
            for child in node.literal_child(&self.hasher, level).into_iter().chain(plus) {
                if let Some(rest) = follow(&child.label, rest, &mut steps) {
                    open.push((child, depth + 1, rest));
                }
            }
        }
        steps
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
        // The level of the label is not searched for its end: it can be long, and the path short.
        let (level, more_path) = split_level(theirs);
        let Some(after) = strip_level(mine, level) else { break };
        label_rest = after.get(1..);
        path_rest = more_path;
    }
    let common = label_rest.map_or(label.len(), |rest| label.len().saturating_sub(rest.len() + 1));
    (common, label_rest.is_some(), path_rest)
}

/// Returns the levels of `path` behind `label`, if there are any; `None` if the path does not begin with all levels of the label.
#[expect(clippy::option_option, reason = "the inner one is that of every rest of a path")]
fn strip_label<'a>(label: &[u8], path: &'a [u8]) -> Option<Option<&'a [u8]>> {
    let (_, label_goes_on, rest) = split_common(label, path);
    (!label_goes_on).then_some(rest)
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
