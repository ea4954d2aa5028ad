//! A session gets a message twice only if its publisher has repeated it at QoS 1. This holds at whatever QoS the message is
//! delivered. Wills are sent at QoS 2; a broker may repeat one to a subscription at QoS 0, and no history has that.
//!
//! A QoS 1 delivery may come again under its packet id: `dup` judges that.

use std::collections::{BTreeMap, BTreeSet};

use covey_codec::QoS;

use super::{Counts, Verdict, count};
use crate::{Event, SessionId};

pub(super) fn check(events: &[Event], judged: &mut Counts) -> Verdict {
    let (mut excused, mut repeated_at_qos_2, mut packets) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
    for event in events {
        let (receiver, copy) = match event {
            Event::Repeated { message, qos } => {
                if *qos == QoS::ExactlyOnce { &mut repeated_at_qos_2 } else { &mut excused }.insert(*message);
                continue;
            }
            Event::Delivered { session, received, is_new: true } => (*session, received),
            Event::Displayed { connection, received } => (SessionId::Transient(*connection), received),
            _ => continue,
        };
        if copy.retain || excused.contains(&copy.message) {
            continue;
        }
        if repeated_at_qos_2.contains(&copy.message) {
            count(judged, "copies of repeated QoS 2 publishes");
        }
        // A subscription whose QoS rises from 0 may get a copy of each kind (docs/conformance.md).
        let first = packets.insert((receiver, copy.message, copy.qos == QoS::AtMostOnce), copy.packet);
        if first.is_some_and(|packet| copy.qos != QoS::AtLeastOnce || packet != copy.packet) {
            return Err(format!("{receiver:?} got message {} twice", copy.message));
        }
    }
    Ok(())
}
