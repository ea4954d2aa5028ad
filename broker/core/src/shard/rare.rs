//! Parts of a session that most sessions never use. Every connection has a session on three replicas, so each byte of it counts.

use std::fmt;
use std::ops::Deref;

/// A type with a constant value for sessions that do not use it.
pub(super) trait Unused: Default + 'static {
    /// Equal to the default.
    const UNUSED: &'static Self;
}

/// A value that takes only a pointer until it is changed.
#[derive(Default)]
pub(super) struct Rare<T>(Option<Box<T>>);

impl<T: Unused> Rare<T> {
    /// Returns the value for a change, and allocates it if that is the first.
    pub(super) fn make_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }

    /// Returns the value for a change; `None` if it is unused.
    pub(super) fn used_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }
}

impl<T: Unused> Deref for Rare<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::UNUSED)
    }
}

impl<T: Unused + fmt::Debug> fmt::Debug for Rare<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
