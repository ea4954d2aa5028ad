//! Grants of leases by the meta leader. Its state is in memory; a new leader assumes that every node holds a lease
//! until leases of the former leader must have expired.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use covey_core::meta::{Command, Member, MetaState};
use covey_raft::RaftGroups;
use covey_supervise::ticks;
use covey_types::{GroupId, NodeEpoch, NodeId};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::wire::{Grant, Renewal, Verdict};
use super::with_drift;
use crate::channel::reply;
use crate::clock;
use crate::state::MetaReplica;
use crate::usage::Usage;

/// A request to the grantor. If this node does not lead meta or has no majority, the sender of the answer is dropped.
#[derive(Debug)]
pub(crate) enum Request {
    /// Asks for a lease.
    Renew(Renewal, oneshot::Sender<Grant>),
    /// Asks to be answered when every node that may hold a lease has applied meta up to the index.
    AwaitRoute(u64, oneshot::Sender<()>),
    /// Asks whether the node may hold a lease, by this leader's count.
    MayHoldLease(NodeId, oneshot::Sender<bool>),
}

/// Grants leases and ends epochs while this node leads meta; one task per node.
#[derive(Debug)]
pub(crate) struct Grantor {
    /// The groups.
    pub raft: RaftGroups,
    /// Members and their epochs.
    pub meta: Arc<MetaReplica>,
    /// Length of a lease.
    pub lease: Duration,
    /// Time after the end of a lease at which a node ends its epoch.
    pub close_clients_after: Duration,
    /// Requests of this node and of others.
    pub requests: mpsc::Receiver<Request>,
    /// Stops the task.
    pub shutdown: CancellationToken,
}

/// State of one term, dropped with it.
#[derive(Debug)]
struct Term {
    /// Raft term of the meta group.
    number: u64,
    /// Boot-time clock at the beginning of the term.
    elected: Duration,
    /// What is known of each node's current epoch.
    nodes: BTreeMap<NodeId, Count>,
    /// Commit indexes of meta with the boot-time clock at which they were read, oldest first; about one second.
    commits: VecDeque<(Duration, u64)>,
    /// Waiting `AwaitRoute` requests: log index and answer.
    waiting: Vec<(u64, oneshot::Sender<()>)>,
}

/// State of a node's epoch.
#[derive(Debug, Default)]
struct Count {
    /// The epoch to which the other fields belong.
    epoch: Option<NodeEpoch>,
    /// Boot-time clock at which this leader first knew the epoch.
    since: Duration,
    /// Boot-time clock at the last grant; `None` without one in this term.
    answered: Option<Duration>,
    /// Highest log index of meta that the node has reported as applied.
    applied: u64,
    /// Whether its last renewal was refused because it is behind in meta.
    is_behind: bool,
    /// Members that the node hears, by its last renewal.
    reaches: Vec<NodeId>,
    /// Members that may hold a lease, and that the node does not hear or is not heard by, each with the
    /// boot-time clock at which it was first missed.
    unreached: BTreeMap<NodeId, Duration>,
    /// Boot-time clock at the node's last renewal, granted or not.
    renewed: Duration,
    /// Usage of the node's replicas, by that renewal.
    usage: Usage,
    /// True once the epoch has had no lease for too long. The grantor then refuses its renewals.
    is_ending: bool,
    /// Boot-time clock at which its end was last proposed.
    end_proposed: Option<Duration>,
}

impl Count {
    /// Notes a renewal. After a silence of a whole lease, as in a restart, what the node did not hear before says nothing.
    fn renew(&mut self, now: Duration, lease: Duration) {
        if now > std::mem::replace(&mut self.renewed, now) + lease {
            self.unreached.clear();
        }
    }

    /// Returns whether the end of the epoch is to be proposed now: after `patience` without a grant, and a `lease` after each proposal.
    fn end_if_overdue(&mut self, now: Duration, elected: Duration, patience: Duration, lease: Duration) -> bool {
        let counted = self.answered.unwrap_or_default().max(self.since).max(elected);
        self.is_ending |= now > counted + patience;
        self.is_ending && self.end_proposed.is_none_or(|proposed| now > proposed + lease)
    }
}

impl Grantor {
    /// Answers requests while this node leads meta, until shutdown.
    pub(crate) async fn run(mut self) {
        let mut leadership = self.raft.leadership(GroupId::META);
        let mut term: Option<Term> = None;
        let mut tick = ticks(self.lease / 12);
        loop {
            let now = *leadership.borrow_and_update();
            match &term {
                // Kept while no majority answers: the ends of epochs that it has proposed may still be committed.
                Some(known) if known.number == now.term => {}
                _ if now.ours => term = Some(Term::new(now.term)),
                _ => term = None,
            }
            let first = tokio::select! {
                () = self.shutdown.cancelled() => return,
                _ = leadership.changed() => continue,
                request = self.requests.recv() => match request { Some(request) => Some(request), None => return },
                _ = tick.tick(), if now.ours => None,
            };
            let Some(term) = term.as_mut().filter(|_| now.ours) else { continue };
            self.round(term, first).await;
        }
    }

    /// Handles all queued requests with one ReadIndex round.
    async fn round(&mut self, term: &mut Term, first: Option<Request>) {
        // Before the renewals, so that none is granted to an epoch that this round ends.
        let overdue = self.overdue(term);
        let mut renewals = Vec::new();
        let mut requests: Vec<Request> = first.into_iter().collect();
        while let Ok(request) = self.requests.try_recv() {
            requests.push(request);
        }
        for request in requests {
            match request {
                Request::Renew(renewal @ Renewal { sequence: None, .. }, answer) => {
                    term.note_applied(&renewal, &self.meta.state.read());
                    reply(answer, Grant { sequence: None, verdict: Verdict::Refused, usage: Usage::default() });
                }
                Request::Renew(renewal, answer) => {
                    let verdict = self.judge(term, &renewal);
                    renewals.push((renewal, verdict, answer));
                }
                Request::AwaitRoute(index, answer) => term.waiting.push((index, answer)),
                Request::MayHoldLease(node, answer) => {
                    reply(answer, self.leased_nodes(term).contains(&node));
                }
            }
        }
        // Before the state is read, so that the state has every epoch that began up to this index.
        let own = *self.raft.applied(GroupId::META).borrow();
        let everywhere = term.applied_in_open_epochs(&self.meta.state.read()).min(own);
        term.take_waiting(everywhere).into_iter().for_each(|answer| reply(answer, ()));
        let ready = term.take_waiting(self.applied_by_leased(term));
        if renewals.is_empty() && ready.is_empty() && overdue.is_empty() {
            return;
        }
        // The rest needs a confirmation by a majority: another leader may have granted leases since.
        let Ok(commit) = self.raft.read_index(GroupId::META).await else { return };
        term.note_commit(commit);
        self.grant(term, renewals, commit);
        for answer in ready {
            reply(answer, ());
        }
        for (node, epoch) in overdue {
            warn!(%node, epoch = epoch.get(), "the node has had no lease for too long; ending its epoch");
            term.nodes.entry(node).or_default().end_proposed = Some(clock::now());
            let command = Command::NodeDown { node, epoch }.encode();
            // Not awaited: a slow commit would hold up the renewals of all nodes.
            drop(self.raft.propose(GroupId::META, command));
        }
    }

    /// Answers renewals. The grantor counts a lease from here, after the ReadIndex round.
    fn grant(&self, term: &mut Term, renewals: Vec<(Renewal, Verdict, oneshot::Sender<Grant>)>, commit: u64) {
        for (renewal, mut verdict, answer) in renewals {
            if let Verdict::Granted { anew, .. } = verdict {
                let now = clock::now();
                let count = term.nodes.entry(renewal.node).or_default();
                count.answered = Some(now);
                let leased = self.leased_nodes(term);
                verdict = Verdict::Granted { commit, leased, anew };
            }
            let usage = term.usage_of_others(renewal.node, clock::now().saturating_sub(self.lease));
            reply(answer, Grant { sequence: renewal.sequence, verdict, usage });
        }
    }

    /// Decides on a renewal. Commit index and leased nodes of a grant are filled in after the ReadIndex round.
    fn judge(&self, term: &mut Term, renewal: &Renewal) -> Verdict {
        let now = clock::now();
        if !term.note_applied(renewal, &self.meta.state.read()) {
            return Verdict::Ended;
        }
        let due = term.commit_a_second_ago(now).unwrap_or_default();
        let count = term.count(renewal.node, renewal.epoch, now);
        // After a refusal the node must catch up on its disk too. With a hung disk it catches up in memory from time to time, and
        // each lease that it got then would stall the SUBACKs again.
        let behind = renewal.applied < due || (count.is_behind && !self.has_synced(renewal.node, due));
        if behind {
            let (node, applied) = (renewal.node, renewal.applied);
            debug!(%node, applied, due, "lease refused: the node is behind in applying or syncing meta");
        }
        count.is_behind = behind;
        count.renew(now, self.lease);
        count.reaches.clone_from(&renewal.reaches);
        count.usage.clone_from(&renewal.usage);
        let is_ending = count.is_ending;
        let anew = !self.leased_nodes(term).contains(&renewal.node);
        self.note_reach(term, renewal.node, now);
        if behind || is_ending || self.is_cut_off(term, renewal.node, now) {
            return Verdict::Refused;
        }
        Verdict::Granted { commit: 0, leased: Vec::new(), anew }
    }

    /// Returns whether another node has the entries of meta up to an index on its disk. This node always counts as having them.
    fn has_synced(&self, node: NodeId, index: u64) -> bool {
        let status = self.raft.status(GroupId::META);
        status.lag.get(&node).is_none_or(|lag| lag.is_some_and(|lag| status.last >= index + lag))
    }

    /// Returns the nodes that may hold a lease: by a grant of this term, or by one of a former leader that may still
    /// be valid.
    fn leased_nodes(&self, term: &Term) -> Vec<NodeId> {
        let now = clock::now();
        let state = self.meta.state.read();
        let may_hold = |node: NodeId| {
            let counted = term.nodes.get(&node).and_then(|count| count.answered).unwrap_or(term.elected);
            now < counted.max(term.elected) + with_drift(self.lease)
        };
        state
            .present_members()
            .filter(|(node, member)| member.open_epoch().is_some() && may_hold(*node))
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns the log index up to which all nodes that may hold a lease have applied meta.
    fn applied_by_leased(&self, term: &Term) -> u64 {
        let applied = |node: &NodeId| term.nodes.get(node).map_or(0, |count| count.applied);
        self.leased_nodes(term).iter().map(applied).min().unwrap_or(u64::MAX)
    }

    /// Returns the epochs to end: their node got no grant for the length of a lease and `close_clients_after` (with
    /// drift), counted from the beginning of the term or of the epoch at the earliest. One that is not over a lease later
    /// is returned again.
    fn overdue(&self, term: &mut Term) -> Vec<(NodeId, NodeEpoch)> {
        let patience = with_drift(self.lease + self.close_clients_after);
        let (now, elected) = (clock::now(), term.elected);
        let state = self.meta.state.read();
        let mut overdue = Vec::new();
        let open = |(node, member): (NodeId, &Member)| Some((node, member.open_epoch()?));
        for (node, epoch) in state.members().filter_map(open) {
            if term.count(node, epoch, now).end_if_overdue(now, elected, patience, self.lease) {
                overdue.push((node, epoch));
            }
        }
        overdue
    }

    /// Records since when the node and each leased node have not heard each other.
    fn note_reach(&self, term: &mut Term, node: NodeId, now: Duration) {
        let mut unreached = self.leased_nodes(term);
        unreached.retain(|other| *other != node && !term.hear_each_other(node, *other));
        let Some(count) = term.nodes.get_mut(&node) else { return };
        count.unreached.retain(|other, _| unreached.contains(other));
        for other in unreached {
            count.unreached.entry(other).or_insert(now);
        }
    }

    /// Returns whether the node is refused a lease because it and another node have not heard each other for the
    /// length of a lease.
    fn is_cut_off(&self, term: &Term, node: NodeId, now: Duration) -> bool {
        let since =
            |from: NodeId, to: NodeId| term.nodes.get(&from).and_then(|count| count.unreached.get(&to)).copied();
        self.leased_nodes(term).into_iter().filter(|other| *other != node).any(|other| {
            let cut = [since(node, other), since(other, node)].into_iter().flatten().min();
            let lost = cut.is_some_and(|cut| now > cut + self.lease) && term.yields_to(node, other, self.raft.node());
            if lost {
                info!(%node, %other, "lease refused: the two do not reach each other");
            }
            lost
        })
    }
}

impl Term {
    fn new(number: u64) -> Self {
        Self { number, elected: clock::now(), nodes: BTreeMap::new(), commits: VecDeque::new(), waiting: Vec::new() }
    }

    /// Returns the state of a node's epoch; a new epoch keeps only the reasons for a refusal.
    /// Otherwise a node that is cut off or behind would be leased at each new epoch, and SUBACKs would wait for it.
    fn count(&mut self, node: NodeId, epoch: NodeEpoch, now: Duration) -> &mut Count {
        let count = self.nodes.entry(node).or_default();
        if count.epoch != Some(epoch) {
            let Count { unreached, renewed, is_behind, .. } = std::mem::take(count);
            *count = Count { epoch: Some(epoch), since: now, unreached, renewed, is_behind, ..Count::default() };
        }
        count
    }

    /// Records how far a node has applied meta. Returns `false` if its epoch is over, or if it is not a member.
    fn note_applied(&mut self, renewal: &Renewal, meta: &MetaState) -> bool {
        let member = meta.member(renewal.node).filter(|member| !member.removed);
        let is_current = member.and_then(Member::open_epoch) == Some(renewal.epoch);
        if is_current {
            let count = self.count(renewal.node, renewal.epoch, clock::now());
            count.applied = count.applied.max(renewal.applied);
        }
        is_current
    }

    /// Returns the log index up to which all members with an open epoch have applied meta in that epoch.
    ///
    /// Routes up to it are confirmed without a ReadIndex round. It does not matter which of these nodes a later leader has leased,
    /// and an epoch that begins after the index is not used before its node has applied its beginning.
    fn applied_in_open_epochs(&self, meta: &MetaState) -> u64 {
        let applied = |(node, member): (NodeId, &Member)| {
            let epoch = member.open_epoch()?;
            Some(self.nodes.get(&node).filter(|count| count.epoch == Some(epoch)).map_or(0, |count| count.applied))
        };
        meta.present_members().filter_map(applied).min().unwrap_or(u64::MAX)
    }

    /// Returns the highest usage among the other nodes that have renewed after `since`. A node that is down stops no publisher.
    fn usage_of_others(&self, node: NodeId, since: Duration) -> Usage {
        let others = self.nodes.iter().filter(|(other, count)| **other != node && count.renewed > since);
        Usage::highest(others.map(|(_, count)| &count.usage))
    }

    /// Removes the `AwaitRoute` requests up to a log index, and returns their answers.
    fn take_waiting(&mut self, applied: u64) -> Vec<oneshot::Sender<()>> {
        self.waiting.extract_if(.., |(index, _)| *index <= applied).map(|(_, answer)| answer).collect()
    }

    /// Returns whether each of two nodes hears the other, by their last renewals.
    fn hear_each_other(&self, one: NodeId, other: NodeId) -> bool {
        let hears = |node, heard| self.nodes.get(&node).is_some_and(|count| count.reaches.contains(&heard));
        hears(one, other) && hears(other, one)
    }

    /// Returns whether `node` is the one to refuse of two that do not hear each other: it has fewer links that work both ways. With as many
    /// links the `leader` never yields, since the other node may be unable to follow meta. Next, the node that can call fewer others yields,
    /// since only the other one may be able to lead a shard that they share. Last, the one with the higher id yields.
    fn yields_to(&self, node: NodeId, other: NodeId, leader: NodeId) -> bool {
        let links = |node: NodeId| self.nodes.keys().filter(|other| self.hear_each_other(node, **other)).count();
        let callees = |node: NodeId| self.nodes.get(&node).map_or(0, |count| count.reaches.len());
        let rank = |node: NodeId| (links(node), node == leader, callees(node), std::cmp::Reverse(node));
        rank(node) < rank(other)
    }

    /// Records a commit index and drops those that are too old.
    fn note_commit(&mut self, commit: u64) {
        let now = clock::now();
        self.commits.push_back((now, commit));
        while self.commits.get(1).is_some_and(|(when, _)| now > *when + Duration::from_secs(1)) {
            self.commits.pop_front();
        }
    }

    /// Returns the newest known commit index that is more than a second old; `None` in the first second of a term.
    fn commit_a_second_ago(&self, now: Duration) -> Option<u64> {
        self.commits.front().filter(|(when, _)| now > *when + Duration::from_secs(1)).map(|(_, commit)| *commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_down_gets_time_to_hear_the_others() {
        let mut count = Count { unreached: [(NodeId::new(2), Duration::ZERO)].into(), ..Count::default() };
        for (second, is_cut) in [(2, true), (4, true), (8, false)] {
            count.renew(Duration::from_secs(second), Duration::from_secs(3));
            assert_eq!(!count.unreached.is_empty(), is_cut, "{second}");
        }
    }

    #[test]
    fn the_end_of_an_epoch_is_proposed_once_for_each_lease_until_it_is_applied() {
        let (mut count, seconds) = (Count::default(), Duration::from_secs);
        let is_due = |now: &u64| {
            let is_due = count.end_if_overdue(seconds(*now), seconds(1), seconds(8), seconds(3));
            // No majority confirms the first round.
            if is_due && *now > 10 {
                count.end_proposed = Some(seconds(*now));
            }
            is_due
        };
        assert_eq!((0..20).filter(is_due).collect::<Vec<_>>(), [10, 11, 15, 19]);
    }

    /// Such a node hears more nodes than the others do, so the number of heard nodes would favour it.
    #[test]
    fn a_node_that_no_other_can_call_is_the_one_to_refuse() {
        let (mut term, [deaf, one, other]) = (Term::new(1), [1, 2, 3].map(NodeId::new));
        for (node, reaches) in [(deaf, vec![one, other]), (one, vec![other]), (other, vec![one])] {
            term.nodes.insert(node, Count { reaches, ..Count::default() });
        }
        for (sound, leader) in [(one, deaf), (one, other), (other, other)] {
            assert!(term.yields_to(deaf, sound, leader) && !term.yields_to(sound, deaf, leader));
        }
    }

    #[test]
    fn a_route_needs_no_round_only_if_every_open_epoch_has_applied_it() {
        let (mut term, mut meta, [one, other]) = (Term::new(1), MetaState::default(), [1, 2].map(NodeId::new));
        let mut rows = BTreeMap::new();
        let mut apply = |command| {
            meta.apply(1, command, &mut rows);
            MetaState::restore(rows.clone()).unwrap()
        };
        let members = [(one, 0), (other, 1)].map(|(node, ordinal)| (node, covey_types::Ordinal::new(ordinal))).into();
        apply(Command::Form { cluster: "c".into(), shards: 1, members });
        apply(Command::NodeUp { node: one, incarnation: 1, former: None });
        let both = apply(Command::NodeUp { node: other, incarnation: 1, former: None });
        let restarted = apply(Command::NodeUp { node: other, incarnation: 2, former: None });
        let renewal = |node, applied| {
            let epoch = both.member(node).and_then(Member::open_epoch).unwrap();
            Renewal { node, epoch, sequence: None, applied, reaches: Vec::new(), usage: Usage::default() }
        };
        assert!(term.note_applied(&renewal(one, 9), &both));
        assert_eq!(term.applied_in_open_epochs(&both), 0, "another leader may have leased the silent node");
        assert!(term.note_applied(&renewal(other, 7), &both));
        assert_eq!(term.applied_in_open_epochs(&both), 7);
        assert!(!term.note_applied(&renewal(other, 9), &restarted));
        assert_eq!(term.applied_in_open_epochs(&restarted), 0, "the next process may have applied less");
    }

    #[test]
    fn a_new_epoch_keeps_the_reasons_for_a_refusal() {
        let (mut term, node, other) = (Term::new(1), NodeId::new(1), NodeId::new(2));
        let count = term.count(node, NodeEpoch::new(1), Duration::ZERO);
        (count.answered, count.is_behind) = (Some(Duration::ZERO), true);
        count.unreached.insert(other, Duration::ZERO);
        let count = term.count(node, NodeEpoch::new(2), Duration::from_secs(9));
        assert_eq!((count.answered, count.unreached.get(&other)), (None, Some(&Duration::ZERO)));
        assert!(count.is_behind);
    }
}
