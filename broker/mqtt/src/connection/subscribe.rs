//! SUBSCRIBE and UNSUBSCRIBE (MQTT 5, 3.8 to 3.11): filters are checked against rules and limits before they reach the
//! session.

use covey_codec::packet::{Subscribe, Subscription as Wanted, Unsubscribe};
use covey_codec::{MqttStr, ReasonCode};
use covey_contract::access::OnDenial;
use futures::FutureExt;
use tokio::time::Instant;

use super::close::{Closed, Ending};
use super::guard::{Denied, Guard, Principal};
use super::open::{Connection, TURN};
use super::replies::{Order, Reply};
use crate::session::{Session, Sessions, Subscription};

/// Filters that one packet may always name; more if a session may have more. The limit of a session does not bound a packet,
/// which may repeat one filter until it no longer fits into a log entry. Denied filters count too, since each is checked against the rules.
const FILTERS_PER_PACKET: usize = 10_000;

/// A SUBSCRIBE whose filters are being checked.
#[derive(Debug)]
pub(super) struct Request {
    packet: Subscribe,
    /// Bytes that it is charged.
    size: usize,
    /// For each filter that was checked, the reason code if it is refused.
    refused: Vec<Option<ReasonCode>>,
    /// The other filters that were checked.
    admitted: Vec<Subscription>,
    /// The first denial by the rules.
    why: Option<Denied>,
}

impl Request {
    pub(super) fn bytes(&self) -> usize {
        self.size
    }
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    pub(super) fn on_subscribe(&mut self, packet: Subscribe, size: usize) -> Result<(), Ending> {
        self.packet_ids.request(packet.packet_id)?;
        let count = packet.subscriptions.len();
        let size = self.admit_request(size, count)?;
        let (refused, admitted) = (Vec::with_capacity(count), Vec::with_capacity(count));
        self.check_request(Request { packet, size, refused, admitted, why: None }, Instant::now() + TURN)
    }

    /// Checks the remaining filters and passes the request to the session. Keeps it for the next turn if the time is over before.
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
                request.admitted.push(self.remember(wanted, identifier));
            }
            if request.refused.len() < request.packet.subscriptions.len() && Instant::now() >= until {
                self.checks.request = Some(Box::new(request));
                return Ok(());
            }
        }
        self.pass_on(request);
        Ok(())
    }

    /// Gives the admitted filters to the session, and queues the SUBACK.
    fn pass_on(&mut self, Request { packet, size, refused, admitted, why }: Request) {
        let packet_id = packet.packet_id;
        if admitted.is_empty() {
            let reply =
                Reply::SubAck { packet_id, reasons: merge(refused, Vec::new()), denied: why, answers: Vec::new() };
            self.replies.push(Order::Subscription, size, std::future::ready(reply));
            return;
        }
        let filters: Vec<MqttStr> = admitted.iter().map(|admitted| admitted.filter.clone()).collect();
        let reply = self.session.subscribe(admitted).map(move |granted| {
            let answers = filters.into_iter().zip(granted.iter().copied()).collect();
            Reply::SubAck { packet_id, reasons: merge(refused, granted), denied: why, answers }
        });
        self.replies.push(Order::Subscription, size, reply);
    }

    fn max_filters_per_packet(&self) -> usize {
        self.context.limits().max_subscriptions.max(FILTERS_PER_PACKET)
    }

    /// Returns the reason code if the filter is refused. Sets `why` if it is the first one that the rules deny.
    ///
    /// # Errors
    /// Returns the end of the connection if the rule that denies the filter asks for it.
    fn refuse_subscription(&mut self, wanted: &Wanted, why: &mut Option<Denied>) -> Result<Option<ReasonCode>, Ending> {
        let qos = wanted.options.qos;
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

    /// Records the filter, so that it is checked again when the rules change. The filter stays recorded if the session
    /// refuses it: removing a subscription that does not exist is harmless.
    fn remember(&mut self, wanted: &Wanted, identifier: Option<u32>) -> Subscription {
        let filter = wanted.filter.detached();
        let options = wanted.options;
        self.filters.insert(filter.clone(), options.qos);
        Subscription {
            filter,
            qos: options.qos,
            no_local: options.no_local,
            retain_as_published: options.retain_as_published,
            retain_handling: options.retain_handling as u8,
            identifier,
        }
    }

    pub(super) fn on_unsubscribe(&mut self, unsubscribe: &Unsubscribe, size: usize) -> Result<(), Ending> {
        let packet_id = unsubscribe.packet_id;
        self.packet_ids.request(packet_id)?;
        // UNSUBACK of MQTT 3.1.1 cannot refuse a filter, and that of MQTT 5 has no code for a quota.
        if unsubscribe.filters.len() > self.max_filters_per_packet() {
            return Err(Ending::told(
                Closed::ProtocolError,
                ReasonCode::QuotaExceeded,
                "UNSUBSCRIBE has too many filters",
            ));
        }
        let size = self.admit_request(size, unsubscribe.filters.len())?;
        for filter in &unsubscribe.filters {
            self.filters.remove(filter);
        }
        let filters = unsubscribe.filters.iter().map(MqttStr::detached).collect();
        let done = self.session.unsubscribe(filters);
        self.replies.push(Order::Subscription, size, done.map(move |reasons| Reply::UnsubAck(packet_id, reasons)));
        Ok(())
    }
}

/// Returns one code per filter of the SUBSCRIBE, in its order ([MQTT-3.8.4-6], [MQTT-3.9.3-1]).
fn merge(refused: Vec<Option<ReasonCode>>, granted: Vec<ReasonCode>) -> Vec<ReasonCode> {
    let mut granted = granted.into_iter();
    let mut answer = |refusal: Option<ReasonCode>| refusal.or_else(|| granted.next());
    refused.into_iter().map(|refusal| answer(refusal).unwrap_or(ReasonCode::UnspecifiedError)).collect()
}
