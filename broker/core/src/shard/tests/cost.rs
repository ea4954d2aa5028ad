//! An entry costs what it changes, however much a session or a shard holds.

use super::*;
use crate::rows::Metered;
use crate::topic::any::wildcards;

const ROOMY: Limits = Limits { messages: 100_000, bytes: 1 << 30, subscriptions: 10_000 };

impl Shard {
    pub(super) fn upgraded() -> Self {
        let mut shard = Self::default();
        shard.apply(Operation::Upgrade { level: BOUNDED_ENTRIES });
        shard
    }

    /// Applies an entry, and returns the number of its changes and their bytes.
    pub(super) fn cost(&mut self, operations: Vec<Operation>) -> (usize, usize) {
        let mut rows = Metered { rows: &mut self.rows, changes: 0, bytes: 0 };
        self.state.apply(Entry { time: self.time, operations }, &mut rows);
        (rows.changes, rows.bytes)
    }

    fn claim_roomy(&mut self, connection: u64) -> OwnerEpoch {
        let Operation::Claim(claim) = claim("c", 60, connection) else { unreachable!() };
        let Outcome::Claimed(claimed) = self.apply(Operation::Claim(Claim { limits: ROOMY, ..claim })) else {
            unreachable!()
        };
        claimed.owner
    }

    pub(super) fn rows_of(&self, kind: u8) -> usize {
        self.rows.keys().filter(|key| key[0] == kind).count()
    }
}

/// Applies the operation, and then entries until the shard has no rows of this kind left. Each is also applied to a replica that
/// is restarted before every entry. Returns the most changes of one entry.
fn sweep(shard: &mut Shard, first: Operation, kind: u8) -> usize {
    let mut restarted = Shard { rows: shard.rows.clone(), ..Shard::default() };
    let (mut most, mut operations) = (0, vec![first]);
    while shard.rows_of(kind) > 0 {
        let before = shard.rows_of(kind);
        restarted.state = ShardState::restore(restarted.rows.clone()).unwrap();
        restarted.cost(operations.clone());
        most = most.max(shard.cost(std::mem::take(&mut operations)).0);
        assert!(shard.rows_of(kind) < before && shard.rows == restarted.rows);
    }
    most
}

#[test]
fn a_long_queue_is_removed_by_many_entries() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim_roomy(1);
    shard.subscribe("c", owner, "a", QoS::AtLeastOnce);
    (0..10_000).for_each(|_| drop(shard.publish("a")));
    let Operation::Claim(again) = claim("c", 60, 2) else { unreachable!() };
    let most = sweep(&mut shard, Operation::Claim(Claim { clean_start: true, ..again }), b'i');
    assert!(most < 2500, "{most}");
    assert_eq!(shard.bodies(), 0);
}

#[test]
fn the_sessions_of_a_node_that_is_down_are_ended_by_many_entries() {
    let mut shard = Shard::upgraded();
    for connection in 1..=3000 {
        shard.claim(&connection.to_string(), 0, connection);
    }
    let most = sweep(&mut shard, Operation::NodeDown { node: NodeId::new(1), epoch: NodeEpoch::new(1) }, b's');
    assert!(most < 2500, "{most}");
}

#[test]
fn keys_that_were_unused_for_a_week_are_removed_by_many_entries_without_further_messages() {
    let [mut earlier, mut shard] = [SWEPT_KEYS - 1, SWEPT_KEYS].map(|level| {
        let mut shard = Shard::default();
        shard.apply(Operation::Upgrade { level });
        shard.cost(
            (0..3000).map(|key| Operation::Refuse(Once { key: key.to_string().into(), number: 1, floor: 1 })).collect(),
        );
        shard.time += 168 * 3600 * 1000;
        shard.apply(Operation::Sweep);
        assert_eq!(shard.rows_of(b'o'), 3000);
        shard.time += 1;
        shard.apply(Operation::Sweep);
        shard
    });
    assert!(shard.state.needs_sweep() && sweep(&mut shard, Operation::Sweep, b'o') < 600);
    assert!(!shard.state.needs_sweep() && shard.state.key_bytes() == 0);
    assert!(earlier.cost(Vec::new()).0 == 1 && !earlier.state.needs_sweep(), "as earlier versions do");
}

#[test]
fn the_members_and_the_subscriptions_on_a_node_that_is_down_are_removed_by_many_entries() {
    let down = || Operation::NodeDown { node: NodeId::new(1), epoch: NodeEpoch::new(1) };
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level: SWEPT_MEMBERS });
    shard.cost((0..4000).map(|number| share::join(&number.to_string(), 1, QoS::AtLeastOnce, true)).collect());
    let most = sweep(&mut shard, down(), b'j');
    assert!(most < 2500, "{most}");
    assert!(shard.state.share_of(share::SHARE).is_none());

    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level: SWEPT_MEMBERS });
    for number in 1..=5 {
        let client = number.to_string();
        shard.claim(&client, 60, 2 * number);
        // It is resumed with an expiry of 0, so it ends with its node.
        let Operation::Claim(again) = claim(&client, 0, 2 * number + 1) else { unreachable!() };
        shard.apply(Operation::Claim(Claim { limits: ROOMY, ..again }));
        let owner = shard.state.session_of(&client).unwrap().1.profile.owner;
        (0..1000).for_each(|filter| drop(shard.subscribe(&client, owner, &filter.to_string(), QoS::AtLeastOnce)));
    }
    let most = sweep(&mut shard, down(), b'u');
    assert!(most < 2500, "{most}");
}

#[test]
fn a_session_that_is_claimed_before_its_turn_stays_online() {
    let mut shard = Shard::upgraded();
    for connection in 1..=1000 {
        shard.claim(&connection.to_string(), 60, connection);
    }
    let Operation::Claim(back) = claim("1000", 60, 1) else { unreachable!() };
    let (node, epoch) = (back.node, back.epoch);
    shard.apply(Operation::NodeDown { node, epoch });
    shard.apply(Operation::Claim(Claim { node: NodeId::new(2), ..back }));
    (0..10).for_each(|_| assert!(shard.cost(Vec::new()).0 > 0));
    let online = shard.state.sessions().filter(|(_, session)| session.profile.holder.is_some());
    assert_eq!(online.map(|(_, session)| &*session.profile.client).collect::<Vec<_>>(), ["1000"]);
}

/// The first half of the subscriptions is in the row of the session, as earlier versions have it.
#[test]
fn a_subscribe_or_a_claim_writes_no_other_subscriptions() {
    let mut shard = Shard::default();
    let owner = shard.claim_roomy(1);
    for number in 0..400 {
        shard.subscribe("c", owner, &format!("home/device/{number}"), QoS::AtLeastOnce);
        if number == 200 {
            shard.apply(Operation::Upgrade { level: BOUNDED_ENTRIES });
        }
    }
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    let subscriptions = vec![Subscription { filter: "more".into(), options, retained: WantRetained::Never }];
    let subscribe = Operation::Subscribe { client: "c".into(), owner, subscriptions };
    let unsubscribe = Operation::Unsubscribe { client: "c".into(), owner, filters: vec!["home/device/0".into()] };
    for operation in [subscribe, unsubscribe, claim("c", 60, 2)] {
        let (_, bytes) = shard.cost(vec![operation]);
        assert!(bytes < 200, "{bytes}");
    }
    assert_eq!(ShardState::restore(shard.rows).unwrap().routes_from("").count(), 400);
}

/// Subscribes to 256 filters that all match the topics below `a/a/a/a/a/a/a/a`.
fn subscribe_overlapping(shard: &mut Shard, owner: OwnerEpoch) {
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: Some(7) };
    let filter =
        |bits: u8| (0..8).map(|level| if bits >> level & 1 == 0 { "a/" } else { "+/" }).collect::<String>() + "#";
    let wanted = |bits| Subscription { filter: filter(bits).into(), options, retained: WantRetained::Always };
    shard.apply(Operation::Subscribe { client: "c".into(), owner, subscriptions: (0..=255).map(wanted).collect() });
}

#[test]
fn the_live_copies_of_a_session_are_bounded_in_bytes() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim_roomy(1);
    subscribe_overlapping(&mut shard, owner);
    let topic = "a/".repeat(8) + &"x".repeat(60_000);
    let publication = Publication { retained_index: Some(1), ..publication(&topic, String::new()) };
    let (_, bytes) = shard.cost(vec![Operation::Enqueue(Enqueue { sender: sender(9, 1), publication })]);
    assert!(bytes < 2 << 20, "{bytes}");
    assert_eq!(shard.state.awaiting("c", owner).len(), 256, "the retained messages are still to come");
    assert_eq!(shard.queued("c").len(), 1, "the live copy is not affected");
}

#[test]
fn a_live_copy_that_just_does_not_fit_writes_no_row() {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level: BOUNDED_FILTERS });
    let owner = shard.claim_roomy(1);
    subscribe_overlapping(&mut shard, owner);
    // Sixteen notes leave room for this topic, but not for its note.
    let topic = "a/".repeat(8) + &"x".repeat(61_620 - 16);
    let publication = Publication { retained_index: Some(1), ..publication(&topic, String::new()) };
    let (changes, _) = shard.cost(vec![Operation::Enqueue(Enqueue { sender: sender(9, 1), publication })]);
    assert!((16..40).contains(&changes), "{changes}");
}

#[test]
fn a_queue_is_charged_for_subscription_identifiers() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim_roomy(1);
    subscribe_overlapping(&mut shard, owner);
    shard.publish(&"a/".repeat(8));
    assert!(shard.state.session_of("c").unwrap().1.inbox.bytes() > 256 * 4);
}

/// Returns the bytes that are allocated for the queue of the client `c`, and for all bodies.
fn queue_memory(state: &ShardState) -> usize {
    state.session_of("c").unwrap().1.inbox.slots.allocated() + state.bodies.allocated()
}

#[test]
fn the_memory_of_a_backlog_is_released_when_it_is_drained() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim_roomy(1);
    shard.subscribe("c", owner, "a", QoS::AtLeastOnce);
    (0..20_000).for_each(|_| drop(shard.publish("a")));
    shard.apply(Operation::Acknowledge { client: "c".into(), owner, ranges: vec![range(0, 20_000)] });
    assert!(queue_memory(&shard.state) < 32 << 10, "{}", queue_memory(&shard.state));
}

#[test]
fn a_message_for_an_offline_session_takes_less_than_16_bytes_also_after_a_restart() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim_roomy(1);
    shard.subscribe("c", owner, "a", QoS::AtLeastOnce);
    shard.apply(Operation::End(End { client: "c".into(), owner, expiry: None, drop_will: true }));
    (0..20_000).for_each(|_| drop(shard.publish("a")));
    for state in [&shard.state, &ShardState::restore(shard.rows.clone()).unwrap()] {
        assert_eq!(state.index_bytes(), 20_000 * 128);
        assert!(queue_memory(state) < 20_000 * 16, "{}", queue_memory(state));
    }
}

#[test]
fn sessions_that_have_ended_leave_no_memory_behind() {
    let mut shard = Shard::upgraded();
    let mut ends = Vec::new();
    for number in 1..=2000 {
        let client = number.to_string();
        let Operation::Claim(claim) = claim(&client, 60, number) else { unreachable!() };
        let claim = Claim { principal: client.as_str().into(), ..claim };
        let Outcome::Claimed(claimed) = shard.apply(Operation::Claim(claim)) else { unreachable!() };
        ends.push(End { client: client.into(), owner: claimed.owner, expiry: Some(0), drop_will: true });
    }
    for end in ends {
        shard.apply(Operation::End(end));
    }
    let capacities = [shard.state.clients.capacity(), shard.state.users.usage.capacity()];
    assert!(capacities.iter().all(|capacity| *capacity <= 256), "{capacities:?}");
}

/// Applies an operation that changes hundreds of rows, and compares them with its estimated work.
fn assert_estimated(shard: &mut Shard, operation: Operation) {
    let work = shard.state.work(&operation);
    let (changes, _) = shard.cost(vec![operation]);
    assert!(changes >= 300 && (changes / 3..=changes * 5).contains(&work), "{work} for {changes} changes");
}

#[test]
fn the_work_of_a_message_grows_with_its_sessions() {
    let mut shard = Shard::upgraded();
    for connection in 1..=300 {
        let owner = shard.claim(&connection.to_string(), 60, connection).owner;
        shard.subscribe(&connection.to_string(), owner, "all/#", QoS::AtLeastOnce);
    }
    assert_eq!(shard.state.work(&Operation::Enqueue(message(1, "other"))), 1);
    assert_estimated(&mut shard, Operation::Enqueue(message(1, "all/a")));
}

#[test]
fn the_work_of_an_operation_grows_with_the_subscriptions_and_messages_that_it_changes() {
    let mut shard = Shard { time: 1, ..Shard::upgraded() };
    let (client, owner) = (|| Box::<str>::from("c"), shard.claim_roomy(1));
    let filters = |numbers: std::ops::Range<u32>| numbers.map(|number| Box::<str>::from(number.to_string()));
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    let wanted = |filter| Subscription { filter, options, retained: WantRetained::Always };
    let subscriptions = filters(0..900).map(wanted).collect();
    assert_estimated(&mut shard, Operation::Subscribe { client: client(), owner, subscriptions });
    assert_estimated(
        &mut shard,
        Operation::Unsubscribe { client: client(), owner, filters: filters(1..400).collect() },
    );

    let publication = Publication { retained_index: Some(1), ..publication("0", String::new()) };
    let retained = Operation::Enqueue(Enqueue { sender: sender(9, 1), publication });
    assert!(shard.state.work(&retained) > 500, "it is compared with each filter that awaits retained messages");
    (0..500).for_each(|_| drop(shard.publish("0")));
    assert_estimated(&mut shard, Operation::Acknowledge { client: client(), owner, ranges: vec![range(0, 499)] });

    let Operation::Claim(again) = claim("c", 60, 2) else { unreachable!() };
    let ends = [
        Operation::End(End { client: client(), owner, expiry: Some(0), drop_will: true }),
        Operation::Expire { client: client(), owner },
        Operation::Withdraw { client: client(), holder: again.holder() },
    ];
    let clean_start = Operation::Claim(Claim { clean_start: true, ..again });
    assert_eq!(ends.map(|end| shard.state.work(&end)), [shard.state.work(&clean_start); 3]);
    assert_estimated(&mut shard, clean_start);
}

/// Returns a SUBSCRIBE of the client `c` to these numbers.
fn subscribe_numbers(owner: OwnerEpoch, numbers: std::ops::Range<u32>) -> Operation {
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    let wanted =
        |number: u32| Subscription { filter: number.to_string().into(), options, retained: WantRetained::Always };
    Operation::Subscribe { client: "c".into(), owner, subscriptions: numbers.map(wanted).collect() }
}

/// Returns a shard at this format level in which the client `c` has 5,000 subscriptions, and the operation that ends its session.
fn with_many_subscriptions(level: u32) -> (Shard, OwnerEpoch, Operation) {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level });
    let owner = shard.claim_roomy(1);
    shard.apply(subscribe_numbers(owner, 0..5000));
    (shard, owner, Operation::End(End { client: "c".into(), owner, expiry: Some(0), drop_will: true }))
}

#[test]
fn many_subscriptions_are_removed_by_many_entries_and_match_nothing_meanwhile() {
    let (mut shard, owner, end) = with_many_subscriptions(SWEPT_SUBSCRIPTIONS);
    // These have no rows yet when their session ends.
    let (changes, _) = shard.cost(vec![subscribe_numbers(owner, 9000..9010), end]);
    assert!(changes < 1100 && shard.state.needs_sweep(), "{changes}");
    assert_eq!(view(&ShardState::restore(shard.rows.clone()).unwrap()), view(&shard.state));

    assert_eq!(shard.publish("999"), Outcome::Enqueued { matched: 0, accepted: 0 });
    assert!(shard.state.route_qos("999").is_some(), "it is not swept yet");
    shard.state.qos0_matches("999", None, Qos0Receivers::All, |id, _, _| panic!("session {id} has ended"));

    assert!(sweep(&mut shard, Operation::Sweep, b'u') < 1100);
    assert!(!shard.state.needs_sweep() && shard.state.tree.is_empty());
    assert_eq!((shard.state.subscription_bytes(), shard.state.routes_from("").count()), (0, 0));
}

#[test]
fn the_sweep_leaves_the_same_filters_of_the_next_session_alone() {
    let (mut shard, _, end) = with_many_subscriptions(SWEPT_SUBSCRIPTIONS);
    shard.apply(end);
    let owner = shard.claim_roomy(2);
    shard.apply(subscribe_numbers(owner, 999..1000));
    assert!(shard.state.needs_sweep());
    (0..3).for_each(|_| drop(shard.apply(Operation::Sweep)));
    assert_eq!((shard.rows_of(b'u'), shard.state.routes_from("").count()), (1, 1));
    assert_eq!(shard.publish("999"), Outcome::Enqueued { matched: 1, accepted: 1 });
}

#[test]
fn subscriptions_go_at_once_if_an_earlier_version_may_apply_the_entry_or_they_have_no_rows() {
    let (mut earlier, _, end) = with_many_subscriptions(SWEPT_SUBSCRIPTIONS - 1);
    let (mut inline, ..) = with_many_subscriptions(BOUNDED_ENTRIES - 1);
    inline.apply(Operation::Upgrade { level: SWEPT_SUBSCRIPTIONS });
    for shard in [&mut earlier, &mut inline] {
        shard.apply(end.clone());
        assert_eq!((shard.rows_of(b'u'), shard.state.subscription_bytes()), (0, 0));
    }
}

#[test]
fn subscriptions_that_await_retained_messages_are_no_work_while_their_session_is_offline() {
    let (mut shard, owner, _) = with_many_subscriptions(BOUNDED_ENTRIES);
    shard.subscribe("c", owner, "#", QoS::AtLeastOnce);
    let publication = Publication { retained_index: Some(1), ..publication("0", String::new()) };
    let retained = Operation::Enqueue(Enqueue { sender: sender(9, 1), publication });
    let filter_bytes = shard.state.session_of("c").unwrap().1.filter_bytes;
    let expected = 1 + 2 + 5001 + filter_bytes / 128;
    assert_eq!(shard.state.work(&retained), expected, "two filters match, and the session counts once");
    shard.apply(Operation::End(End { client: "c".into(), owner, expiry: None, drop_will: true }));
    assert_eq!(shard.state.work(&retained), 1 + 2);
}

/// Subscribes to 600 filters of different patterns. Returns the shard, the owner epoch, and how many were granted.
fn with_many_patterns(level: u32) -> (Shard, OwnerEpoch, usize) {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level });
    let owner = shard.claim_roomy(1);
    let granted =
        (1..=600).filter(|bits| !is_refused(&shard.subscribe("c", owner, &wildcards(*bits), QoS::AtLeastOnce)));
    let granted = granted.count();
    (shard, owner, granted)
}

fn is_refused(outcome: &Outcome) -> bool {
    *outcome == Outcome::Subscribed(vec![Subscribed::LimitReached])
}

#[test]
fn new_patterns_are_refused_at_their_limit_also_for_shares_and_after_a_restart() {
    assert_eq!(with_many_patterns(BOUNDED_FILTERS - 1).2, 600, "an earlier version may apply the entries");
    let (mut shard, owner, granted) = with_many_patterns(BOUNDED_FILTERS);
    assert_eq!(granted, 512);
    shard.state = ShardState::restore(shard.rows.clone()).unwrap();
    let options = Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };
    let join = |bits| {
        let share = format!("$share/g/{}", wildcards(bits)).into();
        Operation::Join(Join { share, client: "c".into(), owner, bound_to: None, options, limits: LIMITS })
    };
    assert!(is_refused(&shard.apply(join(600))) && !is_refused(&shard.apply(join(1))));
    shard.apply(Operation::Unsubscribe { client: "c".into(), owner, filters: vec![wildcards(2).into()] });
    assert!(!is_refused(&shard.apply(join(600))));
}

#[test]
fn a_match_that_finds_nothing_after_many_steps_is_work() {
    let (shard, ..) = with_many_patterns(BOUNDED_FILTERS);
    let work = shard.state.work(&Operation::Enqueue(message(1, &(wildcards(0) + "/more"))));
    assert!((256..=1024).contains(&work), "{work}");
}

#[test]
fn the_work_of_an_operation_grows_with_the_bytes_of_its_filters() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim_roomy(1);
    let filters: Vec<Box<str>> = (0..15).map(|number| format!("{number}{}", "/a".repeat(32_000)).into()).collect();
    for filter in filters.iter().map(AsRef::as_ref).chain(["short"]) {
        shard.subscribe("c", owner, filter, QoS::AtLeastOnce);
    }
    let publication = Publication { retained_index: Some(1), ..publication("short", String::new()) };
    for operation in [
        Operation::Enqueue(Enqueue { sender: sender(9, 1), publication }),
        Operation::Unsubscribe { client: "c".into(), owner, filters },
        Operation::Expire { client: "c".into(), owner },
    ] {
        assert!(shard.state.work(&operation) > ENTRY_WORK, "it must have an entry of its own");
    }
}

#[test]
fn the_work_of_a_qos_2_step_grows_with_the_unreleased_packet_ids_of_its_session() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim("c", 60, 1).owner;
    let begin = |packet| Operation::BeginQos2 { client: "c".into(), owner, packet };
    assert_eq!(shard.state.work(&begin(1)), 1);
    shard.state.apply(Entry { time: 0, operations: (1..=640).map(begin).collect() }, &mut shard.rows);
    let release = Operation::Release { client: "c".into(), owner, packet: 1 };
    assert_eq!([begin(1), release].map(|operation| shard.state.work(&operation)), [11, 11]);
}

/// Returns messages of a QoS 2 publisher that never releases its first packet id.
fn unreleased(numbers: std::ops::Range<u64>) -> Vec<Operation> {
    numbers.map(|number| once(1, number, number, 1)).collect()
}

#[test]
fn an_entry_writes_the_numbers_of_a_qos_2_publisher_once_and_counts_them_as_work() {
    let mut shard = Shard::upgraded();
    shard.cost(unreleased(1..4000));
    let (_, bytes) = shard.cost(unreleased(4000..4256));
    assert!((8000..10_000).contains(&bytes), "{bytes}");
    let work: usize = unreleased(4256..4512).iter().map(|operation| shard.state.work(operation)).sum();
    assert!(work > ENTRY_WORK, "{work}");
}

#[test]
fn the_work_of_a_refusal_grows_with_the_refused_numbers_of_its_publisher() {
    let mut shard = Shard::upgraded();
    let refuse = |number| Operation::Refuse(Once { key: "q:x:1".into(), number, floor: 1 });
    shard.cost((1..=640).map(refuse).collect());
    assert_eq!(shard.state.work(&refuse(641)), 11);
}

#[test]
fn the_work_of_a_change_of_members_grows_with_the_bytes_of_their_share() {
    let (mut shard, text) = (Shard::upgraded(), format!("$share/g{}", "/a".repeat(32_000)));
    let Operation::Join(join) = share::join("c", 1, QoS::AtLeastOnce, true) else { unreachable!() };
    let join = Join { share: text.as_str().into(), ..join };
    shard.apply(Operation::Join(join.clone()));
    for operation in [
        Operation::Dismiss { share: shard.state.share_of(&text).unwrap().0, client: "c".into(), joined: 1 },
        Operation::Leave { share: text.into(), client: "c".into(), owner: join.owner },
        Operation::JoinAs(join.clone(), "user".into()),
        Operation::Join(join),
    ] {
        assert!(shard.state.work(&operation) > 500);
    }
}

#[test]
fn the_work_of_retained_messages_grows_with_the_live_copies_of_their_subscription() {
    let mut shard = Shard::upgraded();
    let owner = shard.claim_roomy(1);
    shard.subscribe("c", owner, "#", QoS::AtLeastOnce);
    let publication = Publication { retained_index: Some(1), ..publication(&"a".repeat(64_000), String::new()) };
    shard.apply(Operation::Enqueue(Enqueue { sender: sender(9, 1), publication }));
    let (client, filter, messages) = ("c".into(), "#".into(), Vec::new());
    assert!(shard.state.work(&Operation::DeliverRetained { client, owner, filter, messages, last: false }) > 500);
}
