//! Sessions with more subscriptions than one entry adds or removes (docs/adr/0038-work-of-an-entry.md).
//!
//! In some seeds each session of the [`Role::Restarter`] gets thousands of filters that match no message: its ballast. The
//! checker does not see them. It judges the other filters of these sessions, while faults interrupt the SUBSCRIBE and the sweep.

use std::time::Duration;

use covey_node::{MemoryKind, MemoryUse, Node};
use covey_types::GroupId;

use crate::client::Role;
use crate::history::{count, counted};
use crate::scheduler::{TICK, now};
use crate::world::World;

/// Name of the count of SUBSCRIBE packets with ballast that were granted.
pub(crate) const GRANTED: &str = "sessions with thousands of filters";
/// Name of the count of followers that were told to stop before their leader had ended a sweep. One with a slow disk is later.
const STOPPED: &str = "replicas stopped during a sweep";
/// Begins each filter of the ballast. It sorts before all other filters, so those are swept last.
pub(crate) const PREFIX: &str = "!/";
/// Number of filters. The sweep takes three entries.
const FILTERS: usize = 3000;
/// Bytes that a shard may charge for subscriptions without ballast. All clients together have fewer than 64 filters, and each
/// is charged less than 1 KiB.
const USUAL_BYTES: u64 = 64 << 10;

/// Tells whether a client adds ballast to each new session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ballast {
    Unwanted,
    /// It has not asked for it in its present session.
    Wanted,
    Requested,
}

pub(crate) fn filters() -> impl Iterator<Item = String> {
    (0..FILTERS).map(|number| format!("{PREFIX}{number}"))
}

/// Gives ballast to each new session of the [`Role::Restarter`].
pub(crate) fn begin(world: &mut World) {
    world.client(Role::Restarter).ballast = Ballast::Wanted;
}

/// Replaces a session that has all its ballast, restarts a follower during the sweep, and demands that no replica keeps any.
/// The cluster must have three nodes.
pub(crate) fn end(world: &mut World) {
    let group = GroupId::shard(world.client(Role::Restarter).shard());
    fill(world);
    replace_session(world, group);
    stop_a_follower(world, group);
    world.calm_down();
    for ordinal in 0..world.machines.len() {
        demand_none(world, group, ordinal);
    }
}

/// Repeats the SUBSCRIBE, since a fault may have cut the last one short. Later sessions get no ballast.
fn fill(world: &mut World) {
    world.settle();
    let before = counted(GRANTED);
    world.client(Role::Restarter).ballast = Ballast::Wanted;
    world.run_until("the ballast is granted", |_| counted(GRANTED) > before);
    world.client(Role::Restarter).ballast = Ballast::Unwanted;
    world.calm_down();
}

/// Runs until the leader has applied the first entry of the sweep.
fn replace_session(world: &mut World, group: GroupId) {
    let full = charged(leader(world, group).unwrap().1);
    let has_begun = |world: &World| leader(world, group).is_some_and(|(_, node)| charged(node) + USUAL_BYTES < full);
    let is_back = |world: &World| world.clients.iter().any(|client| client.role == Role::Restarter && client.is_idle());
    // Each CONNECT has Clean Start by chance.
    while !has_begun(world) {
        world.client(Role::Restarter).leave(false);
        world.step_until("the client is connected", TICK, |world| has_begun(world) || is_back(world));
    }
}

/// Stops a follower once it has applied what the leader has now. It writes a checkpoint as it stops, and starts from that one.
/// Random faults hardly ever do this, because a sweep has few and small entries.
fn stop_a_follower(world: &mut World, group: GroupId) {
    let (leading, node) = leader(world, group).unwrap();
    let (follower, applied) = ((leading + 1) % world.machines.len(), node.group_status(group).applied);
    world.step_until("the follower has begun the sweep", TICK, |world| {
        world.machines[follower].node().is_some_and(|node| node.group_status(group).applied >= applied)
    });
    if leader(world, group).is_some_and(|(_, node)| charged(node) > USUAL_BYTES) {
        count(STOPPED);
    }
    let until = now() + Duration::from_secs(5);
    world.network.cut((leading, follower), until);
    world.machines[follower].stop(until);
    world.run_for(until.saturating_sub(now()));
}

/// Makes a node the leader, since only a leader tells what it charges, and waits until that is as little as usual.
fn demand_none(world: &mut World, group: GroupId, ordinal: usize) {
    let id = world.machines[ordinal].node().unwrap().id();
    world.run_until(&format!("node {ordinal} leads {group} and has swept the ballast"), |world| {
        let Some((leading, node)) = leader(world, group) else { return false };
        if leading != ordinal {
            world.machines[leading].spawn(move |(node, _)| async move { drop(node.transfer_leader(group, id).await) });
        }
        leading == ordinal && charged(node) < USUAL_BYTES
    });
}

/// Returns the leader of a group with its ordinal.
fn leader(world: &World, group: GroupId) -> Option<(usize, &Node)> {
    let mut nodes = world.machines.iter().enumerate().filter_map(|(ordinal, machine)| Some((ordinal, machine.node()?)));
    nodes.find(|(_, node)| node.leads(group))
}

/// Returns the bytes that are charged for subscriptions in the fullest shard that the node leads.
fn charged(node: &Node) -> u64 {
    MemoryUse::read(node, MemoryKind::DurableSubscriptions).used
}
