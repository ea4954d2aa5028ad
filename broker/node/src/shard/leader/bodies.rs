//! Messages of inboxes, from the shard's cache or from their rows.

use covey_core::shard::{Body, ShardState, Slot};
use covey_mqtt::budget::Budget;
use covey_raft::{Fatal, RowReader};
use covey_types::{GroupId, InboxSeq};

use super::sent::Sent;
use crate::shard::wire::Item;

/// Bytes that a message counts in a window besides its data. So the window also bounds the number of small messages that a leader
/// reads in one turn, when thousands of sessions return together.
const READ_BYTES: usize = 1024;

/// Reads messages that are not in memory.
pub(super) trait ReadBody {
    /// Returns the message with this id; `None` if it cannot be read at present.
    fn body(&self, id: u64) -> Option<Body>;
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

impl ReadBody for StoredBodies {
    fn body(&self, id: u64) -> Option<Body> {
        let fail =
            |error: &dyn std::error::Error| (self.fatal)(self.group, &format!("failed to read message {id}: {error}"));
        let row = self.rows.get(&ShardState::body_key(id)).inspect_err(|error| fail(error)).ok()??;
        Body::decode(&row).inspect_err(|error| fail(error)).ok()
    }
}

/// Reads messages while a window has room, in which they count until they are dropped.
pub(super) struct Within<'a, R> {
    pub(super) window: &'a Budget,
    pub(super) bodies: &'a R,
}

impl<R: ReadBody> ReadBody for Within<'_, R> {
    fn body(&self, id: u64) -> Option<Body> {
        let body = if self.window.is_exceeded() { None } else { self.bodies.body(id) }?;
        let size = body.data.len() + READ_BYTES;
        Some(Body { data: self.window.attach(body.data, size), ..body })
    }
}

/// Returns the delivery for a slot; `None` if the message has expired, an error if its body cannot be read at present.
/// A message that was sent before is sent again, even if it has expired since ([MQTT-4.3.3-7]).
pub(super) fn item(
    sequence: InboxSeq,
    slot: &Slot,
    sent: Sent,
    now: u64,
    state: &ShardState,
    bodies: &impl ReadBody,
) -> Result<Option<Item>, ()> {
    let mut item = Item {
        sequence,
        qos: slot.qos,
        dup: sent != Sent::No,
        retain: slot.retain,
        identifiers: slot.identifiers.clone(),
        expiry: None,
        body: None,
    };
    if slot.received {
        return Ok(Some(item));
    }
    let stored;
    let body = if let Some(body) = state.cached_body(slot.body) {
        body
    } else {
        stored = bodies.body(slot.body).ok_or(())?;
        &stored
    };
    item.expiry = match body.remaining(now) {
        Ok(expiry) => expiry,
        Err(_) if sent == Sent::Yes => Some(0),
        Err(_) => return Ok(None),
    };
    item.body = Some(body.data.clone());
    Ok(Some(item))
}
