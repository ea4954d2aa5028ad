//! What the fake nodes of a cluster know of each other, as brokers report it: members, leader, and who lacks entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_contract::proto::{GroupReplica, Member, StatusReply};

use super::interruptions::Lifetime;

/// Groups of a cluster with the default number of shards.
const GROUPS: u32 = 10;

/// The nodes of a cluster. All groups have the same replicas and the same leader.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    nodes: BTreeMap<u32, Peer>,
    leader: Option<u32>,
    /// The operator that sends requests now, if it is to be killed.
    pub(crate) lifetime: Option<Arc<Lifetime>>,
    /// Whether a node is cut off the next time that another one hands its leaderships over.
    pub(crate) cut_at_transfer: bool,
    /// Whether nodes that join do not get the data of the others, so that they cannot vote.
    pub(crate) holds_up_newcomers: bool,
    /// Groups whose only replica is on a node that does not run.
    pub(crate) unseen_groups: u32,
}

#[derive(Debug, Default, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
struct Peer {
    runs: bool,
    is_cut_off: bool,
    is_in_sync: bool,
    /// One that joins a formed cluster votes once it has all data.
    votes: bool,
}

impl Peer {
    fn serves(self) -> bool {
        self.runs && !self.is_cut_off
    }
}

/// Returns the id of a node's disk.
pub(crate) fn disk(ordinal: u32) -> String {
    format!("disk-{ordinal}")
}

impl Peers {
    /// Adds a node, whose broker does not serve yet.
    pub(crate) fn add(&mut self, ordinal: u32) {
        let votes = self.leader.is_none();
        self.nodes.entry(ordinal).or_insert_with(|| Peer { votes, ..Peer::default() });
    }

    /// The broker of a node serves from now on. It lacks what the others have written meanwhile.
    pub(crate) fn start(&mut self, ordinal: u32) {
        self.change(ordinal, |peer| peer.runs = true);
    }

    pub(crate) fn stop(&mut self, ordinal: u32) {
        self.change(ordinal, |peer| (peer.runs, peer.is_in_sync) = (false, false));
    }

    pub(crate) fn catch_up(&mut self, ordinal: u32) {
        if self.nodes[&ordinal].votes || !self.holds_up_newcomers {
            self.change(ordinal, |peer| (peer.is_in_sync, peer.votes) = (true, true));
        }
    }

    /// Cuts a node off from the others, or connects it again.
    pub(crate) fn cut(&mut self, ordinal: u32, is_cut_off: bool) {
        self.change(ordinal, |peer| (peer.is_cut_off, peer.is_in_sync) = (is_cut_off, false));
    }

    /// Returns the node that is cut off.
    pub(crate) fn cut_off(&self) -> Option<u32> {
        self.nodes.iter().find(|(_, peer)| peer.is_cut_off).map(|(ordinal, _)| *ordinal)
    }

    pub(crate) fn serves(&self, ordinal: u32) -> bool {
        self.nodes.get(&ordinal).is_some_and(|peer| peer.serves())
    }

    /// Returns the nodes that do not serve or lack entries.
    pub(crate) fn missing(&self) -> Vec<u32> {
        self.others(|peer| !peer.serves() || !peer.is_in_sync)
    }

    fn others(&self, matches: impl Fn(&Peer) -> bool) -> Vec<u32> {
        self.nodes.iter().filter(|(_, peer)| matches(peer)).map(|(ordinal, _)| *ordinal).collect()
    }

    fn change(&mut self, ordinal: u32, change: impl FnOnce(&mut Peer)) {
        change(self.nodes.entry(ordinal).or_default());
        if self.leader.is_none_or(|leader| !self.serves(leader)) {
            self.elect(None);
        }
    }

    /// Elects a node that serves and lacks nothing, if a majority serves. Before the first election all disks are equal.
    fn elect(&mut self, except: Option<u32>) {
        let (serving, voters) = (self.others(|peer| peer.votes && peer.serves()), self.others(|peer| peer.votes));
        let is_whole = |ordinal: &u32| self.leader.is_none() || self.nodes[ordinal].is_in_sync;
        let next = serving.iter().copied().find(|ordinal| Some(*ordinal) != except && is_whole(ordinal));
        if serving.len() * 2 > voters.len() && next.is_some() {
            self.leader = next;
        }
    }

    /// Makes another node the leader. Returns the number of groups that this one still leads.
    pub(crate) fn hand_over(&mut self, ordinal: u32) -> u32 {
        if self.leader == Some(ordinal) {
            self.elect(Some(ordinal));
        }
        if std::mem::take(&mut self.cut_at_transfer) {
            let other = self.nodes.keys().copied().find(|other| *other != ordinal);
            self.cut(other.unwrap(), true);
        }
        u32::from(self.leader == Some(ordinal))
    }

    /// Returns what a member reports about itself and the others.
    pub(crate) fn report(&self, ordinal: u32) -> StatusReply {
        let seen = GROUPS - self.unseen_groups;
        if self.nodes.is_empty() {
            let groups_led = if ordinal == 0 { seen } else { 0 };
            return StatusReply { ready: true, groups_led, meta_leader: disk(0), ..StatusReply::default() };
        }
        let leader = self.leader.filter(|leader| self.serves(*leader) && self.nodes[&ordinal].serves());
        let leads = leader == Some(ordinal);
        let behind = if leads { self.others(|peer| peer.votes && !peer.is_in_sync) } else { vec![] };
        let members = self.others(|peer| peer.votes || peer.runs);
        let is_changing = leads && members.iter().any(|ordinal| !self.nodes[ordinal].votes);
        StatusReply {
            ready: self.serves(ordinal),
            meta_leader: leader.map(disk).unwrap_or_default(),
            members: members.into_iter().map(|ordinal| Member { ordinal, node_id: disk(ordinal) }).collect(),
            groups: vec![GroupReplica { group: 0, has_leader: leader.is_some() }],
            groups_led: u32::from(leads) * seen,
            groups_out_of_sync: u32::from(!behind.is_empty()),
            groups_changing: u32::from(is_changing),
            voters_behind: behind.into_iter().map(disk).collect(),
            ..StatusReply::default()
        }
    }
}
