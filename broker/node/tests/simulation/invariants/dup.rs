//! DUP is 1 on what an earlier connection was sent, and the packet id of a message never changes.
//!
//! No session gets so many messages that its packet ids come round.

use std::collections::BTreeMap;

use super::Verdict;
use crate::history::{Event, count};

pub(super) fn check(events: &[Event]) -> Verdict {
    let mut sent = BTreeMap::new();
    for event in events {
        if let Event::Delivered { session, received, .. } = event
            && let Some(first) = sent.insert((session, received.packet), received.message)
        {
            count("repeated deliveries");
            if first != received.message || !received.dup {
                return Err(format!("{session:?} got message {first}, and under its packet id {received:?}"));
            }
        }
    }
    Ok(())
}
