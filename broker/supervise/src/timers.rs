//! Timers of periodic work, which fire together (docs/adr/0068-quiescence.md).
//!
//! An idle process pays more for a wake-up than for the work in it. So each timer fires at the multiples of its period since one
//! origin. Periods that divide each other then share their wake-ups.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

/// Not set in tests and simulations, where each runtime has its own clock. A period then counts from the call.
static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Aligns the timers that this process creates from now on. Only the first call has an effect.
pub fn align_timers() {
    ORIGIN.get_or_init(Instant::now);
}

/// Returns an interval that ticks at once, and then at each multiple of `period`. It skips missed ticks.
///
/// # Panics
/// If `period` is zero.
pub fn ticks(period: Duration) -> Interval {
    let now = Instant::now();
    let mut ticks = interval_at(last_multiple(*ORIGIN.get().unwrap_or(&now), period, now), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Sleeps until a multiple of `period`, for between 0.5 and 1.5 periods. A loop with little other work runs once in each period.
pub fn sleep_period(period: Duration) -> Sleep {
    let now = Instant::now();
    sleep_until(end_of_period(*ORIGIN.get().unwrap_or(&now), period, now))
}

fn end_of_period(origin: Instant, period: Duration, now: Instant) -> Instant {
    last_multiple(origin, period, now + period / 2) + period
}

/// Returns the last time up to `time` that is a whole number of periods after `origin`.
fn last_multiple(origin: Instant, period: Duration, time: Instant) -> Instant {
    time - Duration::from_nanos_u128((time - origin).as_nanos().checked_rem(period.as_nanos()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_ends_at_the_first_multiple_that_is_more_than_half_a_period_away() {
        let (origin, period) = (Instant::now(), Duration::from_millis(200));
        let end = |now| (end_of_period(origin, period, origin + Duration::from_millis(now)) - origin).as_millis();
        assert_eq!([0, 3, 99, 100, 199, 200, 60_001].map(end), [200, 200, 200, 400, 400, 400, 60_200]);
    }

    #[tokio::test(start_paused = true)]
    async fn timers_that_begin_apart_fire_together() {
        align_timers();
        let origin = Instant::now();
        tokio::time::sleep(Duration::from_millis(830)).await;
        let mut fast = ticks(Duration::from_millis(200));
        fast.tick().await;
        assert_eq!(origin.elapsed().as_millis(), 830);
        let slow = sleep_period(Duration::from_millis(250)).deadline();
        assert_eq!([fast.tick().await, slow], [origin + Duration::from_secs(1); 2]);
    }
}
