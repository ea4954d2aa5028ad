//! A session whose connection is on this node.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use covey_codec::{MqttStr, ProtocolVersion, QoS};
use covey_mqtt::budget::{Backlog, Room};
use covey_mqtt::events;
use covey_mqtt::scheduler::Scheduler;
use covey_mqtt::session::{Close, Delivery, Event};
use covey_types::{ConnectionId, NodeEpoch, OwnerEpoch};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use super::inflight::{Full, Inflight};
use super::payloads::Payloads;
use super::shares::Shares;
use super::will_wait::WillTopic;
use crate::publish::message;
use crate::transient::{LiveCopy, TransientSession};

/// Most QoS 0 messages that wait for a connection. Further ones are dropped and counted.
const MAX_QOS0_QUEUED: usize = 1000;
/// Most events that wait for a connection. Those beyond QoS 0 are for a window of deliveries with their PUBRELs.
const MAX_EVENTS: usize = MAX_QOS0_QUEUED + 300;

/// A session that a connection of this node holds.
#[derive(Debug)]
pub(super) struct LocalSession {
    /// Client id.
    pub(super) client: Box<str>,
    /// User name.
    pub(super) principal: Arc<str>,
    /// True if the user is in the access document.
    pub(super) is_in_document: bool,
    /// Tells the variant of `state` without its lock.
    pub(super) is_durable: bool,
    /// Owner epoch from the claim.
    pub(super) owner: OwnerEpoch,
    /// Node epoch under which the claim was made.
    pub(super) epoch: NodeEpoch,
    /// The connection, as in the claim.
    pub(super) connection: ConnectionId,
    /// MQTT version of the connection.
    pub(super) version: ProtocolVersion,
    /// Receive Maximum of the client.
    pub(super) receive_maximum: u16,
    /// `None` if the claim had no will.
    pub(super) will_topic: Option<WillTopic>,
    /// Events for the connection.
    pub(super) events: events::Sender,
    /// Counts the messages that wait for the connection.
    pub(super) backlog: Backlog,
    /// Deliveries to the client, and all else of a transient session.
    pub(super) state: Mutex<SessionState>,
    /// Notified when the client of a transient session has taken a message or removed a subscription, and at the end of the
    /// connection.
    pub(super) taken: Notify,
    /// Shared subscriptions, and their deliveries to the client. Most clients have none, so [`Self::shares`] creates it.
    pub(super) shares: OnceLock<Box<Mutex<Shares>>>,
}

/// A connected client that was asked for its subscriptions.
#[derive(Debug)]
pub struct Surveyed {
    /// Client id, given or assigned.
    pub client_id: Box<str>,
    /// Its filters with their QoS. A connection that has ended, or whose client reads nothing, does not answer.
    pub filters: oneshot::Receiver<Vec<(MqttStr, QoS)>>,
}

/// State of a session on this node.
#[derive(Debug)]
pub(super) enum SessionState {
    /// Queue and subscriptions are in the shard; here is what was sent and not acknowledged.
    Durable(Inflight),
    /// All state is here.
    Transient(TransientSession),
}

impl LocalSession {
    /// Locks the shares of the connection.
    pub(super) fn shares(&self) -> MutexGuard<'_, Shares> {
        let new = || Shares::new(&self.client, self.receive_maximum, self.owner, self.backlog.records());
        self.shares.get_or_init(|| Box::new(Mutex::new(new()))).lock()
    }

    /// Does the same; `None` while the connection is open and has had nothing to do with a share.
    pub(super) fn used_shares(&self) -> Option<MutexGuard<'_, Shares>> {
        self.shares.get().map(|shares| shares.lock())
    }

    /// Notes a live copy of a retained message, for subscriptions that still await their retained messages.
    pub(super) fn note_live_copy(&self, copy: &LiveCopy<'_>) {
        if let SessionState::Transient(session) = &mut *self.state.lock() {
            session.note_live_copy(copy);
        }
    }

    /// Charges messages of a shard to the node and sends them. A connection for which there is no memory is closed.
    pub(super) fn charge_and_send(&self, mut events: Vec<Event>, payloads: &Payloads) {
        for event in &mut events {
            if let Event::Deliver(delivery) = event {
                payloads.charge(Arc::make_mut(&mut delivery.message));
                if !self.admit(delivery) {
                    return;
                }
            }
        }
        self.send(events);
    }

    /// Takes room in the backlog for a message that must not be dropped. Returns `false` if the connection is closed for it.
    fn admit(&self, delivery: &mut Delivery) -> bool {
        self.take_room(delivery, Backlog::admit);
        if delivery.room.is_none() {
            self.close(Close::MemoryLimit);
        }
        delivery.room.is_some()
    }

    /// Gives a message its room in the backlog, if `admit` finds some.
    fn take_room(&self, delivery: &mut Delivery, admit: impl FnOnce(&Backlog, usize) -> Option<Room>) {
        let copied = message::copied_size(delivery);
        delivery.room = admit(&self.backlog, message::delivery_size(delivery));
        if let Some(room) = &mut delivery.room {
            room.charge_copy(copied);
        }
    }

    /// Sends events that must not be dropped. A connection without room for them is closed. Its session stays
    /// registered until the connection has ended, because only that ends the claim and publishes the will.
    pub(super) fn send(&self, events: Vec<Event>) {
        for event in events {
            if !self.events.offer(event, MAX_EVENTS) {
                self.close(Close::QueueFull);
                return;
            }
        }
    }

    /// Sends a QoS 0 message if there is room; returns whether there was.
    pub(super) fn send_qos0(&self, mut delivery: Box<Delivery>) -> bool {
        self.take_room(&mut delivery, Backlog::admit_qos0);
        let is_sent = delivery.room.is_some() && self.events.offer(Event::Deliver(delivery), MAX_QOS0_QUEUED);
        if is_sent {
            self.backlog.report_crowding();
        }
        is_sent
    }

    /// Asks the connection for its subscriptions. Like QoS 0 messages, the question is dropped if many events wait.
    pub(super) fn survey(&self) -> Surveyed {
        let (reply, filters) = oneshot::channel();
        self.events.offer(Event::Survey(reply), MAX_QOS0_QUEUED);
        Surveyed { client_id: self.client.clone(), filters }
    }

    /// Queues a QoS 1 or 2 delivery for a transient session; a full queue closes the session (0x97).
    pub(super) fn queue(self: &Arc<Self>, delivery: Box<Delivery>, scheduler: &Scheduler) {
        if let SessionState::Transient(session) = &mut *self.state.lock() {
            self.push(session, delivery, scheduler);
        }
    }

    /// Queues a delivery for the transient session, which is that of the locked state.
    pub(super) fn push(
        self: &Arc<Self>,
        session: &mut TransientSession,
        mut delivery: Box<Delivery>,
        scheduler: &Scheduler,
    ) {
        if !self.admit(&mut delivery) {
            return;
        }
        match session.queue.push(delivery, || self.backlog.has_room_for_burst() && !self.events.is_closed()) {
            Ok(()) => self.send(session.queue.pump()),
            Err(Full) => self.close(Close::QueueFull),
        }
        if let Some(patience) = session.queue.watch_burst() {
            tokio::spawn(Self::watch_burst(Arc::downgrade(self), scheduler.clone(), patience));
        }
    }

    /// Closes a transient session whose client does not work its burst off.
    ///
    /// On a busy node a connection can wait for its turn longer than the `patience`, which is the client's. So that time begins when
    /// the connection has written its deliveries, and the connection reads the acknowledgements before each check.
    async fn watch_burst(session: Weak<Self>, scheduler: Scheduler, mut patience: Duration) {
        let began = Instant::now();
        scheduler.behind_waiting_tasks().await;
        let mut was_busy = session.upgrade().is_some_and(|session| session.backlog.is_busy());
        loop {
            sleep(patience).await;
            scheduler.behind_waiting_tasks().await;
            let Some(session) = session.upgrade() else { return };
            // Locked until it is closed, or a later message could follow those that were dropped.
            let SessionState::Transient(transient) = &mut *session.state.lock() else { return };
            let is_busy = session.backlog.is_busy();
            match transient.queue.check_burst(began.elapsed(), was_busy || is_busy) {
                Ok(Some(next)) => (patience, was_busy) = (next, is_busy),
                Ok(None) => return,
                Err(Full) => return session.close(Close::QueueFull),
            }
        }
    }

    /// Asks the connection to close; only the first call has an effect.
    pub(super) fn close(&self, why: Close) {
        self.events.close(why);
    }
}

#[cfg(test)]
mod tests {
    use super::super::publish_queue::PublishQueue;
    use super::*;

    /// The bounds are size classes of jemalloc, less the counts of an `Arc` (docs/performance.md#where-coveys-time-goes).
    #[test]
    fn the_allocations_of_an_idle_connection_keep_their_size_classes() {
        let sizes =
            [size_of::<LocalSession>(), size_of::<Mutex<PublishQueue>>(), size_of::<covey_core::shard::Session>()];
        assert!(sizes.iter().zip([384 - 16, 128 - 16, 256]).all(|(size, most)| *size <= most), "{sizes:?}");
    }
}
