//! The routes of a shard as its leader has published them: those in this node's replica of meta, and the changes on their way.
//!
//! After the fence only this leader changes them, so it needs no copy. Invariant: a filter is in `changes` from the proposal of a change
//! until this node has applied it and, unless it removes the route, until all leased nodes have.

use std::collections::HashMap;
use std::sync::Arc;

use covey_codec::QoS;
use covey_core::capacity::Shrink as _;
use covey_core::shard::ShardState;
use covey_core::subscriptions::route_bytes;
use covey_types::{Knob, ShardId};

use super::Changes;
use crate::state::MetaReplica;

/// Charged bytes of the routes that a new leader compares with the subscriptions in one turn: about 4,000 short filters.
const COMPARED_BYTES: Knob<u64> = Knob::new(4 << 20, 16 << 10);

/// The published routes of one term.
pub(super) struct Published {
    shard: ShardId,
    meta: Arc<MetaReplica>,
    /// Number of the last change, or of the fence.
    order: u64,
    /// The newest change of each filter that has one on its way.
    changes: HashMap<Box<str>, Change>,
    /// True once all leased nodes have the routes of former leaders.
    is_fence_confirmed: bool,
}

#[derive(Debug, Clone, Copy)]
struct Change {
    /// `None` removes the route.
    qos: Option<QoS>,
    order: u64,
    /// QoS that all leased nodes have at least, whether or not they have applied the change.
    confirmed: Option<QoS>,
}

impl Published {
    /// Begins a term whose fence has the number `order`.
    pub(super) fn new(shard: ShardId, order: u64, meta: Arc<MetaReplica>) -> Self {
        Self { shard, meta, order, changes: HashMap::new(), is_fence_confirmed: false }
    }

    /// Returns the number of the last change, or of the fence.
    pub(super) fn order(&self) -> u64 {
        self.order
    }

    /// Returns the QoS of a route once the change in progress is committed.
    pub(super) fn qos(&self, filter: &str) -> Option<QoS> {
        self.changes.get(filter).map_or_else(|| self.meta.state.read().route(self.shard, filter), |change| change.qos)
    }

    /// Returns whether all leased nodes have the route that the filter needs. A filter without a subscription needs none.
    pub(super) fn is_confirmed(&self, filter: &str, state: &ShardState) -> bool {
        note_examined();
        state.route_qos(filter).is_none_or(|wanted| self.confirmed(filter) >= Some(wanted))
    }

    fn confirmed(&self, filter: &str) -> Option<QoS> {
        if let Some(change) = self.changes.get(filter) {
            return change.confirmed;
        }
        let meta = self.meta.state.read();
        // The routes of a later leader may be on this node only.
        let is_ours = self.is_fence_confirmed && meta.order_of(self.shard) <= self.order;
        meta.route(self.shard, filter).filter(|_| is_ours)
    }

    /// Notes the proposal of a change, and returns its number. From now on a node may have less than was confirmed.
    pub(super) fn on_proposed(&mut self, changes: &Changes) -> u64 {
        for (filter, qos) in changes {
            let change = Change { qos: *qos, order: self.order + 1, confirmed: self.confirmed(filter).min(*qos) };
            self.changes.insert(filter.clone(), change);
        }
        self.order += 1;
        self.order
    }

    /// Notes that this node has applied the last change, which has removed these routes.
    pub(super) fn on_removed(&mut self, removed: &[Box<str>]) {
        self.forget(self.order, removed);
    }

    /// Notes that all leased nodes have applied the fence or the change with this number. Returns whether that confirms the routes of
    /// former leaders too.
    pub(super) fn on_confirmed(&mut self, order: u64, added: &[Box<str>]) -> bool {
        self.forget(order, added);
        !std::mem::replace(&mut self.is_fence_confirmed, true)
    }

    /// Removes the changes of these filters, except those that were changed again.
    fn forget(&mut self, order: u64, filters: &[Box<str>]) {
        for filter in filters {
            if self.changes.get(filter).is_some_and(|change| change.order == order) {
                self.changes.remove(filter);
            }
        }
        self.changes.shrink_if_sparse();
    }

    /// Compares some routes in meta with the subscriptions, from the filter `first` on. Returns the filters that differ, and the one
    /// with which the next call begins; `None` after the last.
    pub(super) fn compare(&self, first: &str, state: &ShardState) -> (Vec<Box<str>>, Option<Box<str>>) {
        let meta = self.meta.state.read();
        let (mut routes, mut wanted) =
            (meta.routes_from(self.shard, first).peekable(), state.routes_from(first).peekable());
        let (mut differing, mut bytes) = (Vec::new(), 0);
        while let Some(&(filter, _)) = routes.peek().into_iter().chain(wanted.peek()).min() {
            if bytes >= COMPARED_BYTES.get() {
                return (differing, Some(filter.into()));
            }
            note_examined();
            bytes += route_bytes(filter);
            let is_next = |(other, _): &(&str, QoS)| *other == filter;
            if routes.next_if(is_next) != wanted.next_if(is_next) {
                differing.push(filter.into());
            }
        }
        (differing, None)
    }

    /// Returns the number of changes for which it has room.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.changes.capacity()
    }
}

/// Lets tests count the filters that a turn examines.
fn note_examined() {
    #[cfg(test)]
    super::tests::EXAMINED.set(super::tests::EXAMINED.get() + 1);
}
