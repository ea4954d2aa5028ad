//! Requests and answers of the call `Renew`: a renewal goes to the meta leader, and an empty frame asks any node for its
//! [`Report`].

use covey_types::{NodeEpoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::frame::trailing;
use crate::usage::Usage;

/// From a node to the meta leader: asks for a lease, and tells how far the node has applied meta.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Renewal {
    /// The node.
    pub node: NodeId,
    /// Its epoch.
    pub epoch: NodeEpoch,
    /// Number of the renewal. The node remembers when it sent it and counts the lease from then. `None` asks for no
    /// lease: the node only tells `applied`, and is refused at once.
    #[serde(with = "covey_types::zero_is_none")]
    pub sequence: Option<u64>,
    /// Log index up to which the node has applied meta.
    pub applied: u64,
    /// Members that the node has heard within half a lease.
    pub reaches: Vec<NodeId>,
    /// Usage of the node's replicas; empty without a `sequence`.
    #[serde(skip_serializing_if = "Usage::is_empty", deserialize_with = "trailing")]
    pub usage: Usage,
}

/// Answer of the meta leader to a renewal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grant {
    /// Number of the renewal.
    #[serde(with = "covey_types::zero_is_none")]
    pub sequence: Option<u64>,
    /// The decision.
    pub verdict: Verdict,
    /// Highest usage among the other nodes that have asked for a lease lately; empty without a `sequence`.
    #[serde(skip_serializing_if = "Usage::is_empty", deserialize_with = "trailing")]
    pub usage: Usage,
}

/// Decision on a renewal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    /// The node holds a lease, counted from the time at which it sent the renewal.
    Granted {
        /// Commit index of meta: a new lease is used only when this is applied.
        commit: u64,
        /// All nodes that may hold a lease, this one included.
        leased: Vec<NodeId>,
        /// By the leader's count the node held no lease: it must prepare before it uses this one.
        anew: bool,
    },
    /// No lease now: the node is behind in meta, it and another node do not reach each other, or its epoch is being
    /// ended.
    Refused,
    /// The epoch is over, or the node is not a member.
    Ended,
}

/// What a node says about itself when another one asks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// It holds a valid lease, and its disk does not hang.
    pub can_lead: bool,
    /// Members that it can call: it has heard them within half a lease, or its connection for pings is open.
    pub reaches: Vec<NodeId>,
    /// Format level of its version.
    pub level: u32,
    /// Format level that it knows all members to have.
    pub cluster_level: u32,
    /// Revision of the access document that it enforces; 0 if it has none, or its version does not tell.
    #[serde(skip_serializing_if = "is_zero", deserialize_with = "trailing")]
    pub access_revision: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde prescribes the signature")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}
