//! The loss of two disks of three, and a recovery with the third (docs/recovery.md).
//!
//! Some seeds end with this. A recovery keeps no promise about the time before it, so the checker gets a second history, which
//! begins when the cluster has settled again. The sessions then have the subscriptions that their CONNACK has named.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::client::{Client, Pace, Role};
use crate::disk::Unsynced;
use crate::faults::move_leaders;
use crate::machine::Start;
use crate::scheduler::now;
use crate::world::World;
use crate::{history, knobs};

/// Name of the count of recoveries.
pub(crate) const RECOVERIES: &str = "recoveries";

/// Recovers, and begins the next history. The cluster must have three nodes.
pub(crate) fn run(world: &mut World, rng: &mut StdRng) {
    world.clients.retain(|client| client.role != Role::Reader);
    let survivor = rng.random_range(0..3);
    fall_behind(world, survivor, rng);
    for other in [1, 2] {
        world.machines[(survivor + other) % 3].lose_disk();
    }
    world.pace = Pace::FINISH;
    world.run_for(Duration::from_millis(rng.random_range(0..5000)));
    world.clients.iter_mut().for_each(Client::give_up);
    world.machines[survivor].crash(Unsynced::Kept);
    world.machines[survivor].next_start = Start::Recovery;
    history::count(RECOVERIES);
    world.settle();
    history::discard();
    knobs::record_exceptions();
    world.clients.iter().for_each(Client::record_subscriptions);
}

/// Lets the clients work while the survivor misses the entries of one leader, or of all.
fn fall_behind(world: &mut World, survivor: usize, rng: &mut StdRng) {
    world.pace = Pace::RUSH;
    move_leaders(world);
    world.run_for(Duration::from_millis(500));
    let time = Duration::from_millis(rng.random_range(0..4000));
    for other in 1..=rng.random_range(1..=2) {
        world.network.cut(((survivor + other) % 3, survivor), now() + time);
    }
    world.run_for(time);
}
