//! A DISCONNECT drops the will, and what was published before it is delivered although it has no answer.
//!
//! Both hold only for an [`Event::Disconnected`]. The messages are owed only if the node keeps its lease until the cluster has
//! settled, since no other node repeats them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Counts, Verdict, count, taken};
use crate::{ConnectionId, Event, MessageId};

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let got: BTreeSet<MessageId> = taken(events).map(|(_, received)| received.message).collect();
    let mut unanswered: BTreeMap<ConnectionId, &Vec<MessageId>> = BTreeMap::new();
    // The node may lose its lease before the client has read the close.
    let mut lapsed: BTreeSet<ConnectionId> = BTreeSet::new();
    for event in events {
        match event {
            Event::Disconnected { connection, messages } => {
                count(judged, "committed DISCONNECTs");
                if got.contains(connection) {
                    return Err(format!("the will of connection {connection} was published despite its DISCONNECT"));
                }
                unanswered.insert(*connection, messages);
            }
            Event::Lapsed { connection } => {
                lapsed.insert(*connection);
            }
            Event::Settled => {
                unanswered.retain(|connection, _| !lapsed.contains(connection));
                for message in std::mem::take(&mut unanswered).into_values().flatten() {
                    count(judged, "messages before DISCONNECT");
                    if !got.contains(message) {
                        return Err(format!("message {message} was sent before a DISCONNECT and is lost"));
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}
