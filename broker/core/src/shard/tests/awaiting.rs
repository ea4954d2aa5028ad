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

/// Returns how many of the 40 overlapping filters of each session note a live copy.
fn notes_of_each(level: u32, sessions: u64) -> BTreeSet<usize> {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level });
    for number in 1..=sessions {
        let Operation::Claim(claim) = claim(&number.to_string(), 60, number) else { unreachable!() };
        shard.apply(Operation::Claim(Claim { limits: Limits { subscriptions: 40, ..LIMITS }, ..claim }));
        for levels in 0..40 {
            shard.subscribe(
                &number.to_string(),
                OwnerEpoch::new(number),
                &("a/".repeat(levels) + "#"),
                QoS::AtLeastOnce,
            );
        }
    }
    shard.publish_retained(&"a/".repeat(40), Some(1));
    shard.state.sessions().map(|(_, session)| session.live_copies()).collect()
}

#[test]
fn many_sessions_note_a_live_copy_for_a_part_of_their_overlapping_filters() {
    let notes = [2, 128, 300].map(|sessions| notes_of_each(BOUNDED_OVERLAP, sessions));
    assert_eq!(notes, [40, 16, 8].map(|count| BTreeSet::from([count])));
    assert_eq!(notes_of_each(BOUNDED_OVERLAP - 1, 128), [40].into(), "as earlier versions do");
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
