//! The order and the end of readings.

use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use covey_core::shard::{Claim, Entry, Limits};
use covey_types::{ConnectionId, NodeEpoch, NodeId};
use futures::FutureExt as _;

use super::*;

#[test]
fn readings_begin_in_order_as_others_end_and_only_after_their_last_subscribe_is_confirmed() {
    let (mut readings, owner) = (Readings::default(), OwnerEpoch::FIRST);
    let filters: Vec<Arc<str>> = (0..MAX_BEGUN.get() + 3).map(|number| number.to_string().into()).collect();
    let begin = |readings: &mut Readings, confirmed: &[Arc<str>]| {
        let reader = readings.reader("c", owner).unwrap();
        for filter in confirmed {
            reader.queue(filter);
        }
        std::iter::from_fn(|| reader.begin(MAX_BEGUN.get())).map(|(filter, ..)| filter).collect::<Vec<_>>()
    };
    let (first, rest) = filters.split_at(MAX_BEGUN.get());
    assert_eq!(begin(&mut readings, &filters), first);
    for call in 1..1000 {
        readings.ask("c", owner, &rest[0], call);
        assert_eq!(begin(&mut readings, &filters), []);
    }
    // A filter can have 65,535 bytes, and is charged once.
    assert_eq!(readings.readers["c"].queued.len(), rest.len());
    readings.ask("c", owner, &rest[0], 1000);
    readings.end("c", owner, first.iter().chain([&rest[1]]));
    assert_eq!(begin(&mut readings, &[]), rest[2..]);
    assert_eq!(begin(&mut readings, &rest[..1]), rest[..1]);
}

#[tokio::test]
async fn a_search_ends_with_its_reading() {
    let (mut readings, owner, filter) = (Readings::default(), OwnerEpoch::FIRST, Arc::<str>::from("+/nothing"));
    let ended = CancellationToken::new();
    let reader = readings.reader("c", owner).unwrap();
    let wanted = Wanted { reading: Some((ended.clone().drop_guard(), reader.begun.clone())), ..Wanted::default() };
    reader.wanted.insert(filter.clone(), wanted);
    assert!(readings.is_reading("c"));
    readings.read(rest(ended), Box::pin(pending()));
    assert!(readings.next(&mut Turn::default()).now_or_never().is_none(), "it goes on");
    readings.end("c", owner, [&filter]);
    assert!(matches!(readings.next(&mut Turn::default()).now_or_never(), Some(None)));
    assert!(readings.readers.is_empty());
}

#[test]
fn a_subscribe_that_its_node_repeats_counts_once() {
    let mut readings = Readings::default();
    for call in [7, 8, 7, 8] {
        readings.ask("c", OwnerEpoch::FIRST, "a", call);
    }
    assert_eq!(readings.readers["c"].wanted["a"].passes, 2);
}

#[test]
fn a_reader_releases_the_room_of_filters_that_are_unsubscribed_or_complete() {
    for unsubscribes in [true, false] {
        let (mut readings, owner) = (Readings::default(), OwnerEpoch::FIRST);
        let filters: Vec<Arc<str>> = (0..10_000).map(|number| number.to_string().into()).collect();
        for filter in &filters {
            readings.reader("c", owner).unwrap().queue(filter);
        }
        if unsubscribes {
            readings.end("c", owner, &filters[..9999]);
        }
        let reader = readings.reader("c", owner).unwrap();
        while reader.wanted.len() > 1 {
            let (filter, ..) = reader.begin(MAX_BEGUN.get()).unwrap();
            reader.end_pass(&filter);
        }
        assert!(reader.wanted.capacity() <= 8, "{}", reader.wanted.capacity());
        assert_eq!(reader.queued.len(), 1);
        assert_eq!(reader.begin(MAX_BEGUN.get()).unwrap().0, filters[9999]);
    }
}

fn rest(ended: CancellationToken) -> Rest {
    let reading = Reading::new("a".parse().unwrap(), "user".into(), None, None);
    Rest { client: "c".into(), owner: OwnerEpoch::FIRST, filter: "a".into(), ended, reading, woken: None }
}

#[tokio::test]
async fn thousands_of_readings_that_share_a_read_index_are_polled_twice_each() {
    const COUNT: usize = 10_000;
    let (mut readings, polls, round) =
        (Readings::default(), Arc::new(AtomicUsize::new(0)), tokio::sync::watch::Sender::new(()));
    for _ in 0..COUNT {
        let (mut ended, polls) = (round.subscribe(), polls.clone());
        let mut slice = async move { ended.changed().map(|_| (Vec::new(), None)).await }.boxed();
        let counted = poll_fn(move |cx| {
            polls.fetch_add(1, Relaxed);
            slice.poll_unpin(cx)
        });
        readings.read(rest(CancellationToken::new()), counted.boxed());
    }
    assert!(readings.next(&mut Turn::default()).now_or_never().is_none());
    round.send_replace(());
    let leader = async move {
        for _ in 0..COUNT {
            readings.next(&mut Turn::default()).await.unwrap();
        }
    };
    tokio::spawn(leader).await.unwrap();
    assert_eq!(polls.load(Relaxed), 2 * COUNT);
}

#[test]
fn in_a_storm_each_further_session_has_one_reading_at_a_time() {
    let (mut readings, mut state, mut begun) = (Readings::default(), ShardState::default(), Vec::new());
    for number in 1..=200 {
        let (client, connection): (Box<str>, _) = (number.to_string().into(), ConnectionId::new(number));
        let (node, epoch, limits) =
            (NodeId::new(1), NodeEpoch::FIRST, Limits { messages: 1, bytes: 1, subscriptions: 1 });
        let claim = Claim {
            client: client.clone(),
            principal: "p".into(),
            node,
            epoch,
            connection,
            clean_start: false,
            expiry: 600,
            will: None,
            limits,
        };
        state.apply(Entry { time: 0, operations: vec![Operation::Claim(claim)] }, &mut BTreeMap::new());
        let (_, session) = state.session_of(&client).unwrap();
        let reader = readings.reader(&client, session.profile.owner).unwrap();
        (0..100).for_each(|filter| reader.queue(&filter.to_string()));
        let before = readings.reads.len();
        while let Some((_, ended, _)) = readings.begin(session) {
            readings.read(rest(ended), Box::pin(pending()));
        }
        begun.push(readings.reads.len() - before);
    }
    assert_eq!(begun, [vec![100; 20], vec![48], vec![1; 179]].concat());
}
