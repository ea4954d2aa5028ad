//! A QoS 0 message may be lost. It never arrives twice, or after a later one of its connection and topic.

use std::collections::BTreeMap;

use super::{Counts, Verdict, count};
use crate::Event;

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let mut last = BTreeMap::new();
    for event in events {
        let Event::DeliveredAtQos0 { session, message, topic } = event else { continue };
        count(judged, "deliveries at QoS 0");
        if let Some(before) = last.insert((session, topic), *message)
            && before >= *message
        {
            return Err(format!("{session:?} got message {message} after {before}"));
        }
    }
    Ok(())
}
