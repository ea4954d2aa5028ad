//! The received messages of one call, until its reader takes them.
//!
//! Each message has its own allocation of exactly its size, so a small one that is kept holds no buffer of the connection.

use std::collections::VecDeque;
use std::mem::take;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use tonic::Status;

use super::Violation;
use super::window::{MAX_WINDOW, charge};
use crate::message::MAX_MESSAGE;

/// Messages for which an empty inbox keeps room.
const KEPT_CAPACITY: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Inbox {
    messages: VecDeque<Bytes>,
    /// Their charge.
    bytes: usize,
    /// The beginning of the next message, and the bytes that it lacks.
    partial: Vec<u8>,
    missing: usize,
    has_ended: bool,
    /// Follows the messages.
    error: Option<Status>,
    reader: Option<Waker>,
}

impl Inbox {
    /// Adds the content of a `Data` frame.
    pub(super) fn push(&mut self, remaining: usize, part: &[u8]) -> Result<(), Violation> {
        if self.has_ended || (self.missing > 0 && remaining != self.missing) {
            return Err(Violation::UnexpectedData);
        }
        if remaining > MAX_MESSAGE || self.bytes >= MAX_WINDOW {
            return Err(Violation::TooMuchData);
        }
        self.partial.reserve_exact(remaining);
        self.partial.extend_from_slice(part);
        self.missing = remaining - part.len();
        if self.missing == 0 {
            self.bytes += charge(self.partial.len());
            self.messages.push_back(take(&mut self.partial).into());
            self.wake();
        }
        Ok(())
    }

    /// Ends the messages behind those that are complete. Only the first end counts.
    pub(super) fn end(&mut self, result: Result<(), Status>) {
        if !std::mem::replace(&mut self.has_ended, true) {
            let truncated = || (self.missing > 0).then(|| Status::data_loss("the last message is incomplete"));
            self.error = result.err().or_else(truncated);
            self.partial = Vec::new();
            self.wake();
        }
    }

    /// Drops the messages that were not taken, and ends with this error instead.
    pub(super) fn discard(&mut self, error: Status) {
        self.wake();
        *self = Self { has_ended: true, error: Some(error), ..Self::default() };
    }

    pub(super) fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if let Some(message) = self.messages.pop_front() {
            self.bytes -= charge(message.len());
            return Poll::Ready(Some(Ok(message)));
        }
        if self.has_ended {
            return Poll::Ready(self.error.take().map(Err));
        }
        self.messages.shrink_to(KEPT_CAPACITY);
        self.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}
