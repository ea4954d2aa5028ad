//! Which member gets which message of a share.

mod reports;

use bytes::Bytes;
use covey_codec::QoS;
use covey_core::shard::{Body, Enqueue, Entry, Join, Limits, Operation, Publication, SenderSeq};
use covey_types::{NodeEpoch, NodeId};

use super::*;
use crate::shard::leader::bodies::charge_texts;
use crate::shard::wire::FromShard;
use crate::window::{WINDOW_BYTES, window};

const SHARE: &str = "$share/g/a";

/// A shard with one share, and the leader's side of it.
struct World {
    state: ShardState,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    shares: Shares,
    published: u64,
}

impl World {
    /// Returns a share whose members, with these options, have joined in this order.
    fn new(members: &[(&str, Options)]) -> Self {
        let state = ShardState::default();
        let shares = Shares::new(&state);
        let mut world = Self { state, rows: BTreeMap::new(), shares, published: 0 };
        for (client, options) in members {
            world.join(client, *options);
        }
        world
    }

    fn join(&mut self, client: &str, options: Options) {
        self.apply(Operation::Join(Join {
            share: SHARE.into(),
            client: client.into(),
            owner: OwnerEpoch::FIRST,
            bound_to: None,
            options,
            limits: Limits { messages: 2000, bytes: 1 << 24, subscriptions: 10 },
        }));
        self.shares.on_join(SHARE, client, &self.state);
    }

    fn apply(&mut self, operation: Operation) {
        self.state.apply(Entry { time: 0, operations: vec![operation] }, &mut self.rows);
        self.shares.touch(self.id());
    }

    fn id(&self) -> ShareId {
        self.state.share_of(SHARE).unwrap().0
    }

    fn publish(&mut self, count: u64) {
        for _ in 0..count {
            self.published += 1;
            let sender = SenderSeq {
                node: NodeId::new(1),
                epoch: NodeEpoch::FIRST,
                number: self.published,
                floor: self.published,
            };
            let publication = Publication {
                topic: "a".into(),
                qos: QoS::AtLeastOnce,
                retain: true,
                publisher: None,
                expiry: None,
                retained_index: None,
                once: None,
                body: Bytes::from_static(b"body"),
            };
            self.apply(Operation::Enqueue(Enqueue { sender, publication }));
        }
    }

    /// Connects a member over the link with this number. `has` are messages of a former leader.
    fn open(&mut self, client: &str, link: LinkId, window: u16, has: &[u64]) {
        let unacknowledged = has.iter().copied().map(InboxSeq::new).collect();
        let (share, client, owner) = (SHARE.into(), client.into(), OwnerEpoch::FIRST);
        let number = Some(self.id());
        self.shares.open(
            link,
            &Pool::default(),
            HeldMember { share, client, owner, window, number, unacknowledged },
            &self.state,
        );
    }

    fn acknowledge(&mut self, client: &str, sequence: u64) {
        self.shares.acknowledge(self.id(), client, &[InboxSeq::new(sequence)]);
    }

    /// Returns what is handed out now: member, sequence number, DUP.
    fn hand_out(&mut self) -> Vec<(String, u64, bool)> {
        let read = |_, sequence, slot: &Slot, dup, _| {
            let (qos, retain) = (slot.qos, slot.retain);
            Ok(Some(Item { sequence, qos, dup, retain, identifiers: vec![], expiry: None, body: Some(Bytes::new()) }))
        };
        let handed = self.shares.hand_out(&self.state, read);
        let deliveries = handed.output.into_iter().map(|(_, frame)| match frame {
            FromShard::DeliverShared(delivery) => delivery,
            other => panic!("{other:?}"),
        });
        let mut all: Vec<_> = deliveries
            .flat_map(|delivery| {
                let client = delivery.client.to_string();
                delivery.items.into_iter().map(move |item| (client.clone(), item.sequence.get(), item.dup))
            })
            .collect();
        all.sort_by_key(|(_, sequence, _)| *sequence);
        all
    }
}

fn options(qos: QoS) -> Options {
    Options { qos, no_local: false, retain_as_published: false, identifier: None }
}

fn members() -> [(&'static str, Options); 2] {
    ["one", "two"].map(|client| (client, options(QoS::AtLeastOnce)))
}

fn to(client: &str, sequence: u64, dup: bool) -> (String, u64, bool) {
    (client.to_owned(), sequence, dup)
}

#[test]
fn members_with_room_take_turns() {
    let mut world = World::new(&members());
    world.open("one", 1, 2, &[]);
    world.open("two", 2, 3, &[]);
    world.publish(6);
    let expected =
        [to("one", 0, false), to("two", 1, false), to("one", 2, false), to("two", 3, false), to("two", 4, false)];
    assert_eq!(world.hand_out(), expected, "the windows are 2 and 3");
    world.acknowledge("one", 2);
    assert_eq!(world.hand_out(), [to("one", 5, false)]);
}

#[test]
fn what_a_member_did_not_acknowledge_goes_first_to_another_one() {
    let mut world = World::new(&members());
    world.open("one", 1, 2, &[]);
    world.publish(3);
    assert_eq!(world.hand_out(), [to("one", 0, false), to("one", 1, false)]);
    world.acknowledge("one", 0);
    world.shares.close(SHARE, "one", OwnerEpoch::FIRST, &world.state);
    world.open("two", 2, 9, &[]);
    // The removal of message 0 is not applied yet: it is still in the inbox.
    assert_eq!(world.hand_out(), [to("two", 1, true), to("two", 2, false)]);
}

#[test]
fn members_that_come_and_go_leave_nothing_behind() {
    let mut world = World::new(&members());
    world.open("one", 1, 9, &[]);
    for link in 2..1000 {
        world.open("two", link, 9, &[]);
        world.shares.drop_link(link);
    }
    let id = world.id();
    assert!(world.shares.handouts[&id].turn.len() < 30);
}

#[test]
fn messages_that_came_back_are_forgotten_when_they_expire_without_a_connected_member() {
    let mut world = World::new(&members());
    world.open("one", 1, 9, &[]);
    world.publish(3);
    assert_eq!(world.hand_out().len(), 3);
    world.shares.drop_link(1);
    let (share, sequences) = (world.id(), [0, 2].map(InboxSeq::new).into());
    world.shares.on_expired(&[Operation::AcknowledgeShared { share, client: "".into(), sequences }]);
    assert_eq!(world.shares.handouts[&share].returned, [InboxSeq::new(1)].into());
}

#[test]
fn a_share_releases_the_room_of_members_that_have_left_together() {
    let mut world = World::new(&members());
    world.open("one", 1, 9, &[]);
    for client in (0..200).map(|number| number.to_string()) {
        world.join(&client, members()[0].1);
        world.open(&client, 2, 9, &[]);
    }
    world.shares.drop_link(2);
    let handout = &world.shares.handouts[&world.id()];
    let capacities = [handout.takers.capacity(), handout.turn.capacity(), world.shares.opened[SHARE].capacity()];
    assert!(capacities.iter().all(|capacity| *capacity <= 8), "{capacities:?}");
    world.publish(1);
    assert_eq!(world.hand_out(), [("one".to_owned(), 0, false)]);
}

#[test]
fn a_connection_that_overtakes_its_join_gets_messages_unless_it_has_ended() {
    let mut world = World::new(&members());
    for (client, link) in [("stays", 1), ("closes", 1), ("unlinked", 2)] {
        world.open(client, link, 9, &[]);
    }
    world.shares.close(SHARE, "closes", OwnerEpoch::FIRST, &world.state);
    world.shares.drop_link(2);
    assert_eq!(world.shares.opened[SHARE].len(), 1);
    for client in ["stays", "closes", "unlinked"] {
        world.join(client, options(QoS::AtLeastOnce));
    }
    world.publish(2);
    assert_eq!(world.hand_out(), [to("stays", 0, false), to("stays", 1, false)]);
    world.shares.close(SHARE, "stays", OwnerEpoch::FIRST, &world.state);
    assert!(world.shares.opened.is_empty());
}

/// A former connection has sent UNSUBSCRIBE and SUBSCRIBE, and their `Leave` and `Join` come late.
#[test]
fn a_connection_that_overtakes_a_leave_and_a_join_gets_messages() {
    // The only member takes the share with it. One of two loses its turn.
    for count in [1, 2] {
        let mut world = World::new(&members()[..count]);
        world.open("one", 1, 9, &[]);
        let leave = Operation::Leave { share: SHARE.into(), client: "one".into(), owner: OwnerEpoch::FIRST };
        world.state.apply(Entry { time: 0, operations: vec![leave] }, &mut BTreeMap::new());
        assert_eq!(world.hand_out(), []);
        world.join("one", options(QoS::AtLeastOnce));
        world.publish(1);
        assert_eq!(world.hand_out(), [to("one", 0, false)], "{count} members");
    }
}

fn empty_item(sequence: InboxSeq, slot: &Slot, dup: bool) -> Item {
    Item { sequence, qos: slot.qos, dup, retain: slot.retain, identifiers: vec![], expiry: None, body: None }
}

#[test]
fn a_link_without_room_holds_up_only_its_own_members_and_they_keep_their_turn() {
    let mut world = World::new(&members());
    world.open("one", 1, 9, &[]);
    world.open("two", 2, 3, &[]);
    world.publish(4);
    let read = |link, sequence, slot: &Slot, dup, _| {
        if link == 1 { Err(Wait::Retry) } else { Ok(Some(empty_item(sequence, slot, dup))) }
    };
    let output = world.shares.hand_out(&world.state, read).output;
    assert!(
        matches!(&output[..], [(2, FromShard::DeliverShared(delivery))] if delivery.items.len() == 3),
        "{output:?}"
    );
    assert!(!world.shares.is_due() && world.shares.has_postponed());
    world.shares.resume();
    assert_eq!(world.hand_out(), [to("one", 3, false)]);
}

#[test]
fn a_share_looks_at_few_of_the_members_that_cannot_get_its_message_and_reaches_the_others_in_later_turns() {
    let mut world = World::new(&[]);
    for number in 0..=1000 {
        world.join(&number.to_string(), options(QoS::AtLeastOnce));
        world.open(&number.to_string(), 1 + number / 1000, 3, &[]);
    }
    world.publish(9);
    let mut attempt = |wait| {
        let looks = std::cell::Cell::new(0);
        let read = |link, sequence, slot: &Slot, dup, _| {
            looks.update(|looks| looks + 1);
            if link == 1 { Err(wait) } else { Ok(Some(empty_item(sequence, slot, dup))) }
        };
        world.shares.touch(world.id());
        let sent = world.shares.hand_out(&world.state, read).output.into_iter().map(|(_, frame)| match frame {
            FromShard::DeliverShared(delivery) => delivery.items.len(),
            other => panic!("{other:?}"),
        });
        (looks.get(), sent.sum::<usize>())
    };
    assert_eq!(attempt(Wait::Load), (1, 0));
    assert_eq!([Wait::Retry; 4].map(attempt), [(256, 0), (256, 0), (256, 0), (259, 3)]);
}

#[test]
fn a_load_has_the_next_messages_for_the_members_whose_links_have_room() {
    let mut world = World::new(&members());
    world.open("one", 1, 2, &[]);
    world.publish(99);
    assert_eq!(world.hand_out().len(), 2);
    world.shares.close(SHARE, "one", OwnerEpoch::FIRST, &world.state);
    world.open("one", 1, 9, &[3]);
    world.open("two", 2, 4, &[]);
    world.state = ShardState::restore(world.rows.clone()).unwrap();
    assert!(
        world.shares.hand_out(&world.state, |_, _: InboxSeq, _: &Slot, _: bool, _| Err(Wait::Load)).output.is_empty()
    );
    assert!(world.shares.has_unloaded() && !world.shares.has_postponed());

    let windows = [window(), window()];
    let _on_link = windows[0].charge(2 * WINDOW_BYTES.get());
    let load = world.shares.select(&world.state, |link| windows.get(usize::try_from(link).unwrap() - 1));
    let loaded = load.read(|id| world.rows.get(&*ShardState::body_key(id)).map(|row| Body::decode(row).unwrap()));
    let slots = world.state.share(world.id()).unwrap().inbox.from(InboxSeq::FIRST);
    let read = slots.filter(|(_, slot)| loaded.body(slot.body, &world.state).is_ok());
    assert_eq!(read.map(|(sequence, _)| sequence.get()).collect::<Vec<_>>(), [0, 1, 2, 4]);
}

/// Serves two shares three times over a link that has room for one message each time. `window` is that of their member.
fn expect_served_in_turn(window: u16) {
    let (mut world, other) = (World::new(&members()), "$share/other/a");
    let (client, owner, options) = ("one".into(), OwnerEpoch::FIRST, options(QoS::AtLeastOnce));
    let limits = Limits { messages: 100, bytes: 1 << 20, subscriptions: 10 };
    world.apply(Operation::Join(Join { share: other.into(), client, owner, bound_to: None, options, limits }));
    world.publish(9);
    for share in [SHARE, other] {
        let (share, client, unacknowledged) = (share.into(), "one".into(), BTreeSet::new());
        world.shares.open(
            1,
            &Pool::default(),
            HeldMember { share, client, owner, window, number: None, unacknowledged },
            &world.state,
        );
    }
    let served = [(); 3].map(|()| {
        let has_room = std::cell::Cell::new(true);
        let read = |_, sequence, slot: &Slot, dup, _| {
            has_room.take().then(|| Some(empty_item(sequence, slot, dup))).ok_or(Wait::Retry)
        };
        world.shares.resume();
        let output = world.shares.hand_out(&world.state, read).output;
        let [(_, FromShard::DeliverShared(delivery))] = &output[..] else { panic!("{output:?}") };
        world.shares.acknowledge(delivery.number, "one", &[delivery.items[0].sequence]);
        delivery.share.to_string()
    });
    assert_eq!(served, [SHARE, other, SHARE]);
}

#[test]
fn shares_get_the_room_of_a_link_in_turn() {
    expect_served_in_turn(9);
}

#[test]
fn a_share_that_takes_just_the_room_of_a_link_does_not_keep_it_from_the_next_one() {
    expect_served_in_turn(1);
}

#[test]
fn a_backlog_of_expired_messages_is_read_in_several_turns() {
    let mut world = World::new(&members());
    world.open("one", 1, 9, &[]);
    world.publish(EXPIRED_PER_TURN as u64 + 1);
    for (count, is_postponed) in [(EXPIRED_PER_TURN, true), (1, false)] {
        let handed = world.shares.hand_out(&world.state, |_, _: InboxSeq, _: &Slot, _: bool, _| Ok(None));
        assert_eq!(handed.expired[&world.id()].len(), count);
        assert!(!world.shares.is_due(), "the turn ends");
        assert_eq!(world.shares.has_postponed(), is_postponed);
        world.shares.resume();
    }
}

#[test]
fn each_member_has_its_own_options() {
    let wanted = Options { identifier: Some(7), retain_as_published: true, ..options(QoS::AtMostOnce) };
    let mut world = World::new(&[("one", options(QoS::AtLeastOnce)), ("two", wanted)]);
    world.open("one", 1, 9, &[]);
    world.open("two", 2, 9, &[]);
    world.publish(2);
    let read = |_, sequence, slot: &Slot, dup, _| {
        let (qos, retain) = (slot.qos, slot.retain);
        Ok(Some(Item { sequence, qos, dup, retain, identifiers: vec![], expiry: None, body: None }))
    };
    let mut found = Vec::new();
    for (_, frame) in world.shares.hand_out(&world.state, read).output {
        let FromShard::DeliverShared(delivery) = frame else { panic!("{frame:?}") };
        found.extend(delivery.items.into_iter().map(|item| (item.qos, item.retain, item.identifiers)));
    }
    assert_eq!(found, [(QoS::AtLeastOnce, false, vec![]), (QoS::AtMostOnce, true, vec![7])]);
}

#[test]
fn a_message_from_a_former_leader_waits_for_a_node_whose_link_has_ended() {
    let mut world = World::new(&members());
    world.publish(3);
    world.shares = Shares::new(&world.state);
    world.open("one", 1, 1, &[0]);
    world.open("two", 2, 1, &[1]);
    world.shares.end_reports(&world.state);
    assert_eq!(world.hand_out(), []);
    world.shares.drop_link(1);
    world.acknowledge("two", 1);
    assert_eq!(world.hand_out(), [to("two", 2, true)], "the member may still work on message 0");
    world.acknowledge("two", 2);
    world.shares.end_reports(&world.state);
    assert_eq!(world.hand_out(), [to("two", 0, true)]);
    world.acknowledge("two", 0);
    assert_eq!(world.hand_out(), []);
}

#[test]
fn a_share_is_offline_while_no_member_is_connected_or_may_be_reported() {
    type Step = fn(&mut World);
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    let mut world = World::new(&[("one", options)]);
    let steps: [(&str, Step, bool); 6] = [
        ("no member has connected", |_| {}, true),
        ("one has", |world| world.open("one", 1, 1, &[]), false),
        ("its link has ended", |world| world.shares.drop_link(1), false),
        ("its node has not reported it", |world| world.shares.end_reports(&world.state), true),
        ("another leader begins", |world| world.shares = Shares::new(&world.state), false),
        ("no node has reported it", |world| world.shares.end_reports(&world.state), true),
    ];
    for (what, step, is_offline) in steps {
        step(&mut world);
        assert_eq!(world.shares.is_offline(world.id()), is_offline, "{what}");
    }
}

#[test]
fn long_texts_count_in_the_window_before_the_next_member_is_served() {
    let (mut world, window) = (World::new(&[]), window());
    for client in (0..3).map(|number| format!("{number:0990}")) {
        world.join(&client, options(QoS::AtLeastOnce));
        world.open(&client, 1, 9, &[]);
    }
    world.publish(5);
    let used = std::cell::RefCell::new(Vec::new());
    let read = |_, sequence, slot: &Slot, dup, texts| {
        used.borrow_mut().push(window.used());
        Ok(Some(charge_texts(Item { body: Some("body".into()), ..empty_item(sequence, slot, dup) }, texts, &window)))
    };
    drop(world.shares.hand_out(&world.state, read));
    assert_eq!((used.take(), window.used()), (vec![0, 1000, 2000, 3000, 3000], 0));
}
