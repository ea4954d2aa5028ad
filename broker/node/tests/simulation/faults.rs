//! The course of a seed: faults that overlap, then a time without any.
//!
//! Kinds, victims and lengths come from a generator of their own, so a change of the broker leaves them as they are.

use std::path::Path;
use std::time::Duration;

use covey_node::Node;
use covey_types::GroupId;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::client::{OPERATIONS, Pace};
use crate::disk::Unsynced;
use crate::history::{Event, count, counted, record};
use crate::machine::Machine;
use crate::network::Link;
use crate::scheduler::now;
use crate::schedules;
use crate::world::World;

/// Faults go on until the clients have completed this many operations.
const MIN_OPERATIONS: u64 = 1000;
/// Rounds of all faults in which they have to get there.
const MAX_ROUNDS: usize = 10;
/// Time before and after the start of a fault in which clients rush.
const RUSH: Duration = Duration::from_millis(120);

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// A node is cut off in both directions.
    Isolation,
    /// Nothing reaches a node.
    CutInbound,
    /// Nothing leaves a node.
    CutOutbound,
    /// Two nodes do not reach each other, but both reach the rest.
    CutPair,
    /// The same in one direction.
    CutOneWay,
    SlowLinks,
    BrokenConnections,
    StalledConnections,
    Pause,
    /// The process closes its clients, hands its leaderships over and ends, as on SIGTERM.
    OrderlyStop,
    /// The process ends; its machine closes the connections and keeps what was written.
    Kill,
    /// A machine vanishes, with some of what was not synced.
    PowerCut,
    /// All machines do.
    Blackout,
    /// The process is killed or loses power inside one of its next writes of real files, and starts again at once.
    InterruptedWrite,
    SlowDisk,
    FailingDisk,
    LostDisk,
    /// The log is refused at the next start, and the disk is lost.
    FlippedBit,
    /// The cluster is to have three, four or five of its five nodes. The others retire, but keep serving their clients.
    Resize,
}

/// The faults of which each round has two, besides one orderly stop. A disk is lost at most once in a seed, so that a majority is
/// always left.
const ROUND: [Fault; 15] = [
    Fault::Isolation,
    Fault::CutInbound,
    Fault::CutOutbound,
    Fault::CutPair,
    Fault::CutOneWay,
    Fault::SlowLinks,
    Fault::BrokenConnections,
    Fault::Pause,
    Fault::Kill,
    Fault::PowerCut,
    Fault::Blackout,
    Fault::InterruptedWrite,
    Fault::SlowDisk,
    Fault::FailingDisk,
    Fault::StalledConnections,
];

/// Runs a seed, with the files of its machines below `root`.
pub(crate) fn run(seed: u64, root: &Path) {
    let mut plan = StdRng::seed_from_u64(seed);
    let nodes = if seed % 5 == 3 { 5 } else { 3 };
    let mut world = World::new(nodes, root);
    world.run_for(Duration::from_secs(2));
    if seed % 8 == 6 && nodes == 3 {
        unbalance(&mut world);
    }
    schedules::refuse_an_entry(&mut world);
    if nodes == 5 {
        schedules::end_an_epoch_during_a_will(&mut world);
    }
    if seed % 4 == 2 && nodes == 3 {
        schedules::outwait_an_entry(&mut world);
    }
    if seed % 4 == 1 {
        roll_back(&mut world, plan.random_range(0..nodes));
    }
    let mut lost_disk =
        seed.is_multiple_of(2).then_some(if seed % 8 == 4 { Fault::FlippedBit } else { Fault::LostDisk });
    let mut healed = now();
    for _ in 0..MAX_ROUNDS {
        let mut faults: Vec<Fault> =
            ROUND.into_iter().chain(ROUND).chain([Fault::OrderlyStop]).chain(lost_disk.take()).collect();
        if nodes == 5 {
            faults.extend([Fault::Resize; 6]);
        }
        faults.shuffle(&mut plan);
        for fault in faults {
            let node = plan.random_range(0..nodes);
            let other = (node + plan.random_range(1..nodes)) % nodes;
            // Around an election timeout, a lease, or the end of an epoch.
            let longest = [300, 1000, 1000, 2000, 5000, 13_000][plan.random_range(0..6)];
            let length = Duration::from_millis(plan.random_range(longest / 4..longest));
            // A fault shows little in a cluster that does not serve.
            if plan.random_ratio(3, 4) {
                world.recover(now() + Duration::from_secs(3));
            }
            // So that there is something to lose.
            if matches!(fault, Fault::Blackout) {
                world.machines.iter_mut().for_each(|machine| machine.slow_until = now() + RUSH);
            }
            rush(&mut world);
            healed = healed.max(now() + length);
            inject(&mut world, fault, (node, other), now() + length);
            rush(&mut world);
            world.run_for(length * plan.random_range(0..100) / 100);
            move_leaders(&world);
        }
        if counted(OPERATIONS) >= MIN_OPERATIONS {
            world.machines.iter_mut().for_each(|machine| machine.fsyncs_left = None);
            world.run_for(healed.saturating_sub(now()) + Duration::from_secs(2));
            // A node with an empty disk is not admitted while it is to retire.
            if nodes == 5 && counted("lost disks") > 0 {
                grow(&mut world);
            }
            return world.finish();
        }
    }
    panic!("progress: only {} client operations", counted(OPERATIONS));
}

fn rush(world: &mut World) {
    world.pace = Pace::Rush;
    world.run_for(RUSH);
    world.pace = Pace::Calm;
}

/// Puts an older copy of a disk back. No other fault comes in between, since only a node that has heard of the newer disk
/// refuses the copy (docs/adr/0015-outdated-disks.md).
fn roll_back(world: &mut World, node: usize) {
    let copy = world.machines[node].copy_disk();
    world.run_for(Duration::from_secs(4));
    world.machines[node].roll_back(copy);
    world.run_until("the older disk is refused", |world| !world.machines[node].is_rolled_back);
}

/// Asks a node to set the size of the cluster. The request may fail.
fn resize(machine: &Machine, size: u32) {
    machine.spawn(|(_, membership)| async move {
        if membership.resize(size).await.is_ok() {
            count("changes of size");
        }
    });
}

/// Makes the cluster keep all five nodes.
fn grow(world: &mut World) {
    world.run_until("the cluster is to have five nodes", |world| {
        world.machines.iter().for_each(|machine| resize(machine, 5));
        world.nodes().all(|node| node.cluster_size() == Some(5))
    });
}

/// Gives one node all three shards, as a rollout can, and waits until the others have got their shares.
fn unbalance(world: &mut World) {
    let shards = |node: &Node| node.groups_led().filter_map(GroupId::as_shard).count();
    let first = |world: &World| shards(world.machines[0].node().unwrap());
    world.run_until("one node leads all shards", |world| {
        for machine in &world.machines[1..] {
            machine.spawn(|(node, _)| async move {
                let (first, group) = (node.members_by_ordinal().into_values().next(), node.groups_led().last());
                if let (Some(first), Some(group)) = (first, group) {
                    drop(node.transfer_leader(group, first).await);
                }
            });
        }
        first(world) == 3
    });
    world.run_for(Duration::from_secs(9));
    assert_eq!(first(world), 3, "a shard has moved early");
    world.run_until("the leaders are spread", |world| {
        world.machines.iter().filter_map(Machine::node).all(|node| shards(node) == 1)
    });
    count("spread leaders");
}

fn inject(world: &mut World, fault: Fault, (node, other): Link, until: Duration) {
    tracing::info!(?fault, node, other, ?until);
    count(&format!("{fault:?}"));
    let links = links_of(world, node);
    let cut = |is_cut: &dyn Fn(Link) -> bool| {
        links.iter().filter(|link| is_cut(**link)).for_each(|link| world.network.cut(*link, until));
    };
    if matches!(fault, Fault::Isolation | Fault::CutInbound) {
        record(Event::CutOff { node, from: now(), until });
    }
    match fault {
        Fault::Isolation => cut(&|_| true),
        Fault::CutInbound => cut(&|(_, to)| to == node),
        Fault::CutOutbound => cut(&|(from, _)| from == node),
        Fault::CutPair => cut(&|(from, to)| from == other || to == other),
        Fault::CutOneWay => cut(&|(_, to)| to == other),
        Fault::SlowLinks => links.iter().for_each(|link| world.network.slow_down(*link, until)),
        Fault::BrokenConnections => world.network.break_streams(node, 0.5),
        Fault::Pause => world.machines[node].pause(until),
        Fault::OrderlyStop => world.machines[node].stop(until),
        Fault::Kill => {
            world.machines[node].crash(Unsynced::Kept);
            world.machines[node].pause(until);
        }
        Fault::PowerCut => cut_power(world, node, until),
        Fault::Blackout => {
            for node in 0..world.machines.len() {
                cut_power(world, node, until.min(now() + Duration::from_millis(rand::random_range(0..2000))));
            }
        }
        // A checkpoint has seven fsyncs.
        Fault::InterruptedWrite => world.machines[node].fsyncs_left = Some(rand::random_range(0..14)),
        Fault::SlowDisk => world.machines[node].slow_until = until,
        Fault::FailingDisk => world.machines[node].fail_disk(),
        Fault::StalledConnections => world.network.stall_streams(node, until),
        Fault::LostDisk => world.machines[node].lose_disk(),
        Fault::Resize => resize(&world.machines[node], rand::random_range(3..=5)),
        Fault::FlippedBit => world.machines[node].flip_bit(),
    }
}

/// Hands some leaderships over. Otherwise one node would lead most groups, and most faults would hit no leader.
fn move_leaders(world: &World) {
    for machine in &world.machines {
        machine.spawn(|(node, _)| async move {
            let led: Vec<_> = node.groups_led().filter(|_| rand::random_ratio(1, 4)).collect();
            for group in led {
                let voter = node.group_status(group).voters.into_keys().choose(&mut rand::rng());
                if let Some(voter) = voter.filter(|voter| *voter != node.id()) {
                    drop(node.transfer_leader(group, voter).await);
                }
            }
        });
    }
}

fn links_of(world: &World, node: usize) -> Vec<Link> {
    let others = (0..world.machines.len()).filter(|other| *other != node);
    others.flat_map(|other| [(node, other), (other, node)]).collect()
}

fn cut_power(world: &mut World, node: usize, until: Duration) {
    let outcomes =
        [Unsynced::Lost, Unsynced::FirstNameBack, Unsynced::Prefix(rand::random_range(1..100)), Unsynced::Holes(3)];
    let machine = &mut world.machines[node];
    machine.crash(outcomes[rand::random_range(0..outcomes.len())]);
    machine.pause(until);
    world.network.break_streams(node, 1.0);
    for link in links_of(world, node) {
        world.network.cut(link, until);
    }
}
