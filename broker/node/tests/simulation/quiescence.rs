//! Faults that hit quiescent groups. Random faults never do, because the clients rush before each.

use std::time::Duration;

use covey_node::Node;
use covey_types::{GroupId, ShardId};
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use crate::calls::{APPENDS, VOTES};
use crate::failover::FAILURES;
use crate::faults::{Fault, inject, rush};
use crate::history::{count, counted};
use crate::network::Link;
use crate::plan::KINDS;
use crate::scheduler::now;
use crate::schedules::await_spread_leaders;
use crate::world::{ELECTIONS, SHARDS, World};

/// Name of the count of failovers whose time was judged.
pub(crate) const FAILOVERS: &str = "failovers of quiescent groups";
/// Length of a fault: longer than an election timeout, and shorter than the lease of a node.
const FAULT: Duration = Duration::from_secs(2);

pub(crate) fn run(world: &mut World) {
    await_spread_leaders(world);
    demand_silence(world);
    demand_stable_leaders(world);
    for (fault, millis) in FAILURES.sample(&mut rand::rng(), 3) {
        demand_failover(world, *fault, Duration::from_millis(*millis));
    }
    // The first requests meet a fault.
    let link = quiesce(world);
    inject(world, *KINDS.choose(&mut rand::rng()).unwrap(), link, now() + FAULT);
    world.run_for(rand::random_range(Duration::ZERO..FAULT / 2));
    rush(world);
    world.calm_down();
}

/// Runs until all groups have been quiescent for longer than the leases of their engines last. Returns the leader of
/// some shard and another node.
fn quiesce(world: &mut World) -> Link {
    world.calm_down();
    world.step_until("the groups are quiescent", Duration::from_millis(1500), is_quiescent);
    world.run_for(Duration::from_millis(rand::random_range(1300..1500)));
    let group = GroupId::shard(ShardId::all(SHARDS).choose(&mut rand::rng()).unwrap());
    let (leader, nodes) = (world.nodes().position(|node| node.leads(group)).unwrap_or(0), world.machines.len());
    (leader, (leader + rand::random_range(1..nodes)) % nodes)
}

fn is_quiescent(world: &World) -> bool {
    let sleeps = |node: &Node| node.groups_led().all(|led| node.group_status(led).quiescent);
    world.is_whole() && world.machines.iter().all(|machine| machine.inspect(sleeps) == Some(true))
}

/// No engine except that of meta sends a request, each leader keeps serving, and no follower counts as behind.
fn demand_silence(world: &mut World) {
    quiesce(world);
    let [appends, votes] = [APPENDS, VOTES].map(counted);
    for _ in 0..80 {
        world.run_for(Duration::from_millis(50));
        assert!(is_quiescent(world), "a group has woken without a reason");
    }
    assert_eq!(counted(APPENDS), appends, "quiescent groups have sent heartbeats");
    assert_eq!(counted(VOTES), votes, "quiescent groups have asked for votes");
}

/// A follower that alone has lost the leader does not replace it.
fn demand_stable_leaders(world: &mut World) {
    let (link, before) = (quiesce(world), counted(ELECTIONS));
    inject(world, *[Fault::CutPair, Fault::CutOneWay].choose(&mut rand::rng()).unwrap(), link, now() + FAULT);
    world.run_for(2 * FAULT);
    assert_eq!(counted(ELECTIONS), before, "a cut between two nodes has changed a leader");
}

fn demand_failover(world: &mut World, fault: Fault, limit: Duration) {
    let link = quiesce(world);
    let led: Vec<GroupId> = world.machines[link.0].node().unwrap().groups_led().collect();
    inject(world, fault, link, now() + FAULT);
    world.run_for(limit);
    let others = world.machines.iter().enumerate().filter(|(ordinal, _)| *ordinal != link.0);
    let others: Vec<&Node> = others.filter_map(|(_, machine)| machine.node()).collect();
    for group in led {
        assert!(others.iter().any(|node| node.leads(group)), "{group} has no new leader {limit:?} after {fault:?}");
    }
    count(FAILOVERS);
    rush(world);
    world.run_for(FAULT);
}
