//! Turns the slots of inboxes into deliveries, within the window of a link.

use covey_core::shard::{ShardState, Slot};
use covey_mqtt::budget::Budget;
use covey_types::InboxSeq;

use super::loads::Loaded;
use super::sent::Sent;
use crate::shard::wire::Item;

/// Bytes that a message counts in a window besides its data, for its frame and its client id. So the window also bounds the number of small messages that a leader
/// sends in one turn, when thousands of sessions return together.
pub(super) const ITEM_BYTES: usize = 1024;
/// Most bytes of the share and the client id of a delivery that do not count in a window.
const SHORT_TEXTS: usize = 256;

/// Reason why a delivery has to wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// Another attempt after a pause, usually because its link has no room.
    Retry,
    /// A [load](super::loads) with its body.
    Load,
}

/// Counts the `bytes` of the share and the client id of a delivery in a window until its first message is dropped. Short ones are
/// bounded by the windows of the members.
pub(super) fn charge_texts(first: Item, bytes: usize, window: &Budget) -> Item {
    let body = first.body.map(|body| if bytes > SHORT_TEXTS { window.attach(body, bytes) } else { body });
    Item { body, ..first }
}

/// Returns the delivery for a slot; `None` if the message has expired, an error if its body is not in memory
/// or the window is full. It counts in the window until its body is dropped, also if that is from the cache, which may drop it first.
/// A message that was sent before is sent again, even if it has expired since ([MQTT-4.3.3-7]).
pub(super) fn item(
    sequence: InboxSeq,
    slot: &Slot,
    sent: Sent,
    now: u64,
    state: &ShardState,
    loaded: &Loaded,
    window: &Budget,
) -> Result<Option<Item>, Wait> {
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
    if loaded.is_beyond(window) {
        return Err(Wait::Retry);
    }
    let body = loaded.body(slot.body, state)?;
    item.expiry = match body.remaining(now) {
        Ok(expiry) => expiry,
        Err(_) if sent == Sent::Yes => Some(0),
        Err(_) => return Ok(None),
    };
    item.body = Some(window.attach(body.data.clone(), body.data.len() + ITEM_BYTES));
    Ok(Some(item))
}
