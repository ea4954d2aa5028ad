//! Publishing of wills, by the leader of the shard that holds them.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_contract::log_limited;
use covey_contract::rate::{NAME_BYTES, cut};
use covey_core::retained::Outcome;
use covey_core::shard::{Once, Publication, Will};
use covey_mqtt::scheduler::Scheduler;
use covey_types::NodeEpoch;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, oneshot};
use tokio_util::sync::CancellationToken;

use super::message;
use super::pending_ack::PendingAck;
use super::receipts::allow_for_receipts;
use super::retained::RetainedMessages;
use super::route::{Attempt, Fill, Router, Unrouted};
use crate::lease::Lease;
use crate::transient::{Barrier, Handoff};
use crate::turn::Turn;
use crate::usage::ClusterUsage;

/// Pause before a will is published again.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns whether the rules in force still allow a will. It must not block.
pub type WillJudge = Arc<dyn Fn(&WillAuthor<'_>, &Will) -> bool + Send + Sync>;

/// The user of the access document who has left a will. It is stored behind the packet in the will's body, as postcard; a
/// version that does not know this reads only the packet.
#[derive(Debug, Serialize, Deserialize)]
pub struct WillAuthor<'a> {
    /// Revision of the access document under which the will was accepted.
    pub revision: u64,
    /// Empty for a client without a user name.
    pub username: &'a str,
    /// Client id, given or assigned.
    pub client_id: &'a str,
}

impl WillAuthor<'_> {
    /// Returns the body of a will with this author.
    pub(crate) fn append_to(&self, packet: &[u8]) -> Bytes {
        [packet, &covey_core::encode(self)].concat().into()
    }
}

/// A will that the leader of its shard publishes.
#[derive(Debug)]
pub(crate) struct DueWill {
    pub(crate) will: Will,
    /// Exactly-once key and number, by which receivers recognise a repetition.
    pub(crate) once: Once,
    /// Cancelled when the term of that leader ends.
    pub(crate) term: CancellationToken,
}

/// Publishes wills under the epochs of this node.
pub(crate) struct WillPublisher {
    /// Sends a will to its subscribers.
    pub(crate) router: Arc<Router>,
    /// Stores a will with the retain flag.
    pub(crate) retained: Arc<RetainedMessages>,
    /// Keeps a will behind the acknowledged messages of its connection.
    pub(crate) handoff: Arc<Handoff>,
    /// A will is published under a lease only.
    pub(crate) lease: Arc<Lease>,
    /// Asked about each will that names its author.
    pub(crate) judge: WillJudge,
    /// Knows whether the volumes have space for a will.
    pub(crate) usage: Arc<ClusterUsage>,
    /// Lets the routing of wills take turns with the tasks of clients.
    pub(crate) scheduler: Scheduler,
    /// Time of routing. A leader polls all its wills in one go, unless they wait for this lock.
    pub(crate) turn: Mutex<Turn>,
}

impl std::fmt::Debug for WillPublisher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WillPublisher").finish_non_exhaustive()
    }
}

impl WillPublisher {
    /// Publishes a will under this node's epoch, and again under later epochs until it succeeds.
    /// A will that the rules no longer allow is discarded. `routed` is dropped when all receivers have the will or a hint,
    /// or when it is stored and they have [stalled](super::receipts).
    pub(crate) async fn publish(&self, mut due: DueWill, routed: oneshot::Sender<()>) {
        let author = due.will.body.split_off(message::packet_len(&due.will.body));
        let will = &due.will;
        if let Ok(author) = postcard::from_bytes::<WillAuthor<'_>>(&author)
            && !(self.judge)(&author, will)
        {
            let (user, client_id) = (cut(&author.username, NAME_BYTES), cut(&author.client_id, NAME_BYTES));
            log_limited!(INFO, user, client_id, "will discarded, the rules no longer allow it");
            return;
        }
        let fill = if self.usage.take_space_for_will(will) {
            Fill::Will
        } else {
            let topic = cut(&will.topic, NAME_BYTES);
            log_limited!(WARN, topic, "a will reaches no queue, because a volume is nearly full");
            self.router.observer.dropped_no_room();
            Fill::UnqueuedWill
        };
        self.deliver(&due, fill, routed).await;
    }

    /// Routes a will until all its receivers have answered. Drops `routed` earlier if those of an attempt stall.
    async fn deliver(&self, due: &DueWill, fill: Fill, routed: oneshot::Sender<()>) {
        let mut routed = Some(routed);
        loop {
            if let Some(epoch) = self.lease.epoch()
                && self.lease.until_valid(epoch).await.is_ok()
                && let Some(pending) = self.route(due, fill, epoch).await
            {
                let (shards, mut receipts) = (pending.shards_among(&self.router.shards), pin!(pending.outcome()));
                let outcome = tokio::select! {
                    biased;
                    outcome = &mut receipts => outcome,
                    () = allow_for_receipts(&self.router.peers, &shards, &due.will.topic) => {
                        drop(routed.take());
                        receipts.await
                    }
                };
                if outcome.is_some() {
                    return;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Stores the will if it is retained, and routes it. Returns `None` if the lease was lost.
    async fn route(&self, due: &DueWill, fill: Fill, epoch: NodeEpoch) -> Option<PendingAck> {
        let DueWill { will, once, term } = due;
        // A decoded message must not live across an await. It is a copy that no limit counts, up to 13 times as large as the
        // body if that has many user properties, and all wills of a dead node wait here at once.
        let Some(is_empty) = message::is_empty(&will.body) else {
            return Some(PendingAck::default());
        };
        let mut publication = Publication {
            topic: will.topic.clone(),
            qos: will.qos,
            retain: will.retain,
            publisher: None,
            // It counts from the publication (MQTT 5, 3.1.3.2.4).
            expiry: message::given_expiry(&will.body),
            retained_index: None,
            once: Some(once.clone()),
            body: will.body.clone(),
        };
        let mut barrier = self.handoff.barrier(epoch);
        if will.retain {
            publication.retained_index = Some(self.retain(&publication, is_empty, epoch, term).await?);
        }
        loop {
            let route = || self.router.route(&publication, Attempt::First, fill, epoch);
            match in_turn(&self.turn, &self.scheduler, std::mem::take(&mut barrier), route).await {
                Ok(pending) => return Some(pending),
                Err(Unrouted::NoLease) => return None,
                Err(Unrouted::NoRoom(window)) => window.relieved().await,
            }
        }
    }

    /// Stores a retained will and returns its index; `None` if the lease was lost. A will that does not fit deletes the message of
    /// its topic, which would otherwise go on saying that the device is online.
    async fn retain(
        &self,
        will: &Publication,
        is_empty: bool,
        epoch: NodeEpoch,
        term: &CancellationToken,
    ) -> Option<u64> {
        let (mut index, mut outcome) = self.retained.store_will(epoch, will, is_empty, term).await.ok()?;
        if outcome == Outcome::Full {
            let topic = cut(&will.topic, NAME_BYTES);
            log_limited!(WARN, topic, "a will is not retained, the retained messages are at mqtt.maxRetainedBytes");
            let deletion =
                self.retained.store_will(epoch, &Publication { body: Bytes::new(), ..will.clone() }, true, term);
            (index, outcome) = deletion.await.ok()?;
        }
        (!matches!(outcome, Outcome::Stale | Outcome::Gap { .. })).then_some(index)
    }
}

/// Does a piece of work in a turn that all wills share. Their receivers run between two turns, or thousands of wills would overflow
/// their queues. The barrier is awaited within the turn, which keeps the wills in order.
async fn in_turn<T>(turn: &Mutex<Turn>, scheduler: &Scheduler, barrier: Barrier<'_>, work: impl FnOnce() -> T) -> T {
    let mut turn = turn.lock().await;
    barrier.await;
    if turn.is_over() {
        scheduler.behind_waiting_tasks().await;
    }
    turn.run(work).await
}

#[cfg(test)]
mod tests {
    use covey_mqtt::scheduler::Class;
    use covey_mqtt::session::Message;

    use super::*;
    use crate::turn::TURN;

    fn future_size<'a, F>(_: impl Fn(&'a WillPublisher, &'a DueWill, Fill, NodeEpoch) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn a_will_that_waits_holds_no_decoded_message() {
        let needed = size_of::<Publication>()
            + size_of_val(&in_turn(&Mutex::default(), &Scheduler::new(1), Barrier::default(), || ()));
        let size = future_size(WillPublisher::route);
        assert!(
            size < needed + size_of::<Message>(),
            "{size} bytes, of which {needed} are the publication and the wait"
        );
    }

    #[tokio::test]
    async fn other_tasks_run_between_wills_that_take_long_to_route() {
        let (busy, scheduler, routed) = (Mutex::default(), Scheduler::new(1), std::cell::Cell::new(0));
        let route = || {
            std::thread::sleep(TURN);
            routed.set(routed.get() + 1);
        };
        let mut all = std::pin::pin!(futures::future::join_all((0..5).map(|_| in_turn(
            &busy,
            &scheduler,
            Barrier::default(),
            route
        ))));
        assert!(futures::poll!(&mut all).is_pending());
        assert_eq!(routed.get(), 1);
        all.await;
        assert_eq!(routed.get(), 5);
    }

    #[test]
    fn the_author_of_a_will_keeps_its_format() {
        let author = WillAuthor { revision: 7, username: "ann", client_id: "c" };
        assert_eq!(author.append_to(b"packet"), &b"packet\x07\x03ann\x01c"[..]);
    }

    #[tokio::test]
    async fn all_waiting_connections_run_between_two_turns_of_wills() {
        let (turn, scheduler) = (Mutex::default(), Scheduler::new(1));
        let connection = |_| tokio::spawn(scheduler.run(Class::User(0), async { std::thread::sleep(TURN) }));
        let connections: Vec<_> = (0..20).map(connection).collect();
        tokio::task::yield_now().await;
        in_turn(&turn, &scheduler, Barrier::default(), || std::thread::sleep(TURN)).await;
        assert!(
            in_turn(&turn, &scheduler, Barrier::default(), || connections
                .iter()
                .all(tokio::task::JoinHandle::is_finished))
            .await
        );
    }
}
