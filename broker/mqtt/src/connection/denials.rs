//! What the rules deny to a connected client: it is logged and recorded, and a will is discarded.
//!
//! A client can cause denials as fast as it sends. Invariant: between two changes of its rules, a connection logs one and
//! records [`RECORDED`].

use covey_codec::packet::Will;
use covey_codec::{MqttStr, QoS};
use covey_contract::rate::{NAME_BYTES, cut};
use tracing::info;

use super::guard::{Denial, Denied, Guard, Principal};
use super::open::Connection;
use crate::session::Sessions;

/// Denials of one connection that are recorded.
const RECORDED: u8 = 8;

/// The parts of a will by which the rules decide.
pub(super) struct WillHead {
    topic: MqttStr,
    qos: QoS,
    retain: bool,
}

impl WillHead {
    pub(super) fn of(will: &Will) -> Self {
        Self { topic: will.topic.detached(), qos: will.qos, retain: will.retain }
    }

    pub(super) fn check(&self, user: &impl Principal, client_id: &str) -> Result<(), Denied> {
        user.may_publish(client_id, &self.topic, self.qos, self.retain)
    }
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Logs and records that the rules deny an action.
    pub(super) fn log_denial(&mut self, action: &'static str, topic: &str, denied: &Denied) {
        if self.denials == 0 {
            let (_span, topic) = (self.enter_span(), cut(&topic, NAME_BYTES));
            info!(
                user = self.principal.name(),
                action,
                ?topic,
                reason = %denied,
                "denied by the access rules; later ones are only counted"
            );
        }
        if self.denials < RECORDED {
            self.denials += 1;
            self.record(action, topic, &denied.to_string());
        }
    }

    pub(super) fn record(&self, action: &'static str, topic: &str, reason: &str) {
        let (username, client_id) = (self.principal.name(), self.client_id.as_str());
        self.context.guard.record(Denial { username, client_id, peer: self.peer, action, topic, reason });
    }

    /// Returns whether the client has a will that the rules in force deny, and counts it as dropped then.
    pub(super) fn discards_will(&mut self) -> bool {
        let Some(will) = self.will.take() else { return false };
        let user = self.context.guard.refresh(&self.principal, &self.client_id);
        // A user of another source is also gone when an `MqttUser` takes its name, or a cache is full. Its last rules decide.
        let user = user.or_else(|| (!self.principal.is_in_document()).then(|| self.principal.clone()));
        let user = user.ok_or_else(Denied::default);
        let Err(denied) = user.and_then(|user| will.check(&*user, &self.client_id)) else { return false };
        self.log_denial("will", &will.topic, &denied);
        self.context.observer.dropped_not_allowed(will.qos);
        true
    }
}
