//! QoS 2 is never delivered twice. Wills are sent at QoS 2, too.

use std::collections::BTreeSet;

use covey_codec::QoS;

use super::{Verdict, taken};
use crate::Event;

pub(super) fn check(events: &[Event]) -> Verdict {
    let mut seen = BTreeSet::new();
    for (session, received) in taken(events) {
        if received.qos == QoS::ExactlyOnce && !seen.insert((session, received.message)) {
            return Err(format!("{session:?} got message {} twice", received.message));
        }
    }
    Ok(())
}
