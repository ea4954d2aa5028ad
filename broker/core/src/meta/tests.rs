use super::*;
use crate::format::hint;

type Stored = BTreeMap<Vec<u8>, Vec<u8>>;

const FIRST: Ordinal = Ordinal::new(0);

fn routes(state: &mut MetaState, order: u64, filter: &str, qos: Option<QoS>) -> Answer {
    let command = Command::Routes { shard: ShardId::new(1), order, changes: vec![(filter.into(), qos)] };
    state.apply(1, command, &mut Stored::new())
}

#[test]
fn a_former_leaders_late_word_is_void() {
    let mut state = MetaState::default();
    assert_eq!(routes(&mut state, 10, "a/b", Some(QoS::AtLeastOnce)), Answer::Done);
    state.apply(11, Command::FenceShard { shard: ShardId::new(1), order: 20 }, &mut Stored::new());
    assert_eq!(routes(&mut state, 19, "a/b", None), Answer::Refused);
    assert_eq!(state.matches(&"a/b".parse().unwrap())[..], [(ShardId::new(1), QoS::AtLeastOnce)]);
    assert_eq!(routes(&mut state, 20, "a/b", None), Answer::Done);
    assert!(state.matches(&"a/b".parse().unwrap()).is_empty());
}

#[test]
fn a_restart_ends_the_former_epoch_and_a_repeated_question_gets_the_same_answer() {
    let (mut state, mut rows) = (MetaState::default(), Stored::new());
    let form = Command::Form { cluster: "c".into(), shards: 8, members: BTreeMap::from([(NodeId::new(7), FIRST)]) };
    state.apply(1, form, &mut rows);
    let epoch = |number| Answer::Epoch(NodeEpoch::new(number));
    let up = |incarnation| Command::NodeUp { node: NodeId::new(7), incarnation, former: None };
    assert_eq!(state.apply(2, up(1), &mut rows), epoch(1));
    assert_eq!(state.apply(3, up(1), &mut rows), epoch(1));
    assert_eq!(state.apply(4, up(2), &mut rows), epoch(2));
    assert_eq!(state.member(NodeId::new(7)).unwrap().ended, Some(NodeEpoch::new(1)));
    assert_eq!(state.apply(5, up(1), &mut rows), Answer::Refused);
    let back = MetaState::restore(rows).unwrap();
    assert_eq!(back.member(NodeId::new(7)), state.member(NodeId::new(7)));
    assert_eq!(back.header(), state.header());
}

#[test]
fn a_node_with_an_empty_disk_replaces_its_former_self_for_good() {
    let (mut state, mut rows) = (MetaState::default(), Stored::new());
    let form = Command::Form { cluster: "c".into(), shards: 8, members: BTreeMap::from([(NodeId::new(7), FIRST)]) };
    state.apply(1, form, &mut rows);
    assert_eq!(state.apply(2, Command::Join { node: NodeId::new(8), ordinal: FIRST }, &mut rows), Answer::Done);
    assert!(state.member(NodeId::new(7)).unwrap().removed);
    assert_eq!(state.apply(3, Command::Join { node: NodeId::new(7), ordinal: FIRST }, &mut rows), Answer::Refused);
}

#[test]
fn only_a_retiring_member_whose_epoch_is_over_leaves_and_its_ordinal_is_free_after_the_next_resize() {
    let (mut state, mut rows) = (MetaState::default(), Stored::new());
    let nodes: Vec<NodeId> = (10..15).map(NodeId::new).collect();
    let members = nodes.iter().copied().zip((0..5).map(Ordinal::new)).collect();
    let last = nodes[4];
    let mut apply = |command| state.apply(1, command, &mut rows);
    apply(Command::Form { cluster: "c".into(), shards: 8, members });
    apply(Command::NodeUp { node: last, incarnation: 1, former: None });
    assert_eq!(apply(Command::Leave { node: last }), Answer::Refused, "it does not retire");
    assert_eq!(apply(Command::Resize { nodes: 0 }), Answer::Refused);
    assert_eq!(apply(Command::Resize { nodes: 4 }), Answer::Done);
    assert_eq!(apply(Command::Leave { node: last }), Answer::Refused, "it may have clients");
    assert_eq!(apply(Command::NodeDown { node: last, epoch: NodeEpoch::FIRST }), Answer::Done);
    assert_eq!(apply(Command::Leave { node: nodes[3] }), Answer::Refused, "another member");
    assert_eq!(apply(Command::Leave { node: last }), Answer::Done);
    assert_eq!(apply(Command::Leave { node: last }), Answer::Done, "a repetition");
    assert_eq!(apply(Command::NodeUp { node: last, incarnation: 2, former: None }), Answer::Refused);
    let newcomer = || Command::Join { node: NodeId::new(20), ordinal: Ordinal::new(4) };
    assert_eq!(apply(newcomer()), Answer::Refused, "the ordinal retires");
    let mut back = MetaState::restore(rows.clone()).unwrap();
    assert_eq!(back.size(), Some(4));
    assert!(back.has_left(last) && !back.has_left(nodes[3]));
    assert_eq!(back.apply(2, Command::Resize { nodes: 5 }, &mut rows), Answer::Done);
    assert_eq!(back.apply(3, newcomer(), &mut rows), Answer::Done);
    assert!(!back.has_left(last), "another node has its ordinal");
}

#[test]
fn a_survivor_is_the_only_member_and_others_join_under_the_free_ordinals() {
    let (mut state, mut rows) = (MetaState::default(), Stored::new());
    let nodes: Vec<NodeId> = (10..13).map(NodeId::new).collect();
    let members = nodes.iter().copied().zip((0..3).map(Ordinal::new)).collect();
    state.apply(1, Command::Form { cluster: "c".into(), shards: 8, members }, &mut rows);
    state.apply(2, Command::NodeUp { node: nodes[0], incarnation: 1, former: None }, &mut rows);
    assert_eq!(state.apply(3, Command::Recover { survivor: NodeId::new(99) }, &mut rows), Answer::Refused);
    assert_eq!(state.apply(4, Command::Recover { survivor: nodes[2] }, &mut rows), Answer::Done);
    assert_eq!(state.present_members().map(|(node, _)| node).collect::<Vec<_>>(), [nodes[2]]);
    assert_eq!(state.member(nodes[0]).unwrap().open_epoch(), None, "its sessions are offline");
    assert!(state.has_left(nodes[0]), "a lost disk that comes back is emptied");
    assert_eq!(state.apply(5, Command::Join { node: NodeId::new(20), ordinal: FIRST }, &mut rows), Answer::Done);

    state.apply(6, Command::SkipEpochs, &mut rows);
    let mut back = MetaState::restore(rows.clone()).unwrap();
    let up = back.apply(7, Command::NodeUp { node: nodes[2], incarnation: 1, former: None }, &mut rows);
    assert_eq!(up, Answer::Epoch(NodeEpoch::new((1 << 32) + (1 << 13) + 2)));
}

/// The state store writes all rows again when its tables have twice the estimate.
#[test]
fn the_estimate_of_the_rows_follows_the_routes_also_after_a_restart() {
    let (mut state, mut rows, long) = (MetaState::default(), Stored::new(), "a".repeat(60_000));
    for (order, (qos, least)) in
        (1..).zip([(Some(QoS::AtMostOnce), 60_000), (Some(QoS::AtLeastOnce), 60_000), (None, 0), (None, 0)])
    {
        let changes = vec![(long.as_str().into(), qos)];
        state.apply(order, Command::Routes { shard: ShardId::new(1), order, changes }, &mut rows);
        assert!((least..least + 100).contains(&state.row_bytes()), "{} after change {order}", state.row_bytes());
        assert_eq!(MetaState::restore(rows.clone()).unwrap().row_bytes(), state.row_bytes());
    }
}

/// Returns a state in which the nodes 1 and 2 have the epochs 1 and 2, and the second has hints at the log indexes 3 and 4.
fn with_two_hints() -> (MetaState, Stored) {
    let (mut state, mut rows) = (MetaState::default(), Stored::new());
    let members = [(NodeId::new(2), FIRST), (NodeId::new(1), Ordinal::new(1))].into();
    let form = Command::Form { cluster: "c".into(), shards: 1, members };
    let up = |node| Command::NodeUp { node: NodeId::new(node), incarnation: 1, former: None };
    for (index, command) in (0..).zip([form, up(1), up(2), store_hint(2), store_hint(2)]) {
        assert_ne!(state.apply(index, command, &mut rows), Answer::Refused);
    }
    (state, rows)
}

/// Returns a command whose limit is so many hints.
fn store_hint(limit: u64) -> Command {
    Command::StoreHint { hint: hint(), limit: limit * hint().bytes() }
}

#[test]
fn hints_are_bounded_over_a_restart_and_their_receiver_makes_room() {
    let (mut rows, receiver) = (with_two_hints().1, NodeEpoch::new(2));
    let mut state = MetaState::restore(rows.clone()).unwrap();
    assert_eq!(state.apply(5, store_hint(2), &mut rows), Answer::Refused);
    state.apply(6, Command::DeleteHints { receiver, through: 3 }, &mut rows);
    assert_eq!(state.apply(7, store_hint(2), &mut rows), Answer::Done);
    let state = MetaState::restore(rows).unwrap();
    assert_eq!(state.hints().first(receiver, ..), Some((4, hint().into())));
    assert_eq!(state.last_hint_for(NodeId::new(2)), Some((receiver, 7)));
}

#[test]
fn hints_end_with_the_epoch_of_their_receiver_and_not_with_that_of_their_sender() {
    let down = |node| Command::NodeDown { node: NodeId::new(node), epoch: NodeEpoch::new(node) };
    let ends = [
        (down(1), 2),
        (down(2), 0),
        (Command::NodeUp { node: NodeId::new(2), incarnation: 2, former: None }, 0),
        (Command::Join { node: NodeId::new(3), ordinal: FIRST }, 0),
        (Command::Recover { survivor: NodeId::new(1) }, 0),
    ];
    for (end, left) in ends {
        let (mut state, mut rows) = with_two_hints();
        state.apply(5, end.clone(), &mut rows);
        assert_eq!(state.apply(6, store_hint(9), &mut rows), Answer::Refused, "{end:?}");
        for state in [state, MetaState::restore(rows).unwrap()] {
            assert_eq!(state.hints().bytes(), left * hint().bytes(), "{end:?}");
        }
    }
}
