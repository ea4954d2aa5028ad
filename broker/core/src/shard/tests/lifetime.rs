//! How long a session and its will last.

use super::*;

/// Returns a shard with a session of this expiry whose will has this delay, both in seconds, and its owner epoch.
fn with_will(expiry: u32, delay: u32) -> (Shard, OwnerEpoch) {
    let mut shard = Shard { time: 1000, ..Shard::default() };
    let Operation::Claim(claim) = claim("c", expiry, 1) else { unreachable!() };
    let will = Will { topic: "w".into(), qos: QoS::AtLeastOnce, retain: false, delay, body: Bytes::new() };
    match shard.apply(Operation::Claim(Claim { will: Some(will), ..claim })) {
        Outcome::Claimed(claimed) => (shard, claimed.owner),
        other => panic!("{other:?}"),
    }
}

fn end(owner: OwnerEpoch, drop_will: bool) -> Operation {
    Operation::End(End { client: "c".into(), owner, expiry: None, drop_will })
}

fn expire(owner: OwnerEpoch) -> Operation {
    Operation::Expire { client: "c".into(), owner }
}

#[test]
fn a_clean_start_discards_subscriptions_and_queue_3_1_2_4() {
    let mut shard = Shard::default();
    let owner = shard.claim("c", 60, 1).owner;
    shard.subscribe("c", owner, "a", QoS::AtLeastOnce);
    shard.publish("a");
    let Operation::Claim(again) = claim("c", 60, 2) else { unreachable!() };
    let answer = shard.apply(Operation::Claim(Claim { clean_start: true, ..again }));
    let Outcome::Claimed(claimed) = answer else { panic!("{answer:?}") };
    assert!(!claimed.present && claimed.filters.is_empty());
    assert!(shard.queued("c").is_empty());
    assert_eq!(shard.bodies(), 0);
    assert_eq!(shard.publish("a"), Outcome::Enqueued { matched: 0, accepted: 0 });
}

#[test]
fn the_expiry_of_a_session_begins_with_the_end_of_its_connection_4_1_0_1() {
    let mut shard = Shard::default();
    let owner = shard.claim("c", 1, 1).owner;
    shard.time = 100_000;
    assert_eq!(shard.apply(expire(owner)), Outcome::Known(false));
    shard.apply(end(owner, false));
    shard.time = 100_999;
    assert_eq!(shard.apply(expire(owner)), Outcome::Known(false));
    shard.time = 101_000;
    assert_eq!(shard.apply(expire(owner)), Outcome::Known(true));
    assert!(shard.state.session_of("c").is_none());
    assert_eq!(shard.state.wills().count(), 0, "a session without a will publishes none");
}

#[test]
fn a_will_is_published_at_the_end_of_the_session_at_the_latest_3_1_2_8() {
    let (mut shard, owner) = with_will(10, 60);
    shard.apply(end(owner, false));
    assert_eq!(shard.state.wills().count(), 0);
    shard.time = 11_000;
    assert_eq!(shard.apply(expire(owner)), Outcome::Known(true));
    let wills: Vec<u64> = shard.state.wills().map(|(number, _)| number).collect();
    assert_eq!(wills.len(), 1);
    assert_eq!(shard.apply(Operation::WillDone { will: wills[0] }), Outcome::Known(true));
    assert_eq!(shard.state.wills().count(), 0, "it is removed once it was published");
}

#[test]
fn a_takeover_ends_a_session_that_was_resumed_with_an_expiry_of_0() {
    for (level, ends) in [(REPEATED_QOS2 - 1, false), (REPEATED_QOS2, true)] {
        let (mut shard, _) = with_will(60, 30);
        shard.apply(Operation::Upgrade { level });
        let will = shard.state.session_of("c").unwrap().1.profile.will.as_deref().cloned();
        let Operation::Claim(last) = claim("c", 0, 2) else { unreachable!() };
        let answer = shard.apply(Operation::Claim(Claim { will, ..last }));
        assert!(matches!(answer, Outcome::Claimed(Claimed { present: true, .. })), "{answer:?}");
        assert_eq!(shard.claim("c", 60, 3).present, !ends);
        assert_eq!(shard.state.wills().count(), usize::from(ends));
    }
}

#[test]
fn a_will_that_was_discarded_is_not_published_at_the_end_of_the_session_3_1_2_10() {
    let (mut shard, owner) = with_will(10, 60);
    shard.apply(end(owner, true));
    shard.time = 11_000;
    assert_eq!(shard.apply(expire(owner)), Outcome::Known(true));
    assert_eq!(shard.state.wills().count(), 0);
}

#[test]
fn expired_messages_are_dropped_only_while_their_session_stays_offline() {
    let mut shard = Shard::default();
    let first = shard.claim("c", 60, 1).owner;
    shard.subscribe("c", first, "a", QoS::ExactlyOnce);
    for _ in 0..3 {
        shard.publish("a");
    }
    shard.apply(Operation::Pubrec { client: "c".into(), owner: first, sequence: InboxSeq::FIRST });
    let expired = |owner| Operation::DropExpired { session: 1, owner, sequences: [0, 2, 9].map(InboxSeq::new).into() };
    assert_eq!(shard.apply(expired(first)), Outcome::Stale);
    let second = shard.claim("c", 60, 2).owner;
    shard.apply(end(second, true));
    assert_eq!(shard.apply(expired(first)), Outcome::Stale, "they may have been sent since");
    assert_eq!(shard.apply(expired(second)), Outcome::Done);
    assert_eq!((shard.queued("c"), shard.bodies()), (vec![0, 1], 1));
    assert_eq!(shard.state.take_effects().last(), Some(&Effect::Expired(1)));
    assert_eq!(view(&ShardState::restore(shard.rows.clone()).unwrap()), view(&shard.state));
}

#[test]
fn a_will_that_is_due_at_the_upgrade_keeps_its_key_and_later_ones_share_keys() {
    let (mut shard, owner) = with_will(10, 0);
    let will = shard.state.session_of("c").unwrap().1.profile.will.as_deref().cloned();
    shard.apply(end(owner, false));
    shard.apply(Operation::Upgrade { level: crate::shard::GROUPED_WILLS });
    for connection in 2..=67 {
        let Operation::Claim(claim) = claim("c", 10, connection) else { unreachable!() };
        shard.apply(Operation::Claim(Claim { will: will.clone(), ..claim }));
    }
    let identity = |(number, _)| {
        let once = Once::of_will(covey_types::ShardId::new(3), number);
        format!("{} {}", once.key, once.number)
    };
    let all: Vec<_> = shard.state.wills().map(identity).collect();
    assert_eq!(all[..3], ["w:3:1 1", "w:3:1099511627776 1", "w:3:1099511627776 2"]);
    assert_eq!(all[64..], ["w:3:1099511627776 64", "w:3:1099511627840 1"]);
}
