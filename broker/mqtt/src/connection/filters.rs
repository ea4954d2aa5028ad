//! The filters that a connection has subscribed to, for the limits and for checks after a change of the rules.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, QoS};

/// Bytes of all filters of a connection. One filter can have 65,535.
const BYTES_MAX: usize = 1 << 20;
/// Shared subscriptions of a connection. Each has a message or more on its way to the client, so they are fewer than the
/// others.
const SHARED_MAX: usize = 64;

/// The state of a recorded filter.
#[derive(Debug)]
struct Requested {
    /// QoS that was requested on this connection; QoS 0 for a filter of a resumed session.
    qos: QoS,
    /// Number of the request that has recorded it. Earlier ones were followed by its removal.
    first: u64,
    /// Number of the last request for it; `None` once the session has granted one.
    request: Option<u64>,
}

/// The filters of a connection.
#[derive(Debug, Default)]
pub(super) struct Filters {
    requested: HashMap<MqttStr, Requested>,
    /// Number of shared subscriptions among them.
    shared: usize,
    /// Bytes of the filters.
    bytes: usize,
    /// Number of the last request.
    requests: u64,
}

impl Filters {
    /// Returns the filters of a session that is resumed.
    pub(super) fn resumed(subscribed: Vec<MqttStr>) -> Self {
        let mut filters = Self::default();
        for filter in subscribed {
            let request = filters.request(filter.clone(), QoS::AtMostOnce);
            filters.note_answer(&filter, request, false);
        }
        filters
    }

    /// Notes the answer of the session; answers come in the order of their requests. A refused filter is forgotten, unless the session
    /// has it from before or a later request may add it.
    pub(super) fn note_answer(&mut self, filter: &MqttStr, request: u64, is_refused: bool) {
        let Some(requested) = self.requested.get_mut(filter.as_str()).filter(|known| known.first <= request) else {
            return;
        };
        if !is_refused {
            requested.request = None;
        } else if requested.request == Some(request) {
            self.remove(filter);
        }
    }

    /// Returns whether the filter is known, or may be added to at most `count` filters.
    pub(super) fn has_room_for(&self, filter: &MqttStr, count: usize) -> bool {
        let fits = self.requested.len() < count
            && self.bytes + filter.len() <= BYTES_MAX
            && (!is_shared(filter) || self.shared < SHARED_MAX);
        fits || self.requested.contains_key(filter.as_str())
    }

    /// Records a filter before the session gets it. Returns the number of this request.
    pub(super) fn request(&mut self, filter: MqttStr, qos: QoS) -> u64 {
        self.requests += 1;
        match self.requested.entry(filter) {
            Entry::Occupied(known) => {
                let known = known.into_mut();
                (known.qos, known.request) = (qos, known.request.and(Some(self.requests)));
            }
            Entry::Vacant(new) => {
                self.bytes += new.key().len();
                self.shared += usize::from(is_shared(new.key()));
                new.insert(Requested { qos, first: self.requests, request: Some(self.requests) });
            }
        }
        self.requests
    }

    pub(super) fn remove(&mut self, filter: &MqttStr) {
        if self.requested.remove(filter.as_str()).is_some() {
            self.bytes -= filter.len();
            self.shared -= usize::from(is_shared(filter));
            // No limit counts the room that is left.
            self.requested.shrink_to(4 * self.requested.len());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requested.is_empty()
    }

    pub(super) fn to_vec(&self) -> Vec<(MqttStr, QoS)> {
        self.requested.iter().map(|(filter, requested)| (filter.clone(), requested.qos)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(length: usize, last: &str) -> MqttStr {
        MqttStr::try_from(format!("{}{last}", "x".repeat(length - last.len()))).unwrap()
    }

    #[test]
    fn shared_subscriptions_have_a_bound_of_their_own() {
        let mut filters = Filters::default();
        let share = |number| MqttStr::try_from(format!("$share/g/{number}")).unwrap();
        for number in 0..SHARED_MAX {
            assert!(filters.has_room_for(&share(number), 1000));
            filters.request(share(number), QoS::AtLeastOnce);
        }
        assert!(!filters.has_room_for(&share(SHARED_MAX), 1000) && filters.has_room_for(&share(0), 1000));
        assert!(filters.has_room_for(&text(1, "a"), 1000));
        filters.remove(&share(1));
        assert!(filters.has_room_for(&share(SHARED_MAX), 1000));
        filters.to_vec().iter().for_each(|(filter, _)| filters.remove(filter));
        assert_eq!(filters.shared, 0);
    }

    #[test]
    fn a_refused_filter_is_forgotten_unless_the_session_has_it_or_may_get_it() {
        let [resumed, new, again] = ["a", "b", "c"].map(|last| text(4, last));
        let mut filters = Filters::resumed(vec![resumed.clone()]);
        let requests =
            [&resumed, &new, &again].map(|filter| (filter, filters.request(filter.clone(), QoS::AtMostOnce)));
        filters.remove(&again);
        let last = filters.request(again.clone(), QoS::AtMostOnce);
        for (filter, request) in requests {
            filters.note_answer(filter, request, *filter != again);
        }
        assert!(filters.requested.len() == 2 && !filters.requested.contains_key(&new));
        filters.note_answer(&again, last, true);
        assert_eq!(filters.to_vec(), [(resumed, QoS::AtMostOnce)]);
    }

    #[test]
    fn filters_are_bounded_in_number_and_in_bytes() {
        let mut filters = Filters::default();
        for last in ["a", "b"] {
            assert!(filters.has_room_for(&text(8, last), 2));
            filters.request(text(8, last), QoS::AtMostOnce);
        }
        assert!(!filters.has_room_for(&text(8, "c"), 2) && filters.has_room_for(&text(8, "a"), 2));
        filters.request(text(8, "c"), QoS::AtMostOnce);
        for number in 0..15 {
            filters.request(text(65_535, &number.to_string()), QoS::AtMostOnce);
        }
        assert!(filters.has_room_for(&text(60_000, "d"), 1000) && !filters.has_room_for(&text(65_535, "d"), 1000));
        filters.remove(&text(65_535, "7"));
        filters.request(text(65_535, "6"), QoS::AtLeastOnce);
        assert!(filters.to_vec().contains(&(text(65_535, "6"), QoS::AtLeastOnce)));
        assert_eq!(filters.bytes, 3 * 8 + 14 * 65_535);
    }
}
