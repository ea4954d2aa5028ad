//! An acknowledged message stays in its share until a member acknowledges it, and only its first delivery lacks DUP.
//!
//! A share is owed a message if it has a durable member from before the PUBLISH until the cluster has settled. The members may
//! change meanwhile. Each topic of a history has at most one share.

use std::collections::{BTreeMap, BTreeSet};

use covey_codec::QoS;
use covey_codec::topic::split_shared;

use super::{Counts, Verdict, count};
use crate::{Event, MessageId, SessionId};

/// A share, since it last had no durable member.
#[derive(Debug, Default)]
struct Share {
    /// Durable sessions between their SUBACK and their next request for the share.
    members: BTreeSet<SessionId>,
    /// Messages that were published while it had one.
    messages: BTreeSet<MessageId>,
}

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    all_are_completed(events, judged)?;
    repetitions_have_dup(events, judged)
}

fn all_are_completed(events: &[Event], judged: &mut Counts) -> Verdict {
    let mut shares: BTreeMap<&str, Share> = BTreeMap::new();
    let (mut requests, mut acknowledged, mut completed) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
    for event in events {
        match event {
            Event::Requested { session: session @ SessionId::Durable(_), filter, subscribe } => {
                let topic = split_shared(filter).map(|(_, topic)| topic);
                requests.insert(session, topic.filter(|_| *subscribe));
                if let Some(share) = topic.and_then(|topic| shares.get_mut(topic)) {
                    share.members.remove(session);
                }
                shares.retain(|_, share| !share.members.is_empty());
            }
            Event::Confirmed { session } => {
                if let Some(topic) = requests.remove(session).flatten() {
                    shares.entry(topic).or_default().members.insert(*session);
                }
            }
            Event::Published { message, topic, .. } => {
                if let Some(share) = shares.get_mut(topic.as_str()) {
                    share.messages.insert(*message);
                }
            }
            Event::Acknowledged { message } => drop(acknowledged.insert(*message)),
            Event::SharedCompleted { message } => drop(completed.insert(*message)),
            Event::Settled => {
                let messages = shares.values_mut().flat_map(|share| std::mem::take(&mut share.messages));
                for message in messages.filter(|message| acknowledged.contains(message)) {
                    count(judged, "messages owed to shares");
                    if !completed.contains(&message) {
                        return Err(format!("no member has acknowledged message {message}"));
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn repetitions_have_dup(events: &[Event], judged: &mut Counts) -> Verdict {
    // A share may have a QoS 1 message twice if its publisher has repeated it.
    let (mut repeated, mut without_dup) = (BTreeSet::new(), BTreeSet::new());
    for event in events {
        match event {
            Event::Repeated { message, qos: QoS::AtLeastOnce } => drop(repeated.insert(message)),
            Event::SharedDelivered { dup: true, .. } => count(judged, "repeated deliveries of shares"),
            Event::SharedDelivered { message, .. } if !without_dup.insert(message) && !repeated.contains(message) => {
                return Err(format!("members got message {message} twice without DUP"));
            }
            _ => {}
        }
    }
    Ok(())
}
