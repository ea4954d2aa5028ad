//! The format level of the cluster: which entries all members can apply. After each start a node learns it from their reports, and
//! until then from the levels that its shards have stored.
//!
//! Invariant: a node proposes an entry of a level only after every member has run a version that reads it. An earlier
//! version would end at such an entry, or apply it differently. Only a first member that is down while its cluster is formed does
//! not count (docs/adr/0056-level-of-a-new-cluster.md). The level never falls, since there is no downgrade.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use covey_raft::{Fatal, StoreError};
use covey_types::GroupId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::Membership;
use crate::network::Reports;

/// Pause between two looks at the lease.
const LEASE_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which the level may stay below that of this version before a warning says so, and between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_mins(5);

/// Level that all members are known to have; cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct FormatLevel(Arc<Known>);

#[derive(Debug, Default)]
struct Known {
    level: AtomicU32,
    /// Set from the formation of the cluster on this node until another member has reported.
    is_new: AtomicBool,
    /// Cancelled when this node has taken in reports.
    asked: CancellationToken,
}

impl FormatLevel {
    /// Format level of this version; docs/design/replication.md lists what belongs to it. Versions without reports have 0.
    pub(crate) const OWN: u32 = covey_core::shard::CYCLING_OWNERS;
    /// Retained writes have exactly-once keys.
    pub(crate) const RETAINED_KEYS: u32 = 1;
    /// Shards apply `Operation::DropExpired`.
    pub(crate) const DROP_EXPIRED: u32 = 1;
    /// Shards apply `Operation::ForgetKeys`.
    pub(crate) const FORGET_KEYS: u32 = 2;
    /// Leaders read `ToShard::Publish`.
    pub(crate) const PUBLISH_FRAME: u32 = 3;
    /// Shards apply each claim once, and `Operation::Withdraw`.
    pub(crate) const ORDERED_CLAIMS: u32 = covey_core::shard::ORDERED_CLAIMS;
    /// Shards spread large work over entries, and store each subscription in a row of its own.
    pub(crate) const BOUNDED_ENTRIES: u32 = covey_core::shard::BOUNDED_ENTRIES;
    /// Shards apply `Operation::LimitQueues`.
    pub(crate) const QUEUE_LIMITS: u32 = 5;
    /// The retained group bounds the removal of expired messages by the bytes of their topics.
    pub(crate) const BOUNDED_EXPIRY: u32 = 7;
    /// Shards apply `Operation::Refuse`, and do not report the repetition of a QoS 2 publish as queued if it has matched nothing.
    pub(crate) const FINAL_REFUSALS: u32 = covey_core::shard::FINAL_REFUSALS;
    /// The retained group applies `Refusal::Final`.
    pub(crate) const FINAL_RETAINED_REFUSALS: u32 = covey_core::retained::FINAL_RETAINED_REFUSALS;
    /// Nodes answer `FromShard::Flush`, and leaders read `ToShard::Throttle`.
    pub(crate) const FLUSHES: u32 = 13;
    /// Retained writes have fencing tokens.
    pub(crate) const RETAINED_FENCES: u32 = 14;
    /// Shards apply `Operation::LimitUsers` and `Operation::JoinAs`.
    pub(crate) const USER_QUOTAS: u32 = covey_core::shard::USER_QUOTAS;
    /// Meta applies `Command::StoreHint`, and nodes deliver hints and keep their order.
    pub(crate) const HINTS: u32 = 17;
    /// Nodes read `FromShard::Qos0ToMany`.
    pub(crate) const QOS0_TO_MANY: u32 = 18;
    /// Leaders read `ToShard::Unsent`.
    pub(crate) const UNSENT: u32 = 19;
    /// Shards sweep old exactly-once keys, and the retained group applies `Entry::forget_through`.
    pub(crate) const RETENTION: u32 = covey_core::shard::SWEPT_KEYS;

    /// Checks that this version knows a level.
    ///
    /// # Errors
    /// Returns [`StoreError::NewerLevel`].
    pub(crate) fn check(level: u32) -> Result<(), StoreError> {
        if level > Self::OWN { Err(StoreError::NewerLevel { found: level, known: Self::OWN }) } else { Ok(()) }
    }

    /// Returns whether all members apply everything that this version can propose.
    pub(crate) fn is_current(&self) -> bool {
        self.is_at_least(Self::OWN)
    }

    /// Returns whether all members apply the entries of this level.
    pub(crate) fn is_at_least(&self, level: u32) -> bool {
        self.get() >= level
    }

    /// Notes a level that all members are known to have had.
    pub(crate) fn raise_to(&self, level: u32) {
        // Every shard calls this after it has applied entries. A write each time would move the cache line between the cores.
        if level > self.get() {
            self.0.level.fetch_max(level, Ordering::Relaxed);
        }
    }

    /// Returns the level. It can exceed [`OWN`](Self::OWN) on a node that was downgraded.
    pub(crate) fn get(&self) -> u32 {
        self.0.level.load(Ordering::Relaxed)
    }

    /// Notes that this node forms the cluster.
    pub(super) fn note_formation(&self) {
        self.0.is_new.store(true, Ordering::Relaxed);
    }

    /// Waits for the first reports, unless a shard has stored a level. Clients would get only the guarantees of level 0 until then.
    pub(crate) async fn until_known(&self) {
        if self.get() == 0 {
            self.0.asked.cancelled().await;
        }
    }

    /// Takes in the reports of all other members. What one of them has learnt before holds for members that are down.
    fn learn(&self, reports: &Reports) {
        let is_new = self.0.is_new.load(Ordering::Relaxed) && self.get() == 0;
        if is_new && !reports.is_empty() && reports.values().all(Option::is_none) {
            return;
        }
        let counted = reports.values().filter(|report| report.is_some() || !is_new);
        let levels = counted.map(|report| report.as_ref().map_or(0, |report| report.level));
        let learnt = reports.values().flatten().map(|report| report.cluster_level);
        self.raise_to(learnt.fold(levels.fold(Self::OWN, u32::min), u32::max));
        self.0.is_new.store(false, Ordering::Relaxed);
        self.0.asked.cancel();
    }
}

/// Returns the members that have not reported the level of this version.
fn behind(reports: &Reports) -> Vec<String> {
    let behind =
        reports.iter().filter(|(_, report)| report.as_ref().is_none_or(|report| report.level < FormatLevel::OWN));
    behind.map(|(node, _)| node.to_string()).collect()
}

impl Membership {
    /// Asks for reports until all members have the level of this version. A higher level is fatal: a node without a replica of a shard
    /// learns of it only here.
    pub(crate) async fn learn_format_level(self: Arc<Self>, fatal: Fatal) {
        let (node, lease) = (&self.node, self.node.config.fence.lease);
        let mut warn_at = Instant::now() + WARNING_INTERVAL;
        loop {
            // A node without a lease may not know all members yet.
            while !node.has_lease() {
                tokio::time::sleep(LEASE_INTERVAL).await;
            }
            let reports = node.network.reports(lease / 3).await;
            node.format_level.learn(&reports);
            if let Err(error) = FormatLevel::check(node.format_level.get()) {
                return fatal(GroupId::META, &error.to_string());
            }
            if node.format_level.is_current() {
                info!(format_level = FormatLevel::OWN, "all members read the entries of this version");
                return;
            }
            if Instant::now() >= warn_at {
                warn_at = Instant::now() + WARNING_INTERVAL;
                warn!(
                    format_level = node.format_level.get(),
                    members = ?behind(&reports),
                    "members are down or run an earlier version, so the cluster lacks guarantees of this one; complete \
                     the rollout, or start these members (docs/upgrade.md)"
                );
            }
            tokio::time::sleep(lease / 3).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use covey_types::NodeId;
    use futures::FutureExt as _;

    use super::*;
    use crate::lease::Report;

    const OWN: u32 = FormatLevel::OWN;

    #[test]
    fn the_warning_names_the_members_that_are_down_or_have_an_earlier_version() {
        let nodes = [1, 2, 3].map(NodeId::new);
        let reports = [Some(OWN), Some(OWN - 1), None].map(|level| Some(Report { level: level?, ..Report::default() }));
        assert_eq!(behind(&nodes.into_iter().zip(reports).collect()), [nodes[1].to_string(), nodes[2].to_string()]);
    }

    #[test]
    fn new_entries_wait_until_every_member_is_known_to_read_them() {
        let report = |level, cluster_level| Some(Report { level, cluster_level, ..Report::default() });
        let is_current = |one, other| {
            let level = FormatLevel::default();
            level.learn(&Reports::from([(NodeId::new(1), one), (NodeId::new(2), other)]));
            level.is_current()
        };
        assert!(!is_current(report(OWN, 0), report(0, 0)), "one has an earlier version");
        assert!(!is_current(report(OWN, 0), None), "one is down and may have an earlier version");
        assert!(is_current(report(OWN, 0), report(OWN, 0)));
        assert!(is_current(report(OWN, OWN), None), "the other one has seen its version");
    }

    #[test]
    fn a_new_cluster_takes_the_level_of_the_members_that_report_first() {
        let level = FormatLevel::default();
        level.note_formation();
        let learn = |one: Option<u32>| {
            let report = one.map(|level| Report { level, ..Report::default() });
            level.learn(&Reports::from([(NodeId::new(1), report), (NodeId::new(2), None)]));
            level.until_known().now_or_never().map(|()| level.get())
        };
        assert_eq!([None, Some(OWN - 1), Some(OWN)].map(learn), [None, Some(OWN - 1), Some(OWN - 1)]);
    }
}
