//! A bucket that many connections draw on, with a queue of the publishes that wait for it.
//!
//! Invariant: a publish is taken only while the bucket is not empty, so the bucket never owes more than one packet. A publish that
//! stops waiting has taken nothing. Work whose cost is known only afterwards is paid with [`SharedRate::charge`].

use std::sync::Arc;
use std::time::Duration;

use covey_contract::rate::{Bucket, Rate};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Time whose worth a bucket must hold before a packet may pass those that wait. Each turn takes a wake-up, so on a busy node the
/// queue can be slower than the rate.
const SURPLUS: Duration = Duration::from_millis(100);
/// Interval at which a packet in the queue looks for such a surplus.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// In a long queue the interval is this time for each packet. All of them together then wake 5,000 times a second.
const LOOK_GAP: Duration = Duration::from_micros(200);

/// The unit in which a bucket counts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Unit {
    /// Publishes or connections.
    Packets,
    Bytes,
}

/// Tokens that one packet consumes: `packets` in a bucket that counts packets, and `bytes` in one that counts bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    pub(super) packets: usize,
    pub(super) bytes: usize,
}

impl Cost {
    /// Returns the cost of one PUBLISH or connection of this size.
    pub(super) fn one(bytes: usize) -> Self {
        Self { packets: 1, bytes }
    }

    /// Returns the number of tokens for a bucket that counts in `unit`.
    pub(super) fn count(self, unit: Unit) -> u32 {
        let count = match unit {
            Unit::Packets => self.packets,
            Unit::Bytes => self.bytes,
        };
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

/// A bucket with its queue.
#[derive(Debug)]
pub(super) struct SharedRate {
    bucket: Mutex<Bucket>,
    unit: Unit,
    /// Held by the first publish that waits. The others get it in the order in which they came.
    turn: tokio::sync::Mutex<()>,
    /// Each publish that waits has a clone.
    waiting: Arc<()>,
}

impl SharedRate {
    pub(super) fn full(rate: Rate, unit: Unit, now: Instant) -> Arc<Self> {
        let (turn, waiting) = Default::default();
        Arc::new(Self { bucket: Mutex::new(Bucket::full(rate, now)), unit, turn, waiting })
    }

    pub(super) fn is_full(&self, now: Instant) -> bool {
        self.bucket.lock().is_full(now)
    }

    /// Returns whether more was taken from the bucket than it held.
    pub(super) fn is_overdrawn(&self, now: Instant) -> bool {
        self.bucket.lock().is_overdrawn(now)
    }

    /// Takes the cost at once, even if the bucket holds less.
    pub(super) fn charge(&self, cost: Cost, now: Instant) {
        self.bucket.lock().take(cost.count(self.unit), now);
    }

    /// Takes a packet. Returns `false`, and takes nothing, if the bucket is empty, or if others wait for what it holds.
    pub(super) fn try_take(&self, cost: Cost, now: Instant) -> bool {
        let kept = if Arc::strong_count(&self.waiting) > 1 { SURPLUS } else { Duration::ZERO };
        self.take_above(kept, cost, now).is_ok()
    }

    /// Takes a packet when those before it are taken and the bucket is not empty. The caller has to poll the future
    /// or drop it, because all later packets wait for it.
    pub(super) async fn take(&self, cost: Cost) {
        if self.try_take(cost, Instant::now()) {
            return;
        }
        let _waiting = self.waiting.clone();
        let _turn = tokio::select! {
            biased;
            turn = self.turn.lock() => turn,
            () = self.take_surplus(cost) => return,
        };
        while let Err(wait) = self.take_above(Duration::ZERO, cost, Instant::now()) {
            sleep(wait).await;
        }
    }

    /// Takes a packet once the bucket holds more than its queue takes out of it.
    async fn take_surplus(&self, cost: Cost) {
        loop {
            let waiting = u32::try_from(Arc::strong_count(&self.waiting)).unwrap_or(u32::MAX);
            sleep(LOOK_INTERVAL.max(LOOK_GAP * waiting)).await;
            if self.take_above(SURPLUS, cost, Instant::now()).is_ok() {
                return;
            }
        }
    }

    /// Takes a packet if the bucket holds more than it gains in the time `kept`. Otherwise returns the time until it does.
    fn take_above(&self, kept: Duration, cost: Cost, now: Instant) -> Result<(), Duration> {
        let mut bucket = self.bucket.lock();
        let wait = now.checked_sub(kept).map_or(kept, |then| bucket.wait(then));
        if !wait.is_zero() {
            return Err(wait);
        }
        bucket.take(cost.count(self.unit), now);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::num::NonZeroU32;
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn twenty_thousand_waiting_publishes_wake_a_few_thousand_times_a_second() {
        let rate = Rate { per_second: NonZeroU32::MIN, burst: Duration::from_secs(1) };
        let (rate, polls) = (SharedRate::full(rate, Unit::Packets, Instant::now()), Arc::new(AtomicUsize::new(0)));
        let wait = async |rate: Arc<SharedRate>, polls: Arc<AtomicUsize>| {
            let mut taken = pin!(rate.take(Cost::one(1)));
            poll_fn(|cx| {
                polls.fetch_add(1, Relaxed);
                taken.as_mut().poll(cx)
            })
            .await;
        };
        (0..20_000).for_each(|_| drop(tokio::spawn(wait(rate.clone(), polls.clone()))));
        sleep(Duration::from_secs(10)).await;
        polls.store(0, Relaxed);
        sleep(Duration::from_secs(20)).await;
        assert!(polls.load(Relaxed) < 20 * 6000, "{polls:?}");
    }
}
