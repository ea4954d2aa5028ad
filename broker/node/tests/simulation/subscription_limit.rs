//! Subscriptions at their limit of memory.
//!
//! In some seeds the nodes have little memory, and one more client in each shard takes all that is left for subscriptions. The other
//! clients then compete for the room that their own UNSUBSCRIBEs make. A SUBACK with 0x97 has to mean the same as an UNSUBACK.
//! The publishers of these seeds send larger messages, so that deliveries also wait for flushes.

use std::time::Duration;

use covey_codec::QoS;
use covey_types::ShardId;

use crate::ballast::Ballast;
use crate::client::{Client, Pace, Role};
use crate::history::{Event, record};
use crate::world::{SHARDS, World};

/// Name of the count of SUBSCRIBE packets that were answered with 0x97.
pub(crate) const REFUSED: &str = "refused subscriptions";
/// Name of the count of those that were shared.
pub(crate) const REFUSED_SHARES: &str = "refused shared subscriptions";
/// Name of the count of pauses in the deliveries to a client.
pub(crate) const FLUSHES: &str = "flushes";
/// Value of `mqtt.maxBufferedBytes`. A shard then has room for about 700 filters, and a node for about 14,000 queued messages.
pub(crate) const BUDGET_BYTES: u64 = 1 << 20;

/// Fills all shards, once the clients have some subscriptions that they can give up.
pub(crate) fn begin(world: &mut World) {
    world.clients.iter_mut().filter(|client| client.role == Role::Publisher).for_each(|client| client.padding = 8000);
    world.pace = Pace::RUSH;
    world.run_for(Duration::from_millis(500));
    record(Event::MayRefuseFilters);
    for shard in ShardId::all(SHARDS) {
        while !world.clients.iter().any(|client| client.role == Role::Hoarder && client.shard() == shard) {
            world.add_client(Role::Hoarder, QoS::AtLeastOnce).ballast = Ballast::Wanted;
        }
    }
    world.run_for(Duration::from_millis(500));
}

/// Makes room again, since some clients do not rest until they have their filters.
pub(crate) fn end(world: &mut World) {
    world.clients.iter_mut().filter(|client| client.role == Role::Hoarder).for_each(Client::depart);
}
