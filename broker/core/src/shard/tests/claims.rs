//! Claims that are repeated or given up.

use super::*;

fn upgraded() -> Shard {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level: ORDERED_CLAIMS });
    shard
}

/// Returns a claim of client `c` with Clean Start and a will.
fn clean_claim(node: u64, connection: u64) -> Operation {
    let Operation::Claim(claim) = claim("c", 60, connection) else { unreachable!() };
    let will = Will { topic: "w".into(), qos: QoS::AtLeastOnce, retain: false, delay: 0, body: Bytes::new() };
    Operation::Claim(Claim { node: NodeId::new(node), clean_start: true, will: Some(will), ..claim })
}

pub(super) fn withdrawal(client: &str, connection: u64) -> Operation {
    let Operation::Claim(claim) = claim(client, 60, connection) else { unreachable!() };
    Operation::Withdraw { holder: claim.holder(), client: claim.client }
}

#[test]
fn a_repeated_claim_takes_nothing_from_a_later_connection() {
    let mut shard = upgraded();
    let first = shard.apply(clean_claim(2, 7));
    assert_eq!(shard.apply(clean_claim(2, 7)), first, "it still holds the session");
    let later = shard.claim("c", 60, 1).owner;
    shard.subscribe("c", later, "a", QoS::AtLeastOnce);
    shard.publish("a");
    shard.state = ShardState::restore(shard.rows.clone()).unwrap();
    assert_eq!(shard.apply(clean_claim(2, 7)), Outcome::Stale);
    assert_eq!((shard.queued("c").len(), shard.state.wills().count()), (1, 1));
    assert_eq!(shard.state.session_of("c").unwrap().1.profile.owner, later);
}

#[test]
fn a_repeated_claim_does_not_bring_back_a_session_that_has_ended() {
    let mut shard = upgraded();
    shard.apply(clean_claim(2, 7));
    let owner = shard.claim("c", 60, 1).owner;
    shard.apply(Operation::End(End { client: "c".into(), owner, expiry: Some(0), drop_will: true }));
    assert_eq!(shard.apply(clean_claim(2, 7)), Outcome::Stale);
    assert!(shard.state.session_of("c").is_none());
}

#[test]
fn connections_count_anew_in_each_epoch() {
    let mut shard = upgraded();
    shard.claim("c", 60, 7);
    let Operation::Claim(claim) = claim("c", 60, 1) else { unreachable!() };
    let restarted = Claim { epoch: NodeEpoch::new(2), ..claim };
    assert!(matches!(shard.apply(Operation::Claim(restarted)), Outcome::Claimed(_)));
}

/// Replicas of earlier versions apply the same entries, and cannot read the new rows.
#[test]
fn before_its_upgrade_a_shard_follows_the_former_rules() {
    let mut shard = Shard::default();
    shard.claim("c", 60, 2);
    shard.claim("c", 60, 1);
    assert!(shard.rows.keys().all(|key| !matches!(key[0], b'c' | b'v')));
}

#[test]
fn a_withdrawn_claim_leaves_the_session_offline_and_no_will() {
    let mut shard = upgraded();
    shard.apply(clean_claim(1, 7));
    assert_eq!(shard.apply(withdrawal("c", 6)), Outcome::Stale, "another connection holds the session");
    assert_eq!(shard.apply(withdrawal("c", 7)), Outcome::Done);
    let profile = &shard.state.session_of("c").unwrap().1.profile;
    assert_eq!((profile.holder, &profile.will, shard.state.wills().count()), (None, &None, 0));
}

#[test]
fn a_withdrawn_claim_leaves_no_session_that_it_has_created_and_keeps_one_that_it_has_resumed() {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level: WITHDRAWN_SESSIONS });
    shard.claim("c", 60, 1);
    assert_eq!(shard.apply(withdrawal("c", 1)), Outcome::Done);
    assert!(!shard.claim("c", 60, 2).present);
    shard.claim("c", 60, 3);
    assert_eq!(shard.apply(withdrawal("c", 3)), Outcome::Done);
    assert!(shard.claim("c", 60, 4).present);
}

#[test]
fn the_owner_epochs_of_a_session_differ_in_their_remainders_however_many_claims_lie_between_them() {
    // A claim resumes a durable session, and replaces a transient one.
    for expiry in [60, 0] {
        let (mut shard, mut connections) = (Shard::default(), 1..);
        shard.apply(Operation::Upgrade { level: CYCLING_OWNERS });
        let mut owners = Vec::new();
        for others in (0..OWNER_CYCLE).rev() {
            for client in std::iter::once("c").chain((0..others).map(|_| "other")) {
                owners.push((client, shard.claim(client, expiry, connections.next().unwrap()).owner.get()));
            }
        }
        assert!(owners.is_sorted_by(|(_, earlier), (_, later)| earlier < later), "{owners:?}");
        let own = owners.iter().filter(|(client, _)| *client == "c");
        assert!(own.map(|(_, owner)| owner % OWNER_CYCLE).eq((1..OWNER_CYCLE).chain([0])), "{owners:?}");
    }
}

#[test]
fn only_a_claim_that_would_be_granted_takes_a_session_from_its_holder() {
    let of = |node, connection| {
        let Operation::Claim(claim) = claim("c", 60, connection) else { unreachable!() };
        Claim { node: NodeId::new(node), ..claim }
    };
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level: ORDERED_CLAIMS });
    shard.apply(Operation::Claim(of(1, 5)));
    shard.apply(Operation::NodeDown { node: NodeId::new(2), epoch: of(2, 1).epoch });
    let stranger = Claim { principal: "stranger".into(), ..of(1, 6) };
    let takes = [of(1, 4), of(1, 5), of(2, 1), stranger, of(1, 6), of(3, 1)]
        .map(|claim| shard.state.session_taken_by(&claim).is_some());
    assert_eq!(takes, [false, false, false, false, true, true]);
}
