//! Handover of leaderships by a node that cannot serve all others; one task per node (docs/adr/0070-partial-failures.md).
//!
//! Raft keeps a leader that a majority follows, also if another node cannot call it, if its disk hangs, or if it is too far behind
//! in meta to answer a SUBSCRIBE. Invariant: by its own reports a successor has none of these reasons to pass the leadership on. A
//! member that is down, a cluster without leases, and writes that hang on all disks therefore move nothing.
//!
//! Meta has its own rules, because a node that cannot call its leader loses its lease. Where cuts leave no such successor, a leadership
//! goes to a voter with more links, so it does not come back (docs/adr/0076-lasting-partitions.md).

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use covey_supervise::sleep_period;
use covey_types::{GroupId, NodeId};
use futures::StreamExt as _;
use futures::future::join4;
use futures::stream::FuturesUnordered;
use tracing::{debug, info};

use super::{Membership, preferring, voters_of};
use crate::lease::Report;
use crate::network::Reports;

/// Number of rounds in the length of a lease.
const ROUNDS_PER_LEASE: u32 = 6;
/// Consecutive rounds for which a reason must last. Meta then moves before the leases of the others end.
const ROUNDS: u32 = 3;
/// Rounds without a lease after which that alone is a reason. On a saturated network leases lapse for a second, and a new leader
/// makes all nodes send their messages again.
const UNLEASED_ROUNDS: u32 = 2 * ROUNDS_PER_LEASE;
/// Rounds without a lease after which a node that has found no successor gives a group to a voter that is closer to one.
const STRANDED_ROUNDS: u32 = UNLEASED_ROUNDS + 2 * ROUNDS;
/// Members that the leader of meta must miss before it looks for a better one. One cut costs one lease wherever meta is.
const MISSED_MEMBERS: usize = 2;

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

/// What a round has shown to a node that has a reason for a handover.
#[derive(Debug)]
struct Survey {
    reason: Reason,
    reports: Reports,
    /// The [`Successors`].
    fit: Vec<NodeId>,
    /// This node has been without a lease for long, while others serve.
    is_stranded: bool,
    /// The members, as far as this node has applied meta.
    known: Vec<NodeId>,
}

impl Survey {
    /// Returns the voters to which the node `own` may hand a group.
    fn successors_among(&self, own: NodeId, voters: &[NodeId]) -> Vec<NodeId> {
        let fit = electable(&self.reports, &self.fit, voters);
        if !fit.is_empty() || !self.is_stranded {
            return fit;
        }
        // This node cannot ask those that have joined since it lost meta. They know more of meta than it does.
        let newer: Vec<_> = voters.iter().copied().filter(|voter| !self.known.contains(voter)).collect();
        if !newer.is_empty() {
            return newer;
        }
        // A voter with more links may reach one that is fit.
        better_linked(&self.reports, own, &electable(&self.reports, voters, voters), voters)
    }
}

impl Membership {
    /// Never returns. The parts run beside each other, since a transfer or a silent member can take seconds.
    pub(crate) async fn hand_over_when_unfit(self: Arc<Self>) {
        join4(self.watch_disk(), self.watch_meta(), self.watch_links_of_meta(), self.watch_other_groups()).await;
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
        let mut reports = self.ask_all().await;
        // A silent member delays the reports.
        if self.node.network.take_called() {
            return;
        }
        // A member may not have noticed yet that it cannot call this node, and so cannot ask for its vote.
        reports.values_mut().flatten().for_each(|report| report.reaches.retain(|node| *node != self.node.id()));
        self.hand_over_meta(self.electable_in_meta(&reports), &reports).await;
    }

    fn electable_in_meta(&self, reports: &Reports) -> Vec<NodeId> {
        let voters: Vec<_> = self.node.group_status(GroupId::META).voters.into_keys().collect();
        electable(reports, &voters, &voters)
    }

    /// Prefers a successor that can lead. The others may get their next leases only from another leader.
    async fn hand_over_meta(&self, successors: Vec<NodeId>, reports: &Reports) {
        let fit = members(reports, |report| report.can_lead);
        self.hand_over(GroupId::META, &preferring(successors, |node| fit.contains(node)), Reason::CutOff).await;
    }

    /// Hands meta over to a voter with more links. The members that miss its leader have no lease, and may be the majority of a shard.
    async fn watch_links_of_meta(&self) {
        let mut rounds = 0;
        loop {
            self.next_round().await;
            let misses_some = || self.silent(self.node.roster().nodes()).len() >= MISSED_MEMBERS;
            if !(self.node.leads(GroupId::META) && misses_some()) {
                rounds = 0;
                continue;
            }
            let (reports, members) = (self.ask_reached().await, self.node.roster().nodes().collect::<Vec<_>>());
            let better = better_linked(&reports, self.node.id(), &self.electable_in_meta(&reports), &members);
            rounds = if better.is_empty() { 0 } else { rounds + 1 };
            if rounds >= ROUNDS {
                rounds = 0;
                self.hand_over_meta(better, &reports).await;
            }
        }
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
            let Some(survey) = found else { continue };
            for group in self.led_besides_meta().filter(|group| under_way.insert(*group)) {
                let voters: Vec<_> = self.node.group_status(group).voters.into_keys().collect();
                let (found, reason) = (survey.successors_among(self.node.id(), &voters), survey.reason);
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

    /// Runs the next round. Returns `None` if there is no reason for a handover. `unleased` counts the consecutive rounds without a lease.
    async fn look_for_successors(&self, successors: &mut Successors, unleased: &mut u32) -> Option<Survey> {
        self.next_round().await;
        *unleased = if self.node.has_lease() { 0 } else { unleased.saturating_add(1) };
        let is_due =
            self.led_besides_meta().next().is_some() && (self.own_reason(*unleased).is_some() || self.suspects_a_cut());
        let surveyed = if is_due { self.survey(*unleased).await } else { None };
        let Some((reason, reports)) = surveyed else {
            *successors = Successors::default();
            return None;
        };
        let fit = successors.after(&reports, &self.nodes_to_serve(&reports));
        debug!(?reason, ?reports, ?fit, "looked for successors");
        let is_stranded = reason == Reason::NoLease && *unleased > STRANDED_ROUNDS && !fit.is_empty();
        Some(Survey { reason, reports, fit, is_stranded, known: self.node.roster().nodes().collect() })
    }

    /// Returns the reason that this node knows without asking, after so many rounds without a lease.
    fn own_reason(&self, unleased: u32) -> Option<Reason> {
        if self.disk.lock().hangs() {
            return Some(Reason::HungDisk);
        }
        (unleased > UNLEASED_ROUNDS && !self.node.has_lease()).then_some(Reason::NoLease)
    }

    fn suspects_a_cut(&self) -> bool {
        !self.silent(self.node.lease.leased()).is_empty()
    }

    /// Returns those of the nodes that have not answered or not called for half a lease.
    fn silent(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let (node, within) = (&self.node, self.node.config.fence.lease / 2);
        let heard = node.router.peers.heard(within);
        let is_silent = |other: NodeId| !heard.contains(&other) || !node.incoming.is_called_by(other, within);
        nodes.into_iter().filter(|other| *other != node.id() && is_silent(*other)).collect()
    }

    /// Returns the reason for a handover and a round of reports, with that of this node; `None` if there is no reason.
    async fn survey(&self, unleased: u32) -> Option<(Reason, Reports)> {
        let reports = self.ask_reached().await;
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

    /// Returns the reports of this node and of those that it reaches. A question to any other would delay each round by its timeout.
    pub(super) async fn ask_reached(&self) -> Reports {
        let mut reports = self.node.network.reports_of(self.report().reaches, self.node.config.fence.lease / 3).await;
        reports.insert(self.node.id(), Some(self.report()));
        reports
    }

    async fn ask_all(&self) -> Reports {
        self.node.network.reports(self.node.config.fence.lease / 3).await
    }

    /// Transfers a leadership to one of the successors that are voters, if possible to one that stays a voter and is in sync.
    async fn hand_over(&self, group: GroupId, successors: &[NodeId], reason: Reason) {
        let ((wanted, _), status) = (voters_of(group, &self.node.roster()), self.node.group_status(group));
        let present: Vec<_> = status.voters.into_keys().collect();
        let mut voters = eligible(successors, &present, |node| wanted.contains_key(node), reason);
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

/// Returns the successors that may get the leadership of a group with these voters.
fn eligible(successors: &[NodeId], voters: &[NodeId], stays: impl Fn(&NodeId) -> bool, reason: Reason) -> Vec<NodeId> {
    let fit: Vec<_> = successors.iter().copied().filter(|node| voters.contains(node)).collect();
    // This node cannot store its vote. Without a majority of others, a slow group would have no leader at all.
    if reason == Reason::HungDisk && fit.len() * 2 <= voters.len() {
        return Vec::new();
    }
    // During a resize this node may be the only voter that stays. One that leaves completes the change.
    preferring(fit, stays)
}

/// Returns whether a node and each of the `others` can call each other, as far as the reports tell.
pub(super) fn is_linked_to_all(reports: &Reports, node: NodeId, others: &[NodeId]) -> bool {
    let calls =
        |from, to| reports.get(&from).and_then(Option::as_ref).is_none_or(|report| report.reaches.contains(&to));
    others.iter().all(|other| *other == node || (calls(node, *other) && calls(*other, node)))
}

/// Returns the candidates that are voters and can call a majority of them.
pub(super) fn electable(reports: &Reports, candidates: &[NodeId], voters: &[NodeId]) -> Vec<NodeId> {
    let can_win = |node: &NodeId| {
        let Some(Some(report)) = reports.get(node) else { return false };
        let votes = voters.iter().filter(|voter| *voter == node || report.reaches.contains(voter));
        voters.contains(node) && votes.count() * 2 > voters.len()
    };
    candidates.iter().copied().filter(can_win).collect()
}

/// Returns the candidates that are linked to the most of the `others`, if those are more than the node `own` is linked to.
fn better_linked(reports: &Reports, own: NodeId, candidates: &[NodeId], others: &[NodeId]) -> Vec<NodeId> {
    let links = |node: &NodeId| others.iter().filter(|other| is_linked_to_all(reports, *node, &[**other])).count();
    let most = candidates.iter().map(links).max().filter(|most| *most > links(&own));
    candidates.iter().copied().filter(|node| Some(links(node)) == most).collect()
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
    fn a_voter_that_leaves_counts_for_the_majority_without_a_hung_disk() {
        let eligible = |fit: &[NodeId]| eligible(fit, &[FAR, NEAR, OWN], |node| *node == NEAR, Reason::HungDisk);
        assert_eq!([eligible(&[FAR, NEAR]), eligible(&[NEAR])], [vec![NEAR], vec![]]);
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
