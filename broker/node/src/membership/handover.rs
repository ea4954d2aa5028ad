//! Handover of leaderships by a node that cannot serve all others; one task per node (docs/adr/0070-partial-failures.md).
//!
//! Raft keeps a leader that a majority follows, also if another node cannot call it, if its disk hangs, or if it is too far behind
//! in meta to answer a SUBSCRIBE. Invariant: by its own reports a successor has none of these reasons to pass the leadership on. A
//! member that is down, a cluster without leases, and writes that hang on all disks therefore move nothing.
//!
//! Meta has its own rule, because a node that cannot call its leader loses its lease.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use covey_supervise::sleep_period;
use covey_types::{GroupId, NodeId};
use futures::StreamExt as _;
use futures::future::join3;
use futures::stream::FuturesUnordered;
use tracing::{debug, info};

use super::{Membership, voters_of};
use crate::lease::Report;
use crate::network::Reports;

/// Number of rounds in the length of a lease.
const ROUNDS_PER_LEASE: u32 = 6;
/// Consecutive rounds for which a reason must last. Meta then moves before the leases of the others end.
const ROUNDS: u32 = 3;
/// Rounds without a lease after which that alone is a reason. On a saturated network leases lapse for a second, and a new leader
/// makes all nodes send their messages again.
const UNLEASED_ROUNDS: u32 = 2 * ROUNDS_PER_LEASE;

/// Reason for a handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    HungDisk,
    NoLease,
    /// Calls to or from another node fail.
    CutOff,
}

/// Members that can serve all nodes with a lease, each with the number of consecutive rounds that showed it.
#[derive(Debug, Default)]
struct Successors(BTreeMap<NodeId, u32>);

impl Successors {
    /// Takes in a round of reports, and returns the members that can lead and are linked to all `leased` nodes.
    fn after(&mut self, reports: &Reports, leased: &[NodeId]) -> Vec<NodeId> {
        let former = std::mem::take(&mut self.0);
        for (node, report) in reports {
            if report.as_ref().is_some_and(|report| report.can_lead) && is_linked_to_all(reports, *node, leased) {
                self.0.insert(*node, former.get(node).map_or(1, |rounds| rounds.saturating_add(1)));
            }
        }
        self.0.iter().filter(|(_, rounds)| **rounds >= ROUNDS).map(|(node, _)| *node).collect()
    }
}

impl Membership {
    /// Never returns. The parts run beside each other, since a transfer or a silent member can take seconds.
    pub(crate) async fn hand_over_when_unfit(self: Arc<Self>) {
        join3(self.watch_disk(), self.watch_meta(), self.watch_other_groups()).await;
    }

    async fn next_round(&self) {
        sleep_period(self.node.config.fence.lease / ROUNDS_PER_LEASE).await;
    }

    async fn watch_disk(&self) {
        loop {
            self.next_round().await;
            self.disk.lock().look(self.identity.log());
        }
    }

    /// Hands meta over when no other node calls, or when the disk keeps this node from applying it. A hung disk alone is no reason:
    /// meta writes little, and as a follower this node would hold up all SUBACKs until its lease has expired.
    async fn watch_meta(&self) {
        let mut uncalled = 0;
        loop {
            self.next_round().await;
            let (is_called, leads) = (self.node.network.take_called(), self.node.leads(GroupId::META));
            uncalled = if is_called || !leads { 0 } else { uncalled + 1 };
            if uncalled >= ROUNDS {
                uncalled = 0;
                self.hand_over_uncalled_meta().await;
            } else if leads && !self.node.has_lease() && self.disk.lock().hangs() {
                let successors = members(&self.ask_all().await, |report| report.can_lead);
                self.hand_over(GroupId::META, &successors, Reason::HungDisk).await;
            }
        }
    }

    async fn hand_over_uncalled_meta(&self) {
        let reports = self.ask_all().await;
        // A silent member delays the reports.
        if self.node.network.take_called() {
            return;
        }
        let mut successors = members(&reports, |report| report.can_lead);
        if successors.is_empty() {
            // They get their next leases only from another leader.
            successors = members(&reports, |_| true);
        }
        self.hand_over(GroupId::META, &successors, Reason::CutOff).await;
    }

    /// Hands the shards and the retained group over when there is a [`Reason`] and a successor.
    async fn watch_other_groups(&self) {
        let (mut successors, mut unleased) = (Successors::default(), 0);
        // The rounds go on meanwhile. A node that no other can call waits seconds for news of its successor, and the voters of
        // another group may qualify only in the next round.
        let (mut transfers, mut under_way) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let mut round = pin!(self.look_for_successors(&mut successors, &mut unleased));
            let found = loop {
                tokio::select! {
                    biased;
                    Some(group) = transfers.next() => under_way.remove(&group),
                    found = &mut round => break found,
                };
            };
            let Some((reason, found)) = found else { continue };
            for group in self.led_besides_meta().filter(|group| under_way.insert(*group)) {
                let found = found.clone();
                transfers.push(async move {
                    self.hand_over(group, &found, reason).await;
                    group
                });
            }
        }
    }

    fn led_besides_meta(&self) -> impl Iterator<Item = GroupId> {
        self.node.groups_led().filter(|group| *group != GroupId::META)
    }

    /// Runs the next round, and returns the reason for a handover with the successors; `None` if there is no reason. `unleased`
    /// counts the consecutive rounds without a lease.
    async fn look_for_successors(
        &self,
        successors: &mut Successors,
        unleased: &mut u32,
    ) -> Option<(Reason, Vec<NodeId>)> {
        self.next_round().await;
        *unleased = if self.node.has_lease() { 0 } else { unleased.saturating_add(1) };
        let is_due =
            self.led_besides_meta().next().is_some() && (self.own_reason(*unleased).is_some() || self.suspects_a_cut());
        let surveyed = if is_due { self.survey(*unleased).await } else { None };
        let Some((reason, reports)) = surveyed else {
            *successors = Successors::default();
            return None;
        };
        let found = successors.after(&reports, &self.nodes_to_serve(&reports));
        debug!(?reason, ?reports, ?found, "looked for successors");
        Some((reason, found))
    }

    /// Returns the reason that this node knows without asking, after so many rounds without a lease.
    fn own_reason(&self, unleased: u32) -> Option<Reason> {
        if self.disk.lock().hangs() {
            return Some(Reason::HungDisk);
        }
        (unleased > UNLEASED_ROUNDS && !self.node.has_lease()).then_some(Reason::NoLease)
    }

    /// Returns whether a leased node has not answered or not called for half a lease.
    fn suspects_a_cut(&self) -> bool {
        let (node, within) = (&self.node, self.node.config.fence.lease / 2);
        let heard = node.router.peers.heard(within);
        let is_silent = |other: NodeId| !heard.contains(&other) || !node.incoming.is_called_by(other, within);
        node.lease.leased().into_iter().any(|other| other != node.id() && is_silent(other))
    }

    /// Returns the reason for a handover and a round of reports, with that of this node; `None` if there is no reason.
    async fn survey(&self, unleased: u32) -> Option<(Reason, Reports)> {
        // A question to any other node would delay each round by its timeout.
        let mut reports = self.node.network.reports_of(self.report().reaches, self.node.config.fence.lease / 3).await;
        reports.insert(self.node.id(), Some(self.report()));
        let is_cut_off = !is_linked_to_all(&reports, self.node.id(), &self.node.lease.leased());
        Some((self.own_reason(unleased).or_else(|| is_cut_off.then_some(Reason::CutOff))?, reports))
    }

    /// Returns the nodes to which a successor must be linked.
    fn nodes_to_serve(&self, reports: &Reports) -> Vec<NodeId> {
        if !self.node.has_lease() {
            // The last grant is outdated.
            return members(reports, |report| report.can_lead);
        }
        let (own, mut leased) = (self.node.id(), self.node.lease.leased());
        if members(reports, |report| report.reaches.contains(&own)).is_empty() {
            // No node can call this one, so none would qualify.
            leased.retain(|node| *node != own);
        }
        leased
    }

    async fn ask_all(&self) -> Reports {
        self.node.network.reports(self.node.config.fence.lease / 3).await
    }

    /// Transfers a leadership to one of the successors that are and stay voters, if possible to one that is in sync.
    async fn hand_over(&self, group: GroupId, successors: &[NodeId], reason: Reason) {
        let ((wanted, _), status) = (voters_of(group, &self.node.roster()), self.node.group_status(group));
        let mut voters = successors.to_vec();
        voters.retain(|node| wanted.contains_key(node) && status.voters.contains_key(node));
        // This node cannot store its vote. Without a majority of others, a slow group would have no leader at all.
        if reason == Reason::HungDisk && voters.len() * 2 <= status.voters.len() {
            return;
        }
        // The groups are spread, or the load that has slowed this node down would all go to another one.
        let Some(first) = usize::from(group.get()).checked_rem(voters.len()) else { return };
        voters.rotate_left(first);
        let behind = self.node.voters_behind().remove(&group).unwrap_or_default();
        let Some(successor) = voters.into_iter().min_by_key(|node| behind.contains(node)) else { return };
        info!(%group, %successor, ?reason, "handing the leadership over, because this node cannot serve all others");
        if let Err(error) = self.node.transfer_leader(group, successor).await {
            debug!(%group, %error, "leadership not transferred");
        }
    }
}

/// Returns whether a node and each of the `others` can call each other, as far as the reports tell.
fn is_linked_to_all(reports: &Reports, node: NodeId, others: &[NodeId]) -> bool {
    let calls =
        |from, to| reports.get(&from).and_then(Option::as_ref).is_none_or(|report| report.reaches.contains(&to));
    others.iter().all(|other| *other == node || (calls(node, *other) && calls(*other, node)))
}

/// Returns the members that have answered with such a report.
fn members(reports: &Reports, holds: impl Fn(&Report) -> bool) -> Vec<NodeId> {
    reports.iter().filter(|(_, report)| report.as_ref().is_some_and(&holds)).map(|(node, _)| *node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeId = NodeId::new(3);
    const FAR: NodeId = NodeId::new(1);
    const NEAR: NodeId = NodeId::new(2);

    fn report(can_lead: bool, reaches: &[NodeId]) -> Report {
        Report { can_lead, reaches: reaches.to_vec(), ..Report::default() }
    }

    #[test]
    fn either_end_can_report_a_cut_but_a_late_report_shows_none() {
        let cases = [(FAR, Some(OWN), true), (FAR, None, true), (FAR, Some(NEAR), false), (NEAR, Some(OWN), false)];
        for (own, far, expected) in cases {
            let reports = [(OWN, Some(report(true, &[own]))), (FAR, far.map(|node| report(true, &[node])))].into();
            assert_eq!(is_linked_to_all(&reports, OWN, &[OWN, FAR]), expected, "{reports:?}");
        }
    }

    #[test]
    fn only_a_node_that_has_served_all_others_for_some_rounds_is_a_successor() {
        let mut successors = Successors::default();
        let mut round = |near: &Option<Report>| successors.after(&[(NEAR, near.clone())].into(), &[FAR, NEAR, OWN]);
        let fit = Some(report(true, &[FAR, OWN]));
        let unfit = [
            ("a member is down", Some(report(true, &[OWN]))),
            ("it would hand the group back", Some(report(true, &[FAR]))),
            ("it has no lease, or its disk hangs", Some(report(false, &[FAR, OWN]))),
            ("it does not answer", None),
            ("its version has no reports", Some(Report::default())),
        ];
        for (case, near) in unfit {
            assert!((0..10).all(|_| round(&near).is_empty()), "{case}");
            assert!((1..ROUNDS).all(|_| round(&fit).is_empty()), "{case}");
            assert_eq!(round(&fit), [NEAR], "{case}");
        }
    }
}
