//! Decides whether a follower still hears its leader, and so refuses Pre-Votes.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Time by which a voter may notice the failure of the leader later than a candidate, and still grant its Pre-Vote.
const SKEW: Duration = Duration::from_millis(50);
/// A message that comes within this time after the end of the connection may be the leader's last one.
const LATE: Duration = Duration::from_millis(100);
/// Time for which such a message counts. With the default timing, a leader that runs sends the next one before then.
const LATE_LEASE: Duration = Duration::from_millis(250);

/// Time at which this node heard the leader of a group last. A node that has heard it within the lease refuses Pre-Votes.
///
/// openraft's lease does not suffice: once released, it stays released for the rest of the term. Two connections that break
/// hours apart could then depose a healthy leader.
#[derive(Debug)]
pub(super) struct Heard {
    /// Time for which a message of the leader counts.
    lease: Duration,
    times: Mutex<Times>,
    /// Notified with each change of `times`.
    changed: Notify,
}

#[derive(Debug, Default)]
struct Times {
    /// Time until which the last message counts. `None` if the connection has ended since.
    until: Option<Instant>,
    /// When the connection has last ended.
    ended: Option<Instant>,
}

impl Heard {
    pub(super) fn new(lease: Duration) -> Self {
        Self { lease, times: Mutex::default(), changed: Notify::new() }
    }

    /// Notes a heartbeat or entries of the leader.
    pub(super) fn note(&self) {
        let (now, mut times) = (Instant::now(), self.times.lock());
        let is_late = times.ended.is_some_and(|ended| now < ended + LATE);
        times.until = Some(now + if is_late { self.lease.min(LATE_LEASE) } else { self.lease });
        self.changed.notify_waiters();
    }

    /// Notes the end of the connection to the leader.
    pub(super) fn forget(&self) {
        *self.times.lock() = Times { until: None, ended: Some(Instant::now()) };
        self.changed.notify_waiters();
    }

    /// Waits for at most [`SKEW`] until the leader is heard again or counts as gone. A refused Pre-Vote would cost a turn.
    pub(super) async fn await_verdict(&self) {
        let changed = self.changed.notified();
        if self.is_recent() {
            _ = timeout(SKEW, changed).await;
        }
    }

    /// Returns whether the leader was heard within its lease.
    pub(super) fn is_recent(&self) -> bool {
        self.times.lock().until.is_some_and(|until| Instant::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const LEASE: Duration = Duration::from_millis(620);

    #[tokio::test(start_paused = true)]
    async fn only_a_leader_that_outlives_its_connection_gets_a_lease_again() {
        let heard = Heard::new(LEASE);
        heard.forget();
        for lease in [LATE_LEASE, LEASE] {
            heard.note();
            sleep(lease * 9 / 10).await;
            assert!(heard.is_recent(), "{lease:?}");
            sleep(lease / 10).await;
            assert!(!heard.is_recent(), "{lease:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pre_vote_waits_briefly_for_the_failure_detector() {
        let heard = Heard::new(LEASE);
        let wait = async || {
            let began = Instant::now();
            heard.await_verdict().await;
            began.elapsed()
        };
        heard.note();
        assert_eq!(wait().await, SKEW);
        for event in [Heard::note, Heard::forget] {
            let happen = async {
                sleep(SKEW / 2).await;
                event(&heard);
            };
            assert_eq!(tokio::join!(wait(), happen).0, SKEW / 2);
        }
        assert_eq!(wait().await, Duration::ZERO);
    }
}
