//! Clients that keep to MQTT: they repeat what has no answer, and move between nodes by chance or when they lose patience.

mod ends;
mod receive;
mod role;
mod work;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use covey_checker::FORMER_FILTER;
use covey_codec::{ProtocolVersion, QoS};
use covey_mqtt::session::Message;
use covey_types::ShardId;
use tokio::sync::mpsc::error::TryRecvError;

use self::ends::Parting;
pub(crate) use self::role::Role;
pub(crate) use self::work::message;
use crate::ballast::Ballast;
use crate::connection::{Connection, FromNode, ToNode};
use crate::history::{ConnectionId, Event, MessageId, Received, SessionId, record};
use crate::machine::Machine;
use crate::scheduler::now;
use crate::world::SHARDS;

/// Name of the count of CONNECT, PUBLISH, SUBSCRIBE and UNSUBSCRIBE packets that were answered with success.
pub(crate) const OPERATIONS: &str = "client operations";
/// The clients below this number publish.
pub(crate) const PUBLISHERS: usize = 4;
/// Numbers of the topics to which each of them publishes with the retain flag.
pub(crate) const RETAINED_TOPICS: [usize; 2] = [0, 3];
/// Topic of the [`Role::Device`] and of its wills.
const PRESENCE: &str = "will/device";
/// Filter of the wills of [`Role::Loner`]. They are not retained and match no durable session, so they wait for nodes only.
const GONE: &str = "gone/+";
/// Shared subscriptions. [`Role::Worker`] stays in the first, so that it is owed all its messages; the second comes and goes.
const SHARES: [&str; 2] = ["$share/workers/1/1", "$share/workers/0/2"];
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
pub(crate) struct Client {
    number: usize,
    pub(crate) role: Role,
    /// It stays when the role changes, since a session refuses another user.
    user: String,
    /// Of its publishes and subscriptions.
    qos: QoS,
    /// With MQTT 3.1.1 a refusal ends its connection, and it repeats the message.
    pub(crate) version: ProtocolVersion,
    /// Most messages that it publishes at once.
    pub(crate) burst: usize,
    /// Bytes to which it pads a payload with leading zeros. It chooses anew for each message.
    pub(crate) payload_bytes: RangeInclusive<usize>,
    /// Bytes of the correlation data of its messages. Unlike a long payload, they are no reason for a refusal.
    pub(crate) padding: usize,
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
    pub(crate) ballast: Ballast,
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
    /// Retained messages of a [`Role::Sensor`] that it has sent before its last publish at QoS 1.
    measurements: Vec<MessageId>,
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
            user: if role.shares_user() { "fleet".into() } else { format!("user-{number}") },
            qos,
            version: ProtocolVersion::V5,
            burst: 1,
            payload_bytes: 0..=0,
            padding: 0,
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
            ballast: Ballast::Unwanted,
            wakes: now(),
            deadline: now(),
            heard: now(),
            taken: 0,
            flights: Vec::new(),
            measurements: Vec::new(),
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

    /// Returns the ordinal of the machine to which it is connected.
    pub(crate) fn node(&self) -> Option<usize> {
        self.connection.as_ref().map(|connection| connection.node)
    }

    /// Returns whether its messages are large enough to meet a limit.
    fn may_be_refused(&self) -> bool {
        *self.payload_bytes.end() > 0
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

    fn renew_patience(&mut self) {
        self.deadline = now() + Duration::from_millis(500 << rand::random_range(0..5));
    }

    fn send(&self, packet: ToNode) {
        self.connection.as_ref().unwrap().send(packet);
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
