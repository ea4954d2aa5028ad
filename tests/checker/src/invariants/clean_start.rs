//! Clean Start begins a session that has nothing of the former one, and each such CONNECT does so at most once.
//!
//! A claim without an answer may reach the shard after a later one through another node, and then it replaces the newer session
//! (docs/adr/0023-repeated-operations.md). So each [`Event::CleanStartUnanswered`] excuses the loss of one session.

use std::collections::{BTreeMap, BTreeSet};

use super::{Counts, Verdict, count};
use crate::{Event, MessageId, SessionId};

/// A session that began with an [`Event::Restarted`].
#[derive(Debug)]
struct Session<'a> {
    /// Position of that event.
    began: usize,
    /// Set until the CONNACK of its Clean Start.
    must_be_absent: bool,
    /// Filters that it has asked for.
    requested: BTreeSet<&'a String>,
}

/// Returns the durable sessions that a later one has replaced.
pub(super) fn replaced(events: &[Event]) -> BTreeSet<SessionId> {
    let mut last = BTreeMap::new();
    let former = events.iter().filter_map(|event| match event {
        Event::Restarted { client, session, .. } => last.insert(*client, *session),
        _ => None,
    });
    former.collect()
}

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    sessions_begin_empty(events, judged)?;
    sessions_end_only_on_request(events)
}

fn sessions_begin_empty(events: &[Event], judged: &mut Counts) -> Verdict {
    let mut sessions: BTreeMap<SessionId, Session<'_>> = BTreeMap::new();
    // Positions in `events`. A message that was repeated has none: its first attempt may reach the shard at any time.
    let mut acknowledged: BTreeMap<MessageId, usize> = BTreeMap::new();
    let mut repeated: BTreeSet<MessageId> = BTreeSet::new();
    for (position, event) in events.iter().enumerate() {
        match event {
            Event::Restarted { session, clean_start, .. } => {
                let new = Session { began: position, must_be_absent: *clean_start, requested: BTreeSet::new() };
                sessions.insert(*session, new);
            }
            Event::Repeated { message, .. } => {
                repeated.insert(*message);
            }
            Event::Acknowledged { message } if !repeated.contains(message) => {
                acknowledged.insert(*message, position);
            }
            Event::Requested { session, filter, .. } => {
                if let Some(new) = sessions.get_mut(session) {
                    new.requested.insert(filter);
                }
            }
            Event::Connected { session, present, filters, .. } => {
                let Some(new) = sessions.get_mut(session) else { continue };
                if std::mem::take(&mut new.must_be_absent) {
                    count(judged, "clean starts");
                    if *present {
                        return Err(format!("{session:?} is present after its Clean Start"));
                    }
                }
                if let Some(old) = filters.iter().flatten().find(|filter| !new.requested.contains(*filter)) {
                    return Err(format!("{session:?} has the filter {old} of a former session"));
                }
            }
            Event::Delivered { session, received, .. } => {
                let Some(new) = sessions.get(session) else { continue };
                let is_old = !received.retain && acknowledged.get(&received.message).is_some_and(|at| *at < new.began);
                if is_old || !new.requested.contains(&received.topic) {
                    return Err(format!("{session:?} got {received:?}, which was for a former session"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn sessions_end_only_on_request(events: &[Event]) -> Verdict {
    // By client: its session, and its unanswered Clean Starts that have excused no loss yet.
    let mut current: BTreeMap<usize, SessionId> = BTreeMap::new();
    let mut unanswered: BTreeMap<usize, u32> = BTreeMap::new();
    // A client cannot tell the loss of a session that had no subscription.
    let mut subscribed: BTreeSet<SessionId> = BTreeSet::new();
    let mut is_subscribing: BTreeMap<SessionId, bool> = BTreeMap::new();
    for event in events {
        match event {
            Event::CleanStartUnanswered { client } => *unanswered.entry(*client).or_default() += 1,
            Event::Requested { session, subscribe, .. } => drop(is_subscribing.insert(*session, *subscribe)),
            Event::Confirmed { session } if is_subscribing.get(session) == Some(&true) => {
                subscribed.insert(*session);
            }
            Event::Restarted { client, session, clean_start } => {
                let former = current.insert(*client, *session);
                if let Some(lost) = former.filter(|former| !*clean_start && subscribed.contains(former)) {
                    let left = unanswered.entry(*client).or_default();
                    *left = left.checked_sub(1).ok_or_else(|| format!("{lost:?} has ended without a Clean Start"))?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}
