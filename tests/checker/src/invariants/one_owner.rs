//! One owner per client id: a connection whose session was taken over changes nothing, and is closed.

use std::collections::BTreeSet;

use super::Verdict;
use crate::{Event, FORMER_FILTER};

pub(super) fn check(events: &[Event]) -> Verdict {
    let mut open = BTreeSet::new();
    for event in events {
        match event {
            Event::GrantedToFormer { connection } => {
                return Err(format!("connection {connection} has subscribed after it was taken over"));
            }
            Event::Connected { session, filters: Some(filters), .. }
                if filters.iter().any(|filter| filter == FORMER_FILTER) =>
            {
                return Err(format!("{session:?} has a subscription of a connection that was taken over"));
            }
            Event::Abandoned { connection } => open.insert(connection),
            Event::Closed { connection } => open.remove(connection),
            _ => continue,
        };
    }
    open.first().map_or(Ok(()), |connection| Err(format!("connection {connection} was taken over and stays open")))
}
