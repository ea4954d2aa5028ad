//! A live copy is noted for the awaited filters that match it, and finding them takes no longer than the match.

use super::*;
use crate::topic::any::{any_filter, any_name, fastest};

impl Shard {
    fn publish_retained(&mut self, topic: &str, retained_index: Option<u64>) {
        self.number += 1;
        let publication = Publication { retained_index, ..publication(topic, String::new()) };
        self.apply(Operation::Enqueue(Enqueue { sender: sender(9, self.number), publication }));
    }
}

/// Returns a shard whose 300 sessions get every message, and await the retained messages of this filter.
fn awaiting(filter: &str) -> Shard {
    let mut shard = Shard::upgraded();
    for number in 0..300 {
        let client = format!("c{number}");
        let owner = shard.claim(&client, 60, number + 1).owner;
        shard.subscribe(&client, owner, "#", QoS::AtLeastOnce);
        shard.subscribe(&client, owner, filter, QoS::AtLeastOnce);
        let (client, filter) = (client.into(), "#".into());
        shard.apply(Operation::DeliverRetained { client, owner, filter, messages: vec![], last: true });
    }
    shard
}

#[test]
fn a_deep_topic_is_matched_once_however_many_sessions_await_retained_messages() {
    let deep = "/".repeat(65_000);
    for filter in ["awaited".to_owned(), format!("{deep}x")] {
        let mut shard = awaiting(&filter);
        let mut time = |retained_index| fastest(|| shard.publish_retained(&deep, retained_index));
        let (live, retained) = (time(None), time(Some(1)));
        assert!(retained < live * 10, "{retained:?} against {live:?}, with a filter of {} bytes", filter.len());
    }
}

/// The topic that all [`overlapping`] filters match.
fn deep_topic() -> String {
    "a/".repeat(40)
}

fn overlapping(levels: usize) -> String {
    "a/".repeat(levels) + "#"
}

/// Returns a shard whose sessions await the retained messages of overlapping filters, and have got a live copy with index 2.
fn overlapped(level: u32, sessions: u64, filters: usize) -> Shard {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level });
    for number in 1..=sessions {
        let Operation::Claim(claim) = claim(&number.to_string(), 60, number) else { unreachable!() };
        shard.apply(Operation::Claim(Claim {
            limits: Limits { subscriptions: 41, messages: 100, bytes: 1 << 30 },
            ..claim
        }));
        for levels in 0..filters {
            shard.subscribe(&number.to_string(), OwnerEpoch::new(number), &overlapping(levels), QoS::AtLeastOnce);
        }
    }
    shard.publish_retained(&deep_topic(), Some(2));
    shard
}

impl Shard {
    /// Ends the reading of a filter of session 1 with a retained message, and returns whether that was queued.
    fn takes_retained(&mut self, levels: usize, index: u64) -> bool {
        let (client, owner, filter) = ("1".into(), OwnerEpoch::FIRST, overlapping(levels).into());
        let messages = vec![Publication { retained_index: Some(index), ..publication(&deep_topic(), String::new()) }];
        let before = self.queued("1").len();
        self.apply(Operation::DeliverRetained { client, owner, filter, messages, last: true });
        self.queued("1").len() > before
    }

    fn has_common_notes(&self) -> bool {
        self.rows.keys().any(|key| key.starts_with(b"y"))
    }
}

#[test]
fn a_live_copy_is_noted_for_a_bounded_number_of_overlapping_filters() {
    let notes_of_each = |level, sessions, filters| -> BTreeSet<usize> {
        overlapped(level, sessions, filters).state.sessions().map(|(_, session)| session.live_copies()).collect()
    };
    let notes = [8, 9, 40].map(|filters| notes_of_each(COMMON_NOTES, 2, filters));
    assert_eq!(notes, [8, 1, 1].map(|count| BTreeSet::from([count])));
    let notes = [2, 128, 300].map(|sessions| notes_of_each(BOUNDED_OVERLAP, sessions, 40));
    assert_eq!(notes, [40, 16, 8].map(|count| BTreeSet::from([count])), "as earlier versions do");
    assert_eq!(notes_of_each(BOUNDED_OVERLAP - 1, 128, 40), [40].into(), "as earlier versions do");
}

#[test]
fn no_older_retained_message_follows_a_live_copy_however_many_filters_and_sessions_overlap() {
    for (level, older) in [(BOUNDED_OVERLAP, 32), (COMMON_NOTES, 0)] {
        let mut shard = overlapped(level, 300, 40);
        shard.state = ShardState::restore(shard.rows.clone()).unwrap();
        assert_eq!((0..40).filter(|levels| shard.takes_retained(*levels, 1)).count(), older, "at level {level}");
    }
}

#[test]
fn a_filter_that_is_newer_than_a_common_note_gets_the_message_of_that_copy() {
    let mut shard = overlapped(COMMON_NOTES, 1, 9);
    shard.subscribe("1", OwnerEpoch::FIRST, &overlapping(9), QoS::AtLeastOnce);
    assert!(shard.takes_retained(9, 2));
}

#[test]
fn common_notes_end_with_the_last_awaited_filter_the_connection_or_the_session() {
    let (client, owner) = (|| "1".into(), OwnerEpoch::FIRST);
    let filters = (0..9).map(|levels| overlapping(levels).into()).collect();
    let end = |expiry| Operation::End(End { client: client(), owner, expiry, drop_will: true });
    for operation in [Operation::Unsubscribe { client: client(), owner, filters }, end(None), end(Some(0))] {
        let mut shard = overlapped(COMMON_NOTES, 1, 9);
        shard.takes_retained(0, 1);
        assert!(shard.has_common_notes() && shard.state.note_bytes > 0);
        shard.apply(operation.clone());
        assert!(!shard.has_common_notes() && shard.state.note_bytes == 0, "{operation:?}");
    }
}

#[test]
fn common_notes_have_the_bound_of_their_session() {
    let mut shard = overlapped(COMMON_NOTES, 1, 9);
    for index in 3..43 {
        shard.publish_retained(&format!("{}{index}{}", deep_topic(), "x".repeat(60_000)), Some(index));
    }
    assert!((400_000..=1 << 20).contains(&shard.state.note_bytes), "{}", shard.state.note_bytes);
    assert_eq!(ShardState::restore(shard.rows.clone()).unwrap().note_bytes, shard.state.note_bytes);
}

#[test]
fn common_notes_of_filters_that_are_done_give_way_to_a_copy_for_another_filter() {
    let mut shard = overlapped(COMMON_NOTES, 1, 9);
    let long = |first: &str, index| format!("{first}{index}{}", "x".repeat(60_000));
    (3..20).for_each(|index| shard.publish_retained(&long(&deep_topic(), index), Some(index)));
    shard.subscribe("1", OwnerEpoch::FIRST, "b/#", QoS::AtLeastOnce);
    let filters = (0..9).map(|levels| overlapping(levels).into()).collect();
    shard.apply(Operation::Unsubscribe { client: "1".into(), owner: OwnerEpoch::FIRST, filters });
    shard.publish_retained(&long("b/", 0), Some(30));
    let older = Publication { retained_index: Some(29), ..publication(&long("b/", 0), String::new()) };
    assert!(shard.state.session_of("1").unwrap().1.awaiting.is_replaced(&older));
}

proptest! {
    #[test]
    fn a_live_copy_is_noted_for_exactly_the_awaited_filters_that_match(
        sessions in prop::collection::vec(prop::collection::btree_map(any_filter(), any_qos(), 0..5), 1..4),
        name in any_name(),
    ) {
        let mut shard = Shard::upgraded();
        for (number, filters) in (1..).zip(&sessions) {
            let owner = shard.claim(&number.to_string(), 60, number).owner;
            for (filter, qos) in filters {
                shard.subscribe(&number.to_string(), owner, filter.as_str(), *qos);
            }
        }
        shard.publish_retained(name.as_str(), Some(1));
        for (number, filters) in (1..).zip(&sessions) {
            let (_, session) = shard.state.session_of(&number.to_string()).unwrap();
            let is_queued = filters.iter().any(|(filter, qos)| *qos > QoS::AtMostOnce && filter.matches(&name));
            for filter in filters.keys() {
                let noted = session.awaiting.get(filter.as_str()).unwrap().live.len();
                prop_assert_eq!(noted, usize::from(is_queued && filter.matches(&name)), "{:?}", filter);
            }
        }
    }
}
