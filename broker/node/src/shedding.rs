//! Drops QoS 0 messages at an end of a link that cannot keep up with them (docs/adr/0055-scheduler.md).
//!
//! They wait in one queue with all other frames. A window bounds their bytes, but not their time: one message can have thousands of
//! receivers. Claims, publishes and their answers would wait behind them for many seconds.

use std::time::Duration;

use tokio::time::Instant;

/// Time for which frames may wait for a leader.
const LEADER_DELAY_MAX: Duration = Duration::from_millis(500);
/// Least number of delays that reach the limit. A single long one may be a pause of the process.
const DELAYS_MIN: u32 = 8;

/// Adds up the delays of a queue of frames.
#[derive(Debug)]
pub(crate) struct Shedding {
    delay: Duration,
    /// Delay from which on QoS 0 messages are dropped.
    limit: Duration,
}

impl Shedding {
    pub(crate) fn after(limit: Duration) -> Self {
        Self { delay: Duration::ZERO, limit }
    }

    /// Returns whether QoS 0 messages must be dropped.
    pub(crate) fn is_on(&self) -> bool {
        self.delay >= self.limit
    }

    pub(crate) fn note(&mut self, delay: Duration) {
        self.delay += delay.min(self.limit / DELAYS_MIN);
    }

    /// Notes a delay that other frames have caused. Dropping QoS 0 messages does not empty a queue that is full of those.
    pub(crate) fn discount(&mut self, delay: Duration) {
        self.delay = self.delay.saturating_sub(delay);
    }

    /// Notes that the delayed frames have left the queue.
    pub(crate) fn reset(&mut self) {
        self.delay = Duration::ZERO;
    }
}

/// Measures the wait of one frame at a time in the queue of a leader. That queue may be short and yet never empty.
#[derive(Debug)]
pub(crate) struct FrameDelay {
    shedding: Shedding,
    /// Frames up to and including the measured one.
    ahead: usize,
    last_turn: Instant,
}

impl FrameDelay {
    pub(crate) fn new() -> Self {
        Self { shedding: Shedding::after(LEADER_DELAY_MAX), ahead: 0, last_turn: Instant::now() }
    }

    /// Returns whether QoS 0 messages must be dropped.
    pub(crate) fn is_too_long(&self) -> bool {
        self.shedding.is_on() && self.ahead > 0
    }

    /// Notes that the leader has taken a frame.
    pub(crate) fn note_taken(&mut self) {
        self.ahead = self.ahead.saturating_sub(1);
    }

    /// Notes a turn of the leader, after which this many frames wait.
    pub(crate) fn note_turn(&mut self, waiting: usize, began: Instant) {
        self.shedding.note(began - std::mem::replace(&mut self.last_turn, began));
        if self.ahead == 0 {
            self.shedding.reset();
            self.ahead = waiting;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first of 100 turns that drops. Each takes one frame, of a queue that keeps its length.
    fn first_drop(waiting: usize, turn: Duration) -> Option<u32> {
        let (mut delay, start) = (FrameDelay::new(), Instant::now());
        (0..100).find(|number| {
            delay.note_taken();
            let drops = delay.is_too_long();
            delay.note_turn(waiting, start + turn * *number);
            drops
        })
    }

    #[test]
    fn a_leader_drops_behind_a_long_queue_but_not_behind_a_short_one_or_a_few_pauses() {
        assert_eq!(first_drop(80, Duration::from_millis(10)), Some(51));
        assert_eq!(first_drop(40, Duration::from_millis(10)), None);
        assert_eq!(first_drop(5, Duration::from_secs(10)), None);
    }
}
