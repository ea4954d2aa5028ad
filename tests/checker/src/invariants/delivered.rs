//! Acknowledged is delivered; right after SUBACK, a publish on any node is matched.

use std::collections::{BTreeMap, BTreeSet};

use super::{Counts, Verdict, clean_start, count, taken};
use crate::{Event, MessageId, SessionId};

/// Messages that sessions have to get.
pub(super) type Owed = BTreeSet<(SessionId, MessageId)>;

/// A session is owed a message that was first sent after its SUBACK and acknowledged before its UNSUBSCRIBE. A transient
/// session must also have outlived the acknowledgement: a SUBSCRIBE that it sent afterwards, and before that UNSUBSCRIBE, was answered.
/// Until then the message may be a hint that its node has not seen (docs/adr/0071-hinted-handoff.md).
pub(super) fn owed(events: &[Event]) -> Owed {
    let alive = last_subscribes(events);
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
                // Subscriptions that are owed nothing more are removed, or each later message would visit them again.
                sessions.retain(|session, since| {
                    matches!(session, SessionId::Durable(_)) || alive.get(since).is_some_and(|asked| *asked > position)
                });
                let earlier = sessions.iter().filter(|(_, since)| **since < sent);
                owed.extend(earlier.map(|(session, _)| (*session, *message)));
            }
            _ => {}
        }
    }
    owed
}

/// Maps the SUBACK of each transient subscription to the last SUBSCRIBE of its session that was answered while it lasted. Both are
/// positions in `events`.
fn last_subscribes(events: &[Event]) -> BTreeMap<usize, usize> {
    let mut subacks: BTreeMap<SessionId, BTreeMap<&String, usize>> = BTreeMap::new();
    let (mut requests, mut answered) = (BTreeMap::new(), BTreeMap::new());
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Requested { session: session @ SessionId::Transient(_), filter, subscribe } => {
                requests.insert(*session, subscribe.then_some((filter, position)));
                if !subscribe {
                    subacks.entry(*session).or_default().remove(filter);
                }
            }
            Event::Confirmed { session } => {
                let Some((filter, asked)) = requests.remove(session).flatten() else { continue };
                let subacks = subacks.entry(*session).or_default();
                answered.extend(subacks.values().map(|suback| (*suback, asked)));
                subacks.insert(filter, position);
            }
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
