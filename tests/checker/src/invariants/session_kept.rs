//! A durable session is resumed on any node, with the subscriptions that were confirmed and without those that were left.

use std::collections::BTreeMap;

use super::Verdict;
use crate::{Event, SessionId};

pub(super) fn check(events: &[Event]) -> Verdict {
    // Whether a session has a filter, unless a request for it has no answer.
    let mut known: BTreeMap<&SessionId, BTreeMap<&String, bool>> = BTreeMap::new();
    let mut requests = BTreeMap::new();
    for event in events {
        match event {
            Event::Requested { session, filter, subscribe } => {
                known.entry(session).or_default().remove(filter);
                requests.insert(session, (filter, *subscribe));
            }
            Event::Confirmed { session } => known.entry(session).or_default().extend(requests.remove(session)),
            Event::Connected { session, connection, present, filters, .. } => {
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
