//! Decides which ends of connections follow the messages of a link when those are sent again.

use std::collections::BTreeSet;

use covey_core::shard::Operation;

/// The ends of broken connections, whose wills must not overtake their publishes.
///
/// An end keeps its place if a claim of the same client id waits too. The shard refuses the claim of another user until that end has
/// freed the id.
pub(super) struct LateEnds {
    claimed: BTreeSet<Box<str>>,
}

impl LateEnds {
    /// Collects the client ids that the waiting operations of one link claim.
    pub(super) fn among<'a>(waiting: impl Iterator<Item = &'a Operation>) -> Self {
        let client = |operation: &Operation| match operation {
            Operation::Claim(claim) => Some(claim.client.clone()),
            _ => None,
        };
        Self { claimed: waiting.filter_map(client).collect() }
    }

    pub(super) fn includes(&self, operation: &Operation) -> bool {
        matches!(operation, Operation::End(end) if end.may_wait() && !self.claimed.contains(&end.client))
    }
}

/// Returns the claim of a transient session.
#[cfg(test)]
pub(super) fn claim_of(client: &str) -> covey_core::shard::Claim {
    use covey_core::shard::{Claim, Limits};
    use covey_types::{ConnectionId, NodeEpoch, NodeId};
    let (client, principal) = (client.into(), "p".into());
    let (node, epoch, connection) = (NodeId::new(1), NodeEpoch::FIRST, ConnectionId::new(1));
    let limits = Limits { messages: 1, bytes: 1, subscriptions: 1 };
    Claim { client, principal, node, epoch, connection, clean_start: false, expiry: 0, will: None, limits }
}
