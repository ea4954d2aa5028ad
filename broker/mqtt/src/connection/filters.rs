//! The filters that a connection has subscribed to, for the limits and for checks after a change of the rules.

use std::collections::HashMap;

use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, QoS};

/// Bytes of all filters of a connection. One filter can have 65,535.
const BYTES_MAX: usize = 1 << 20;
/// Shared subscriptions of a connection. Each has a message or more on its way to the client, so they are fewer than the
/// others.
const SHARED_MAX: usize = 64;
/// Bytes of memory that a filter takes here besides its text.
const FILTER_BYTES: usize = 96;

/// Filters with the QoS that was requested on this connection; QoS 0 for filters of a resumed session.
#[derive(Debug, Default)]
pub(super) struct Filters {
    requested: HashMap<MqttStr, QoS>,
    /// Number of shared subscriptions among them.
    shared: usize,
    /// Bytes of the filters.
    bytes: usize,
    /// Sum of [`memory`] of the filters that the session has refused, with repetitions and with those that were removed since.
    refused: usize,
}

/// Returns the bytes of memory that a recorded filter takes.
pub(super) fn memory(filter: &MqttStr) -> usize {
    FILTER_BYTES + filter.len()
}

impl Filters {
    /// Notes that the session has refused filters with this [`memory`]. They stay recorded, and no limit of subscriptions counts them.
    pub(super) fn note_refused(&mut self, bytes: usize) {
        self.refused = self.refused.saturating_add(bytes);
    }

    /// Returns an upper bound of the memory that refused filters take, in bytes.
    pub(super) fn refused_bytes(&self) -> usize {
        self.refused.min(self.bytes + FILTER_BYTES * self.requested.len())
    }

    /// Returns whether the filter is known, or may be added to at most `count` filters.
    pub(super) fn has_room_for(&self, filter: &MqttStr, count: usize) -> bool {
        let fits = self.requested.len() < count
            && self.bytes + filter.len() <= BYTES_MAX
            && (!is_shared(filter) || self.shared < SHARED_MAX);
        fits || self.requested.contains_key(filter.as_str())
    }

    pub(super) fn insert(&mut self, filter: MqttStr, qos: QoS) {
        let (length, shared) = (filter.len(), usize::from(is_shared(&filter)));
        if self.requested.insert(filter, qos).is_none() {
            self.bytes += length;
            self.shared += shared;
        }
    }

    pub(super) fn remove(&mut self, filter: &MqttStr) {
        if self.requested.remove(filter.as_str()).is_some() {
            self.bytes -= filter.len();
            self.shared -= usize::from(is_shared(filter));
        }
    }

    pub(super) fn to_vec(&self) -> Vec<(MqttStr, QoS)> {
        self.requested.iter().map(|(filter, qos)| (filter.clone(), *qos)).collect()
    }

    /// Removes and returns the filters that are not allowed.
    pub(super) fn revoke(&mut self, is_allowed: impl Fn(&MqttStr, QoS) -> bool) -> Vec<MqttStr> {
        let revoked = self.requested.extract_if(|filter, qos| !is_allowed(filter, *qos));
        let revoked: Vec<MqttStr> = revoked.map(|(filter, _)| filter).collect();
        self.bytes -= revoked.iter().map(MqttStr::len).sum::<usize>();
        self.shared -= revoked.iter().filter(|filter| is_shared(filter)).count();
        revoked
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
        filters.revoke(|_, _| false);
        assert_eq!(filters.shared, 0);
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
        assert_eq!(filters.revoke(|filter, qos| filter.len() > 8 && qos == QoS::AtMostOnce).len(), 4);
        assert_eq!(filters.bytes, 13 * 65_535);
    }
}
