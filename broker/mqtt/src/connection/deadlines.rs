//! The deadlines of an open connection, which share one timer.

use std::time::Duration;

use covey_codec::{ProtocolVersion, ReasonCode};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::coop::has_budget_remaining;
use tokio::time::Instant;

use super::Limits;
use super::close::{Closed, Ending};
use super::guard::{Guard, Principal};
use super::open::Connection;
use super::pace::Pace;
use super::wire::offer;
use crate::session::Sessions;

/// Duration of the timer while there is no deadline.
pub(super) const NO_DEADLINE: Duration = Duration::from_hours(24);

impl<N: Sessions, G: Guard> Connection<N, G> {
    /// Starts or clears the stall timer of an MQTT 3.1.1 client. MQTT 5 clients have none: the receive maximum bounds
    /// them.
    pub(super) fn watch_held_publishes(&mut self) {
        if self.version == ProtocolVersion::V5 || !self.holds_too_much() {
            self.stalled = None;
        } else if self.stalled.is_none() {
            self.stalled = Some(Instant::now());
        }
    }

    /// Returns the earliest deadline: write timeout, stall timeout, keep alive, the end of a pause or of the client's token,
    /// or a look at the node's memory.
    pub(super) fn deadline(&self, is_readable: bool) -> Instant {
        let limits = &self.context.limits;
        let write = self.output.stalled().map(|since| since + limits.write_timeout);
        let stall = self.stalled.map(|since| since + limits.stall_timeout);
        let silence = self.keep_alive.deadline().filter(|_| is_readable);
        let pause = self.pace.as_deref().and_then(Pace::paused_until);
        let subscriptions = self.subscriptions_paused_until();
        let deadlines = [write, stall, silence, pause, subscriptions, self.principal.ends(), self.memory.next_look()];
        deadlines.into_iter().flatten().min().unwrap_or_else(|| Instant::now() + NO_DEADLINE)
    }

    /// Ends the connection if a deadline has passed. On a busy node the task may have waited for its turn all that time, so it
    /// writes, handles pending replies and reads before it decides.
    pub(super) async fn on_timer<IO: AsyncRead + AsyncWrite + Unpin>(&mut self, io: &mut IO) -> Result<(), Ending> {
        let now = Instant::now();
        let over = |since: Option<Instant>, bound: Duration| since.is_some_and(|since| now >= since + bound);
        let Limits { write_timeout, stall_timeout, .. } = self.context.limits;
        if over(self.output.stalled(), write_timeout) || over(self.stalled, stall_timeout) {
            // In this order, because the replies can use up tokio's budget, and the write would then be pending.
            offer(io, &mut self.output).await?;
            self.take_replies()?;
        }
        if over(self.output.stalled(), write_timeout) {
            return Err(Ending::silent(Closed::WriteTimeout, "client reads nothing"));
        }
        if over(self.stalled, stall_timeout) {
            let detail = "too many publishes are unacknowledged";
            return Err(Ending::silent(Closed::PublishStalled, detail));
        }
        if self.subscriptions_paused_until().is_some_and(|until| now >= until) {
            self.replies.ignore_subscriptions();
        }
        self.look_at_memory(now)?;
        if self.keep_alive.deadline().is_none_or(|deadline| now < deadline) || !self.is_readable() {
            return Ok(());
        }
        // A packet that has arrived can take several reads, and more than tokio's budget allows. The timer then fires again.
        let may_have_more = self.read_now(io).await? || !has_budget_remaining();
        self.decode()?;
        if !may_have_more && self.keep_alive.deadline().is_some_and(|deadline| now >= deadline) && self.is_readable() {
            return Err(Ending::told(Closed::KeepAliveTimeout, ReasonCode::KeepAliveTimeout, "keep alive timed out"));
        }
        Ok(())
    }
}
