//! Bounds of the messages that are on their way to one receiver: a shard, another node or the retained group
//! (docs/adr/0025-memory-budget.md).
//!
//! Each receiver has its own, so that one that is down holds up no message for the others.

use bytes::Bytes;
use covey_core::shard::Publication;
use covey_mqtt::budget::Budget;
use covey_types::Knob;

/// Bytes of a window: as much as a shard's leader has in flight.
pub(crate) const WINDOW_BYTES: Knob = Knob::new(8 << 20, 4 << 10);
/// Bytes above which a message is large. An entry of such messages is full by its bytes, not by their number.
pub(crate) const LARGE_BYTES: Knob = Knob::new(4 << 10, 0);
/// Bytes of a shard's window that large messages may take (docs/adr/0062-short-queues.md).
pub(crate) const LARGE_WINDOW_BYTES: Knob = Knob::new(1 << 20, 1 << 10);
/// Bytes of a node's unanswered withdrawals of claims above which it sends that shard no further claim: about as many as a leader has in flight.
pub(crate) const WITHDRAWAL_WINDOW_BYTES: Knob = Knob::new(512 << 10, 0);
/// Bytes of the unanswered SUBSCRIBEs and UNSUBSCRIBEs of a node's durable sessions above which their clients may not send far ahead:
/// about 1,000 filters.
pub(crate) const REQUEST_WINDOW_BYTES: usize = 160 << 10;
/// Bytes that a waiting frame is charged besides its message.
const FRAME_BYTES: usize = 256;

/// Reason why a QoS 0 message was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dropped {
    /// There is no link to its receiver.
    Unreachable,
    /// The link takes messages more slowly than they come.
    WindowFull,
}

/// Returns an empty window.
pub(crate) fn window() -> Budget {
    Budget::new(WINDOW_BYTES.get())
}

/// Returns the bytes that a message is charged in a window.
pub(crate) fn size(message: &Publication) -> usize {
    message.body.len() + message.topic.len() + message.publisher.as_deref().map_or(0, str::len) + FRAME_BYTES
}

/// Returns the bytes that a frame or a call about a member of a share is charged in a window.
pub(crate) fn member_size(share: &str, client: &str) -> usize {
    share.len() + client.len() + FRAME_BYTES
}

/// Returns what a frame is charged, in multiples of a plain frame. `bytes` are those of its own topic, client id and subscription identifiers.
pub(crate) fn frames_for(bytes: usize) -> usize {
    1 + bytes / FRAME_BYTES
}

/// Returns [`frames_for`] a QoS 0 message on its way to a shard.
pub(crate) fn frames_to_shard(topic: &str, publisher: Option<&str>) -> usize {
    frames_for(topic.len() + publisher.map_or(0, str::len))
}

/// Returns the bytes that a QoS 0 message is charged in a window, if this many frames share its body.
pub(crate) fn qos0_size(body: &[u8], frames: usize) -> usize {
    body.len() + frames * FRAME_BYTES
}

/// Returns the body for this many frames of a QoS 0 message. It counts in the window until the last of them is dropped.
fn charge_qos0(window: &Budget, body: Bytes, frames: usize) -> Bytes {
    let size = qos0_size(&body, frames);
    window.attach(body, size)
}

/// Like [`charge_qos0`], if there is room.
///
/// # Errors
/// Returns [`Dropped::WindowFull`].
pub(crate) fn admit_qos0(window: &Budget, body: Bytes, frames: usize) -> Result<Bytes, Dropped> {
    if window.is_exceeded() { Err(Dropped::WindowFull) } else { Ok(charge_qos0(window, body, frames)) }
}

/// Like [`admit_qos0`], for a body that may count in the window of its sender. It is copied: a clone would count there until
/// the receiver has taken it, and one slow receiver would stop the sender's messages for all others.
///
/// # Errors
/// Returns [`Dropped::WindowFull`].
pub(crate) fn forward_qos0(window: &Budget, body: &[u8], frames: usize) -> Result<Bytes, Dropped> {
    if window.is_exceeded() {
        return Err(Dropped::WindowFull);
    }
    Ok(charge_qos0(window, Bytes::copy_from_slice(body), frames))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_that_takes_nothing_fills_its_own_window_and_not_that_of_the_sender() {
        let (sender, receiver) = (window(), window());
        let forward = |_| {
            let body = admit_qos0(&sender, vec![0; 1 << 20].into(), 1).unwrap();
            forward_qos0(&receiver, &body, 1).ok()
        };
        let waiting: Vec<Bytes> = (0..10).filter_map(forward).collect();
        assert_eq!((waiting.len(), sender.used()), (8, 0));
    }
}
