//! Clients that keep to MQTT: they repeat what has no answer, and move between nodes by chance or when they lose patience.

mod ends;
mod role;

use std::collections::BTreeSet;
use std::time::Duration;

use covey_checker::{EVERYTHING, FORMER_FILTER};
use covey_codec::packet::PublishProperties;
use covey_codec::topic::split_shared;
use covey_codec::{ProtocolVersion, QoS};
use covey_mqtt::session::Message;
use covey_types::ShardId;
use tokio::sync::mpsc::error::TryRecvError;

use self::ends::Parting;
pub(crate) use self::role::Role;
use crate::connection::{Connection, FromNode, ToNode, text};
use crate::history::{ConnectionId, Event, MessageId, Received, SessionId, count, next_number, record};
use crate::machine::Machine;
use crate::scheduler::now;
use crate::world::SHARDS;
use crate::{ballast, full_queues, timers};

/// Name of the count of CONNECT, PUBLISH, SUBSCRIBE and UNSUBSCRIBE packets that were answered with success.
pub(crate) const OPERATIONS: &str = "client operations";
/// The clients below this number publish.
pub(crate) const PUBLISHERS: usize = 4;
/// Topic of the [`Role::Device`] and of its wills.
const PRESENCE: &str = "will/device";
/// Filter of the wills of [`Role::Loner`]. They are not retained and match no durable session, so they wait for nodes only.
const GONE: &str = "gone/+";
/// Filter of the QoS 0 messages of [`Role::Loner`]. Each connection has its own topic, since no order holds between connections.
const READINGS: &str = "readings/+";
/// Topic to which the [`Role::Restarter`] publishes.
const NOTES: &str = "notes";
/// First filter of each session of the [`Role::Restarter`]. It stays, so a CONNACK without filters tells of a new session.
const FIRST_FILTER: &str = "2/1";
/// Shared subscriptions. [`Role::Worker`] stays in the first, so that it is owed all its messages; the second comes and goes.
const SHARES: [&str; 2] = ["$share/workers/1/1", "$share/workers/0/2"];
/// Topics of each publisher. The messages of the first are retained.
const TOPICS: usize = 3;
/// Most incomplete publishes of a publisher.
const WINDOW: usize = 16;
/// Longest time between two turns of a client, in milliseconds.
const SLEEP_MS: u64 = 40;

/// Relative rate at which clients begin operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pace(pub(crate) u32);

impl Pace {
    /// They only complete what they have begun.
    pub(crate) const FINISH: Self = Self(0);
    pub(crate) const CALM: Self = Self(1);
    /// Around the start of a fault, so that it meets operations at every stage.
    pub(crate) const RUSH: Self = Self(10);

    /// Returns `true` once in so many turns of a calm client.
    fn once_in(self, turns: u32) -> bool {
        rand::random_ratio(self.0, turns)
    }
}

/// A publish that is not complete.
#[derive(Debug)]
struct Flight {
    packet: u16,
    id: MessageId,
    message: Message,
    has_pubrec: bool,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Client {
    number: usize,
    pub(crate) role: Role,
    /// Of its publishes and subscriptions.
    qos: QoS,
    /// With MQTT 3.1.1 a refusal ends its connection, and it repeats the message.
    pub(crate) version: ProtocolVersion,
    /// Most messages that it publishes at once.
    pub(crate) burst: usize,
    /// Delay of its wills.
    pub(crate) will_delay: Duration,
    connection: Option<Connection>,
    /// `None` until the connection has its CONNACK.
    session: Option<SessionId>,
    /// Connections that it has left open.
    abandoned: Vec<Connection>,
    /// Connection on which it has sent DISCONNECT, as long as no other claim can overtake the end of that connection.
    parting: Option<Parting>,
    /// Nodes from which a claim of this client may still reach the shard. It would take the session over
    /// (docs/adr/0023-repeated-operations.md).
    doubted: BTreeSet<usize>,
    /// Last accepted connection of a [`Role::Sleeper`], if no node was doubted then.
    sole_claim: Option<ConnectionId>,
    /// Clean Start of its last CONNECT.
    clean_start: bool,
    /// Set from [`give_up`](Self::give_up) until its next CONNACK.
    has_given_up: bool,
    /// Last session of a [`Role::Restarter`].
    kept: Option<SessionId>,
    /// Set if it adds [ballast](crate::ballast) to each new session.
    pub(crate) takes_ballast: bool,
    /// Set if it has asked for ballast in its present session.
    pub(crate) has_ballast: bool,
    /// Time of its next turn.
    pub(crate) wakes: Duration,
    /// Time at which it leaves the connection unless it gets an answer.
    deadline: Duration,
    /// Time of the last packet from a node.
    pub(crate) heard: Duration,
    /// Number of deliveries of QoS 1 and 2 that it has answered, without those of shares.
    pub(crate) taken: usize,
    /// Oldest first.
    flights: Vec<Flight>,
    filters: BTreeSet<String>,
    /// Filter that is being added to `filters` or removed from them.
    request: Option<String>,
    /// Topic filter whose SUBACK has just arrived.
    pub(crate) subscribed: Option<String>,
    /// Packet ids of QoS 2 deliveries without PUBREL.
    unreleased: BTreeSet<u16>,
    /// Deliveries of shares that it has not acknowledged on this connection.
    jobs: Vec<Received>,
}

impl Client {
    pub(crate) fn new(number: usize, role: Role, qos: QoS) -> Self {
        Self {
            number,
            role,
            qos,
            version: ProtocolVersion::V5,
            burst: 1,
            will_delay: Duration::ZERO,
            connection: None,
            session: None,
            abandoned: Vec::new(),
            parting: None,
            doubted: BTreeSet::new(),
            sole_claim: None,
            clean_start: false,
            has_given_up: false,
            kept: None,
            takes_ballast: false,
            has_ballast: false,
            wakes: now(),
            deadline: now(),
            heard: now(),
            taken: 0,
            flights: Vec::new(),
            filters: BTreeSet::new(),
            request: None,
            subscribed: None,
            unreleased: BTreeSet::new(),
            jobs: Vec::new(),
        }
    }

    /// Returns whether it is connected and waits for nothing.
    pub(crate) fn is_idle(&self) -> bool {
        let is_done = self.flights.is_empty() && self.unreleased.is_empty() && self.jobs.is_empty();
        self.session.is_some() && self.request.is_none() && is_done
    }

    fn id(&self) -> String {
        format!("client-{}", self.number)
    }

    /// Returns the shard of its session (docs/clustering.md#groups).
    pub(crate) fn shard(&self) -> ShardId {
        ShardId::all(SHARDS).nth(crc32c::crc32c(self.id().as_bytes()) as usize % usize::from(SHARDS)).unwrap()
    }

    /// Gives the client its turn, if that is due.
    pub(crate) fn step(&mut self, machines: &[Machine], pace: Pace) {
        if now() < self.wakes {
            return;
        }
        self.wakes = now() + Duration::from_millis(rand::random_range(0..SLEEP_MS));
        self.abandoned.retain_mut(is_open);
        self.read_goodbye();
        if self.connection.is_none() {
            if self.parting.is_none() || now() >= self.deadline {
                self.connect(machines);
            }
            return;
        }
        if self.is_idle() {
            self.renew_patience();
        }
        // Without faults it has no reason to leave, and a new connection would hide one that hangs.
        let is_impatient = pace != Pace::FINISH && now() > self.deadline;
        if self.role != Role::TransientWatcher && (is_impatient || pace.once_in(800)) {
            return self.leave_by_chance();
        }
        while let Some(connection) = &mut self.connection {
            match connection.from.try_recv() {
                Ok(packet) => self.on_packet(packet),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => self.leave(false),
            }
        }
        if self.session.is_some() {
            self.work(pace);
        }
    }

    /// Publishes to a topic at once, if it is one of its own and there is room.
    pub(crate) fn prompt(&mut self, topic: &str) {
        let own = topic.strip_prefix(&format!("{}/", self.number));
        if own.is_some() && self.session.is_some() && self.flights.len() < WINDOW {
            self.publish(topic.into(), own == Some("0"));
        }
    }

    /// Subscribes to a filter unless it has it. The client must have a session and no open request.
    pub(crate) fn subscribe(&mut self, filter: &str) {
        if !self.filters.contains(filter) {
            self.toggle(filter.into());
        }
    }

    /// Subscribes to the first of these filters that it lacks.
    fn subscribe_next(&mut self, filters: &[&str]) {
        if let Some(filter) = filters.iter().copied().find(|filter| !self.filters.contains(*filter)) {
            self.toggle(filter.into());
        }
    }

    fn work(&mut self, pace: Pace) {
        if !self.jobs.is_empty() && rand::random_ratio(1, 8) {
            let job = self.jobs.swap_remove(rand::random_range(0..self.jobs.len()));
            record(Event::SharedCompleted { message: job.message });
            self.send(ToNode::Done(job.packet));
        }
        let may_request = self.request.is_none();
        match self.role {
            Role::Publisher if pace.once_in(50) => self.publish_burst(),
            Role::Subscriber | Role::Visitor if may_request && pace.once_in(60) => self.toggle(any_topic()),
            Role::Display | Role::TransientDisplay if may_request && pace.once_in(60) => {
                self.toggle(format!("{}/0", rand::random_range(0..PUBLISHERS)));
            }
            Role::Worker if may_request && pace.once_in(200) => self.toggle(SHARES[1].into()),
            Role::Worker if may_request => self.subscribe(SHARES[0]),
            Role::TransientWorker if may_request && pace.once_in(100) => {
                self.toggle(SHARES[rand::random_range(0..SHARES.len())].into());
            }
            Role::Device if self.is_idle() && self.filters.is_empty() => self.toggle(PRESENCE.into()),
            Role::Device if self.is_idle() && pace.once_in(50) => self.leave_by_chance(),
            Role::Loner if self.flights.is_empty() && pace.once_in(25) => self.publish("unheard".into(), false),
            Role::Loner if pace.once_in(50) => self.publish_reading(),
            Role::Restarter if may_request && self.filters.is_empty() => self.toggle(FIRST_FILTER.into()),
            Role::Restarter if may_request && self.takes_ballast && !self.has_ballast => {
                self.has_ballast = true;
                self.send(ToNode::SubscribeBallast);
            }
            Role::Restarter if may_request && pace.once_in(100) => {
                self.toggle(format!("3/{}", rand::random_range(0..TOPICS)));
            }
            Role::Restarter if pace.once_in(50) => self.publish_note(),
            Role::Restarter if pace.once_in(150) => self.leave_by_chance(),
            Role::Watcher if may_request => self.subscribe_next(&["will/+", NOTES, READINGS]),
            Role::TransientWatcher if may_request => self.subscribe_next(&[GONE, READINGS]),
            Role::Consumer(filter) | Role::Echo(filter) if may_request && self.filters.is_empty() => {
                self.toggle(filter.into());
            }
            Role::Producer(_) | Role::Echo(_) if pace.once_in(50) => self.publish_large(rand::random_range(1..=8)),
            Role::Ticker if self.flights.len() < WINDOW && pace.once_in(20) => {
                self.publish(timers::TICKS.into(), false);
            }
            Role::Latecomer if may_request && self.filters.is_empty() => self.toggle(timers::TICKS.into()),
            Role::Sleeper | Role::Latecomer if pace.once_in(50) => self.go_to_sleep(),
            Role::Reader if may_request => self.subscribe(EVERYTHING),
            _ => {}
        }
    }

    fn renew_patience(&mut self) {
        self.deadline = now() + Duration::from_millis(500 << rand::random_range(0..5));
    }

    fn send(&self, packet: ToNode) {
        self.connection.as_ref().unwrap().send(packet);
    }

    fn publish(&mut self, topic: String, retain: bool) {
        // A packet id is used again as early as the standard allows.
        let packet = (1..u16::MAX).find(|packet| self.flights.iter().all(|flight| flight.packet != *packet)).unwrap();
        let id = next_number();
        let mut message = message(id, &topic, self.qos, retain);
        if self.role.large_topic().is_some() {
            message.payload = full_queues::payload(id);
        }
        record(Event::Published { message: id, topic, retain });
        if self.role == Role::Ticker {
            message.properties.message_expiry_interval = timers::choose_expiry(id);
        }
        self.send(ToNode::Publish(packet, message.clone().into()));
        self.flights.push(Flight { packet, id, message, has_pubrec: false });
    }

    fn publish_burst(&mut self) {
        let topic = rand::random_range(0..TOPICS);
        for _ in 0..rand::random_range(1..=self.burst) {
            self.prompt(&format!("{}/{topic}", self.number));
        }
    }

    /// Publishes this many large messages, as far as its window allows.
    pub(crate) fn publish_large(&mut self, messages: usize) {
        for _ in 0..messages.min(WINDOW.saturating_sub(self.flights.len())) {
            self.publish(self.role.large_topic().unwrap().into(), false);
        }
    }

    /// Publishes only after the first SUBACK of the session. Before that it cannot tell if the next CONNACK resumes the session.
    fn publish_note(&mut self) {
        if !self.filters.is_empty() && self.flights.len() < WINDOW {
            self.publish(NOTES.into(), false);
        }
    }

    fn publish_reading(&self) {
        let topic = format!("readings/{}", self.connection.as_ref().unwrap().id);
        self.send(ToNode::Publish(0, message(next_number(), &topic, QoS::AtMostOnce, false).into()));
    }

    /// Subscribes to a filter, or unsubscribes if it has it.
    fn toggle(&mut self, filter: String) {
        let subscribe = !self.filters.contains(&filter);
        // A subscription at QoS 0 is owed nothing.
        if self.qos > QoS::AtMostOnce {
            record(Event::Requested { session: self.session.unwrap(), filter: filter.clone(), subscribe });
        }
        self.request = Some(filter.clone());
        self.send(if subscribe { ToNode::Subscribe(filter, self.qos) } else { ToNode::Unsubscribe(filter) });
    }

    fn on_packet(&mut self, packet: FromNode) {
        tracing::trace!(client = self.number, ?packet);
        self.heard = now();
        self.renew_patience();
        match packet {
            FromNode::Connack { present, filters } => self.on_connack(present, filters),
            FromNode::Unavailable => self.connection.as_mut().unwrap().may_claim = false,
            FromNode::Goodbye => unreachable!("it has sent no DISCONNECT on this connection"),
            FromNode::Taken(packet) => {
                let place = self.flights.iter().position(|flight| flight.packet == packet).unwrap();
                count(if self.role == Role::Loner { "unheard publishes" } else { OPERATIONS });
                record(Event::Acknowledged { message: self.flights[place].id });
                if self.qos == QoS::ExactlyOnce {
                    self.flights[place].has_pubrec = true;
                    self.send(ToNode::Pubrel(packet));
                } else {
                    self.flights.remove(place);
                }
            }
            FromNode::QuotaExceeded(packet) => self.on_refusal(packet),
            FromNode::Pubcomp(packet) => self.flights.retain(|flight| flight.packet != packet),
            FromNode::Confirmed(filter) => {
                count(OPERATIONS);
                record(Event::Confirmed { session: self.session.unwrap() });
                self.request = None;
                if !self.filters.remove(&filter) {
                    self.filters.insert(filter.clone());
                    self.subscribed = Some(split_shared(&filter).map_or(&*filter, |(_, topic)| topic).into());
                }
            }
            FromNode::Refused => self.leave(false),
            FromNode::BallastGranted => count(ballast::GRANTED),
            FromNode::Publish(received) => self.on_publish(received),
            FromNode::Pubrel(packet) => {
                self.unreleased.remove(&packet);
                self.send(ToNode::Done(packet));
            }
        }
    }

    fn on_refusal(&mut self, packet: u16) {
        assert!(self.role.large_topic().is_some(), "only large messages fill a queue");
        if self.version != ProtocolVersion::V5 {
            count(full_queues::CLOSED);
            return self.leave(false);
        }
        let place = self.flights.iter().position(|flight| flight.packet == packet).unwrap();
        count(full_queues::REFUSED);
        record(Event::Refused { message: self.flights.remove(place).id });
    }

    fn on_publish(&mut self, received: Received) {
        // Other subscribers get such a copy too, if it was sent before the route of their shard rose from QoS 0.
        if received.qos == QoS::AtMostOnce && received.topic.ends_with("/0") {
            // A retained copy has a place in the window until the connection has written it.
            if received.packet != 0 {
                self.send(ToNode::Done(received.packet));
            }
            return record(Event::Displayed { connection: self.connection.as_ref().unwrap().id, received });
        }
        if received.qos == QoS::AtMostOnce {
            let Received { message, topic, .. } = received;
            return record(Event::DeliveredAtQos0 { session: self.session.unwrap(), message, topic });
        }
        if self.role.is_member() {
            record(Event::SharedDelivered { message: received.message, dup: received.dup });
            return self.jobs.push(received);
        }
        let (packet, is_qos2) = (received.packet, received.qos == QoS::ExactlyOnce);
        let is_new = !is_qos2 || self.unreleased.insert(packet);
        self.send(if is_qos2 { ToNode::Pubrec(packet) } else { ToNode::Done(packet) });
        self.taken += 1;
        record(Event::Delivered { session: self.session.unwrap(), received: received.clone(), is_new });
        if self.role == Role::Watcher && is_new && received.topic == format!("will/{}", received.message) {
            self.publish(received.topic, true);
        }
    }
}

/// Reads an abandoned connection, and returns whether its node still keeps it.
fn is_open(connection: &mut Connection) -> bool {
    loop {
        match connection.from.try_recv() {
            Ok(FromNode::Confirmed(filter)) if filter == FORMER_FILTER => {
                record(Event::GrantedToFormer { connection: connection.id });
            }
            Ok(_) => {}
            Err(TryRecvError::Empty) => return true,
            Err(TryRecvError::Disconnected) => {
                record(Event::Closed { connection: connection.id });
                return false;
            }
        }
    }
}

/// Returns a random topic of a [`Role::Publisher`].
fn any_topic() -> String {
    format!("{}/{}", rand::random_range(0..PUBLISHERS), rand::random_range(0..TOPICS))
}

fn message(id: MessageId, topic: &str, qos: QoS, retain: bool) -> Message {
    Message {
        topic: text(topic),
        payload: id.to_string().into(),
        qos,
        retain,
        properties: PublishProperties::default(),
    }
}
