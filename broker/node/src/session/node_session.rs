//! The [`Session`] of a connection: publishes in order, subscriptions and acknowledgements.

use std::future::{Future, ready};
use std::sync::Arc;

use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, PacketId, ProtocolVersion, QoS, ReasonCode};
use covey_core::shard::{End, Operation, Outcome};
use covey_mqtt::session::{
    Close, Ended, Message, Published, REQUESTED_FILTER_BYTES, Session, Subscription, exchange_bytes, grantable_qos,
};
use covey_supervise::caught;
use futures::future::{BoxFuture, FutureExt as _};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::SessionContext;
use super::local::{LocalSession, SessionState};
use super::publish_queue::{Overfull, PublishQueue, QueuedPublish, Routed};
use crate::channel::reply;
use crate::clock::whole_seconds;
use crate::membership::FormatLevel;
use crate::publish::PendingAck;
use crate::shard::{Acknowledgement, ShardClient};

/// A session and the connection that holds it.
#[derive(Debug, Clone)]
pub struct NodeSession {
    /// Parts of the node that sessions share.
    pub(super) context: Arc<SessionContext>,
    /// State of the session on this node.
    pub(super) local: Arc<LocalSession>,
    /// Publishes that wait to be routed.
    pub(super) queue: Arc<Mutex<PublishQueue>>,
}

/// Result of [`NodeSession::begin`].
#[derive(Debug)]
enum Begun {
    /// It was routed.
    Routed(PendingAck),
    /// It waits in the queue. The receiver fails if the message is dropped or the epoch ends.
    Queued(oneshot::Receiver<Routed>),
}

impl NodeSession {
    /// Routes the message at once if nothing waits before it and it needs no commit; otherwise queues it.
    fn begin(&self, message: Message, packet: Option<PacketId>) -> Begun {
        let reservation = packet.map(|packet| self.reserve(packet));
        let mut queue = self.queue.lock();
        let at_once = !queue.is_busy() && !message.retain && packet.is_none();
        if at_once
            && let Some(permit) = self.context.router.broadcasts.try_admit(&message, &self.local.principal)
            && let Ok(pending) = self.context.router.route_at_once(&message, &self.local.client, self.local.epoch)
        {
            return Begun::Routed(pending.under(permit));
        }
        let (publish, receiver) = QueuedPublish::new(message, &self.local.client, reservation);
        match queue.push(publish, &self.local.backlog) {
            Ok(Some(routing)) => {
                let session = self.clone();
                self.spawn("queued publishes", async move {
                    session.route_queued().await;
                    drop(routing);
                });
            }
            Ok(None) => {}
            Err(Overfull) => self.context.observer.dropped_unrouted(),
        }
        Begun::Queued(receiver)
    }

    /// Starts a task of this session. A panic closes the client's connection, whose requests would otherwise wait
    /// forever.
    pub(super) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let (session, scheduler) = (self.clone(), self.context.tasks.scheduler());
        let mut scheduled = scheduler.proceed(scheduler.user(&self.local.principal), Box::pin(task));
        self.context.tasks.spawn(name, async move {
            let task = async {
                tokio::select! {
                    biased;
                    () = &mut scheduled => {}
                    // It must not wait for a turn any more: what it has left must precede the work of the next connection.
                    () = session.local.events.closed() => scheduled.into_inner().await,
                }
            };
            if caught(name, task).await.is_err() {
                session.local.close(Close::Failed);
            }
        });
    }

    /// Commits the end of a connection that holds its session. Returns the future of [`Session::end`].
    fn commit_end(&self, ended: Ended) -> Option<BoxFuture<'static, ()>> {
        let (local, has_will) = (&self.local, self.local.will_topic.is_some());
        let expiry = ended.expiry.map(whole_seconds);
        let end = End { client: local.client.clone(), owner: local.owner, expiry, drop_will: ended.drop_will };
        let will = local.will_topic.filter(|_| end.may_wait());
        if let Some(routed) = will.and_then(|topic| self.queue.lock().put_will_behind(topic)) {
            return Some(self.end_after(routed, end));
        }
        // Resent until it is answered, also if nobody waits for that.
        let committed = self.shard().call(Operation::End(end));
        (has_will || local.is_durable).then(|| {
            let (committed, finished) = (committed.map(drop).shared(), self.queue.lock().finished());
            // A client may close without waiting. If the node stopped first, its will would be published and its expiry forgotten.
            if has_will || expiry.is_some() {
                self.spawn("end of a connection", self.context.deferred_ends.track_future(committed.clone()));
            }
            committed.then(|()| finished).boxed()
        })
    }

    /// Commits an end that makes a will due when the publishes of the connection are routed. Otherwise the retained will of a
    /// device could be replaced by what the device has sent before. The future resolves when the end is committed.
    fn end_after(&self, routed: CancellationToken, end: End) -> BoxFuture<'static, ()> {
        let (session, (committed, is_committed)) = (self.clone(), oneshot::channel());
        let ending = async move {
            session.context.will_wait.wait(&end.client, &routed).await;
            drop(session.shard().call(Operation::End(end)).await);
            reply(committed, ());
        };
        self.spawn("end behind publishes", self.context.deferred_ends.track_future(ending));
        is_committed.map(drop).boxed()
    }

    pub(super) fn shard(&self) -> &ShardClient {
        self.context.shard_client_of(&self.local.client)
    }

    /// Sends a step of a QoS 2 exchange to the session's shard. It can outlive the connection, so it has a charge of its own.
    pub(super) fn exchange(&self, operation: Operation) -> oneshot::Receiver<Outcome> {
        self.shard().call_charged(operation, self.context.overdraft.node().charge(exchange_bytes(&self.local.client)))
    }

    /// Returns whether a refused QoS 2 publish has ended, so that the next PUBLISH with its packet id is another message
    /// ([MQTT-4.3.3-9]). A client of MQTT 3.1.1 is not told of the refusal, and repeats the same message.
    pub(super) fn is_refusal_final(&self) -> bool {
        self.local.version == ProtocolVersion::V5 || !self.context.format_level.is_at_least(FormatLevel::FINAL_REFUSALS)
    }

    /// Waits for a valid lease and returns the value; pending forever if the epoch ended, so that nothing is
    /// acknowledged.
    async fn when_leased<T>(&self, value: T) -> T {
        match self.context.lease.until_valid(self.local.epoch).await {
            Ok(()) => value,
            Err(_) => std::future::pending().await,
        }
    }
}

impl Session for NodeSession {
    fn has_room(&self, message: &Message) -> bool {
        self.context.usage.has_space_for(message)
    }

    fn publish(
        &self,
        message: Message,
        packet_id: Option<PacketId>,
    ) -> impl Future<Output = Published> + Send + 'static {
        // QoS 0 is not acknowledged.
        let arrived = (message.qos > QoS::AtMostOnce).then(Instant::now);
        let begun = self.begin(message, packet_id);
        let session = self.clone();
        async move {
            let _waits = arrived.map(|_| session.context.unanswered.begin());
            let routed = match begun {
                Begun::Routed(pending) => Some(Routed::Pending(pending)),
                Begun::Queued(receiver) => receiver.await.ok(),
            };
            let published = match routed {
                Some(Routed::Pending(pending)) => pending.outcome().await,
                Some(Routed::Retained(receipts, _retaining)) => receipts.await,
                Some(Routed::Refused) => Some(Published::QuotaExceeded),
                Some(Routed::Repeated | Routed::Expired) => Some(Published::Accepted),
                Some(Routed::Fenced) | None => None,
            };
            if let (Some(Published::QuotaExceeded), Some(id)) = (&published, packet_id)
                && session.is_refusal_final()
            {
                Box::pin(session.release(id)).await;
            }
            // No answer without a lease, and none if the outcome is unknown.
            let Some(published) = published else { return std::future::pending().await };
            let published = session.when_leased(published).await;
            if let Some(arrived) = arrived {
                session.context.observer.acknowledged(arrived.elapsed());
            }
            published
        }
    }

    fn publish_unanswered(&self, message: Message) -> Option<BoxFuture<'static, ()>> {
        match self.begin(message, None) {
            Begun::Routed(_) => None,
            Begun::Queued(_) => self.queue.lock().pause(),
        }
    }

    fn release(&self, packet_id: PacketId) -> impl Future<Output = bool> + Send + 'static {
        let here = match &mut *self.local.state.lock() {
            SessionState::Transient(transient) => Some(transient.release(packet_id)),
            SessionState::Durable(_) => None,
        };
        let known = if let Some(known) = here {
            ready(known).left_future()
        } else {
            let (client, owner) = (self.local.client.clone(), self.local.owner);
            is_known(self.exchange(Operation::Release { client, owner, packet: packet_id.get() })).right_future()
        };
        let session = self.clone();
        async move { session.when_leased(known.await).await }
    }

    fn subscribe(
        &self,
        mut subscriptions: Vec<Subscription>,
    ) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static {
        let session = self.clone();
        let (former, answered) = self.queue.lock().subscribe();
        for wanted in subscriptions.iter_mut().filter(|wanted| is_shared(&wanted.filter)) {
            wanted.qos = grantable_qos(&wanted.filter, wanted.qos);
            self.local.shares().request(&wanted.filter);
        }
        let codes = if self.local.is_durable {
            self.subscribe_durable(&subscriptions)
        } else {
            self.subscribe_transient(&subscriptions)
        };
        let bytes = subscriptions.iter().map(|wanted| REQUESTED_FILTER_BYTES + wanted.filter.as_str().len()).sum();
        self.complete(bytes, async move {
            let mut codes = codes.await;
            // SUBACKs are sent in order, so this delays none. Shares are joined and left in the order of the packets.
            if let Some(former) = former {
                former.cancelled().await;
            }
            session.join_shares(&subscriptions, &mut codes).await;
            let codes = session.when_leased(codes).await;
            drop(answered);
            codes
        })
    }

    fn unsubscribe(&self, filters: Vec<MqttStr>) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static {
        let session = self.clone();
        let turn = filters.iter().any(|filter| is_shared(filter)).then(|| self.queue.lock().subscribe());
        let here = self.unsubscribe_transient(&filters);
        let filters: Vec<Box<str>> = filters.iter().map(|filter| filter.as_str().into()).collect();
        let existed =
            if let Some(existed) = here { ready(existed).boxed() } else { self.unsubscribe_durable(&filters) };
        let bytes = filters.iter().map(|filter| REQUESTED_FILTER_BYTES + filter.len()).sum();
        self.complete(bytes, async move {
            let code = |existed| if existed { ReasonCode::Success } else { ReasonCode::NoSubscriptionExisted };
            let existed = existed.await;
            if let Some((Some(former), _)) = &turn {
                former.cancelled().await;
            }
            let left = session.leave_shares(&filters).await;
            let codes = existed.into_iter().zip(left).map(|(existed, left)| code(existed || left)).collect();
            let codes = session.when_leased(codes).await;
            drop(turn);
            codes
        })
    }

    fn is_congested(&self) -> bool {
        self.context.request_window.is_exceeded() && self.local.is_durable
    }

    fn revoke(&self, filters: Vec<MqttStr>) -> impl Future<Output = Vec<ReasonCode>> + Send + 'static {
        let (session, unsubscribed) = (self.clone(), self.unsubscribe(filters.clone()));
        unsubscribed
            .inspect(move |_| filters.iter().for_each(|share| session.context.close_left(&session.local, share)))
    }

    fn acknowledge_all(&self, packet_ids: &[PacketId]) {
        let local = &self.local;
        let has_shared = self.context.acknowledge_shared(local, packet_ids);
        // Shares have packet ids of their own, which are unknown here.
        let mut state = local.state.lock();
        match &mut *state {
            SessionState::Durable(inflight) => {
                let sequences: Vec<_> = packet_ids.iter().filter_map(|packet| inflight.acknowledge(*packet)).collect();
                drop(state);
                if !sequences.is_empty() {
                    self.shard().acknowledge(Acknowledgement {
                        client: local.client.clone(),
                        owner: local.owner,
                        sequences,
                    });
                }
            }
            SessionState::Transient(transient) => {
                if has_shared {
                    transient.queue.note_progress();
                }
                // Under the lock, or a message that is queued now could overtake these.
                local.send(transient.acknowledge(packet_ids));
                drop(state);
                local.taken.notify_waiters();
            }
        }
    }

    fn withhold(&self, packet_id: PacketId) {
        // The leader of a share learns nothing: the message stays with this member until it has left.
        let shared = self.local.used_shares().and_then(|mut shares| shares.withhold(packet_id));
        match shared {
            Some(message) => self.context.close_left_if_done(&self.local, &message.share),
            None => self.acknowledge(packet_id),
        }
    }

    fn drop_if_returned(&self, packet_id: PacketId) -> bool {
        let returned = self.local.used_shares().and_then(|mut shares| shares.take_returned(packet_id));
        let Some(message) = returned else { return false };
        self.context.close_left_if_done(&self.local, &message.share);
        true
    }

    fn received(&self, packet_id: PacketId) -> impl Future<Output = bool> + Send + 'static {
        let sequence = match &*self.local.state.lock() {
            SessionState::Durable(inflight) => inflight.sequence(packet_id).ok_or(false),
            SessionState::Transient(transient) => Err(transient.is_unacknowledged(packet_id)),
        };
        match sequence {
            Err(known) => ready(known).left_future(),
            Ok(sequence) => {
                let (session, client, owner) = (self.clone(), self.local.client.clone(), self.local.owner);
                let known = is_known(self.exchange(Operation::Pubrec { client, owner, sequence }));
                async move { session.when_leased(known.await).await }.right_future()
            }
        }
    }

    fn report_unsent(&self, packet_ids: &[PacketId]) {
        let first = match &*self.local.state.lock() {
            SessionState::Durable(inflight) => inflight.first_unsent(packet_ids),
            SessionState::Transient(_) => return,
        };
        if self.context.format_level.is_at_least(FormatLevel::UNSENT) {
            self.shard().report_unsent(&self.local.client, self.local.owner, first);
        }
    }

    fn end(&self, ended: Ended) -> Option<BoxFuture<'static, ()>> {
        let local = &self.local;
        self.shard().let_go(&local.client, local.owner);
        self.context.close_shares(local);
        if let SessionState::Transient(session) = &mut *local.state.lock() {
            session.end_requests();
        }
        // A session that was taken over or closed by the node has been removed already.
        let is_owner = self.context.registry.begin_removal(local);
        self.queue.lock().end_connection(ended.drop_will, is_owner, self.context.overdraft.node());
        local.taken.notify_waiters();
        let committed = if is_owner { self.commit_end(ended) } else { None };
        // Last, or the next claim of this client could overtake the end on another thread, and publish the will.
        self.context.registry.remove(local);
        committed
    }
}

/// Waits for the answer of a shard to a PUBREC or PUBREL. Pending forever if the session or the epoch is lost: a packet id may
/// still be reserved, and after a PUBCOMP the client would use it for a new message, which would count as a repetition.
async fn is_known(answer: oneshot::Receiver<Outcome>) -> bool {
    match answer.await {
        Ok(Outcome::Known(known)) => known,
        _ => std::future::pending().await,
    }
}
