//! The check of a resumed session before its CONNACK (docs/adr/0096-outdated-rules.md).
//!
//! A subscription that the rules deny is removed with its queued messages, and the client is not told. Another node may have granted it
//! under newer rules. Invariant: a session with an expiry loses a subscription only under rules that are as new as those of each node that answers.

use std::net::IpAddr;
use std::time::Duration;

use covey_codec::{MqttStr, QoS};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::Context;
use super::guard::Guard;
use super::open::TURN;
use super::outbound::unsent;
use super::owned::Owned;
use super::rules::{check_source, is_allowed};
use crate::events;
use crate::session::{Ended, Session as _, Sessions};

/// A client with the filters that its session has stored.
pub(super) struct Resumed<'a, N, G: Guard> {
    pub(super) context: &'a Context<N, G>,
    pub(super) user: &'a G::Principal,
    pub(super) client_id: &'a MqttStr,
    pub(super) peer: IpAddr,
    /// Empty for a new session.
    pub(super) filters: &'a [MqttStr],
    /// Session expiry of the CONNECT.
    pub(super) expiry: Duration,
}

impl<N: Sessions, G: Guard> Resumed<'_, N, G> {
    /// Returns the session, and whether its connection has to look for subscriptions to remove. `revision` then reports a change, so that
    /// the connection takes the newest rules first.
    ///
    /// # Errors
    /// Ends the use of the session and returns an explanation, if the rules deny a filter and may be outdated or incomplete.
    pub(super) async fn check(
        &self,
        session: Owned<N::Session>,
        events: &mut events::Receiver,
        revision: &mut watch::Receiver<u64>,
    ) -> Result<(Owned<N::Session>, bool), &'static str> {
        if !self.has_denied_filter().await {
            return Ok((session, false));
        }
        // Without an expiry a refusal would end the whole session.
        if let Some(doubt) = self.doubt_about_rules(revision).await.filter(|_| !self.expiry.is_zero()) {
            session.report_unsent(&unsent(std::iter::empty(), events));
            session.end(Ended::refused(true));
            return Err(doubt);
        }
        revision.mark_changed();
        Ok((session, true))
    }

    /// Brings cached rules up to date. Returns why the rules may be wrong nevertheless.
    async fn doubt_about_rules(&self, revision: &watch::Receiver<u64>) -> Option<&'static str> {
        let highest = self.context.sessions.highest_access_revision().await;
        if highest > *revision.borrow() {
            return Some("the rules deny a subscription of the session, and another node has newer rules");
        }
        if !self.context.guard.reload(self.user, self.client_id, self.peer).await {
            return Some("the rules deny a subscription of the session, and their database does not answer");
        }
        // If the reload has found rights, the next CONNECT has them.
        check_source(self.user).err()
    }

    async fn has_denied_filter(&self) -> bool {
        let mut until = None;
        for filter in self.filters {
            if !is_allowed(self.user, self.client_id, filter, QoS::AtMostOnce, &self.context.limits) {
                return true;
            }
            let now = Instant::now();
            if now >= *until.get_or_insert(now + TURN) {
                yield_now().await;
                until = None;
            }
        }
        false
    }
}
