//! The publishes and requests that each role begins.

use covey_checker::EVERYTHING;
use covey_codec::QoS;
use covey_codec::packet::PublishProperties;
use covey_mqtt::session::Message;

use super::{Client, Flight, GONE, PRESENCE, PUBLISHERS, Pace, RETAINED_TOPICS, Role, SHARES};
use crate::ballast::Ballast;
use crate::connection::{ToNode, text};
use crate::history::{Event, MessageId, next_number, record};
use crate::timers;

/// Filter of the QoS 0 messages of [`Role::Loner`] and [`Role::Sensor`]. Each connection has its own topic, since no order holds between connections.
const READINGS: &str = "readings/+";
/// Topic of the [`Role::Sensor`] on all its connections.
const MEASUREMENTS: &str = "sensor/0";
/// Topic that no session subscribes to.
const UNHEARD: &str = "unheard";
/// Topic to which the [`Role::Restarter`] publishes.
const NOTES: &str = "notes";
/// First filter of each session of the [`Role::Restarter`]. It stays, so a CONNACK without filters tells of a new session.
const FIRST_FILTER: &str = "2/1";
/// Topics of each publisher.
const TOPICS: usize = 4;
/// Most incomplete publishes of a publisher.
const WINDOW: usize = 16;

impl Client {
    /// Publishes to a topic at once, if it is one of its own and there is room.
    pub(crate) fn prompt(&mut self, topic: &str) {
        let own = topic.strip_prefix(&format!("{}/", self.number));
        if own.is_some() && self.session.is_some() && self.flights.len() < WINDOW {
            self.publish(topic.into(), RETAINED_TOPICS.iter().any(|number| own == Some(&number.to_string())));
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

    pub(super) fn work(&mut self, pace: Pace) {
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
                let of_publisher = format!("{}/0", rand::random_range(0..PUBLISHERS));
                self.toggle(if rand::random_ratio(1, 3) { MEASUREMENTS.into() } else { of_publisher });
            }
            Role::Worker if may_request && pace.once_in(200) => self.toggle(SHARES[1].into()),
            Role::Worker if may_request => self.subscribe(SHARES[0]),
            Role::TransientWorker if may_request && pace.once_in(100) => {
                self.toggle(SHARES[rand::random_range(0..SHARES.len())].into());
            }
            Role::Device if self.is_idle() && self.filters.is_empty() => self.toggle(PRESENCE.into()),
            Role::Device if self.is_idle() && pace.once_in(50) => self.leave_by_chance(),
            Role::Loner if self.flights.is_empty() && pace.once_in(25) => self.publish(UNHEARD.into(), false),
            Role::Loner if pace.once_in(50) => self.publish_reading(false),
            Role::Sensor if self.flights.is_empty() && pace.once_in(50) => self.publish_measurements(),
            Role::Restarter if may_request && self.filters.is_empty() => self.toggle(FIRST_FILTER.into()),
            Role::Restarter | Role::Hoarder if may_request && self.ballast == Ballast::Wanted => {
                self.ballast = Ballast::Requested;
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
                self.subscribe(filter);
            }
            Role::Producer(_) | Role::Echo(_) if pace.once_in(50) => self.publish_large(rand::random_range(1..=8)),
            Role::Ticker if self.flights.len() < WINDOW && pace.once_in(20) => {
                self.publish(timers::TICKS.into(), false);
            }
            Role::Latecomer if may_request && self.filters.is_empty() => self.subscribe(timers::TICKS),
            Role::Sleeper | Role::Latecomer if pace.once_in(50) => self.go_to_sleep(),
            Role::Reader if may_request => self.subscribe(EVERYTHING),
            _ => {}
        }
    }

    pub(super) fn publish(&mut self, topic: String, retain: bool) {
        // A packet id is used again as early as the standard allows.
        let packet = (1..u16::MAX).find(|packet| self.flights.iter().all(|flight| flight.packet != *packet)).unwrap();
        let id = next_number();
        let mut message = message(id, &topic, self.qos, retain);
        let width = rand::random_range(self.payload_bytes.clone());
        message.payload = format!("{id:0width$}").into();
        message.properties.correlation_data = (self.padding > 0).then(|| vec![0; self.padding].into());
        record(Event::Published { message: id, topic, retain });
        if self.role == Role::Ticker {
            message.properties.message_expiry_interval = timers::choose_expiry(id);
        }
        self.send(ToNode::Publish(packet, message.clone().into()));
        self.flights.push(Flight { packet, id, message, has_pubrec: false });
    }

    pub(super) fn publish_burst(&mut self) {
        let mut topic = rand::random_range(0..TOPICS);
        for _ in 0..rand::random_range(1..=self.burst) {
            // Only the commits of different topics overlap.
            if RETAINED_TOPICS.contains(&topic) {
                topic = RETAINED_TOPICS[rand::random_range(0..RETAINED_TOPICS.len())];
            }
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
    pub(super) fn publish_note(&mut self) {
        if !self.filters.is_empty() && self.flights.len() < WINDOW {
            self.publish(NOTES.into(), false);
        }
    }

    /// Publishes retained messages at QoS 0. Consecutive ones of a topic share a write (docs/adr/0059-superseded-writes.md).
    fn publish_measurements(&mut self) {
        for _ in 0..rand::random_range(1..=self.burst) {
            if rand::random_ratio(1, 4) {
                (0..rand::random_range(1..=3)).for_each(|_| self.publish_reading(true));
            }
            let id = next_number();
            record(Event::Published { message: id, topic: MEASUREMENTS.into(), retain: true });
            self.send(ToNode::Publish(0, message(id, MEASUREMENTS, QoS::AtMostOnce, true).into()));
            self.measurements.push(id);
        }
        self.publish(UNHEARD.into(), false);
    }

    fn publish_reading(&self, retain: bool) {
        let topic = format!("readings/{}", self.connection.as_ref().unwrap().id);
        self.send(ToNode::Publish(0, message(next_number(), &topic, QoS::AtMostOnce, retain).into()));
    }

    /// Subscribes to a filter, or unsubscribes if it has it.
    pub(super) fn toggle(&mut self, filter: String) {
        let subscribe = !self.filters.contains(&filter);
        // A subscription at QoS 0 is owed nothing.
        if self.qos > QoS::AtMostOnce {
            record(Event::Requested { session: self.session.unwrap(), filter: filter.clone(), subscribe });
        }
        self.request = Some(filter.clone());
        self.send(if subscribe { ToNode::Subscribe(filter, self.qos) } else { ToNode::Unsubscribe(filter) });
    }
}

/// Returns a random topic of a [`Role::Publisher`].
pub(super) fn any_topic() -> String {
    format!("{}/{}", rand::random_range(0..PUBLISHERS), rand::random_range(0..TOPICS))
}

pub(crate) fn message(id: MessageId, topic: &str, qos: QoS, retain: bool) -> Message {
    Message {
        topic: text(topic),
        payload: id.to_string().into(),
        qos,
        retain,
        properties: PublishProperties::default(),
    }
}
