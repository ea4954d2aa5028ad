//! Makes a task yield when its QoS 0 messages pile up for a connection (docs/adr/0052-steps.md).
//!
//! A task can route thousands of messages in one poll, and the connection of their receiver does not run meanwhile. They would be
//! dropped although its client reads fast enough. Like the budget of tokio's cooperative scheduling, the hint belongs to the thread.
//!
//! Lag is the weaker hint, for messages of any QoS. The task need not yield, but in the [`scheduler`](crate::scheduler) it must not
//! overtake its receivers.

use std::cell::Cell;

thread_local! {
    static IS_CROWDED: Cell<bool> = const { Cell::new(false) };
    static HAS_LAG: Cell<bool> = const { Cell::new(false) };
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

/// Polls a task. Returns its result, and whether it has delivered to a connection that lags.
pub(crate) fn watch_lag<T>(poll: impl FnOnce() -> T) -> (T, bool) {
    HAS_LAG.set(false);
    let polled = poll();
    (polled, has_lag())
}

/// Returns whether the present poll has delivered to a connection that lags.
pub(crate) fn has_lag() -> bool {
    HAS_LAG.get()
}

/// Tells the surrounding [`watch_lag`] that a connection lags. Does nothing outside of one.
pub(crate) fn report_lag() {
    HAS_LAG.set(true);
}
