//! Makes a task yield when its QoS 0 messages pile up for a connection (docs/adr/0052-steps.md).
//!
//! A task can route thousands of messages in one poll, and the connection of their receiver does not run meanwhile. They would be
//! dropped although its client reads fast enough. Like the budget of tokio's cooperative scheduling, the hint belongs to the thread.

use std::cell::Cell;

thread_local! {
    static IS_CROWDED: Cell<bool> = const { Cell::new(false) };
}

/// Does work that may deliver messages. Returns its result, and whether the task should yield before it delivers more.
pub fn watch<T>(work: impl FnOnce() -> T) -> (T, bool) {
    IS_CROWDED.set(false);
    let done = work();
    (done, IS_CROWDED.get())
}

/// Tells the surrounding [`watch`] that a connection should run. Does nothing outside of one.
pub(crate) fn report() {
    IS_CROWDED.set(true);
}
