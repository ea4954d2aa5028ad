//! Replicas of a group that have applied the log up to the same index have the same rows.
//!
//! Clients notice a replica that differs only if it leads later, and they ask for that part of its state. So the simulation
//! compares the rows themselves. That covers the state machines, their restart from rows, checkpoints, compactions and snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_node::Node;
use covey_types::GroupId;

use crate::history::count;
use crate::scheduler::TICK;
use crate::world::World;

/// Name of the count of pairs of replicas with equal rows.
pub(crate) const COMPARED: &str = "compared replicas";
/// Interval of the comparisons while clients work. A later write can hide a difference.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

/// Compares the replicas that are at the same index now, and panics if they differ.
pub(crate) fn compare(world: &World) {
    let mut by_position = BTreeMap::<(GroupId, u64), Vec<&Node>>::new();
    for node in world.nodes() {
        for group in node.groups() {
            by_position.entry((group, applied(node, group))).or_default().push(node);
        }
    }
    for ((group, index), nodes) in by_position {
        if nodes.len() > 1 && index > 0 {
            compare_rows(group, index, &nodes);
        }
    }
}

/// Runs until all replicas of each group are at the same index, and compares them. No fault may be left.
pub(crate) fn compare_all(world: &mut World) {
    world.step_until("all replicas have applied the same entries", TICK, |world| {
        let mut indexes = BTreeMap::new();
        let mut replicas = world.nodes().flat_map(|node| node.groups_held().map(|group| (group, applied(node, group))));
        replicas.all(|(group, index)| *indexes.entry(group).or_insert(index) == index)
    });
    compare(world);
}

/// Returns 0 for a group that has stopped.
fn applied(node: &Node, group: GroupId) -> u64 {
    node.rows(group).map_or(0, |rows| rows.applied())
}

fn compare_rows(group: GroupId, index: u64, nodes: &[&Node]) {
    let read = |node: &Node| node.rows(group).unwrap().read_all().unwrap();
    let (first, others) = nodes.split_first().unwrap();
    let expected = read(first);
    for other in others {
        let rows = read(other);
        if rows != expected {
            let key = rows.keys().chain(expected.keys()).find(|key| rows.get(*key) != expected.get(*key)).unwrap();
            let values = [(first.id(), expected.get(key)), (other.id(), rows.get(key))];
            panic!("replicas: at index {index} of group {group}, the row {key:?} differs: {values:?}");
        }
        count(COMPARED);
    }
}
