//! QoS 2 publishes that no inbox has taken.

use super::*;

const REFUSED: Outcome = Outcome::Enqueued { matched: 1, accepted: 0 };
const TAKEN: Outcome = Outcome::Enqueued { matched: 1, accepted: 1 };

/// Returns a shard whose only inbox is full, and the operation that empties it.
fn full() -> (Shard, Operation) {
    let mut shard = Shard::default();
    let owner = shard.claim("c", 60, 1).owner;
    shard.subscribe("c", owner, "a", QoS::ExactlyOnce);
    for _ in 0..LIMITS.messages {
        shard.publish("a");
    }
    (shard, Operation::Acknowledge { client: "c".into(), owner, ranges: vec![range(0, 100)] })
}

fn refuse(number: u64) -> Operation {
    Operation::Refuse(Once { key: "q:x:1".into(), number, floor: 1 })
}

#[test]
fn what_a_full_inbox_refused_is_no_repetition_when_it_is_sent_again() {
    let (mut shard, drain) = full();
    let again = |sequence| once(20, sequence, 1, 1);
    assert_eq!(shard.apply(again(1)), REFUSED);
    shard.apply(drain);
    assert_eq!(shard.apply(again(2)), TAKEN);
    assert_eq!(shard.queued("c").len(), 1, "it is stored now");
    assert_eq!(shard.apply(again(3)), TAKEN);
    assert_eq!(shard.queued("c").len(), 1, "and once");
}

#[test]
fn a_late_copy_of_a_publish_that_was_refused_permanently_is_not_queued() {
    let (mut shard, drain) = full();
    assert_eq!(shard.apply(once(20, 1, 1, 1)), REFUSED);
    assert_eq!(shard.apply(refuse(1)), Outcome::Known(true));
    shard.apply(drain);
    for _ in 0..2 {
        assert_eq!(shard.apply(once(21, 1, 1, 1)), REFUSED);
        assert_eq!(shard.apply(refuse(1)), Outcome::Known(true));
    }
    assert!(shard.queued("c").is_empty());
    assert_eq!(shard.apply(once(20, 2, 2, 1)), TAKEN, "the next message of the publisher");
}

#[test]
fn a_refusal_does_not_hold_if_a_late_copy_has_found_room() {
    let (mut shard, drain) = full();
    assert_eq!(shard.apply(once(20, 1, 1, 1)), REFUSED);
    shard.apply(drain);
    assert_eq!(shard.apply(once(21, 1, 1, 1)), TAKEN);
    assert_eq!(shard.apply(refuse(1)), Outcome::Known(false));
    assert_eq!(shard.apply(once(20, 2, 1, 1)), TAKEN);
    assert_eq!(shard.queued("c").len(), 1);
}

#[test]
fn the_repetition_of_a_publish_that_has_matched_nothing_does_not_count_as_queued() {
    let unmatched = Outcome::Enqueued { matched: 0, accepted: 0 };
    for (level, repeated) in [(FINAL_REFUSALS - 1, TAKEN), (FINAL_REFUSALS, unmatched.clone())] {
        let mut shard = Shard::default();
        shard.apply(Operation::Upgrade { level });
        assert_eq!(shard.apply(once(20, 1, 1, 1)), unmatched);
        assert_eq!(shard.apply(once(20, 2, 1, 1)), repeated);
    }
}

#[test]
fn a_resent_message_that_matches_nothing_does_not_count_as_queued() {
    let mut shard = Shard::default();
    for _ in 0..2 {
        assert_eq!(shard.apply(once(20, 1, 1, 1)), Outcome::Enqueued { matched: 0, accepted: 0 });
    }
}
