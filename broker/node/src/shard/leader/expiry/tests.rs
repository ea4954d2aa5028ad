//! Tests of the search, on a shard whose rows are in a map.

use std::collections::BTreeMap;

use bytes::Bytes;
use covey_codec::QoS;
use covey_core::shard::{
    Body, Claim, End, Enqueue, Entry, Limits, Options, Publication, QueueLimits, SenderSeq, Subscription, WantRetained,
};
use covey_types::{ConnectionId, NodeEpoch, NodeId};

use super::*;

#[derive(Default)]
struct Disk {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    reads: Cell<usize>,
    bytes_read: Cell<usize>,
}

impl Disk {
    /// Does one turn with its load, and returns the operations.
    fn search(&self, expiry: &mut Expiry, state: &ShardState, sent: &SentMessages, now: u64) -> Vec<Operation> {
        let shares = Shares::default();
        let (mut operations, load) = expiry.search(state, sent, &shares, now, false);
        let loaded = load.read(|id| {
            self.reads.set(self.reads.get() + 1);
            let row = self.rows.get(&*ShardState::body_key(id))?;
            self.bytes_read.update(|bytes| bytes + row.len());
            Some(Body::decode(row).unwrap())
        });
        operations.extend(expiry.on_loaded(&loaded, state, sent, &shares, now));
        operations
    }
}

fn enqueue(number: u64, qos: QoS, expiry: Option<u32>, bytes: usize) -> Operation {
    let (publisher, retained_index, once) = Default::default();
    let body = Bytes::from(vec![0; bytes]);
    let publication =
        Publication { topic: "a".into(), qos, retain: false, publisher, expiry, retained_index, once, body };
    let sender = SenderSeq { node: NodeId::new(1), epoch: NodeEpoch::FIRST, number, floor: number };
    Operation::Enqueue(Enqueue { sender, publication })
}

/// Returns the operations that open the `number`th session of a shard, whose inbox takes this many messages.
fn subscribed(name: &str, qos: QoS, messages: u32, number: u64) -> [Operation; 2] {
    let (node, epoch, owner) = (NodeId::new(1), NodeEpoch::FIRST, OwnerEpoch::new(number));
    let limits = Limits { messages, bytes: 1 << 30, subscriptions: 1 };
    let (client, principal, connection) = (name.into(), "p".into(), ConnectionId::new(number));
    let claim =
        Claim { client, principal, node, epoch, connection, clean_start: false, expiry: 600, will: None, limits };
    let options = Options { qos, no_local: false, retain_as_published: false, identifier: None };
    let subscriptions = vec![Subscription { filter: "a".into(), options, retained: WantRetained::Never }];
    [Operation::Claim(claim), Operation::Subscribe { client: name.into(), owner, subscriptions }]
}

fn end(name: &str, number: u64) -> Operation {
    Operation::End(End { client: name.into(), owner: OwnerEpoch::new(number), expiry: None, drop_will: true })
}

/// Returns a shard after a restart, with an offline session whose inbox is full of messages with these expiries.
fn full(qos: QoS, expiries: &[Option<u32>]) -> (ShardState, Disk) {
    offline(qos, expiries.len().try_into().unwrap(), expiries)
}

/// The same with an inbox that takes this many messages.
fn offline(qos: QoS, messages: u32, expiries: &[Option<u32>]) -> (ShardState, Disk) {
    let mut operations = subscribed("c", qos, messages, 1).to_vec();
    operations.extend((1..).zip(expiries).map(|(number, expiry)| enqueue(number, qos, *expiry, 0)));
    operations.push(end("c", 1));
    let mut disk = Disk::default();
    ShardState::default().apply(Entry { time: 0, operations }, &mut disk.rows);
    (ShardState::restore(disk.rows.clone()).unwrap(), disk)
}

#[test]
fn expired_messages_are_found_anywhere_in_an_inbox_never_early_and_within_a_budget() {
    let (mut state, mut disk) = full(QoS::AtLeastOnce, &[Some(10), None, Some(20), None].repeat(750));
    let (mut expiry, sent) = (Expiry::default(), SentMessages::new(&state));
    for (time, left) in [(9999, 3000), (10_000, 2250), (20_000, 1500)] {
        for turn in 0..6 {
            let operations = disk.search(&mut expiry, &state, &sent, time);
            assert!(disk.reads.take() <= if turn < 5 { 1024 } else { 0 }, "{time}, {turn}");
            state.apply(Entry { time, operations }, &mut disk.rows);
        }
        assert_eq!(state.session(1).unwrap().inbox.len(), left, "{time}");
    }
}

#[test]
fn a_large_message_at_the_head_of_an_inbox_does_not_stop_the_search() {
    let (mut state, mut disk) = offline(QoS::AtLeastOnce, 4, &[]);
    let (mut expiry, sent) = (Expiry::default(), SentMessages::new(&state));
    let messages = [(0, None, 5 << 20), (0, Some(10), 0), (10_000, None, 0)];
    for (number, (time, interval, bytes)) in (1..).zip(messages) {
        let mut operations = vec![enqueue(number, QoS::AtLeastOnce, interval, bytes)];
        for _ in 0..10 {
            state.apply(Entry { time, operations }, &mut disk.rows);
            operations = disk.search(&mut expiry, &state, &sent, time);
        }
    }
    assert_eq!(state.session(1).unwrap().inbox.len(), 2);
}

#[test]
fn a_turn_does_not_load_the_large_messages_of_many_inboxes() {
    let (mut state, mut disk) = (ShardState::default(), Disk::default());
    let clients: Vec<_> = (0..8).map(|number| number.to_string()).collect();
    let mut operations = Vec::new();
    for (client, number) in clients.iter().zip(1..) {
        // The inboxes before it are full, so each has a large message of its own.
        operations.extend(subscribed(client, QoS::AtLeastOnce, 2, number));
        operations.push(enqueue(2 * number - 1, QoS::AtLeastOnce, None, 5 << 20));
        operations.extend([enqueue(2 * number, QoS::AtLeastOnce, Some(10), 0), end(client, number)]);
    }
    state.apply(Entry { time: 0, operations }, &mut disk.rows);
    let mut state = ShardState::restore(disk.rows.clone()).unwrap();
    let (mut expiry, sent) = (Expiry::default(), SentMessages::new(&state));
    for time in [[0; 20], [10_000; 20]].concat() {
        let operations = disk.search(&mut expiry, &state, &sent, time);
        assert!(disk.bytes_read.take() < 6 << 20, "{time}");
        state.apply(Entry { time, operations }, &mut disk.rows);
    }
    assert!(state.sessions().map(|(_, session)| session.inbox.len()).eq([1; 8]));
}

#[test]
fn a_short_inbox_is_searched_only_while_the_queues_are_near_their_memory_limit() {
    let (mut state, mut disk) = offline(QoS::AtLeastOnce, 100, &[Some(1); 2]);
    let (sent, bytes) = (SentMessages::new(&state), state.index_bytes());
    for (backlogs, found) in [(2 * bytes, 0), (bytes + bytes / 20, 1), (0, 1)] {
        let operations = vec![Operation::LimitQueues(QueueLimits { backlogs, all: 4 * bytes })];
        state.apply(Entry { time: 1000, operations }, &mut disk.rows);
        assert_eq!(disk.search(&mut Expiry::default(), &state, &sent, 1000).len(), found, "{backlogs}");
    }
}

#[test]
fn messages_that_were_sent_cost_their_decoding_once() {
    let (state, _) = full(QoS::AtLeastOnce, &[Some(1); 100]);
    let mut sent = SentMessages::new(&state);
    sent.note(1, InboxSeq::new(100), &state);
    let (mut turn, mut pass) = (
        Turn {
            state: &state,
            loaded: &Loaded::default(),
            sent: &sent,
            now: 1000,
            budget: BUDGET,
            overdrawn: 0,
            load: None,
        },
        Pass::new(None),
    );
    let costs = [(); 2].map(|()| {
        let decoded = Cell::new(0);
        assert_eq!(turn.search(1, Offline::Session(state.session(1).unwrap()), &mut pass, &decoded), []);
        decoded.get()
    });
    assert_eq!(costs, [200, 0]);
}

#[test]
fn an_expired_message_that_was_sent_keeps_its_place() {
    let (state, disk) = full(QoS::AtLeastOnce, &[Some(1); 2]);
    let mut sent = SentMessages::new(&state);
    sent.note(1, InboxSeq::new(1), &state);
    let expected = Operation::DropExpired { session: 1, owner: OwnerEpoch::FIRST, sequences: vec![InboxSeq::new(1)] };
    assert_eq!(disk.search(&mut Expiry::default(), &state, &sent, 1000), [expected]);
    let (state, disk) = full(QoS::ExactlyOnce, &[Some(1); 129]);
    let of_new_leader = SentMessages::new(&state);
    let expected = Operation::DropExpired { session: 1, owner: OwnerEpoch::FIRST, sequences: vec![InboxSeq::new(128)] };
    assert_eq!(disk.search(&mut Expiry::default(), &state, &of_new_leader, 1000), [expected]);
}

/// A shard whose offline sessions have room for two messages, and its search.
#[derive(Default)]
struct Fleet {
    state: ShardState,
    disk: Disk,
    expiry: Expiry,
}

impl Fleet {
    fn apply(&mut self, operations: Vec<Operation>) {
        self.state.apply(Entry { time: 0, operations }, &mut self.disk.rows);
    }

    /// Adds sessions, which subscribe to all messages.
    fn add(&mut self, sessions: u64) {
        for number in (self.state.newest_inbox() + 1..).take(usize::try_from(sessions).unwrap()) {
            let name = number.to_string();
            self.apply([&subscribed(&name, QoS::AtLeastOnce, 2, number)[..], &[end(&name, number)]].concat());
        }
    }

    /// Does a turn at shard time 1 s, and returns the sessions whose messages it has removed.
    fn turn(&mut self) -> Vec<SessionId> {
        let operations = self.disk.search(&mut self.expiry, &self.state, &SentMessages::new(&self.state), 1000);
        let session_of = |operation: &Operation| match operation {
            Operation::DropExpired { session, .. } => *session,
            other => panic!("{other:?}"),
        };
        let sessions = operations.iter().map(session_of).collect();
        self.apply(operations);
        sessions
    }
}

#[test]
fn a_turn_searches_a_bounded_number_of_inboxes_and_the_turns_reach_all() {
    for is_noted in [false, true] {
        let mut fleet = Fleet::default();
        fleet.add(1200);
        fleet.apply(vec![enqueue(1, QoS::AtLeastOnce, Some(1), 0)]);
        (1..=1200).filter(|_| is_noted).for_each(|id| fleet.expiry.note(id, &fleet.state, &Shares::default()));
        assert_eq!([(); 6].map(|()| fleet.turn().len()), [512, 512, 176, 0, 0, 0]);
        assert!(fleet.expiry.passes.is_empty() && fleet.expiry.schedule.is_empty(), "empty inboxes are forgotten");
    }
}

#[test]
fn an_inbox_that_is_noted_waits_neither_for_the_sweep_nor_for_those_in_which_nothing_expires() {
    let mut fleet = Fleet::default();
    fleet.add(3000);
    fleet.apply(vec![enqueue(1, QoS::AtLeastOnce, None, 0)]);
    assert!((0..12).all(|_| fleet.turn().is_empty()));
    fleet.apply(vec![enqueue(2, QoS::AtLeastOnce, Some(1), 0)]);
    fleet.expiry.note(2900, &fleet.state, &Shares::default());
    assert_eq!(fleet.turn().first(), Some(&2900));
}

#[test]
fn a_sweep_ends_although_new_sessions_come_as_fast_as_it_goes() {
    let mut fleet = Fleet::default();
    fleet.add(600);
    assert!(fleet.turn().is_empty());
    fleet.apply(vec![enqueue(1, QoS::AtLeastOnce, Some(1), 0)]);
    let finds_first = |_| {
        fleet.add(600);
        fleet.turn().contains(&1)
    };
    assert!((0..3).any(finds_first));
}
