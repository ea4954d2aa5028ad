//! Retained messages at their limit of bytes.
//!
//! In some seeds `mqtt.maxRetainedBytes` is small, and the retained messages have random sizes. Wills take more and more of the
//! room, so that a message often does not fit, and a later one does.

use crate::client::{Client, PUBLISHERS, RETAINED_TOPICS, Role};
use crate::history::{Event, record};
use crate::world::World;

/// Name of the count of retained publishes that were answered with 0x97.
pub(crate) const REFUSED: &str = "refused retained publishes";
/// Value of `mqtt.maxRetainedBytes`. It has room for about 30 wills.
pub(crate) const LIMIT_BYTES: u64 = 16 << 10;
/// Most bytes of a payload.
const PAYLOAD_BYTES: usize = 4 << 10;

/// Lets the messages of the publishers vary in size, and those with which the watcher replaces wills.
pub(crate) fn begin(world: &mut World) {
    let retains = |client: &&mut Client| matches!(client.role, Role::Publisher | Role::Watcher);
    for client in world.clients.iter_mut().filter(retains) {
        client.payload_bytes = 0..=PAYLOAD_BYTES;
    }
    for publisher in 0..PUBLISHERS {
        for topic in RETAINED_TOPICS {
            record(Event::MayOverflow { topic: format!("{publisher}/{topic}") });
        }
    }
}
