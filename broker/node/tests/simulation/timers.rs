//! Clients whose wills have a delay, and whose sessions and messages expire.

use std::time::Duration;

use covey_codec::QoS;

use crate::client::Role;
use crate::history::{ConnectionId, Event, MessageId, record};
use crate::scheduler::now;
use crate::world::World;

/// Topic of the [`Role::Ticker`].
pub(crate) const TICKS: &str = "ticks";
/// Will delay of a [`Role::Sleeper`].
const WILL_DELAY: Duration = Duration::from_secs(1);
/// Session expiry of a [`Role::Sleeper`].
pub(crate) const SESSION_EXPIRY: Duration = Duration::from_secs(2);
/// Longest time for which a client that sleeps stays away, in milliseconds.
pub(crate) const SLEEP_MS: u64 = 4000;

/// Adds the clients. The subscription exists before the first message.
pub(crate) fn begin(world: &mut World) {
    for role in [Role::Latecomer, Role::Ticker, Role::Sleeper, Role::Sleeper, Role::Sleeper] {
        world.add_client(role, QoS::ExactlyOnce).will_delay = WILL_DELAY;
    }
    world.calm_down();
    // So that each seed has a session that is resumed in time, and one that expires.
    for (client, away) in world.clients.iter_mut().rev().zip([Duration::ZERO, 2 * SESSION_EXPIRY]) {
        client.leave(false);
        client.wakes += away;
    }
    world.calm_down();
}

/// Returns the shortest time in which the clock of a node can count this one.
fn at_least(time: Duration) -> Duration {
    time.mul_f64(0.95)
}

/// Records that the connection of a [`Role::Sleeper`] ends no earlier than now.
pub(crate) fn record_held(connection: ConnectionId) {
    record(Event::Held { connection, at: now(), will_delay: at_least(WILL_DELAY), expiry: at_least(SESSION_EXPIRY) });
}

/// Chooses and records the expiry interval of a message that is published now, in seconds. Some have none.
pub(crate) fn choose_expiry(message: MessageId) -> Option<u32> {
    let seconds = Some(rand::random_range(0..=3_u32)).filter(|seconds| *seconds > 0)?;
    record(Event::Expires { message, at: now() + at_least(Duration::from_secs(u64::from(seconds))) });
    Some(seconds)
}
