//! SUBSCRIBE and UNSUBSCRIBE of a session, and the retained messages of a transient one.

use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, QoS, ReasonCode};
use covey_core::shard::{self, Operation, Outcome, Publication, Subscribed, WantRetained};
use covey_core::subscriptions::Options;
use covey_core::topic::Filter;
use covey_mqtt::session::{Delivery, Subscription};
use tokio::sync::oneshot::error::RecvError;

use super::local::SessionState;
use super::node_session::NodeSession;
use crate::publish::{Reading, message};
use crate::transient::{Admission, Request};

impl NodeSession {
    /// Commits subscriptions of a durable session. Pending forever if the epoch ended: the connection is being closed
    /// and must not be answered.
    pub(super) async fn subscribe_durable(&self, wanted: &[Subscription]) -> Vec<ReasonCode> {
        let subscriptions = wanted.iter().map(to_shard).collect();
        let (client, owner) = (self.local.client.clone(), self.local.owner);
        let count = wanted.len();
        granted(self.shard().call(Operation::Subscribe { client, owner, subscriptions }).await, count).await
    }

    /// Adds subscriptions of a transient session and waits until other nodes know them. Pending forever if the epoch
    /// ended.
    pub(super) async fn subscribe_transient(&self, wanted: &[Subscription]) -> Vec<ReasonCode> {
        let (mut codes, mut change, mut awaited) = (Vec::new(), 0, Vec::new());
        let limit = self.context.config.sessions.max_subscriptions as usize;
        for wanted in wanted {
            if is_shared(&wanted.filter) {
                // Its share has it.
                codes.push(granted_qos(wanted.qos));
                continue;
            }
            let Ok(filter) = Filter::new(wanted.filter.clone()) else {
                codes.push(ReasonCode::TopicFilterInvalid);
                continue;
            };
            let SessionState::Transient(session) = &mut *self.local.state.lock() else { continue };
            let granted = session.subscribe(&self.context.filters, &wanted.filter, &filter, options(wanted), limit);
            let Some(granted) = granted else {
                codes.push(ReasonCode::QuotaExceeded);
                continue;
            };
            if wanted.retain_handling == 0 || (wanted.retain_handling == 1 && granted.is_new) {
                awaited.push(session.await_retained(wanted, filter));
            }
            change = change.max(granted.change);
            codes.push(granted_qos(wanted.qos));
        }
        let known = self.context.known_everywhere(self.local.epoch, change).await;
        if known.is_err() {
            return std::future::pending().await;
        }
        let must_start = match &mut *self.local.state.lock() {
            SessionState::Transient(session) => session.queue_requests(awaited),
            SessionState::Durable(_) => false,
        };
        if must_start {
            let session = self.clone();
            self.spawn("retained messages", async move { session.send_retained().await });
        }
        codes
    }

    /// Sends retained messages for the new subscriptions of a transient session, each when the client has room for it.
    async fn send_retained(&self) {
        loop {
            let request = match &mut *self.local.state.lock() {
                SessionState::Transient(session) => session.next_request(),
                SessionState::Durable(_) => None,
            };
            let Some(request) = request else { return };
            self.send_requested(&request).await;
            if let SessionState::Transient(session) = &mut *self.local.state.lock() {
                session.end_request(&request);
            }
        }
    }

    /// Sends the retained messages for one SUBSCRIBE.
    async fn send_requested(&self, request: &Request) {
        let no_local = request.wanted.no_local;
        let mut rest = Some(Reading::new(request.filter.clone(), &self.local.client, no_local));
        while let Some(reading) = rest {
            let (found, next) = tokio::select! {
                slice = self.context.retained.read(reading) => slice,
                () = self.until_unwanted(request) => return,
            };
            for found in found {
                if !self.send_one_retained(&found, request).await {
                    return;
                }
            }
            rest = next;
        }
    }

    /// Waits until the subscription is gone or the connection has ended. A search that finds nothing would go on and take
    /// the turns of others.
    async fn until_unwanted(&self, request: &Request) {
        loop {
            let taken = self.local.taken.notified();
            let is_wanted = match &*self.local.state.lock() {
                SessionState::Transient(session) => session.awaits(request),
                SessionState::Durable(_) => false,
            };
            if !is_wanted {
                return;
            }
            taken.await;
        }
    }

    /// Sends a retained message once the client has room for it, unless there is a newer one. Returns `false` if the
    /// subscription is gone.
    async fn send_one_retained(&self, found: &Publication, request: &Request) -> bool {
        loop {
            let taken = self.local.taken.notified();
            // Locked until it is sent: a newer live copy is either recorded before, or sent behind it.
            if let SessionState::Transient(session) = &mut *self.local.state.lock() {
                match session.admit_retained(request, found) {
                    Admission::Send => {
                        let message = self.context.retained.refresh(found);
                        let delivery = message.and_then(|message| retained_delivery(&message, &request.wanted));
                        if let Some(mut delivery) = delivery {
                            message::charge(&mut delivery.message, &self.context.budget);
                            self.local.push(session, delivery);
                        }
                        return true;
                    }
                    Admission::Wait => {}
                    Admission::Outdated => return true,
                    Admission::Unwanted => return false,
                }
            }
            taken.await;
        }
    }

    /// Removes subscriptions of a transient session and returns whether each existed; `None` for a durable session.
    pub(super) fn unsubscribe_transient(&self, filters: &[MqttStr]) -> Option<Vec<bool>> {
        let SessionState::Transient(session) = &mut *self.local.state.lock() else { return None };
        let existed = filters.iter().map(|filter| session.unsubscribe(&self.context.filters, filter)).collect();
        self.local.taken.notify_waiters();
        Some(existed)
    }
}

/// Returns the delivery of a retained message to a transient subscription; `None` if it cannot be decoded.
fn retained_delivery(found: &Publication, wanted: &Subscription) -> Option<Box<Delivery>> {
    let qos = found.qos.min(wanted.qos);
    let message = message::decode(&found.body, qos, true, found.expiry)?;
    Some(Box::new(Delivery::new(message, wanted.identifier.into_iter().collect())))
}

fn to_shard(wanted: &Subscription) -> shard::Subscription {
    shard::Subscription {
        filter: wanted.filter.as_str().into(),
        options: options(wanted),
        retained: match wanted.retain_handling {
            0 => WantRetained::Always,
            1 => WantRetained::IfNew,
            _ => WantRetained::Never,
        },
    }
}

pub(super) fn options(wanted: &Subscription) -> Options {
    Options {
        qos: wanted.qos,
        no_local: wanted.no_local,
        retain_as_published: wanted.retain_as_published,
        identifier: wanted.identifier,
    }
}

/// Returns the codes for the SUBACK from the answer of a shard to `count` subscriptions. Pending forever if the epoch
/// ended: the connection is being closed and must not be answered.
pub(super) async fn granted(answer: Result<Outcome, RecvError>, count: usize) -> Vec<ReasonCode> {
    let code = |granted| match granted {
        Subscribed::Granted { qos, .. } => granted_qos(qos),
        Subscribed::LimitReached => ReasonCode::QuotaExceeded,
    };
    match answer {
        Ok(Outcome::Subscribed(granted)) => granted.into_iter().map(code).collect(),
        Ok(_) => vec![ReasonCode::UnspecifiedError; count],
        Err(_) => std::future::pending().await,
    }
}

fn granted_qos(qos: QoS) -> ReasonCode {
    match qos {
        QoS::AtMostOnce => ReasonCode::Success,
        QoS::AtLeastOnce => ReasonCode::GrantedQos1,
        QoS::ExactlyOnce => ReasonCode::GrantedQos2,
    }
}
