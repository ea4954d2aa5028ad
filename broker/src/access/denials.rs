//! The latest denials of this node, for `covey denials`.
//!
//! Refused CONNECTs have a ring of their own, so that strangers cannot displace the denials of users. Invariant: both rings
//! together have less than 3 MiB.

use std::collections::VecDeque;

use covey_contract::proto;
use covey_core::capacity::Shrink as _;
use covey_mqtt::connection::Denial;
use parking_lot::Mutex;

/// Denials in each ring.
const CAPACITY: usize = 1000;
/// Time for which a denial is kept, in milliseconds: a week.
const KEPT_MILLIS: i64 = 7 * 24 * 3600 * 1000;
/// Bytes that are kept of each text.
const TEXT_BYTES: usize = 256;

/// Two rings of denials.
#[derive(Debug, Default)]
pub struct Denials {
    connects: Mutex<VecDeque<proto::Denial>>,
    others: Mutex<VecDeque<proto::Denial>>,
}

impl Denials {
    /// Keeps a denial, in place of the oldest if its ring is full.
    pub fn record(&self, denial: Denial<'_>) {
        let cut = |text: &str| text.split_at(text.floor_char_boundary(TEXT_BYTES)).0.to_owned();
        let entry = proto::Denial {
            time: jiff::Timestamp::now().as_millisecond(),
            username: cut(denial.username),
            client_id: cut(denial.client_id),
            address: denial.peer.to_canonical().to_string(),
            action: denial.action.to_owned(),
            topic: cut(denial.topic),
            reason: cut(denial.reason),
        };
        let mut ring = if denial.action == Denial::CONNECT { self.connects.lock() } else { self.others.lock() };
        if ring.len() == CAPACITY {
            ring.pop_front();
        }
        ring.push_back(entry);
    }

    /// Forgets the denials that are older than a week.
    pub(super) fn release(&self, now: jiff::Timestamp) {
        for ring in [&self.connects, &self.others] {
            let mut ring = ring.lock();
            while ring.pop_front_if(|oldest| oldest.time + KEPT_MILLIS < now.as_millisecond()).is_some() {}
            ring.shrink_if_sparse();
        }
    }

    /// Returns the refused CONNECTs, then the other denials, each from the oldest on.
    pub fn to_vec(&self) -> Vec<proto::Denial> {
        [&self.connects, &self.others].into_iter().flat_map(|ring| ring.lock().clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::tests::PEER;

    #[test]
    fn strangers_neither_fill_the_memory_nor_displace_the_denials_of_users() {
        let (denials, long) = (Denials::default(), "部".repeat(20_000));
        let denial =
            Denial { username: &long, client_id: &long, peer: PEER, action: "publish", topic: &long, reason: &long };
        denials.record(denial);
        for number in 0..=CAPACITY {
            denials.record(Denial { action: Denial::CONNECT, client_id: &number.to_string(), ..denial });
        }
        let all = denials.to_vec();
        assert_eq!((all.len(), all[0].client_id.as_str()), (CAPACITY + 1, "1"));
        let proto::Denial { action, username, client_id, topic, reason, .. } = &all[CAPACITY];
        assert_eq!((action.as_str(), [username, client_id, topic, reason].map(String::len)), ("publish", [255; 4]));
    }

    #[test]
    fn denials_are_kept_for_a_week() {
        let denials = Denials::default();
        for action in [Denial::CONNECT, "publish"] {
            denials.record(Denial { username: "ann", client_id: "c", peer: PEER, action, topic: "t", reason: "" });
        }
        let left_after = |hours| {
            denials.release(jiff::Timestamp::now() + jiff::SignedDuration::from_hours(hours));
            denials.to_vec().len()
        };
        assert_eq!([167, 169].map(left_after), [2, 0]);
    }
}
