//! How the connections and sessions of a client begin and end.

use std::time::Duration;

use covey_checker::FORMER_FILTER;
use covey_codec::QoS;
use covey_codec::topic::is_shared;
use covey_mqtt::session::{ConnectRequest, Message};
use covey_node::Node;
use tokio::sync::mpsc::error::TryRecvError;

use super::work::{any_topic, message};
use super::{Client, GONE, OPERATIONS, PRESENCE, Role, SHARES};
use crate::ballast::Ballast;
use crate::connection::{Connection, FromNode, ToNode, text};
use crate::history::{ConnectionId, Event, MessageId, SessionId, count, next_number, record};
use crate::machine::Machine;
use crate::scheduler::now;
use crate::{full_queues, knobs, timers};

/// Sessions of a [`Role::Restarter`] have numbers above this one; other durable sessions have the number of their client.
const RESTARTED: usize = 1000;

/// A connection on which the client has sent DISCONNECT.
#[derive(Debug)]
pub(super) struct Parting {
    connection: Connection,
    /// Messages without an answer that the [`Role::Watcher`] has to get.
    messages: Vec<MessageId>,
}

impl Client {
    pub(super) fn connect(&mut self, machines: &[Machine]) {
        let stays = matches!(self.role, Role::Loner | Role::TransientWatcher);
        let node = if stays { self.number % machines.len() } else { rand::random_range(0..machines.len()) };
        // Below the present format level a node keeps fewer promises about refusals, late retained writes and the users of shares.
        let needs_level = self.may_be_refused()
            || matches!(self.role, Role::Publisher | Role::Device | Role::Sensor | Role::Consumer(_));
        if needs_level && !machines[node].node().is_some_and(Node::is_format_level_current) {
            return;
        }
        let id = next_number();
        let is_device = self.role == Role::Device;
        let will = if self.role == Role::Loner {
            record(Event::WillLeft { connection: id, filter: GONE.into() });
            Some(message(id, &format!("gone/{id}"), QoS::ExactlyOnce, false))
        } else if self.role == Role::Sleeper {
            timers::record_held(id);
            Some(message(id, &format!("will/{id}"), QoS::ExactlyOnce, false))
        } else {
            let topic = if is_device { PRESENCE.into() } else { format!("will/{id}") };
            self.role.has_retained_will().then(|| message(id, &topic, QoS::ExactlyOnce, true))
        };
        let expiry = match self.role {
            Role::Sleeper => timers::SESSION_EXPIRY,
            // The shard delivers only to the owner, so a device does not read the will that its own end has caused.
            role if role.is_durable() || is_device => Duration::from_hours(1),
            _ => Duration::ZERO,
        };
        self.clean_start = match self.role {
            Role::Sleeper => false,
            Role::Restarter => rand::random_ratio(1, 3),
            role => !role.is_durable(),
        };
        // Only a claim through the same node is sure to follow the end of the former connection.
        self.parting.take_if(|parting| parting.connection.node != node);
        self.connection = Some(Connection::open(id, machines, node, self.request(expiry, will)));
        self.renew_patience();
    }

    /// Returns its next CONNECT.
    pub(crate) fn request(&self, expiry: Duration, will: Option<Message>) -> ConnectRequest {
        ConnectRequest {
            client_id: text(&self.id()),
            assigned: false,
            principal: self.user.as_str().into(),
            version: self.version,
            clean_start: self.clean_start,
            expiry,
            receive_maximum: if self.role.is_durable() { rand::random_range(2..20) } else { u16::MAX },
            will,
            will_delay: self.will_delay,
            access_revision: Some(1),
        }
    }

    pub(super) fn on_connack(&mut self, present: bool, filters: Vec<String>) {
        let &Connection { id: connection, node, .. } = self.connection.as_ref().unwrap();
        if let Some(former) = self.sole_claim.take().filter(|_| self.doubted.is_empty()) {
            record(Event::Returned { former, present });
        }
        // The shard refuses the earlier claims of this node from now on.
        self.doubted.remove(&node);
        self.sole_claim = (self.role == Role::Sleeper && self.doubted.is_empty()).then_some(connection);
        let session = match self.role {
            Role::Restarter => self.resume_or_restart(connection, &filters),
            _ if self.role.is_durable() => SessionId::Durable(self.number),
            _ => SessionId::Transient(connection),
        };
        self.session = Some(session);
        if std::mem::take(&mut self.has_given_up) {
            self.adopt(&filters);
        }
        count(OPERATIONS);
        let has_will = self.role.has_retained_will();
        record(Event::Connected { session, connection, has_will, present, filters: Some(filters) });
        for flight in &self.flights {
            if flight.has_pubrec {
                self.send(ToNode::Pubrel(flight.packet));
            } else {
                record(Event::Repeated { message: flight.id, qos: self.qos });
                self.send(ToNode::Publish(flight.packet, flight.message.clone().into()));
            }
        }
        if let Some(filter) = self.request.take() {
            self.toggle(filter);
        }
        if self.role == full_queues::ONCE {
            self.send(ToNode::SubscribeNoLocal(self.role.large_topic().unwrap()));
        }
        if self.role == Role::Device {
            self.publish(PRESENCE.into(), true);
        }
        if self.role.is_durable() {
            for former in &self.abandoned {
                former.send(ToNode::Subscribe(FORMER_FILTER.into(), self.qos));
            }
        }
    }

    /// Returns the session of a [`Role::Restarter`] whose CONNACK has these filters.
    ///
    /// Session Present does not tell: a Clean Start without an answer may have replaced the session with an empty one.
    fn resume_or_restart(&mut self, connection: ConnectionId, filters: &[String]) -> SessionId {
        if let Some(session) = self.kept.filter(|_| !self.clean_start && !filters.is_empty()) {
            return session;
        }
        let session = SessionId::Durable(RESTARTED + usize::try_from(connection).unwrap());
        record(Event::Restarted { client: self.number, session, clean_start: self.clean_start });
        self.forget_session();
        self.kept = Some(session);
        session
    }

    /// Sends DISCONNECT, closes the connection, or leaves it open.
    pub(super) fn leave_by_chance(&mut self) {
        if self.role == Role::Sleeper {
            self.go_to_sleep();
        } else if self.session.is_some() && rand::random_ratio(1, 3) {
            self.disconnect();
        } else {
            self.leave(rand::random());
        }
    }

    /// Closes the connection and stays away for some time.
    pub(super) fn go_to_sleep(&mut self) {
        self.leave(false);
        self.wakes += Duration::from_millis(rand::random_range(0..timers::SLEEP_MS));
    }

    /// Leaves the connection with all that it has not read. If it `stays_open`, its node does not notice.
    pub(crate) fn leave(&mut self, stays_open: bool) {
        let connection = self.connection.take().unwrap();
        if self.session.is_none() && connection.may_claim {
            self.doubted.insert(connection.node);
            if self.role == Role::Restarter && self.clean_start {
                record(Event::CleanStartUnanswered { client: self.number });
            }
        }
        if self.session.is_some() && stays_open {
            record(Event::Abandoned { connection: connection.id });
            self.abandoned.push(connection);
        } else {
            record(Event::Closed { connection: connection.id });
            self.wakes += Duration::from_millis(rand::random_range(0..300));
        }
        self.forget_connection();
    }

    /// Sends a last request and DISCONNECT together. Every second time it waits for the close before it connects again.
    fn disconnect(&mut self) {
        match self.role {
            Role::Publisher => self.publish_burst(),
            Role::Device => self.publish(PRESENCE.into(), true),
            Role::Restarter => self.publish_note(),
            Role::Subscriber | Role::Visitor if self.request.is_none() => self.toggle(any_topic()),
            Role::Worker if self.request.is_none() => self.toggle(SHARES[1].into()),
            _ => {}
        }
        let connection = self.connection.take().unwrap();
        record(Event::Disconnecting { connection: connection.id });
        record(Event::Closed { connection: connection.id });
        connection.send(ToNode::Disconnect);
        // The others repeat their messages. They have to at QoS 2: a node that repeats a reservation after the end is refused.
        // A publish that waits for room in a small window is dropped with its connection.
        let is_owed = self.role == Role::Device && !knobs::are_small();
        let messages = self.flights.iter().filter(|_| is_owed).map(|flight| flight.id).collect();
        self.parting = self.doubted.is_empty().then_some(Parting { connection, messages });
        self.forget_connection();
        if rand::random() {
            self.renew_patience();
        } else {
            self.deadline = now();
        }
    }

    /// Reads the connection on which it has sent DISCONNECT, and discards all that comes before the close.
    pub(super) fn read_goodbye(&mut self) {
        while let Some(parting) = &mut self.parting {
            match parting.connection.from.try_recv() {
                Ok(FromNode::Goodbye) => {
                    let Parting { connection, messages } = self.parting.take().unwrap();
                    record(Event::Disconnected { connection: connection.id, messages });
                }
                Ok(_) => {}
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => self.parting = None,
            }
        }
    }

    /// Ends its connections and forgets all that is in progress, as a client that is restarted. It takes its filters from its next CONNACK.
    pub(crate) fn give_up(&mut self) {
        (self.connection, self.abandoned, self.parting, self.doubted) = Default::default();
        self.forget_connection();
        self.forget_session();
        self.has_given_up = true;
        // The checker would not know how its session began.
        if self.role == Role::Restarter {
            self.role = Role::Subscriber;
        }
    }

    /// Ends its connections, and then its session with a Clean Start.
    pub(crate) fn depart(&mut self) {
        for connection in self.abandoned.iter().chain(&self.connection) {
            record(Event::Closed { connection: connection.id });
        }
        self.give_up();
        self.role = Role::Leaver;
    }

    /// Takes the filters of a CONNACK as its own. It joins its shares again, as docs/recovery.md demands.
    fn adopt(&mut self, filters: &[String]) {
        self.filters = filters.iter().filter(|filter| !is_shared(filter)).cloned().collect();
    }

    /// Tells a new history of its subscriptions.
    pub(crate) fn record_subscriptions(&self) {
        let session = self.session.unwrap();
        for filter in self.filters.iter().filter(|_| self.qos > QoS::AtMostOnce) {
            record(Event::Requested { session, filter: filter.clone(), subscribe: true });
            record(Event::Confirmed { session });
        }
    }

    fn forget_connection(&mut self) {
        self.session = None;
        self.jobs.clear();
        if !self.role.is_durable() {
            self.forget_session();
        }
    }

    fn forget_session(&mut self) {
        (self.filters, self.request, self.unreleased) = Default::default();
        if self.ballast == Ballast::Requested {
            self.ballast = Ballast::Wanted;
        }
        let unanswered = self.measurements.drain(..).chain(self.flights.drain(..).map(|flight| flight.id));
        unanswered.for_each(|message| record(Event::GivenUp { message }));
    }
}
