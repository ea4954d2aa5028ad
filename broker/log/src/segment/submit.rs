//! Queues records for the writer, and wakes it.

use std::sync::Arc;

use parking_lot::MutexGuard;
use tokio::runtime::Handle;
use tokio::task::yield_now;

use super::{Done, Log, Record, State, Submission};

impl Log {
    /// Queues records as one unit: after a crash either all or none of them are there. They are readable at once.
    /// `done` runs on the writer thread after the fsync that covers them, in the order of submission, and must not
    /// block.
    ///
    /// If the submission is refused, because it contradicts the log or the log has failed or is closed, `done` runs
    /// before this returns. The same holds, with `Ok`, if all records are [`Record::Committed`]: they are written with
    /// the next submission.
    pub fn submit(&self, records: Vec<Record>, done: Done) {
        if self.queue(records, done).is_some() {
            self.wake_writer();
        }
    }

    /// Does the same for a task of tokio, which must not block until `done` has run.
    ///
    /// A runtime with one worker shares its core with the writer. There the writer is woken after the other ready tasks have
    /// run, so that one fsync covers their records too (docs/adr/0036-gathered-writes.md).
    ///
    /// # Panics
    /// Panics outside of a runtime.
    pub fn submit_from_task(&self, records: Vec<Record>, done: Done) {
        if Handle::current().metrics().num_workers() > 1 {
            return self.submit(records, done);
        }
        // Behind another submission, the writer is busy or is woken for that one.
        if self.queue(records, done) == Some(1) {
            let shared = Arc::clone(&self.handle.shared);
            tokio::spawn(async move {
                yield_now().await;
                shared.work.notify_one();
            });
        }
    }

    /// Returns the number of queued submissions; `None` if this one is not among them, and `done` has run.
    fn queue(&self, records: Vec<Record>, done: Done) -> Option<usize> {
        let answer = {
            let mut state = self.handle.shared.state.lock();
            match state.admit(&records) {
                Err(error) => Err(error),
                Ok(()) if records.iter().all(|record| matches!(record, Record::Committed { .. })) => {
                    state.postpone(records);
                    Ok(())
                }
                Ok(()) => return Some(push(&mut state, records, done)),
            }
        };
        done(answer);
        None
    }

    /// Queues admitted records and wakes the writer.
    pub(super) fn enqueue(&self, mut state: MutexGuard<'_, State>, records: Vec<Record>, done: Done) {
        push(&mut state, records, done);
        drop(state);
        self.wake_writer();
    }

    fn wake_writer(&self) {
        self.handle.shared.work.notify_one();
    }
}

/// Queues admitted records, and returns the number of queued submissions.
fn push(state: &mut State, records: Vec<Record>, done: Done) -> usize {
    // Postponed marks come first: their entries were queued before, and a mark in `records` is newer.
    let mut all = state.take_lazy();
    all.extend(records);
    let bytes = all.iter().map(Record::payload_bytes).sum();
    state.queue.push_back(Submission { records: all, bytes, done: Some(done) });
    state.queue.len()
}
