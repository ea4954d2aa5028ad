//! Hinted handoff: meta keeps the messages for the transient sessions of an unreachable node, so that their publishers need not
//! wait for it (docs/adr/0071-hinted-handoff.md).
//!
//! ```text
//!  publishing node --StoreHint--> meta --its log--> node with subscribers --DeleteHints--> meta
//! ```
//!
//! A hint is acknowledged before it is delivered. Invariant: nothing that has to follow its messages overtakes them. Streams wait
//! at [`ToTransient::AfterHints`](super::wire::ToTransient::AfterHints). A node that may not know of a hint yet waits at a
//! [`Handoff::barrier`].

use std::sync::Arc;
use std::time::Duration;

use covey_core::meta::{Answer, Command};
use covey_mqtt::scheduler::Class;
use covey_peer::Pool;
use covey_raft::{Purpose, RaftGroups};
use covey_types::{GroupId, Knob, NodeEpoch, NodeId};
use futures::future::{BoxFuture, OptionFuture};
use tokio::time::sleep;
use tracing::{info, warn};

use super::{Filters, Incoming, Outgoing, Peers};
use crate::lease::Lease;
use crate::membership::FormatLevel;
use crate::memory_use::MemoryUse;
use crate::publish::read_index;
use crate::state::MetaReplica;
use crate::tally::Tally;
use crate::tasks::Tasks;

/// Hints may take the budget of a node divided by this. That is half of the burst that one session may hold (docs/adr/0058-bursts.md).
const BUDGET_DIVISOR: u64 = 16;
/// Most bytes of one hint. Routes and the ends of epochs wait behind it in meta.
const HINT_BYTES: Knob<u64> = Knob::new(1 << 20, 1 << 10);
/// Time between two looks at the nodes whose receipts are awaited.
const LOOK_INTERVAL: Duration = Duration::from_millis(40);
/// A node that has sent a frame on its stream within this time gets no hints.
const SILENCE: Duration = Duration::from_millis(250);
/// Least time between two deletions of delivered hints.
const DELETE_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of a proposal. Its leader may have lost its majority, and a repetition is harmless.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Stores the hints of this node, and delivers those for it.
pub(crate) struct Handoff {
    pub(crate) raft: RaftGroups,
    pub(crate) meta: Arc<MetaReplica>,
    /// Knows which nodes answer pings.
    pub(crate) pool: Pool,
    pub(crate) peers: Arc<Peers>,
    pub(crate) incoming: Arc<Incoming>,
    pub(crate) filters: Arc<Filters>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) format_level: FormatLevel,
    /// Bytes that the connections of this node may hold.
    pub(crate) budget: u64,
    /// ReadIndex rounds of the barriers.
    pub(crate) rounds: read_index::Rounds,
}

/// Limits the rate of the log lines about hints.
#[derive(Debug, Default)]
struct Tallies {
    stored: Tally,
    refused: Tally,
}

/// See [`Handoff::barrier`]. The box keeps the futures of wills and CONNECTs small: thousands of them may exist at once.
pub(crate) type Barrier<'a> = OptionFuture<BoxFuture<'a, ()>>;

impl Handoff {
    pub(crate) fn spawn_tasks(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn_lasting("hint writer", self.clone().store_hints());
        tasks.spawn_lasting("hint reader", tasks.scheduler().run(Class::Link, self.clone().deliver_hints()));
        tasks.spawn_lasting("hint cleaner", self.clone().delete_hints());
        tasks.spawn_lasting("barriers", self.clone().run_rounds());
    }

    /// Returns the bytes that the hints for all nodes are charged, and their limit.
    pub(crate) fn memory_use(&self) -> MemoryUse {
        MemoryUse { used: self.meta.state.read().hints().bytes(), limit: self.budget / BUDGET_DIVISOR }
    }

    /// Resolves when nothing that this node sends or delivers can overtake a hint that was committed before this call, or when the
    /// epoch is over.
    pub(crate) fn barrier(&self, epoch: NodeEpoch) -> Barrier<'_> {
        let has_receivers = || self.peers.any_needs_receipts() || self.filters.need_receipts();
        // Without a lease this node may not know all filters.
        if self.lease.throughout(epoch, || self.peers.is_empty() || !has_receivers()) == Some(true) {
            return None.into();
        }
        let round = self.rounds.next();
        let passed: BoxFuture<'_, ()> = Box::pin(async move {
            tokio::select! {
                biased;
                _ = round => {}
                () = self.lease.until_over(epoch) => {}
            }
        });
        Some(passed).into()
    }

    async fn run_rounds(self: Arc<Self>) {
        let round = || async {
            let index = read_index::applied(
                GroupId::META,
                "CONNECTs, wills and retained messages wait",
                || async { self.raft.read_index_at_leader(GroupId::META).await.ok() },
                |index| self.incoming.until_hints_delivered(index),
            )
            .await;
            self.peers.announce_hints();
            index
        };
        self.rounds.run(round).await;
    }

    /// Stores one hint at a time, while messages wait for an unreachable node.
    async fn store_hints(self: Arc<Self>) {
        let (mut has_stored, tallies) = (false, Tallies::default());
        loop {
            self.peers.until_receipts_awaited().await;
            if !std::mem::take(&mut has_stored) {
                sleep(LOOK_INTERVAL).await;
            }
            for (node, peer) in self.peers.silent_for(SILENCE) {
                if self.format_level.is_at_least(FormatLevel::HINTS) && self.is_unreachable(node) {
                    has_stored |= self.store_hint(node, &peer, &tallies).await;
                }
            }
        }
    }

    /// Returns whether a silent node answers no pings, or has hints for which its stream waits. Otherwise it or the network is
    /// overloaded, and hints would add to that.
    fn is_unreachable(&self, node: NodeId) -> bool {
        let state = self.meta.state.read();
        state.last_hint_for(node).is_some()
            || state.member(node).is_some_and(|member| !self.pool.is_connected(node, member.ordinal, Purpose::Watch))
    }

    /// Commits the oldest messages without a receipt, and answers their publishers. Returns whether it has done so.
    async fn store_hint(&self, node: NodeId, peer: &Outgoing, tallies: &Tallies) -> bool {
        let MemoryUse { used, limit } = self.memory_use();
        let Some(hint) = peer.next_hint(limit.saturating_sub(used).min(HINT_BYTES.get())) else { return false };
        if hint.messages.is_empty() {
            if tallies.refused.add(1).is_some() {
                warn!(
                    %node,
                    limit,
                    "publishers wait for the transient sessions of an unreachable node, because a message is too large \
                     for a hint or the hints are at their limit"
                );
            }
            return false;
        }
        let Some(index) = self.commit(&Command::StoreHint { hint: hint.clone(), limit }).await else { return false };
        peer.on_stored(&hint, index);
        if tallies.stored.add(1).is_some() {
            info!(%node, "a node is unreachable; storing the messages for its transient sessions as hints");
        }
        true
    }

    /// Delivers the hints for this node in the order of the log, and tells the other nodes of theirs.
    async fn deliver_hints(self: Arc<Self>) {
        let (mut applied, mut intake, mut next) = (self.raft.applied(GroupId::META), Incoming::intake(), 0);
        loop {
            // Before the epoch: hints for a later epoch have higher indexes.
            let applied_index = *applied.borrow_and_update();
            let (epoch, over) = self.incoming.epoch();
            self.peers.announce_hints();
            let first_from = |index| self.meta.state.read().hints().first(epoch?, index..);
            while let Some((index, hint)) = first_from(next).filter(|(index, _)| *index <= applied_index) {
                self.incoming.receive_hint(&hint, &over, &mut intake).await;
                self.incoming.note_hints_delivered(index);
                next = index + 1;
            }
            self.incoming.note_hints_delivered(applied_index);
            if applied.changed().await.is_err() {
                // The groups stop only with the node.
                return std::future::pending().await;
            }
        }
    }

    /// Deletes the hints that this node has delivered, and then the numbers of senders from which no hint can come any more.
    async fn delete_hints(self: Arc<Self>) {
        let mut through = 0;
        loop {
            sleep(DELETE_INTERVAL).await;
            through = self.incoming.until_hints_delivered(through).await;
            let receiver = self.incoming.epoch().0;
            let (oldest, ended) = {
                let state = self.meta.state.read();
                let oldest = receiver.and_then(|receiver| Some(state.hints().first(receiver, ..)?.0));
                (oldest, state.members().map(|(node, member)| (node, member.ended)).collect())
            };
            match receiver.zip(oldest) {
                Some((receiver, oldest)) if oldest <= through => {
                    self.commit(&Command::DeleteHints { receiver, through }).await;
                }
                Some(_) => {}
                None => {
                    self.incoming.forget_senders(&ended);
                    through += 1;
                }
            }
        }
    }

    /// Returns the log index of a command; `None` if meta has refused it or has not answered.
    async fn commit(&self, command: &Command) -> Option<u64> {
        let response = self.raft.propose_within(GroupId::META, command.encode(), PROPOSE_TIMEOUT).await?;
        if Answer::decode(&response.bytes) == Some(Answer::Done) {
            return Some(response.index);
        }
        // A refused command takes room in the log too. It is not repeated before this replica shows the reason.
        self.raft.await_applied(GroupId::META, response.index).await;
        None
    }
}
