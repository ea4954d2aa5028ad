//! The UNSUBSCRIBEs that a leader has queued. The applied state may not show them yet.

use std::collections::{BTreeMap, HashMap};

use covey_core::capacity::Shrink as _;
use covey_types::OwnerEpoch;

/// By connection that has sent an UNSUBSCRIBE in this term.
#[derive(Debug, Default)]
pub(in crate::shard::leader) struct Unsubscribes(HashMap<OwnerEpoch, OfConnection>);

/// The UNSUBSCRIBEs of a connection are numbered in the order of the log. One that is resent gets another number.
#[derive(Debug, Default)]
struct OfConnection {
    last_queued: u64,
    last_applied: u64,
    /// Filters of those in between, each with the last number that has it.
    pending: BTreeMap<Box<str>, u64>,
}

impl Unsubscribes {
    /// Notes an UNSUBSCRIBE of a connection that holds its session.
    pub(in crate::shard::leader) fn on_queued(&mut self, owner: OwnerEpoch, filters: &[Box<str>]) {
        let OfConnection { last_queued, pending, .. } = self.0.entry(owner).or_default();
        *last_queued += 1;
        pending.extend(filters.iter().map(|filter| (filter.clone(), *last_queued)));
    }

    /// Notes that the oldest pending UNSUBSCRIBE of the connection is applied.
    pub(in crate::shard::leader) fn on_applied(&mut self, owner: OwnerEpoch) {
        if let Some(OfConnection { last_applied, pending, .. }) = self.0.get_mut(&owner) {
            *last_applied += 1;
            pending.retain(|_, number| number > last_applied);
            pending.shrink_closely();
        }
    }

    /// Returns whether an UNSUBSCRIBE of the filter is not applied yet. No reading may begin then: its slices would follow the next
    /// SUBSCRIBE in the log and count for that one, although they were read before its route was confirmed.
    pub(super) fn is_pending(&self, owner: OwnerEpoch, filter: &str) -> bool {
        self.0.get(&owner).is_some_and(|connection| connection.pending.contains_key(filter))
    }

    /// Returns whether the connection has sent any. A later subscription must not inherit the position of a former one.
    pub(super) fn has_any(&self, owner: OwnerEpoch) -> bool {
        self.0.contains_key(&owner)
    }

    /// Forgets a connection that has lost its session.
    pub(super) fn close(&mut self, owner: OwnerEpoch) {
        self.0.remove(&owner);
        self.0.shrink_if_sparse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_is_pending_until_the_last_copy_of_its_unsubscribe_is_applied() {
        let (mut unsubscribes, owner) = (Unsubscribes::default(), OwnerEpoch::FIRST);
        for filter in ["resent", "other", "resent"] {
            unsubscribes.on_queued(owner, &[filter.into()]);
        }
        for expected in [[true, true], [true, false], [false, false]] {
            unsubscribes.on_applied(owner);
            assert_eq!(["resent", "other"].map(|filter| unsubscribes.is_pending(owner, filter)), expected);
        }
        assert!(unsubscribes.has_any(owner));
    }

    #[test]
    fn an_applied_unsubscribe_leaves_only_its_numbers() {
        let (mut unsubscribes, owner) = (Unsubscribes::default(), OwnerEpoch::FIRST);
        unsubscribes.on_queued(owner, &[]);
        unsubscribes.on_applied(owner);
        let churn = allocation_counter::measure(|| {
            unsubscribes.on_queued(owner, &["a".into()]);
            unsubscribes.on_applied(owner);
        });
        assert_eq!(churn.bytes_current, 0);
    }
}
