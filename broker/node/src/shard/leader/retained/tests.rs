//! The order and the end of readings.

use std::future::pending;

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
        std::iter::from_fn(|| reader.begin()).map(|(filter, ..)| filter).collect::<Vec<_>>()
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
    let reading = Reading::new(filter.parse().unwrap(), "user".into(), None, None);
    readings.read(
        Rest { client: "c".into(), owner, filter: filter.clone(), ended, reading, woken: None },
        Box::pin(pending()),
    );
    assert!(readings.next().now_or_never().is_none(), "it goes on");
    readings.end("c", owner, [&filter]);
    assert!(matches!(readings.next().now_or_never(), Some(None)));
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
            let (filter, ..) = reader.begin().unwrap();
            reader.end_pass(&filter);
        }
        assert!(reader.wanted.capacity() <= 8, "{}", reader.wanted.capacity());
        assert_eq!(reader.queued.len(), 1);
        assert_eq!(reader.begin().unwrap().0, filters[9999]);
    }
}
