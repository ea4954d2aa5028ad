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
use crate::network::Link;
use crate::operator::{LEFT, Operator};
use crate::plan::{Plan, Subject};
use crate::pressure::Pressure;
use crate::scheduler::now;
use crate::world::World;
use crate::{ballast, departure, full_queues, knobs, recovery, retained_limit, subscription_limit, timers};

/// Name of the count of faults that cut links.
pub(crate) const PARTITIONS: &str = "partitions";
/// Faults go on until the clients have completed this many operations.
const MIN_OPERATIONS: u64 = 1000;
/// Time in which they have to get there.
const LIMIT: Duration = Duration::from_mins(10);
/// Longest time for which faults go on while a seed waits for nodes to leave or to join.
const SCALING: Duration = Duration::from_secs(30);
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
    /// A firewall blocks the connections that others open to a node. Its own ones work.
    BlockIngress,
    /// It blocks those that the node opens.
    BlockEgress,
    /// It blocks those that one other node opens to it.
    BlockOneCaller,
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
    /// The disk completes no read and no write.
    HungDisk,
    FailingDisk,
    LostDisk,
    /// The log is refused at the next start, and the disk is lost.
    FlippedBit,
    /// The spec asks for three, four or five nodes, even if the operator has not completed the last change.
    Resize,
}

/// Runs a seed, with the files of its machines below `root`.
pub(crate) fn run(seed: u64, root: &Path) {
    let mut rng = StdRng::seed_from_u64(seed);
    let plan = Plan::of(seed, &mut rng);
    tracing::info!(plan.nodes, ?plan.write_time, ?plan.link_delay, ?plan.pace, plan.burst, plan.small_knobs, ?plan.kinds);
    if plan.small_knobs > 0 {
        knobs::begin(seed, &plan);
    }
    let mut world = World::new(&plan, root);
    prepare(&mut world, &plan);
    world.pace = plan.pace;
    world.pressure = plan.has_pressure.then(|| Pressure::new(plan.nodes));
    let mut healed = now();
    if let Some(scaling) = plan.scaling {
        world.operator = Some(Operator::new(plan.nodes, scaling.deletes_volumes));
        healed = scale(&mut world, 3, &plan, &mut rng, |_| counted(LEFT) >= scaling.leavers);
    }
    for fault in &plan.faults {
        healed = healed.max(strike(&mut world, *fault, &mut rng));
    }
    let end = now() + LIMIT;
    while counted(OPERATIONS) < MIN_OPERATIONS {
        assert!(now() < end, "progress: only {} client operations", counted(OPERATIONS));
        healed = healed.max(strike(&mut world, *plan.kinds.choose(&mut rng).unwrap(), &mut rng));
    }
    if let Some(scaling) = plan.scaling {
        healed = healed.max(scale(&mut world, scaling.last_size, &plan, &mut rng, Operator::is_done));
    }
    heal(&mut world, healed);
    if plan.has_ballast {
        ballast::end(&mut world);
    }
    match plan.subject {
        Some(Subject::FullQueues | Subject::FullQuotas) => full_queues::demand_capacity(&mut world),
        Some(Subject::SubscriptionLimit) => subscription_limit::end(&mut world),
        _ => {}
    }
    world.finish();
    if plan.subject == Some(Subject::Recovery) {
        recovery::run(&mut world, &mut rng);
        world.pace = Pace::RUSH;
        world.run_for(Duration::from_secs(1));
        healed = strike(&mut world, *plan.kinds.choose(&mut rng).unwrap(), &mut rng);
        heal(&mut world, healed);
        world.finish();
    }
    if plan.departs {
        departure::run(&mut world);
    }
}

/// Runs the schedule of a plan, and adds its further work.
fn prepare(world: &mut World, plan: &Plan) {
    // The wills of a schedule can reach the limit.
    if plan.subject == Some(Subject::RetainedLimit) {
        retained_limit::begin(world);
    }
    if let Some(schedule) = plan.schedule {
        schedule(world);
    }
    if plan.has_ballast {
        ballast::begin(world);
    }
    match plan.subject {
        Some(Subject::FullQueues | Subject::FullQuotas) => full_queues::begin(world),
        Some(Subject::Timers) => timers::begin(world),
        Some(Subject::SubscriptionLimit) => subscription_limit::begin(world),
        Some(Subject::RetainedLimit | Subject::Recovery) | None => {}
    }
}

/// Runs until the last fault has ended.
fn heal(world: &mut World, healed: Duration) {
    world.machines.iter_mut().for_each(|machine| machine.fsyncs_left = None);
    work_for(world, healed.saturating_sub(now()));
    world.pressure.iter_mut().for_each(Pressure::end);
}

/// Asks for a number of nodes and runs until a condition holds, under the other faults of the plan. Those end after [`SCALING`],
/// since they can hold the operator up indefinitely. Returns the time at which the last one ends.
fn scale(world: &mut World, size: usize, plan: &Plan, rng: &mut StdRng, holds: impl Fn(&Operator) -> bool) -> Duration {
    world.operator.as_mut().unwrap().set_size(size);
    let is_reached = |world: &World| holds(world.operator.as_ref().unwrap());
    let kinds: Vec<Fault> = plan.kinds.iter().copied().filter(|kind| !matches!(kind, Fault::Resize)).collect();
    let (end, mut healed) = (now() + SCALING, now());
    while !is_reached(world) && now() < end {
        healed = healed.max(strike(world, *kinds.choose(rng).unwrap(), rng));
        // The operator stops a pod only while all nodes are ready.
        work_for(world, Duration::from_millis(rng.random_range(0..2000)));
    }
    world.run_until(&format!("the cluster approaches {size} nodes"), is_reached);
    healed
}

/// Injects a fault and runs for a part of its length. Returns the time at which it ends.
fn strike(world: &mut World, fault: Fault, rng: &mut StdRng) -> Duration {
    let nodes = world.pods();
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

pub(crate) fn rush(world: &mut World) {
    let usual = std::mem::replace(&mut world.pace, Pace::RUSH);
    world.run_for(RUSH);
    world.pace = usual;
}

/// Begins a fault of a node, or of its links with `other`.
pub(crate) fn inject(world: &mut World, fault: Fault, (node, other): Link, until: Duration) {
    tracing::info!(?fault, node, other, ?until);
    count(&format!("{fault:?}"));
    let links = links_of(world, node);
    let cut = |is_cut: &dyn Fn(Link) -> bool| {
        count(PARTITIONS);
        links.iter().filter(|link| is_cut(**link)).for_each(|link| world.network.cut(*link, until));
    };
    let block = |is_blocked: &dyn Fn(Link) -> bool| {
        links.iter().filter(|call| is_blocked(**call)).for_each(|call| world.network.block(*call, until));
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
        Fault::BlockIngress => block(&|(_, to)| to == node),
        Fault::BlockEgress => block(&|(from, _)| from == node),
        Fault::BlockOneCaller => block(&|(from, _)| from == other),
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
        Fault::HungDisk => world.machines[node].stalled_until = until,
        Fault::FailingDisk => world.machines[node].fail_disk(),
        Fault::StalledConnections => world.network.stall_streams(node, until),
        Fault::LostDisk => world.machines[node].lose_disk(),
        Fault::Resize => world.operator.as_mut().unwrap().set_size(rand::random_range(3..=5)),
        Fault::FlippedBit => world.machines[node].flip_bit(),
    }
}

/// Hands some leaderships over. Otherwise one node would lead most groups, and most faults would hit no leader.
pub(crate) fn move_leaders(world: &World) {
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
