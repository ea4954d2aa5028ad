//! The receiving end of a stream from a shard's leader or from another node.
//!
//! Answers and pings wait behind the messages of such a stream. So its task takes thousands of frames in one turn, and drops QoS 0
//! messages that have held it up for too long (docs/adr/0057-broadcasts.md).

use std::future::poll_fn;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use tokio::task::coop::unconstrained;
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::shedding::Shedding;
use crate::turn::Turn;

/// Time for which QoS 0 messages may hold a stream up while their receivers run, since it was last empty.
const QOS0_DELAY_MAX: Duration = Duration::from_secs(1);
/// Most frames that are taken before other tasks run. A leader makes thousands in one of its turns.
const FRAMES_PER_TURN: usize = 4096;

/// Paces the task that reads one stream.
#[derive(Debug)]
pub(crate) struct Intake {
    turn: Turn,
    shedding: Shedding,
    /// Frames that count towards [`FRAMES_PER_TURN`].
    taken: usize,
    /// Further frames that each handled one counts as.
    weight: usize,
}

impl Default for Intake {
    fn default() -> Self {
        Self::handling(FRAMES_PER_TURN)
    }
}

impl Intake {
    /// Returns an intake that [handles](Self::handle) at most so many frames in one turn.
    pub(crate) fn handling(frames: usize) -> Self {
        let weight = FRAMES_PER_TURN.div_ceil(frames) - 1;
        Self { turn: Turn::default(), shedding: Shedding::after(QOS0_DELAY_MAX), taken: 0, weight }
    }

    /// Waits for the next frame; `None` at the end of the stream.
    pub(crate) async fn next<S: Stream + Unpin>(&mut self, frames: &mut S) -> Option<S::Item> {
        if self.taken > FRAMES_PER_TURN {
            self.end_turn().await;
        }
        let arrival = poll_fn(|cx| {
            let polled = frames.poll_next_unpin(cx);
            if polled.is_pending() {
                self.shedding.reset();
                self.taken = 0;
            }
            polled
        });
        // Otherwise the stream would look empty whenever tokio's budget is used up.
        let frame = unconstrained(arrival).await;
        self.taken += 1;
        frame
    }

    /// Does the work of a frame, in this turn or the next.
    pub(crate) async fn handle<T>(&mut self, work: impl FnOnce() -> T) -> T {
        self.begin_frame().await;
        self.turn.run(work).await
    }

    /// Waits for the next turn if this one is over. It replaces [`handle`](Self::handle) for work that is too short to be timed.
    pub(crate) async fn begin_frame(&mut self) {
        if self.is_turn_over() {
            let delay = self.end_turn().await;
            self.shedding.discount(delay);
        }
        self.taken += self.weight;
    }

    /// Like [`handle`](Self::handle), for a QoS 0 message. Returns `None` if it is dropped.
    pub(crate) async fn handle_qos0<T>(&mut self, work: impl FnOnce() -> T) -> Option<T> {
        if self.shedding.is_on() {
            return None;
        }
        if self.is_turn_over() {
            let delay = self.end_turn().await;
            self.shedding.note(delay);
        }
        Some(self.handle(work).await)
    }

    fn is_turn_over(&self) -> bool {
        self.turn.is_over() || self.taken + self.weight > FRAMES_PER_TURN
    }

    /// Lets other tasks run, and returns the time that they have taken.
    async fn end_turn(&mut self) -> Duration {
        let began = Instant::now();
        yield_now().await;
        (self.turn, self.taken) = (Turn::default(), 1);
        began.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    /// Reads frames that have all arrived, while the other tasks take 100 ms after each turn. Returns the number of dropped ones.
    async fn dropped_of(intake: &mut Intake, are_qos0: impl Iterator<Item = bool>) -> usize {
        let (mut frames, mut dropped) = (futures::stream::iter(are_qos0), 0);
        {
            let mut reading = pin!(async {
                while let Some(is_qos0) = intake.next(&mut frames).await {
                    if is_qos0 {
                        dropped += usize::from(intake.handle_qos0(|| ()).await.is_none());
                    } else {
                        intake.handle(|| ()).await;
                    }
                }
            });
            while poll!(&mut reading).is_pending() {
                tokio::time::advance(Duration::from_millis(100)).await;
            }
        }
        dropped
    }

    #[tokio::test(start_paused = true)]
    async fn qos_0_messages_are_dropped_after_a_second_until_the_stream_is_empty() {
        let mut intake = Intake::handling(128);
        assert_eq!(dropped_of(&mut intake, (0..10_000).map(|_| true)).await, 10_000 - 10 * 128 - 1);
        assert!(poll!(pin!(intake.next(&mut futures::stream::pending::<()>()))).is_pending());
        assert_eq!(dropped_of(&mut intake, (0..1000).map(|_| true)).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn qos_0_messages_are_kept_while_mostly_others_hold_the_stream_up() {
        assert_eq!(dropped_of(&mut Intake::handling(128), (0..100_000).map(|number| number % 3 == 0)).await, 0);
    }
}
