//! A durable session is resumed on any node, with the subscriptions that were confirmed and without those that were left.
//!
//! A request needs no answer if a DISCONNECT behind it was committed, unless it is a SUBSCRIBE that may have been refused.

use std::collections::BTreeMap;

use super::{Counts, Verdict, count};
use crate::{ConnectionId, Event, SessionId};

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    // Whether a session has a filter, unless a request for it has no answer.
    let mut known: BTreeMap<&SessionId, BTreeMap<&String, bool>> = BTreeMap::new();
    let (mut requests, mut may_refuse) = (BTreeMap::new(), false);
    // The session of each connection, until the next connection of that session.
    let mut sessions: BTreeMap<ConnectionId, &SessionId> = BTreeMap::new();
    let mut last: BTreeMap<SessionId, ConnectionId> = BTreeMap::new();
    for event in events {
        match event {
            Event::MayRefuseFilters => may_refuse = true,
            Event::Requested { session, filter, subscribe } => {
                known.entry(session).or_default().remove(filter);
                requests.insert(session, (filter, *subscribe));
            }
            Event::Confirmed { session } => known.entry(session).or_default().extend(requests.remove(session)),
            Event::Disconnected { connection, .. } => {
                if let Some(session @ SessionId::Durable(_)) = sessions.remove(connection)
                    && let Some((filter, subscribe)) = requests.remove(session)
                    && !(subscribe && may_refuse)
                {
                    count(judged, "requests before DISCONNECT");
                    known.entry(session).or_default().insert(filter, subscribe);
                }
            }
            Event::Connected { session, connection, present, filters, .. } => {
                if let Some(former) = last.insert(*session, *connection) {
                    sessions.remove(&former);
                }
                sessions.insert(*connection, session);
                if known.contains_key(session) && !present {
                    return Err(format!("{session:?} is not present at connection {connection}"));
                }
                let wanted = known.entry(session).or_default();
                if let Some(filters) = filters
                    && wanted.iter().any(|(filter, has)| filters.contains(filter) != *has)
                {
                    return Err(format!("{session:?} has {filters:?} at connection {connection}, not {wanted:?}"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
