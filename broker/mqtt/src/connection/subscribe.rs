//! SUBSCRIBE and UNSUBSCRIBE (MQTT 5, 3.8 to 3.11): filters are checked against rules and limits before they reach the
//! session.

use std::time::Duration;

use covey_codec::packet::{Subscribe, Subscription as Wanted, Unsubscribe};
use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, PacketId, ReasonCode};
use covey_contract::access::OnDenial;
use covey_contract::log_limited;
use covey_contract::rate::{NAME_BYTES, cut};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;

use super::accepts::Feature;
use super::close::{Closed, Ending};
use super::guard::{Denied, Guard, Principal};
use super::open::{Connection, TURN};
use super::replies::{Order, Reply};
use crate::budget::ALLOWANCE;
use crate::session::{Session, Sessions, Subscription, grantable_qos};

/// Filters that one packet may always name; more if a session may have more. The limit of a session does not bound a packet,
/// which may repeat one filter until it no longer fits into a log entry. Denied filters count too, since each is checked against the rules.
const FILTERS_PER_PACKET: usize = 10_000;
/// Most filters that the session gets in one call. It adds or removes those of a transient session at once.
const FILTERS_PER_CALL: usize = 500;
/// Unanswered SUBSCRIBEs and UNSUBSCRIBEs at which a client's next one is not read while its node is congested.
const CONGESTED_REQUESTS_MAX: usize = 4;
/// Time without an answer after which it is read nevertheless. Its shard may be down, and its pings and publishes wait behind the request.
const CONGESTED_PATIENCE: Duration = Duration::from_secs(5);

/// The answers of the session to the parts of a packet.
type Parts = FuturesOrdered<BoxFuture<'static, Vec<ReasonCode>>>;

/// A SUBSCRIBE whose filters are being checked.
#[derive(Debug)]
pub(super) struct Request {
    packet: Subscribe,
    /// Bytes that it is charged.
    size: usize,
    /// For each filter that was checked, the reason code if it is refused.
    refused: Vec<Option<ReasonCode>>,
    /// The other filters that were checked, as far as the session does not have them yet.
    admitted: Vec<Subscription>,
    /// All admitted filters, each with the number of its request.
    passed: Vec<(MqttStr, u64)>,
    /// The answers of the session.
    parts: Parts,
    /// The first denial by the rules.
    why: Option<Denied>,
}

impl Request {
    pub(super) fn bytes(&self) -> usize {
        self.size
    }
}

/// An UNSUBSCRIBE whose filters are being passed to the session.
#[derive(Debug)]
pub(super) struct Removal {
    packet_id: PacketId,
    /// Bytes that it is charged.
    size: usize,
    /// The filters that the session does not have yet.
    filters: std::vec::IntoIter<MqttStr>,
    parts: Parts,
}

impl Removal {
    pub(super) fn bytes(&self) -> usize {
        self.size
    }
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    pub(super) fn on_subscribe(&mut self, packet: Subscribe, size: usize) -> Result<(), Ending> {
        // MQTT 5, 3.2.2.3.12.
        if packet.properties.subscription_identifier.is_some() && !self.context.limits().subscription_identifiers {
            return Err(Ending::told(
                Closed::ProtocolError,
                ReasonCode::SubscriptionIdentifiersNotSupported,
                "SUBSCRIBE has an identifier, and mqtt.subscriptionIdentifiers is false",
            ));
        }
        let count = packet.subscriptions.len();
        let size = self.admit_request(size, count)?;
        let (refused, admitted, passed, parts) = (Vec::with_capacity(count), Vec::new(), Vec::new(), Parts::new());
        self.check_request(Request { packet, size, refused, admitted, passed, parts, why: None }, Instant::now() + TURN)
    }

    /// Checks the remaining filters, passes them to the session in parts, and queues the SUBACK. Keeps the request for the next turn if the time is over before.
    pub(super) fn check_request(&mut self, mut request: Request, until: Instant) -> Result<(), Ending> {
        let identifier = request.packet.properties.subscription_identifier;
        while let Some(wanted) = request.packet.subscriptions.get(request.refused.len()) {
            let refusal = if request.refused.len() < self.max_filters_per_packet() {
                self.refuse_subscription(wanted, &mut request.why)?
            } else {
                Some(ReasonCode::QuotaExceeded)
            };
            request.refused.push(refusal);
            if refusal.is_none() {
                // Recorded at once, so that it is checked again if the rules change before the answer.
                let admitted = to_session(wanted, identifier, self.feature == Some(Feature::Bridge));
                request
                    .passed
                    .push((admitted.filter.clone(), self.filters.request(admitted.filter.clone(), admitted.qos)));
                request.admitted.push(admitted);
            }
            if request.admitted.len() == FILTERS_PER_CALL {
                self.pass_on(&mut request);
            }
            if request.refused.len() < request.packet.subscriptions.len() && Instant::now() >= until {
                self.checks.request = Some(Box::new(request));
                return Ok(());
            }
        }
        self.pass_on(&mut request);
        let Request { packet: Subscribe { packet_id, .. }, size, refused, passed, parts, why, .. } = request;
        let reply = parts.concat().map(move |granted| {
            let answers = passed.into_iter().zip(granted.iter().copied()).collect();
            Reply::SubAck { packet_id, reasons: merge(refused, granted), denied: why, answers }
        });
        self.replies.push(Order::Subscription, size, reply);
        Ok(())
    }

    /// Returns whether the next packet is a SUBSCRIBE or UNSUBSCRIBE that waits for the answer to an earlier one (docs/adr/0062-short-queues.md).
    pub(super) fn subscribes_too_fast(&self) -> bool {
        self.subscriptions_paused_until().is_some() && self.session.is_congested()
    }

    /// Returns the time until which a congested node does not read the next packet; `None` if it reads that in any case.
    pub(super) fn subscriptions_paused_until(&self) -> Option<Instant> {
        let (held, since) = self.replies.held_subscriptions()?;
        let is_far_ahead = held.count >= CONGESTED_REQUESTS_MAX || held.bytes > ALLOWANCE;
        // A packet that has its room is read to its end.
        (is_far_ahead && self.input.is_subscription_next() && self.input.reserved() == 0)
            .then(|| since + CONGESTED_PATIENCE)
    }

    /// Logs the filters of a SUBACK that a limit has refused. A client of MQTT 3.1.1 cannot tell that from a denial by the rules.
    pub(super) fn log_filters_beyond_limits(&self, reasons: &[ReasonCode]) {
        let count = reasons.iter().filter(|reason| **reason == ReasonCode::QuotaExceeded).count();
        if count > 0 {
            let (_span, user) = (self.enter_span(), cut(&self.principal.name(), NAME_BYTES));
            log_limited!(INFO, user, count, "subscriptions refused: the session or the cluster is at a limit");
        }
    }

    /// Gives the admitted filters to the session.
    fn pass_on(&mut self, request: &mut Request) {
        if !request.admitted.is_empty() {
            request.parts.push_back(self.session.subscribe(std::mem::take(&mut request.admitted)).boxed());
        }
    }

    fn max_filters_per_packet(&self) -> usize {
        self.context.limits().max_subscriptions.max(FILTERS_PER_PACKET)
    }

    /// Returns the reason code if the filter is refused. Sets `why` if it is the first one that the rules deny.
    ///
    /// # Errors
    /// Returns the end of the connection if the rule that denies the filter asks for it.
    fn refuse_subscription(&mut self, wanted: &Wanted, why: &mut Option<Denied>) -> Result<Option<ReasonCode>, Ending> {
        let qos = grantable_qos(&wanted.filter, wanted.options.qos);
        let allowed = self.principal.may_subscribe(&self.client_id, &wanted.filter, qos);
        let in_part = allowed.is_err()
            && self.context.limits().grants_in_part
            && self.principal.may_subscribe_in_part(&self.client_id, &wanted.filter, qos);
        self.checks_deliveries |= in_part;
        if let Err(denied) = allowed
            && !in_part
        {
            self.context.observer().subscribe_denied();
            self.log_denial("subscribe", &wanted.filter, &denied);
            if denied.on_denial == Some(OnDenial::Disconnect) {
                return Err(Ending::told(Closed::Auth, ReasonCode::NotAuthorized, "subscription is not allowed"));
            }
            why.get_or_insert(denied);
            return Ok(Some(ReasonCode::NotAuthorized));
        }
        if !self.filters.has_room_for(&wanted.filter, self.context.limits().max_subscriptions) {
            return Ok(Some(ReasonCode::QuotaExceeded));
        }
        Ok(None)
    }

    pub(super) fn on_unsubscribe(&mut self, unsubscribe: &Unsubscribe, size: usize) -> Result<(), Ending> {
        let packet_id = unsubscribe.packet_id;
        // UNSUBACK of MQTT 3.1.1 cannot refuse a filter, and that of MQTT 5 has no code for a quota.
        if unsubscribe.filters.len() > self.max_filters_per_packet() {
            return Err(Ending::told(
                Closed::ProtocolError,
                ReasonCode::QuotaExceeded,
                "UNSUBSCRIBE has too many filters",
            ));
        }
        let size = self.admit_request(size, unsubscribe.filters.len())?;
        let filters = unsubscribe.filters.iter().map(MqttStr::detached).collect::<Vec<_>>().into_iter();
        self.remove_filters(Removal { packet_id, size, filters, parts: Parts::new() }, Instant::now() + TURN);
        Ok(())
    }

    /// Passes the remaining filters to the session and queues the UNSUBACK. Keeps them for the next turn if the time is over before.
    pub(super) fn remove_filters(&mut self, mut removal: Removal, until: Instant) {
        while removal.filters.len() > 0 {
            let part: Vec<MqttStr> = removal.filters.by_ref().take(FILTERS_PER_CALL).collect();
            for filter in &part {
                self.filters.remove(filter);
            }
            removal.parts.push_back(self.session.unsubscribe(part).boxed());
            if removal.filters.len() > 0 && Instant::now() >= until {
                self.checks.removal = Some(Box::new(removal));
                return;
            }
        }
        let Removal { packet_id, size, parts, .. } = removal;
        self.replies.push(
            Order::Subscription,
            size,
            parts.concat().map(move |reasons| Reply::UnsubAck(packet_id, reasons)),
        );
    }
}

/// Returns the subscription for the session. A bridge gets the two options that MQTT 3.1.1 cannot express, as it does from Mosquitto
/// (docs/adr/0102-bridges.md). A shared subscription must not have No Local ([MQTT-3.8.3-4]).
fn to_session(wanted: &Wanted, identifier: Option<u32>, is_bridge: bool) -> Subscription {
    let options = wanted.options;
    Subscription {
        filter: wanted.filter.detached(),
        qos: grantable_qos(&wanted.filter, options.qos),
        no_local: options.no_local || (is_bridge && !is_shared(&wanted.filter)),
        retain_as_published: options.retain_as_published || is_bridge,
        retain_handling: options.retain_handling as u8,
        identifier,
    }
}

/// Returns one code per filter of the SUBSCRIBE, in its order ([MQTT-3.8.4-6], [MQTT-3.9.3-1]).
fn merge(refused: Vec<Option<ReasonCode>>, granted: Vec<ReasonCode>) -> Vec<ReasonCode> {
    let mut granted = granted.into_iter();
    let mut answer = |refusal: Option<ReasonCode>| refusal.or_else(|| granted.next());
    refused.into_iter().map(|refusal| answer(refusal).unwrap_or(ReasonCode::UnspecifiedError)).collect()
}
