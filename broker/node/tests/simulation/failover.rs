//! Bounds the time for which clients wait when one node fails, also while leaders or voters change.
//!
//! [`Probes`] publish on all other nodes.

use std::time::Duration;

use covey_types::NodeId;
use futures::future::join_all;
use rand::seq::IndexedRandom as _;

use crate::faults::{Fault, inject, rush};
use crate::history::count;
use crate::probes::{Probes, Request};
use crate::scheduler::now;
use crate::world::World;

/// Name of the count of failures at which the wait of clients was judged.
pub(crate) const WAITS: &str = "failovers with probes";
/// Faults of a node, each with the milliseconds for which it may hold up the others (docs/performance.md#goals).
pub(crate) const FAILURES: [(Fault, u64); 7] = [
    (Fault::OrderlyStop, 500),
    (Fault::Kill, 500),
    (Fault::PowerCut, 1000),
    (Fault::Pause, 1000),
    (Fault::Isolation, 1000),
    (Fault::CutInbound, 1000),
    (Fault::CutOutbound, 1000),
];
/// Time by which one failure of a seed may miss its goal. An election can fail by chance, and the next one then waits for
/// the lease of a leader and an election timeout.
const FAILED_ELECTION: Duration = Duration::from_millis(1240);
/// Length of a fault.
const FAULT: Duration = Duration::from_millis(2500);
/// Time for which the probes publish. It includes the return of the node.
const PROBING: Duration = Duration::from_millis(3500);

/// State of the cluster when the node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    /// The node has led its groups for a while.
    Steady,
    /// It is being given all groups.
    Taking,
    /// It is giving its groups away.
    Giving,
    /// The others choose it as their successor before they notice its failure.
    Chosen,
    /// Two of five nodes give up their replicas.
    Shrinking,
    /// They get replicas again.
    Growing,
}

pub(crate) fn run(world: &mut World) {
    let mut moments = vec![Moment::Taking, Moment::Steady, Moment::Giving, Moment::Chosen];
    if world.machines.len() > 3 {
        moments.extend([Moment::Shrinking, Moment::Growing]);
    }
    let mut misses = Vec::new();
    for moment in moments.repeat(2) {
        let (fault, millis) = *FAILURES.choose(&mut rand::rng()).unwrap();
        let wait = longest_wait(world, moment, fault);
        let goal = Duration::from_millis(millis);
        assert!(wait <= goal + FAILED_ELECTION, "a client has waited {wait:?} after {fault:?} ({moment:?})");
        tracing::info!(?moment, ?fault, ?wait, "longest wait of a probe");
        if wait > goal {
            count("failovers that missed their goal");
            misses.push((moment, fault, wait));
        }
        count(WAITS);
    }
    assert!(misses.len() <= 1, "clients have waited too long: {misses:?}");
}

/// Lets a node fail, and returns the longest time that a message of a probe has taken.
fn longest_wait(world: &mut World, moment: Moment, fault: Fault) -> Duration {
    world.calm_down();
    let nodes = world.machines.len();
    let victim = rand::random_range(0..nodes);
    let other = (victim + rand::random_range(1..nodes)) % nodes;
    let [victim_id, other_id] = [victim, other].map(|ordinal| world.machines[ordinal].node().unwrap().id());
    let probes = Probes::new(world, (0..nodes).filter(|node| *node != victim), Request::Publish, PROBING);
    match moment {
        Moment::Steady | Moment::Giving => begin_transfers(world, victim_id),
        Moment::Taking | Moment::Chosen => begin_transfers(world, other_id),
        Moment::Shrinking => resize(world, 3),
        Moment::Growing => resize(world, 5),
    }
    world.run_for(Duration::from_millis(rand::random_range(100..1500)));
    rush(world);
    match moment {
        Moment::Taking => begin_transfers(world, victim_id),
        Moment::Giving => begin_transfers(world, other_id),
        _ => {}
    }
    world.run_for(Duration::from_millis(rand::random_range(0..50)));
    inject(world, fault, (victim, other), now() + FAULT);
    probes.start();
    if moment == Moment::Chosen {
        world.run_for(Duration::from_millis(rand::random_range(0..600)));
        begin_transfers(world, victim_id);
    }
    probes.longest_wait(world, Duration::ZERO)
}

/// Begins to transfer all groups in which a node votes to that node.
pub(crate) fn begin_transfers(world: &World, to: NodeId) {
    for machine in &world.machines {
        machine.spawn(|(node, _)| async move {
            let transfers: Vec<_> = node.groups_led().map(|group| node.transfer_leader(group, to)).collect();
            join_all(transfers).await;
        });
    }
}

fn resize(world: &mut World, size: u32) {
    world.run_until("the size has changed", |world| {
        world.machines[0].spawn(|(_, membership)| async move { drop(membership.resize(size).await) });
        world.nodes().any(|node| node.cluster_size() == Some(size))
    });
}
