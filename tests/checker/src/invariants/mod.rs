//! One module for each promise, and [`check`], which runs them all.

mod at_most_once;
mod clean_start;
mod delivered;
mod disconnect;
mod dup;
mod never_twice;
mod not_early;
mod one_owner;
mod order;
mod refused;
mod retained;
mod retained_order;
mod session_kept;
mod shared;
mod silent;
mod transient_wills;
mod unsubscribed;
mod wills;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{Event, Received, SessionId};

/// The first violation of an invariant, as a sentence.
type Verdict = Result<(), String>;

/// How often each kind of case occurred. A kind that did not occur has no entry.
pub type Counts = BTreeMap<&'static str, u64>;

/// The result of [`check`].
#[derive(Debug)]
pub struct Report {
    /// A line for each violated invariant: its name, a colon, and its first violation.
    pub violations: Vec<String>,
    /// The cases that were judged, such as "owed messages" and "retained copies". With them a test shows that its history could have failed.
    pub judged: Counts,
}

/// Judges a complete history, after which no client waits for a message. `lease` is the length of a node's lease.
pub fn check(events: &[Event], lease: Duration) -> Report {
    let (owed, mut judged) = (delivered::owed(events), Counts::new());
    let verdicts = [
        ("at_most_once", at_most_once::check(events, &mut judged)),
        ("clean_start", clean_start::check(events, &mut judged)),
        ("delivered", delivered::check(events, &owed, &mut judged)),
        ("disconnect", disconnect::check(events, &mut judged)),
        ("dup", dup::check(events, &mut judged)),
        ("never_twice", never_twice::check(events, &mut judged)),
        ("not_early", not_early::check(events, &mut judged)),
        ("one_owner", one_owner::check(events)),
        ("order", order::check(events, &owed)),
        ("refused", refused::check(events, &mut judged)),
        ("retained", retained::check(events, &mut judged)),
        ("retained_order", retained_order::check(events, &mut judged)),
        ("session_kept", session_kept::check(events, &mut judged)),
        ("shared", shared::check(events, &mut judged)),
        ("silent", silent::check(events, lease)),
        ("transient_wills", transient_wills::check(events, &mut judged)),
        ("unsubscribed", unsubscribed::check(events, &mut judged)),
        ("wills", wills::check(events, &mut judged)),
    ];
    let violations = verdicts.into_iter().filter_map(|(name, verdict)| Some(format!("{name}: {}", verdict.err()?)));
    Report { violations: violations.collect(), judged }
}

fn count(judged: &mut Counts, name: &'static str) {
    *judged.entry(name).or_default() += 1;
}

/// Live messages that clients have passed to their applications, in order.
fn taken(events: &[Event]) -> impl Iterator<Item = (SessionId, &Received)> {
    events.iter().filter_map(|event| match event {
        Event::Delivered { session, received, is_new: true } if !received.retain => Some((*session, received)),
        _ => None,
    })
}
