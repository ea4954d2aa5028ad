//! A will reaches each transient session that has subscribed before the will was due, unless the session ends first.
//!
//! Clients see neither when a will is due nor when its leader is done with it. So a session is owed the will only if its SUBACK
//! came before the CONNECT with that will, and if it still has its connection and its subscription at a later [`Event::Settled`].

use std::collections::{BTreeMap, BTreeSet};

use super::{Counts, Verdict, count};
use crate::{ConnectionId, Event, SessionId};

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    // For each subscription in force, the wills that were left since its SUBACK and are not judged yet.
    let mut watched: BTreeMap<(ConnectionId, &String), Vec<ConnectionId>> = BTreeMap::new();
    let mut requests = BTreeMap::new();
    let (mut accepted, mut ended, mut got) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for event in events {
        match event {
            Event::Requested { session: SessionId::Transient(watcher), filter, subscribe } => {
                watched.remove(&(*watcher, filter));
                requests.insert(*watcher, subscribe.then_some(filter));
            }
            Event::Confirmed { session: SessionId::Transient(watcher) } => {
                watched.extend(requests.remove(watcher).flatten().map(|filter| ((*watcher, filter), Vec::new())));
            }
            Event::WillLeft { connection, filter } => {
                for (_, wills) in watched.iter_mut().filter(|((_, wanted), _)| *wanted == filter) {
                    wills.push(*connection);
                }
            }
            Event::Connected { connection, .. } => {
                accepted.insert(*connection);
            }
            Event::Disconnecting { connection } => {
                accepted.remove(connection);
            }
            Event::Closed { connection } | Event::Abandoned { connection } => {
                // Without a CONNACK the claim may never have been committed, or been withdrawn with its will.
                ended.extend(accepted.take(connection));
                watched.retain(|(watcher, _), _| watcher != connection);
            }
            Event::Delivered { session: SessionId::Transient(watcher), received, .. } => {
                got.insert((*watcher, received.message));
            }
            Event::Settled => {
                for ((watcher, _), wills) in &mut watched {
                    for will in wills.extract_if(.., |will| ended.contains(&*will)) {
                        count(judged, "wills owed to transient sessions");
                        if !got.contains(&(*watcher, will)) {
                            return Err(format!("connection {watcher} never got the will of connection {will}"));
                        }
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}
