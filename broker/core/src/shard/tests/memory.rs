//! The limits of the index of all queues, the bytes of all wills, and what a removed subscription leaves.

use super::*;

/// Returns a shard whose index takes 2,000 messages in backlogs and 500 more in other queues.
fn limited() -> Shard {
    let mut shard = Shard::default();
    shard.apply(Operation::LimitQueues(QueueLimits { backlogs: 2000 * 128, all: 2500 * 128 }));
    shard
}

/// Connects a client that subscribes to its id.
fn connect(shard: &mut Shard, client: &str) -> OwnerEpoch {
    let Operation::Claim(claim) = claim(client, 60, 1) else { unreachable!() };
    let limits = Limits { messages: 100_000, bytes: 1 << 30, subscriptions: 1 };
    let Outcome::Claimed(claimed) = shard.apply(Operation::Claim(Claim { limits, ..claim })) else { unreachable!() };
    shard.subscribe(client, claimed.owner, client, QoS::AtLeastOnce);
    claimed.owner
}

/// Publishes 3,000 messages and returns how many were taken.
fn flood(shard: &mut Shard, topic: &str) -> usize {
    (0..3000).filter(|_| shard.publish(topic) == Outcome::Enqueued { matched: 1, accepted: 1 }).count()
}

#[test]
fn backlogs_leave_memory_for_clients_that_keep_up() {
    let mut shard = limited();
    let [slow, offline, _] = ["slow", "offline", "worker"].map(|client| connect(&mut shard, client));
    shard.apply(Operation::End(End { client: "offline".into(), owner: offline, expiry: None, drop_will: true }));
    assert_eq!(["slow", "offline", "worker"].map(|topic| flood(&mut shard, topic)), [2000, 0, 500]);
    assert!(shard.state.session_of("offline").unwrap().1.inbox.has_missed());
    shard.apply(Operation::Acknowledge { client: "slow".into(), owner: slow, ranges: vec![range(0, 799)] });
    assert_eq!(flood(&mut shard, "offline"), 300);
    shard.apply(Operation::LimitQueues(QueueLimits { backlogs: 0, all: 0 }));
    connect(&mut shard, "late");
    assert_eq!(flood(&mut shard, "late"), 16);
}

#[test]
fn the_size_of_the_rows_is_not_underestimated_and_falls_with_the_queue() {
    let mut shard = limited();
    let owner = connect(&mut shard, "c");
    let empty = (shard.state.row_bytes(), shard.state.index_bytes());
    for number in 1..=100 {
        let publication = publication("c", "x".repeat(10_000));
        shard.apply(Operation::Enqueue(Enqueue { sender: sender(9, number), publication }));
    }
    let stored: u64 = shard.rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
    for state in [&shard.state, &ShardState::restore(shard.rows.clone()).unwrap()] {
        assert!((stored..stored * 11 / 10).contains(&state.row_bytes()), "{} for {stored}", state.row_bytes());
    }
    shard.apply(Operation::Acknowledge { client: "c".into(), owner, ranges: vec![range(0, 99)] });
    assert_eq!((shard.state.row_bytes(), shard.state.index_bytes()), empty);
}

#[test]
fn a_session_keeps_no_memory_for_a_subscription_that_it_has_removed() {
    let mut shard = Shard::default();
    let [warm_up, measured] = ["a", "b"].map(|client| (client, shard.claim(client, 60, 1).owner));
    let mut churn = |(client, owner): (&str, _)| {
        shard.subscribe(client, owner, "jobs", QoS::AtLeastOnce);
        shard.apply(Operation::Unsubscribe { client: client.into(), owner, filters: vec!["jobs".into()] });
        shard.state.take_effects();
    };
    churn(warm_up);
    assert_eq!(allocation_counter::measure(|| churn(measured)).bytes_current, 0);
}

/// Applies an operation, and checks the kept sum of the wills against a recount, also after a restart. `expected` is without their fixed bytes.
fn expect_wills(shard: &mut Shard, operation: Operation, expected: u64) {
    shard.apply(operation);
    for state in [&shard.state, &ShardState::restore(shard.rows.clone()).unwrap()] {
        let of_sessions = state.sessions().filter_map(|(_, session)| session.profile.will.as_deref());
        let counted: Vec<u64> = of_sessions.chain(state.wills().map(|(_, will)| will)).map(Will::bytes).collect();
        let expected = expected + Will::FIXED_BYTES * counted.len() as u64;
        assert_eq!((state.will_bytes(), counted.iter().sum()), (expected, expected));
    }
}

#[test]
fn the_kept_sum_of_the_wills_equals_a_recount() {
    let with_will = |connection: u64, bytes: usize, delay: u32| {
        let Operation::Claim(claim) = claim("c", 60, connection) else { unreachable!() };
        let body = Bytes::from(vec![0; bytes - 1]);
        let will = Will { topic: "w".into(), qos: QoS::AtLeastOnce, retain: false, delay, body };
        Operation::Claim(Claim { will: Some(will), ..claim })
    };
    let end = |owner: u64, drop_will: bool| {
        Operation::End(End { client: "c".into(), owner: OwnerEpoch::new(owner), expiry: None, drop_will })
    };
    let mut shard = Shard { time: 1000, ..Shard::default() };
    expect_wills(&mut shard, with_will(1, 1, 0), 1);
    // A takeover makes a will without a delay due, and discards one with a delay.
    expect_wills(&mut shard, with_will(2, 20, 5), 21);
    expect_wills(&mut shard, with_will(3, 300, 5), 301);
    expect_wills(&mut shard, end(3, true), 1);
    expect_wills(&mut shard, with_will(4, 40, 5), 41);
    expect_wills(&mut shard, end(4, false), 41);
    shard.time += 5000;
    expect_wills(&mut shard, Operation::WillDue { client: "c".into(), owner: OwnerEpoch::new(4) }, 41);
    expect_wills(&mut shard, with_will(5, 500, 600), 541);
    expect_wills(&mut shard, end(5, false), 541);
    shard.time += 60_000;
    expect_wills(&mut shard, Operation::Expire { client: "c".into(), owner: OwnerEpoch::new(5) }, 541);
    for (will, left) in [(1, 540), (1, 540), (2, 500), (3, 0)] {
        expect_wills(&mut shard, Operation::WillDone { will }, left);
    }
}

/// The body is not cached, so only its count of references keeps it.
#[test]
fn a_body_stays_until_the_last_of_its_offline_sessions_has_acknowledged_it() {
    for (clients, restarts) in [(1, false), (1, true), (2, false), (2, true), (3, false), (3, true)] {
        let mut shard = Shard::default();
        let clients: Vec<String> = (0..clients).map(|number: u8| number.to_string()).collect();
        for client in &clients {
            let owner = shard.claim(client, 60, 1).owner;
            shard.subscribe(client, owner, "a", QoS::AtLeastOnce);
            shard.apply(Operation::End(End { client: client.as_str().into(), owner, expiry: None, drop_will: true }));
        }
        shard.publish("a");
        for client in &clients {
            if restarts {
                shard.state = ShardState::restore(shard.rows.clone()).unwrap();
            }
            assert_eq!(shard.bodies(), 1, "{client} of {clients:?}");
            let owner = shard.claim(client, 60, 2).owner;
            shard.apply(Operation::Acknowledge { client: client.as_str().into(), owner, ranges: vec![range(0, 0)] });
        }
        assert_eq!((shard.bodies(), shard.state.index_bytes()), (0, 0), "{clients:?}");
    }
}

/// Returns a shard of this format level whose subscriptions may take 1 MiB.
fn with_limit(level: u32) -> Shard {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level });
    shard.apply(Operation::LimitSubscriptions { bytes: 1 << 20 });
    shard
}

/// Returns a retained message whose topic has this many bytes below `t/`.
fn retained(index: u64, bytes: usize) -> Publication {
    let topic = format!("t/{index:03}{}", "x".repeat(bytes));
    Publication { retained_index: Some(index), ..publication(&topic, String::new()) }
}

/// Gives 20 sessions a position, and then five live copies. Returns the bytes of the rows of their subscriptions.
fn note_long_topics(shard: &mut Shard) -> usize {
    for client in (0..20).map(|number| number.to_string()) {
        let owner = shard.claim(&client, 60, 1 + shard.state.sessions().count() as u64).owner;
        shard.subscribe(&client, owner, "t/#", QoS::AtLeastOnce);
        let (client, filter, messages) = (client.into(), "t/#".into(), vec![retained(1, 60_000)]);
        shard.apply(Operation::DeliverRetained { client, owner, filter, messages, last: false });
    }
    for number in 1..=5 {
        shard.apply(Operation::Enqueue(Enqueue { sender: sender(9, number), publication: retained(number, 60_000) }));
    }
    shard.rows.iter().filter(|(key, _)| key.starts_with(b"u")).map(|(_, row)| row.len()).sum()
}

#[test]
fn the_notes_about_retained_messages_are_bounded_for_the_whole_shard() {
    assert!(note_long_topics(&mut with_limit(BOUNDED_FILTERS - 1)) > 20 * 6 * 60_000, "as earlier versions do");
    let mut shard = with_limit(BOUNDED_FILTERS);
    assert!((200_000..=256 << 10).contains(&note_long_topics(&mut shard)));
    shard.state = ShardState::restore(shard.rows.clone()).unwrap();
    assert!(shard.state.note_bytes > 200_000);
    shard.apply(Operation::LimitSubscriptions { bytes: 0 });
    shard.apply(Operation::Enqueue(Enqueue { sender: sender(9, 6), publication: retained(6, 100) }));
    assert_eq!(shard.state.session_of("19").unwrap().1.live_copies(), 1, "each session has room for some notes");
    for (number, client) in (0..20).map(|number| (number, Box::<str>::from(number.to_string()))) {
        let owner = shard.state.session_of(&client).unwrap().1.profile.owner;
        shard.apply(match number % 3 {
            0 => Operation::End(End { client, owner, expiry: Some(0), drop_will: true }),
            1 => Operation::Unsubscribe { client, owner, filters: vec!["t/#".into()] },
            _ => Operation::DeliverRetained { client, owner, filter: "t/#".into(), messages: vec![], last: true },
        });
    }
    assert_eq!(shard.state.note_bytes, 0);
}

#[test]
fn offline_sessions_leave_room_for_the_live_copies_of_connected_ones() {
    let mut shard = with_limit(BOUNDED_FILTERS);
    note_long_topics(&mut shard);
    for client in (0..20).map(|number| Box::<str>::from(number.to_string())) {
        let owner = shard.state.session_of(&client).unwrap().1.profile.owner;
        shard.apply(Operation::End(End { client, owner, expiry: None, drop_will: true }));
    }
    assert_eq!(view(&shard.state), view(&ShardState::restore(shard.rows.clone()).unwrap()));
    let owner = shard.claim("c", 60, 99).owner;
    shard.subscribe("c", owner, "t/#", QoS::AtLeastOnce);
    for number in [6, 7] {
        shard.apply(Operation::Enqueue(Enqueue { sender: sender(9, number), publication: retained(number, 60_000) }));
    }
    assert_eq!(shard.state.session_of("c").unwrap().1.live_copies(), 2);
}

#[test]
fn the_members_of_a_share_count_as_subscriptions() {
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    let (client, owner) = (|number: u32| Box::<str>::from(format!("{number:0896}")), OwnerEpoch::FIRST);
    let joins = |shard: &mut Shard, number| {
        let join =
            Join { share: "$share/g/a".into(), client: client(number), owner, bound_to: None, options, limits: LIMITS };
        shard.apply(Operation::Join(join)) != Outcome::Subscribed(vec![Subscribed::LimitReached])
    };
    let fill = |shard: &mut Shard| (0..2000).filter(|number| joins(shard, *number)).count();
    assert_eq!(fill(&mut with_limit(BOUNDED_FILTERS - 1)), 2000, "as earlier versions do");
    let mut shard = with_limit(BOUNDED_FILTERS);
    assert_eq!(fill(&mut shard), 1023, "each is charged 1 KiB, and so is the share");
    shard.state = ShardState::restore(shard.rows.clone()).unwrap();
    assert!(joins(&mut shard, 0) && !joins(&mut shard, 2000), "a member may join again");
    shard.apply(Operation::Leave { share: "$share/g/a".into(), client: client(0), owner });
    assert!(joins(&mut shard, 2000));
    assert_eq!(fill(&mut with_limit(CHARGED_MEMBERS)), 204, "and four more records while it is connected");
}

#[test]
fn unreleased_packet_ids_are_bounded_for_the_whole_shard_and_each_session_has_some() {
    let begins = |shard: &mut Shard, client: &str, packet| {
        let owner = shard.state.session_of(client).unwrap().1.profile.owner;
        shard.apply(Operation::BeginQos2 { client: client.into(), owner, packet }) != Outcome::Known(false)
    };
    let fill = |shard: &mut Shard, client, connection| {
        shard.claim(client, 60, connection);
        (1..=200).filter(|packet| begins(shard, client, *packet)).count()
    };
    let [mut earlier, mut shard] = [BOUNDED_FILTERS - 1, BOUNDED_FILTERS].map(|level| {
        let mut shard = with_limit(level);
        shard.apply(Operation::LimitSubscriptions { bytes: 100 * 32 * 8 });
        shard
    });
    assert_eq!(fill(&mut earlier, "a", 1), 200, "as earlier versions do");
    assert_eq!(fill(&mut shard, "a", 1), 100);
    shard.state = ShardState::restore(shard.rows.clone()).unwrap();
    assert_eq!(fill(&mut shard, "b", 2), 64);
    assert!(begins(&mut shard, "a", 100), "a publish may be repeated");
    let owner = shard.state.session_of("a").unwrap().1.profile.owner;
    shard.apply(Operation::End(End { client: "a".into(), owner, expiry: Some(0), drop_will: true }));
    assert_eq!(fill(&mut shard, "b", 3), 100);
}

#[test]
fn a_message_with_many_subscription_identifiers_is_not_guaranteed_beyond_the_limits() {
    for (level, identifiers, expected) in [(CHARGED_SHARES, 8, 16), (CHARGED_SHARES, 9, 0), (SWEPT_MEMBERS, 9, 16)] {
        let mut shard = Shard::default();
        shard.apply(Operation::Upgrade { level });
        shard.apply(Operation::LimitQueues(QueueLimits { backlogs: 0, all: 0 }));
        let Operation::Claim(claim) = claim("c", 60, 1) else { unreachable!() };
        let limits = Limits { messages: 100, bytes: 1 << 20, subscriptions: 100 };
        let Outcome::Claimed(claimed) = shard.apply(Operation::Claim(Claim { limits, ..claim })) else {
            unreachable!()
        };
        let subscription = |levels: u32| {
            let options = Options {
                qos: QoS::AtLeastOnce,
                no_local: false,
                retain_as_published: false,
                identifier: Some(levels),
            };
            Subscription { filter: ("a/".repeat(levels as usize) + "#").into(), options, retained: WantRetained::Never }
        };
        let subscriptions = (1..=identifiers).map(subscription).collect();
        shard.apply(Operation::Subscribe { client: "c".into(), owner: claimed.owner, subscriptions });
        assert_eq!(flood(&mut shard, &"a/".repeat(10)), expected, "{identifiers} at level {level}");
    }
}

#[test]
fn a_share_is_charged_for_the_memory_that_it_takes_besides_its_text() {
    // The trees of the shares and of the members have nodes of eleven entries, and the former are half full.
    let least = 2 * size_of::<Share>() + 11 * size_of::<(Box<str>, Member)>();
    for (level, is_charged) in [(SWEPT_MEMBERS, false), (CHARGED_SHARES, true)] {
        let mut shard = with_limit(level);
        let Operation::Join(join) = share::join("c", 1, QoS::AtLeastOnce, false) else { unreachable!() };
        for name in 0..10_000 {
            shard.apply(Operation::Join(Join { share: format!("$share/{name}/a").into(), ..join.clone() }));
        }
        let (taken, limit) = (least * shard.state.shares.len(), shard.state.subscription_limit().unwrap());
        assert_eq!(taken as u64 <= limit, is_charged, "{taken} bytes at level {level}");
    }
}

#[test]
fn a_queue_that_is_not_drained_leaves_the_cache_to_new_messages() {
    let mut shard = Shard::default();
    connect(&mut shard, "stuck");
    for number in 1..=20 {
        let publication = publication("stuck", "x".repeat(1 << 20));
        shard.apply(Operation::Enqueue(Enqueue { sender: sender(9, number), publication }));
    }
    let cached: Vec<u64> = (1..=20).filter(|body| shard.state.cached_body(*body).is_some()).collect();
    assert_eq!(cached, (6..=20).collect::<Vec<_>>());
}

#[test]
fn popular_filters_follow_the_subscriptions_and_fit_into_their_bytes() {
    let (mut shard, long) = (Shard::default(), "x".repeat(500));
    let mut owners = Vec::new();
    for number in 0..10 {
        let client = number.to_string();
        let owner = shard.claim(&client, 60, number + 1).owner;
        for (filter, _) in [(&*long, 10), ("a", 9), ("b", 8), ("c", 7)].into_iter().filter(|(_, count)| number < *count)
        {
            shard.subscribe(&client, owner, filter, QoS::AtLeastOnce);
            shard.subscribe(&client, owner, filter, QoS::AtMostOnce);
        }
        owners.push(owner);
    }
    for state in [&shard.state, &ShardState::restore(shard.rows.clone()).unwrap()] {
        assert_eq!(state.popular_filters(1000), [(long.as_str().into(), 10), ("a".into(), 9), ("b".into(), 8)]);
        assert_eq!(state.popular_filters(500), [("a".into(), 9), ("b".into(), 8)]);
    }
    shard.apply(Operation::End(End { client: "0".into(), owner: owners[0], expiry: Some(0), drop_will: true }));
    assert_eq!(shard.state.popular_filters(500), [("a".into(), 8)]);
}
