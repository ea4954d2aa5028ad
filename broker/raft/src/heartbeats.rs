//! One timer for the heartbeats of all groups of a node (docs/adr/0031-quiet-groups.md).
//!
//! It replaces the heartbeat timers of the engines. Heartbeats of all groups leave at the same moment, and share their wake-ups and
//! TCP segments. All [idle groups](super::quiescence) share one coalesced heartbeat to each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_supervise::ticks;
use covey_types::{GroupId, NodeId};
use futures::StreamExt as _;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;
use tracing::debug;

use super::group::{Group, NodeContext};
use super::network::heartbeat::{HeartbeatStream, send_coalesced};
use super::network::wire::Coalesced;
use super::types::Member;

/// Runs until the node stops.
pub(super) async fn run(groups: Vec<Arc<Group>>, interval: Duration, context: Arc<NodeContext>) {
    let beat = async {
        let (mut ticks, mut round) = (ticks(interval), Round::default());
        loop {
            tokio::select! {
                biased;
                () = round.send(&context) => { ticks.tick().await; }
                _ = ticks.tick() => {}
            }
            for group in &groups {
                group.quiescence.resume_if_due();
            }
            round = round.next(&groups);
        }
    };
    context.stop.run_until_cancelled(beat).await;
}

/// The heartbeats of one tick.
#[derive(Default)]
struct Round<'a> {
    /// Groups whose engines send heartbeats.
    awake: Vec<&'a Group>,
    /// Idle groups, each with the replicas that have not confirmed it yet.
    idle: BTreeMap<GroupId, (&'a Group, BTreeSet<NodeId>)>,
    /// The coalesced heartbeat for each peer.
    coalesced: BTreeMap<NodeId, (Member, Coalesced)>,
    /// Streams on which the last one was answered.
    streams: BTreeMap<NodeId, HeartbeatStream>,
}

impl<'a> Round<'a> {
    /// Returns the round of the next tick. An engine sleeps only if all replicas have confirmed its group in this one.
    fn next(self, groups: &'a [Arc<Group>]) -> Self {
        for (group, missing) in self.idle.values().filter(|(_, missing)| !missing.is_empty()) {
            debug!(group = %group.id, ?missing, "replicas have not confirmed an idle group");
            group.quiescence.activate();
        }
        let mut next = Self { streams: self.streams, ..Self::default() };
        for group in groups.iter().filter(|group| leads(group)) {
            if !(next.add_if_idle(group) && self.idle.contains_key(&group.id)) {
                next.awake.push(group);
            }
        }
        next
    }

    /// Adds a group to the coalesced heartbeats for its replicas. Returns `false` if it is active.
    fn add_if_idle(&mut self, group: &'a Group) -> bool {
        let is_ours = group.leadership.borrow().ours;
        let Some(idle) = group.quiescence.idle().filter(|_| is_ours) else { return false };
        for (node, member) in &idle.replicas {
            let (_, heartbeat) = self.coalesced.entry(*node).or_insert_with(|| (*member, Coalesced::new()));
            heartbeat.push((group.id, idle.last));
        }
        self.idle.insert(group.id, (group, idle.replicas.into_iter().map(|(node, _)| node).collect()));
        true
    }

    /// Sends all heartbeats beside each other, so that a full queue of an engine or a silent peer delays no other.
    async fn send(&mut self, context: &NodeContext) {
        // An engine that has stopped ends the process.
        let trigger = async |group: &Group| drop(group.raft.trigger().heartbeat().await);
        join(join_all(std::mem::take(&mut self.awake).into_iter().map(trigger)), self.send_coalesced(context)).await;
    }

    async fn send_coalesced(&mut self, context: &NodeContext) {
        let (sent, mut former) = (Instant::now(), std::mem::take(&mut self.streams));
        let mut answers = FuturesUnordered::new();
        for (node, (member, heartbeat)) in &self.coalesced {
            let stream = former.remove(node);
            answers.push(async move { (*node, send_coalesced(context, *node, *member, stream, heartbeat).await) });
        }
        while let Some((node, answer)) = answers.next().await {
            let Some((stream, confirmed)) = answer else { continue };
            self.streams.insert(node, stream);
            for id in confirmed {
                if let Some((group, missing)) = self.idle.get_mut(&id)
                    && missing.remove(&node)
                {
                    group.quiescence.note_confirmed(node, sent);
                }
            }
        }
    }
}

fn leads(group: &Group) -> bool {
    group.raft.server_metrics().borrow_watched().state == ServerState::Leader
}
