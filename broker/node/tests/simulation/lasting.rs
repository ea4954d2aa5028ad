//! Failures of links and nodes that last, in a cluster of five (docs/adr/0076-lasting-partitions.md).
//!
//! Other faults end within seconds, so a cluster that waits for their end passes. Here some node must serve while they last, and each node
//! with a lease must reach every group.

use std::time::Duration;

use covey_types::{GroupId, ShardId};
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::faults::{Fault, inject, rush};
use crate::history::{count, counted};
use crate::network::Link;
use crate::operator::Operator;
use crate::probes::{Probes, Request};
use crate::scheduler::{TICK, now};
use crate::schedules::hand_over;
use crate::world::{ELECTIONS, SHARDS, World};

/// Name of the count of these schedules.
pub(crate) const LASTING: &str = "lasting partitions";
const NODES: usize = 5;
/// Time in which leaders and leases find their places. The epoch of a node without a lease has to end, and a shard may move twice.
const SETTLE: Duration = Duration::from_secs(25);
/// Time for which the probes then run.
const WATCH: Duration = Duration::from_secs(5);
/// Longest time of one of their requests.
const PROMPT: Duration = Duration::from_secs(1);

/// Faults with their nodes, as [`inject`] takes them.
type Faults = [(Fault, Link)];

pub(crate) fn run(world: &mut World) {
    use Fault::{BlockOneCaller, CutPair, Kill};
    let ([low, middle, high], [other, _]) = (by_id(world, [1, 2, 3]), by_id(world, [3, 4]));
    // The leader of meta has its majority, but not the other voters of shard 0.
    hold(lead(world, [0, 0, 0, 1, 2]), &[(CutPair, (0, 1)), (CutPair, (0, 2))]);
    // It has one follower left, whose vote the majority needs.
    hold(lead(world, [0, 0, 0, 1, 2]), &[(Kill, (4, 4)), (CutPair, (0, 1)), (CutPair, (0, 2))]);
    // Only the node with the higher id can lead shard 1.
    hold(lead(world, [0, 0, 0, high, 4]), &[(Kill, (middle, middle)), (BlockOneCaller, (high, low))]);
    // Unless node 2 has a lower id than nodes 3 and 4, it loses its lease, and shard 0 can get to node 0 only through it.
    hold(lead(world, [0, 0, 1, 1, 2]), &[(CutPair, (0, 1)), (CutPair, (2, other))]);
    cut_while_shrinking(world);
    shrink_unknown_to_a_node(world);
    shrink_towards_a_cut_node(world);
    grow_unknown_to_a_node(world);
    (0..2).for_each(|_| hold_at_random(world));
    count(LASTING);
}

/// Holds any two faults, or faults of several links of one node and perhaps the death of another.
fn hold_at_random(world: &mut World) {
    let faults = std::iter::repeat_with(random_faults).find(|faults| can_be_served(faults)).unwrap();
    let mut leaders = std::array::from_fn(|group| *voters(group).choose(&mut rand::rng()).unwrap());
    // Faults of the leader of meta show the most.
    if rand::random() {
        let (_, (one, other)) = faults[0];
        leaders[0] =
            if faults.last().is_some_and(|(_, link)| link.0 == other || link.1 == other) { other } else { one };
    }
    lead(world, leaders);
    if rand::random_ratio(1, 3) {
        // Mostly before the cluster has settled.
        let longest = *[2000, 12_000].choose(&mut rand::rng()).unwrap();
        shrink_while_cut(world, &faults, Duration::from_millis(rand::random_range(0..longest)));
    } else {
        hold(world, &faults);
    }
}

fn random_faults() -> Vec<(Fault, Link)> {
    let shuffled = || {
        let mut nodes = [0, 1, 2, 3, 4];
        nodes.shuffle(&mut rand::rng());
        nodes
    };
    let of_link = |one, other| {
        let fault = *[Fault::CutPair, Fault::CutOneWay, Fault::BlockOneCaller].choose(&mut rand::rng()).unwrap();
        (fault, if rand::random() { (one, other) } else { (other, one) })
    };
    let ([hub, first, second, third, _], [one, other, ..]) = (shuffled(), shuffled());
    match rand::random_range(0..5) {
        0 => vec![of_link(hub, first), (Fault::Kill, (second, second))],
        1 => vec![of_link(hub, first), of_link(hub, second), of_link(hub, third)],
        2 => vec![of_link(hub, first), of_link(hub, second), (Fault::Kill, (third, third))],
        _ => vec![of_link(hub, first), of_link(one, other)],
    }
}

/// Returns the voters of meta (0), of the retained group (1) or of a shard (from 2 on).
fn voters(group: usize) -> Vec<usize> {
    group.checked_sub(2).map_or(0..NODES, |shard| shard..shard + 3).collect()
}

fn groups() -> impl Iterator<Item = GroupId> {
    [GroupId::META, GroupId::RETAINED].into_iter().chain(ShardId::all(SHARDS).map(GroupId::shard))
}

/// Returns whether some nodes without a fault between them have a majority of every group.
fn can_be_served(faults: &Faults) -> bool {
    (0..1 << NODES).any(|set: u32| {
        let has = |node: usize| set & 1 << node != 0;
        let has_majority = |voters: Vec<usize>| 2 * voters.iter().filter(|voter| has(**voter)).count() > voters.len();
        faults.iter().all(|(_, (one, other))| !has(*one) || !has(*other))
            && (0..groups().count()).map(voters).all(has_majority)
    })
}

/// Gives the [`groups`] to these leaders.
fn lead(world: &mut World, leaders: [usize; 5]) -> &mut World {
    world.calm_down();
    groups().zip(leaders).for_each(|(group, leader)| hand_over(world, group, leader));
    rush(world);
    world
}

/// Asks each node for a size of the cluster, since some may not reach meta.
fn resize(world: &World, size: u32) {
    for machine in &world.machines {
        machine.spawn(move |(_, membership)| async move { drop(membership.resize(size).await) });
    }
}

/// Node 2 leads shard 2, and is the only one of its voters that stays. It is cut from meta before the new ones have caught up.
fn cut_while_shrinking(world: &mut World) {
    resize(lead(world, [0, 0, 0, 1, 2]), 3);
    let knows = |world: &World| world.machines[2].node().unwrap().cluster_size() == Some(3);
    world.step_until("node 2 knows the size", TICK, knows);
    hold(world, &[(Fault::CutPair, (0, 2))]);
    grow(world);
}

/// Of the nodes that stay, the one with the lowest id is cut from meta. It is the first choice of a leader that leaves.
fn shrink_unknown_to_a_node(world: &mut World) {
    let [cut, ..] = by_id(world, [0, 1, 2]);
    let meta = (cut + 1) % 3;
    shrink_while_cut(lead(world, [meta, meta, meta, 3, 3]), &[(Fault::CutPair, (meta, cut))], 5 * PROMPT);
}

/// The node with the lowest id among those that stay is cut from the two others, and still has its lease when the cluster shrinks.
fn shrink_towards_a_cut_node(world: &mut World) {
    let [cut, ..] = by_id(world, [0, 1, 2]);
    let faults = [1, 2].map(|step| (Fault::CutPair, (cut, (cut + step) % 3)));
    shrink_while_cut(lead(world, [3, 3, (cut + 1) % 3, 3, 4]), &faults, PROMPT / 2);
}

/// Node 2 is cut from meta while the cluster grows. Then it becomes the leader of a shard whose other voters it does not know.
fn grow_unknown_to_a_node(world: &mut World) {
    world.operator = Some(Operator::new(NODES, true));
    let resize = |world: &mut World, size| world.operator.as_mut().unwrap().set_size(size);
    resize(world, 3);
    world.calm_down();
    hand_over(world, GroupId::META, 0);
    let until = begin(world, &[(Fault::CutPair, (0, 2))], SETTLE);
    resize(world, NODES);
    world.run_for(SETTLE.saturating_sub(2 * PROMPT));
    assert_eq!(leased(world), [0, 1, 3, 4]);
    hand_over(world, GroupId::shard(ShardId::new(2)), 2);
    demand_service(world, until);
    world.calm_down();
    world.operator = None;
}

/// Like [`hold`], but the cluster is to become three nodes `delay` after the faults have begun.
fn shrink_while_cut(world: &mut World, faults: &Faults, delay: Duration) {
    let until = begin(world, faults, delay);
    world.run_for(delay);
    resize(world, 3);
    demand_service(world, until);
    grow(world);
}

fn grow(world: &mut World) {
    world.calm_down();
    resize(world, 5);
    world.run_for(PROMPT);
}

fn hold(world: &mut World, faults: &Faults) {
    let until = begin(world, faults, Duration::ZERO);
    demand_service(world, until);
}

/// Begins faults that outlast `delay` and [`demand_service`]. Returns the time at which they end.
fn begin(world: &mut World, faults: &Faults, delay: Duration) -> Duration {
    let until = now() + delay + SETTLE + WATCH + 3 * PROMPT;
    for (fault, nodes) in faults {
        inject(world, *fault, *nodes, until);
    }
    rush(world);
    until
}

/// Demands that the cluster settles and serves before `until`, and runs until then.
fn demand_service(world: &mut World, until: Duration) {
    world.run_for(SETTLE);
    let (serving, elections) = (leased(world), counted(ELECTIONS));
    assert!(!serving.is_empty(), "no node has a lease under lasting faults");
    let probes = Probes::new(world, serving.iter().copied(), Request::Retain, WATCH);
    probes.start();
    let wait = probes.longest_wait(world, Duration::ZERO);
    assert!(wait <= PROMPT && now() < until, "not all of the nodes {serving:?} serve under lasting faults");
    assert_eq!(leased(world), serving, "the leases change under lasting faults");
    // A shard may still return to its preferred leader.
    assert!(counted(ELECTIONS) <= elections + 1, "the leaders change under lasting faults");
    world.run_for(until.saturating_sub(now()));
}

/// Sorts ordinals by the ids of their nodes, which break ties.
fn by_id<const N: usize>(world: &World, mut ordinals: [usize; N]) -> [usize; N] {
    ordinals.sort_by_key(|ordinal| world.machines[*ordinal].node().unwrap().id());
    ordinals
}

fn leased(world: &World) -> Vec<usize> {
    (0..NODES).filter(|ordinal| world.machines[*ordinal].has_lease()).collect()
}
