//! How a client handles the packets of its node.

use covey_codec::topic::{is_shared, split_shared};
use covey_codec::{ProtocolVersion, QoS};

use super::{Client, Flight, OPERATIONS, Role};
use crate::connection::{FromNode, ToNode};
use crate::history::{Event, Received, count, record};
use crate::scheduler::now;
use crate::{ballast, full_queues, retained_limit, subscription_limit};

impl Client {
    pub(super) fn on_packet(&mut self, packet: FromNode) {
        tracing::trace!(client = self.number, ?packet);
        self.heard = now();
        self.renew_patience();
        match packet {
            FromNode::Connack { present, filters } => self.on_connack(present, filters),
            FromNode::Unavailable => self.connection.as_mut().unwrap().may_claim = false,
            FromNode::Goodbye => unreachable!("it has sent no DISCONNECT on this connection"),
            FromNode::Taken(packet) => {
                let place = self.flights.iter().position(|flight| flight.packet == packet).unwrap();
                count(if matches!(self.role, Role::Loner | Role::Sensor) { "unheard publishes" } else { OPERATIONS });
                self.measurements.drain(..).for_each(|message| record(Event::Acknowledged { message }));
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
            FromNode::Refused(filter) => self.on_refused_filter(filter),
            FromNode::Failed => self.leave(false),
            FromNode::BallastRefused => assert_eq!(self.role, Role::Hoarder, "the ballast was refused"),
            FromNode::BallastGranted => count(ballast::GRANTED),
            FromNode::Publish(received) => self.on_publish(received),
            FromNode::Pubrel(packet) => {
                self.unreleased.remove(&packet);
                self.send(ToNode::Done(packet));
            }
        }
    }

    fn on_refusal(&mut self, packet: u16) {
        assert!(self.may_be_refused(), "a small message was refused");
        if self.version != ProtocolVersion::V5 {
            count(full_queues::CLOSED);
            return self.leave(false);
        }
        let place = self.flights.iter().position(|flight| flight.packet == packet).unwrap();
        let Flight { id, message, .. } = self.flights.remove(place);
        count(if message.retain { retained_limit::REFUSED } else { full_queues::REFUSED });
        record(Event::Refused { message: id });
    }

    /// Records the refusal of a SUBSCRIBE as an UNSUBSCRIBE with its answer.
    fn on_refused_filter(&mut self, filter: String) {
        count(if is_shared(&filter) { subscription_limit::REFUSED_SHARES } else { subscription_limit::REFUSED });
        let session = self.session.unwrap();
        if self.qos > QoS::AtMostOnce {
            record(Event::Requested { session, filter, subscribe: false });
            record(Event::Confirmed { session });
        }
        self.request = None;
    }

    fn on_publish(&mut self, received: Received) {
        // Other subscribers get such a copy too, if it was sent before the route of their shard rose from QoS 0.
        if received.qos == QoS::AtMostOnce && (received.retain || received.topic.ends_with("/0")) {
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
