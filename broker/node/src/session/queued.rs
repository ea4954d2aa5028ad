//! Routing of the publishes in a session's queue. What they require is committed for many of them at a time; they are
//! routed in the order in which they arrived.

use bytes::Bytes;
use covey_codec::{PacketId, QoS};
use covey_core::retained::{self, Refusal};
use covey_core::shard::{Once, Operation, Outcome, Publication};
use covey_mqtt::budget::Budget;
use covey_mqtt::scheduler::let_receivers_pass;
use covey_mqtt::session::{Close, Message};
use covey_types::{Knob, OwnerEpoch};
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};
use tokio::sync::oneshot;

use super::local::SessionState;
use super::node_session::NodeSession;
use super::publish_queue::{Lifetime, QueuedPublish, Reservation, Routed};
use super::retained_write::RetainedWrite;
use super::retaining::RetainingGuard;
use crate::channel::reply;
use crate::membership::FormatLevel;
use crate::publish::{Attempt, Fill, PendingAck, Permit, Unrouted, UserSlot, Writer, message};
use crate::turn::Turn;

/// Most publishes of a session whose commits overlap.
const MAX_TOGETHER: Knob = Knob::new(64, 2);
/// QoS 2 numbers of a session that shards and nodes remember besides those of its unanswered publishes. A client that never releases
/// a packet id would make them remember all later ones.
const MAX_REMEMBERED: u64 = 4096;
/// Retained index of a live copy that is older than every stored message.
const OLDEST_INDEX: u64 = 1;

/// A publish whose commits are done.
struct Committed {
    publish: Result<(Publication, Attempt, Option<RetainingGuard>), Routed>,
    /// Receives the result.
    routed: oneshot::Sender<Routed>,
    permit: Permit,
    fill: Fill,
    /// Payload of a QoS 0 message, which has its charge. The connection is charged for the others.
    charged: Option<Bytes>,
    /// See [`QueuedPublish::bytes`].
    bytes: usize,
    lifetime: Option<Lifetime>,
}

/// The publishes that have left the queue and are not routed yet.
#[derive(Default)]
struct Commits {
    /// Their commits, oldest first. `None` if the epoch ended, the session is lost or the store failed.
    running: FuturesOrdered<BoxFuture<'static, Option<Committed>>>,
    /// Time of routing. Most publishes need no commit, so nothing else makes their task yield.
    turn: Turn,
    /// True if one of them may wait for the reservation of its packet id, or fail for the lack of it.
    has_unreserved: bool,
    /// Number of those at QoS 0. A publish counts from the moment that it leaves the queue.
    qos_0: usize,
}

impl NodeSession {
    /// Routes the waiting publishes until there are none, the epoch ends, the next one must not overtake a refused one, or the
    /// connection ends while they wait for room, a lease or receipts.
    pub(super) async fn route_queued(self) {
        let mut commits = Commits::default();
        if self.route_while_leased(&mut commits).await.is_none() {
            // Nothing else tells of their loss: the client sends the others again.
            let lost = commits.qos_0 + self.queue.lock().give_up();
            (0..lost).for_each(|_| self.context.observer.dropped_unrouted());
        }
    }

    /// Returns `None` if publishes are left.
    async fn route_while_leased(&self, commits: &mut Commits) -> Option<()> {
        loop {
            let next = if commits.running.len() < MAX_TOGETHER.get() { self.queue.lock().pop() } else { None };
            if let Some(mut publish) = next {
                commits.qos_0 += usize::from(publish.message.qos == QoS::AtMostOnce);
                let is_alone = publish.is_alone();
                if is_alone || self.depends_on_qos2(&publish, commits) {
                    self.route_all(commits).await?;
                }
                if let Some(subscribed) = &publish.subscribed {
                    // The SUBSCRIBE may outlive the connection. A publish that went on waiting would follow those of the next one.
                    tokio::select! {
                        biased;
                        () = subscribed.wait() => {}
                        () = self.local.events.closed() => {}
                    }
                }
                let Some(permit) = self.until_due(&mut publish, commits).await? else {
                    commits.qos_0 -= usize::from(publish.message.qos == QoS::AtMostOnce);
                    self.queue.lock().put_back(publish);
                    // Those before it may be stored already, and then subscribers have to get them too.
                    self.route_all(commits).await;
                    return None;
                };
                if self.queue.lock().is_too_late_for_will(&publish) {
                    self.drop_outdated(&publish, commits);
                    continue;
                }
                commits.has_unreserved |= publish.reservation.as_ref().is_some_and(Reservation::is_in_doubt);
                commits.running.push_back(self.commit(publish, permit));
                if is_alone {
                    self.route_all(commits).await?;
                }
            } else if let Some(committed) = commits.running.next().await {
                self.route_committed(committed?, commits).await?;
            } else {
                let_receivers_pass().await;
                if self.queue.lock().end() {
                    return Some(());
                }
            }
        }
    }

    /// Drops a publish that has left the queue, without an answer. The client sends one of QoS 1 or 2 again.
    fn drop_outdated(&self, publish: &QueuedPublish, commits: &mut Commits) {
        self.queue.lock().release(publish.bytes);
        if publish.message.qos == QoS::AtMostOnce {
            commits.qos_0 -= 1;
            self.context.observer.dropped_outdated();
        }
    }

    /// Returns whether a retained message must not be stored before the running commits are done: a shard may hold one of them up, or the
    /// former message of its topic is among them and may be [refused](super::retaining::Retaining::refused).
    fn depends_on_qos2(&self, publish: &QueuedPublish, commits: &Commits) -> bool {
        let may_refuse = || self.queue.lock().retaining().may_refuse(&publish.message.topic);
        publish.message.retain && (commits.has_unreserved || may_refuse())
    }

    /// Waits for the packet id of a retained publish, which is stored under its exactly-once key. The publishes before it are routed meanwhile.
    async fn until_reserved(&self, reservation: &mut Reservation, commits: &mut Commits) -> Option<()> {
        loop {
            tokio::select! {
                biased;
                () = reservation.settle() => return Some(()),
                Some(committed) = commits.running.next() => self.route_committed(committed?, commits).await?,
            }
        }
    }

    /// Waits until a publish may be stored and routed, and returns its permit. It has none if it must stay in the queue. Returns `None` if an
    /// earlier publish was dropped.
    async fn until_due(&self, publish: &mut QueuedPublish, commits: &mut Commits) -> Option<Option<Permit>> {
        // One that shares a write is being stored already.
        let QueuedPublish { message, reservation, write: None, .. } = publish else {
            return Some(Some(Permit::default()));
        };
        if message.retain && !self.until_storable(&message.topic, commits).await? {
            return Some(None);
        }
        if let Some(reservation) = reservation.as_mut().filter(|_| message.retain) {
            self.until_reserved(reservation, commits).await?;
        }
        let mut permit = self.context.router.broadcasts.try_admit(message, &self.local.principal);
        if permit.is_none() {
            // The publishes before it may hold the permits.
            self.route_all(commits).await?;
            permit = self.until_permitted(message).await;
        }
        let is_admitted = permit.is_some() && self.until_admitted(message, commits).await?;
        Some(permit.filter(|_| is_admitted))
    }

    /// Waits for the permit of a broadcast. When its connection ends it goes at once, before the will and the publishes of the next
    /// connection. Returns `None` if the node has closed the connection: the client may have published elsewhere since.
    async fn until_permitted(&self, message: &Message) -> Option<Permit> {
        tokio::select! {
            biased;
            _ = self.until_ended() => {}
            () = self.local.events.closed() => {}
            permit = self.context.router.broadcasts.admit(message, &self.local.principal) => return Some(permit),
        }
        self.queue.lock().has_ended_as_owner().then(Permit::default)
    }

    /// Waits until the receivers have the session's former retained message of the topic, or a hint with it.
    ///
    /// Returns `false` if the connection breaks while receipts are missing. The client may have published a newer message
    /// elsewhere by now, and its will is due. Also returns `false` for a topic that is [refused](super::retaining::Retaining::refused).
    async fn until_storable(&self, topic: &str, commits: &mut Commits) -> Option<bool> {
        if self.queue.lock().retaining().refused.contains(topic) {
            return Some(false);
        }
        // After the end it is stored as soon as possible, since the publishes of the next connection should follow it.
        while self.queue.lock().retaining().is_storing(topic) {
            tokio::select! {
                biased;
                _ = self.until_ended() => break,
                committed = commits.running.next() => self.route_committed(committed??, commits).await?,
            }
        }
        let receipts = self.queue.lock().retaining().receipts(topic);
        let Some(mut receipts) = receipts else { return Some(true) };
        loop {
            tokio::select! {
                biased;
                _ = &mut receipts => return Some(true),
                has_disconnected = self.until_ended() => return Some(has_disconnected),
                // The publishes between the two do not wait for these receipts.
                Some(committed) = commits.running.next() => self.route_committed(committed?, commits).await?,
            }
            // Routing can wait for the lease. Receipts that have come since do not show that they came before the end.
            if self.queue.lock().has_disconnected() == Some(false) {
                return Some(false);
            }
        }
    }

    /// Waits until the receivers of a publish have room, the retained group included, and for the lease. So no retained message is stored
    /// while it, or a publish before it, is known to wait.
    ///
    /// Returns `false` if the connection or the epoch ends first, and `None` if an earlier publish was dropped: no later one may be routed then.
    async fn until_admitted(&self, message: &Message, commits: &mut Commits) -> Option<bool> {
        let full_window = |fill| {
            let user = message.retain.then(|| UserSlot::of(&self.local.principal));
            let of_retained = user.and_then(|user| self.context.retained.full_window(user));
            of_retained.or_else(|| self.context.router.full_window_for(message, fill, self.local.epoch))
        };
        let mut fill = Fill::of(message);
        while let Some(window) = full_window(fill) {
            // The publishes before it may need no room there.
            self.route_all(commits).await?;
            match self.until_room(&window, fill).await {
                Some(next) => fill = next,
                None => return Some(false),
            }
        }
        Some(self.until_leased().await.is_some())
    }

    /// Waits for the end of the connection, and returns whether that was a normal DISCONNECT.
    async fn until_ended(&self) -> bool {
        loop {
            let taken = self.local.taken.notified();
            if let Some(has_disconnected) = self.queue.lock().has_disconnected() {
                return has_disconnected;
            }
            taken.await;
        }
    }

    async fn route_all(&self, commits: &mut Commits) -> Option<()> {
        while let Some(committed) = commits.running.next().await {
            self.route_committed(committed?, commits).await?;
        }
        commits.has_unreserved = false;
        Some(())
    }

    /// Routes a publish and answers its sender.
    async fn route_committed(&self, committed: Committed, commits: &mut Commits) -> Option<()> {
        let mut fill = committed.fill;
        let routed = match committed.publish {
            Ok((mut publication, attempt, retaining)) => loop {
                self.context.lease.until_valid(self.local.epoch).await.ok()?;
                if committed.lifetime.is_some_and(|lifetime| lifetime.update(&mut publication.expiry)) {
                    self.context.observer.expired(1);
                    break Routed::Expired;
                }
                let route = || self.context.router.route(&publication, attempt, fill, self.local.epoch);
                match commits.turn.run(route).await {
                    Ok(pending) => {
                        let mut pending = pending.under(committed.permit);
                        if attempt == Attempt::Repeated {
                            self.guard_against_earlier_copies(&mut pending, publication.once);
                        }
                        match retaining {
                            Some(mut retaining) => break Routed::Retained(retaining.share(pending), retaining),
                            None => break Routed::Pending(pending),
                        }
                    }
                    Err(Unrouted::NoLease) => {}
                    Err(Unrouted::NoRoom(window)) => {
                        fill = match self.until_room(&window, fill).await {
                            Some(fill) => fill,
                            // The connection has ended. New subscribers will get a message that is being stored, so present ones have to
                            // get it too, and behind the publishes before it.
                            None if fill != Fill::Stored && self.queue.lock().retaining().has_unrouted() => {
                                Fill::Stored
                            }
                            None => return None,
                        };
                    }
                }
            },
            Err(routed) => routed,
        };
        commits.qos_0 -= usize::from(committed.charged.is_some());
        self.queue.lock().release(committed.bytes);
        reply(committed.routed, routed);
        Some(())
    }

    /// Keeps a copy that a former connection has sent from being queued after the client is told of a refusal.
    fn guard_against_earlier_copies(&self, pending: &mut PendingAck, once: Option<Once>) {
        let can_refuse = self.context.format_level.is_at_least(FormatLevel::FINAL_REFUSALS);
        if let Some(once) = once.filter(|_| can_refuse && self.is_refusal_final()) {
            pending.make_refusal_final(once, &self.context.router.shards);
        }
    }

    /// Waits until the lease is valid. Returns `None` if the epoch or the connection ends first: the client may have gone to
    /// another node, and what it has left here must not follow what it publishes there.
    async fn until_leased(&self) -> Option<()> {
        tokio::select! {
            biased;
            leased = self.context.lease.until_valid(self.local.epoch) => leased.ok(),
            () = self.local.events.closed() => None,
        }
    }

    /// Waits until a window has room, and returns the fill for the next attempt.
    ///
    /// Returns `None` if the connection ends first: what waits was not acknowledged, and a client that connects again and again must not leave
    /// more behind each time. A large publish first tries the whole window, unless the node has closed the connection.
    async fn until_room(&self, window: &Budget, fill: Fill) -> Option<Fill> {
        tokio::select! {
            biased;
            () = window.relieved() => Some(fill),
            () = self.local.events.closed() => {
                (fill == Fill::Large && self.queue.lock().has_ended_as_owner()).then_some(Fill::Window)
            }
        }
    }

    /// Requests the commit of a retained message, in the order of the calls. The future waits for it, or else for the reservation.
    fn commit(&self, mut publish: QueuedPublish, permit: Permit) -> BoxFuture<'static, Option<Committed>> {
        if publish.message.retain {
            publish.fix_expiry();
        }
        let QueuedPublish { message, bytes, mut reservation, routed, mut write, lifetime, .. } = publish;
        let (mut publication, mut retaining) = (message::publication(&message, &self.local.client), None);
        let refusal = if self.is_refusal_final() { Refusal::Final } else { Refusal::Temporary };
        // A durable session of MQTT 3.1.1 keeps the packet id of a refused QoS 2 publish, and sends the message again.
        let is_retried = refusal == Refusal::Temporary && matches!(reservation, Some(Reservation::Answered(_)));
        if message.retain && write.is_none() {
            retaining = Some(RetainingGuard::new(&self.queue, &message.topic, is_retried));
            if let Some(Ok(_)) = self.on_reserved(reservation.as_ref(), &mut publication) {
                write = Some(self.store(&message, &publication, refusal));
            }
        }
        let fill = Fill::of(&message);
        let (session, charged) = (self.clone(), (message.qos == QoS::AtMostOnce).then_some(message.payload));
        Box::pin(async move {
            if let Some(reservation) = &mut reservation {
                reservation.settle().await;
            }
            let mut attempt = session.on_reserved(reservation.as_ref(), &mut publication)?;
            if let Some(write) = write {
                attempt = session.on_stored(write.outcome().await?, &mut publication)?.and(attempt);
            }
            if publication.retain && is_retried && matches!(attempt, Err(Routed::Refused)) {
                session.queue.lock().retaining().refused.insert(publication.topic.clone());
            }
            let lifetime = lifetime.or_else(|| publication.expiry.map(Lifetime::begin));
            let publish = attempt.map(|attempt| (publication, attempt, retaining));
            Some(Committed { publish, routed, permit, fill, charged, bytes, lifetime })
        })
    }

    /// Requests the write of a retained message, or of a waiting one that supersedes it.
    fn store(&self, message: &Message, publication: &Publication, refusal: Refusal) -> RetainedWrite {
        RetainedWrite::request(message, self.queue.lock().waiting(), |newest| {
            let newest = newest.map(|newest| message::publication(newest, &self.local.client));
            let stored = newest.as_ref().unwrap_or(publication);
            let (local, is_empty) = (&self.local, message.payload.is_empty());
            let user = UserSlot::of(&local.principal);
            let writer = Writer { epoch: local.epoch, client: &local.client, owner: local.owner, user };
            self.context.retained.store(writer, stored, is_empty, refusal)
        })
    }

    /// Gives the publication the key of its [settled](Reservation::settle) reservation. Returns `None` if the session is lost.
    fn on_reserved(
        &self,
        reservation: Option<&Reservation>,
        publication: &mut Publication,
    ) -> Option<Result<Attempt, Routed>> {
        let answer = match reservation {
            None | Some(Reservation::New) => return Some(Ok(Attempt::First)),
            Some(Reservation::Repeated) => return Some(Err(Routed::Repeated)),
            Some(Reservation::Answered(answer)) => answer.as_deref()?,
            Some(Reservation::Requested(_)) => unreachable!("the reservation is settled"),
        };
        let (attempt, number, floor, created_by) = match *answer {
            Outcome::Qos2Begun { number, floor, created_by } => (Attempt::First, number, floor, created_by),
            Outcome::Qos2Repeated { number, floor, created_by } => (Attempt::Repeated, number, floor, created_by),
            Outcome::Known(false) => return Some(Err(Routed::Refused)),
            _ => return None,
        };
        let receive_maximum = self.context.config.mqtt.receive_maximum;
        publication.once = Some(once(&self.local.client, created_by, number, floor, receive_maximum));
        Some(Ok(attempt))
    }

    /// Gives a retained publication the log index of its write. Returns `None` if no further publish may be routed.
    fn on_stored(&self, stored: (u64, retained::Outcome), publication: &mut Publication) -> Option<Result<(), Routed>> {
        match stored {
            (_, retained::Outcome::Full) => {
                if publication.qos == QoS::AtMostOnce {
                    self.context.observer.dropped_no_room();
                }
                Some(Err(Routed::Refused))
            }
            // Nothing was stored, and the node takes a new epoch or its numbers are broken.
            (_, retained::Outcome::Stale | retained::Outcome::Gap { .. }) => {
                self.local.close(Close::Failed);
                None
            }
            (_, retained::Outcome::Fenced) => self.on_fenced(publication),
            // The client has completed this publish on another connection, perhaps with a refusal.
            (_, retained::Outcome::Repeated { index: 0 }) => Some(Err(Routed::Repeated)),
            (index, _) => {
                publication.retained_index = Some(index);
                Some(Ok(()))
            }
        }
    }

    /// Decides on the live copies of a publish that was not stored, because a later connection of its client has written to the topic.
    fn on_fenced(&self, publication: &mut Publication) -> Option<Result<(), Routed>> {
        // Subscribers are owed what came before a DISCONNECT, unless a repetition with its key may still be refused.
        if self.queue.lock().has_disconnected() == Some(true) && publication.once.is_none() {
            publication.retained_index = Some(OLDEST_INDEX);
            return Some(Ok(()));
        }
        self.context.observer.dropped_outdated();
        // The next connection may repeat it, and the publishes behind it must not overtake that copy.
        let may_be_repeated = publication.qos > QoS::AtMostOnce && self.local.is_durable;
        (!may_be_repeated).then_some(Err(Routed::Fenced))
    }

    /// Reserves the packet id of a QoS 2 publish, in the shard for a durable session. It is called when the publish arrives,
    /// because the shard refuses a reservation that follows the end of the connection.
    pub(super) fn reserve(&self, packet: PacketId) -> Reservation {
        if let SessionState::Transient(session) = &mut *self.local.state.lock() {
            return if session.begin_qos2(packet) { Reservation::New } else { Reservation::Repeated };
        }
        let (client, owner) = (self.local.client.clone(), self.local.owner);
        Reservation::Requested(self.exchange(Operation::BeginQos2 { client, owner, packet: packet.get() }))
    }
}

/// Returns the key for exactly-once delivery of a QoS 2 publish. `floor` is the lowest number that the client has not released.
/// At most about `receive_maximum` publishes follow one that has no answer, so what lies far below was taken.
fn once(client: &str, created_by: OwnerEpoch, number: u64, floor: u64, receive_maximum: u16) -> Once {
    let floor = floor.max(number.saturating_sub(MAX_REMEMBERED + u64::from(receive_maximum)));
    Once { key: format!("q:{client}:{created_by}").into(), number, floor }
}

#[cfg(test)]
mod tests {
    use covey_core::dedup::Window;

    use super::*;

    #[test]
    fn a_packet_id_that_is_never_released_does_not_make_all_later_numbers_remembered() {
        let mut window = Window::default();
        let mut is_repeated = |number| {
            let once = once("c", OwnerEpoch::FIRST, number, 1, 64);
            window.is_repeated(once.number, once.floor)
        };
        assert!((1..20_000).all(|number| !is_repeated(number)));
        assert!(is_repeated(1), "the client may send it again");
        assert!(window.held() <= 4097 + 64, "{}", window.held());
    }

    #[test]
    fn a_refused_publish_does_not_count_as_seen_however_many_may_follow_it() {
        assert_eq!(once("c", OwnerEpoch::FIRST, u64::from(u16::MAX) + 2, 1, u16::MAX).floor, 1);
    }
}
