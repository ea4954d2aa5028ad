//! The logs of the retained group and of meta. These groups store no format level: their entries select the rules.

use std::collections::BTreeMap;

use covey_types::{NodeEpoch, NodeId, Ordinal, OwnerEpoch, ShardId};

use super::{Random, Replica, Trace};
use crate::meta::{Command, Hint, MetaState};
use crate::retained::{Entry, FencingToken, Refusal, RetainedState, Write};
use crate::shard::{Once, Publication};

pub(super) fn retained_checksum(replica: Replica) -> u64 {
    let limit = 6000;
    let (random, mut trace, mut state) = (Random(0.into()), Trace::of(replica), RetainedState::new(limit));
    let mut numbers = BTreeMap::new();
    for index in 1..4000 {
        let mut write = || {
            let (node, epoch) = (random.below(2), 2 + index / 500 - u64::from(random.one_in(30)));
            random_write(&random, node, epoch, random.number(numbers.entry((node, epoch)).or_default()))
        };
        let entry = Entry {
            time: (state.time() + 250 * random.below(4)).saturating_sub(250),
            limit: random.pick([None, Some(4000), Some(8000), Some(state.bytes())]),
            recovered: random.one_in(150),
            bounds_expiry: random.one_in(2),
            forget_through: None,
            writes: (0..random.below(4)).map(|_| write()).collect(),
        };
        let outcomes = state.apply(index, entry, &mut trace);
        trace.end_entry(&outcomes);
        trace.restart(&mut state, |rows| RetainedState::restore(limit, rows));
    }
    // These writes exceed what one entry expires, by count and by bytes. Their long keys exceed the room for keys.
    for (epoch, count, length, bounds_expiry) in [(1, 1100, 1, true), (2, 80, 60_000, true), (3, 80, 60_000, false)] {
        let write = |number| {
            let topic: Box<str> = format!("{epoch}/{number}/{}", "x".repeat(length)).into();
            let once = Some(Once { key: topic.clone(), number, floor: 0 });
            Write { topic, once, expiry: Some(1), empty: false, ..random_write(&random, 2, epoch, number) }
        };
        for writes in [(1..=count).map(write).collect(), vec![], vec![], vec![]] {
            let entry =
                Entry { time: state.time() + 1000, limit: Some(u64::MAX), bounds_expiry, writes, ..Entry::default() };
            let outcomes = state.apply(4000 + state.time(), entry, &mut trace);
            trace.end_entry(&outcomes);
            trace.restart(&mut state, |rows| RetainedState::restore(limit, rows));
        }
    }
    trace.checksum
}

/// The writes have fencing tokens. A few keys come often, and the others exceed the room for fences.
pub(super) fn fenced_checksum(replica: Replica) -> u64 {
    let limit = 10_000;
    let (random, mut trace, mut state) = (Random(0.into()), Trace::of(replica), RetainedState::new(limit));
    let mut last = 0;
    for index in 1..2000 {
        let write = |_| {
            let (key, owner) = (random.below(random.pick([20, u64::MAX, u64::MAX])), index / 4 + 1 + random.below(3));
            let token = Some(FencingToken { key, owner: OwnerEpoch::new(owner) });
            Write { token, ..random_write(&random, 0, 1, random.number(&mut last)) }
        };
        let writes = (0..100).map(write).collect();
        let entry = Entry { time: index, recovered: index == 100, bounds_expiry: true, writes, ..Entry::default() };
        let outcomes = state.apply(index, entry, &mut trace);
        trace.end_entry(&outcomes);
        trace.restart(&mut state, |rows| RetainedState::restore(limit, rows));
    }
    assert_eq!(trace.rows.keys().filter(|key| key.starts_with(b"f")).count(), 32_768);
    trace.checksum
}

/// Some entries forget old keys and fences, of which there are more than one entry forgets.
pub(super) fn forgetting_checksum(replica: Replica) -> u64 {
    let (random, mut trace, mut state) = (Random(0.into()), Trace::of(replica), RetainedState::new(10_000));
    let mut last = 0;
    for index in 1..300 {
        let write = |_| {
            let key = random.below(3000);
            let token = Some(FencingToken { key, owner: OwnerEpoch::new(index / 4 + 1 + random.below(3)) });
            let once = Some(Once { key: key.to_string().into(), ..random.once() });
            Write { once, token, ..random_write(&random, 0, 1, random.number(&mut last)) }
        };
        let writes = (0..50).map(write).collect();
        let forget_through = random.one_in(20).then(|| index.saturating_sub(random.below(30)));
        let entry = Entry { time: index, bounds_expiry: true, forget_through, writes, ..Entry::default() };
        let outcomes = state.apply(index, entry, &mut trace);
        trace.end_entry(&outcomes);
        trace.restart(&mut state, |rows| RetainedState::restore(10_000, rows));
    }
    trace.checksum
}

fn random_write(random: &Random, node: u64, epoch: u64, number: u64) -> Write {
    Write {
        node: NodeId::new(node),
        epoch: NodeEpoch::new(epoch),
        number,
        topic: if random.one_in(40) { "t/#".into() } else { format!("t/{}", random.below(24)).into() },
        qos: random.qos(),
        expiry: random.pick([None, Some(0), Some(1), Some(5)]),
        empty: random.one_in(8),
        once: random.one_in(2).then(|| random.once()),
        refusal: random.pick([Refusal::Temporary, Refusal::Final]),
        token: None,
        body: random.padding(random.pick([2, 200])).into(),
    }
}

pub(super) fn meta_checksum(command: fn(&Random, &MetaState, u64) -> Command, replica: Replica) -> u64 {
    let (random, mut trace) = (Random(0.into()), Trace::of(replica));
    // A removed node never returns, so many short lives reach more rules than a long one.
    for _ in 0..60 {
        let mut state = MetaState::default();
        trace.rows.clear();
        for index in 1..100 {
            let answer = state.apply(index, command(&random, &state, index), &mut trace);
            trace.end_entry(&answer);
            trace.restart(&mut state, MetaState::restore);
        }
    }
    trace.checksum
}

pub(super) fn command(random: &Random, state: &MetaState, index: u64) -> Command {
    let (node, ordinal) = (NodeId::new(random.below(7)), || Ordinal::new(random.pick([0, 1, 2, 3])));
    let last = state.member(node).and_then(|member| member.epoch).map_or(1, NodeEpoch::get);
    let epoch = NodeEpoch::new(random.pick([last, last, last + 1, (last - 1).max(1)]));
    let (shard, order) = (ShardId::new(random.pick([0, 1])), index / 10 + random.below(3));
    let change = || (random.pick(["a", "a/+", "#", "#/a"]).into(), random.any([None, Some(random.qos())]).flatten());
    match if index == 1 { 0 } else { random.below(30) } {
        0 => {
            let members = (0..3).map(|node| (NodeId::new(node.into()), Ordinal::new(node))).collect();
            Command::Form { cluster: random.pick(["a", "b"]).into(), shards: random.pick([2, 3]), members }
        }
        1..4 => Command::Join { node, ordinal: ordinal() },
        4..13 => Command::NodeUp { node, incarnation: 1 + order / 2, former: random.pick([None, Some(epoch)]) },
        13..17 => Command::NodeDown { node, epoch },
        17..19 => Command::FenceShard { shard, order },
        19..23 => Command::Routes { shard, order, changes: random.several(3, change) },
        23..25 => Command::Resize { nodes: random.pick([0, 1, 2, 3, 4]) },
        25..28 => Command::Leave { node },
        28 if index > 50 => Command::Recover { survivor: node },
        _ => Command::SkipEpochs,
    }
}

/// Half of the commands store or delete hints. Some limits leave exactly enough room, or one byte less.
pub(super) fn command_with_hints(random: &Random, state: &MetaState, index: u64) -> Command {
    if index == 1 || random.one_in(2) {
        return command(random, state, index);
    }
    let epoch = || random.any(state.members().filter_map(|(_, member)| member.epoch)).unwrap_or(NodeEpoch::new(1));
    if random.one_in(4) {
        return Command::DeleteHints { receiver: epoch(), through: index.saturating_sub(random.below(10)) };
    }
    let message = || Publication {
        topic: random.padding(20).into(),
        qos: random.qos(),
        retain: false,
        publisher: random.one_in(2).then(|| "publisher".into()),
        expiry: None,
        retained_index: None,
        once: random.one_in(2).then(|| random.once()),
        body: random.padding(200).into(),
    };
    let hint = Hint {
        sender: NodeId::new(0),
        sender_epoch: epoch(),
        receiver_epoch: epoch(),
        first: index,
        messages: random.several(3, message),
    };
    let needed = state.hints().bytes() + hint.bytes();
    Command::StoreHint { hint, limit: random.pick([needed, needed - 1, 1000, 2000, 4000]) }
}
