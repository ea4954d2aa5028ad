//! Bounds the time for which a node that has not failed outright holds up the clients of others (docs/adr/0070-partial-failures.md).

use std::time::Duration;

use covey_types::{GroupId, ShardId};
use rand::seq::IteratorRandom as _;

use crate::failover::begin_transfers;
use crate::faults::{Fault, inject, rush};
use crate::history::{count, counted};
use crate::probes::{Probes, Request};
use crate::scheduler::now;
use crate::schedules::hand_over;
use crate::world::{ELECTIONS, SHARDS, World};

/// Name of the count of these schedules.
pub(crate) const STALLS: &str = "stalls with probes";
/// A request that waits for no lease takes less than this.
const PROMPT: Duration = Duration::from_secs(1);
/// Time in which a node notices that it cannot serve all others, and hands its groups over.
const HANDOVER: Duration = Duration::from_secs(4);

pub(crate) fn run(world: &mut World) {
    hang_all_disks(world);
    stop_in_order(world);
    for fault in [Fault::CutPair, Fault::BlockOneCaller, Fault::BlockIngress, Fault::HungDisk] {
        hinder_a_leader(world, fault);
    }
    hang_a_follower_of_meta(world);
    hang_the_leader_of_meta(world);
    delay_the_end_of_an_epoch(world);
    if world.machines.len() == 3 {
        hang_one_of_two_disks(world);
        block_the_only_follower(world);
    } else {
        delay_the_successors_of_a_shard(world);
    }
    count(STALLS);
}

/// No node can lead better than another, so none tries to.
fn hang_all_disks(world: &mut World) {
    choose_a_leader(world);
    let (before, until) = (counted(ELECTIONS), now() + HANDOVER);
    world.machines.iter_mut().for_each(|machine| machine.stalled_until = until);
    rush(world);
    world.run_for(HANDOVER + PROMPT);
    assert_eq!(counted(ELECTIONS), before, "a leader has changed while all disks hung");
}

/// No SUBACK waits for the lease of a node that stops in order and returns.
fn stop_in_order(world: &mut World) {
    world.calm_down();
    let victim = rand::random_range(0..world.machines.len());
    let probes = Probes::new(world, others(world, victim), Request::Subscribe, Duration::from_secs(6));
    rush(world);
    inject(world, Fault::OrderlyStop, (victim, victim), now() + Duration::from_millis(rand::random_range(2000..4000)));
    probes.start();
    let wait = probes.longest_wait(world, Duration::ZERO);
    assert!(wait <= PROMPT, "a SUBACK has waited {wait:?} for a node that has stopped");
}

/// A leader that a majority still follows hands its shards over, before any other node loses its lease.
fn hinder_a_leader(world: &mut World, fault: Fault) {
    let victim = choose_a_leader(world);
    let other = others(world, victim).filter(|node| *node != 0).choose(&mut rand::rng()).unwrap();
    if matches!(fault, Fault::CutPair | Fault::BlockOneCaller) {
        // Otherwise the other node could not renew its lease.
        hand_over(world, GroupId::META, 0);
    }
    let probes = Probes::new(world, others(world, victim), Request::Publish, HANDOVER + PROMPT);
    rush(world);
    let until = now() + Duration::from_secs(10);
    inject(world, fault, (victim, other), until);
    probes.start();
    let wait = probes.longest_wait(world, Duration::ZERO);
    assert!(wait <= HANDOVER, "a publish has waited {wait:?} after {fault:?}");
    assert_eq!(led_besides_meta(world, victim), 0, "the node still leads after {fault:?}");
    world.run_for((until + PROMPT).saturating_sub(now()));
}

/// It holds up the SUBACKs only until it has lost its lease, and gets no other one, not even in its next epoch.
fn hang_a_follower_of_meta(world: &mut World) {
    let (victim, length) = (choose_a_leader(world), Duration::from_secs(20));
    hand_over(world, GroupId::META, 0);
    let probes = Probes::new(world, others(world, victim), Request::Subscribe, length);
    rush(world);
    inject(world, Fault::HungDisk, (victim, victim), now() + length);
    probes.start();
    let wait = probes.longest_wait(world, Duration::from_secs(9));
    assert!(wait <= PROMPT, "a SUBACK has waited {wait:?} for a disk that has been hanging for long");
}

/// It hands meta over when its own lease lapses. As a follower it then holds up the SUBACKs for another lease.
fn hang_the_leader_of_meta(world: &mut World) {
    let (victim, length) = (choose_a_leader(world), Duration::from_secs(25));
    let probes = Probes::new(world, others(world, victim), Request::Subscribe, length);
    rush(world);
    inject(world, Fault::HungDisk, (victim, victim), now() + length);
    probes.start();
    let wait = probes.longest_wait(world, Duration::ZERO);
    tracing::info!(?wait, "longest wait for the leader of meta");
    assert!(wait <= Duration::from_secs(10), "a SUBACK has waited {wait:?} for the disk of meta's leader");
}

/// The other nodes keep their leases while the end of a dead node's epoch waits for their disks.
fn delay_the_end_of_an_epoch(world: &mut World) {
    world.calm_down();
    hand_over(world, GroupId::META, 0);
    // The end is proposed after 9 s, and a lease lasts for 3 s.
    let until = now() + Duration::from_secs(15);
    inject(world, Fault::Kill, (1, 1), until);
    world.run_for(Duration::from_secs(6));
    world.machines.iter_mut().for_each(|machine| machine.stalled_until = until);
    while now() < until {
        assert!(
            others(world, 1).all(|node| world.machines[node].has_lease()),
            "a lease has lapsed during a slow commit of meta"
        );
        world.run_for(PROMPT / 4);
    }
}

/// With one node down, the leader keeps its groups: a successor would need its vote.
fn hang_one_of_two_disks(world: &mut World) {
    let victim = choose_a_leader(world);
    inject(world, Fault::OrderlyStop, (0, 0), now() + 2 * HANDOVER);
    world.run_for(2 * PROMPT);
    let led = led_besides_meta(world, victim);
    inject(world, Fault::HungDisk, (victim, victim), now() + HANDOVER);
    rush(world);
    world.run_for(3 * PROMPT);
    assert_eq!(led_besides_meta(world, victim), led, "a leader has resigned although no other can be elected");
    world.calm_down();
}

/// With one node down, a leader of meta that the other node cannot call keeps its term: that node could not ask for its vote.
fn block_the_only_follower(world: &mut World) {
    hand_over(world, GroupId::META, 1);
    inject(world, Fault::OrderlyStop, (0, 0), now() + 3 * HANDOVER);
    world.run_for(2 * PROMPT);
    let term = |world: &World| world.machines[1].node().unwrap().group_status(GroupId::META).term;
    let before = term(world);
    inject(world, Fault::BlockOneCaller, (1, 2), now() + 2 * HANDOVER);
    world.run_for(2 * HANDOVER);
    assert_eq!(term(world), before, "the leader of meta has resigned although no other can be elected");
    world.calm_down();
}

/// A node that no other can call hands the retained group over, and never learns the result. The voters of its shard are cut from
/// each other at first, so they become successors a little later.
fn delay_the_successors_of_a_shard(world: &mut World) {
    let victim = choose_a_leader(world);
    hand_over(world, GroupId::META, 0);
    let node = |ordinal: usize| world.machines[ordinal].node().unwrap();
    let Some(shard) = ShardId::all(SHARDS).map(GroupId::shard).find(|shard| node(victim).leads(*shard)) else { return };
    let voters: Vec<_> =
        others(world, victim).filter(|other| node(*other).groups_held().any(|group| group == shard)).collect();
    rush(world);
    let began = now();
    inject(world, Fault::BlockIngress, (victim, victim), began + 2 * HANDOVER);
    inject(world, Fault::CutPair, (voters[0], voters[1]), began + Duration::from_millis(2100));
    world.run_until("the shards are handed over", |world| led_besides_meta(world, victim) == 0);
    let wait = now().saturating_sub(began);
    assert!(wait <= HANDOVER + PROMPT, "the handover of a shard has taken {wait:?}");
    world.run_for((2 * HANDOVER + PROMPT).saturating_sub(wait));
}

/// Returns a node other than the first, after giving it all groups in which it votes.
fn choose_a_leader(world: &mut World) -> usize {
    world.calm_down();
    let ordinal = rand::random_range(1..world.machines.len());
    begin_transfers(world, world.machines[ordinal].node().unwrap().id());
    world.run_for(PROMPT);
    ordinal
}

fn led_besides_meta(world: &World, ordinal: usize) -> usize {
    world.machines[ordinal].node().unwrap().groups_led().filter(|group| *group != GroupId::META).count()
}

fn others(world: &World, ordinal: usize) -> impl Iterator<Item = usize> + use<> {
    (0..world.machines.len()).filter(move |other| *other != ordinal)
}
