//! What one publisher sends to one topic at one QoS arrives in that order at each subscriber.
//!
//! Judged by the first arrival of each owed message. One that was sent before the SUBACK may arrive only as a repetition.

use std::collections::BTreeMap;

use super::delivered::Owed;
use super::{Verdict, taken};
use crate::Event;

pub(super) fn check(events: &[Event], owed: &Owed) -> Verdict {
    let (mut awaited, mut last) = (owed.clone(), BTreeMap::new());
    for (session, received) in taken(events) {
        if awaited.remove(&(session, received.message))
            && let Some(before) = last.insert((session, &received.topic), received.message)
            && before > received.message
        {
            return Err(format!("{session:?} got message {} after {before}", received.message));
        }
    }
    Ok(())
}
