//! How far the messages of a publisher are. It waits while too many are on their way, so that no queue of the broker
//! overflows.

use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{interval, sleep};

/// Time without a delivery after which those that are missing count as lost.
const STALL: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(100);

/// Counts of one publisher, or of one client that connects again and again.
#[derive(Debug)]
pub(super) struct Flow {
    /// Messages or CONNECTs that were sent.
    sent: AtomicU64,
    /// Deliveries, or connections.
    completed: AtomicU64,
    /// Messages that all their subscribers have.
    done: AtomicU64,
    /// How many deliveries are missing of the last messages, by their number modulo the length.
    missing: Vec<AtomicU32>,
    /// Notified when a message is done.
    pub(super) moved: Notify,
}

impl Flow {
    /// `window` is the number of messages that may be on their way.
    pub(super) fn new(window: u32) -> Self {
        // A lost message keeps its place until a later one takes it, so there are more places than the window has.
        let missing = (0..window.saturating_mul(4)).map(|_| AtomicU32::new(0)).collect();
        let (sent, completed, done) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
        Self { sent, completed, done, missing, moved: Notify::new() }
    }

    fn missing(&self, number: u32) -> Option<&AtomicU32> {
        self.missing.get(number as usize % self.missing.len().max(1))
    }

    /// Counts a message that will be delivered so many times.
    pub(super) fn sent(&self, number: u32, deliveries: u32) {
        self.sent.fetch_add(1, Ordering::Relaxed);
        if let Some(missing) = self.missing(number) {
            missing.store(deliveries, Ordering::Relaxed);
        }
    }

    /// Counts a delivery.
    pub(super) fn completed(&self, number: u32) {
        self.completed.fetch_add(1, Ordering::Relaxed);
        if self.missing(number).is_some_and(|missing| missing.fetch_sub(1, Ordering::Relaxed) == 1) {
            self.done.fetch_add(1, Ordering::Relaxed);
            self.moved.notify_one();
        }
    }

    /// Returns how many messages all their subscribers have.
    pub(super) fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Returns whether a subscriber lacks a message that was sent.
    pub(super) fn has_undelivered(&self) -> bool {
        self.done() < self.sent.load(Ordering::Relaxed)
    }
}

/// Returns how much was sent and completed.
pub(super) fn totals(flows: &[Arc<Flow>]) -> (u64, u64) {
    let sum =
        |count: fn(&Flow) -> &AtomicU64| -> u64 { flows.iter().map(|flow| count(flow).load(Ordering::Relaxed)).sum() };
    (sum(|flow| &flow.sent), sum(|flow| &flow.completed))
}

/// Waits until there are as many deliveries as expected, or none come any more.
pub(super) async fn settled(flows: &[Arc<Flow>], expected: u64) {
    let (mut before, mut quiet) = (totals(flows).1, Duration::ZERO);
    while quiet < STALL {
        sleep(TICK).await;
        let (_, now) = totals(flows);
        quiet = if now == before { quiet + TICK } else { Duration::ZERO };
        // The last tick is for messages that come twice.
        if now >= expected && quiet > Duration::ZERO {
            break;
        }
        before = now;
    }
}

/// Prints a line every second.
pub(super) async fn print_progress(flows: Vec<Arc<Flow>>) -> std::io::Result<()> {
    let mut seconds = interval(Duration::from_secs(1));
    seconds.tick().await;
    let mut before = totals(&flows);
    for second in 1_u64.. {
        seconds.tick().await;
        let now = totals(&flows);
        let (sent, completed) = (now.0 - before.0, now.1 - before.1);
        writeln!(std::io::stderr(), "{second} s: {sent} sent, {completed} completed in the last second")?;
        before = now;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_done_when_its_last_subscriber_has_it() {
        let flow = Arc::new(Flow::new(1));
        for number in 0..5 {
            flow.sent(number, 2);
            flow.completed(number);
            assert_eq!(flow.done(), u64::from(number));
            flow.completed(number);
        }
        assert_eq!((flow.done(), totals(&[flow.clone(), flow])), (5, (10, 20)));
    }
}
