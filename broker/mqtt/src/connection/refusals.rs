//! Log lines about refused sockets, at a bounded rate: any stranger can cause one.

use std::fmt::Display;
use std::net::IpAddr;
use std::num::NonZeroU32;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{debug, info};

use super::close::Rejected;
use super::pace::rate;
use crate::rate::Bucket;

/// Lines a second for each reason, so that a flood of one kind hides no refusal of another.
const LINES: NonZeroU32 = NonZeroU32::new(10).unwrap();

/// The log of the refusals of a node.
#[derive(Debug)]
pub(crate) struct RefusalLog {
    /// By reason, in the order of [`Rejected::ALL`]: its bucket, and the refusals since its last line.
    reasons: Mutex<Vec<(Bucket, u64)>>,
}

impl Default for RefusalLog {
    fn default() -> Self {
        Self { reasons: Mutex::new(vec![(Bucket::full(rate(LINES), Instant::now()), 0); Rejected::ALL.len()]) }
    }
}

impl RefusalLog {
    /// Logs a refusal, at level Debug if there are too many. `peer` is `None` if the span has it.
    pub(crate) fn write(&self, peer: Option<IpAddr>, rejected: Rejected, detail: &dyn Display) {
        let (peer, reason) = (peer.map(tracing::field::display), rejected.text());
        if let Some(left_out) = self.take_line(rejected) {
            info!(peer, reason, %detail, left_out = (left_out > 0).then_some(left_out), "connection refused");
        } else {
            debug!(peer, reason, %detail, "connection refused");
        }
    }

    /// Returns the number of refusals that were left out since the last line; `None` if this one is left out.
    fn take_line(&self, rejected: Rejected) -> Option<u64> {
        let (now, mut reasons) = (Instant::now(), self.reasons.lock());
        let (bucket, left_out) = reasons.get_mut(rejected as usize)?;
        if !bucket.wait(now).is_zero() {
            *left_out += 1;
            return None;
        }
        bucket.take(1, now);
        Some(std::mem::take(left_out))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_refusals_is_counted_in_a_later_line_and_hides_no_other_reason() {
        let log = RefusalLog::default();
        assert_eq!((0..1000).filter_map(|_| log.take_line(Rejected::BadProtocol)).count(), 100);
        assert_eq!(log.take_line(Rejected::Auth), Some(0));
        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(log.take_line(Rejected::BadProtocol), Some(900));
    }
}
