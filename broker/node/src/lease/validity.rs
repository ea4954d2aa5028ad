//! The lease of this node, as the rest of the node reads it: until when it may serve, and under which epoch its sessions
//! and numbers are.

use std::sync::Arc;
use std::time::Duration;

use covey_types::{NodeEpoch, NodeId};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::clock;

/// The epoch is over; nothing under it may be acknowledged any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node's epoch ended")]
pub(crate) struct EpochOver;

/// The lease, as the rest of the node reads it.
#[derive(Debug)]
pub(crate) struct Lease {
    /// Written by the [`Holder`](super::Holder) only.
    pub(super) state: watch::Sender<State>,
    /// Asks the holder for a renewal at once.
    pub(super) nudge: Notify,
    /// Asks the holder to end its epoch, and to take no other.
    pub(super) released: CancellationToken,
}

/// The present epoch and its lease.
#[derive(Debug, Clone, Default)]
pub(super) struct State {
    /// Current epoch; `None` between epochs.
    pub(super) epoch: Option<NodeEpoch>,
    /// Boot-time clock until which the lease is valid; `None` before the epoch's first lease is used.
    pub(super) until: Option<Duration>,
    /// Boot-time clock at which the renewal of the newest grant was sent; `None` before the first.
    pub(super) granted: Option<Duration>,
    /// Nodes that may hold a lease, by that grant.
    pub(super) leased: Vec<NodeId>,
    /// Commit index of meta, by that grant.
    pub(super) commit: u64,
}

impl State {
    /// Returns whether the lease is valid now.
    pub(super) fn is_valid(&self) -> bool {
        self.until.is_some_and(|until| clock::now() < until)
    }
}

impl Lease {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: watch::channel(State::default()).0,
            nudge: Notify::new(),
            released: CancellationToken::new(),
        })
    }

    /// Returns the epoch if its lease is valid now.
    pub(crate) fn valid_epoch(&self) -> Option<NodeEpoch> {
        let state = self.state.borrow();
        state.epoch.filter(|_| state.is_valid())
    }

    /// Returns the current epoch, whether or not its lease is valid.
    pub(crate) fn epoch(&self) -> Option<NodeEpoch> {
        self.state.borrow().epoch
    }

    /// Returns whether this is the current epoch and its lease is valid now.
    pub(crate) fn is_valid(&self, epoch: NodeEpoch) -> bool {
        self.valid_epoch() == Some(epoch)
    }

    /// Returns the result of `read` if the epoch had a valid lease for the whole call. A check at either end is not enough: a
    /// thread can be suspended while the lease lapses, or while the node catches up and gets the next one.
    pub(crate) fn throughout<T>(&self, epoch: NodeEpoch, read: impl FnOnce() -> T) -> Option<T> {
        let until = {
            let state = self.state.borrow();
            state.until.filter(|_| state.epoch == Some(epoch))?
        };
        let result = read();
        (self.epoch() == Some(epoch) && clock::now() < until).then_some(result)
    }

    /// Waits until the lease of the epoch is valid.
    ///
    /// # Errors
    /// Returns [`EpochOver`] if the epoch is over.
    pub(crate) async fn until_valid(&self, epoch: NodeEpoch) -> Result<(), EpochOver> {
        if self.is_valid(epoch) {
            return Ok(());
        }
        // Boxed, since the answer to every publish would have room for it.
        Box::pin(self.until_renewed(epoch)).await
    }

    async fn until_renewed(&self, epoch: NodeEpoch) -> Result<(), EpochOver> {
        let mut changes = self.state.subscribe();
        loop {
            {
                let state = changes.borrow_and_update();
                if state.epoch != Some(epoch) {
                    return Err(EpochOver);
                }
                if state.is_valid() {
                    return Ok(());
                }
            }
            changes.changed().await.map_err(|_| EpochOver)?;
        }
    }

    /// Gives the lease up for good. Returns the epoch once this node acknowledges nothing under it; `None` if there was none.
    pub(crate) async fn release(&self) -> Option<NodeEpoch> {
        let epoch = self.epoch();
        self.released.cancel();
        let epoch = epoch?;
        self.until_over(epoch).await;
        Some(epoch)
    }

    /// Waits until this is not the current epoch.
    pub(crate) async fn until_over(&self, epoch: NodeEpoch) {
        // Cannot fail: `self` owns the sender.
        drop(self.state.subscribe().wait_for(|state| state.epoch != Some(epoch)).await);
    }

    /// Returns the commit index of meta, by the last grant.
    pub(crate) fn commit(&self) -> u64 {
        self.state.borrow().commit
    }

    /// Returns the nodes that may hold a lease, by the last grant.
    pub(crate) fn leased(&self) -> Vec<NodeId> {
        self.state.borrow().leased.clone()
    }

    /// Requests a renewal and returns the leased nodes that its grant names.
    ///
    /// # Errors
    /// Returns [`EpochOver`] if the epoch is over.
    pub(crate) async fn leased_from_now(&self, epoch: NodeEpoch) -> Result<Vec<NodeId>, EpochOver> {
        let (asked, mut changes) = (clock::now(), self.state.subscribe());
        self.nudge.notify_one();
        loop {
            {
                let state = changes.borrow_and_update();
                if state.epoch != Some(epoch) {
                    return Err(EpochOver);
                }
                if state.granted >= Some(asked) && state.is_valid() {
                    return Ok(state.leased.clone());
                }
            }
            changes.changed().await.map_err(|_| EpochOver)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_match_counts_only_if_one_lease_covers_all_of_it() {
        let (lease, epoch) = (Lease::new(), NodeEpoch::new(1));
        let set = |epoch, until| lease.state.send_modify(|state| (state.epoch, state.until) = (epoch, Some(until)));
        let (lapsed, valid) = (Duration::ZERO, clock::now() + Duration::from_hours(1));
        set(Some(epoch), valid);
        assert_eq!(lease.throughout(epoch, || 7), Some(7));
        assert_eq!(lease.throughout(epoch.next(), || ()), None);
        assert_eq!(lease.throughout(epoch, || set(None, valid)), None, "the epoch has ended");

        set(Some(epoch), lapsed);
        assert_eq!(lease.throughout(epoch, || set(Some(epoch), valid)), None, "the lease has come too late");

        let soon = clock::now() + Duration::from_millis(5);
        set(Some(epoch), soon);
        let outlast = || {
            while clock::now() < soon {
                std::thread::yield_now();
            }
        };
        assert_eq!(lease.throughout(epoch, outlast), None, "the lease has lapsed");
    }
}
