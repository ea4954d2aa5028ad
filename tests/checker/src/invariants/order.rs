//! What one publisher sends to one topic at one QoS arrives in that order at each subscriber.
//!
//! Judged by the first arrival of each owed message. One that was sent before the SUBACK may arrive only as a repetition.
//! A repeated message of a topic that may overflow is excepted: its first PUBLISH may have been refused, and a later one taken.

use std::collections::{BTreeMap, BTreeSet};

use super::delivered::Owed;
use super::{Verdict, taken};
use crate::{Event, Received};

pub(super) fn check(events: &[Event], owed: &Owed) -> Verdict {
    let (mut awaited, mut last) = (owed.clone(), BTreeMap::new());
    let (mut overflowing, mut repeated) = (BTreeSet::new(), BTreeSet::new());
    for event in events {
        match event {
            Event::MayOverflow { topic } => drop(overflowing.insert(topic)),
            Event::Repeated { message, .. } => drop(repeated.insert(message)),
            _ => {}
        }
    }
    let is_excepted = |copy: &Received| overflowing.contains(&copy.topic) && repeated.contains(&copy.message);
    for (session, received) in taken(events).filter(|(_, copy)| !is_excepted(copy)) {
        if awaited.remove(&(session, received.message))
            && let Some(before) = last.insert((session, &received.topic), received.message)
            && before > received.message
        {
            return Err(format!("{session:?} got message {} after {before}", received.message));
        }
    }
    Ok(())
}
