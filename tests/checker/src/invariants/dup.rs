//! DUP is 1 on what an earlier connection was sent: a packet id that comes again has the same message, and DUP.
//!
//! A broker counts the packet ids of a session upwards, so an id gets another message only when the ids have come round. With few
//! ids a client cannot tell that from a repetition, and nothing is judged.

use std::collections::BTreeMap;

use super::{Counts, Verdict, count};
use crate::{Event, MessageId, SessionId};

/// Fewest new deliveries to a session between two messages with one packet id. A broker has 49,151 ids; the margin is for
/// those that a client never sees, such as the ids of expired messages.
const ROUND: u64 = 10_000;

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    // New deliveries to each session so far.
    let mut totals: BTreeMap<SessionId, u64> = BTreeMap::new();
    // The message of each packet id, and the session's total when it first came.
    let mut sent: BTreeMap<(SessionId, u16), (MessageId, u64)> = BTreeMap::new();
    for event in events {
        let (session, received) = match event {
            Event::Delivered { session, received, .. } => (session, received),
            Event::FewPacketIds => break,
            _ => continue,
        };
        let (total, id) = (totals.entry(*session).or_default(), (*session, received.packet));
        match sent.get(&id).copied() {
            Some((first, then)) if first == received.message || *total - then < ROUND => {
                count(judged, "repeated deliveries");
                if first != received.message || !received.dup {
                    return Err(format!("{session:?} got message {first}, and under its packet id {received:?}"));
                }
            }
            _ => {
                *total += 1;
                sent.insert(id, (received.message, *total));
            }
        }
    }
    Ok(())
}
