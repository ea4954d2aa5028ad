//! Changes of the access rules while a client is connected.

use std::sync::Arc;

use covey_codec::{MqttStr, QoS, ReasonCode};
use covey_contract::rate::{NAME_BYTES, cut};
use futures::FutureExt;
use tokio::time::Instant;
use tracing::info;

use super::Limits;
use super::auth::Login;
use super::close::{Closed, Ending};
use super::filters::Filters;
use super::guard::{Guard, Principal};
use super::open::{Connection, TURN};
use super::pace::Pace;
use super::replies::{Order, Reply};
use crate::session::{Session, Sessions};

/// A check of all subscriptions of a connection.
#[derive(Debug)]
pub(super) struct Revocation {
    unchecked: Vec<(MqttStr, QoS)>,
    /// Those that the rules do not allow.
    revoked: Vec<MqttStr>,
    /// True if a message of a shared subscription was withheld meanwhile. It stays with this member until the check removes that subscription.
    pub(super) has_withheld_share: bool,
}

impl Revocation {
    pub(super) fn of(filters: &Filters) -> Self {
        Self { unchecked: filters.to_vec(), revoked: Vec::new(), has_withheld_share: false }
    }
}

/// Returns whether the user may keep a subscription, as a whole or in part.
pub(super) fn is_allowed(user: &impl Principal, client_id: &str, filter: &MqttStr, qos: QoS, limits: &Limits) -> bool {
    user.may_subscribe(client_id, filter, qos).is_ok()
        || (limits.grants_in_part && user.may_subscribe_in_part(client_id, filter, qos))
}

/// Checks that the rules of a user may remove its subscriptions (docs/adr/0098-answers-without-rights.md).
///
/// # Errors
/// Returns an explanation if the user is not in the access document and no rule allows it anything. That may be a fault of its source.
pub(super) fn check_source(user: &impl Principal) -> Result<(), &'static str> {
    if user.is_in_document() || user.has_rights() {
        return Ok(());
    }
    Err("no rule allows the user anything; check its database, service or token, and the rules of its groups")
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Applies rules that have changed, and ends the connection of a client whose token has ended. It is called before any packet
    /// is handled, so a client that keeps its connection busy delays neither.
    pub(super) fn check_rights(&mut self) -> Result<(), Ending> {
        if self.revision.has_changed().unwrap_or_default() {
            self.revision.mark_unchanged();
            self.on_rules()?;
        }
        if self.principal.ends().is_some_and(|end| Instant::now() >= end) {
            return Err(Ending::told(Closed::Revoked, ReasonCode::MaximumConnectTime, "the client's token has ended"));
        }
        Ok(())
    }

    /// Refreshes the principal and its subscriptions under the new rules, unless the client is banned or its certificate is
    /// refused.
    fn on_rules(&mut self) -> Result<(), Ending> {
        self.login.as_deref().map_or(Ok(()), Login::check_certificate)?;
        if let Some(ban) = self.context.guard.ban_of(self.principal.name(), &self.client_id, self.peer) {
            // DISCONNECT has no code for a ban (3.14.2.1).
            return Err(Ending::told(Closed::Banned, ReasonCode::AdministrativeAction, ban));
        }
        let fresh = self.context.guard.refresh(&self.principal, &self.client_id);
        let Some(principal) = fresh else {
            return Err(Ending::told(
                Closed::Revoked,
                ReasonCode::NotAuthorized,
                "user was removed or may no longer use the client id",
            ));
        };
        // Not in `set_principal`: a client can authenticate again every second.
        if !Arc::ptr_eq(&principal, &self.principal) {
            self.denials = 0;
        }
        self.set_principal(principal)
    }

    /// Puts the rights of this principal in force, unless they are.
    ///
    /// # Errors
    /// Ends the connection if a message of a share waits for the unfinished check of the former rights. The new ones may allow
    /// the share again, and no member would get that message. Also ends it if it has subscriptions and [`check_source`] fails.
    pub(super) fn set_principal(&mut self, principal: Arc<G::Principal>) -> Result<(), Ending> {
        if !Arc::ptr_eq(&principal, &self.principal) {
            if self.checks.revocation.as_ref().is_some_and(|former| former.has_withheld_share) {
                let detail = "the rules changed again while a message of a shared subscription was withheld";
                return Err(Ending::told(Closed::Revoked, ReasonCode::AdministrativeAction, detail));
            }
            if !self.filters.is_empty() {
                check_source(&*principal)
                    .map_err(|detail| Ending::told(Closed::Revoked, ReasonCode::NotAuthorized, detail))?;
            }
            if principal.quotas() != self.principal.quotas() {
                let seat = self.context.accounts.keep(&*principal, &self.client_id);
                self.pace = Pace::new(&self.context, principal.name(), self.peer, seat);
            }
            self.principal = principal;
            self.checks_deliveries = true;
            self.revoke_subscriptions();
        }
        Ok(())
    }

    /// Removes the subscriptions that the rules do not allow. That can take further turns, in which deliveries are checked.
    fn revoke_subscriptions(&mut self) {
        let revocation = Revocation::of(&self.filters);
        self.checks.revocation = None;
        if self.checks.request.is_some() {
            self.checks.revocation = Some(Box::new(revocation));
        } else {
            self.check_subscriptions(revocation, Instant::now() + TURN);
        }
    }

    /// Checks the remaining subscriptions and removes the revoked ones. Keeps the check for the next turn if the time is over before.
    pub(super) fn check_subscriptions(&mut self, mut revocation: Revocation, until: Instant) {
        while let Some((filter, qos)) = revocation.unchecked.pop() {
            if !is_allowed(&*self.principal, &self.client_id, &filter, qos, &self.context.limits) {
                revocation.revoked.push(filter);
            }
            if Instant::now() >= until {
                self.checks.revocation = Some(Box::new(revocation));
                return;
            }
        }
        self.remove_revoked(revocation.revoked);
    }

    fn remove_revoked(&mut self, revoked: Vec<MqttStr>) {
        let Some(first) = revoked.first() else { return };
        let (_span, filter) = (self.enter_span(), cut(&first, NAME_BYTES));
        info!(count = revoked.len(), ?filter, "subscriptions revoked");
        self.record("subscribe", first, "the rules no longer allow it: the subscription was removed");
        for filter in &revoked {
            self.filters.remove(filter);
            self.context.observer.subscription_revoked();
        }
        let done = self.session.revoke(revoked);
        self.replies.push(Order::Subscription, 0, done.map(|_| Reply::Revoked));
    }
}
