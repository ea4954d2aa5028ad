//! Shared subscriptions.

use super::*;

pub(super) const SHARE: &str = "$share/workers/jobs/#";
/// Node of the transient members.
const NODE: NodeId = NodeId::new(1);

/// A SUBSCRIBE of a durable session, or of a transient one on node 1.
pub(super) fn join(client: &str, owner: u64, qos: QoS, transient: bool) -> Operation {
    Operation::Join(Join {
        share: SHARE.into(),
        client: client.into(),
        owner: OwnerEpoch::new(owner),
        bound_to: transient.then_some((NODE, NodeEpoch::new(1))),
        options: Options { qos, no_local: false, retain_as_published: false, identifier: None },
        limits: LIMITS,
    })
}

pub(super) fn join_as(join: Operation, user: &str) -> Operation {
    let Operation::Join(join) = join else { unreachable!() };
    Operation::JoinAs(join, user.into())
}

pub(super) fn leave(client: &str, owner: u64) -> Operation {
    Operation::Leave { share: SHARE.into(), client: client.into(), owner: OwnerEpoch::new(owner) }
}

/// Any operation on one share, whose number depends on the sessions that were opened before it.
pub(super) fn any_operation() -> impl Strategy<Value = Operation> {
    let client = prop::sample::select(vec!["a", "b", "c"]);
    (client, 1_u64..8, any_qos(), any::<bool>(), 0_u8..5).prop_map(
        |(client, number, qos, transient, kind)| match kind {
            0 => join(client, number, qos, transient),
            1 => join_as(join(client, number, qos, transient), if number < 4 { "p" } else { "q" }),
            2 => leave(client, number),
            3 => Operation::Dismiss { share: number, client: client.into(), joined: number / 2 },
            _ => {
                let sequences = vec![InboxSeq::new(number / 3)];
                Operation::AcknowledgeShared { share: number, client: client.into(), sequences }
            }
        },
    )
}

impl Shard {
    fn waiting(&self) -> Vec<u64> {
        let (_, share) = self.state.share_of(SHARE).unwrap();
        share.inbox.from(InboxSeq::FIRST).map(|(sequence, _)| sequence.get()).collect()
    }
}

#[test]
fn a_message_waits_once_for_all_members_and_goes_with_the_acknowledgement_of_one() {
    let mut shard = Shard::default();
    for client in ["one", "two"] {
        let granted = Subscribed::Granted { qos: QoS::AtLeastOnce, awaits_retained: false };
        assert_eq!(shard.apply(join(client, 1, QoS::AtLeastOnce, false)), Outcome::Subscribed(vec![granted]));
    }
    for _ in 0..2 {
        assert_eq!(shard.publish("jobs/a"), Outcome::Enqueued { matched: 1, accepted: 1 });
    }
    assert_eq!(shard.waiting(), [0, 1]);
    let (share, _) = shard.state.share_of(SHARE).unwrap();
    let acknowledge = |sequence| Operation::AcknowledgeShared {
        share,
        client: "one".into(),
        sequences: vec![InboxSeq::new(sequence)],
    };
    assert_eq!(shard.apply(acknowledge(0)), Outcome::Done);
    assert_eq!(shard.apply(acknowledge(0)), Outcome::Done, "a repetition changes nothing");
    assert_eq!(shard.waiting(), [1]);
    assert_eq!(shard.bodies(), 1);
}

#[test]
fn an_expired_message_is_counted_once_and_an_acknowledged_one_is_not() {
    let mut shard = Shard::default();
    shard.apply(join("one", 1, QoS::AtLeastOnce, false));
    for _ in 0..3 {
        shard.publish("jobs/a");
    }
    let (share, _) = shard.state.share_of(SHARE).unwrap();
    let counted = [("one", 1), ("", 3), ("", 3)].map(|(client, count)| {
        let sequences = (0..count).map(InboxSeq::new).collect();
        shard.apply(Operation::AcknowledgeShared { share, client: client.into(), sequences });
        let expired = |effect| if let Effect::Expired(count) = effect { count } else { 0 };
        shard.state.take_effects().into_iter().map(expired).sum::<u64>()
    });
    assert_eq!(counted, [0, 2, 0]);
}

#[test]
fn a_share_ends_with_its_last_member_and_a_new_one_has_another_number() {
    let mut shard = Shard::default();
    shard.apply(join("one", 1, QoS::AtLeastOnce, false));
    shard.apply(join("two", 1, QoS::AtLeastOnce, true));
    shard.publish("jobs/a");
    let (former, _) = shard.state.share_of(SHARE).unwrap();
    shard.apply(leave("one", 1));
    assert_eq!(shard.waiting(), [0], "one member is left");
    shard.apply(Operation::NodeDown { node: NODE, epoch: NodeEpoch::new(1) });
    assert!(shard.state.share_of(SHARE).is_none(), "a transient session ends with its node");
    assert_eq!((shard.bodies(), shard.state.route_qos("jobs/#")), (0, None));
    assert_eq!(shard.publish("jobs/a"), Outcome::Enqueued { matched: 0, accepted: 0 });
    shard.apply(join("one", 2, QoS::AtLeastOnce, false));
    shard.publish("jobs/a");
    // A late acknowledgement of the former share must not take a message of this one.
    let late = Operation::AcknowledgeShared { share: former, client: "one".into(), sequences: vec![InboxSeq::FIRST] };
    shard.apply(late);
    assert_eq!(shard.waiting(), [0]);
}

#[test]
fn a_late_end_does_not_remove_a_later_membership() {
    let mut shard = Shard::default();
    shard.apply(join("one", 3, QoS::AtLeastOnce, false));
    assert_eq!(shard.apply(join("one", 2, QoS::AtLeastOnce, true)), Outcome::Stale, "of an earlier connection");
    assert_eq!(shard.apply(leave("one", 2)), Outcome::Known(false));
    let (share, _) = shard.state.share_of(SHARE).unwrap();
    shard.apply(join("one", 3, QoS::AtLeastOnce, false));
    let dismiss = |joined| Operation::Dismiss { share, client: "one".into(), joined };
    assert_eq!(shard.apply(dismiss(1)), Outcome::Known(false), "the client has subscribed again since");
    assert_eq!(shard.apply(dismiss(2)), Outcome::Known(true));
}

#[test]
fn the_route_of_a_share_is_the_highest_qos_of_its_members() {
    let mut shard = Shard::default();
    shard.apply(join("one", 1, QoS::AtMostOnce, false));
    assert_eq!(shard.state.route_qos("jobs/#"), Some(QoS::AtMostOnce));
    shard.apply(join("two", 1, QoS::AtLeastOnce, false));
    assert_eq!(shard.state.route_qos("jobs/#"), Some(QoS::AtLeastOnce));
    shard.apply(leave("two", 1));
    assert_eq!(shard.state.route_qos("jobs/#"), Some(QoS::AtMostOnce));
}

#[test]
fn the_session_of_a_member_keeps_the_subscription_but_gets_no_messages_by_it() {
    let mut shard = Shard::default();
    let owner = shard.claim("one", 60, 1).owner;
    shard.subscribe("one", owner, SHARE, QoS::AtLeastOnce);
    assert_eq!(shard.publish("jobs/a"), Outcome::Enqueued { matched: 0, accepted: 0 });
    assert_eq!(&*shard.claim("one", 60, 2).filters, [SHARE.into()]);
    let has = |client: &str| Operation::HasSubscription { client: client.into(), filter: SHARE.into() };
    assert_eq!(shard.apply(has("one")), Outcome::Known(true));
    assert_eq!(shard.apply(has("two")), Outcome::Known(false));
}
