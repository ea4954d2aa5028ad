//! A retained copy is not older than the message that was acknowledged last before the session's first request for its topic,
//! or than a live copy before it. The subscription to [`EVERYTHING`] gets a copy of each topic; no other one is owed any.
//!
//! A QoS 1 message that its publisher has repeated may be stored twice, and one that it has given up may be stored late. Either may replace
//! a newer message that has no acknowledgement yet. A repeated message of a topic that may overflow can also replace an acknowledged one: its
//! first PUBLISH may have been refused.

use std::collections::{BTreeMap, BTreeSet};

use covey_codec::QoS;

use super::{Counts, Verdict, count};
use crate::{EVERYTHING, Event, MessageId, SessionId};

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let (mut topics, mut repeated, mut unread) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
    let (mut overflowing, mut retried, mut newest_live) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    let mut stored: BTreeMap<&String, MessageId> = BTreeMap::new();
    // Oldest message that a session may get as a retained copy. Copies for its first SUBSCRIBE may arrive after later ones.
    let mut oldest: BTreeMap<(SessionId, &String), MessageId> = BTreeMap::new();
    for event in events {
        match event {
            Event::Published { message, topic, retain: true } => {
                topics.insert(message, topic);
            }
            Event::MayOverflow { topic } => drop(overflowing.insert(topic)),
            Event::Repeated { message, .. } if topics.get(message).is_some_and(|topic| overflowing.contains(topic)) => {
                retried.insert(message);
            }
            Event::Repeated { message, qos: QoS::AtLeastOnce } | Event::GivenUp { message } => {
                repeated.insert(message);
            }
            Event::Acknowledged { message } => stored.extend(topics.get(message).map(|topic| (*topic, *message))),
            Event::Requested { session, filter, .. } if filter == EVERYTHING => {
                oldest.extend(stored.iter().map(|(topic, message)| ((*session, *topic), *message)));
                unread = stored.keys().copied().collect();
            }
            Event::Requested { session, filter, .. } => {
                oldest.entry((*session, filter)).or_insert_with(|| stored.get(filter).copied().unwrap_or(0));
            }
            Event::Delivered { session, received, .. } if !received.dup => {
                let (oldest, message) = (oldest.entry((*session, &received.topic)).or_default(), received.message);
                let live = newest_live.entry((session, &received.topic)).or_insert(0);
                if received.retain {
                    count(judged, "retained copies");
                    if matches!(session, SessionId::Durable(_)) {
                        count(judged, "retained copies for durable sessions");
                    }
                    unread.remove(&received.topic);
                    let oldest = if repeated.contains(&message) { *oldest } else { (*oldest).max(*live) };
                    if message < oldest && !retried.contains(&message) {
                        return Err(format!("{session:?} got message {message}, which {oldest} had replaced"));
                    }
                } else {
                    *live = message.max(*live);
                }
            }
            // A subscription at QoS 0 has no request in the history, so only the reader of everything is judged.
            Event::Displayed { connection, received } if received.retain => {
                let session = SessionId::Transient(*connection);
                let Some(&oldest) = oldest.get(&(session, &received.topic)) else { continue };
                count(judged, "last messages read at QoS 0");
                unread.remove(&received.topic);
                if received.message < oldest {
                    return Err(format!("{session:?} got message {}, which {oldest} had replaced", received.message));
                }
            }
            _ => {}
        }
    }
    unread.first().map_or(Ok(()), |topic| Err(format!("the message of {topic} is gone")))
}
