//! Reads of message bodies that the shard's cache lacks (docs/adr/0047-loads.md).
//!
//! Invariant: only a blocking thread reads the state store. A read can wait for the disk, and for the fsyncs of a checkpoint or a compaction.
//!
//! ```text
//! a body is missing ─► its inbox waits ─► Load: the next bodies of several inboxes ─► blocking thread ─► Loaded ─► those inboxes go on
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use covey_core::shard::{Body, SessionId, ShardState, Slot};
use covey_mqtt::budget::Budget;
use covey_raft::{Fatal, RowReader};
use covey_types::{GroupId, Knob};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::error;

use super::bodies::{ITEM_BYTES, Wait};
use super::{Leader, Term, note_acknowledged, send_all};
use crate::window::WINDOW_BYTES;

/// Bytes from which a load for deliveries takes no further message.
const LOAD_BYTES: Knob = Knob::new(1 << 20, 2 << 10);
/// Time for which a row may be missing before that is logged, and between two such lines.
const MISSING_PATIENCE: Duration = Duration::from_secs(30);

/// Returns whether a link takes a whole load. It may exceed the window: the inboxes of a load have had their turn for the link, and
/// messages from the cache may have filled it since.
pub(super) fn has_room_for_load(window: &Budget) -> bool {
    window.used() <= WINDOW_BYTES.get() + LOAD_BYTES.get()
}

/// The messages in the rows of a shard.
#[derive(Clone)]
pub(crate) struct StoredBodies {
    /// Group of the shard.
    pub(crate) group: GroupId,
    /// Its rows.
    pub(crate) rows: RowReader,
    /// Ends the broker if a row is damaged, so that another replica delivers the message.
    pub(crate) fatal: Fatal,
}

impl StoredBodies {
    /// Returns the message with this id; `None` if it has no row at present. Blocks.
    fn read(&self, id: u64) -> Option<Body> {
        let fail =
            |error: &dyn std::error::Error| (self.fatal)(self.group, &format!("failed to read message {id}: {error}"));
        let row = self.rows.get(&ShardState::body_key(id)).inspect_err(|error| fail(error)).ok()??;
        Body::decode(&row).inspect_err(|error| fail(error)).ok()
    }
}

/// The part of the leader that waits for a load. Each has its own, so that none waits for the reads of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Consumer {
    Sessions,
    Shares,
    Expiry,
}

/// Number of messages and bytes of them that receivers can take now.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Room {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

/// Sessions or shares that wait for a load.
#[derive(Debug, Default)]
pub(super) struct Unloaded {
    /// Expired messages that each has skipped when it began to wait.
    skipped: BTreeMap<SessionId, usize>,
    /// Inbox that was taken last. The next one lies behind it, so that all get their turn.
    last: SessionId,
}

impl Unloaded {
    pub(super) fn is_empty(&self) -> bool {
        self.skipped.is_empty()
    }

    pub(super) fn push(&mut self, id: SessionId, skipped: usize) {
        let known = self.skipped.entry(id).or_default();
        *known = skipped.max(*known);
    }

    /// Removes an inbox that has its load. It may have been pushed again while that was read.
    pub(super) fn remove(&mut self, id: SessionId) {
        self.skipped.remove(&id);
    }

    /// Returns a load for the next inboxes. `wanted` returns the next messages of one and the room of its receivers, given the
    /// bytes of the load so far; `None` if it is gone or has to wait for something else.
    pub(super) fn select<S: Iterator<Item = Slot>>(
        &mut self,
        state: &ShardState,
        mut wanted: impl FnMut(SessionId, usize) -> Option<(S, Room)>,
    ) -> Load {
        let (mut load, mut bytes) = (Load::default(), 0);
        while bytes < LOAD_BYTES.get()
            && let Some((id, skipped)) = self.pop()
        {
            let Some((slots, mut room)) = wanted(id, bytes) else { continue };
            // The next ones may have expired too, and a client with a small window would need a load for each.
            if skipped > 0 {
                room = Room { messages: room.messages + 2 * skipped, bytes: LOAD_BYTES.get() };
            }
            load.inboxes.push(id);
            for slot in slots.take(room.messages).filter(|slot| !slot.received) {
                load.add(&slot, state);
                bytes += slot.size as usize + ITEM_BYTES;
                room.bytes = room.bytes.saturating_sub(slot.size as usize);
                if bytes >= LOAD_BYTES.get() || room.bytes == 0 {
                    break;
                }
            }
        }
        load
    }

    fn pop(&mut self) -> Option<(SessionId, usize)> {
        self.last = *self.skipped.range(self.last + 1..).chain(&self.skipped).next()?.0;
        self.skipped.remove_entry(&self.last)
    }
}

/// Bodies that are to be read together.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// Sessions or shares that wait for it.
    pub(super) inboxes: Vec<SessionId>,
    bodies: BTreeSet<u64>,
}

impl Load {
    /// Adds a body unless it is in the cache. Returns whether that takes another read.
    pub(super) fn add(&mut self, slot: &Slot, state: &ShardState) -> bool {
        state.cached_body(slot.body).is_none() && self.bodies.insert(slot.body)
    }

    /// Reads the bodies with a function that returns `None` for one without a row.
    pub(super) fn read(self, read: impl Fn(u64) -> Option<Body>) -> Loaded {
        Loaded { inboxes: self.inboxes, bodies: self.bodies.into_iter().map(|id| (id, read(id))).collect() }
    }
}

/// The result of a [`Load`]. The leader keeps it for one turn.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    /// Sessions or shares that have waited for it.
    pub(super) inboxes: Vec<SessionId>,
    bodies: BTreeMap<u64, Option<Body>>,
}

impl Loaded {
    /// Returns whether a link takes no further message in this turn. A load that [`has_room_for_load`] has admitted fits.
    pub(super) fn is_beyond(&self, window: &Budget) -> bool {
        window.used() > WINDOW_BYTES.get() + if self.inboxes.is_empty() { 0 } else { 2 * LOAD_BYTES.get() }
    }

    /// Returns a message from this load or from the cache of the shard.
    ///
    /// # Errors
    /// Returns [`Wait::Load`] if it is in neither, and [`Wait::Retry`] if it had no row: a slot is visible shortly before its row.
    pub(super) fn body<'a>(&'a self, id: u64, state: &'a ShardState) -> Result<&'a Body, Wait> {
        match self.bodies.get(&id) {
            Some(read) => read.as_ref().ok_or(Wait::Retry),
            None => state.cached_body(id).ok_or(Wait::Load),
        }
    }
}

/// The loads of one term that are being read.
#[derive(Debug, Default)]
pub(super) struct Loads {
    reads: JoinSet<(Consumer, Loaded)>,
    running: BTreeSet<Consumer>,
    missing: Option<Missing>,
}

/// A body whose row is missing in load after load. That is brief unless the row is lost, which stops its inboxes.
#[derive(Debug)]
struct Missing {
    id: u64,
    first: Instant,
    last: Instant,
}

impl Loads {
    /// Starts the load that `select` returns, unless one for this consumer is running or no inbox waits.
    pub(super) fn start(&mut self, consumer: Consumer, bodies: &StoredBodies, select: impl FnOnce() -> Load) {
        if self.running.contains(&consumer) {
            return;
        }
        let load = select();
        if !load.inboxes.is_empty() {
            let bodies = bodies.clone();
            self.running.insert(consumer);
            self.reads.spawn_blocking(move || (consumer, load.read(|id| bodies.read(id))));
        }
    }

    /// Watches one missing row at a time. Returns its body id when it has been missing for [`MISSING_PATIENCE`].
    fn find_lost(&mut self, loaded: &Loaded, now: Instant) -> Option<u64> {
        self.missing.take_if(|missing| now - missing.last > MISSING_PATIENCE / 3);
        let is_watched = |id: u64| self.missing.as_ref().is_none_or(|missing| missing.id == id);
        let (&id, _) = loaded.bodies.iter().find(|(id, body)| body.is_none() && is_watched(**id))?;
        self.missing.get_or_insert(Missing { id, first: now, last: now }).last = now;
        self.missing.take_if(|missing| now - missing.first >= MISSING_PATIENCE).map(|missing| missing.id)
    }

    /// Waits for a load; `None` if none is running or the runtime is shutting down. Cancelling it loses none.
    ///
    /// # Panics
    /// Continues the panic of a read, which ends the process as any panic of the leader does.
    pub(super) async fn next(&mut self) -> Option<(Consumer, Loaded)> {
        let (consumer, loaded) = match self.reads.join_next().await? {
            Ok(read) => read,
            Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
        };
        self.running.remove(&consumer);
        Some((consumer, loaded))
    }
}

impl Leader {
    /// Starts loads for the sessions and the shares that wait for one.
    pub(super) fn start_loads(&self, term: &mut Term) {
        if term.deliveries.has_unloaded() {
            term.loads.start(Consumer::Sessions, &self.bodies, || term.deliveries.select(&self.replica.state.lock()));
        }
        if term.shares.has_unloaded() {
            let window_of = |link| term.links.get(&link).map(|link| &link.share_window);
            term.loads
                .start(Consumer::Shares, &self.bodies, || term.shares.select(&self.replica.state.lock(), window_of));
        }
    }

    /// Continues with the inboxes that have waited for a load.
    pub(super) fn on_loaded(&self, term: &mut Term, consumer: Consumer, loaded: &Loaded) {
        if let Some(body) = term.loads.find_lost(loaded, Instant::now()) {
            error!(
                shard = self.shard.get(),
                body,
                "a queued message is missing in this broker's store and stops its queue; if the other brokers are ready, \
                 replace this broker's volume (docs/recovery.md)"
            );
        }
        match consumer {
            Consumer::Sessions => {
                let output = term.deliveries.on_loaded(loaded, &self.replica.state.lock());
                note_acknowledged(term);
                send_all(term, output);
            }
            Consumer::Shares => {
                term.shares.on_loaded(loaded);
                self.hand_out(term, loaded);
            }
            Consumer::Expiry => {
                let (sent, now) = (term.deliveries.sent(), term.batch.time());
                let expired = term.expiry.on_loaded(loaded, &self.replica.state.lock(), sent, &term.shares, now);
                term.shares.on_expired(&expired);
                term.batch.push_all(expired);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a row counts as lost, if one load in each `step` seconds misses the body of `id_at`.
    fn reports(step: usize, id_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let (mut loads, began) = (Loads::default(), Instant::now());
        let is_reported = |second: &u64| {
            let loaded = Loaded { inboxes: Vec::new(), bodies: [(id_at(*second), None)].into() };
            loads.find_lost(&loaded, began + Duration::from_secs(*second)).is_some()
        };
        (0..70).step_by(step).filter(is_reported).collect()
    }

    #[test]
    fn only_a_row_that_stays_missing_is_reported() {
        assert_eq!(reports(1, |_| 7), [30, 61]);
        assert_eq!(reports(1, |second| second.min(1)), [41], "after another one was missing once");
        assert!(reports(1, |second| second).is_empty());
        assert!(reports(40, |_| 7).is_empty(), "before it was written, and after it was removed");
    }
}
