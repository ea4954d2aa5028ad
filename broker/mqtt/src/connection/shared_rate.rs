//! A bucket that many connections draw on, with a queue of the publishes that wait for it.
//!
//! Invariant: a publish is taken only while the bucket is not empty, so the bucket never owes more than one packet. A publish that
//! stops waiting has taken nothing.

use std::sync::Arc;
use std::time::Duration;

use covey_contract::rate::{Bucket, Rate};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// Time whose worth a bucket must hold before a packet may pass those that wait. Each turn takes a wake-up, so on a busy node the
/// queue can be slower than the rate.
const SURPLUS: Duration = Duration::from_millis(100);

/// The unit in which a bucket counts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Unit {
    /// Publishes or connections.
    Packets,
    Bytes,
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

    /// Takes a packet of `size` bytes. Returns `false`, and takes nothing, if the bucket is empty, or if others wait for what it holds.
    pub(super) fn try_take(&self, size: usize, now: Instant) -> bool {
        let mut bucket = self.bucket.lock();
        let kept = if Arc::strong_count(&self.waiting) > 1 { SURPLUS } else { Duration::ZERO };
        let has_room = now.checked_sub(kept).is_some_and(|then| bucket.wait(then).is_zero());
        if has_room {
            bucket.take(self.count(size), now);
        }
        has_room
    }

    /// Takes a packet of `size` bytes when those before it are taken and the bucket is not empty. The caller has to poll the future
    /// or drop it, because all later packets wait for it.
    pub(super) async fn take(&self, size: usize) {
        if self.try_take(size, Instant::now()) {
            return;
        }
        let _waiting = self.waiting.clone();
        let _turn = self.turn.lock().await;
        while let Err(wait) = self.take_in_turn(size) {
            sleep(wait).await;
        }
    }

    /// Takes the first packet of the queue, or returns the time until the bucket is no longer empty.
    fn take_in_turn(&self, size: usize) -> Result<(), Duration> {
        let (mut bucket, now) = (self.bucket.lock(), Instant::now());
        let wait = bucket.wait(now);
        if !wait.is_zero() {
            return Err(wait);
        }
        bucket.take(self.count(size), now);
        Ok(())
    }

    fn count(&self, size: usize) -> u32 {
        match self.unit {
            Unit::Packets => 1,
            Unit::Bytes => u32::try_from(size).unwrap_or(u32::MAX),
        }
    }
}
