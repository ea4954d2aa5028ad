//! Acknowledged is delivered; right after SUBACK, a publish on any node is matched.

use std::collections::{BTreeMap, BTreeSet};

use super::{Verdict, taken};
use crate::history::{Event, MessageId, SessionId, count};

/// Messages that sessions have to get.
pub(super) type Owed = BTreeSet<(SessionId, MessageId)>;

/// A session is owed a message that was first sent after its SUBACK and acknowledged before its UNSUBSCRIBE. A transient
/// session must also have outlived the acknowledgement: a request that it made afterwards was answered.
pub(super) fn owed(events: &[Event]) -> Owed {
    // Positions in `events`: of each SUBACK in force, of each PUBLISH, of each session's last request and last answered one.
    let mut subscribers: BTreeMap<&String, BTreeMap<SessionId, usize>> = BTreeMap::new();
    let (mut published, mut requests, mut alive) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    let mut matched = Vec::new();
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Requested { session, filter, subscribe } => {
                subscribers.entry(filter).or_default().remove(session);
                requests.insert(session, (position, subscribe.then_some(filter)));
            }
            Event::Confirmed { session } => {
                let (asked, added) = requests[session];
                alive.insert(*session, asked);
                if let Some(filter) = added {
                    subscribers.entry(filter).or_default().insert(*session, position);
                }
            }
            Event::Published { message, topic, .. } => {
                published.insert(message, (position, topic));
            }
            Event::Acknowledged { message } => {
                let (sent, topic) = published[message];
                let earlier = subscribers.get(topic).into_iter().flatten().filter(|(_, since)| **since < sent);
                matched.extend(earlier.map(|(session, _)| (*session, *message, position)));
            }
            _ => {}
        }
    }
    matched.retain(|(session, _, position)| matches!(session, SessionId::Durable(_)) || alive[session] > *position);
    matched.into_iter().map(|(session, message, _)| (session, message)).collect()
}

pub(super) fn check(events: &[Event], owed: &Owed) -> Verdict {
    let got: Owed = taken(events).map(|(session, received)| (session, received.message)).collect();
    for &(session, message) in owed {
        count("owed messages");
        if !got.contains(&(session, message)) {
            return Err(format!("{session:?} never got message {message}"));
        }
    }
    Ok(())
}
