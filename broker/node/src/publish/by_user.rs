//! Windows and queues that the sessions of a user pass before those of the node. A crowd then waits there, and not before other users.

use std::ops::Index;

/// The place of a user in a [`ByUser`]. Users whose names have the same hash share one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UserSlot(u8);

impl UserSlot {
    pub(crate) fn of(user: &str) -> Self {
        Self(crc32c::crc32c(user.as_bytes()).to_le_bytes()[0])
    }
}

/// One value for each [`UserSlot`].
#[derive(Debug)]
pub(super) struct ByUser<T>(Box<[T; 256]>);

impl<T> ByUser<T> {
    pub(super) fn new(make: impl Fn() -> T) -> Self {
        Self(Box::new(std::array::from_fn(|_| make())))
    }
}

impl<T> Index<UserSlot> for ByUser<T> {
    type Output = T;

    #[expect(clippy::indexing_slicing, reason = "there is a value for each byte")]
    fn index(&self, slot: UserSlot) -> &T {
        &self.0[usize::from(slot.0)]
    }
}
