//! Makes a task yield when its QoS 0 messages pile up for a connection (docs/adr/0052-steps.md).
//!
//! A task can route thousands of messages in one poll, and the connection of their receiver does not run meanwhile. They would be
//! dropped although its client reads fast enough. Like the budget of tokio's cooperative scheduling, the hint belongs to the thread.
//!
//! Lag is the weaker hint, for messages of any QoS. The task need not yield, but in the [`scheduler`](crate::scheduler) it must not
//! overtake its receivers. The scheduler also charges it for the work that it defers to other tasks.

use std::cell::Cell;
use std::time::Duration;

/// Work that a poll may leave to other tasks before it should yield.
const DEFERRED_MAX: Duration = Duration::from_millis(1);

thread_local! {
    static IS_CROWDED: Cell<bool> = const { Cell::new(false) };
    static HAS_LAG: Cell<bool> = const { Cell::new(false) };
    static DEFERRED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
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

/// Forgets the lag and the deferred work of the former poll on this thread.
pub(crate) fn begin_poll() {
    HAS_LAG.set(false);
    DEFERRED.set(Duration::ZERO);
}

/// Notes the estimated time of work that the present poll has left to other tasks (docs/adr/0057-broadcasts.md).
pub fn report_deferred(work: Duration) {
    DEFERRED.set(deferred().saturating_add(work));
    if deferred() >= DEFERRED_MAX {
        report();
    }
}

/// Returns the work that the present poll has left to other tasks.
pub(crate) fn deferred() -> Duration {
    DEFERRED.get()
}

/// Returns whether the present poll has delivered to a connection that lags.
pub(crate) fn has_lag() -> bool {
    HAS_LAG.get()
}

/// Notes that the present poll has delivered to a connection that lags.
pub(crate) fn report_lag() {
    HAS_LAG.set(true);
}
