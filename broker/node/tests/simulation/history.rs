//! What happened in the simulation of this process: events for the checker, counts, and a digest of the trace.

use std::cell::RefCell;

pub(crate) use covey_checker::{ConnectionId, Event, MessageId, Received, SessionId};

use crate::Counts;
use crate::scheduler::now;

#[derive(Default)]
pub(crate) struct History {
    /// Events since the last [`complete`] or [`discard`].
    events: Vec<Event>,
    /// The checker judges each of these by itself.
    pub(crate) completed: Vec<Vec<Event>>,
    pub(crate) counts: Counts,
    /// Checksum of all events and all bytes between nodes, with their times.
    pub(crate) digest: u32,
    /// Last number of a message or a connection.
    numbered: u64,
}

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
}

pub(crate) fn record(event: Event) {
    let text = format!("{event:?}");
    tracing::debug!("{text}");
    trace(text.as_bytes());
    HISTORY.with_borrow_mut(|history| history.events.push(event));
}

/// Adds bytes and the present time to the digest.
pub(crate) fn trace(bytes: &[u8]) {
    let parts = [&now().as_millis().to_le_bytes(), bytes];
    HISTORY.with_borrow_mut(|history| history.digest = parts.into_iter().fold(history.digest, crc32c::crc32c_append));
}

pub(crate) fn count(name: &str) {
    HISTORY.with_borrow_mut(|history| *history.counts.entry(name.into()).or_default() += 1);
}

pub(crate) fn counted(name: &str) -> u64 {
    HISTORY.with_borrow(|history| history.counts.get(name).copied().unwrap_or(0))
}

/// Returns whether a client has left this connection open.
pub(crate) fn is_abandoned(id: ConnectionId) -> bool {
    let is_it = |event: &Event| matches!(event, Event::Abandoned { connection } if *connection == id);
    HISTORY.with_borrow(|history| history.events.iter().any(is_it))
}

/// Returns the number of a new message or connection.
pub(crate) fn next_number() -> u64 {
    HISTORY.with_borrow_mut(|history| {
        history.numbered += 1;
        history.numbered
    })
}

/// Hands the events so far to the checker.
pub(crate) fn complete() {
    HISTORY.with_borrow_mut(|history| history.completed.push(std::mem::take(&mut history.events)));
}

/// Drops the events since the last [`complete`].
pub(crate) fn discard() {
    HISTORY.with_borrow_mut(|history| history.events.clear());
}

/// Returns the history so far and begins a new one.
pub(crate) fn take() -> History {
    HISTORY.take()
}
