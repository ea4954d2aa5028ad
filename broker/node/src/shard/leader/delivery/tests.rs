//! Deliveries to one session, step by step.

use std::collections::BTreeMap;

use covey_codec::QoS;
use covey_core::shard::{
    Body, Claim, Enqueue, Entry, Limits, Operation, Options, Outcome, Publication, SenderSeq, Subscription,
    WantRetained,
};
use covey_types::{ConnectionId, NodeEpoch, NodeId};

use super::*;

/// A shard with one session, and the deliveries of its leader.
struct World {
    state: ShardState,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    deliveries: Deliveries,
    owner: OwnerEpoch,
    connections: u64,
    published: u64,
    /// QoS of the messages that are published.
    qos: QoS,
    /// Their body.
    body: Bytes,
}

impl World {
    /// Returns a session that is subscribed and connected with this window.
    fn new(window: u16) -> Self {
        let state = ShardState::default();
        let deliveries = Deliveries::new(&state);
        let mut world = Self {
            state,
            rows: BTreeMap::new(),
            deliveries,
            owner: OwnerEpoch::FIRST,
            connections: 0,
            published: 0,
            qos: QoS::AtLeastOnce,
            body: Bytes::from_static(b"body"),
        };
        assert_eq!(world.connect(window), []);
        let options = Options { qos: QoS::ExactlyOnce, no_local: false, retain_as_published: false, identifier: None };
        let subscriptions = vec![Subscription { filter: "a".into(), options, retained: WantRetained::Never }];
        let owner = world.owner;
        world.apply(Operation::Subscribe { client: "c".into(), owner, subscriptions });
        world
    }

    fn apply(&mut self, operation: Operation) -> Outcome {
        self.state.apply(Entry { time: 0, operations: vec![operation] }, &mut self.rows).remove(0)
    }

    /// Connects the client again and returns what it is sent at once.
    fn connect(&mut self, window: u16) -> Vec<Item> {
        self.connections += 1;
        let claim = Claim {
            client: "c".into(),
            principal: "p".into(),
            node: NodeId::new(1),
            epoch: NodeEpoch::FIRST,
            connection: ConnectionId::new(self.connections),
            clean_start: false,
            expiry: 60,
            will: None,
            limits: Limits { messages: 100_000, bytes: 1 << 30, subscriptions: 1 },
        };
        let Outcome::Claimed(claimed) = self.apply(Operation::Claim(claim)) else { panic!("it is not claimed") };
        self.owner = claimed.owner;
        let held = HeldSession { client: "c".into(), owner: self.owner, window };
        items(self.deliveries.open(1, &Pool::default(), held, &self.state))
    }

    /// Publishes messages and returns what is sent.
    fn publish(&mut self, count: u64, expiry: Option<u32>) -> Vec<Item> {
        for _ in 0..count {
            self.published += 1;
            let (node, number) = (NodeId::new(2), self.published);
            let sender = SenderSeq { node, epoch: NodeEpoch::FIRST, number, floor: number };
            let publication = Publication {
                topic: "a".into(),
                qos: self.qos,
                retain: false,
                publisher: None,
                expiry,
                retained_index: None,
                once: None,
                body: self.body.clone(),
            };
            self.apply(Operation::Enqueue(Enqueue { sender, publication }));
        }
        let (id, _) = self.state.session_of("c").unwrap();
        items(self.deliveries.pump(id, &self.state))
    }

    /// Acknowledges messages and returns what is sent then.
    fn acknowledge(&mut self, sent: &[Item]) -> Vec<Item> {
        let sequences = sent.iter().map(|item| item.sequence).collect();
        items(self.deliveries.acknowledge("c".into(), self.owner, sequences, &self.state))
    }

    /// Restarts the shard, so that no body is in its cache, and connects the client.
    fn restart(&mut self, window: u16) {
        self.state = ShardState::restore(self.rows.clone()).unwrap();
        self.deliveries = Deliveries::new(&self.state);
        assert_eq!(self.connect(window), []);
    }

    /// Does one load. Returns the number of rows that it has read, and what is sent.
    fn load(&mut self) -> (usize, Vec<Item>) {
        let reads = std::cell::Cell::new(0);
        let loaded = self.deliveries.select(&self.state).read(|id| {
            reads.update(|reads| reads + 1);
            self.rows.get(&*ShardState::body_key(id)).map(|row| Body::decode(row).unwrap())
        });
        (reads.get(), items(self.deliveries.on_loaded(&loaded, &self.state)))
    }

    /// Commits the acknowledgements and returns what is sent then.
    fn commit(&mut self) -> Vec<Item> {
        for (client, owner, ranges) in self.deliveries.take_acknowledged() {
            self.apply(Operation::Acknowledge { client, owner, ranges });
        }
        self.publish(0, None)
    }
}

fn items(output: Vec<Output>) -> Vec<Item> {
    let of_frame = |frame| match frame {
        FromShard::Deliver { items, .. } => items,
        other => panic!("{other:?}"),
    };
    output.into_iter().flat_map(|(_, frame)| of_frame(frame)).collect()
}

/// Returns sequence number and DUP flag of each message.
fn flags(sent: &[Item]) -> Vec<(u64, bool)> {
    sent.iter().map(|item| (item.sequence.get(), item.dup)).collect()
}

#[test]
fn dup_is_set_on_what_an_earlier_connection_was_sent_4_3_2_2() {
    let mut world = World::new(2);
    assert_eq!(flags(&world.publish(4, None)), [(0, false), (1, false)]);
    assert_eq!(flags(&world.connect(3)), [(0, true), (1, true), (2, false)]);
    assert_eq!(flags(&world.connect(9)), [(0, true), (1, true), (2, true), (3, false)]);
    // A new leader does not know which of the older messages were sent.
    world.deliveries = Deliveries::new(&world.state);
    assert_eq!(world.publish(1, None), []);
    assert_eq!(flags(&world.connect(9)), [(0, true), (1, true), (2, true), (3, true), (4, false)]);
    world.deliveries.stop("c", world.owner, &world.state);
    assert_eq!(world.publish(1, None), []);
    assert_eq!(flags(&world.connect(9))[4..], [(4, true), (5, false)]);
}

#[test]
fn what_was_sent_is_sent_again_also_if_it_has_expired_4_4_0_1() {
    let mut world = World::new(1);
    let first = world.publish(2, Some(10));
    assert_eq!((first.len(), first[0].expiry), (1, Some(10)));
    world.deliveries.advance(11_000);
    assert_eq!(world.connect(9), [Item { dup: true, expiry: Some(0), ..first[0].clone() }]);
    assert_eq!(world.deliveries.take_expired(), 1, "the other one was not sent");
    world.deliveries = Deliveries::new(&world.state);
    world.deliveries.advance(11_000);
    assert_eq!(world.connect(9), [], "a new leader does not know that it was sent");
}

#[test]
fn what_a_connection_has_not_sent_gets_no_dup_unless_an_earlier_one_has_sent_it() {
    let mut world = World::new(9);
    let take_back =
        |world: &mut World, owner, first| world.deliveries.take_back("c", owner, InboxSeq::new(first), &world.state);
    let (former, _) = (world.owner, world.publish(3, None));
    take_back(&mut world, former, 1);
    assert_eq!(world.publish(1, None), []);
    assert_eq!(flags(&world.connect(2)), [(0, true), (1, false)]);
    take_back(&mut world, former, 0);
    assert_eq!(flags(&world.connect(3)), [(0, true), (1, true), (2, false)], "a late report changes nothing");
    let owner = world.owner;
    take_back(&mut world, owner, 0);
    assert_eq!(flags(&world.connect(3)), [(0, true), (1, true), (2, false)]);
}

#[test]
fn a_pubrel_does_not_wait_for_a_lower_receive_maximum_3_3_4_10() {
    let mut world = World::new(9);
    world.publish(2, None);
    world.qos = QoS::ExactlyOnce;
    let received = world.publish(2, None)[0].sequence;
    world.apply(Operation::Pubrec { client: "c".into(), owner: world.owner, sequence: received });
    let resent = world.connect(1);
    assert_eq!(flags(&resent), [(0, true), (1, true), (2, true)], "the connection holds the second PUBLISH back");
    assert_eq!(resent[2].body, None);
    assert_eq!(world.acknowledge(&resent[..2]), []);
    assert_eq!(flags(&world.acknowledge(&resent[2..])), [(3, true)]);
    world.restart(1);
    assert_eq!(flags(&world.load().1), flags(&resent), "the same with bodies from the disk");
}

#[test]
fn a_long_run_of_expired_messages_is_skipped_over_several_turns() {
    let mut world = World::new(1);
    let first = world.publish(1 + EXPIRED_BUDGET.get() + 10, Some(10));
    assert_eq!(world.publish(1, None), []);
    world.deliveries.advance(11_000);
    assert_eq!(world.acknowledge(&first), []);
    assert_eq!(world.deliveries.take_expired(), EXPIRED_BUDGET.get());
    assert_eq!(flags(&items(world.deliveries.resume(&world.state))), [(EXPIRED_BUDGET.get() + 11, false)]);
    assert_eq!(world.deliveries.take_expired(), 10);
    assert!(!world.deliveries.has_postponed());
}

#[test]
fn a_new_leader_completes_the_expired_qos_2_deliveries_that_may_have_begun_4_3_3_7() {
    let mut world = World { qos: QoS::ExactlyOnce, ..World::new(MAX_WINDOW) };
    let begun = world.publish(200, Some(10));
    world.deliveries = Deliveries::new(&world.state);
    world.deliveries.advance(11_000);
    let again: Vec<_> = begun.into_iter().map(|item| Item { dup: true, expiry: Some(0), ..item }).collect();
    assert_eq!(world.connect(MAX_WINDOW), again);
    assert_eq!(world.acknowledge(&again), []);
    assert_eq!(world.deliveries.take_expired(), 72, "these were behind the window");
}

#[test]
fn a_packet_id_of_a_durable_session_is_not_used_again_before_it_is_acknowledged_2_2_1_4() {
    let mut world = World::new(100);
    let kept = world.publish(1, None);
    let mut last = 0;
    while last + 1 < PACKET_IDS.get() {
        let sent = world.publish(99, None);
        last = sent.last().unwrap().sequence.get();
        assert_eq!(world.acknowledge(&sent), []);
    }
    assert_eq!(last + 1, PACKET_IDS.get(), "the next one has the packet id of the first");
    assert_eq!(world.publish(1, None), []);
    assert_eq!(world.acknowledge(&kept), [], "a new leader would still send the first");
    assert_eq!(flags(&world.commit())[0], (PACKET_IDS.get(), false));
}

#[test]
fn deliveries_go_on_behind_more_expired_messages_than_there_are_packet_ids() {
    let mut world = World::new(1);
    world.deliveries.advance(11_000);
    assert_eq!(world.publish(PACKET_IDS.get(), Some(10)), []);
    assert_eq!(world.publish(1, None), []);
    while world.deliveries.has_postponed() {
        assert_eq!(items(world.deliveries.resume(&world.state)), []);
    }
    assert_eq!(flags(&world.commit()), [(PACKET_IDS.get(), false)]);
}

#[test]
fn an_expired_qos_2_delivery_that_the_current_connection_may_have_begun_is_left_to_its_node_4_3_3_7() {
    for is_new_leader in [false, true] {
        let mut world = World { qos: QoS::ExactlyOnce, ..World::new(MAX_WINDOW) };
        let begun = world.publish(200, Some(10));
        world.deliveries.drop_link(1);
        if is_new_leader {
            world.deliveries = Deliveries::new(&world.state);
        }
        world.deliveries.advance(11_000);
        let held = HeldSession { client: "c".into(), owner: world.owner, window: MAX_WINDOW };
        let again: Vec<_> = begun.into_iter().map(|item| Item { dup: false, expiry: Some(0), ..item }).collect();
        assert_eq!(items(world.deliveries.open(2, &Pool::default(), held, &world.state)), again);
        assert!(!world.deliveries.has_acknowledged());
        assert_eq!(world.acknowledge(&again), []);
        assert_eq!(world.deliveries.take_expired(), 72, "these were behind the window");
    }
}

#[test]
fn a_qos_2_delivery_begins_only_among_those_that_a_new_leader_would_complete_4_3_3_10() {
    for (expired, is_sent_at_once) in [(MAX_WINDOW - 1, true), (MAX_WINDOW, false), (1000, false)] {
        let mut world = World { qos: QoS::ExactlyOnce, ..World::new(MAX_WINDOW) };
        // They arrive at time 0.
        world.deliveries.advance(11_000);
        assert_eq!(world.publish(expired.into(), Some(10)), []);
        let (at_once, later) = (world.publish(1, Some(60)), world.commit());
        assert_eq!((at_once.len(), later.len()), if is_sent_at_once { (1, 0) } else { (0, 1) }, "{expired}");
    }
}

#[test]
fn qos_2_messages_that_have_expired_are_forgotten_with_their_removal() {
    let mut world = World { qos: QoS::ExactlyOnce, ..World::new(MAX_WINDOW) };
    world.publish(1000, Some(0));
    world.commit();
    assert!(world.deliveries.sessions.values().all(|outgoing| outgoing.unreceived.is_empty()));
}

#[test]
fn only_the_deliveries_to_the_owner_that_has_lost_its_session_end() {
    let mut world = World::new(9);
    world.publish(1, None);
    let (id, former) = (world.state.session_of("c").unwrap().0, world.owner);
    world.connect(9);
    world.deliveries.close(id, "c", former);
    assert!(world.deliveries.link_of(id).is_some(), "a later connection has it");
    world.deliveries.close(id, "c", world.owner);
    assert!(world.deliveries.link_of(id).is_none());
}

#[test]
fn no_more_is_read_from_the_disk_than_the_link_takes() {
    let mut world = World { body: vec![0; 3 << 20].into(), ..World::new(9) };
    world.publish(4, None);
    world.restart(9);
    let mut on_link = Vec::new();
    for _ in 0..3 {
        let (reads, sent) = world.load();
        assert_eq!((reads, sent.len()), (1, 1));
        assert_eq!(world.acknowledge(&sent), []);
        on_link.push(sent);
    }
    assert_eq!(world.deliveries.resume(&world.state).len(), 0);
    assert!(!world.deliveries.has_unloaded());
    drop(on_link);
    assert_eq!(world.deliveries.resume(&world.state).len(), 0);
    assert_eq!(flags(&world.load().1), [(3, true)]);
    assert!(!world.deliveries.has_postponed() && !world.deliveries.has_unloaded());
}

#[test]
fn a_load_has_what_the_window_of_the_client_takes_and_waits_until_its_link_takes_all_of_it() {
    let mut world = World::new(1);
    world.publish(100, None);
    world.restart(9);
    let (reads, sent) = world.load();
    assert_eq!((reads, sent.len()), (9, 9));
    assert_eq!(world.acknowledge(&sent[..2]), []);
    let window = world.deliveries.read_windows[&1].clone();
    let on_link = window.charge(9 << 20);
    assert_eq!(world.load(), (0, vec![]));
    drop(on_link);
    assert_eq!(world.deliveries.resume(&world.state).len(), 0);
    // Sessions behind it in the turn fill the window from the cache.
    let _on_link = window.charge(8 << 20);
    let (reads, sent) = world.load();
    assert_eq!((reads, flags(&sent)), (2, vec![(9, true), (10, true)]));
}

#[test]
fn loads_grow_while_they_find_expired_messages() {
    let mut world = World::new(1);
    world.publish(1000, Some(10));
    world.publish(1, None);
    world.restart(1);
    world.deliveries.advance(11_000);
    let reads = std::iter::from_fn(|| world.deliveries.has_unloaded().then(|| world.load().0));
    assert_eq!(reads.collect::<Vec<_>>(), [1, 3, 7, 15, 31, 63, 127, 255, 499]);
    assert_eq!(world.deliveries.take_expired(), 1000);
}

#[test]
fn a_body_without_a_row_is_read_again_only_after_a_pause() {
    let mut world = World::new(1);
    world.publish(1, None);
    world.restart(1);
    let rows = std::mem::take(&mut world.rows);
    assert_eq!(world.load(), (1, vec![]));
    assert!(world.deliveries.has_postponed() && !world.deliveries.has_unloaded());
    world.rows = rows;
    assert_eq!(world.deliveries.resume(&world.state).len(), 0);
    assert_eq!(flags(&world.load().1), [(0, true)]);
}

#[test]
fn a_window_bounds_the_small_messages_that_wait_for_a_link_also_if_they_are_from_the_cache() {
    let mut world = World::new(9);
    world.publish(1, None);
    let (session, window) = (world.state.session_of("c").unwrap().1, window());
    let (sequence, slot) = session.inbox.from(InboxSeq::FIRST).next().unwrap();
    let read = |_| item(sequence, &slot, Sent::No, 0, &world.state, &Loaded::default(), &window).ok();
    let on_link: Vec<_> = (0..100_000).map_while(read).collect();
    assert_eq!(on_link.len(), (8 << 20) / 1028 + 1);
}

#[test]
fn numbers_become_ranges() {
    let merged = ranges(&[1, 2, 2, 3, 7, 9, 10].map(InboxSeq::new));
    let merged: Vec<_> = merged.iter().map(|(low, high)| (low.get(), high.get())).collect();
    assert_eq!(merged, [(1, 3), (7, 7), (9, 10)]);
    assert_eq!(ranges(&[]), []);
}

#[test]
fn the_acknowledgements_of_a_backlog_are_committed_in_parts() {
    let mut world = World::new(100);
    let mut sent = world.publish(10_000, None);
    while !sent.is_empty() {
        sent = world.acknowledge(&sent);
    }
    let parts: Vec<_> = world.deliveries.take_acknowledged().flat_map(|(.., ranges)| ranges).collect();
    let range = |(low, high)| (InboxSeq::new(low), InboxSeq::new(high));
    assert_eq!(parts, [(0, 4095), (4096, 8191), (8192, 9999)].map(range));
}

/// The leader can look at an inbox before it has handled the effects of all applied entries.
#[test]
fn nothing_is_sent_to_a_connection_whose_end_is_applied() {
    let mut world = World::new(10);
    world.apply(Operation::NodeDown { node: NodeId::new(1), epoch: NodeEpoch::FIRST });
    // The body of a message for an offline session is not kept in memory.
    world.publish(1, None);
    let (_, sent) = world.load();
    assert_eq!(flags(&sent), [], "the next connection would get it without DUP");
}
