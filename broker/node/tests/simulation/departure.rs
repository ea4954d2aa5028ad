//! The end of all sessions, after which the nodes must hold nothing for them.
//!
//! Charges are counted up and down. One that a fault has kept from being counted down stays until the process ends, or in the
//! replicated state for good, and takes room from all later clients.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_node::{DurableTotals, Durables, MemoryKind, MemoryUse, Node};
use covey_types::GroupId;

use crate::client::Client;
use crate::history::count;
use crate::scheduler::{now, suspend};
use crate::world::World;

/// Name of the count of seeds that have ended in this way.
pub(crate) const DEPARTURES: &str = "ends of all sessions";
/// Time in which the nodes have to release everything. A share asks once a minute if its members still have their sessions.
const LIMIT: Duration = Duration::from_secs(70);

const KINDS: [MemoryKind; 6] = [
    MemoryKind::TransientSubscriptions,
    MemoryKind::DurableSubscriptions,
    MemoryKind::Queues,
    MemoryKind::Wills,
    MemoryKind::DurableSessions,
    MemoryKind::Hints,
];

/// Replaces each session with a transient one, closes all connections, and demands that nothing remains. No history is judged.
pub(crate) fn run(world: &mut World) {
    world.clients.iter_mut().for_each(Client::depart);
    world.calm_down();
    world.clients.clear();
    let end = now() + LIMIT;
    loop {
        world.run_for(Duration::from_secs(1));
        let left: Vec<String> =
            world.machines.iter().filter_map(|machine| machine.inspect(leftovers)).flatten().collect();
        if left.is_empty() && world.is_whole() {
            break;
        }
        assert!(now() < end, "released: {left:?} after the end of all sessions");
    }
    count(DEPARTURES);
    outlast_keys(world);
}

/// Lets days pass, and demands that all groups keep their exactly-once keys and fences for six, and lose them later.
fn outlast_keys(world: &mut World) {
    let (before, end) = (keys(world), now() + 2 * LIMIT);
    let pass = |world: &mut World, hours| {
        suspend(hours);
        // Each node looks at the age of its keys every ten seconds.
        world.run_for(Duration::from_secs(11));
        world.calm_down();
        keys(world)
    };
    // After this hour each node has noted a log index that follows all keys.
    pass(world, 1);
    let kept = pass(world, 6 * 24);
    assert!(before > 0 && kept >= before, "retention: {kept} of {before} keys and fences are left after six days");
    while let left @ 1.. = pass(world, 8 * 24) {
        assert!(now() < end, "released: {left} keys and fences after many weeks");
    }
}

/// Counts the rows with exactly-once keys and fences, in each group on one node that leads it.
fn keys(world: &World) -> usize {
    let led = world.nodes().flat_map(|node| node.groups_led().map(move |group| (group, node)));
    let led: BTreeMap<GroupId, &Node> = led.filter(|(group, _)| *group != GroupId::META).collect();
    let rows = led.into_iter().flat_map(|(group, node)| node.rows(group).unwrap().read_all().unwrap());
    rows.filter(|(key, _)| matches!(key[0], b'o' | b'f')).count()
}

/// Names all that a node still holds for clients.
fn leftovers(node: &Node) -> Vec<String> {
    let memory = KINDS.map(|kind| (format!("bytes of {kind:?}"), MemoryUse::read(node, kind).used));
    let others = [("connected sessions", node.sessions_here()), ("buffered bytes", node.buffered_bytes())];
    let amounts = memory.into_iter().chain(others.map(|(name, amount)| (name.into(), amount as u64)));
    let mut left: Vec<_> =
        amounts.filter(|(_, amount)| *amount > 0).map(|(name, amount)| format!("{amount} {name}")).collect();
    let durables = DurableTotals::default().steps(node).last().unwrap_or_default();
    left.extend((durables != Durables::default()).then(|| format!("{durables:?}")));
    left
}
