//! A transient session, and the order of its retained and live messages.

use bytes::Bytes;
use covey_codec::QoS;
use covey_codec::packet::PublishProperties;
use covey_core::topic::SplitName;
use covey_mqtt::budget::{Backlog, Budget, Overdraft};
use covey_mqtt::session::{Delivery, Message};

use super::*;
use crate::publish::message;

const OPTIONS: Options =
    Options { qos: QoS::AtLeastOnce, no_local: false, retain_as_published: false, identifier: None };

fn wanted(text: &str) -> Subscription {
    Subscription {
        filter: MqttStr::new(text).unwrap(),
        qos: QoS::AtLeastOnce,
        no_local: false,
        retain_as_published: false,
        retain_handling: 0,
        identifier: None,
    }
}

fn subscribed(filters: &Filters, text: &str) -> (TransientSession, MqttStr, Request) {
    subscribed_with(filters, text, &Backlog::new(Overdraft::new(Budget::new(0)), "user"))
}

fn subscribed_with(filters: &Filters, text: &str, backlog: &Backlog) -> (TransientSession, MqttStr, Request) {
    let mut session = TransientSession::new(ConnectionId::new(1), 10, backlog.records());
    let (text, filter) = (MqttStr::new(text).unwrap(), text.parse().unwrap());
    assert!(session.subscribe(filters, &text, &filter, OPTIONS, 1).unwrap().is_new);
    let request = session.await_retained(filters, &wanted(&text), filter);
    (session, text, request)
}

fn retained(topic: &str, index: u64) -> Publication {
    Publication {
        topic: topic.into(),
        qos: QoS::AtLeastOnce,
        retain: true,
        publisher: None,
        expiry: None,
        retained_index: Some(index),
        once: None,
        body: Bytes::new(),
    }
}

fn note(session: &mut TransientSession, filters: &Filters, topic: &str, index: u64) {
    session.note_live_copy(&LiveCopy::new(SplitName::new(&topic.parse().unwrap()), index, filters));
}

/// Returns the bytes that are freed with a session which has got the retained messages of its only filter, and then `is_removed`.
fn bytes_after_a_subscribe(is_removed: bool) -> i64 {
    let filters = Filters::with_limit(u64::MAX);
    let backlog = Backlog::new(Overdraft::new(Budget::new(0)), "user");
    let (mut session, text, request) = subscribed_with(&filters, "a", &backlog);
    assert!(session.queue_requests(vec![request]));
    while let Some(request) = session.next_request() {
        session.end_request(&request);
    }
    if is_removed {
        assert!(session.unsubscribe(&filters, &text));
    }
    drop(text);
    -allocation_counter::measure(|| drop(session)).bytes_current
}

#[test]
fn a_session_keeps_no_memory_for_requests_that_have_ended() {
    let [subscribed, removed] = [false, true].map(bytes_after_a_subscribe);
    assert!(subscribed < 1024 && removed == 0, "{subscribed} and {removed} bytes");
}

#[test]
fn an_older_retained_copy_never_follows_a_newer_live_one() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, _, request) = subscribed(&filters, "a/+");
    // Live copies of two publishers arrive in another order than the retained group stored them.
    note(&mut session, &filters, "a/b", 9);
    note(&mut session, &filters, "a/b", 7);
    note(&mut session, &filters, "b", 9);
    let admit = |topic, index| session.admit_retained(&request, &retained(topic, index));
    assert_eq!([admit("a/b", 8), admit("a/b", 9)], [Admission::Outdated; 2]);
    assert_eq!([admit("a/b", 10), admit("a/c", 8)], [Admission::Send; 2]);
}

#[test]
fn a_live_copy_is_noted_without_a_look_at_many_filters() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, _, request) = subscribed(&filters, "a");
    let mut is_noted_beside = |count, index| {
        for number in 1..count {
            session.await_retained(&filters, &wanted(&format!("{number}")), format!("{number}").parse().unwrap());
        }
        note(&mut session, &filters, "unmatched", index);
        session.admit_retained(&request, &retained("unmatched", index)) == Admission::Outdated
    };
    assert_eq!([is_noted_beside(8, 1), is_noted_beside(9, 2)], [false, true]);
}

#[test]
fn the_oldest_live_copies_are_forgotten() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, _, request) = subscribed(&filters, "#");
    (1..=1001).for_each(|index| note(&mut session, &filters, &index.to_string(), index));
    let admit = |index: u64| session.admit_retained(&request, &retained(&index.to_string(), index));
    assert_eq!([admit(1), admit(2)], [Admission::Send, Admission::Outdated]);
}

#[test]
fn each_subscribe_gets_its_copies() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, _, first) = subscribed(&filters, "a");
    let second = session.await_retained(&filters, &wanted("a"), "a".parse().unwrap());
    session.end_request(&first);
    let admit = |request| session.admit_retained(request, &retained("a", 8));
    assert_eq!([admit(&first), admit(&second)], [Admission::Unwanted, Admission::Send]);
}

#[test]
fn a_repeated_subscribe_gets_what_came_live_before_it() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, _, first) = subscribed(&filters, "a");
    note(&mut session, &filters, "a", 8);
    let second = session.await_retained(&filters, &wanted("a"), "a".parse().unwrap());
    let admit = |request| session.admit_retained(request, &retained("a", 8));
    assert_eq!([admit(&first), admit(&second)], [Admission::Outdated, Admission::Send]);
}

/// One thread delivers the copy to many sessions, while another one handles the SUBSCRIBE.
#[test]
fn a_subscribe_gets_the_message_whose_live_copy_was_matched_without_it_3_3_1_9() {
    let (filters, topic) = (Filters::with_limit(u64::MAX), "a".parse().unwrap());
    let (mut session, _, first) = subscribed(&filters, "#");
    let copy = LiveCopy::new(SplitName::new(&topic), 8, &filters);
    let second = session.await_retained(&filters, &wanted("a"), "a".parse().unwrap());
    session.note_live_copy(&copy);
    let admit = |request| session.admit_retained(request, &retained("a", 8));
    assert_eq!([admit(&first), admit(&second)], [Admission::Outdated, Admission::Send]);
}

/// Thousands of sessions can have the same deep filter, and a comparison with each would take a tenth of a second.
#[test]
fn a_deep_live_copy_is_not_compared_with_a_deep_filter() {
    let is_noted = |filter: &str, topic: &str| {
        let filters = Filters::with_limit(u64::MAX);
        let (mut session, _, _) = subscribed(&filters, filter);
        note(&mut session, &filters, topic, 1);
        session.live.is_some()
    };
    let (filter, topic) = ("a/".repeat(32_000), "b/".repeat(32_000));
    assert!(is_noted(&filter, &topic));
    assert!(!is_noted("a/b", &topic) && !is_noted(&filter, &"b".repeat(1000)), "needless notes displace others");
}

#[test]
fn one_task_serves_all_requests_and_their_number_is_bounded() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, _, first) = subscribed(&filters, "a");
    assert!(session.queue_requests(vec![first]));
    for _ in 0..2 * MAX_REQUESTS {
        let request = session.await_retained(&filters, &wanted("a"), "a".parse().unwrap());
        assert!(!session.queue_requests(vec![request]), "a task is running");
    }
    assert_eq!(session.requests.len(), MAX_REQUESTS);
    while let Some(request) = session.next_request() {
        session.end_request(&request);
    }
    assert!(session.awaiting.is_empty());
    let request = session.await_retained(&filters, &wanted("a"), "a".parse().unwrap());
    assert!(session.queue_requests(vec![request]));
}

#[test]
fn a_retained_message_waits_until_it_can_be_sent_at_once() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, text, request) = subscribed(&filters, "a");
    let message = message::decode(
        &message::encode(&Message {
            topic: text,
            payload: Bytes::new(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: PublishProperties::default(),
        }),
        QoS::AtLeastOnce,
        false,
        None,
    )
    .unwrap();
    for _ in 0..10 {
        session.queue.push(Box::new(Delivery::new(message.clone(), vec![])), || false).unwrap();
        session.queue.pump();
    }
    assert_eq!(session.admit_retained(&request, &retained("a", 8)), Admission::Wait, "the window is 10");
    assert!(session.acknowledge(&[PacketId::new(2).unwrap()]).is_empty());
    assert_eq!(session.admit_retained(&request, &retained("a", 8)), Admission::Send);
}

#[test]
fn a_removed_subscription_awaits_nothing_and_leaves_room() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, text, request) = subscribed(&filters, "a");
    session.queue_requests(vec![request.clone()]);
    let (other, filter) = (MqttStr::new("b").unwrap(), "b".parse().unwrap());
    assert_eq!(session.subscribe(&filters, &other, &filter, OPTIONS, 1), None);
    assert!(session.awaits(&request));
    assert!(session.unsubscribe(&filters, &text));
    assert!(!session.unsubscribe(&filters, &text) && !session.awaits(&request));
    assert_eq!(session.admit_retained(&request, &retained("a", 1)), Admission::Unwanted);
    assert!(session.requests.is_empty() && !session.queue_requests(vec![request]));
    assert!(session.subscribe(&filters, &other, &filter, OPTIONS, 1).is_some());
}

#[tokio::test]
async fn the_subscriptions_of_an_ended_session_are_removed_in_turns_and_stay_charged_until_then() {
    let filters = Filters::with_limit(u64::MAX);
    let (mut session, ..) = subscribed(&filters, "a");
    for text in (0..5000).map(|number| MqttStr::try_from(number.to_string()).unwrap()) {
        session.subscribe(&filters, &text, &text.parse().unwrap(), OPTIONS, 10_000).unwrap();
    }
    session.forget(&filters);
    let (mut sweep, mut turns) = (std::pin::pin!(filters.clone().sweep()), 0);
    while filters.memory_use().used > 0 && turns < 100 {
        assert!(futures::poll!(&mut sweep).is_pending());
        turns += 1;
    }
    assert_eq!(turns, 11);
    assert!(filters.matches(&"a".parse().unwrap(), |_| false).is_empty());
}

#[test]
fn repeated_requests_share_the_text_of_their_filter_and_are_charged() {
    let (filters, backlog, text) =
        (Filters::with_limit(u64::MAX), Backlog::new(Overdraft::new(Budget::new(0)), "user"), "x".repeat(60_000));
    let (mut session, _, first) = subscribed_with(&filters, &text, &backlog);
    for _ in 0..MAX_REQUESTS {
        let (wanted, filter) = (wanted(&text), text.parse().unwrap());
        session.subscribe(&filters, &wanted.filter, &filter, OPTIONS, 1).unwrap();
        let request = session.await_retained(&filters, &wanted, filter);
        session.queue_requests(vec![request]);
    }
    let texts = session.requests.values().flat_map(|one| [one.filter.as_bytes(), one.wanted.filter.as_bytes()]);
    assert_eq!(texts.map(<[u8]>::as_ptr).collect::<BTreeSet<_>>(), [first.filter.as_bytes().as_ptr()].into());
    assert!(backlog.bytes() > MAX_REQUESTS * size_of::<Request>(), "{}", backlog.bytes());
    session.unsubscribe(&filters, &first.wanted.filter);
    assert_eq!(backlog.node().used(), 0);
}

#[test]
fn queued_requests_are_charged_about_what_they_hold() {
    let (filters, backlog) = (Filters::with_limit(u64::MAX), Backlog::new(Overdraft::new(Budget::new(0)), "user"));
    let mut session = TransientSession::new(ConnectionId::new(1), 10, backlog.records());
    let subscriptions: Vec<_> = (0..1000).map(|number| wanted(&number.to_string())).collect();
    let filter = |wanted: &Subscription| Filter::new(wanted.filter.clone()).unwrap();
    for wanted in &subscriptions {
        session.subscribe(&filters, &wanted.filter, &filter(wanted), OPTIONS, 1000).unwrap();
    }
    let held = allocation_counter::measure(|| {
        let requests =
            subscriptions.iter().map(|wanted| session.await_retained(&filters, wanted, filter(wanted))).collect();
        session.queue_requests(requests);
    });
    let (held, charged) = (usize::try_from(held.bytes_current).unwrap(), backlog.node().used());
    assert!(held.abs_diff(charged) < held / 5, "{held} bytes are charged as {charged}");
    while let Some(request) = session.next_request() {
        session.end_request(&request);
    }
    assert_eq!(backlog.node().used(), 0);
}

#[test]
fn live_copies_are_charged_until_no_subscription_awaits_retained_messages() {
    let (filters, backlog) = (Filters::with_limit(u64::MAX), Backlog::new(Overdraft::new(Budget::new(0)), "user"));
    let (mut session, _, request) = subscribed_with(&filters, "#", &backlog);
    (1..=100).for_each(|index| note(&mut session, &filters, &format!("{index}{}", "x".repeat(60_000)), index));
    assert!((10_000..20_000).contains(&backlog.node().used()), "{}", backlog.node().used());
    session.end_request(&request);
    assert_eq!(backlog.node().used(), 0);
}

#[test]
fn changes_that_a_follower_has_not_taken_count_against_the_limit_of_subscriptions() {
    let (filters, (follower, mut stream)) = (Filters::with_limit(1 << 20), tokio::sync::mpsc::unbounded_channel());
    filters.follow(0, follower);
    let long = "x".repeat(60_000);
    let (mut session, text, request) = subscribed(&filters, &long);
    let come_and_go = |_: &u32| {
        let is_granted = session.subscribe(&filters, &text, &request.filter, OPTIONS, 1).is_some();
        is_granted && session.unsubscribe(&filters, &text)
    };
    assert_eq!((0..100).take_while(come_and_go).count(), 6);

    while stream.try_recv().is_ok() {}
    let change_qos = |number: &usize| {
        let options = Options { qos: [QoS::AtMostOnce, QoS::AtLeastOnce][number % 2], ..OPTIONS };
        session.subscribe(&filters, &text, &request.filter, options, 1).is_some()
    };
    assert_eq!((0..100).take_while(change_qos).count(), 18);
}
