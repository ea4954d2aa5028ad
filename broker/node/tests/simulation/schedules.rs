//! Schedules that random faults hardly ever produce. A seed runs at most one, before its random faults.

use std::time::Duration;

use covey_codec::QoS;
use covey_mqtt::session::{Ended, Message, Session as _, Sessions as _};
use covey_node::Node;
use covey_types::{GroupId, ShardId};

use crate::client::{Client, Role, message};
use crate::history::{count, counted};
use crate::scheduler::now;
use crate::world::{SHARDS, World};

/// Name of the count of shards that have appended one entry during the stall, and none right after it.
pub(crate) const REFUSALS: &str = "pipelines ended by a refusal";
/// Name of the count of claims that were resent at the limit of wills.
pub(crate) const RESENT_CLAIMS: &str = "resent claims with a large will";
/// Name of the count of retained writes that were still on their way when a later connection had its acknowledgement.
pub(crate) const OVERTAKEN_WRITES: &str = "overtaken retained writes";
/// Bytes of a will that is larger than the limit of a shard for large wills, with [`BUDGET_BYTES`](crate::subscription_limit::BUDGET_BYTES).
const WILL_BYTES: usize = 200 << 10;
/// A topic whose messages have QoS 1 and are not retained, so that none waits for the one before it.
const TOPIC: &str = "0/1";
/// A retained topic of the same publisher.
const RETAINED_TOPIC: &str = "0/0";

/// Lets the leader of a shard propose an Enqueue after openraft has refused the one before it.
///
/// All disks stall while three messages are published, and the publisher's node hears no other. The entry of the first message stays in
/// flight. openraft refuses that of the second, because no majority has answered for an election timeout. The third waits, since two
/// entries are in flight. Then heartbeats are answered again. The leader takes results in order: when the disks go on, it proposes the
/// third entry before it sees the refusal. Its pipeline must refuse that entry too.
pub(crate) fn refuse_an_entry(world: &mut World) {
    world.calm_down();
    for client in world.clients.iter_mut().filter(|client| client.role == Role::Subscriber) {
        client.subscribe(TOPIC);
    }
    world.calm_down();
    let first = |role| world.clients.iter().find(|client| client.role == role).unwrap();
    let (publisher, group) = (first(Role::Publisher).node().unwrap(), GroupId::shard(first(Role::Subscriber).shard()));
    hand_over(world, group, publisher);
    // A quiescent group would not append the first entry.
    world.clients.iter_mut().for_each(|client| client.prompt(TOPIC));
    // An entry with acknowledgements would be a second one in flight.
    world.run_for(Duration::from_millis(500));
    let pauses = [590, 10, 100].map(Duration::from_millis);
    // The last heartbeat is some time ago, so the lease of 620 ms ends during the cut. The followers keep hearing the leader.
    let (until, cut_until) = (now() + pauses.iter().sum::<Duration>(), now() + Duration::from_millis(606));
    for (ordinal, machine) in world.machines.iter_mut().enumerate() {
        machine.stalled_until = until;
        world.network.cut((ordinal, publisher), cut_until);
    }
    for pause in pauses {
        world.clients.iter_mut().for_each(|client| client.prompt(TOPIC));
        world.run_for(pause);
    }
    let status = |world: &World| world.machines[publisher].node().unwrap().group_status(group);
    let stalled = status(world);
    // After a refusal the leader pauses for 100 ms, so an entry within this time has no repetitions.
    world.run_for(Duration::from_millis(60));
    if stalled.last == stalled.applied + 1 && status(world).last == stalled.last {
        count(REFUSALS);
    }
    // The messages are owed only if they are acknowledged before an UNSUBSCRIBE.
    world.calm_down();
}

/// Runs until a node leads a group, of which it must be a voter.
pub(crate) fn hand_over(world: &mut World, group: GroupId, ordinal: usize) {
    let to = world.machines[ordinal].node().unwrap().id();
    world.run_until("the leadership has moved", |world| {
        for machine in &world.machines {
            machine.spawn(move |(node, _)| async move { drop(node.transfer_leader(group, to).await) });
        }
        world.machines[ordinal].node().unwrap().leads(group)
    });
}

/// Holds up a retained write while its client moves to another node, repeats the message there and publishes a newer one.
pub(crate) fn overtake_a_retained_write(world: &mut World) {
    if (0..5).any(|_| move_during_a_write(world)) {
        count(OVERTAKEN_WRITES);
    }
    world.settle();
    world.add_client(Role::Reader, QoS::AtLeastOnce);
    world.settle();
    world.clients.pop().unwrap().leave(false);
}

/// Returns whether the newer message was acknowledged before the end of the cut.
fn move_during_a_write(world: &mut World) -> bool {
    world.calm_down();
    let publisher = world.clients.iter().position(|client| client.role == Role::Publisher).unwrap();
    let former = world.clients[publisher].node().unwrap();
    // The client's next connection needs no message of that node.
    let (leader, other) = ((former + 1) % 3, (former + 2) % 3);
    hand_over(world, GroupId::RETAINED, leader);
    ShardId::all(SHARDS).for_each(|shard| hand_over(world, GroupId::shard(shard), other));
    hand_over(world, GroupId::META, other);
    world.calm_down();
    let (until, step) = (now() + Duration::from_millis(900), Duration::from_millis(1));
    world.network.cut((former, leader), until);
    world.clients[publisher].prompt(RETAINED_TOPIC);
    world.run_for(20 * step);
    while world.clients[publisher].node() != Some(other) {
        world.clients[publisher].leave(false);
        world.step_until("the client connects", step, |world| world.clients[publisher].node().is_some());
    }
    let is_idle = |world: &World| world.clients[publisher].is_idle();
    world.step_until("the repetition is acknowledged", step, is_idle);
    world.clients[publisher].prompt(RETAINED_TOPIC);
    world.step_until("the newer message is acknowledged", step, is_idle);
    now() < until
}

/// Lets a node send a claim again while its first copy waits for the disks. The will of that copy has reached the limit of wills.
pub(crate) fn resend_a_claim(world: &mut World) {
    world.calm_down();
    let will = Message { payload: vec![0; WILL_BYTES].into(), ..message(0, "unheard", QoS::AtLeastOnce, false) };
    let client = Client::new(usize::MAX, Role::Leaver, QoS::AtLeastOnce);
    let (group, request) = (GroupId::shard(client.shard()), client.request(Duration::ZERO, Some(will)));
    let follower = world.nodes().position(|node| !node.leads(group)).unwrap();
    let until = now() + Duration::from_millis(300);
    world.machines.iter_mut().for_each(|machine| machine.stalled_until = until);
    world.machines[follower].spawn(|(node, _)| async move {
        let connected = node.sessions().connect(request).await.expect("the claim was refused for its own will");
        connected.session.end(Ended { drop_will: true, expiry: None });
        count(RESENT_CLAIMS);
    });
    world.run_for(Duration::from_millis(50));
    world.network.break_streams(follower, 1.0);
    world.run_until("the claim is answered", |_| counted(RESENT_CLAIMS) > 0);
    world.calm_down();
}

/// Ends the epoch of a shard's leader while other nodes have not confirmed a will that it has sent them.
///
/// This needs five nodes. Two voters of the shard are cut off together: they commit but get no lease, so neither takes the shard
/// over and publishes the will again. The other three keep their epochs and their transient sessions.
pub(crate) fn end_an_epoch_during_a_will(world: &mut World) {
    world.calm_down();
    let loner = world.clients.iter().position(|client| client.role == Role::Loner).unwrap();
    let group = GroupId::shard(world.clients[loner].shard());
    let nodes: Vec<&Node> = world.nodes().collect();
    let leader = nodes.iter().position(|node| node.leads(group)).unwrap();
    let mut voters = nodes[leader].group_status(group).voters;
    voters.remove(&nodes[leader].id());
    let follower = nodes.iter().position(|node| voters.contains_key(&node.id())).unwrap();
    let others: Vec<usize> = (0..nodes.len()).filter(|node| ![leader, follower].contains(node)).collect();
    // Longer than a lease and `closeClientsAfter`.
    let until = now() + Duration::from_secs(10);
    for other in &others {
        world.network.cut((leader, *other), until);
    }
    // The end of the connection still reaches the leader from any node.
    world.clients[loner].leave(false);
    world.run_for(Duration::from_millis(200));
    for other in others {
        for link in [(other, leader), (other, follower), (follower, other)] {
            world.network.cut(link, until);
        }
    }
    world.run_for(until.saturating_sub(now()));
    world.settle();
}

/// Lets a shard's leader give up on an entry and begin again in the same Raft term, and demands that the shard's clock keeps up.
///
/// The entry ends a connection with a delayed will, after the shard was idle. Only one follower's disk works, so a majority
/// answers but nothing is committed. A leader that began with the time from before that entry would be late by the idle time.
pub(crate) fn outwait_an_entry(world: &mut World) {
    let mut late = Client::new(world.clients.len(), Role::Loner, QoS::AtLeastOnce);
    late.will_delay = Duration::from_secs(1);
    let group = GroupId::shard(late.shard());
    world.clients.push(late);
    world.calm_down();
    // A handover would end the idle time.
    await_spread_leaders(world);
    world.run_for(Duration::from_secs(20));
    let follower = world.nodes().position(|node| !node.leads(group)).unwrap();
    let stall = Duration::from_secs(12);
    for (_, machine) in world.machines.iter_mut().enumerate().filter(|(ordinal, _)| *ordinal != follower) {
        machine.stalled_until = now() + stall;
    }
    world.clients.pop().unwrap().leave(false);
    // The 4 s suffice for an election and the delay, but not for the idle time. Then `transient_wills` demands the will.
    world.run_for(stall + Duration::from_secs(4));
    world.settle();
}

/// Puts an older copy of a disk back. No other fault comes in between, since only a node that has heard of the newer disk
/// refuses the copy (docs/adr/0015-outdated-disks.md).
pub(crate) fn roll_a_disk_back(world: &mut World) {
    world.run_for(Duration::from_secs(1));
    let node = rand::random_range(0..world.machines.len());
    let copy = world.machines[node].copy_disk();
    world.run_for(Duration::from_secs(4));
    world.machines[node].roll_back(copy);
    world.run_until("the older disk is refused", |world| !world.machines[node].is_rolled_back);
}

/// Gives one node all three shards, as a rollout can, and waits until the others have got their shares.
pub(crate) fn unbalance_the_leaders(world: &mut World) {
    let first = |world: &World| shards_led(world.machines[0].node().unwrap());
    world.calm_down();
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
    await_spread_leaders(world);
    count("spread leaders");
}

fn shards_led(node: &Node) -> usize {
    node.groups_led().filter_map(GroupId::as_shard).count()
}

/// Runs until no node leads several shards.
pub(crate) fn await_spread_leaders(world: &mut World) {
    world.run_until("the leaders are spread", |world| {
        world.is_whole() && world.nodes().all(|node| shards_led(node) <= 1)
    });
}
