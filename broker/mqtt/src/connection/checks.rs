//! Checks and changes of filters that take more than one turn.
//!
//! A packet or a session can have thousands of filters, and each is compared with all rules. No further packet of the client is
//! handled until its checks are complete.

use tokio::time::Instant;

use super::close::Ending;
use super::filters::Filters;
use super::guard::Guard;
use super::open::Connection;
use super::rules::Revocation;
use super::subscribe::{Removal, Request};
use crate::session::Sessions;

/// The unfinished checks of a connection.
#[derive(Debug, Default)]
pub(super) struct Checks {
    /// Of a SUBSCRIBE.
    pub(super) request: Option<Box<Request>>,
    /// Of an UNSUBSCRIBE.
    pub(super) removal: Option<Box<Removal>>,
    /// Of all subscriptions, after the rules have changed or the session was resumed.
    pub(super) revocation: Option<Box<Revocation>>,
}

impl Checks {
    /// Returns the checks of a new connection.
    pub(super) fn new(filters: &Filters, has_denied_filter: bool) -> Self {
        Self { revocation: has_denied_filter.then(|| Box::new(Revocation::of(filters))), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.request.is_none() && self.removal.is_none() && self.revocation.is_none()
    }

    /// Returns the bytes that count in the node's budget.
    pub(super) fn bytes(&self) -> usize {
        self.request.as_deref().map_or(0, Request::bytes) + self.removal.as_deref().map_or(0, Removal::bytes)
    }
}

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Goes on with the checks until they are complete or the time is over.
    ///
    /// # Errors
    /// Returns the end of the connection if a rule that denies a filter asks for it.
    pub(super) fn continue_checks(&mut self, until: Instant) -> Result<(), Ending> {
        if let Some(removal) = self.checks.removal.take() {
            self.remove_filters(*removal, until);
        }
        // The SUBSCRIBE first: the session has to get a filter before it is told to remove it.
        if let Some(request) = self.checks.request.take() {
            self.check_request(*request, until)?;
        }
        if let Some(revocation) = self.checks.revocation.take_if(|_| self.checks.request.is_none()) {
            self.check_subscriptions(*revocation, until);
        }
        Ok(())
    }
}
