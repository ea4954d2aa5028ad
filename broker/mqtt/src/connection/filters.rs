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
/// Bytes of memory that a filter takes here besides its text.
const FILTER_BYTES: usize = 96;

/// The state of a recorded filter.
#[derive(Debug)]
struct Requested {
    /// QoS that was requested on this connection; QoS 0 for a filter of a resumed session.
    qos: QoS,
    /// True if the session refused the last SUBSCRIBE for this filter.
    is_refused: bool,
}

/// The filters of a connection.
#[derive(Debug, Default)]
pub(super) struct Filters {
    requested: HashMap<MqttStr, Requested>,
    /// Number of shared subscriptions among them.
    shared: usize,
    /// Bytes of the filters.
    bytes: usize,
    /// Bytes of memory of those that are refused.
    refused_bytes: usize,
}

impl Filters {
    /// Notes the answer of the session. A refused filter stays recorded, and no limit of subscriptions counts it.
    pub(super) fn note_answer(&mut self, filter: &MqttStr, is_refused: bool) {
        let Some(requested) = self.requested.get_mut(filter.as_str()) else { return };
        match (std::mem::replace(&mut requested.is_refused, is_refused), is_refused) {
            (false, true) => self.refused_bytes += FILTER_BYTES + filter.len(),
            (true, false) => self.refused_bytes -= FILTER_BYTES + filter.len(),
            _ => {}
        }
    }

    /// Returns the bytes of memory that refused filters take.
    pub(super) fn refused_bytes(&self) -> usize {
        self.refused_bytes
    }

    /// Returns whether the filter is known, or may be added to at most `count` filters.
    pub(super) fn has_room_for(&self, filter: &MqttStr, count: usize) -> bool {
        let fits = self.requested.len() < count
            && self.bytes + filter.len() <= BYTES_MAX
            && (!is_shared(filter) || self.shared < SHARED_MAX);
        fits || self.requested.contains_key(filter.as_str())
    }

    pub(super) fn insert(&mut self, filter: MqttStr, qos: QoS) {
        match self.requested.entry(filter) {
            Entry::Occupied(known) => known.into_mut().qos = qos,
            Entry::Vacant(new) => {
                self.bytes += new.key().len();
                self.shared += usize::from(is_shared(new.key()));
                new.insert(Requested { qos, is_refused: false });
            }
        }
    }

    pub(super) fn remove(&mut self, filter: &MqttStr) {
        if let Some(requested) = self.requested.remove(filter.as_str()) {
            self.bytes -= filter.len();
            self.shared -= usize::from(is_shared(filter));
            self.refused_bytes -= if requested.is_refused { FILTER_BYTES + filter.len() } else { 0 };
        }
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
            filters.insert(share(number), QoS::AtLeastOnce);
        }
        assert!(!filters.has_room_for(&share(SHARED_MAX), 1000) && filters.has_room_for(&share(0), 1000));
        assert!(filters.has_room_for(&text(1, "a"), 1000));
        filters.remove(&share(1));
        assert!(filters.has_room_for(&share(SHARED_MAX), 1000));
        filters.to_vec().iter().for_each(|(filter, _)| filters.remove(filter));
        assert_eq!(filters.shared, 0);
    }

    #[test]
    fn a_filter_counts_as_refused_once_and_until_it_is_granted_or_removed() {
        let (mut filters, texts) = (Filters::default(), ["a", "b", "c"].map(|last| text(4, last)));
        for filter in texts.iter().chain(&texts) {
            filters.insert(filter.clone(), QoS::AtMostOnce);
            filters.note_answer(filter, true);
        }
        assert_eq!(filters.refused_bytes(), 3 * (FILTER_BYTES + 4));
        filters.note_answer(&texts[0], false);
        filters.remove(&texts[1]);
        filters.note_answer(&texts[1], true);
        filters.remove(&texts[2]);
        assert_eq!(filters.refused_bytes(), 0);
    }

    #[test]
    fn filters_are_bounded_in_number_and_in_bytes() {
        let mut filters = Filters::default();
        for last in ["a", "b"] {
            assert!(filters.has_room_for(&text(8, last), 2));
            filters.insert(text(8, last), QoS::AtMostOnce);
        }
        assert!(!filters.has_room_for(&text(8, "c"), 2) && filters.has_room_for(&text(8, "a"), 2));
        filters.insert(text(8, "c"), QoS::AtMostOnce);
        for number in 0..15 {
            filters.insert(text(65_535, &number.to_string()), QoS::AtMostOnce);
        }
        assert!(filters.has_room_for(&text(60_000, "d"), 1000) && !filters.has_room_for(&text(65_535, "d"), 1000));
        filters.remove(&text(65_535, "7"));
        filters.insert(text(65_535, "6"), QoS::AtLeastOnce);
        assert!(filters.to_vec().contains(&(text(65_535, "6"), QoS::AtLeastOnce)));
        assert_eq!(filters.bytes, 3 * 8 + 14 * 65_535);
    }
}
