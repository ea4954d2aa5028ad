//! Acknowledged is delivered; right after SUBACK, a publish on any node is matched.

use std::collections::{BTreeMap, BTreeSet};

use super::{Counts, Verdict, clean_start, count, taken};
use crate::{Event, MessageId, SessionId};

/// Messages that sessions have to get.
pub(super) type Owed = BTreeSet<(SessionId, MessageId)>;

/// A session is owed a message that was first sent after its SUBACK and acknowledged before its UNSUBSCRIBE. A transient
/// session must also have outlived the acknowledgement: a request that it made afterwards was answered.
pub(super) fn owed(events: &[Event]) -> Owed {
    let alive = last_answered(events);
    // Positions in `events`: of each SUBACK in force, and of each PUBLISH.
    let mut subscribers: BTreeMap<&String, BTreeMap<SessionId, usize>> = BTreeMap::new();
    let mut published: BTreeMap<MessageId, (usize, &String)> = BTreeMap::new();
    let (mut requests, mut owed) = (BTreeMap::new(), Owed::new());
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Requested { session, filter, subscribe } => {
                subscribers.entry(filter).or_default().remove(session);
                requests.insert(*session, subscribe.then_some(filter));
            }
            Event::Confirmed { session } => {
                if let Some(filter) = requests.remove(session).flatten() {
                    subscribers.entry(filter).or_default().insert(*session, position);
                }
            }
            Event::Published { message, topic, .. } => {
                published.insert(*message, (position, topic));
            }
            // `not_early` judges it.
            Event::Expires { message, .. } => drop(published.remove(message)),
            Event::Acknowledged { message } => {
                let Some(&(sent, topic)) = published.get(message) else { continue };
                let sessions = subscribers.entry(topic).or_default();
                // Sessions that have ended are removed, or each later message would visit them again.
                sessions.retain(|session, _| {
                    matches!(session, SessionId::Durable(_))
                        || alive.get(session).is_some_and(|asked| *asked > position)
                });
                let earlier = sessions.iter().filter(|(_, since)| **since < sent);
                owed.extend(earlier.map(|(session, _)| (*session, *message)));
            }
            _ => {}
        }
    }
    owed
}

/// Returns the position in `events` of each session's last request that was answered.
fn last_answered(events: &[Event]) -> BTreeMap<SessionId, usize> {
    let (mut requests, mut answered) = (BTreeMap::new(), BTreeMap::new());
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Requested { session, .. } => {
                requests.insert(*session, position);
            }
            Event::Confirmed { session } => answered.extend(requests.remove_entry(session)),
            _ => {}
        }
    }
    answered
}

pub(super) fn check(events: &[Event], owed: &Owed, judged: &mut Counts) -> Verdict {
    let got: Owed = taken(events).map(|(session, received)| (session, received.message)).collect();
    // Their queues are gone with them.
    let replaced = clean_start::replaced(events);
    for &(session, message) in owed.iter().filter(|(session, _)| !replaced.contains(session)) {
        count(judged, "owed messages");
        if !got.contains(&(session, message)) {
            return Err(format!("{session:?} never got message {message}"));
        }
    }
    Ok(())
}
