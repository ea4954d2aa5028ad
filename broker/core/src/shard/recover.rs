//! Continues a shard after a recovery, from a replica that may lack its last entries (docs/recovery.md).
//!
//! Clients, meta and other shards may have seen those entries. So nothing may depend on a number that the shard gives out again, or on
//! the end of an epoch that meta has missed.

use std::collections::BTreeMap;

use covey_types::{NodeEpoch, NodeId, OwnerEpoch};

use super::{Outcome, ShardState};
use crate::SKIPPED_EPOCHS;
use crate::rows::Rows;

impl ShardState {
    /// Applies [`Operation::Recover`](super::Operation::Recover).
    pub(super) fn recover(&mut self, rows: &mut dyn Rows) -> Outcome {
        // Other shards give out the numbers of wills and QoS 2 publishes again, which are no repetitions then.
        self.keys.shrink_to(0, self.header.time);
        // A client that has released a packet id does not do so again, and its next publish with that id would count as a repetition.
        self.forget_unreleased();
        for (node, epoch) in self.epochs_with_connections() {
            self.node_down(node, epoch, rows);
        }
        // A share refuses a connection whose owner epoch is below that of the member.
        let last = self.header.last_owner.map_or(0, OwnerEpoch::get);
        self.header.last_owner = Some(OwnerEpoch::new(last + SKIPPED_EPOCHS));
        Outcome::Done
    }

    /// Returns the last epoch of each node that holds a session or has a transient member of a share.
    fn epochs_with_connections(&self) -> BTreeMap<NodeId, NodeEpoch> {
        let holders = self.sessions.values().filter_map(|session| session.profile.holder);
        let members = self.shares.values().flat_map(|share| share.members.values());
        let mut last = BTreeMap::new();
        for (node, epoch) in
            holders.map(|holder| (holder.node, holder.epoch)).chain(members.filter_map(|member| member.bound_to))
        {
            last.entry(node).and_modify(|known: &mut NodeEpoch| *known = epoch.max(*known)).or_insert(epoch);
        }
        last
    }
}
