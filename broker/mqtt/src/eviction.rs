//! Closes the connections that hold the most bytes while the process is short of memory (docs/adr/0082-client-eviction.md).
//!
//! The [`Budget`] leaves each connection an allowance, and it sees neither TLS nor the kernel. With thousands of connections
//! those bytes exceed the memory. The process then sets a [`Demand`] here, and each connection looks at it after every turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::sync::Notify;
use tokio_util::either::Either;

use crate::budget::{Budget, Charge};

/// Lowest threshold, in bytes. A connection that holds less is never evicted.
pub const MIN_THRESHOLD: usize = 4 << 10;

/// The number of bytes that a node must free, and the size of the connections that it may close for that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Demand {
    /// Bytes from which on a connection is closed. Less than [`MIN_THRESHOLD`] counts as that.
    pub threshold: usize,
    /// Bytes to free. Once the closed connections have held as many, the others stay, so that some consumers can finish.
    pub excess: usize,
}

/// The [`Demand`] on the connections of one node; cheap to clone.
#[derive(Debug, Clone)]
pub struct Eviction(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// In bytes; 0 while there is no demand.
    threshold: AtomicUsize,
    /// Bytes that are still to be freed.
    excess: AtomicUsize,
    /// Connections that were evicted since the start.
    count: AtomicUsize,
    /// Notified when a demand is set.
    begun: Notify,
    /// Counts the received bytes that TLS holds. It has no limit.
    tls: Budget,
}

impl Default for Eviction {
    fn default() -> Self {
        let (threshold, excess, count, begun) = Default::default();
        Self(Arc::new(Shared { threshold, excess, count, begun, tls: Budget::new(usize::MAX) }))
    }
}

impl Eviction {
    /// Replaces the demand; `None` ends the eviction.
    ///
    /// This wakes no open connection. An idle one looks at the demand when [`Guard::revision`](crate::connection::Guard::revision) is notified.
    pub fn set(&self, demand: Option<Demand>) {
        self.0.excess.store(demand.map_or(0, |demand| demand.excess), Relaxed);
        self.0.threshold.store(demand.map_or(0, |demand| demand.threshold.max(MIN_THRESHOLD)), Relaxed);
        if demand.is_some() {
            self.0.begun.notify_waiters();
        }
    }

    /// Returns the number of connections that were evicted so far.
    pub fn count(&self) -> usize {
        self.0.count.load(Relaxed)
    }

    /// Returns an estimate of the received bytes that the TLS sessions of all clients hold.
    pub fn tls_bytes(&self) -> usize {
        self.0.tls.used()
    }

    /// Returns whether there is a demand, even one that is met.
    pub(crate) fn is_active(&self) -> bool {
        self.0.threshold.load(Relaxed) > 0
    }

    /// Decides on a connection, and returns the bytes that it holds if it has to close. Calls `held` only while a demand is not met.
    pub(crate) fn evicts(&self, held: impl FnOnce() -> usize) -> Option<usize> {
        let Shared { threshold, excess, count, .. } = &*self.0;
        let threshold = Some(threshold.load(Relaxed)).filter(|bytes| *bytes > 0 && excess.load(Relaxed) > 0)?;
        let held = Some(held()).filter(|held| *held >= threshold)?;
        excess.fetch_update(Relaxed, Relaxed, |left| (left > 0).then(|| left.saturating_sub(held))).ok()?;
        count.fetch_add(1, Relaxed);
        Some(held)
    }

    /// Waits until there is a demand.
    pub(crate) async fn begun(&self) {
        loop {
            let begun = self.0.begun.notified();
            if self.is_active() {
                return;
            }
            begun.await;
        }
    }

    /// Returns an empty charge for one TLS session.
    pub(crate) fn tls_charge(&self) -> Charge {
        self.0.tls.charge(0)
    }
}

/// The stream of a client, which holds bytes in itself or in the kernel.
pub(crate) trait Buffered {
    /// Returns an estimate of those bytes, in both directions. It takes several system calls.
    fn buffered(&self) -> usize;

    /// Resets the connection, so that the kernel frees its buffers at once. Later reads and writes fail.
    fn reset(&mut self);
}

impl<T: Buffered> Buffered for Box<T> {
    fn buffered(&self) -> usize {
        T::buffered(self)
    }

    fn reset(&mut self) {
        T::reset(self);
    }
}

impl<L: Buffered, R: Buffered> Buffered for Either<L, R> {
    fn buffered(&self) -> usize {
        match self {
            Self::Left(stream) => stream.buffered(),
            Self::Right(stream) => stream.buffered(),
        }
    }

    fn reset(&mut self) {
        match self {
            Self::Left(stream) => stream.reset(),
            Self::Right(stream) => stream.reset(),
        }
    }
}

#[cfg(test)]
impl Buffered for tokio::io::DuplexStream {
    fn buffered(&self) -> usize {
        0
    }

    fn reset(&mut self) {}
}
