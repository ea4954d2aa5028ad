//! Flow control: how many bytes of messages may be sent that the receiver has not taken.
//!
//! A message may begin while its call is below its window, so it can exceed the window by its own size.

/// Largest window of a call. The receiver enforces it, so it is part of the protocol.
pub(super) const MAX_WINDOW: usize = 4 << 20;
/// Window of a call while its connection is above [`CONNECTION_WINDOW`]. So calls that are not read never stop the others.
pub(super) const MIN_WINDOW: usize = 128 << 10;
/// Bytes of all calls from which on each has only [`MIN_WINDOW`].
pub(super) const CONNECTION_WINDOW: usize = 32 << 20;
/// A receiver returns credit when it has taken this many bytes. It is below [`MIN_WINDOW`], so a sender that waits always gets some.
pub(super) const CREDIT_STEP: usize = MIN_WINDOW / 2;

/// Returns the bytes that a message of this length counts: with its place in a queue and its allocation.
pub(super) fn charge(length: usize) -> usize {
    length + 64
}

/// Returns whether a message may begin, by the bytes without credit of its call and of all calls.
pub(super) fn has_room(of_call: usize, of_connection: usize) -> bool {
    of_call < if of_connection < CONNECTION_WINDOW { MAX_WINDOW } else { MIN_WINDOW }
}
