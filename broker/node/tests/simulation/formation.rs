//! The formation of the cluster, with or without faults.
//!
//! As in operator/src/cluster/formation.rs, the first members are recorded once, and each of them gets the request until its disk is bound.

use std::collections::BTreeSet;
use std::time::Duration;

use covey_contract::proto::{InitializeRequest, Member};
use covey_node::Node;
use rand::seq::IndexedRandom as _;

use crate::faults::{Fault, inject};
use crate::history::count;
use crate::machine::Machine;
use crate::plan::KINDS;
use crate::scheduler::{TICK, now, once_in};
use crate::world::World;

/// Name of the count of faults that hit a cluster before it was whole.
pub(crate) const FAULTS: &str = "faults during the formation";
/// Name of the count of formations in which two nodes had to elect all leaders.
pub(crate) const WITHOUT_ONE: &str = "formations without one node";
/// Number of first members with faults. The operator names no more, and the other nodes join.
const FIRST_MEMBERS: usize = 3;
/// Time in which two nodes have to elect all leaders.
const ABSENCE: Duration = Duration::from_secs(8);

/// The request of the operator, and the mean time until a node gets it.
struct Formation {
    request: InitializeRequest,
    delay: Duration,
}

/// Forms a cluster of all nodes at once.
pub(crate) fn without_faults(world: &mut World) {
    Formation::record(world, world.machines.len(), TICK).finish(world);
}

/// Forms the cluster while one of its first members fails for long.
pub(crate) fn without_one(world: &mut World) {
    let formation = Formation::record(world, FIRST_MEMBERS, some_time(100));
    formation.run_for(world, some_time(300));
    let fault = *[Fault::Kill, Fault::PowerCut, Fault::Pause, Fault::Isolation].choose(&mut rand::rng()).unwrap();
    let absent = strike(world, fault, ABSENCE);
    formation.run_for(world, ABSENCE);
    let others = || world.machines.iter().enumerate().filter(|(ordinal, _)| *ordinal != absent);
    let nodes = || others().filter_map(|(_, machine)| machine.node());
    let led: BTreeSet<_> = nodes().flat_map(Node::groups_led).collect();
    assert_eq!(led, nodes().flat_map(Node::groups).collect(), "progress: groups lack a leader without node {absent}");
    count(WITHOUT_ONE);
    formation.finish(world);
}

/// Forms the cluster under short faults of any kind. One of them may be the loss of a disk.
pub(crate) fn with_faults(world: &mut World) {
    let formation = Formation::record(world, FIRST_MEMBERS, some_time(300));
    let loss = rand::random_range(0..8);
    for number in 0..4 {
        formation.run_for(world, some_time(200));
        let fault = if number == loss { Fault::LostDisk } else { *KINDS.choose(&mut rand::rng()).unwrap() };
        strike(world, fault, some_time(2000));
    }
    formation.run_for(world, Duration::from_secs(2));
    world.machines.iter_mut().for_each(|machine| machine.fsyncs_left = None);
    formation.finish(world);
}

fn some_time(most_millis: u64) -> Duration {
    TICK + Duration::from_millis(rand::random_range(0..most_millis))
}

/// Injects a fault at one of the first members, and returns its ordinal.
fn strike(world: &mut World, fault: Fault, length: Duration) -> usize {
    if !world.is_whole() {
        count(FAULTS);
    }
    let node = rand::random_range(0..FIRST_MEMBERS);
    let other = (node + rand::random_range(1..FIRST_MEMBERS)) % FIRST_MEMBERS;
    inject(world, fault, (node, other), now() + length);
    node
}

impl Formation {
    fn record(world: &mut World, members: usize, delay: Duration) -> Self {
        world.run_until("all nodes have started", |world| world.nodes().count() == world.machines.len());
        let first = world.nodes().take(members).zip(0..);
        let members = first.map(|(node, ordinal)| Member { ordinal, node_id: node.id().to_string() }).collect();
        Self { request: InitializeRequest { cluster_id: uuid::Uuid::new_v4().to_string(), members }, delay }
    }

    fn run_for(&self, world: &mut World, time: Duration) {
        let end = now() + time;
        while now() < end {
            world.machines.iter().filter(|_| once_in(self.delay)).for_each(|machine| self.tell(machine));
            world.run_for(TICK);
        }
    }

    fn finish(&self, world: &mut World) {
        world.run_until("the cluster is formed", |world| {
            world.machines.iter().for_each(|machine| self.tell(machine));
            world.is_whole()
        });
    }

    /// A node refuses the request if it is not listed, and ignores it if its disk is bound.
    fn tell(&self, machine: &Machine) {
        if machine.answering().is_some() {
            let request = self.request.clone();
            machine.spawn(|(_, membership)| async move { drop(membership.initialize(&request).await) });
        }
    }
}
