//! Returns the memory of collections that have become small.
//!
//! Hash maps and queues keep the capacity of their largest size, and no budget counts it. A collection that grows with what
//! clients do calls [`Shrink::shrink_if_sparse`] where it removes.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, Hash};

/// Capacity, in elements, that is not worth releasing.
const SMALL: usize = 256;

/// A collection that can release unused capacity.
pub trait Shrink {
    /// Shrinks to twice the length if less than a quarter is used. Many removals precede that, so each costs constant time on average.
    fn shrink_if_sparse(&mut self);
}

/// Returns whether a collection should shrink.
pub(crate) fn is_sparse(len: usize, capacity: usize) -> bool {
    capacity > SMALL.max(4 * len)
}

impl<K: Eq + Hash, V, S: BuildHasher> Shrink for HashMap<K, V, S> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(2 * self.len());
        }
    }
}

impl<T> Shrink for VecDeque<T> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(2 * self.len());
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
