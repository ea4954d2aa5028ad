//! A session gets no live copy of a message that was first sent after the UNSUBACK for its topic ([MQTT-3.10.4-2]).
//!
//! A session that leaves a filter must have no other filter that matches the topic.

use std::collections::BTreeMap;

use super::{Counts, Verdict, count};
use crate::Event;

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    // Positions in `events`: of each UNSUBACK that no SUBSCRIBE has followed, and of each PUBLISH.
    let (mut left, mut published, mut requests) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Requested { session, filter, subscribe } => {
                left.remove(&(session, filter));
                requests.insert(session, (!subscribe).then_some(filter));
            }
            Event::Confirmed { session } => {
                if let Some(filter) = requests.remove(session).flatten() {
                    count(judged, "ended subscriptions");
                    left.insert((session, filter), position);
                }
            }
            Event::Published { message, .. } => {
                published.insert(message, position);
            }
            Event::Delivered { session, received, .. } if !received.retain => {
                let positions = left.get(&(session, &received.topic)).zip(published.get(&received.message));
                if positions.is_some_and(|(unsuback, publish)| unsuback < publish) {
                    return Err(format!("{session:?} got message {} after it had unsubscribed", received.message));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
