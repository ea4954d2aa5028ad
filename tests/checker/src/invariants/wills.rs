//! The will of a connection is published if the connection has ended, and only then. Those that end with DISCONNECT are left to
//! `disconnect`. A will may arrive before the end is recorded: a client learns late that its node has lost the lease.

use std::collections::BTreeSet;

use super::{Counts, Verdict, count, taken};
use crate::Event;

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let published: BTreeSet<_> = taken(events).map(|(_, received)| received.message).collect();
    let (mut ended, mut disconnecting) = (BTreeSet::new(), BTreeSet::new());
    for event in events.iter().rev() {
        match event {
            Event::Closed { connection } | Event::Abandoned { connection } => {
                ended.insert(connection);
            }
            Event::Disconnecting { connection } => {
                disconnecting.insert(connection);
            }
            Event::Connected { connection, has_will: true, .. } if !disconnecting.contains(connection) => {
                match (ended.contains(connection), published.contains(connection)) {
                    (true, true) => count(judged, "owed wills"),
                    (true, false) => return Err(format!("connection {connection} has ended without its will")),
                    (false, true) => {
                        return Err(format!("connection {connection} lives and its will was published"));
                    }
                    (false, false) => {}
                }
            }
            _ => {}
        }
    }
    Ok(())
}
