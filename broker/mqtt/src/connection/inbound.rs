//! Handles the packets of a client. Requests to the session start at once; their replies are queued.

use std::future::ready;
use std::time::Duration;

use covey_codec::packet::{Ack, Disconnect, Publish};
use covey_codec::{MqttStr, Packet, PacketId, ProtocolVersion, QoS, ReasonCode};
use covey_contract::access::OnDenial;
use futures::FutureExt;

use super::close::{Closed, Ending};
use super::forwarded;
use super::guard::{Denied, Guard, Principal};
use super::open::Connection;
use super::pace::Kind;
use super::packet_ids::Admission;
use super::replies::{Order, Reply};
use crate::session::{Ended, Message, Published, Session, Sessions, exchange_bytes};

/// Time after which a publisher is disconnected if there is no room for its message and no acknowledgement may say so. It sends
/// the message again when it is back: until then it can take what is queued for it.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Handles one packet of `size` bytes. Adds the delivery that it completes to `completed`, of which the caller tells the
    /// session.
    ///
    /// # Errors
    /// Returns how the connection ends.
    pub(super) fn on_packet(
        &mut self,
        packet: Packet,
        size: usize,
        completed: &mut Vec<PacketId>,
    ) -> Result<(), Ending> {
        match packet {
            Packet::Publish(publish) => {
                // The message may be for the client's own queue, in which its acknowledgements make room.
                self.report_completed(completed);
                self.on_publish(publish, size)?;
            }
            Packet::PubAck(ack) => completed.extend(self.on_puback(ack.packet_id)?),
            Packet::PubRec(ack) => self.on_pubrec(&ack)?,
            Packet::PubRel(ack) => self.on_pubrel(ack.packet_id)?,
            Packet::PubComp(ack) => completed.extend(self.on_pubcomp(ack.packet_id)?),
            Packet::Subscribe(subscribe) => self.on_subscribe(subscribe, size)?,
            Packet::Unsubscribe(unsubscribe) => {
                // A share gives the unacknowledged messages of a member that leaves to another member.
                self.report_completed(completed);
                self.on_unsubscribe(&unsubscribe, size)?;
            }
            Packet::PingReq => self.push(&Packet::PingResp)?,
            Packet::Disconnect(disconnect) => return Err(self.on_disconnect(&disconnect)),
            Packet::Auth(auth) => self.on_auth(&auth)?,
            // The decoder rejects these packets from a client.
            Packet::Connect(_) | Packet::ConnAck(_) | Packet::SubAck(_) | Packet::UnsubAck(_) | Packet::PingResp => {
                return Err(Ending::protocol_error("clients may not send this packet"));
            }
        }
        Ok(())
    }

    /// Counts a packet in the rates of the client, before it is handled. It has `size` bytes, of which an alias has replaced `omitted`.
    pub(super) fn count_in_rates(&mut self, packet: &Packet, size: usize, omitted: usize) {
        let Some(pace) = &mut self.pace else { return };
        let kind = match packet {
            Packet::Publish(_) => Kind::Publish(omitted),
            Packet::Subscribe(_) | Packet::Unsubscribe(_) => Kind::Subscription,
            Packet::PubAck(ack) | Packet::PubRec(ack) if self.deliveries.awaits_receipt(ack.packet_id) => Kind::Awaited,
            Packet::PubComp(ack) if self.deliveries.awaits_completion(ack.packet_id) => Kind::Awaited,
            Packet::PubRel(ack) if self.packet_ids.awaits_release(ack.packet_id) => Kind::Awaited,
            Packet::PubRec(ack) if self.deliveries.may_release(ack.packet_id) => Kind::Committing,
            Packet::PubRel(_) => Kind::Committing,
            _ => Kind::Other,
        };
        pace.count(kind, size);
    }

    fn on_publish(&mut self, publish: Publish, size: usize) -> Result<(), Ending> {
        forwarded::check_publish(&publish)
            .map_err(|detail| Ending::told(Closed::ProtocolError, ReasonCode::MalformedPacket, detail))?;
        let Publish { qos, retain, packet_id, mut properties, payload, topic, dup } = publish;
        let topic = match properties.topic_alias.take() {
            Some(alias) => {
                self.aliases.get_or_insert_default().resolve(topic, alias, self.context.limits.topic_alias_maximum)?
            }
            None => topic,
        };
        if let Some(packet_id) = packet_id {
            // The connection closes before it could answer this publish. A queued reply would stop the reading of acknowledgements.
            if self.is_out_of_room {
                return Ok(());
            }
            match self.packet_ids.publish(packet_id, qos, dup)? {
                Admission::Begin => self.check_receive_maximum()?,
                Admission::Ignore => return Ok(()),
                Admission::Repeat => return self.push(&Packet::PubRec(Ack::success(packet_id))),
            }
        }
        if let Err(denied) = self.principal.may_publish(&self.client_id, &topic, qos, retain) {
            self.log_denial("publish", &topic, &denied);
            return self.deny_publish(qos, packet_id, dup, denied);
        }
        // The node gives each publish a copy of the client id.
        let size = size + self.client_id.len() + properties.user_properties.len() * size_of::<(MqttStr, MqttStr)>();
        let message = Message { topic, payload, qos, retain, properties };
        if !self.session.has_room(&message) {
            self.refuse_publish(qos, packet_id, dup);
            return Ok(());
        }
        let Some(id) = packet_id else {
            if let Some(pause) = self.session.publish_unanswered(message) {
                self.replies.push(Order::Pause, 0, pause.map(|()| Reply::Resume));
            }
            return Ok(());
        };
        let reply = acknowledgement(qos);
        let done = self.session.publish(message, (qos == QoS::ExactlyOnce).then_some(id));
        self.replies.push(Order::Publish, size, done.map(move |published| reply(id, reason(published))));
        Ok(())
    }

    /// Refuses a publish for which there is no room. One of QoS 0 is dropped and counted.
    fn refuse_publish(&mut self, qos: QoS, packet_id: Option<PacketId>, dup: bool) {
        let Some(id) = packet_id else { return self.context.observer().dropped_no_room() };
        // A QoS 2 publish that is repeated may have been taken before, and would be taken twice after a refusal.
        let may_be_taken = dup && qos == QoS::ExactlyOnce;
        if self.version == ProtocolVersion::V5 && !may_be_taken {
            self.replies.push(Order::Publish, 0, ready(acknowledgement(qos)(id, ReasonCode::QuotaExceeded)));
        } else {
            self.is_out_of_room = true;
            self.replies.push(Order::Publish, 0, tokio::time::sleep(REFUSAL_PAUSE).map(|()| Reply::NoRoom));
        }
    }

    /// Checks the server's receive maximum for MQTT 5 clients ([MQTT-3.3.4-7]).
    fn check_receive_maximum(&self) -> Result<(), Ending> {
        let maximum = usize::from(self.context.limits().receive_maximum);
        if self.version == ProtocolVersion::V5 && self.packet_ids.publishes() > maximum {
            let code = ReasonCode::ReceiveMaximumExceeded;
            return Err(Ending::told(Closed::ProtocolError, code, "receive maximum exceeded [MQTT-3.3.4-7]"));
        }
        Ok(())
    }

    /// Refuses one publish. MQTT 3.1.1 and QoS 0 have no packet for a refusal, so the connection is closed instead, unless the
    /// rule asks to ignore the denial. MQTT 3.1.1 then gets a positive acknowledgement ([MQTT-3.3.5-2] of that version).
    fn deny_publish(&mut self, qos: QoS, packet_id: Option<PacketId>, dup: bool, denied: Denied) -> Result<(), Ending> {
        self.context.observer().publish_denied();
        let reply = match (packet_id, denied.on_denial) {
            (Some(id), None | Some(OnDenial::Ignore)) if self.version == ProtocolVersion::V5 => {
                let reply = Reply::Denied(id, qos, denied);
                if dup && qos == QoS::ExactlyOnce {
                    // The first attempt may have reserved the packet id, and no PUBREL follows a refusal ([MQTT-4.3.3-9]).
                    let released = self.session.release(id).map(|_| reply);
                    self.replies.push(Order::Publish, exchange_bytes(&self.client_id), released);
                    return Ok(());
                }
                reply
            }
            (Some(id), Some(OnDenial::Ignore)) => acknowledgement(qos)(id, ReasonCode::Success),
            (None, Some(OnDenial::Ignore)) => return Ok(()),
            _ => return Err(Ending::told(Closed::Auth, ReasonCode::NotAuthorized, "publish is not allowed")),
        };
        self.replies.push(Order::Publish, 0, ready(reply));
        Ok(())
    }

    /// Returns the id if its delivery is complete.
    fn on_puback(&mut self, id: PacketId) -> Result<Option<PacketId>, Ending> {
        let is_complete = self.deliveries.acknowledged(id)?;
        self.deliver_waiting();
        Ok(is_complete.then_some(id))
    }

    /// Returns the id if its delivery is complete.
    fn on_pubcomp(&mut self, id: PacketId) -> Result<Option<PacketId>, Ending> {
        let is_complete = self.deliveries.completed(id)?;
        self.deliver_waiting();
        Ok(is_complete.then_some(id))
    }

    /// Handles PUBREC: the client received a QoS 2 message, or refuses it ([MQTT-4.3.3-4]).
    fn on_pubrec(&mut self, ack: &Ack) -> Result<(), Ending> {
        let (id, refused) = (ack.packet_id, ack.reason.is_error());
        if self.deliveries.received(id, refused)? {
            self.session.acknowledge(id);
            self.deliver_waiting();
        } else if !refused && self.deliveries.may_release(id) {
            self.release_delivery(id);
        }
        Ok(())
    }

    /// Sends PUBREL once the session has committed that the PUBLISH is not sent again.
    pub(super) fn release_delivery(&mut self, id: PacketId) {
        let done = self.session.received(id);
        self.replies.push(
            Order::Exchange,
            exchange_bytes(&self.client_id),
            done.map(move |known| Reply::PubRel(id, found(known))),
        );
    }

    /// Handles PUBREL: the client frees the packet id of its QoS 2 publish ([MQTT-4.3.3-11]).
    fn on_pubrel(&mut self, id: PacketId) -> Result<(), Ending> {
        self.packet_ids.release(id)?;
        let done = self.session.release(id);
        self.replies.push(
            Order::Exchange,
            exchange_bytes(&self.client_id),
            done.map(move |known| Reply::PubComp(id, found(known))),
        );
        Ok(())
    }

    pub(super) fn on_disconnect(&mut self, disconnect: &Disconnect) -> Ending {
        let asked = disconnect.properties.session_expiry_interval;
        let expiry = asked.map(|seconds| Duration::from_secs(seconds.into()).min(self.context.limits().expiry_max));
        if !self.has_expiry && asked.is_some_and(|seconds| seconds > 0) {
            return Ending::protocol_error("session expiry was zero in connect (3.14.2.2.2)");
        }
        Ending::client(Ended { drop_will: disconnect.reason == ReasonCode::NORMAL_DISCONNECTION, expiry })
    }
}

/// Returns the reply to a PUBLISH of QoS 1 or 2.
fn acknowledgement(qos: QoS) -> fn(PacketId, ReasonCode) -> Reply {
    if qos == QoS::ExactlyOnce { Reply::PubRec } else { Reply::PubAck }
}

fn reason(published: Published) -> ReasonCode {
    match published {
        Published::Accepted => ReasonCode::Success,
        Published::NoMatchingSubscribers => ReasonCode::NoMatchingSubscribers,
        Published::QuotaExceeded => ReasonCode::QuotaExceeded,
    }
}

fn found(known: bool) -> ReasonCode {
    if known { ReasonCode::Success } else { ReasonCode::PacketIdentifierNotFound }
}
