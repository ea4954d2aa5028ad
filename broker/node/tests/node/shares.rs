//! Shared subscriptions across several nodes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::{PacketId, QoS, ReasonCode};
use covey_core::shard::OWNER_CYCLE;
use covey_mqtt::session::{Connected, Ended, Event, Message, Published, Session, Subscription};
use futures::FutureExt as _;

use crate::one_shard::{disconnect, single_node, single_node_with, subscribe, take};
use crate::test_cluster::{TestCluster, delivery, filter, message, receive, until};

const BROKEN: Ended = Ended { drop_will: false, expiry: None };
const SHARE: &str = "$share/workers/jobs/#";

/// Publishes messages whose payloads are these numbers.
async fn publish(publisher: &impl Session, numbers: std::ops::Range<u32>) {
    for number in numbers {
        assert_eq!(publisher.publish(message("jobs/a", &number.to_string()), None).await, Published::Accepted);
    }
}

/// Returns the payload, the packet id and the DUP flag of the next delivery; `None` if there is none within the time.
async fn next<S>(member: &mut Connected<S>, within: Duration) -> Option<(String, PacketId, bool)> {
    match tokio::time::timeout(within, member.events.recv()).await {
        Ok(Some(Event::Deliver(delivery))) => {
            let payload = String::from_utf8(delivery.message.payload.to_vec()).unwrap();
            Some((payload, delivery.packet_id.unwrap(), delivery.dup))
        }
        Ok(other) => panic!("{other:?}"),
        Err(_) => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_message_reaches_one_member_and_all_get_their_part() {
    let cluster = TestCluster::formed(3).await;
    let mut members = Vec::new();
    for ordinal in 0..3 {
        for (kind, expiry) in [("durable", 600), ("transient", 0)] {
            let member = cluster.connect(ordinal, &format!("{kind}-{ordinal}"), expiry).await;
            assert_eq!(member.session.subscribe(vec![filter(SHARE)]).await, [ReasonCode::GrantedQos1]);
            members.push(member);
        }
    }
    let mut alone = cluster.connect(0, "alone", 600).await;
    alone.session.subscribe(vec![filter("$share/others/jobs/#"), filter("jobs/#")]).await;
    let publisher = cluster.connect(1, "publisher", 0).await;
    publish(&publisher.session, 0..120).await;
    let mut seen = BTreeMap::new();
    for (position, member) in members.iter_mut().enumerate() {
        for _ in 0..20 {
            let (payload, packet) = receive(member).await;
            assert_eq!(seen.insert(payload, position), None, "a message for one member reached two");
            member.session.acknowledge(packet);
        }
    }
    for _ in 0..240 {
        let (_, packet) = receive(&mut alone).await;
        alone.session.acknowledge(packet);
    }
}

/// A delivery at QoS 2 would be bound to its member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_subscription_is_granted_qos_1_at_most_4_8_2_4() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let mut member = cluster.connect(0, "member", 600).await;
    let wanted = Subscription { qos: QoS::ExactlyOnce, ..filter(SHARE) };
    assert_eq!(member.session.subscribe(vec![wanted]).await, [ReasonCode::GrantedQos1]);
    let job = Message { qos: QoS::ExactlyOnce, ..message("jobs/a", "x") };
    assert_eq!(publisher.session.publish(job, PacketId::new(1)).await, Published::Accepted);
    assert_eq!(delivery(&mut member).await.message.qos, QoS::AtLeastOnce);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_member_leaves_behind_goes_to_another_one() {
    let cluster = TestCluster::formed(3).await;
    let mut first = cluster.connect(0, "first", 600).await;
    first.session.subscribe(vec![filter(SHARE)]).await;
    // On the same node, so that its later messages follow the end of that member on one link.
    let publisher = cluster.connect(0, "publisher", 0).await;
    publish(&publisher.session, 0..10).await;
    for number in 0..10 {
        let (payload, packet) = receive(&mut first).await;
        assert_eq!(payload, number.to_string());
        if number < 4 {
            first.session.acknowledge(packet);
        }
    }
    first.session.end(BROKEN);
    // Nobody is connected: the share keeps its messages for its member.
    publish(&publisher.session, 10..20).await;
    let mut second = cluster.connect(2, "second", 0).await;
    second.session.subscribe(vec![filter(SHARE)]).await;
    for number in 4..20 {
        let (payload, packet, dup) = next(&mut second, Duration::from_secs(10)).await.unwrap();
        assert_eq!((payload, dup), (number.to_string(), number < 10), "{number}");
        second.session.acknowledge(packet);
    }
}

/// A client can send its PUBACKs on a later connection than the one that brought the messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_acknowledgements_remove_no_message_of_the_next_connection() {
    let cluster = single_node().await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let mut first = cluster.connect(0, "member", 600).await;
    first.session.subscribe(vec![filter(SHARE)]).await;
    let mut former_packets = Vec::new();
    // Enough for each packet id of the connection.
    for number in 0..512 {
        publish(&publisher.session, number..number + 1).await;
        let (_, packet) = receive(&mut first).await;
        first.session.acknowledge(packet);
        former_packets.push(packet);
    }
    first.session.end(BROKEN);
    // After these claims, the next owner epoch of the shard would select the same packet ids.
    for number in 1..OWNER_CYCLE {
        cluster.connect(0, &format!("other-{number}"), 0).await;
    }
    let mut second = cluster.connect(0, "member", 600).await;
    publish(&publisher.session, 512..513).await;
    assert_eq!(receive(&mut second).await.0, "512");
    for packet in former_packets {
        second.session.acknowledge(packet);
    }
    second.session.end(BROKEN);
    let mut third = cluster.connect(0, "member", 600).await;
    publish(&publisher.session, 513..514).await;
    assert_eq!(receive(&mut third).await.0, "512", "the client has not acknowledged it");
}

/// Returns a member that has the messages 0 and 1 unacknowledged, another member, and a publisher.
async fn two_members(cluster: &TestCluster, expiry: u64) -> [Connected<impl Session + use<>>; 3] {
    let (first, second) = (cluster.connect(0, "first", expiry).await, cluster.connect(0, "second", 600).await);
    let publisher = cluster.connect(0, "publisher", 0).await;
    first.session.subscribe(vec![filter(SHARE)]).await;
    publish(&publisher.session, 0..2).await;
    until("both messages are delivered", || first.events.waiting() == 2).await;
    second.session.subscribe(vec![filter(SHARE)]).await;
    [first, second, publisher]
}

/// A worker that stops in order: it unsubscribes, finishes its jobs, acknowledges them and disconnects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_unsubscribes_keeps_its_messages_until_it_acknowledges_them_or_disconnects() {
    let cluster = TestCluster::formed(1).await;
    let [mut first, mut second, publisher] = two_members(&cluster, 600).await;
    first.session.unsubscribe(vec![filter(SHARE).filter]).await;
    publish(&publisher.session, 2..5).await;
    for number in 2..5 {
        assert_eq!(receive(&mut second).await.0, number.to_string());
    }
    for _ in 0..2 {
        publisher.session.publish(Message { qos: QoS::AtMostOnce, ..message("jobs/a", "QoS 0") }, None).await;
        assert_eq!(delivery(&mut second).await.message.qos, QoS::AtMostOnce);
    }
    let (_, packet) = receive(&mut first).await;
    first.session.acknowledge(packet);
    first.session.end(BROKEN);
    assert_eq!(receive(&mut second).await.0, "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_subscribes_again_before_it_has_acknowledged_takes_part_again() {
    let cluster = TestCluster::formed(1).await;
    let [mut first, mut second, publisher] = two_members(&cluster, 600).await;
    first.session.unsubscribe(vec![filter(SHARE).filter]).await;
    publish(&publisher.session, 2..3).await;
    assert_eq!(receive(&mut second).await.0, "2");
    first.session.subscribe(vec![filter(SHARE)]).await;
    for _ in 0..2 {
        let (_, packet) = receive(&mut first).await;
        first.session.acknowledge(packet);
    }
    publish(&publisher.session, 3..7).await;
    receive(&mut first).await;
}

#[tokio::test]
async fn a_message_that_is_withheld_between_an_unsubscribe_and_a_subscribe_goes_to_another_member() {
    let cluster = TestCluster::formed(1).await;
    let [mut first, mut second, _] = two_members(&cluster, 600).await;
    let (_in_work, (_, denied)) = (receive(&mut first).await, receive(&mut first).await);
    first.session.unsubscribe(vec![filter(SHARE).filter]).await;
    first.session.withhold(denied);
    first.session.subscribe(vec![filter(SHARE)]).await;
    assert_eq!([receive(&mut second).await.0, receive(&mut second).await.0], ["0", "1"]);
}

#[tokio::test]
async fn a_message_that_is_withheld_before_the_unsubscribe_is_committed_goes_to_another_member() {
    let cluster = TestCluster::formed(1).await;
    let [mut first, mut second, _] = two_members(&cluster, 600).await;
    let (_in_work, (_, denied)) = (receive(&mut first).await, receive(&mut first).await);
    let unsubscribed = first.session.unsubscribe(vec![filter(SHARE).filter]);
    first.session.withhold(denied);
    unsubscribed.await;
    first.session.subscribe(vec![filter(SHARE)]).await;
    assert_eq!([receive(&mut second).await.0, receive(&mut second).await.0], ["0", "1"]);
}

/// The UNSUBSCRIBE runs on another thread. Its answer seldom comes in the middle of the acknowledgement, unless that is made to sleep.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_are_acknowledged_during_an_unsubscribe_go_to_no_other_member() {
    let cluster = TestCluster::formed(1).await;
    let [mut first, mut second, publisher] = two_members(&cluster, 600).await;
    let packets = [receive(&mut first).await.1, receive(&mut first).await.1];
    let unsubscribed = first.session.unsubscribe(vec![filter(SHARE).filter]);
    first.session.acknowledge_all(&packets);
    unsubscribed.await;
    publish(&publisher.session, 2..3).await;
    assert_eq!(receive(&mut second).await.0, "2");
}

/// On one thread, so that the shard cannot answer during the one poll of the UNSUBSCRIBE.
#[tokio::test]
async fn a_transient_member_whose_connection_ends_before_its_unsuback_loses_its_messages() {
    let cluster = TestCluster::formed(1).await;
    let [first, mut second, _] = two_members(&cluster, 0).await;
    assert_eq!(first.session.unsubscribe(vec![filter(SHARE).filter]).now_or_never(), None);
    first.session.end(BROKEN);
    assert_eq!(receive(&mut second).await.0, "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_subscription_is_revoked_loses_its_messages_at_once() {
    let cluster = TestCluster::formed(1).await;
    let [mut first, mut second, _] = two_members(&cluster, 600).await;
    let (_, unsent) = receive(&mut first).await;
    assert!(!first.session.drop_if_returned(unsent));
    first.session.revoke(vec![filter(SHARE).filter]).await;
    assert!(first.session.drop_if_returned(unsent));
    assert_eq!(receive(&mut second).await.0, "0");
}

/// A client handles its messages in order, so it acknowledges those of its own queue only after the jobs before them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transient_member_keeps_a_burst_while_it_acknowledges_jobs() {
    let cluster = TestCluster::formed(1).await;
    let (mut worker, publisher) = (cluster.connect(0, "worker", 0).await, cluster.connect(0, "publisher", 0).await);
    worker.session.subscribe(vec![filter(SHARE), filter("events")]).await;
    publish(&publisher.session, 0..20).await;
    let mut jobs = Vec::new();
    while jobs.len() < 20 {
        jobs.push(receive(&mut worker).await.1);
    }
    (0..1200).for_each(|_| drop(publisher.session.publish(message("events", "x"), None)));
    for job in jobs {
        worker.session.acknowledge(job);
        // The time for a job. All of them take longer than a client may stay without an acknowledgement.
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    for _ in 0..1200 {
        assert_eq!(take(&mut worker).await, "x");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_durable_member_takes_up_its_part_on_another_node() {
    let cluster = TestCluster::formed(3).await;
    let first = cluster.connect(0, "worker", 600).await;
    first.session.subscribe(vec![filter(SHARE)]).await;
    first.session.end(BROKEN);
    let publisher = cluster.connect(1, "publisher", 0).await;
    publish(&publisher.session, 0..10).await;
    let mut second = cluster.connect(2, "worker", 600).await;
    for number in 0..10 {
        assert_eq!(receive(&mut second).await.0, number.to_string());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_share_ends_with_its_last_member() {
    let cluster = TestCluster::formed(1).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    let published = async || publisher.session.publish(message("jobs/a", "x"), None).await;
    let durable = cluster.connect(0, "durable", 600).await;
    let transient = cluster.connect(0, "transient", 0).await;
    for member in [&durable.session, &transient.session] {
        member.subscribe(vec![filter(SHARE)]).await;
    }
    assert_eq!(published().await, Published::Accepted);
    let left = durable.session.unsubscribe(vec![filter(SHARE).filter]);
    assert_eq!(left.await, [ReasonCode::Success]);
    assert_eq!(published().await, Published::Accepted, "one member is left");
    transient.session.end(BROKEN);
    for _ in 0..100 {
        if published().await == Published::NoMatchingSubscribers {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the share has outlived its members");
}

/// A member keeps what it is working on when the leader of the share's shard changes, and nobody else gets it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_gives_no_message_to_a_second_member() {
    let mut cluster = TestCluster::formed(3).await;
    let [first, second, leader] = cluster.by_leaderships();
    // Shares in most shards, so that the node that stops leads some.
    let share = |number: usize| Subscription { ..filter(&format!("$share/{number}/jobs/{number}")) };
    let mut members = [cluster.connect(first, "one", 600).await, cluster.connect(second, "two", 0).await];
    for member in &members {
        member.session.subscribe((0..16).map(share).collect()).await;
    }
    let publisher = cluster.connect(first, "publisher", 0).await;
    let mut before = BTreeMap::new();
    for number in 0..16 {
        for part in 0..2 {
            let payload = format!("{number}-{part}");
            publisher.session.publish(message(&format!("jobs/{number}"), &payload), None).await;
        }
    }
    for (position, member) in members.iter_mut().enumerate() {
        for count in 0..16 {
            let (payload, packet, dup) = next(member, Duration::from_secs(10)).await.unwrap();
            assert!(!dup);
            assert_eq!(before.insert(payload, position), None);
            // The first half is acknowledged right before the node stops.
            if count < 8 {
                member.session.acknowledge(packet);
            }
        }
    }
    cluster.stop(leader).await;
    for number in 0..16 {
        let last = publisher.session.publish(message(&format!("jobs/{number}"), "after"), None);
        let last = tokio::time::timeout(Duration::from_secs(20), last).await.expect("acknowledged");
        assert_eq!(last, Published::Accepted);
    }
    let mut after = 0;
    while after < 16 {
        for member in &mut members {
            while let Some((payload, packet, _)) = next(member, Duration::from_millis(200)).await {
                assert_eq!(payload, "after", "a message that a member has was given to another one");
                member.session.acknowledge(packet);
                after += 1;
            }
        }
    }
    cluster.start(u32::try_from(leader).unwrap()).await;
    cluster.all_serve().await;
    until("no message is left", || members.iter_mut().all(|member| member.events.try_recv().is_none())).await;
}

/// A client that does not wait for the SUBACK before it sends UNSUBSCRIBE.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_word_of_a_client_counts() {
    let cluster = TestCluster::formed(3).await;
    let publisher = cluster.connect(0, "publisher", 0).await;
    for (round, expiry) in [0, 600, 0, 600].into_iter().enumerate() {
        let member = cluster.connect(round % 3, &format!("member-{round}"), expiry).await;
        let share = filter(&format!("$share/g/{round}"));
        let joined = [member.session.subscribe(vec![share.clone()]), member.session.subscribe(vec![share.clone()])];
        let [first, second] = joined;
        let left = member.session.unsubscribe(vec![share.filter.clone()]);
        let (_, _, left) = tokio::join!(first, second, left);
        assert_eq!(left, [ReasonCode::Success]);
        let published = publisher.session.publish(message(&round.to_string(), "x"), None);
        assert_eq!(published.await, Published::NoMatchingSubscribers, "round {round}");
        let (left, joined) =
            (member.session.unsubscribe(vec![share.filter.clone()]), member.session.subscribe(vec![share]));
        tokio::join!(left, joined);
        let published = publisher.session.publish(message(&round.to_string(), "x"), None);
        assert_eq!(published.await, Published::Accepted, "round {round}");
    }
}

/// The session of a member is in another shard, which does not tell the share of its end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_session_has_expired_is_removed() {
    let cluster = TestCluster::formed(3).await;
    let member = cluster.connect(0, "member", 1).await;
    member.session.subscribe(vec![filter(SHARE)]).await;
    member.session.end(BROKEN);
    let publisher = cluster.connect(1, "publisher", 0).await;
    assert_eq!(publisher.session.publish(message("jobs/a", "x"), None).await, Published::Accepted);
    tokio::time::sleep(Duration::from_secs(3)).await;
    // New leaders ask sooner than the present ones.
    for running in cluster.nodes.iter().flatten() {
        running.node.transfer_leaders().await;
    }
    for _ in 0..60 {
        if publisher.session.publish(message("jobs/a", "x"), None).await == Published::NoMatchingSubscribers {
            return;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    panic!("the share has outlived the session of its only member");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_messages_make_room_in_the_queue_of_a_share_whose_members_are_offline() {
    // After a restart the expiry of a message is only on disk.
    for restarts in [false, true] {
        let mut cluster = single_node_with(|config| config.sessions.max_queued_messages = 3).await;
        let worker = cluster.admitted(0, "worker").await;
        subscribe(&worker.session, filter(SHARE)).await;
        disconnect(&worker.session).await;
        let publisher = cluster.admitted(0, "publisher").await;
        for (payload, expiry) in [("first", None), ("short", Some(3)), ("second", Some(600))] {
            let mut job = message("jobs/a", payload);
            job.properties.message_expiry_interval = expiry;
            assert_eq!(publisher.session.publish(job, None).await, Published::Accepted);
        }
        drop((worker, publisher));
        if restarts {
            cluster.stop(0).await;
            cluster.start(0).await;
        }
        until("a message has expired", || cluster.counts.expired.load(Ordering::Relaxed) == 1).await;
        let publisher = cluster.admitted(0, "publisher").await;
        for (payload, expected) in [("third", Published::Accepted), ("fourth", Published::QuotaExceeded)] {
            assert_eq!(publisher.session.publish(message("jobs/a", payload), None).await, expected);
        }
        let mut worker = cluster.admitted(0, "worker").await;
        for payload in ["first", "second", "third"] {
            assert_eq!(take(&mut worker).await, payload);
        }
        drop((worker, publisher));
        cluster.stop(0).await;
    }
}
