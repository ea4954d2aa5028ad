//! No timer ends early: neither the delay of a will, nor the expiry of a session or a message.
//!
//! They may end late, because the time of a shard stands still while it has no leader. A message counts as expired if its session
//! gets a later one of the topic without it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Counts, Verdict, count, taken};
use crate::{Event, MessageId};

/// Returns each event with a time by which it has happened.
fn timed(events: &[Event]) -> Vec<(&Event, Duration)> {
    let mut by = Duration::MAX;
    let mut timed = Vec::new();
    for event in events.iter().rev() {
        if let Event::Time(time) = event {
            by = *time;
        }
        timed.push((event, by));
    }
    timed.reverse();
    timed
}

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let timed = timed(events);
    sessions_and_wills(&timed, &taken(events).map(|(_, received)| received.message).collect(), judged)?;
    messages(&timed, judged)
}

fn sessions_and_wills(events: &[(&Event, Duration)], arrived: &BTreeSet<MessageId>, judged: &mut Counts) -> Verdict {
    // By connection: the earliest times at which its will is due and its session expires.
    let mut due = BTreeMap::new();
    for (event, _) in events {
        if let Event::Held { connection, at, will_delay, expiry } = event {
            due.insert(*connection, (*at + *will_delay, *at + *expiry));
        }
    }
    for &(event, by) in events {
        match event {
            Event::Delivered { received, .. } => {
                let Some((will, _)) = due.get(&received.message) else { continue };
                count(judged, "delayed wills");
                if by < *will {
                    return Err(format!("the will of connection {} came by {by:?}, not {will:?}", received.message));
                }
            }
            Event::Returned { former, present } => {
                let Some(&(will, end)) = due.get(former) else { continue };
                if !present {
                    count(judged, "expired sessions");
                } else if by < will {
                    count(judged, "sessions resumed in time");
                }
                if by < end && !present {
                    return Err(format!("the session of connection {former} has ended by {by:?}, not {end:?}"));
                }
                if by < will && arrived.contains(former) {
                    return Err(format!("the will of connection {former} came although its client was back in time"));
                }
                if !present && !arrived.contains(former) {
                    return Err(format!("the session of connection {former} has ended without its will"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Each topic of messages that expire has one publisher, and one durable session that subscribes to it throughout.
fn messages(events: &[(&Event, Duration)], judged: &mut Counts) -> Verdict {
    let (mut topics, mut acknowledged) = (BTreeMap::new(), BTreeSet::new());
    // By topic: the messages that have not arrived, with the time at which they expire.
    let mut waiting: BTreeMap<&String, BTreeMap<MessageId, Duration>> = BTreeMap::new();
    let mut early = Vec::new();
    for &(event, by) in events {
        match event {
            Event::Published { message, topic, .. } => drop(topics.insert(*message, topic)),
            Event::Acknowledged { message } => drop(acknowledged.insert(*message)),
            Event::Expires { message, at } => {
                let Some(topic) = topics.get(message) else { continue };
                waiting.entry(topic).or_default().insert(*message, *at);
            }
            Event::Delivered { received, .. } => {
                let Some(waiting) = waiting.get_mut(&received.topic) else { continue };
                waiting.remove(&received.message);
                for (message, at) in waiting.extract_if(..received.message, |_, _| true) {
                    count(judged, "expired messages");
                    early.extend((by < at).then_some((message, by, at)));
                }
            }
            _ => {}
        }
    }
    match early.into_iter().find(|(message, ..)| acknowledged.contains(message)) {
        Some((message, by, at)) => Err(format!("message {message} was gone by {by:?}, and expires at {at:?}")),
        None => Ok(()),
    }
}
