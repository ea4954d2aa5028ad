//! Joining: a node with an empty disk is admitted by the meta leader.

use covey_contract::proto;
use covey_core::meta::{Answer, Command};
use covey_raft::{ProposeError, Purpose};
use covey_types::{GroupId, NodeId, Ordinal};
use futures::future::join_all;
use tokio::time::timeout;
use tracing::{info, warn};
use uuid::Uuid;

use super::Membership;

/// Maximum number of characters that are kept of a refusal.
const REFUSAL: usize = 200;
/// Leases for which a node waits for the answer to its request. The leader needs up to two rounds of its grantor, and then
/// waits one lease for the commit.
const ANSWER_LEASES: u32 = 3;

impl Membership {
    /// Answers a node with an empty disk that asks to join. Only the meta leader admits; other nodes name its ordinal.
    pub async fn on_join(&self, join: &proto::JoinRequest) -> proto::JoinReply {
        let refuse = |refused: &str| proto::JoinReply { refused: refused.into(), ..proto::JoinReply::default() };
        let Some(cluster) = self.identity.cluster() else { return refuse("is in no cluster yet") };
        let leadership = *self.node.raft.leadership(GroupId::META).borrow();
        if !leadership.ours {
            let leader = leadership.leader.filter(|leader| *leader != self.node.id());
            let ask = leader.and_then(|leader| self.node.meta.state.read().member(leader).map(|m| m.ordinal));
            let refused =
                if ask.is_some() { "does not lead the meta group" } else { "is not in touch with a majority" };
            return proto::JoinReply { ask: ask.map(Ordinal::get), ..refuse(refused) };
        }
        // Without the first members in meta, the new node would be the only member, and the leaders would make it the only voter.
        if self.node.meta.state.read().header().cluster.is_none() {
            return refuse("has not formed the cluster yet");
        }
        if let Some(reason) = self.objection(join).await {
            return refuse(&reason);
        }
        let (node, ordinal) = (NodeId::new(join.node_id), Ordinal::new(join.ordinal));
        let command = Command::Join { node, ordinal };
        // A leader that has lost its majority never answers. If the entry is committed later, a repetition is answered `Done`.
        let proposal = self.node.raft.propose_at_leader(GroupId::META, command.encode());
        let answer = timeout(self.node.config.fence.lease, proposal).await.unwrap_or(Err(ProposeError::Unknown));
        match answer.map(|response| Answer::decode(&response.bytes)) {
            Ok(Some(Answer::Done)) => {
                info!(%node, ordinal = ordinal.get(), "node admitted");
                proto::JoinReply { cluster_id: cluster.to_string(), ..proto::JoinReply::default() }
            }
            Ok(_) => {
                refuse("refuses the node: its id was removed or has another ordinal, or the cluster is to be smaller")
            }
            Err(_) => refuse("has no majority to admit the node"),
        }
    }

    /// Returns why the node must not join, if its ordinal has another disk: that disk may still be alive, or the
    /// members without it are no majority.
    async fn objection(&self, join: &proto::JoinRequest) -> Option<String> {
        let wanted = (NodeId::new(join.node_id), Ordinal::new(join.ordinal));
        let voters = self.node.raft.status(GroupId::META).voters;
        let members: Vec<(NodeId, Ordinal)> = {
            let state = self.node.meta.state.read();
            // The pod of a retired member may be gone, and that member leaves only after the lost disk was replaced. A shard
            // in which it still votes waits for it.
            let counts = |(node, ordinal): &(NodeId, Ordinal)| {
                *ordinal == wanted.1 || !state.retires(*ordinal) || voters.contains_key(node)
            };
            state.present_members().map(|(node, member)| (node, member.ordinal)).filter(counts).collect()
        };
        let former = members.iter().find(|(node, ordinal)| *ordinal == wanted.1 && *node != wanted.0)?.0;
        let mut silent = Vec::new();
        // All at once, since each answer may wait for a round of the grantor.
        let asked: Vec<_> = members.iter().map(|(node, _)| self.node.may_hold_lease(*node)).collect();
        let leased = join_all(asked).await;
        for ((node, ordinal), may_hold_lease) in members.iter().zip(leased) {
            if !may_hold_lease.unwrap_or(true) {
                silent.push(*ordinal);
            } else if *node == former {
                return Some(format!("still counts on the former disk of node {ordinal}, whose lease may be valid"));
            }
        }
        silent.retain(|ordinal| *ordinal != wanted.1);
        // The former disk counts as lost. While only this node votes, the disks of the others may all be lost.
        (voters.len() > 1 && !silent.is_empty() && (silent.len() + 1) * 2 >= members.len()).then(|| {
            let silent: Vec<String> = silent.iter().map(Ordinal::to_string).collect();
            format!("needs a majority without the lost disk and waits for node {}", silent.join(", "))
        })
    }

    /// Asks the other nodes in turn to admit this one. Keeps what they answer for the readiness check.
    pub(super) async fn try_join(&self) {
        // An earlier request was granted. If this node leads meta by now, no other one can grant it again.
        let cluster = self.node.meta.state.read().header().cluster.as_deref().and_then(|id| Uuid::parse_str(id).ok());
        if let Some(cluster) = cluster.filter(|_| self.node.is_member()) {
            return self.bind_admitted(cluster);
        }
        let replicas = self.node.config.cluster.replicas;
        let mut answers = Vec::new();
        for ordinal in (0..replicas).map(Ordinal::new).filter(|ordinal| *ordinal != self.identity.ordinal()) {
            let mut ask = Some(ordinal);
            while let Some(ordinal) = ask.take() {
                let Some(reply) = self.ask_to_join(ordinal).await else {
                    answers.push(format!("node {ordinal} does not answer"));
                    break;
                };
                if let (true, Ok(cluster)) = (reply.refused.is_empty(), Uuid::parse_str(&reply.cluster_id)) {
                    self.bind_admitted(cluster);
                    // The leader may still be connected to the process with the former disk.
                    self.say_hello(ordinal, None).await;
                    return;
                }
                let asked = reply.ask.map(Ordinal::new);
                ask = asked.filter(|asked| *asked != ordinal && *asked != self.identity.ordinal());
                if ask.is_none() {
                    let refused: String = reply.refused.chars().take(REFUSAL).collect();
                    answers.push(format!("node {ordinal} {refused}"));
                }
            }
        }
        let obstacle = answers.join(", ");
        let mut known = self.obstacle.lock();
        if *known != obstacle {
            info!(obstacle, "not admitted yet; asking again");
            *known = obstacle;
        }
    }

    fn bind_admitted(&self, cluster: Uuid) {
        match self.identity.bind(cluster, None) {
            Ok(_) => info!(%cluster, "joined"),
            Err(error) => warn!(%error, "failed to join"),
        }
    }

    async fn ask_to_join(&self, ordinal: Ordinal) -> Option<proto::JoinReply> {
        let peer = self.pool.channel(None, ordinal, Purpose::Data).await.ok()?;
        let request = proto::JoinRequest {
            node_id: self.identity.node().get(),
            ordinal: self.identity.ordinal().get(),
            incarnation: self.identity.incarnation(),
        };
        let reply = timeout(self.node.config.fence.lease * ANSWER_LEASES, peer.join(request)).await;
        reply.ok()?.ok()
    }

    /// Returns what the other nodes answered last to this one, which asks to join; empty once its disk belongs to a cluster.
    pub fn join_obstacle(&self) -> String {
        if self.identity.cluster().is_some() { String::new() } else { self.obstacle.lock().clone() }
    }
}
