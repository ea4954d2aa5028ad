//! The state machine of the retained group, entry by entry.

use covey_types::{OwnerEpoch, ShardId};

use super::*;
use crate::shard::Once;

fn write(number: u64, topic: &str, body: &'static [u8]) -> Write {
    let body = Bytes::from_static(body);
    Write {
        node: NodeId::new(1),
        epoch: NodeEpoch::new(1),
        number,
        topic: topic.into(),
        qos: QoS::AtLeastOnce,
        expiry: None,
        empty: body.is_empty(),
        once: None,
        refusal: Refusal::Temporary,
        token: None,
        body,
    }
}

fn found(state: &RetainedState, filter: &str) -> Vec<Bytes> {
    let (found, _) = state.slice(&filter.parse().unwrap(), None, u64::MAX, 0);
    found.into_iter().map(|(_, message)| message.body).collect()
}

#[test]
fn the_newest_message_per_topic_is_kept_and_an_empty_one_deletes() {
    let (mut state, mut rows) = (RetainedState::new(1 << 20), BTreeMap::new());
    let entry = |writes| Entry { time: 5, writes, ..Entry::default() };
    state.apply(1, entry(vec![write(1, "a/b", b"1"), write(2, "a/b", b"2"), write(3, "c", b"3")]), &mut rows);
    assert_eq!(found(&state, "a/+"), [&b"2"[..]]);
    assert_eq!(state.apply(2, entry(vec![write(2, "a/b", b"late")]), &mut rows), [Outcome::Stored]);
    assert_eq!(found(&state, "a/+"), [&b"2"[..]], "a repeated write must not undo a newer one");
    state.apply(3, entry(vec![write(4, "a/b", b"")]), &mut rows);
    assert!(found(&state, "a/+").is_empty());
    let back = RetainedState::restore(1 << 20, rows).unwrap();
    assert_eq!((back.len(), back.bytes()), (state.len(), state.bytes()));
}

#[test]
fn a_repeated_write_is_older_than_the_message_that_has_replaced_it() {
    let mut state = RetainedState::new(1 << 20);
    let entry = |write| Entry { writes: vec![write], bounds_expiry: true, ..Entry::default() };
    let mut apply = |index, write| state.apply(index, entry(write), &mut BTreeMap::new());
    apply(10, write(1, "a", b"old"));
    assert_eq!(apply(11, write(1, "a", b"old")), [Outcome::Repeated { index: 10 }]);
    apply(15, Write { node: NodeId::new(2), ..write(1, "a", b"new") });
    assert_eq!(apply(16, write(1, "a", b"old")), [Outcome::Repeated { index: 14 }]);
}

#[test]
fn expired_messages_are_not_read_and_make_room() {
    let (mut state, mut rows) = (RetainedState::new(1 << 20), BTreeMap::new());
    let writes = vec![write(1, "for-ever", b"1"), Write { expiry: Some(10), ..write(2, "short", b"2") }];
    state.apply(1, Entry { time: 5000, writes, ..Entry::default() }, &mut rows);
    let left = |state: &RetainedState, now| -> Vec<_> {
        let (found, _) = state.slice(&"#".parse().unwrap(), None, 1, now);
        found.into_iter().map(|(_, message)| message.expiry).collect()
    };
    assert_eq!(left(&state, 8500), [None, Some(7)]);
    assert_eq!(left(&state, 15_000), [None]);
    assert!(state.get("short", 1, 14_999).is_some() && state.get("short", 1, 15_000).is_none());
    assert!(state.get("for-ever", 2, 0).is_none(), "another message has taken its place");
    assert!(!state.has_expired(14_999) && state.has_expired(15_000));
    state.apply(2, Entry { time: 15_000, ..Entry::default() }, &mut rows);
    let back = RetainedState::restore(1 << 20, rows).unwrap();
    assert_eq!((state.len(), state.bytes()), (1, MESSAGE_OVERHEAD + 1));
    assert_eq!((back.len(), back.bytes()), (1, MESSAGE_OVERHEAD + 1));
}

#[test]
fn a_slice_ends_where_the_next_one_begins_and_leaves_out_what_came_later() {
    let mut state = RetainedState::new(1 << 20);
    let writes = (0..150).map(|number| write(number + 1, &format!("t/{number:03}"), b"x")).collect();
    state.apply(7, Entry { writes, ..Entry::default() }, &mut BTreeMap::new());
    state.apply(8, Entry { writes: vec![write(151, "t/001", b"y")], ..Entry::default() }, &mut BTreeMap::new());
    let (mut after, mut topics, mut slices) = (None, Vec::new(), 0);
    loop {
        let (found, next) = state.slice(&"t/+".parse().unwrap(), after.as_ref(), 7, 0);
        topics.extend(found.into_iter().map(|(name, _)| name.to_string()));
        slices += 1;
        after = next;
        if after.is_none() {
            break;
        }
    }
    let expected: Vec<_> = (0..150).filter(|number| *number != 1).map(|number| format!("t/{number:03}")).collect();
    assert_eq!((topics, slices), (expected, 3));
}

#[test]
fn a_slice_ends_also_where_nothing_matches() {
    let mut state = RetainedState::new(1 << 20);
    let writes = (0..1500).map(|number| write(number + 1, &format!("{number:04}/x"), b"x")).collect();
    state.apply(1, Entry { writes, ..Entry::default() }, &mut BTreeMap::new());
    let filter = "+/nothing".parse().unwrap();
    let (mut after, mut slices) = (None, 0);
    loop {
        let (found, next) = state.slice(&filter, after.as_ref(), 1, 0);
        assert!(found.is_empty());
        (after, slices) = (next, slices + 1);
        if after.is_none() {
            break;
        }
    }
    assert_eq!(slices, 6);
}

/// Returns a write with a topic of about 64,000 bytes, whose body has the topic where a PUBLISH does.
fn long_write(number: u64) -> Write {
    let topic = format!("{number:03}/{}", "a".repeat(64_000));
    Write { body: format!("header{topic}payload").into(), ..write(number, &topic, b"x") }
}

#[test]
fn a_slice_looks_at_few_long_topics() {
    let mut state = RetainedState::new(1 << 30);
    state.apply(1, Entry { writes: (1..=9).map(long_write).collect(), ..Entry::default() }, &mut BTreeMap::new());
    let (_, last) = state.slice(&"+/+/nothing".parse().unwrap(), None, 1, 0);
    assert_eq!(last, Some(Position::behind(long_write(2).topic.as_bytes())));
}

/// A message is charged for its topic once, as a part of its body.
#[test]
fn a_topic_is_in_memory_once_also_after_a_restart() {
    let (mut state, mut rows) = (RetainedState::new(1 << 30), BTreeMap::new());
    state.apply(1, Entry { writes: (1..=3).map(long_write).collect(), ..Entry::default() }, &mut rows);
    for state in [state, RetainedState::restore(1 << 30, rows).unwrap()] {
        let is_part = |name: &Name, message: &Message| message.body.as_ptr_range().contains(&name.as_bytes().as_ptr());
        assert_eq!(state.messages.iter().filter(|(name, message)| is_part(name, message)).count(), 3);
    }
}

#[test]
fn an_entry_removes_few_expired_messages_with_long_topics() {
    let (mut state, mut rows) = (RetainedState::new(1 << 30), BTreeMap::new());
    let writes = (1..=100).map(|number| Write { expiry: Some(1), ..long_write(number) }).collect();
    state.apply(1, Entry { writes, ..Entry::default() }, &mut rows);
    let mut expire = |bounds_expiry| {
        let entry = Entry { time: 1000, bounds_expiry, ..Entry::default() }.encode();
        state.apply(2, Entry::decode(&entry).unwrap(), &mut rows);
        state.len()
    };
    assert_eq!(expire(true), 67);
    assert_eq!(expire(false), 0, "earlier versions remove them all");
}

#[test]
fn a_full_group_refuses_and_keeps_what_it_has() {
    let (mut state, mut rows) = (RetainedState::new(MESSAGE_OVERHEAD + 1), BTreeMap::new());
    let entry = |write| Entry { writes: vec![write], ..Entry::default() };
    assert_eq!(state.apply(1, entry(write(1, "a", b"1")), &mut rows), [Outcome::Stored]);
    assert_eq!(state.apply(2, entry(write(2, "b", b"2")), &mut rows), [Outcome::Full]);
    assert_eq!(found(&state, "#").len(), 1);
}

#[test]
fn an_entry_that_is_proposed_again_is_refused_where_it_was_before() {
    let (mut state, mut rows) = (RetainedState::new(0), BTreeMap::new());
    let entry = |first: u64| {
        let topic = |number| if number == 2 { "fits" } else { "large" };
        let writes = (first..).take(MAX_WRITES).map(|number| write(number, topic(number), topic(number).as_bytes()));
        Entry { limit: Some(MESSAGE_OVERHEAD + 4), writes: writes.collect(), ..Entry::default() }
    };
    let outcomes = state.apply(1, entry(1), &mut rows);
    assert_eq!(outcomes[..3], [Outcome::Full, Outcome::Stored, Outcome::Full]);
    let mut state = RetainedState::restore(0, rows.clone()).unwrap();
    assert_eq!(state.apply(2, entry(1), &mut rows), outcomes);
    let first_format: (u64, u64) = rows::decode(b'p', &rows[&*rows::key(b'p', &[1])]).unwrap();
    assert_eq!(first_format, (1, 128));
    state.apply(3, entry(129), &mut rows);
    assert_eq!(state.senders[&NodeId::new(1)].refused.len(), MAX_WRITES);
}

#[test]
fn replicas_with_different_configurations_judge_by_the_limit_of_the_entry() {
    let writes = vec![write(1, "a", b"1"), write(2, "b", b"2")];
    let bytes = Entry { limit: Some(MESSAGE_OVERHEAD + 1), writes, ..Entry::default() }.encode();
    for configured in [0, 1 << 20] {
        let outcomes = RetainedState::new(configured).apply(1, Entry::decode(&bytes).unwrap(), &mut BTreeMap::new());
        assert_eq!(outcomes, [Outcome::Stored, Outcome::Full], "{configured}");
    }
}

#[test]
fn entries_with_and_without_a_limit_are_read_by_both_versions() {
    let first_format = (5_u64, vec![write(1, "a", b"1")]);
    let entry = Entry { time: 5, writes: first_format.1.clone(), ..Entry::default() };
    assert_eq!(Entry::decode(&rows::encode(&first_format)), Ok(entry.clone()));
    let bytes = Entry { limit: Some(7), ..entry }.encode();
    assert_eq!(rows::decode_entry("retained", &bytes), Ok(first_format));
    assert!(Entry::decode(&[&bytes[..], &[100]].concat()).is_err(), "an unknown addition is not skipped");
}

/// A state with its rows. Each write comes from a new epoch, as after the death of a node.
#[derive(Default)]
struct Group {
    state: RetainedState,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    index: u64,
    /// Of the next writes.
    refusal: Refusal,
}

impl Group {
    fn write(&mut self, key: &str, number: u64, floor: u64, body: &'static [u8]) -> Outcome {
        self.apply(Write { once: Some(Once { key: key.into(), number, floor }), ..write(1, "state", body) })
    }

    fn apply(&mut self, write: Write) -> Outcome {
        self.index += 1;
        let writes = vec![Write { epoch: NodeEpoch::new(self.index), refusal: self.refusal, ..write }];
        let entry = Entry { limit: Some(MESSAGE_OVERHEAD + 10), writes, ..Entry::default() }.encode();
        self.state.apply(self.index, Entry::decode(&entry).unwrap(), &mut self.rows)[0]
    }

    fn restart(&mut self) {
        self.state = RetainedState::restore(0, self.rows.clone()).unwrap();
    }
}

#[test]
fn a_will_is_recognised_after_those_of_a_large_fleet() {
    let (mut written, will) =
        (written::Written::default(), |number| Once::of_will(ShardId::new(7), (1 << 40) + number));
    (0..400_000).for_each(|number| written.note(will(number), 1 + number, Outcome::Stored));
    assert_eq!(written.outcome_of(&will(0)), Some(Outcome::Repeated { index: 1 }));
    assert_eq!(written.outcome_of(&will(400_000)), None);
}

#[test]
fn a_will_that_is_written_again_undoes_no_newer_message_and_no_deletion() {
    let mut group = Group::default();
    assert_eq!(group.write("w:0:1", 1, 0, b"offline"), Outcome::Stored);
    group.write("q:device:1", 1, 1, b"online");
    assert_eq!(group.write("w:0:1", 1, 0, b"offline"), Outcome::Repeated { index: 1 });
    assert_eq!(found(&group.state, "#"), ["online"]);
    group.write("q:device:1", 2, 2, b"");
    group.restart();
    assert_eq!(group.write("w:0:1", 1, 0, b"offline"), Outcome::Repeated { index: 1 });
    assert_eq!(group.write("q:device:1", 1, 1, b"online"), Outcome::Repeated { index: 0 });
    assert!(group.state.is_empty());
}

#[test]
fn a_write_that_did_not_fit_is_no_repetition() {
    let mut group = Group::default();
    for _ in 0..2 {
        assert_eq!(group.write("w:0:1", 1, 0, b"more than ten bytes"), Outcome::Full);
    }
}

#[test]
fn a_final_refusal_holds_after_a_restart_but_not_against_a_client_that_cannot_be_told_of_it() {
    let mut group = Group { refusal: Refusal::Final, ..Group::default() };
    assert_eq!(group.write("q:device:1", 1, 1, b"more than ten bytes"), Outcome::Full);
    group.restart();
    assert_eq!(group.write("q:device:1", 1, 1, b"fits"), Outcome::Full);
    group.refusal = Refusal::Temporary;
    assert_eq!(group.write("q:device:1", 1, 1, b"fits"), Outcome::Stored);
    group.refusal = Refusal::Final;
    assert_eq!(group.write("q:device:1", 1, 1, b"fits"), Outcome::Repeated { index: 3 });
}

#[test]
fn the_oldest_keys_of_writes_are_forgotten_in_the_same_order_after_a_restart() {
    let key = |number: u64| format!("{number}{}", "k".repeat(1 << 15));
    let (mut steady, mut restarted) = (Group::default(), Group::default());
    for number in 1..=300 {
        if number == 200 {
            restarted.restart();
        }
        assert_eq!(steady.write(&key(number), 1, 0, b"x"), restarted.write(&key(number), 1, 0, b"x"));
    }
    assert!(steady.rows == restarted.rows && steady.rows.len() < 260);
    assert_eq!(steady.write(&key(100), 1, 0, b"x"), Outcome::Repeated { index: 100 });
    assert_eq!(steady.write(&key(1), 1, 0, b"x"), Outcome::Stored);
}

#[test]
fn after_a_recovery_a_key_that_is_used_again_is_stored() {
    let mut group = Group::default();
    group.write("w:0:1", 1, 0, b"before");
    let recovery = Entry { recovered: true, ..Entry::default() }.encode();
    group.state.apply(2, Entry::decode(&recovery).unwrap(), &mut group.rows);
    group.restart();
    assert_eq!(group.write("w:0:1", 1, 0, b"after"), Outcome::Stored);
    assert_eq!(found(&group.state, "#"), ["after"]);
}

/// Returns a write of a client's connection.
fn write_of(key: u64, owner: u64, body: &'static [u8]) -> Write {
    Write { token: Some(FencingToken { key, owner: OwnerEpoch::new(owner) }), ..write(1, "state", body) }
}

#[test]
fn a_former_connection_undoes_no_message_and_no_deletion_of_a_later_one() {
    for (newer, late) in [(&b"newer"[..], &b"late"[..]), (b"", b"late"), (b"newer", b"")] {
        let mut group = Group::default();
        assert_eq!(group.apply(write_of(1, 5, b"first")), Outcome::Stored);
        assert_eq!(group.apply(write_of(1, 6, newer)), Outcome::Stored);
        group.restart();
        assert_eq!(group.apply(write_of(1, 5, late)), Outcome::Fenced);
        assert_eq!(found(&group.state, "#").concat(), newer);
        assert_eq!(group.apply(write_of(2, 1, b"other")), Outcome::Stored, "another client has other epochs");
        assert_eq!(group.apply(write_of(1, 5, late)), Outcome::Fenced);
        assert_eq!(group.apply(write_of(1, 6, b"next")), Outcome::Stored);
    }
}

#[test]
fn a_fenced_qos_2_publish_is_stored_when_its_client_repeats_it() {
    let mut group = Group { refusal: Refusal::Final, ..Group::default() };
    let once = Some(Once { key: "q:device:1".into(), number: 1, floor: 1 });
    let copy = |owner| Write { once: once.clone(), ..write_of(1, owner, b"second") };
    group.apply(write_of(1, 6, b"first"));
    assert_eq!(group.apply(copy(5)), Outcome::Fenced);
    assert_eq!(group.apply(copy(6)), Outcome::Stored);
    assert_eq!(group.apply(copy(5)), Outcome::Repeated { index: 3 });
}

#[test]
fn a_refused_write_raises_no_fence_and_a_recovery_removes_all() {
    let mut group = Group::default();
    assert_eq!(group.apply(write_of(1, 6, b"more than ten bytes")), Outcome::Full);
    assert_eq!(group.apply(write_of(1, 5, b"fits")), Outcome::Stored);
    group.state.apply(3, Entry { recovered: true, ..Entry::default() }, &mut group.rows);
    group.restart();
    assert_eq!(group.apply(write_of(1, 4, b"after")), Outcome::Stored);
}

#[test]
fn keys_and_fences_are_forgotten_through_a_log_index_by_many_entries() {
    let mut group = Group::default();
    let keyed = |key: u64, owner| Write {
        once: Some(Once { key: key.to_string().into(), number: 1, floor: 1 }),
        ..write_of(key, owner, b"x")
    };
    (1..=1201).for_each(|key| assert_eq!(group.apply(keyed(key, 6)), Outcome::Stored));
    let (forgetting, mut left) = (Entry { forget_through: Some(1200), ..Entry::default() }.encode(), Vec::new());
    while group.state.remembers_through(1200) && left.len() < 10 {
        group.state.apply(group.index, Entry::decode(&forgetting).unwrap(), &mut group.rows);
        group.restart();
        left.push([b'o', b'f'].map(|kind| group.rows.keys().filter(|key| key[0] == kind).count()));
    }
    assert_eq!(left, [[701; 2], [201; 2], [1; 2]]);
    assert_eq!(group.apply(keyed(1201, 6)), Outcome::Repeated { index: 1201 });
    assert_eq!(group.apply(write_of(1201, 5, b"x")), Outcome::Fenced);
    assert_eq!(group.apply(keyed(1200, 5)), Outcome::Stored);
}

#[test]
fn the_fence_that_was_raised_first_is_forgotten_also_after_a_restart() {
    for restarts in [false, true] {
        let (mut group, first) = (Group::default(), fences::MAX_FENCES as u64);
        for (key, owner) in (1..=first).rev().map(|key| (key, 6)).chain([(first, 7)]) {
            group.apply(write_of(key, owner, b"x"));
        }
        if restarts {
            group.restart();
        }
        group.apply(write_of(0, 6, b"x"));
        let outcomes = [first, first - 2, first - 1].map(|key| group.apply(write_of(key, 5, b"late")));
        assert_eq!(outcomes, [Outcome::Fenced, Outcome::Fenced, Outcome::Stored]);
    }
}

#[test]
fn an_entry_writes_the_rows_of_a_node_and_of_a_qos_2_publisher_once() {
    let (mut state, mut stored) = (RetainedState::new(1 << 20), BTreeMap::new());
    let unreleased =
        |number| Write { once: Some(Once { key: "q:c:1".into(), number, floor: 1 }), ..write(number, "a", b"1") };
    let entry = |numbers: std::ops::Range<u64>| Entry { writes: numbers.map(unreleased).collect(), ..Entry::default() };
    state.apply(1, entry(1..4000), &mut stored);
    let mut rows = rows::Metered { rows: &mut stored, changes: 0, bytes: 0 };
    state.apply(2, entry(4000..4128), &mut rows);
    assert!((12_000..15_000).contains(&rows.bytes), "{}", rows.bytes);
    assert_eq!(rows.changes, 128 + 3, "the messages, the time, the node and the publisher");
}

#[test]
fn a_message_that_replaces_another_frees_its_memory_and_expires_itself() {
    let (mut state, mut rows) = (RetainedState::new(1 << 20), BTreeMap::new());
    let writes = [1, 2].map(|number| Write { number, expiry: Some(1), ..long_write(1) });
    let former = writes[0].body.clone();
    state.apply(1, Entry { writes: writes.into(), ..Entry::default() }, &mut rows);
    assert!(former.is_unique());
    assert_eq!(state.bytes(), former.len() as u64 + MESSAGE_OVERHEAD);
    state.apply(2, Entry { time: 1000, ..Entry::default() }, &mut rows);
    assert_eq!((state.len(), state.bytes()), (0, 0));
}

#[test]
fn a_gap_in_a_new_epoch_changes_no_row() {
    let (first, gap) = (write(1, "a", b"1"), Write { epoch: NodeEpoch::new(2), ..write(2, "a", b"2") });
    let [alone, with_gap] = [vec![first.clone()], vec![first, gap]].map(|writes| {
        let mut rows = BTreeMap::new();
        RetainedState::new(1 << 20).apply(1, Entry { writes, ..Entry::default() }, &mut rows);
        rows
    });
    assert_eq!(alone, with_gap);
}
