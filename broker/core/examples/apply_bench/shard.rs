//! Loads of a shard.
//!
//! Each load is applied in two ways: in entries that only their number of operations bounds, and in entries that
//! [`ShardState::work`] bounds too, as a leader makes them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use covey_codec::QoS;
use covey_core::shard::{
    COMMON_NOTES, Claim, ENTRY_WORK, Enqueue, Entry, FILTERS_PER_OPERATION, Limits, Operation, Options, Publication,
    SenderSeq, ShardState, Subscription, WantRetained,
};
use covey_types::{ConnectionId, InboxSeq, NodeEpoch, NodeId, OwnerEpoch};

use crate::Collected;

/// Most operations that a leader puts into an entry.
const MAX_OPERATIONS: usize = 256;
const DEEP: &str = "a/a/a/a/a/a/a/a";
/// Limit of the subscriptions of a shard, with 8 shards and 1 GiB of memory.
const SUBSCRIPTION_BYTES: u64 = 32 << 20;
const NODE: NodeId = NodeId::new(1);

/// Applies the operations, and returns the times of the longest entry and of all.
fn apply(state: &mut ShardState, operations: Vec<Operation>, most_work: usize) -> (Duration, Duration) {
    let (mut queue, mut longest, mut all) = (VecDeque::from(operations), Duration::ZERO, Duration::ZERO);
    while !queue.is_empty() || state.needs_sweep() {
        let sums = queue.iter().take(MAX_OPERATIONS).scan(0, |sum, operation| {
            *sum += state.work(operation);
            Some(*sum)
        });
        let count = sums.take_while(|sum| *sum <= most_work).count().max(1).min(queue.len());
        let (entry, mut rows) = (Entry { time: 1, operations: queue.drain(..count).collect() }, Collected::default());
        let begin = Instant::now();
        state.apply(entry, &mut rows);
        (longest, all) = (longest.max(begin.elapsed()), all + begin.elapsed());
        state.take_effects();
    }
    (longest, all)
}

/// Returns claims with Clean Start for this many clients. The first of a shard get the owner epochs from 1 on.
fn claims(clients: u64, first_connection: u64) -> Vec<Operation> {
    let claim = |client: u64| Claim {
        client: client.to_string().into(),
        principal: "user".into(),
        node: NODE,
        epoch: NodeEpoch::FIRST,
        connection: ConnectionId::new(first_connection + client),
        clean_start: true,
        expiry: 3600,
        will: None,
        limits: Limits { messages: 100_000, bytes: 64 << 20, subscriptions: 10_000 },
    };
    (1..=clients).map(claim).map(Operation::Claim).collect()
}

/// Returns the operations by which each client subscribes to its filters, at most `part` at a time.
fn subscribes(clients: u64, part: usize, filters: impl Fn(u64) -> Vec<String>) -> Vec<Operation> {
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    let wanted =
        |filter: &String| Subscription { filter: filter.as_str().into(), options, retained: WantRetained::Always };
    let mut operations = Vec::new();
    for client in 1..=clients {
        operations.extend(filters(client).chunks(part).map(|part| Operation::Subscribe {
            client: client.to_string().into(),
            owner: OwnerEpoch::new(client),
            subscriptions: part.iter().map(wanted).collect(),
        }));
    }
    operations
}

fn ten_thousand_filters(client: u64) -> Vec<String> {
    (0..10_000).map(|number| format!("site/{client}/{number}/+/x")).collect()
}

/// Returns 511 filters that match [`DEEP`].
fn overlapping(_: u64) -> Vec<String> {
    let filter =
        |depth, bits: u32| (0..depth).map(|level| if bits >> level & 1 == 0 { "a/" } else { "+/" }).collect::<String>();
    (0..=8).flat_map(|depth: u32| (0..1 << depth).map(move |bits| filter(depth, bits) + "#")).collect()
}

/// Gives each subscription the highest identifier.
fn with_identifiers(mut operations: Vec<Operation>) -> Vec<Operation> {
    for operation in &mut operations {
        let Operation::Subscribe { subscriptions, .. } = operation else { continue };
        for subscription in subscriptions {
            subscription.options.identifier = Some(268_435_455);
        }
    }
    operations
}

fn messages(count: u64, topic: &str, retained_index: Option<u64>) -> Vec<Operation> {
    let publication = Publication {
        topic: topic.into(),
        qos: QoS::AtLeastOnce,
        retain: retained_index.is_some(),
        publisher: None,
        expiry: None,
        retained_index,
        once: None,
        body: vec![0; 256].into(),
    };
    let sender = |number| SenderSeq { node: NODE, epoch: NodeEpoch::FIRST, number, floor: 0 };
    (1..=count)
        .map(|number| Operation::Enqueue(Enqueue { sender: sender(number), publication: publication.clone() }))
        .collect()
}

/// Prints the medians of five rounds. `load` gets the most filters of an operation, and returns what prepares the shard and what is measured.
fn measure(what: &str, load: impl Fn(usize) -> (Vec<Vec<Operation>>, Vec<Operation>)) {
    let [by_count, by_work] =
        [(usize::MAX, usize::MAX), (FILTERS_PER_OPERATION, ENTRY_WORK)].map(|(part, most_work)| {
            let mut rounds: [_; 5] = std::array::from_fn(|_| {
                let (mut state, (preparation, measured)) = (ShardState::default(), load(part));
                apply(&mut state, vec![Operation::Upgrade { level: COMMON_NOTES }], ENTRY_WORK);
                apply(&mut state, preparation.concat(), ENTRY_WORK);
                apply(&mut state, measured, most_work)
            });
            rounds.sort_unstable();
            let (longest, all) = rounds.get(2).unwrap();
            format!("{longest:.1?} of {all:.1?}")
        });
    println!("| {what} | {by_count} | {by_work} |");
}

pub(crate) fn report() {
    println!("| Load of one shard | Longest entry, by count | By work |\n|---|---:|---:|");
    let broadcast = |sessions, count| {
        (vec![claims(sessions, 0), subscribes(sessions, 1, |_| vec!["all".into()])], messages(count, "all", None))
    };
    measure("256 messages for 1,250 sessions", |_| broadcast(1250, 256));
    measure("32 messages for 12,500 sessions", |_| broadcast(12_500, 32));
    measure("3 sessions subscribe to 10,000 filters each", |part| {
        (vec![claims(3, 0)], subscribes(3, part, ten_thousand_filters))
    });
    let subscribed = |part| vec![claims(3, 0), subscribes(3, part, ten_thousand_filters)];
    measure("these sessions end", |part| (subscribed(part), claims(3, 3)));
    measure("256 retained messages for one of them, which awaits others", |part| {
        (subscribed(part), messages(256, "site/1/0/a/x", Some(1)))
    });
    let backlog =
        |part| vec![claims(1, 0), with_identifiers(subscribes(1, part, overlapping)), messages(2048, DEEP, None)];
    measure("2,048 messages with 511 subscription identifiers each are acknowledged", |part| {
        let (client, owner, ranges) = ("1".into(), OwnerEpoch::new(1), vec![(InboxSeq::FIRST, InboxSeq::new(2047))]);
        (backlog(part), vec![Operation::Acknowledge { client, owner, ranges }])
    });
    measure("their session ends instead", |part| (backlog(part), claims(1, 1)));
    measure("the node of 12,500 sessions is down", |_| {
        (vec![claims(12_500, 0)], vec![Operation::NodeDown { node: NODE, epoch: NodeEpoch::FIRST }])
    });
    report_long_filters();
    report_hoards();
}

/// Measures small operations on a shard whose clients hold as much as its limits allow.
fn report_hoards() {
    let limit = || vec![Operation::LimitSubscriptions { bytes: SUBSCRIPTION_BYTES }];
    let overlapped = |part| vec![limit(), claims(400, 0), subscribes(400, part, overlapping)];
    measure("a message for 400 sessions with 511 matching filters each", |part| {
        (overlapped(part), messages(1, DEEP, None))
    });
    measure("a retained one, while they await retained messages", |part| {
        (overlapped(part), messages(1, DEEP, Some(1)))
    });
    measure("a session reserves 32,768 packet ids for QoS 2, and releases them", |_| {
        let (client, owner) = (|| "1".into(), OwnerEpoch::new(1));
        let begins = (1..=32_768).map(|packet| Operation::BeginQos2 { client: client(), owner, packet });
        let releases = (1..=32_768).map(|packet| Operation::Release { client: client(), owner, packet });
        (vec![limit(), claims(1, 0)], begins.chain(releases).collect())
    });
}

/// Measures filters of tens of kilobytes, as many as [`SUBSCRIPTION_BYTES`] has room for.
fn report_long_filters() {
    let limit = || vec![Operation::LimitSubscriptions { bytes: SUBSCRIPTION_BYTES }];
    measure("a retained message for 240 sessions that await a filter of 32,000 levels", |part| {
        let filters = |_| vec!["a/#".into(), "a/".repeat(32_000) + "x"];
        let message = messages(1, &("a/".repeat(32_000) + "y"), Some(1));
        (vec![limit(), claims(240, 0), subscribes(240, part, filters)], message)
    });
    let long = |client: u64| vec![format!("{client}/{}{}", "a/".repeat(16), "y".repeat(65_000))];
    let branches = |long: u64| (0..=16).map(move |depth| format!("{long}/{}b", "a/".repeat(depth)));
    measure("1,088 short filters branch off from 64 that end in a level of 65,000 bytes", |part| {
        let measured = subscribes(1, part, |_| (1..=64).flat_map(branches).collect());
        (vec![limit(), claims(64, 0), subscribes(64, part, long)], measured)
    });
}
