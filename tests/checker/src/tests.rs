//! For each invariant, histories that keep it and histories that violate it and no other.

use std::time::Duration;

use covey_codec::QoS;

use crate::{Counts, EVERYTHING, Event, FORMER_FILTER, MessageId, Received, SessionId, check};

const LEASE: Duration = Duration::from_secs(3);
const SESSION: SessionId = SessionId::Durable(0);
const TOPIC: &str = "topic";

/// Asserts that the history which the parts make up violates exactly these invariants.
#[track_caller]
fn violates(expected: &[&str], parts: &[&[Event]]) {
    let violations = check(&parts.concat(), LEASE).violations;
    let names: Vec<_> = violations.iter().map(|line| line.split_once(':').unwrap().0).collect();
    assert_eq!(names, expected, "{violations:?}");
}

fn subscribed(session: SessionId, filter: &str) -> [Event; 2] {
    [Event::Requested { session, filter: filter.into(), subscribe: true }, Event::Confirmed { session }]
}

fn acknowledged(message: MessageId, retain: bool) -> [Event; 2] {
    [Event::Published { message, topic: TOPIC.into(), retain }, Event::Acknowledged { message }]
}

fn connected(has_will: bool, present: bool, filters: Option<&[&str]>) -> [Event; 1] {
    let filters = filters.map(|filters| filters.iter().copied().map(String::from).collect());
    [Event::Connected { session: SESSION, connection: 9, has_will, present, filters }]
}

fn received(message: MessageId, packet: u16) -> Received {
    Received { message, topic: TOPIC.into(), packet, qos: QoS::AtLeastOnce, dup: false, retain: false }
}

fn delivered(received: Received) -> [Event; 1] {
    [Event::Delivered { session: SESSION, received, is_new: true }]
}

fn got(message: MessageId, packet: u16) -> [Event; 1] {
    delivered(received(message, packet))
}

fn repeated(message: MessageId, qos: QoS) -> [Event; 1] {
    [Event::Repeated { message, qos }]
}

#[test]
fn a_message_that_was_sent_after_the_suback_and_acknowledged_is_owed() {
    let (suback, puback) = (subscribed(SESSION, TOPIC), acknowledged(1, false));
    violates(&[], &[&suback, &puback, &got(1, 1)]);
    violates(&[], &[&puback[..1], &suback, &puback[1..]]);
    violates(&["delivered"], &[&suback, &puback]);
    let history = [suback.as_slice(), puback.as_slice(), got(1, 1).as_slice()].concat();
    assert_eq!(check(&history, LEASE).judged, Counts::from([("owed messages", 1)]));
}

#[test]
fn a_transient_session_is_owed_only_the_messages_that_it_has_outlived() {
    let session = SessionId::Transient(9);
    let (suback, puback) = (subscribed(session, TOPIC), acknowledged(1, false));
    violates(&[], &[&suback, &puback]);
    let later = subscribed(session, "other");
    let unsuback = [Event::Requested { session, filter: TOPIC.into(), subscribe: false }, Event::Confirmed { session }];
    violates(&["delivered"], &[&suback, &puback, &later]);
    violates(&["delivered"], &[&suback, &puback, &later, &unsuback]);
    violates(&["delivered"], &[&suback, &puback, &suback]);
    violates(&[], &[&suback, &puback, &unsuback, &later]);
}

#[test]
fn a_packet_id_comes_again_with_its_message_and_dup() {
    let again = |message| delivered(Received { dup: true, ..received(message, 1) });
    violates(&[], &[&got(1, 1), &again(1)]);
    violates(&["dup"], &[&got(1, 1), &got(1, 1)]);
    violates(&["dup"], &[&got(1, 1), &again(2)]);
}

#[test]
fn a_packet_id_has_a_new_message_when_the_ids_have_come_round() {
    let round: Vec<Event> = (1..=49_151_u16).flat_map(|packet| got(packet.into(), packet)).collect();
    violates(&[], &[&round, &got(50_000, 1)]);
    violates(&[], &[&[Event::FewPacketIds], &got(1, 1), &got(2, 1)]);
    violates(&["dup"], &[&round, &got(1, 1)]);
    violates(&["dup"], &[&round, &got(50_000, 1), &got(50_001, 1)]);
}

#[test]
fn qos_2_reaches_the_application_once() {
    let once = |packet| Received { qos: QoS::ExactlyOnce, ..received(1, packet) };
    let unreleased = Event::Delivered { session: SESSION, received: Received { dup: true, ..once(1) }, is_new: false };
    violates(&[], &[&delivered(once(1)), &[unreleased]]);
    violates(&["never_twice"], &[&delivered(once(1)), &delivered(once(2))]);
}

#[test]
fn only_a_publish_that_is_repeated_at_qos_1_arrives_twice() {
    let displayed = [Event::Displayed { connection: 9, received: Received { qos: QoS::AtMostOnce, ..received(1, 0) } }];
    for (first, second) in [(got(1, 1), got(1, 2)), (displayed.clone(), displayed)] {
        violates(&[], &[&first, &repeated(1, QoS::AtLeastOnce), &second]);
        violates(&["never_twice"], &[&first, &repeated(1, QoS::ExactlyOnce), &second]);
        violates(&["never_twice"], &[&first, &second]);
    }
}

#[test]
fn a_message_that_was_sent_after_the_unsuback_does_not_arrive() {
    let unsubscribe = Event::Requested { session: SESSION, filter: TOPIC.into(), subscribe: false };
    let (unsuback, puback) = ([unsubscribe, Event::Confirmed { session: SESSION }], acknowledged(1, false));
    violates(&["unsubscribed"], &[&unsuback, &puback, &got(1, 1)]);
    violates(&[], &[&unsuback[..1], &puback, &unsuback[1..], &got(1, 1)]);
    violates(&[], &[&unsuback, &puback, &subscribed(SESSION, TOPIC)[..1], &got(1, 1)]);
}

#[test]
fn a_connection_that_was_taken_over_changes_nothing_and_is_closed() {
    let (abandoned, closed) = ([Event::Abandoned { connection: 8 }], [Event::Closed { connection: 8 }]);
    violates(&[], &[&abandoned, &closed]);
    violates(&["one_owner"], &[&abandoned]);
    violates(&["one_owner"], &[&abandoned, &[Event::GrantedToFormer { connection: 8 }], &closed]);
    violates(&["one_owner"], &[&connected(false, true, Some(&[FORMER_FILTER]))]);
}

#[test]
fn first_arrivals_are_in_order() {
    let sent = [subscribed(SESSION, TOPIC), acknowledged(1, false), acknowledged(2, false)].concat();
    violates(&[], &[&sent, &got(1, 1), &got(2, 2), &repeated(1, QoS::AtLeastOnce), &got(1, 3)]);
    violates(&["order"], &[&sent, &got(2, 1), &got(1, 2)]);
}

#[test]
fn a_subscription_gets_the_last_retained_message() {
    let stored = [acknowledged(1, true), acknowledged(2, true)].concat();
    let copy = |message| delivered(Received { retain: true, ..received(message, 1) });
    violates(&[], &[&stored, &subscribed(SESSION, EVERYTHING), &copy(2)]);
    violates(&["retained"], &[&stored, &subscribed(SESSION, TOPIC), &copy(1)]);
    violates(&["retained"], &[&stored, &subscribed(SESSION, EVERYTHING)]);
}

#[test]
fn the_reader_of_everything_gets_the_last_message_of_qos_0() {
    let stored =
        [acknowledged(1, true), acknowledged(2, true), subscribed(SessionId::Transient(9), EVERYTHING)].concat();
    let copy = |connection, message| {
        [Event::Displayed {
            connection,
            received: Received { qos: QoS::AtMostOnce, retain: true, ..received(message, 0) },
        }]
    };
    violates(&[], &[&stored, &copy(9, 2)]);
    violates(&["retained"], &[&stored, &copy(9, 1)]);
    violates(&["retained"], &[&stored, &copy(8, 2)]);
}

#[test]
fn retained_and_live_copies_keep_their_order() {
    let stored = [acknowledged(1, true), acknowledged(2, true)].concat();
    let copy = |connection, message, retain| {
        [Event::Displayed { connection, received: Received { retain, ..received(message, 0) } }]
    };
    violates(&[], &[&stored, &copy(9, 1, false), &copy(9, 2, true), &copy(9, 2, false)]);
    violates(&["retained_order"], &[&stored, &copy(9, 2, true), &copy(9, 1, false)]);
    violates(&["retained_order"], &[&stored, &copy(9, 2, false), &copy(9, 1, true)]);
    violates(&[], &[&stored, &copy(9, 2, false), &copy(10, 1, true)]);
    let late = [delivered(Received { retain: true, ..received(2, 1) }), got(1, 2)].concat();
    violates(&["retained_order"], &[&stored, &late]);
    violates(&[], &[&stored[..1], &repeated(1, QoS::ExactlyOnce), &stored[1..], &late]);
}

#[test]
fn a_durable_session_is_present_with_its_subscriptions() {
    let (first, suback) = (connected(false, false, None), subscribed(SESSION, TOPIC));
    violates(&[], &[&first, &suback, &connected(false, true, Some(&[TOPIC])), &connected(false, true, None)]);
    violates(&["session_kept"], &[&first, &first]);
    violates(&["session_kept"], &[&first, &suback, &connected(false, true, Some(&[]))]);
}

#[test]
fn a_share_is_owed_a_message_as_long_as_it_has_a_durable_member() {
    const SHARE: &str = "$share/workers/topic";
    let (joined, puback, settled) = (subscribed(SESSION, SHARE), acknowledged(1, false), [Event::Settled]);
    let left = [Event::Requested { session: SESSION, filter: SHARE.into(), subscribe: false }];
    violates(&[], &[&joined, &puback, &[Event::SharedCompleted { message: 1 }], &settled]);
    violates(&["shared"], &[&joined, &puback, &[Event::SharedDelivered { message: 1, dup: false }], &settled]);
    violates(&["shared"], &[&joined, &puback, &subscribed(SessionId::Durable(1), SHARE), &left, &settled]);
    violates(&[], &[&joined, &puback, &left, &joined, &settled]);
    violates(&[], &[&joined, &puback[..1], &settled]);
    violates(&[], &[&puback[..1], &joined, &puback[1..], &settled]);
    violates(&[], &[&subscribed(SessionId::Transient(9), SHARE), &puback, &settled]);
}

#[test]
fn members_of_a_share_get_a_message_once_without_dup() {
    let [first, again] = [false, true].map(|dup| [Event::SharedDelivered { message: 1, dup }]);
    violates(&[], &[&first, &again]);
    violates(&["shared"], &[&first, &first]);
    violates(&[], &[&first, &repeated(1, QoS::AtLeastOnce), &first]);
}

#[test]
fn a_node_that_is_cut_off_for_a_lease_answers_nothing() {
    let cut =
        |from, until| Event::CutOff { node: 0, from: Duration::from_secs(from), until: Duration::from_secs(until) };
    let answer = |node, at| [Event::Answered { node, at: Duration::from_secs(at) }];
    let cuts = [cut(0, 10), cut(1, 5)];
    violates(&[], &[&cuts, &answer(0, 3), &answer(1, 7), &answer(0, 10)]);
    violates(&["silent"], &[&cuts, &answer(0, 7)]);
}

#[test]
fn a_transient_session_is_owed_the_wills_that_it_has_watched_from_start_to_end() {
    let session = SessionId::Transient(8);
    let (suback, connect) = (subscribed(session, TOPIC), [Event::WillLeft { connection: 9, filter: TOPIC.into() }]);
    let (connack, closed, settled) =
        (connected(false, false, None), [Event::Closed { connection: 9 }], [Event::Settled]);
    let will = [Event::Delivered { session, received: received(9, 1), is_new: true }];
    let unsubscribe = [Event::Requested { session, filter: TOPIC.into(), subscribe: false }];
    violates(&["transient_wills"], &[&suback, &connect, &connack, &closed, &settled]);
    violates(&[], &[&suback, &connect, &connack, &closed, &will, &settled]);
    violates(&[], &[&connect, &suback, &connack, &closed, &settled]);
    violates(&[], &[&suback, &connect, &closed, &settled]);
    violates(&[], &[&suback, &connect, &connack, &settled, &closed]);
    violates(&[], &[&suback, &connect, &connack, &closed, &unsubscribe, &settled]);
    violates(&[], &[&suback, &connect, &connack, &closed, &[Event::Closed { connection: 8 }], &settled]);
}

#[test]
fn a_will_is_published_if_and_only_if_its_connection_has_ended() {
    let (connack, closed, will) = (connected(true, false, None), [Event::Closed { connection: 9 }], got(9, 1));
    violates(&[], &[&connack]);
    violates(&[], &[&connack, &closed, &will]);
    violates(&["wills"], &[&connack, &closed]);
    violates(&["wills"], &[&connack, &will]);
}

fn disconnected(messages: &[MessageId]) -> [Event; 3] {
    [
        Event::Disconnecting { connection: 9 },
        Event::Closed { connection: 9 },
        Event::Disconnected { connection: 9, messages: messages.to_vec() },
    ]
}

#[test]
fn only_a_committed_disconnect_is_sure_to_drop_the_will() {
    let (connack, end, will) = (connected(true, false, None), disconnected(&[]), got(9, 1));
    violates(&[], &[&connack, &end]);
    violates(&[], &[&connack, &end[..2]]);
    violates(&[], &[&connack, &end[..2], &will]);
    violates(&["disconnect"], &[&connack, &end, &will]);
    let (suback, connect) =
        (subscribed(SessionId::Transient(8), TOPIC), [Event::WillLeft { connection: 9, filter: TOPIC.into() }]);
    violates(&[], &[&suback, &connect, &connected(false, false, None), &end[..2], &[Event::Settled]]);
}

#[test]
fn a_message_before_a_committed_disconnect_is_owed_while_the_node_keeps_its_lease() {
    let (end, lapsed, settled) = (disconnected(&[1]), [Event::Lapsed { connection: 9 }], [Event::Settled]);
    violates(&[], &[&end, &got(1, 1), &settled]);
    violates(&[], &[&end, &lapsed, &settled]);
    violates(&[], &[&end[..2], &lapsed, &end[2..], &settled]);
    violates(&["disconnect"], &[&end, &settled, &lapsed]);
}

#[test]
fn a_request_before_a_committed_disconnect_is_kept() {
    let (first, suback, end) = (connected(false, false, None), subscribed(SESSION, TOPIC), disconnected(&[]));
    let (subscribe, without) = (&suback[..1], connected(false, true, Some(&[])));
    violates(&[], &[&first, subscribe, &end, &connected(false, true, Some(&[TOPIC]))]);
    violates(&[], &[&first, subscribe, &end[..2], &without]);
    violates(&["session_kept"], &[&first, subscribe, &end, &without]);
    // The close says nothing about a request of the next connection.
    let next = [Event::Connected { session: SESSION, connection: 10, has_will: false, present: true, filters: None }];
    violates(&[], &[&first, &end[..2], &next, subscribe, &end[2..], &without]);
}

fn restarted(session: usize, clean_start: bool) -> [Event; 1] {
    [Event::Restarted { client: 7, session: SessionId::Durable(session), clean_start }]
}

#[test]
fn a_clean_start_leaves_nothing_of_the_former_session() {
    let (clean, absent) = (restarted(0, true), connected(false, false, Some(&[])));
    let (suback, puback) = (subscribed(SESSION, TOPIC), acknowledged(1, false));
    violates(&[], &[&clean, &absent, &suback, &puback, &got(1, 1), &connected(false, true, Some(&[TOPIC]))]);
    violates(&["clean_start"], &[&clean, &connected(false, true, Some(&[]))]);
    violates(&["clean_start"], &[&clean, &absent, &connected(false, true, Some(&[TOPIC]))]);
    violates(&["clean_start"], &[&clean, &absent, &puback, &got(1, 1)]);
    violates(&["clean_start"], &[&puback, &clean, &absent, &suback, &got(1, 1)]);
    let again = repeated(1, QoS::AtLeastOnce);
    violates(&[], &[&puback[..1], &again, &puback[1..], &clean, &absent, &suback, &got(1, 1)]);
    violates(&[], &[&puback, &clean, &absent, &suback, &delivered(Received { retain: true, ..received(1, 1) })]);
}

#[test]
fn each_clean_start_ends_at_most_one_session() {
    let unanswered = [Event::CleanStartUnanswered { client: 7 }];
    let [first, second] = [0, 1].map(|number| {
        [restarted(number, false).as_slice(), subscribed(SessionId::Durable(number), TOPIC).as_slice()].concat()
    });
    violates(&[], &[&first, &restarted(1, true)]);
    violates(&[], &[&first[..2], &second]);
    let refused = [Event::Requested { session: SESSION, filter: TOPIC.into(), subscribe: false }];
    violates(&[], &[&first[..2], &refused, &first[2..], &second]);
    violates(&[], &[&unanswered, &first, &second]);
    violates(&["clean_start"], &[&first, &second]);
    violates(&["clean_start"], &[&first, &unanswered, &second, &restarted(2, false)]);
}

#[test]
fn only_the_last_session_of_a_client_is_owed_its_queue() {
    let (clean, suback, puback) = (restarted(0, true), subscribed(SESSION, TOPIC), acknowledged(1, false));
    violates(&["delivered"], &[&clean, &suback, &puback]);
    violates(&[], &[&clean, &suback, &puback, &restarted(1, true)]);
}

#[test]
fn qos_0_arrives_at_most_once_and_in_order() {
    let at = |message, topic: &str| [Event::DeliveredAtQos0 { session: SESSION, message, topic: topic.into() }];
    violates(&[], &[&at(1, TOPIC), &at(3, TOPIC), &at(2, "other")]);
    violates(&["at_most_once"], &[&at(1, TOPIC), &at(1, TOPIC)]);
    violates(&["at_most_once"], &[&at(2, TOPIC), &at(1, TOPIC)]);
}

#[test]
fn a_refused_message_does_not_arrive_unless_it_was_repeated_at_qos_1() {
    let refused = [Event::Refused { message: 1 }];
    violates(&[], &[&refused, &got(2, 1)]);
    violates(&["refused"], &[&refused, &got(1, 1)]);
    violates(&["refused"], &[&[Event::SharedDelivered { message: 1, dup: false }], &refused]);
    violates(&["refused"], &[&repeated(1, QoS::ExactlyOnce), &refused, &got(1, 1)]);
    violates(&[], &[&repeated(1, QoS::AtLeastOnce), &refused, &got(1, 1)]);
}

#[test]
fn only_a_repeated_message_of_a_topic_that_may_overflow_arrives_after_a_later_one() {
    let (overflow, again) = ([Event::MayOverflow { topic: TOPIC.into() }], repeated(1, QoS::ExactlyOnce));
    let sent = [subscribed(SESSION, TOPIC), acknowledged(1, false), acknowledged(2, false)].concat();
    violates(&[], &[&overflow, &sent, &again, &got(2, 1), &got(1, 2)]);
    violates(&["order"], &[&sent, &again, &got(2, 1), &got(1, 2)]);
    violates(&["order"], &[&overflow, &sent, &got(2, 1), &got(1, 2)]);
}

#[test]
fn only_a_repeated_message_of_a_topic_that_may_overflow_replaces_a_later_one() {
    let (overflow, again) = ([Event::MayOverflow { topic: TOPIC.into() }], repeated(1, QoS::ExactlyOnce));
    let stored = [acknowledged(1, true), acknowledged(2, true)].concat();
    let read = [&subscribed(SESSION, TOPIC)[..], &delivered(Received { retain: true, ..received(1, 1) })].concat();
    violates(&[], &[&overflow, &stored, &again, &read]);
    violates(&["retained"], &[&stored, &again, &read]);
    violates(&["retained"], &[&overflow, &stored, &read]);
    violates(&["retained"], &[&stored, &repeated(1, QoS::AtLeastOnce), &read]);
}

#[test]
fn a_subscribe_before_a_committed_disconnect_may_be_refused_at_a_limit() {
    let (first, request) = (connected(false, false, None), &subscribed(SESSION, TOPIC)[..1]);
    let (end, without) = (disconnected(&[]), connected(false, true, Some(&[])));
    violates(&["session_kept"], &[&first, request, &end, &without]);
    violates(&[], &[&[Event::MayRefuseFilters], &first, request, &end, &without]);
}

fn time(seconds: u64) -> [Event; 1] {
    [Event::Time(Duration::from_secs(seconds))]
}

#[test]
fn a_delayed_will_and_the_end_of_a_session_do_not_come_early() {
    let [at, will_delay, expiry] = [10, 2, 4].map(Duration::from_secs);
    let (held, will) = ([Event::Held { connection: 1, at, will_delay, expiry }], got(1, 1));
    let [resumed, expired] = [true, false].map(|present| [Event::Returned { former: 1, present }]);
    violates(&[], &[&held, &will, &time(12), &expired, &time(14)]);
    violates(&[], &[&held, &resumed, &time(11)]);
    violates(&["not_early"], &[&held, &will, &time(11)]);
    violates(&["not_early"], &[&held, &will, &time(12), &expired, &time(13)]);
    violates(&["not_early"], &[&held, &resumed, &time(11), &will, &time(13)]);
    violates(&["not_early"], &[&held, &expired, &time(14)]);
}

#[test]
fn a_message_that_expires_is_owed_until_then() {
    let ([published, puback], suback) = (acknowledged(1, false), subscribed(SESSION, TOPIC));
    let expiring = [published, Event::Expires { message: 1, at: Duration::from_secs(5) }, puback];
    violates(&[], &[&suback, &expiring, &got(1, 1), &got(2, 2), &time(4)]);
    violates(&[], &[&suback, &expiring, &got(2, 2), &time(5)]);
    violates(&["not_early"], &[&suback, &expiring, &got(2, 2), &time(4)]);
}
