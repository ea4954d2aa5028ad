//! The frames of all calls that wait for the next write, and the share of each call in it.

use std::task::{Context, Poll, Waker};

use super::wire::{CallId, Frame, HEADER_BYTES, MAX_PAYLOAD};

/// Bytes of a full write. Beyond them each call may add [`MAX_PAYLOAD`], so none waits for the backlog of another.
pub(super) const WRITE_BYTES: usize = 128 << 10;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    bytes: Vec<u8>,
    /// Number of the next write.
    write: u64,
    /// Calls that have used up their share in it.
    waiting: Vec<Waker>,
    /// Number of those in the write before. They divide this one among them.
    contenders: usize,
    /// The task that writes.
    writer: Option<Waker>,
}

/// The bytes that one call has in a write.
#[derive(Debug, Default)]
pub(super) struct Share {
    write: u64,
    bytes: usize,
    is_waiting: bool,
}

impl Outbox {
    /// Returns the bytes that wait.
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds a frame regardless of shares.
    pub(super) fn push(&mut self, call: CallId, frame: Frame<'_>) {
        frame.encode(call, &mut self.bytes);
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Counts a payload of `length` bytes in the share of a call; pending until the next write if that is used up. All polls
    /// for one share must come from one task.
    pub(super) fn poll_reserve(&mut self, cx: &Context<'_>, share: &mut Share, length: usize) -> Poll<()> {
        if share.write != self.write {
            *share = Share { write: self.write, ..Share::default() };
        }
        if share.bytes < MAX_PAYLOAD || self.bytes.len().max(share.bytes * self.contenders) < WRITE_BYTES {
            share.bytes += HEADER_BYTES + length;
            return Poll::Ready(());
        }
        if !std::mem::replace(&mut share.is_waiting, true) {
            self.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Returns the bytes that wait; pending while there are none.
    pub(super) fn poll_len(&mut self, cx: &Context<'_>) -> Poll<usize> {
        if self.bytes.is_empty() {
            self.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(self.bytes.len())
    }

    /// Returns the bytes of a write, and collects the next one in `empty`.
    pub(super) fn take(&mut self, empty: Vec<u8>) -> Vec<u8> {
        (self.write, self.contenders) = (self.write + 1, self.waiting.len());
        self.waiting.drain(..).for_each(Waker::wake);
        std::mem::replace(&mut self.bytes, empty)
    }
}
