//! The quota of the queued bytes of each user.

use super::share::{join, join_as, leave};
use super::*;

/// Bytes that an inbox is charged for a message of [`fill`].
const MESSAGE: u64 = 100;
const UNLIMITED: Limits = Limits { messages: u32::MAX, bytes: u64::MAX, subscriptions: 10 };

/// Returns the queued bytes of the users that have any; nothing without a quota.
pub(super) fn queued_bytes(state: &ShardState) -> BTreeMap<&str, u64> {
    state.quota_uses().map(|(user, used)| (user, used.used)).filter(|(_, bytes)| *bytes > 0).collect()
}

fn with_quota(messages: u64) -> Shard {
    let mut shard = Shard::default();
    shard.apply(Operation::Upgrade { level: USER_QUOTAS });
    shard.apply(Operation::LimitUsers { queued_bytes: Some(messages * MESSAGE) });
    shard
}

/// Opens a session that subscribes to its client id.
fn connect(shard: &mut Shard, client: &str, user: &str) -> OwnerEpoch {
    let connection = shard.state.sessions().count() as u64 + 1;
    let Operation::Claim(claim) = claim(client, 60, connection) else { unreachable!() };
    let claim = Claim { principal: user.into(), limits: UNLIMITED, ..claim };
    let Outcome::Claimed(Claimed { owner, .. }) = shard.apply(Operation::Claim(claim)) else { panic!("not claimed") };
    shard.subscribe(client, owner, client, QoS::AtLeastOnce);
    owner
}

fn end(shard: &mut Shard, client: &str, owner: OwnerEpoch, expiry: u32) {
    shard.apply(Operation::End(End { client: client.into(), owner, expiry: Some(expiry), drop_will: true }));
}

/// Publishes until a message is refused, or 3,000 times. Returns the number of queued messages.
fn fill(shard: &mut Shard, topic: &str) -> usize {
    let is_queued = |_: &u32| {
        shard.number += 1;
        let publication = publication(topic, "x".repeat(36 - topic.len()));
        let outcome = shard.apply(Operation::Enqueue(Enqueue { sender: sender(9, shard.number), publication }));
        outcome == Outcome::Enqueued { matched: 1, accepted: 1 }
    };
    (0..3000).take_while(is_queued).count()
}

#[test]
fn the_offline_sessions_of_a_user_leave_room_for_its_connected_ones_and_for_other_users() {
    let mut shard = with_quota(80);
    let [first, second, online] = ["first", "second", "online"].map(|client| connect(&mut shard, client, "mallory"));
    end(&mut shard, "first", first, 60);
    end(&mut shard, "second", second, 60);
    connect(&mut shard, "other", "alice");
    assert_eq!(["first", "second", "online", "other"].map(|topic| fill(&mut shard, topic)), [70, 0, 2, 70]);

    shard.state = ShardState::restore(shard.rows.clone()).unwrap();
    assert_eq!(fill(&mut shard, "online"), 0, "the quota holds after a restart");
    shard.apply(Operation::Acknowledge { client: "online".into(), owner: online, ranges: vec![range(0, 0)] });
    assert_eq!(fill(&mut shard, "online"), 1);
    end(&mut shard, "online", online, 0);
    assert_eq!(queued_bytes(&shard.state), [("alice", 70 * MESSAGE), ("mallory", 70 * MESSAGE)].into());

    shard.apply(Operation::LimitUsers { queued_bytes: None });
    assert_eq!(fill(&mut shard, "second"), 3000);
}

#[test]
fn the_last_eighth_of_a_quota_is_for_short_queues() {
    let mut shard = with_quota(640);
    let fill_new = |number: u32| {
        connect(&mut shard, &number.to_string(), "alice");
        fill(&mut shard, &number.to_string())
    };
    assert_eq!((0..10).map(fill_new).collect::<Vec<_>>(), [560, 10, 10, 10, 10, 10, 10, 10, 10, 0]);
}

#[test]
fn retained_messages_for_a_backlog_may_take_the_last_eighth() {
    let mut shard = with_quota(80);
    let owner = connect(&mut shard, "c", "alice");
    assert_eq!(fill(&mut shard, "c"), 70);
    let messages = vec![publication("c", "x".repeat(35)); 20];
    shard.apply(Operation::DeliverRetained { client: "c".into(), owner, filter: "c".into(), messages, last: true });
    assert_eq!(shard.queued("c").len(), 80);
}

#[test]
fn a_user_without_queued_messages_gets_one_that_exceeds_its_quota() {
    let mut shard = with_quota(1);
    shard.apply(Operation::LimitUsers { queued_bytes: Some(1) });
    let owner = connect(&mut shard, "offline", "alice");
    end(&mut shard, "offline", owner, 60);
    assert_eq!(fill(&mut shard, "offline"), 1);
}

#[test]
fn a_share_counts_for_the_user_of_its_first_member() {
    let mut shard = with_quota(8);
    let before = shard.state.subscription_bytes();
    let member = |client, user| join_as(join(client, 1, QoS::AtLeastOnce, false), user);
    shard.apply(member("b", "bob"));
    assert_eq!(fill(&mut shard, "jobs/1"), LIMITS.messages as usize);
    for (change, user) in [(member("c", "carol"), "bob"), (member("a", "alice"), "alice"), (leave("a", 1), "bob")] {
        shard.apply(change);
        for state in [&shard.state, &ShardState::restore(shard.rows.clone()).unwrap()] {
            assert_eq!(queued_bytes(state), [(user, 3 * MESSAGE)].into());
        }
    }
    shard.apply(leave("b", 1));
    shard.apply(leave("c", 1));
    assert_eq!((shard.state.quota_uses().count(), shard.state.subscription_bytes()), (0, before));

    connect(&mut shard, "session", "alice");
    assert_eq!(fill(&mut shard, "session"), 7);
    shard.apply(member("a", "alice"));
    assert_eq!(fill(&mut shard, "jobs/1"), 1);
}

proptest! {
    #[test]
    fn each_user_is_charged_the_sum_of_its_inboxes(operations in prop::collection::vec(any_operation(), 1..60)) {
        let mut shard = with_quota(1000);
        // Random operations seldom get a message into an inbox.
        let owner = shard.claim("a", 60, 0).owner;
        shard.subscribe("a", owner, "#", QoS::ExactlyOnce);
        shard.apply(join_as(join("b", 1, QoS::AtLeastOnce, true), "p"));
        for operation in operations {
            shard.apply(operation);
            shard.publish("jobs/1");
            let state = &shard.state;
            let sessions = state.sessions().map(|(_, session)| (Some(&*session.profile.principal), &session.inbox));
            let shares = state.shares().map(|(_, share)| (share.user(), &share.inbox));
            let mut sums = BTreeMap::new();
            for (user, inbox) in sessions.chain(shares).filter(|(_, inbox)| !inbox.is_empty()) {
                if let Some(user) = user.filter(|_| state.user_quota().is_some()) {
                    *sums.entry(user).or_default() += inbox.bytes();
                }
            }
            prop_assert_eq!(queued_bytes(state), sums);
        }
    }
}
