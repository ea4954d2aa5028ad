//! Handover of leaderships by a node that is cut off from a part of the cluster; one task per node.
//!
//! Raft keeps a leader that a majority follows, also if another node cannot send to it. Invariant: a leadership moves only
//! from a node without a lease to one with a lease that does not hear it, or hears a member which it does not reach. A node
//! that is slow in applying, a start and a member that is down therefore move nothing.
//!
//! Meta is different, because its leader always gets a lease. It moves when no other node calls that leader any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_supervise::sleep_period;
use covey_types::{GroupId, NodeId};
use futures::future::join_all;
use tracing::{debug, info};

use super::{Membership, voters_of};
use crate::lease::Report;
use crate::network::Reports;

/// Consecutive rounds of reports that must name a successor before it gets a leadership.
const ROUNDS: u32 = 3;
/// Consecutive rounds without a call after which the leader of meta hands it over: the length of a lease.
const UNCALLED_ROUNDS: u32 = 6;

/// Members that are better connected than this node, each with the number of consecutive rounds that showed it.
#[derive(Debug, Default)]
struct Successors(BTreeMap<NodeId, u32>);

impl Successors {
    /// Takes in a round of reports, and returns the members that may take leaderships over from the node `own`.
    fn after(&mut self, reports: &Reports, own: NodeId) -> Vec<NodeId> {
        let is_unreached = |node: &NodeId| reports.get(node).is_some_and(Option::is_none);
        let is_better = |report: &Report| !report.reaches.contains(&own) || report.reaches.iter().any(is_unreached);
        let former = std::mem::take(&mut self.0);
        for (node, report) in reports {
            if report.as_ref().is_some_and(|report| report.has_lease && is_better(report)) {
                self.0.insert(*node, former.get(node).map_or(1, |rounds| rounds.saturating_add(1)));
            }
        }
        self.0.iter().filter(|(_, rounds)| **rounds >= ROUNDS).map(|(node, _)| *node).collect()
    }
}

impl Membership {
    /// Asks for reports while this node leads groups without a lease, and hands the groups over. Never returns.
    pub(crate) async fn hand_over_when_cut_off(self: Arc<Self>) {
        let lease = self.node.config.fence.lease;
        let (mut successors, mut uncalled) = (Successors::default(), 0);
        loop {
            sleep_period(lease / 6).await;
            let is_called = self.node.network.take_called();
            uncalled = if is_called || !self.node.leads(GroupId::META) { 0 } else { uncalled + 1 };
            if uncalled >= UNCALLED_ROUNDS {
                uncalled = 0;
                let reports = self.node.network.reports(lease / 3).await;
                let reached: Vec<NodeId> =
                    reports.into_iter().filter_map(|(node, report)| report.map(|_| node)).collect();
                self.hand_over(GroupId::META, &reached).await;
            }
            if self.groups_led_without_lease().is_empty() {
                successors = Successors::default();
                continue;
            }
            let found = successors.after(&self.node.network.reports(lease / 3).await, self.node.id());
            join_all(self.groups_led_without_lease().into_iter().map(|group| self.hand_over(group, &found))).await;
        }
    }

    /// Leaves meta out: every node with a lease reaches its leader.
    fn groups_led_without_lease(&self) -> Vec<GroupId> {
        if self.node.has_lease() {
            return Vec::new();
        }
        self.node.groups_led().filter(|group| *group != GroupId::META).collect()
    }

    /// Transfers a leadership to the successor that lacks the fewest entries, among those that are and stay voters.
    async fn hand_over(&self, group: GroupId, successors: &[NodeId]) {
        let (wanted, _) = voters_of(group, &self.node.roster());
        let status = self.node.group_status(group);
        let voters = successors.iter().filter(|node| wanted.contains_key(node) && status.voters.contains_key(node));
        let lags = voters.filter_map(|node| Some((status.lag.get(node).copied().flatten()?, *node)));
        let Some((_, successor)) = lags.min() else { return };
        info!(%group, %successor, "handing the leadership over, because this node is cut off from another one");
        if let Err(error) = self.node.transfer_leader(group, successor).await {
            debug!(%group, %error, "leadership not transferred");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeId = NodeId::new(3);
    const FAR: NodeId = NodeId::new(1);
    const NEAR: NodeId = NodeId::new(2);

    fn report(has_lease: bool, reaches: &[NodeId]) -> Report {
        Report { has_lease, reaches: [reaches, &[OWN]].concat(), ..Report::default() }
    }

    #[test]
    fn only_a_cut_that_lasts_moves_a_leadership() {
        let round = |far, near| Reports::from([(FAR, far), (NEAR, near)]);
        let cut = round(None, Some(report(true, &[FAR])));
        let harmless = [
            ("this node is slow", round(Some(report(true, &[NEAR])), Some(report(true, &[FAR])))),
            ("a member is down", round(None, Some(report(true, &[])))),
            ("no node has a lease", round(None, Some(report(false, &[FAR])))),
            ("this node is alone", round(None, None)),
            ("a member has an earlier version", round(Some(Report::default()), Some(report(true, &[FAR])))),
        ];
        let mut successors = Successors::default();
        for (case, reports) in harmless {
            assert!((0..10).all(|_| successors.after(&reports, OWN).is_empty()), "{case}");
            assert!((1..ROUNDS).all(|_| successors.after(&cut, OWN).is_empty()), "{case}");
            assert_eq!(successors.after(&cut, OWN), [NEAR], "{case}");
        }
    }

    #[test]
    fn a_node_that_the_others_cannot_call_hands_over() {
        let deaf = |other| Some(Report { has_lease: true, reaches: vec![other], ..Report::default() });
        let (mut successors, reports) = (Successors::default(), Reports::from([(FAR, deaf(NEAR)), (NEAR, deaf(FAR))]));
        assert_eq!((0..ROUNDS).map(|_| successors.after(&reports, OWN)).last(), Some(vec![FAR, NEAR]));
    }
}
