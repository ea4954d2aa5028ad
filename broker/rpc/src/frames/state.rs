//! The open calls of a connection, and the effect of each frame on them. It does no I/O.
//!
//! Invariant: a call sends nothing after it has left the table, and frames for such a call are ignored, since they have crossed its `Close`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures::future::AbortHandle;
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::inbox::Inbox;
use super::outbox::{Outbox, Share};
use super::window::{CONNECTION_WINDOW, charge, has_room};
use super::wire::{CallId, Frame, MAX_PAYLOAD};
use super::{Liveness, Violation, cancelled};

/// Most open calls. A node has a few for each group, and at most 256 that wait for routes.
pub(super) const MAX_CALLS: usize = 4096;

#[derive(Debug)]
pub(super) struct State {
    pub(super) outbox: Outbox,
    calls: BTreeMap<CallId, Call>,
    /// Id of the newest call; 0 before the first.
    last_call: CallId,
    /// Sum of [`Call::unread`].
    unread: usize,
    /// Times by which this end judges the other one.
    liveness: Liveness,
    /// Interval at which the other end wants a frame.
    peer_interval: Duration,
    has_ended: bool,
}

/// An open call.
#[derive(Debug)]
pub(super) struct Call {
    inbox: Arc<Mutex<Inbox>>,
    /// Stops the task that sends its messages.
    sender: AbortHandle,
    /// Charge of the sent messages for which no credit has come.
    unread: usize,
    /// The sender, while it waits for credit.
    blocked: Option<Waker>,
    share: Share,
}

impl Call {
    pub(super) fn new(inbox: Arc<Mutex<Inbox>>, sender: AbortHandle) -> Self {
        Self { inbox, sender, unread: 0, blocked: None, share: Share::default() }
    }

    fn end(&self, result: Result<(), Status>) {
        self.sender.abort();
        self.inbox.lock().end(result);
    }
}

impl State {
    /// Returns the state of a new connection.
    pub(super) fn new(liveness: Liveness) -> Self {
        let ((outbox, calls), peer_interval) = (Default::default(), Liveness::DEFAULT.interval);
        Self { outbox, calls, last_call: 0, unread: 0, liveness, peer_interval, has_ended: false }
    }

    /// Returns the interval at which the other end wants a frame.
    pub(super) fn peer_interval(&self) -> Duration {
        self.peer_interval
    }

    pub(super) fn liveness(&self) -> Liveness {
        self.liveness
    }

    pub(super) fn send_ping(&mut self) {
        let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        self.outbox.push(millis(self.liveness.timeout).into(), Frame::Ping { millis: millis(self.liveness.interval) });
    }

    /// Takes over the times of a client, in milliseconds. Pings have no answers, so only a server can notice that it receives
    /// nothing, and it must do so as early as its client would.
    pub(super) fn adopt_liveness(&mut self, interval: u32, timeout: u64) {
        if timeout > 0 {
            let [interval, timeout] = [interval.into(), timeout].map(Duration::from_millis);
            self.liveness = Liveness { interval, timeout };
        }
    }

    pub(super) fn on_ping(&mut self, millis: u32) {
        let interval = Duration::from_millis(millis.max(1).into());
        if interval < self.peer_interval {
            self.peer_interval = interval;
            // The writer reads the interval after each write.
            self.send_ping();
        }
    }

    /// Begins a call at the client.
    pub(super) fn open(&mut self, method: u32, call: Call) -> Result<CallId, Status> {
        if self.has_ended {
            return Err(Status::unavailable("the connection has ended"));
        }
        let id = self.last_call + 1;
        self.insert(id, call).map_err(|violation| Status::unavailable(violation.to_string()))?;
        self.outbox.push(id, Frame::Open { method });
        Ok(id)
    }

    /// Adds a call to the table.
    pub(super) fn insert(&mut self, id: CallId, call: Call) -> Result<(), Violation> {
        if id != self.last_call + 1 {
            return Err(Violation::UnexpectedOpen);
        }
        // Calls that are over have left their frames in the outbox.
        if self.calls.len() >= MAX_CALLS || self.outbox.len() >= CONNECTION_WINDOW {
            return Err(Violation::TooManyCalls);
        }
        self.last_call = id;
        self.calls.insert(id, call);
        Ok(())
    }

    /// Queues a message from the offset `sent` on, and advances that. Pending while the window or the share of the call is used up.
    /// Fails if the call is over.
    pub(super) fn poll_send(
        &mut self,
        cx: &Context<'_>,
        id: CallId,
        message: &[u8],
        sent: &mut usize,
    ) -> Poll<Result<(), Status>> {
        let call = self.calls.get_mut(&id).ok_or_else(cancelled)?;
        if *sent == 0 && !has_room(call.unread, self.unread) {
            call.blocked = Some(cx.waker().clone());
            return Poll::Pending;
        }
        loop {
            let (_, rest) = message.split_at(*sent);
            let part = rest.get(..MAX_PAYLOAD).unwrap_or(rest);
            ready!(self.outbox.poll_reserve(cx, &mut call.share, part.len()));
            self.outbox.push(id, Frame::Data { remaining: rest.len(), part });
            if *sent == 0 {
                call.unread += charge(message.len());
                self.unread += charge(message.len());
            }
            *sent += part.len();
            if *sent == message.len() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Queues a `Credit` or a `Finish`, unless the call is over.
    pub(super) fn send_control(&mut self, id: CallId, frame: Frame<'_>) {
        if self.calls.contains_key(&id) {
            self.outbox.push(id, frame);
        }
    }

    pub(super) fn on_data(&self, id: CallId, remaining: usize, part: &[u8]) -> Result<(), Violation> {
        self.calls.get(&id).map_or(Ok(()), |call| call.inbox.lock().push(remaining, part))
    }

    pub(super) fn on_credit(&mut self, id: CallId, bytes: usize) -> Result<(), Violation> {
        let Some(call) = self.calls.get_mut(&id) else { return Ok(()) };
        call.unread = call.unread.checked_sub(bytes).ok_or(Violation::TooMuchCredit)?;
        self.unread -= bytes;
        if let Some(sender) = call.blocked.take() {
            sender.wake();
        }
        Ok(())
    }

    pub(super) fn on_finish(&self, id: CallId) {
        if let Some(call) = self.calls.get(&id) {
            call.inbox.lock().end(Ok(()));
        }
    }

    /// Ends a call with the result of `result`, and tells the other end. Does nothing if the call is over.
    pub(super) fn close(&mut self, id: CallId, result: impl FnOnce() -> Result<(), Status>) {
        let Some(call) = self.remove(id) else { return };
        let error = result().err();
        let (code, text) = error.as_ref().map_or((Code::Ok, ""), |error| (error.code(), error.message()));
        self.outbox.push(id, Frame::Close { code: code as u8, text: text.as_bytes() });
        // Even after a success, since the other end may have had more messages.
        call.end(Err(error.unwrap_or_else(cancelled)));
    }

    /// Handles a `Close` of the server. Its status follows the replies.
    pub(super) fn on_close(&mut self, id: CallId, status: Status) {
        if let Some(call) = self.remove(id) {
            call.end(if status.code() == Code::Ok { Ok(()) } else { Err(status) });
        }
    }

    /// Handles a `Close` of the client. Unread requests are dropped: they count in no window any more, and the client may repeat them.
    pub(super) fn on_cancel(&mut self, id: CallId, status: Status) {
        if let Some(call) = self.remove(id) {
            call.sender.abort();
            call.inbox.lock().discard(status);
        }
    }

    fn remove(&mut self, id: CallId) -> Option<Call> {
        self.calls.remove(&id).inspect(|call| self.unread -= call.unread)
    }

    /// Fails all calls, and all later ones.
    pub(super) fn end(&mut self, reason: &str) {
        (self.has_ended, self.outbox) = (true, Outbox::default());
        for call in std::mem::take(&mut self.calls).into_values() {
            call.end(Err(Status::unavailable(reason)));
        }
    }
}
