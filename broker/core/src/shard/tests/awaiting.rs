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
