//! A message that was refused for full queues, or at the limit of retained messages, reaches no receiver, so its publisher may send it again as a new one.
//!
//! A QoS 1 message that its publisher has repeated is excepted: the refusal is that of one PUBLISH, and another may have found room.

use std::collections::BTreeSet;

use covey_codec::QoS;

use super::{Counts, Verdict, count};
use crate::Event;

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let (mut excused, mut repeated, mut refused, mut got) =
        <(BTreeSet<_>, BTreeSet<_>, BTreeSet<_>, BTreeSet<_>)>::default();
    for event in events {
        match event {
            Event::Repeated { message, qos: QoS::AtLeastOnce } => drop(excused.insert(*message)),
            Event::Repeated { message, .. } => drop(repeated.insert(*message)),
            Event::Refused { message } if !excused.contains(message) => {
                refused.insert(*message);
                if repeated.contains(message) {
                    count(judged, "refusals of repeated publishes");
                }
            }
            Event::Delivered { received, .. } => drop(got.insert(received.message)),
            Event::SharedDelivered { message, .. } => drop(got.insert(*message)),
            _ => {}
        }
    }
    refused
        .intersection(&got)
        .next()
        .map_or(Ok(()), |message| Err(format!("message {message} was refused and delivered")))
}
