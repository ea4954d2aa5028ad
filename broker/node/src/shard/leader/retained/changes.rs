//! The SUBSCRIBEs and UNSUBSCRIBEs that a leader has queued. The applied state may not show them yet.

use std::collections::{BTreeMap, HashMap};

use covey_core::capacity::Shrink as _;
use covey_types::OwnerEpoch;

/// By connection that has a change which is not applied.
#[derive(Debug, Default)]
pub(in crate::shard::leader) struct Changes(HashMap<OwnerEpoch, OfConnection>);

/// The changes of a connection are numbered in the order of the log. One that is resent gets another number.
#[derive(Debug, Default)]
struct OfConnection {
    last_queued: u64,
    last_applied: u64,
    /// Filters whose readings those in between have ended, each with the last number that has it.
    pending: BTreeMap<Box<str>, u64>,
}

impl Changes {
    /// Notes a SUBSCRIBE of a connection that holds its session. `filters` are those that ask for all retained messages again.
    pub(in crate::shard::leader) fn on_subscribe<'a>(
        &mut self,
        owner: OwnerEpoch,
        filters: impl IntoIterator<Item = &'a str>,
    ) {
        self.0.entry(owner).or_default().queue(filters);
    }

    /// Notes an UNSUBSCRIBE of a connection that holds its session.
    pub(in crate::shard::leader) fn on_unsubscribe(&mut self, owner: OwnerEpoch, filters: &[Box<str>]) {
        self.0.entry(owner).or_default().queue(filters.iter().map(|filter| &**filter));
    }

    /// Notes that the oldest pending change of the connection is applied.
    pub(in crate::shard::leader) fn on_applied(&mut self, owner: OwnerEpoch) {
        let Some(OfConnection { last_queued, last_applied, pending }) = self.0.get_mut(&owner) else {
            return;
        };
        *last_applied += 1;
        pending.retain(|_, number| number > last_applied);
        pending.shrink_closely();
        if last_applied >= last_queued {
            self.close(owner);
        }
    }

    /// Returns whether a change of the filter is not applied yet. No reading may begin then: its slices would follow a later SUBSCRIBE in
    /// the log and count for that one, although they were read before its route was confirmed.
    pub(super) fn is_pending(&self, owner: OwnerEpoch, filter: &str) -> bool {
        self.0.get(&owner).is_some_and(|connection| connection.pending.contains_key(filter))
    }

    /// Forgets a connection.
    pub(super) fn close(&mut self, owner: OwnerEpoch) {
        self.0.remove(&owner);
        self.0.shrink_if_sparse();
    }
}

impl OfConnection {
    fn queue<'a>(&mut self, filters: impl IntoIterator<Item = &'a str>) {
        self.last_queued += 1;
        self.pending.extend(filters.into_iter().map(|filter| (filter.into(), self.last_queued)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_is_pending_until_the_last_copy_of_its_unsubscribe_is_applied() {
        let (mut changes, owner) = (Changes::default(), OwnerEpoch::FIRST);
        for filter in ["resent", "other", "resent"] {
            changes.on_unsubscribe(owner, &[filter.into()]);
        }
        for expected in [[true, true], [true, false], [false, false]] {
            changes.on_applied(owner);
            assert_eq!(["resent", "other"].map(|filter| changes.is_pending(owner, filter)), expected);
        }
        assert!(changes.0.is_empty());
    }

    #[test]
    fn a_filter_is_pending_until_its_last_subscribe_is_applied() {
        let (mut changes, owner) = (Changes::default(), OwnerEpoch::FIRST);
        for filter in [Some("a"), None, Some("a"), None] {
            changes.on_subscribe(owner, filter);
        }
        for expected in [true, true, false, false] {
            changes.on_applied(owner);
            assert_eq!(changes.is_pending(owner, "a"), expected);
        }
        assert!(changes.0.is_empty(), "a connection without pending changes takes no memory");
    }
}
