//! The answer to a PUBLISH, from the receipts of its receivers (docs/adr/0045-refusals.md).

use std::sync::Arc;

use covey_core::shard::{Once, Operation, Outcome};
use covey_mqtt::session::Published;
use covey_types::ShardId;
use tokio::sync::oneshot;

use super::broadcasts::Permit;
use crate::shard::ShardClient;
use crate::transient::PeerReceipt;

/// Result of a message at one receiver. The highest of all receivers decides the answer.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Receipt {
    /// No subscription matched.
    #[default]
    Unmatched,
    /// A subscription at QoS 0 matched, but its session may be offline or its copy was dropped. This does not hide a refusal.
    AtQos0,
    /// All queues that matched were full.
    Refused,
    /// A queue or a transient session has it.
    Taken,
}

impl Receipt {
    fn of_transient(matched: u32) -> Self {
        if matched > 0 { Self::Taken } else { Self::Unmatched }
    }
}

/// Receipts that a routed message waits for.
#[derive(Debug, Default)]
pub(crate) struct PendingAck {
    /// Outcomes of shards.
    pub(super) shards: Vec<(ShardId, oneshot::Receiver<Outcome>)>,
    /// Answers for the transient sessions of peers.
    pub(super) peers: Vec<oneshot::Receiver<PeerReceipt>>,
    /// Highest receipt of the receivers that send none: local sessions, and shards and peers that get it at QoS 0.
    known: Receipt,
    /// Set by [`make_refusal_final`](Self::make_refusal_final).
    repeated: Option<Box<Repeated>>,
    /// Kept until the shards have answered.
    permit: Permit,
}

/// A QoS 2 publish of which earlier copies may be on their way, and its shards.
struct Repeated {
    once: Once,
    shards: Vec<Arc<ShardClient>>,
}

impl std::fmt::Debug for Repeated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Repeated").field("once", &self.once).finish_non_exhaustive()
    }
}

impl PendingAck {
    /// Adds the permit under which the message was routed.
    pub(crate) fn under(self, permit: Permit) -> Self {
        Self { permit, ..self }
    }

    pub(super) fn note(&mut self, receipt: Receipt) {
        self.known = self.known.max(receipt);
    }

    /// Notes the number of transient sessions that have matched, here or on a peer.
    pub(super) fn note_transient(&mut self, matched: u32) {
        self.note(Receipt::of_transient(matched));
    }

    /// Demands that the shards refuse all other copies of this message before the outcome is a refusal. `all` has the clients of
    /// all shards, by number.
    pub(crate) fn make_refusal_final(&mut self, once: Once, all: &[Arc<ShardClient>]) {
        self.repeated = Some(Box::new(Repeated { once, shards: self.shards_among(all) }));
    }

    /// Returns the clients of the shards whose outcomes are awaited. `all` has those of all shards, by number.
    pub(super) fn shards_among(&self, all: &[Arc<ShardClient>]) -> Vec<Arc<ShardClient>> {
        self.shards.iter().filter_map(|(id, _)| all.get(id.index())).cloned().collect()
    }

    /// Waits for all receipts and returns what the publisher is answered; `None` if the epoch ended first, so that the
    /// outcome is unknown.
    pub(crate) async fn outcome(self) -> Option<Published> {
        let mut highest = self.known;
        for (_, shard) in self.shards {
            highest = highest.max(match shard.await.ok()? {
                Outcome::Enqueued { accepted: 1.., .. } => Receipt::Taken,
                Outcome::Enqueued { matched: 1.., .. } => Receipt::Refused,
                _ => Receipt::Unmatched,
            });
        }
        drop(self.permit);
        let mut hinted = Vec::new();
        for peer in self.peers {
            match peer.await.ok()? {
                PeerReceipt::Matched(sessions) => highest = highest.max(Receipt::of_transient(sessions)),
                PeerReceipt::Hinted(later) => hinted.push(later),
            }
        }
        for later in hinted {
            // After a refusal, the answer depends on whether that node returns.
            if highest != Receipt::Refused || matches!(later.await.ok()?, PeerReceipt::Matched(1..)) {
                highest = Receipt::Taken;
            }
        }
        if let Some(repeated) = self.repeated.filter(|_| highest == Receipt::Refused) {
            highest = Box::pin(repeated.refuse()).await?;
        }
        Some(match highest {
            Receipt::Unmatched => Published::NoMatchingSubscribers,
            Receipt::Refused => Published::QuotaExceeded,
            Receipt::AtQos0 | Receipt::Taken => Published::Accepted,
        })
    }
}

impl Repeated {
    /// Commits the refusal in each shard. Returns [`Receipt::Taken`] if an earlier copy has found room meanwhile.
    async fn refuse(&self) -> Option<Receipt> {
        for shard in &self.shards {
            match shard.call(Operation::Refuse(self.once.clone())).await {
                Ok(Outcome::Known(true)) => {}
                Ok(Outcome::Known(false)) => return Some(Receipt::Taken),
                _ => return None,
            }
        }
        Some(Receipt::Refused)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_refused_message_that_another_node_has_taken_does_not_wait_for_the_receiver_of_its_hint() {
        let (_unanswered, later) = oneshot::channel();
        let peers = [PeerReceipt::Hinted(later), PeerReceipt::Matched(1)].map(|receipt| {
            let (answer, answered) = oneshot::channel();
            answer.send(receipt).unwrap();
            answered
        });
        let pending = PendingAck { peers: peers.into(), known: Receipt::Refused, ..PendingAck::default() };
        assert_eq!(pending.outcome().now_or_never(), Some(Some(Published::Accepted)));
    }
}
