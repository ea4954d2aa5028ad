//! The course of a seed: faults that overlap, then a time without any.
//!
//! Kinds, victims and lengths come from a generator of their own, so a change of the broker leaves them as they are.

use std::path::Path;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::client::{OPERATIONS, Pace};
use crate::disk::Unsynced;
use crate::history::{Event, count, counted, record};
use crate::machine::Machine;
use crate::network::Link;
use crate::plan::Plan;
use crate::scheduler::now;
use crate::world::World;

/// Name of the count of faults that cut links.
pub(crate) const PARTITIONS: &str = "partitions";
/// Faults go on until the clients have completed this many operations.
const MIN_OPERATIONS: u64 = 1000;
/// Time in which they have to get there.
const LIMIT: Duration = Duration::from_mins(10);
/// Time before and after the start of a fault in which clients rush.
const RUSH: Duration = Duration::from_millis(120);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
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

/// Runs a seed, with the files of its machines below `root`.
pub(crate) fn run(seed: u64, root: &Path) {
    let mut rng = StdRng::seed_from_u64(seed);
    let plan = Plan::of(seed, &mut rng);
    tracing::info!(plan.nodes, ?plan.write_time, ?plan.link_delay, ?plan.pace, plan.burst, ?plan.kinds);
    let mut world = World::new(&plan, root);
    if let Some(schedule) = plan.schedule {
        schedule(&mut world);
    }
    world.pace = plan.pace;
    let mut healed = now();
    for fault in &plan.faults {
        healed = healed.max(strike(&mut world, *fault, &mut rng));
    }
    let end = now() + LIMIT;
    while counted(OPERATIONS) < MIN_OPERATIONS {
        assert!(now() < end, "progress: only {} client operations", counted(OPERATIONS));
        healed = healed.max(strike(&mut world, *plan.kinds.choose(&mut rng).unwrap(), &mut rng));
    }
    world.machines.iter_mut().for_each(|machine| machine.fsyncs_left = None);
    work_for(&mut world, healed.saturating_sub(now()));
    // A node with an empty disk is not admitted while it is to retire.
    if plan.nodes == 5 && counted("lost disks") > 0 {
        grow(&mut world);
    }
    world.finish();
}

/// Injects a fault and runs for a part of its length. Returns the time at which it ends.
fn strike(world: &mut World, fault: Fault, rng: &mut StdRng) -> Duration {
    let nodes = world.machines.len();
    let node = rng.random_range(0..nodes);
    let other = (node + rng.random_range(1..nodes)) % nodes;
    // Around an election timeout, a lease, or the end of an epoch.
    let longest = [300, 1000, 1000, 2000, 5000, 13_000][rng.random_range(0..6)];
    let length = Duration::from_millis(rng.random_range(longest / 4..longest));
    move_leaders(world);
    // A fault shows little in a cluster that does not serve.
    if rng.random_ratio(3, 4) {
        world.recover(now() + Duration::from_secs(3));
    }
    // So that there is something to lose.
    if matches!(fault, Fault::Blackout) {
        world.machines.iter_mut().for_each(|machine| machine.slow_until = now() + RUSH);
    }
    rush(world);
    let until = now() + length;
    inject(world, fault, (node, other), until);
    rush(world);
    work_for(world, length * rng.random_range(0..100) / 100);
    until
}

/// Runs for a time, at a calm pace once the clients have completed enough operations.
fn work_for(world: &mut World, time: Duration) {
    let end = now() + time;
    while now() < end {
        if counted(OPERATIONS) >= MIN_OPERATIONS {
            world.pace = Pace::CALM;
        }
        world.run_for(RUSH.min(end.saturating_sub(now())));
    }
}

fn rush(world: &mut World) {
    let usual = std::mem::replace(&mut world.pace, Pace::RUSH);
    world.run_for(RUSH);
    world.pace = usual;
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

fn inject(world: &mut World, fault: Fault, (node, other): Link, until: Duration) {
    tracing::info!(?fault, node, other, ?until);
    count(&format!("{fault:?}"));
    let links = links_of(world, node);
    let cut = |is_cut: &dyn Fn(Link) -> bool| {
        count(PARTITIONS);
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
