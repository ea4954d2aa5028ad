//! Sends packets to the client: deliveries and other events of the session, and replies that are ready.

use std::borrow::Cow;
use std::time::Duration;

use covey_codec::packet::{Ack, AckProperties, PublishProperties, PublishRef, SubAck, UnsubAck};
use covey_codec::{MqttStr, Packet, PacketId, ProtocolVersion, QoS, ReasonCode};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::accepts::Feature;
use super::aliases::Alias;
use super::close::{Closed, Ending};
use super::deliveries::{Admitted, Outgoing};
use super::guard::{Denied, Guard, Principal};
use super::open::{Connection, TURN};
use super::replies::Reply;
use super::wire::Unsent;
use crate::budget::ALLOWANCE;
use crate::events;
use crate::session::{Close, Delivery, Event, Session, Sessions, age};

/// Most events of the session that are handled in one turn.
const EVENTS_PER_TURN: usize = 256;
/// Time within which deliveries follow each other closely, and for which they are gathered.
const GATHER: Duration = Duration::from_micros(250);

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Handles the events that wait, while the output has room. Returns whether the checks of deliveries have used up the turn.
    pub(super) fn handle_events(&mut self) -> Result<bool, Ending> {
        let began = self.checks_deliveries.then(Instant::now);
        for _ in 0..EVENTS_PER_TURN {
            if !self.output.has_room() {
                // A slow client could otherwise publish until it has read all earlier events ([MQTT-3.1.4-3]).
                return if self.events.is_taken_over() { Err(Close::TakenOver.into()) } else { Ok(false) };
            }
            let Some(event) = self.events.try_recv() else { return Ok(false) };
            self.on_event(event)?;
            if began.is_some_and(|began| began.elapsed() >= TURN) {
                break;
            }
        }
        Ok(began.is_some())
    }

    /// Returns whether the next write should wait for [`gather`](Self::gather), because deliveries follow each other closely.
    pub(super) fn should_gather(&mut self) -> bool {
        if !std::mem::take(&mut self.has_delivered) {
            return false;
        }
        let now = Instant::now();
        now < std::mem::replace(&mut self.gathers_until, now + GATHER)
    }

    /// Handles the events of the tasks that are ready, so that their messages share a write (docs/adr/0052-steps.md). Returns when
    /// those tasks have run. It waits no further time after [`GATHER`], or with [`ALLOWANCE`] in the output.
    pub(super) async fn gather(&mut self) -> Result<(), Ending> {
        while self.output.len() < ALLOWANCE && Instant::now() < self.gathers_until {
            let event = tokio::select! {
                biased;
                Some(event) = self.events.recv() => event,
                () = yield_now() => break,
            };
            self.check_rights()?;
            self.on_event(event)?;
            self.handle_events()?;
        }
        (self.has_delivered, self.gathers_until) = (false, Instant::now() + GATHER);
        Ok(())
    }

    pub(super) fn on_event(&mut self, event: Event) -> Result<(), Ending> {
        match event {
            Event::Deliver(delivery) => {
                self.send_in_order(Outgoing::Delivery(delivery));
                Ok(())
            }
            Event::Flush(_) if !self.deliveries.may_keep_flush() => Err(Close::QueueFull.into()),
            Event::Flush(written) => {
                self.send_in_order(Outgoing::Flush(written));
                Ok(())
            }
            Event::Release(packet_id) => {
                self.deliveries.released(packet_id);
                self.push(&Packet::PubRel(Ack::success(packet_id)))
            }
            Event::Close(close) => Err(close.into()),
            Event::Survey(reply) => {
                // Fails if the survey has ended.
                drop(reply.send(self.filters.to_vec()));
                Ok(())
            }
        }
    }

    pub(super) fn on_reply(&mut self, reply: Reply) -> Result<(), Ending> {
        let packet = match reply {
            Reply::PubAck(packet_id, reason) => {
                self.on_acknowledgement(reason)?;
                self.packet_ids.free(packet_id);
                Packet::PubAck(Ack::new(packet_id, reason))
            }
            Reply::PubRec(packet_id, reason) => {
                self.on_acknowledgement(reason)?;
                if reason.is_error() {
                    self.packet_ids.free(packet_id);
                } else {
                    self.packet_ids.received(packet_id);
                }
                Packet::PubRec(Ack::new(packet_id, reason))
            }
            Reply::PubRel(packet_id, reason) => Packet::PubRel(Ack::new(packet_id, reason)),
            Reply::PubComp(packet_id, reason) => {
                self.packet_ids.completed(packet_id);
                Packet::PubComp(Ack::new(packet_id, reason))
            }
            Reply::Denied(packet_id, qos, denied) => {
                self.on_acknowledgement(ReasonCode::NotAuthorized)?;
                self.packet_ids.free(packet_id);
                let packet = |properties| {
                    let ack = Ack { properties, ..Ack::new(packet_id, ReasonCode::NotAuthorized) };
                    if qos == QoS::ExactlyOnce { Packet::PubRec(ack) } else { Packet::PubAck(ack) }
                };
                return self.push_explained(packet, Some(denied));
            }
            Reply::SubAck { packet_id, reasons, denied, answers } => {
                for ((filter, request), code) in answers {
                    self.filters.note_answer(&filter, request, code.is_error());
                }
                self.log_filters_beyond_limits(&reasons);
                let packet = |properties| Packet::SubAck(SubAck { packet_id, properties, reasons: reasons.clone() });
                return self.push_explained(packet, denied);
            }
            Reply::UnsubAck(packet_id, reasons) => {
                Packet::UnsubAck(UnsubAck { packet_id, properties: AckProperties::default(), reasons })
            }
            Reply::NoRoom => {
                return Err(Ending::told(Closed::PublishRefused, ReasonCode::QuotaExceeded, "no room for a publish"));
            }
            Reply::Revoked | Reply::Resume => return Ok(()),
        };
        self.push(&packet)
    }

    /// Checks that the acknowledgement can be sent. In MQTT 3.1.1 every acknowledgement is positive, so a refused
    /// publish closes the connection instead.
    fn on_acknowledgement(&mut self, reason: ReasonCode) -> Result<(), Ending> {
        if self.version == ProtocolVersion::V311 && reason.is_error() {
            return Err(Ending::silent(Closed::PublishRefused, "publish was refused, which mqtt 3.1.1 cannot express"));
        }
        self.stalled = None;
        Ok(())
    }

    /// Sends the kept deliveries that the client's receive maximum allows.
    pub(super) fn deliver_waiting(&mut self) {
        while let Some(outgoing) = self.deliveries.next() {
            self.send_now(outgoing);
        }
    }

    fn send_in_order(&mut self, outgoing: Outgoing) {
        match self.deliveries.admit(outgoing) {
            Admitted::Now(outgoing) => self.send_now(outgoing),
            Admitted::Later => {}
            Admitted::Instead => self.context.observer().dropped_outdated(),
        }
    }

    fn send_now(&mut self, outgoing: Outgoing) {
        match outgoing {
            Outgoing::Delivery(delivery) => self.deliver(*delivery),
            Outgoing::Flush(written) => {
                // Bytes that were written before must not count for this flush.
                self.note_written();
                self.deliveries.flush_after(self.output.len(), written);
            }
        }
    }

    /// Drops the deliveries that wait at the end of the connection, and names them to the session.
    pub(super) fn report_unsent(&mut self) {
        self.session.report_unsent(&unsent(self.deliveries.take_waiting(), &mut self.events));
    }

    /// Counts the bytes that the stream has taken since the last call.
    pub(super) fn note_written(&mut self) {
        let bytes = self.output.take_sent();
        if bytes > 0 {
            self.memory.note_progress(bytes);
            self.context.observer.bytes_sent(bytes);
            self.deliveries.note_written(bytes);
        }
    }

    /// Queues a PUBLISH. A message that the client cannot or may not receive is dropped and counted.
    fn deliver(&mut self, delivery: Delivery) {
        // Its room in the queue is free when this function returns.
        let Delivery { packet_id, dup, is_shared, message, subscription_identifiers, since, room: _room } = delivery;
        let qos = message.qos;
        let begun = packet_id.filter(|_| dup && qos == QoS::ExactlyOnce);
        // The rules may allow its topic although they no longer allow the filter of its share.
        if self.checks_deliveries && is_shared && packet_id.is_some_and(|id| self.session.drop_if_returned(id)) {
            return;
        }
        if self.checks_deliveries && !self.principal.may_receive(&self.client_id, &message.topic) {
            self.context.observer().dropped_not_allowed(qos);
            if let Some(begun) = begun {
                self.release_dropped(begun);
            } else if let Some(packet_id) = packet_id {
                self.session.withhold(packet_id);
                if let Some(revocation) = &mut self.checks.revocation {
                    revocation.has_withheld_share |= is_shared;
                }
            }
            return;
        }
        let mut properties = Cow::Borrowed(&message.properties);
        let has_expired =
            since.is_some_and(|since| age(&mut properties.to_mut().message_expiry_interval, since.elapsed()));
        // A message that this session may have got before is sent again in any case ([MQTT-4.3.3-7]).
        if has_expired && (!dup || is_shared) {
            self.context.observer().dropped_expired(qos);
            return self.acknowledge(packet_id);
        }
        // A session can have identifiers from the time before they were switched off.
        if !subscription_identifiers.is_empty() && self.context.limits().subscription_identifiers {
            properties.to_mut().subscription_identifiers = subscription_identifiers;
        }
        let publish = PublishRef {
            dup,
            qos,
            retain: message.retain,
            topic: &message.topic,
            packet_id: packet_id.filter(|_| qos > QoS::AtMostOnce),
            properties: &properties,
            payload: &message.payload,
        };
        match self.push_publish(publish) {
            Ok(()) => {
                self.context.observer().delivered(qos);
                self.has_delivered = true;
                match packet_id {
                    Some(packet_id) if qos > QoS::AtMostOnce => self.deliveries.sent(packet_id, qos),
                    _ => self.acknowledge(packet_id),
                }
            }
            // Discarded, and acknowledged as if the client had received it [MQTT-3.1.2-25].
            Err(Unsent::TooLarge | Unsent::Unsayable) => {
                self.context.observer().dropped_too_large(qos);
                match begun {
                    Some(begun) => self.release_dropped(begun),
                    None => self.acknowledge(packet_id),
                }
            }
        }
    }

    /// Queues a PUBLISH, with a topic alias if the client accepts one.
    fn push_publish(&mut self, publish: PublishRef<'_>) -> Result<(), Unsent> {
        let Self { output, events, sent_aliases, .. } = self;
        let mut push = |publish| output.push_publish(publish, || events.waiting().min(EVENTS_PER_TURN));
        let Some(aliases) = sent_aliases else { return push(publish) };
        let with = |alias| PublishProperties { topic_alias: Some(alias), ..publish.properties.clone() };
        let (no_topic, properties);
        match aliases.of(publish.topic) {
            None => push(publish),
            Some(Alias::Known(alias)) => {
                (no_topic, properties) = (MqttStr::default(), with(alias));
                push(PublishRef { topic: &no_topic, properties: &properties, ..publish })
            }
            Some(Alias::New(alias)) => {
                properties = with(alias);
                let sent = push(PublishRef { properties: &properties, ..publish });
                // The client may accept it without the bytes of the alias.
                sent.map(|()| aliases.set(publish.topic, alias)).or_else(|_| push(publish))
            }
        }
    }

    /// Completes a QoS 2 delivery that an earlier connection may have begun and this one cannot repeat. Without a PUBREL the
    /// client would take the next message with that packet id for a repetition, and drop it ([MQTT-4.3.3-10]).
    fn release_dropped(&mut self, packet_id: PacketId) {
        self.deliveries.released(packet_id);
        self.release_delivery(packet_id);
    }

    /// Completes a delivery for which the client sends no acknowledgement.
    fn acknowledge(&self, packet_id: Option<PacketId>) {
        if let Some(packet_id) = packet_id {
            self.session.acknowledge(packet_id);
        }
    }

    /// Queues an acknowledgement, with a reason string if the client accepts one and the packet does not get too large by it
    /// ([MQTT-3.4.2-2], [MQTT-3.9.2-1]).
    fn push_explained(
        &mut self,
        packet: impl Fn(AckProperties) -> Packet,
        denied: Option<Denied>,
    ) -> Result<(), Ending> {
        let wanted = self.feature == Some(Feature::Reasons);
        if let Some(reason) = denied.filter(|_| wanted).and_then(|denied| MqttStr::try_from(denied.to_string()).ok()) {
            let explained = packet(AckProperties { reason_string: Some(reason), ..AckProperties::default() });
            if self.output.push(&explained).is_ok() {
                self.context.observer().sent(&explained);
                return Ok(());
            }
        }
        self.push(&packet(AckProperties::default()))
    }

    /// Queues a packet that must not be dropped.
    ///
    /// # Errors
    /// Closes the connection if the packet exceeds the client's maximum packet size or its version cannot encode it.
    pub(super) fn push(&mut self, packet: &Packet) -> Result<(), Ending> {
        match self.output.push(packet) {
            Ok(()) => {
                self.context.observer().sent(packet);
                Ok(())
            }
            Err(Unsent::TooLarge) => {
                let detail = "reply exceeds the client's maximum packet size [MQTT-3.1.2-24]";
                Err(Ending::told(Closed::PacketTooLarge, ReasonCode::PacketTooLarge, detail))
            }
            Err(Unsent::Unsayable) => {
                let code = ReasonCode::ImplementationSpecificError;
                Err(Ending::told(Closed::ProtocolError, code, "reply cannot be encoded in the client's version"))
            }
        }
    }
}

/// Drops deliveries that wait, and those among the events. Returns their packet ids for [`Session::report_unsent`].
pub(super) fn unsent(waiting: impl Iterator<Item = Box<Delivery>>, events: &mut events::Receiver) -> Vec<PacketId> {
    let queued = (0..events.waiting()).filter_map(|_| match events.try_recv()? {
        Event::Deliver(delivery) => Some(delivery),
        _ => None,
    });
    // One at QoS 0 may have been overtaken by others.
    let ordered = waiting.chain(queued).filter(|delivery| delivery.message.qos > QoS::AtMostOnce);
    ordered.filter_map(|delivery| delivery.packet_id).collect()
}
