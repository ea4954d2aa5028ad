//! Memory that clients make a node hold, counted in bytes (docs/adr/0025-memory-budget.md).
//!
//! ```text
//!  bytes of the node   0 ──────────── limit ─────────────────── twice the limit ──────────────────►
//!  a connection may    use its own    hold ALLOWANCE, and more   hold ALLOWANCE
//!                      bounds         for about a second
//! ```
//!
//! A [`Budget`] counts and refuses nothing: its users look at it before they take more. So it may be exceeded by what they
//! take at the same time. A connection that can borrow what it holds from the [`Overdraft`] keeps its own bounds in all three ranges.

mod overdraft;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use tokio::sync::Notify;

pub use self::overdraft::Overdraft;
use self::overdraft::User;
use crate::crowding;

/// Bytes that a connection may hold in each direction, however much the node holds.
pub const ALLOWANCE: usize = 16 << 10;
/// Most bytes of QoS 0 messages that wait for a connection; one message of any size may wait alone.
const MAX_QOS0_BYTES: usize = 1 << 20;
/// Bytes of those messages from which on their senders yield. Each is charged at least 256, so that is about half of their highest number.
const CROWDED_BYTES: usize = 128 << 10;
/// Bytes of waiting messages from which on their senders do not overtake the connection.
const LAG_BYTES: usize = 64 << 10;
/// Bytes of a message that the node is charged for each receiver. It is charged for the rest once.
const UNSHARED_BYTES: usize = 1 << 10;

/// Bytes of [`Records`] that are not charged. Those of ordinary clients are smaller.
const FREE_RECORD_BYTES: usize = 4 << 10;

/// A number of bytes with a limit; cheap to clone.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Counter>);

#[derive(Debug)]
struct Counter {
    limit: AtomicUsize,
    used: AtomicUsize,
    /// Notified when `used` falls to the limit, and when the limit changes.
    relieved: Notify,
}

/// Bytes that count in a [`Budget`] until this value is dropped.
#[derive(Debug)]
pub struct Charge {
    budget: Budget,
    bytes: usize,
}

/// Bytes together with their charge or their loan.
struct Charged<C> {
    bytes: Bytes,
    _charge: C,
}

impl<C> AsRef<[u8]> for Charged<C> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Budget {
    /// Returns an unused budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Counter { limit: AtomicUsize::new(limit), used: AtomicUsize::new(0), relieved: Notify::new() }))
    }

    /// Returns the limit in bytes.
    pub fn limit(&self) -> usize {
        self.0.limit.load(Relaxed)
    }

    /// Changes the limit, in bytes. What is charged stays.
    pub fn set_limit(&self, limit: usize) {
        self.0.limit.store(limit, Relaxed);
        self.0.relieved.notify_waiters();
    }

    /// Returns the bytes that are charged.
    pub fn used(&self) -> usize {
        self.0.used.load(Relaxed)
    }

    /// Returns the percentage of the limit that is charged.
    pub fn percent_used(&self) -> usize {
        self.used() / (self.limit() / 100).max(1)
    }

    /// Returns whether more than the limit is charged.
    pub fn is_exceeded(&self) -> bool {
        self.used() > self.limit()
    }

    /// Returns whether more than twice the limit is charged.
    pub fn is_exhausted(&self) -> bool {
        self.used() > self.limit().saturating_mul(2)
    }

    /// Waits until the budget is not exceeded.
    pub async fn relieved(&self) {
        loop {
            let relieved = self.0.relieved.notified();
            if !self.is_exceeded() {
                return;
            }
            relieved.await;
        }
    }

    /// Counts bytes until the returned value is dropped.
    pub fn charge(&self, bytes: usize) -> Charge {
        self.add(bytes);
        Charge { budget: self.clone(), bytes }
    }

    /// Returns the same bytes, which count as `size` until their last clone is dropped.
    pub fn attach(&self, bytes: Bytes, size: usize) -> Bytes {
        Bytes::from_owner(Charged { bytes, _charge: self.charge(size) })
    }

    /// Charges a message of `size` bytes once for all its receivers, for as long as one of them has its payload. The
    /// [`Backlog`] of each receiver charges the first KiB.
    pub fn share(&self, payload: &mut Bytes, size: usize) {
        if size > UNSHARED_BYTES {
            *payload = self.attach(std::mem::take(payload), size - UNSHARED_BYTES);
        }
    }

    fn add(&self, bytes: usize) {
        self.0.used.fetch_add(bytes, Relaxed);
    }

    fn release(&self, bytes: usize) {
        let (before, limit) = (self.0.used.fetch_sub(bytes, Relaxed), self.limit());
        if before > limit && before - bytes <= limit {
            self.0.relieved.notify_waiters();
        }
    }
}

impl Charge {
    /// Returns the number of bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the number of bytes.
    pub fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            self.budget.add(bytes - before);
        } else if bytes < before {
            self.budget.release(before - bytes);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The messages that wait for one connection, in bytes; cheap to clone.
#[derive(Debug, Clone)]
pub struct Backlog(Arc<Waiting>);

#[derive(Debug)]
struct Waiting {
    overdraft: Overdraft,
    user: User,
    /// Bytes that the connection has borrowed from the overdraft.
    loan: AtomicU32,
    /// Of messages that must not be dropped.
    bytes: AtomicUsize,
    /// Of messages that may be dropped.
    qos0_bytes: AtomicU32,
    /// Of [`Records`].
    record_bytes: AtomicU32,
    /// True while the socket of the connection takes no bytes.
    is_blocked: AtomicBool,
    /// True while the connection may have packets left that it is about to handle.
    is_busy: AtomicBool,
}

impl Waiting {
    fn qos0_bytes(&self) -> usize {
        self.qos0_bytes.load(Relaxed) as usize
    }

    fn message_bytes(&self) -> usize {
        self.bytes.load(Relaxed) + self.qos0_bytes()
    }

    /// Counts a message. Returns the bytes of its kind that were waiting before.
    fn add(&self, bytes: usize, is_qos0: bool) -> usize {
        if is_qos0 {
            self.qos0_bytes.fetch_add(narrow(bytes), Relaxed) as usize
        } else {
            self.bytes.fetch_add(bytes, Relaxed)
        }
    }

    fn remove(&self, bytes: usize, is_qos0: bool) {
        if is_qos0 {
            self.qos0_bytes.fetch_sub(narrow(bytes), Relaxed);
        } else {
            self.bytes.fetch_sub(bytes, Relaxed);
        }
    }
}

/// Converts a number of bytes for a counter of 32 bits; 4 GiB and more saturate.
pub(crate) fn narrow(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.overdraft.repay(self.user, &self.loan);
    }
}

/// The place of a message in a [`Backlog`], until this value is dropped.
#[derive(Debug)]
pub struct Room {
    backlog: Backlog,
    bytes: usize,
    /// Bytes that the node is charged.
    charged: usize,
    is_qos0: bool,
}

impl Room {
    /// Charges the node for further bytes of the message that are not shared with its other receivers.
    pub fn charge_copy(&mut self, bytes: usize) {
        if bytes > 0 {
            self.backlog.node().add(bytes);
            self.charged += bytes;
        }
    }
}

/// A charge for the state of a connection other than messages, such as its topic aliases. It counts in the node's budget and in the
/// [`Backlog`], so a client with large records is closed like a slow one when the budget is exceeded.
#[derive(Debug)]
pub struct Records {
    backlog: Backlog,
    /// Bytes that are charged.
    bytes: usize,
}

impl Records {
    /// Sets the bytes of memory that the records take.
    pub fn set(&mut self, bytes: usize) {
        let (waiting, bytes) = (&self.backlog.0, bytes.saturating_sub(FREE_RECORD_BYTES));
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            waiting.overdraft.node().add(bytes - before);
            waiting.record_bytes.fetch_add(narrow(bytes) - narrow(before), Relaxed);
        } else if bytes < before {
            waiting.overdraft.node().release(before - bytes);
            waiting.record_bytes.fetch_sub(narrow(before) - narrow(bytes), Relaxed);
        }
    }
}

impl Drop for Records {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Backlog {
    /// Returns the empty backlog of a connection of this user.
    pub fn new(overdraft: Overdraft, user: &str) -> Self {
        let (user, (loan, bytes, qos0_bytes, record_bytes, is_blocked, is_busy)) =
            (overdraft.user(user), Default::default());
        Self(Arc::new(Waiting { overdraft, user, loan, bytes, qos0_bytes, record_bytes, is_blocked, is_busy }))
    }

    /// Returns the budget of the node.
    pub fn node(&self) -> &Budget {
        self.0.overdraft.node()
    }

    /// Borrows `bytes` from the [`Overdraft`] in place of the former loan. Returns `false` if its user may not have that many.
    pub(crate) fn renew_loan(&self, bytes: usize) -> bool {
        self.0.overdraft.renew(self.0.user, &self.0.loan, bytes)
    }

    /// Raises the loan to the waiting bytes and `more`. Returns `false` if its user may not have that many.
    pub(crate) fn borrow(&self, more: usize) -> bool {
        self.0.overdraft.raise(self.0.user, &self.0.loan, self.bytes() + more)
    }

    /// Borrows `size` bytes for a payload that leaves the connection, until its last clone is dropped. Returns `None` if its user may not
    /// have that many.
    pub fn borrow_for(&self, payload: Bytes, size: usize) -> Option<Bytes> {
        let loan = self.0.overdraft.lend(self.0.user, size)?;
        Some(Bytes::from_owner(Charged { bytes: payload, _charge: loan }))
    }

    /// Ends the loan, if there is one.
    pub(crate) fn repay(&self) {
        self.0.overdraft.repay(self.0.user, &self.0.loan);
    }

    /// Returns empty records of the connection.
    pub fn records(&self) -> Records {
        Records { backlog: self.clone(), bytes: 0 }
    }

    /// Returns the bytes of the waiting messages, and those that its records are charged.
    pub fn bytes(&self) -> usize {
        self.0.message_bytes() + self.0.record_bytes.load(Relaxed) as usize
    }

    /// Takes room for a message that must not be dropped; its queue has a bound of its own. Without room the connection has to
    /// be closed.
    pub fn admit(&self, bytes: usize) -> Option<Room> {
        let fits = self.bytes() + bytes <= ALLOWANCE || !self.node().is_exhausted() || self.borrow(bytes);
        fits.then(|| self.take(bytes, false))
    }

    /// Returns whether a queue may hold more than its own bound (docs/adr/0058-bursts.md). The messages of one connection may have an
    /// eighth of the budget, and bursts leave half of it to others.
    pub fn has_room_for_burst(&self) -> bool {
        let node = self.node();
        self.0.message_bytes() <= node.limit() / 8 && node.used() <= node.limit() / 2
    }

    /// Takes room for a QoS 0 message. Without room it is dropped.
    pub fn admit_qos0(&self, bytes: usize) -> Option<Room> {
        let waiting = self.0.qos0_bytes();
        let fits = self.bytes() + bytes <= ALLOWANCE
            || (waiting == 0 && !self.node().is_exhausted())
            || (waiting + bytes <= MAX_QOS0_BYTES && !self.node().is_exceeded())
            || ((waiting == 0 || waiting + bytes <= MAX_QOS0_BYTES) && self.borrow(bytes));
        fits.then(|| self.take(bytes, true))
    }

    /// Notes whether the connection waits for its client to read, or to acknowledge.
    pub(crate) fn set_blocked(&self, is_blocked: bool) {
        self.0.is_blocked.store(is_blocked, Relaxed);
    }

    /// Notes whether the connection has work left, such as packets that it has read.
    pub fn set_busy(&self, is_busy: bool) {
        self.0.is_busy.store(is_busy, Relaxed);
    }

    /// Counts the connection as busy in each poll of a wait for its stream, and after its end. Another thread may look while it reads
    /// a DISCONNECT.
    pub(crate) fn busy_in<F: Future + Unpin>(&self, mut wait: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let was_busy = self.is_busy();
            self.set_busy(true);
            let polled = Pin::new(&mut wait).poll(cx);
            self.set_busy(was_busy || polled.is_ready());
            polled
        })
    }

    /// Returns whether the connection has work left.
    pub fn is_busy(&self) -> bool {
        self.0.is_busy.load(Relaxed)
    }

    /// Reports [`crowding`] if many QoS 0 messages wait only for their connection to run. A slow client must not slow down their
    /// senders. Call it after such a message was queued.
    pub fn report_crowding(&self) {
        if self.0.qos0_bytes() > CROWDED_BYTES && !self.0.is_blocked.load(Relaxed) {
            crowding::report();
        }
    }

    /// Returns whether the connection should run before it gets more than the `waiting` bytes. The short queues of thousands of
    /// connections can fill the budget too.
    fn lags(&self, waiting: usize) -> bool {
        let node = self.node();
        (waiting > LAG_BYTES || (waiting > 0 && node.used() > node.limit() / 4)) && !self.0.is_blocked.load(Relaxed)
    }

    fn take(&self, bytes: usize, is_qos0: bool) -> Room {
        let charged = bytes.min(UNSHARED_BYTES);
        self.node().add(charged);
        if self.lags(self.0.add(bytes, is_qos0)) {
            crowding::report_lag();
        }
        Room { backlog: self.clone(), bytes, charged, is_qos0 }
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        self.backlog.node().release(self.charged);
        self.backlog.0.remove(self.bytes, self.is_qos0);
    }
}
