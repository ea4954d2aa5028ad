//! Returns the memory of collections that have become small.
//!
//! Hash maps and queues keep the capacity of their largest size, and no budget counts it. An emptied B-tree keeps a node for 11 elements.
//! A collection that grows with what clients do calls a method of [`Shrink`] where it removes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher, Hash};

/// Capacity, in elements, that is not worth releasing in a collection of a node or a shard.
const SMALL: usize = 256;
/// The same in one of a session, a share or a filter. Clients can have a hundred thousand of those.
pub(crate) const TINY: usize = 8;

/// A collection that can release unused capacity.
pub trait Shrink {
    /// Shrinks to twice the length if less than a quarter is used, and the capacity is above `kept` elements. Many removals precede
    /// that, so each costs constant time on average.
    fn shrink_above(&mut self, kept: usize);

    /// Shrinks a collection of which a node or a shard has one.
    fn shrink_if_sparse(&mut self) {
        self.shrink_above(SMALL);
    }

    /// Shrinks a collection of which clients can have many.
    fn shrink_closely(&mut self) {
        self.shrink_above(TINY);
    }
}

/// Returns whether a collection should shrink.
pub(crate) fn is_sparse(len: usize, capacity: usize, kept: usize) -> bool {
    capacity > kept.max(4 * len)
}

impl<K: Eq + Hash, V, S: BuildHasher> Shrink for HashMap<K, V, S> {
    fn shrink_above(&mut self, kept: usize) {
        if is_sparse(self.len(), self.capacity(), kept) {
            self.shrink_to(2 * self.len());
        }
    }
}

impl<T> Shrink for VecDeque<T> {
    fn shrink_above(&mut self, kept: usize) {
        if is_sparse(self.len(), self.capacity(), kept) {
            self.shrink_to(2 * self.len());
        }
    }
}

impl<T> Shrink for Vec<T> {
    fn shrink_above(&mut self, kept: usize) {
        if is_sparse(self.len(), self.capacity(), kept) {
            self.shrink_to(2 * self.len());
        }
    }
}

/// Frees the last node of an empty map. It frees the others itself.
impl<K, V> Shrink for BTreeMap<K, V> {
    fn shrink_above(&mut self, _: usize) {
        if self.is_empty() {
            self.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_that_is_emptied_keeps_little_and_shrinks_seldom() {
        let mut map: HashMap<u32, u32> = (0..100_000).map(|key| (key, key)).collect();
        let mut times = 0;
        for key in 0..100_000 {
            map.remove(&key);
            let before = map.capacity();
            map.shrink_if_sparse();
            times += usize::from(map.capacity() < before);
        }
        assert!(map.capacity() <= SMALL && times <= 10, "{} after {times} times", map.capacity());
    }
}
