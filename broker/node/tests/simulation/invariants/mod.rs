//! The checker: one module for each promise of docs/design/replication.md. It knows the events and nothing of the nodes.

mod delivered;
mod dup;
mod never_twice;
mod one_owner;
mod order;
mod retained;
mod session_kept;
mod silent;
mod wills;

use crate::history::{Event, Received, SessionId};

/// The first violation of an invariant, as a sentence.
type Verdict = Result<(), String>;

/// Returns a line for each invariant that a complete history violates.
pub(crate) fn check(events: &[Event]) -> Vec<String> {
    let owed = delivered::owed(events);
    let verdicts = [
        ("delivered", delivered::check(events, &owed)),
        ("dup", dup::check(events)),
        ("never_twice", never_twice::check(events)),
        ("one_owner", one_owner::check(events)),
        ("order", order::check(events, &owed)),
        ("retained", retained::check(events)),
        ("session_kept", session_kept::check(events)),
        ("silent", silent::check(events)),
        ("wills", wills::check(events)),
    ];
    verdicts.into_iter().filter_map(|(name, verdict)| Some(format!("{name}: {}", verdict.err()?))).collect()
}

/// Live messages that clients have passed to their applications, in order.
fn taken(events: &[Event]) -> impl Iterator<Item = (SessionId, &Received)> {
    events.iter().filter_map(|event| match event {
        Event::Delivered { session, received, is_new: true } if !received.retain => Some((*session, received)),
        _ => None,
    })
}
