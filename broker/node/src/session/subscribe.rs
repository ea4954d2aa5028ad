//! SUBSCRIBE and UNSUBSCRIBE of a session, and the retained messages of a transient one.

use std::time::Duration;

use bytes::Bytes;
use covey_codec::topic::is_shared;
use covey_codec::{MqttStr, QoS, ReasonCode};
use covey_core::shard::{self, FILTERS_PER_OPERATION, Operation, Outcome, Publication, Subscribed, WantRetained};
use covey_core::subscriptions::Options;
use covey_core::topic::Filter;
use covey_mqtt::session::{Delivery, Subscription};
use futures::future::{BoxFuture, FutureExt as _, join_all};
use tokio::sync::oneshot::{self, error::RecvError};
use tokio::time::Instant;

use super::local::SessionState;
use super::node_session::NodeSession;
use super::payloads::Payloads;
use crate::channel::reply;
use crate::publish::{Reading, message};
use crate::transient::{Admission, Request};

/// Longest time that a SUBSCRIBE or UNSUBSCRIBE goes on after its connection has ended. A shard may have no majority, and a
/// client that connects again and again must not leave more behind each time.
const REQUEST_PATIENCE: Duration = Duration::from_secs(10);

/// Age from which a [`ReadPoint`] serves no further filter. A topic that is replaced after it comes only as a live copy, which may be
/// dropped at QoS 0.
const READ_POINT_AGE: Duration = Duration::from_secs(1);

/// The point in time as of which a transient session reads retained messages. All requests that were queued before it share it, so a
/// SUBSCRIBE takes one ReadIndex round and one barrier however many filters it has.
#[derive(Debug, Default)]
struct ReadPoint {
    /// Read index of the retained group, and when its round has ended; `None` until then.
    index: Option<(u64, Instant)>,
    /// True once the live copies before that index are no longer hints.
    is_behind_hints: bool,
}

impl ReadPoint {
    /// Returns the read index. It is that of `round` if there is no recent one.
    async fn index<F: Future<Output = u64>>(&mut self, round: impl FnOnce() -> F) -> u64 {
        if let Some((index, _)) = self.index.filter(|(_, ended)| ended.elapsed() < READ_POINT_AGE) {
            return index;
        }
        let index = round().await;
        *self = Self { index: Some((index, Instant::now())), is_behind_hints: false };
        index
    }
}

impl NodeSession {
    /// Completes a SUBSCRIBE or UNSUBSCRIBE that holds `bytes` of memory.
    ///
    /// The request of a durable session runs in a task: it joins or leaves shares after the session's shard has answered, and
    /// the connection may have ended by then. A request without shares needs the task too, because the next request may wait
    /// for it. A transient session needs no task, since it ends with its connection.
    pub(super) fn complete(
        &self,
        bytes: usize,
        request: impl Future<Output = Vec<ReasonCode>> + Send + 'static,
    ) -> BoxFuture<'static, Vec<ReasonCode>> {
        let request = request.boxed();
        if !self.local.is_durable {
            return request;
        }
        let session = self.clone();
        let charges = [self.context.overdraft.node(), &self.context.request_window].map(|budget| budget.charge(bytes));
        let (answer, answered) = oneshot::channel();
        let running = async move {
            let codes = tokio::select! {
                biased;
                codes = request => codes,
                () = session.until_given_up() => return,
            };
            drop(charges);
            reply(answer, codes);
        };
        self.spawn("change of subscriptions", self.context.deferred_ends.track_future(running));
        Box::pin(async move {
            let Ok(codes) = answered.await else { return std::future::pending().await };
            codes
        })
    }

    /// Waits until [`REQUEST_PATIENCE`] has passed since the end of the connection.
    async fn until_given_up(&self) {
        loop {
            let taken = self.local.taken.notified();
            if self.local.used_shares().is_some_and(|shares| shares.is_closed()) {
                break;
            }
            taken.await;
        }
        tokio::time::sleep(REQUEST_PATIENCE).await;
    }

    /// Commits subscriptions of a durable session. Pending forever if the epoch ended: the connection is being closed
    /// and must not be answered.
    pub(super) fn subscribe_durable(&self, wanted: &[Subscription]) -> BoxFuture<'static, Vec<ReasonCode>> {
        let parts = wanted.chunks(FILTERS_PER_OPERATION).map(|part| {
            let (client, owner) = (self.local.client.clone(), self.local.owner);
            let (subscriptions, count) = (part.iter().map(to_shard).collect(), part.len());
            let answer = self.shard().call(Operation::Subscribe { client, owner, subscriptions });
            async move { granted(answer.await, count).await }
        });
        join_all(parts).map(|codes| codes.concat()).boxed()
    }

    /// Removes subscriptions of a durable session. Resolves to whether each existed; pending forever if the session or the
    /// epoch is lost.
    pub(super) fn unsubscribe_durable(&self, filters: &[Box<str>]) -> BoxFuture<'static, Vec<bool>> {
        let parts = filters.chunks(FILTERS_PER_OPERATION).map(|part| {
            let (client, owner) = (self.local.client.clone(), self.local.owner);
            let answer = self.shard().call(Operation::Unsubscribe { client, owner, filters: part.to_vec() });
            async move {
                match answer.await {
                    Ok(Outcome::Unsubscribed(existed)) => existed,
                    _ => std::future::pending().await,
                }
            }
        });
        join_all(parts).map(|existed| existed.concat()).boxed()
    }

    /// Adds subscriptions of a transient session at once. Resolves when other nodes know them; pending forever if the
    /// epoch ended.
    pub(super) fn subscribe_transient(&self, wanted: &[Subscription]) -> BoxFuture<'static, Vec<ReasonCode>> {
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
                awaited.push(session.await_retained(&self.context.filters, wanted, filter));
            }
            change = change.max(granted.change);
            codes.push(granted_qos(wanted.qos));
        }
        let session = self.clone();
        Box::pin(async move {
            if session.context.known_everywhere(session.local.epoch, change).await.is_err() {
                return std::future::pending().await;
            }
            session.request_retained(awaited);
            codes
        })
    }

    /// Queues requests of a transient session for retained messages, and starts the task that sends them.
    fn request_retained(&self, awaited: Vec<Request>) {
        let must_start = match &mut *self.local.state.lock() {
            SessionState::Transient(session) => session.queue_requests(awaited),
            SessionState::Durable(_) => false,
        };
        if must_start {
            let session = self.clone();
            self.spawn("retained messages", async move { session.send_retained().await });
        }
    }

    /// Sends retained messages for the new subscriptions of a transient session, each when the client has room for it.
    async fn send_retained(&self) {
        let mut point = ReadPoint::default();
        loop {
            let next = match &mut *self.local.state.lock() {
                SessionState::Transient(session) => session.next_request().zip(Some(session.take_has_new_requests())),
                SessionState::Durable(_) => None,
            };
            let Some((request, has_new_requests)) = next else { return };
            if has_new_requests {
                point = ReadPoint::default();
            }
            self.send_requested(&request, &mut point).await;
            if let SessionState::Transient(session) = &mut *self.local.state.lock() {
                session.end_request(&request);
            }
        }
    }

    /// Sends the retained messages for one SUBSCRIBE.
    async fn send_requested(&self, request: &Request, point: &mut ReadPoint) {
        let index = tokio::select! {
            index = point.index(|| self.context.retained.read_index()) => index,
            () = self.until_unwanted(request) => return,
        };
        let not_from = request.wanted.no_local.then(|| (*self.local.client).into());
        let mut rest = Some(
            Reading::new(request.filter.clone(), self.local.principal.clone(), not_from, None).with_read_index(index),
        );
        while let Some(reading) = rest {
            let (mut found, next) = tokio::select! {
                slice = self.context.retained.read(reading) => slice,
                () = self.until_unwanted(request) => return,
            };
            // The client decides how long the slice waits. A body is read again when it is sent, and may be replaced until then.
            for found in &mut found {
                found.body = Bytes::new();
            }
            let mut topics = self.local.backlog.records();
            topics.set(found.iter().map(|found| found.topic.len()).sum());
            // Live copies of the messages that these have replaced may still be hints.
            if !found.is_empty() && !std::mem::replace(&mut point.is_behind_hints, true) {
                self.context.handoff.barrier(self.local.epoch).await;
            }
            for found in &found {
                if !self.send_one_retained(found, request).await {
                    return;
                }
            }
            rest = next;
            // The slice may have had nothing to wait for.
            tokio::task::yield_now().await;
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
            self.context.retained.loaded().await;
            let taken = self.local.taken.notified();
            // Locked until it is sent: a newer live copy is either recorded before, or sent behind it.
            if let SessionState::Transient(session) = &mut *self.local.state.lock() {
                match session.admit_retained(request, found) {
                    Admission::Send => {
                        // Another load has begun since the wait above.
                        let Ok(message) = self.context.retained.refresh(found) else { continue };
                        let payloads = &self.context.registry.payloads;
                        let delivery =
                            message.and_then(|message| retained_delivery(&message, &request.wanted, payloads));
                        if let Some(delivery) = delivery {
                            session.note_retained(found);
                            self.local.push(session, delivery, self.context.tasks.scheduler());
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
fn retained_delivery(found: &Publication, wanted: &Subscription, payloads: &Payloads) -> Option<Box<Delivery>> {
    let qos = found.qos.min(wanted.qos);
    let mut message = message::decode(&found.body, qos, true, found.expiry)?;
    payloads.charge(&mut message);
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

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_filter_that_has_waited_long_for_its_turn_is_read_as_of_a_new_index() {
        let mut point = ReadPoint::default();
        assert_eq!([point.index(|| ready(1)).await, point.index(|| ready(2)).await], [1, 1]);
        point.is_behind_hints = true;
        tokio::time::advance(READ_POINT_AGE).await;
        assert_eq!((point.index(|| ready(3)).await, point.is_behind_hints), (3, false));
    }
}
