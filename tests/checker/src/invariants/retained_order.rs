//! Retained and live copies of one publisher's topic are never out of order, at any QoS: neither kind follows a newer one of
//! the other kind.
//!
//! A message whose connection has ended before its acknowledgement is not judged. It may be stored and routed late, or twice.

use std::collections::{BTreeMap, BTreeSet};

use super::{Counts, Verdict, count};
use crate::{Event, MessageId, SessionId};

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let ordered = ordered(events);
    // The newest copy, by receiver, topic and retain flag.
    let mut newest = BTreeMap::new();
    for event in events {
        let (receiver, copy) = match event {
            Event::Delivered { session, received, .. } if !received.dup => (*session, received),
            // A QoS 0 copy has no DUP flag, so each connection is judged by itself.
            Event::Displayed { connection, received } => {
                if received.retain {
                    count(judged, "retained copies at QoS 0");
                }
                (SessionId::Transient(*connection), received)
            }
            _ => continue,
        };
        if !ordered.contains(&copy.message) {
            continue;
        }
        if let Some(&other) = newest.get(&(receiver, &copy.topic, !copy.retain)) {
            count(
                judged,
                if copy.retain { "retained copies behind live ones" } else { "live copies behind retained ones" },
            );
            if copy.message < other {
                let kind = if copy.retain { "retained" } else { "live" };
                return Err(format!(
                    "{receiver:?} got the {kind} copy of message {} after message {other}",
                    copy.message
                ));
            }
        }
        let known = newest.entry((receiver, &copy.topic, copy.retain)).or_insert(copy.message);
        *known = copy.message.max(*known);
    }
    Ok(())
}

/// Returns the retained messages that were acknowledged on their first connection.
fn ordered(events: &[Event]) -> BTreeSet<MessageId> {
    let (mut sent_once, mut ordered) = (BTreeSet::new(), BTreeSet::new());
    for event in events {
        match event {
            Event::Published { message, retain: true, .. } => {
                sent_once.insert(*message);
            }
            Event::Repeated { message, .. } => {
                sent_once.remove(message);
            }
            Event::Acknowledged { message } => ordered.extend(sent_once.take(message)),
            _ => {}
        }
    }
    ordered
}
