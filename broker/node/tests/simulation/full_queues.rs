//! Queues that are full.
//!
//! In some seeds a queue or a user takes few bytes, and further clients publish large messages. Each of their topics goes to one queue, so
//! the answer to a PUBLISH tells whether that queue has the message. The small messages of the other clients never fill a queue.

use std::time::Duration;

use covey_codec::{ProtocolVersion, QoS};
use covey_node::{DurableTotals, Node};

use crate::client::{Client, Role};
use crate::history::{Event, counted, record};
use crate::scheduler::{TICK, now};
use crate::world::{ELECTIONS, World};

/// Name of the count of publishes that were answered with 0x97.
pub(crate) const REFUSED: &str = "refused publishes";
/// Name of the count of refusals that have ended a connection of MQTT 3.1.1.
pub(crate) const CLOSED: &str = "connections closed by a refusal";
/// Bytes of the payload of a large message.
const PAYLOAD_BYTES: usize = 24 << 10;
/// Number of large messages that a queue takes.
const CAPACITY: usize = 5;
/// Value of `sessions.maxQueuedBytes`. It has room for more than 1,500 small messages.
pub(crate) const QUEUE_BYTES: usize = CAPACITY * PAYLOAD_BYTES + PAYLOAD_BYTES / 2;
/// The part of `sessions.maxQueuedBytesPerUser` in each shard. A backlog takes messages until it has seven eighths of it. Each of
/// [`CLIENTS`] has its own user.
pub(crate) const QUOTA_BYTES: usize = CAPACITY * PAYLOAD_BYTES * 8 / 7;
/// Time for which receivers sleep during a probe. A slow disk commits all its messages in less.
const SLEEP: Duration = Duration::from_secs(1);

const ECHO: Role = Role::Echo("large/echo");
/// Also subscribes to its topic with No Local, so that its shard gets messages which match nothing.
pub(crate) const ONCE: Role = Role::Producer("large/once");
const SHARED: Role = Role::Producer("large/shared");
/// Speaks MQTT 3.1.1. The checker sees the copies at QoS 0 of a topic with this ending.
const OLD_PRODUCER: Role = Role::Producer("large/0");
const CLIENTS: [(Role, QoS); 8] = [
    (ECHO, QoS::AtLeastOnce),
    (ONCE, QoS::ExactlyOnce),
    (Role::Consumer("large/once"), QoS::ExactlyOnce),
    (SHARED, QoS::AtLeastOnce),
    (Role::Consumer("$share/workers/large/shared"), QoS::AtLeastOnce),
    (OLD_PRODUCER, QoS::ExactlyOnce),
    (Role::Consumer("large/0"), QoS::ExactlyOnce),
    (Role::Consumer("large/0"), QoS::AtMostOnce),
];

/// Adds the clients, and tries their queues before the faults.
pub(crate) fn begin(world: &mut World) {
    // Only then do the leaders of the shards set the quota.
    world.run_until("all nodes know the format level", |world| world.nodes().all(Node::is_format_level_current));
    for (role, qos) in CLIENTS {
        let client = world.add_client(role, qos);
        if let Some(topic) = role.large_topic() {
            client.payload_bytes = PAYLOAD_BYTES..=PAYLOAD_BYTES;
            record(Event::MayOverflow { topic: topic.into() });
        }
    }
    world.client(OLD_PRODUCER).version = ProtocolVersion::V311;
    world.calm_down();
    demand_capacity(world);
    let refused = refused_without_elections(world, refill_behind_acknowledgements);
    assert_eq!(refused, 0, "capacity: acknowledged messages have kept their room");
    // So that each seed has refusals of repeated publishes.
    overfill(world, ONCE);
    world.client(ONCE).leave(false);
    world.calm_down();
}

/// Demands that each empty queue refuses exactly the message that exceeds its capacity.
pub(crate) fn demand_capacity(world: &mut World) {
    for producer in [ECHO, ONCE, SHARED] {
        let refused = refused_without_elections(world, |world| overfill(world, producer));
        assert_eq!(refused, 1, "capacity: refused publishes of {producer:?}");
    }
}

/// Runs a probe on empty queues, and returns the number of its refusals. It is repeated if a leader has changed meanwhile, because
/// that loses acknowledgements and delays publishes.
fn refused_without_elections(world: &mut World, probe: impl Fn(&mut World)) -> u64 {
    loop {
        drain(world);
        let (elections, refused) = (counted(ELECTIONS), counted(REFUSED));
        probe(world);
        drain(world);
        if counted(ELECTIONS) == elections {
            return counted(REFUSED) - refused;
        }
    }
}

/// Runs until the clients have their answers and all queues are empty.
fn drain(world: &mut World) {
    world.calm_down();
    let is_empty = |node: &Node| DurableTotals::default().steps(node).last().unwrap_or_default().queued == 0;
    world.run_until("all queues are empty", |world| world.is_whole() && world.nodes().all(is_empty));
}

/// Sends a queue one message more than it takes, while all receivers sleep.
fn overfill(world: &mut World, producer: Role) {
    world.client(producer).publish_large(CAPACITY + 1);
    for (role, _) in CLIENTS.into_iter().filter(|(role, _)| !matches!(role, Role::Producer(_))) {
        world.client(role).wakes = now() + SLEEP;
    }
}

/// Fills a queue again and again, directly behind the acknowledgements of its messages.
fn refill_behind_acknowledgements(world: &mut World) {
    let refused = counted(REFUSED);
    for _ in 0..3 {
        world.client(ECHO).publish_large(CAPACITY);
        let expected = world.client(ECHO).taken + CAPACITY;
        let is_done = |client: &Client| client.role == ECHO && client.taken >= expected;
        world.step_until("the client has its messages", TICK, |world| {
            counted(REFUSED) > refused || world.clients.iter().any(is_done)
        });
    }
}
