//! A client sends requests and DISCONNECT without waiting for the answers. The tests run on one thread, so the connection
//! ends before any task of its session has run.

use covey_codec::{PacketId, QoS};
use covey_mqtt::session::{Ended, Message, Published, Session};

use crate::one_shard::{publish, single_node, subscribe, take};
use crate::test_cluster::{filter, message, text, within};

const SHARE: &str = "$share/workers/jobs";

/// Ends a durable session as a normal DISCONNECT does, and waits as the close does.
async fn say_goodbye(session: &impl Session) {
    within("the close", session.end(Ended { drop_will: true, expiry: None }).unwrap()).await;
}

#[tokio::test]
async fn a_share_is_joined_and_left_in_order_although_a_disconnect_follows_at_once() {
    let cluster = single_node().await;
    let publisher = cluster.admitted(0, "publisher").await;
    let first = cluster.admitted(0, "worker").await;
    drop(first.session.subscribe(vec![filter(SHARE), filter("$share/workers/other")]));
    drop(first.session.subscribe(vec![filter("news")]));
    drop(first.session.unsubscribe(vec![text("$share/workers/other")]));
    say_goodbye(&first.session).await;
    assert_eq!(publish(&publisher.session, message("jobs", "job")).await, Published::Accepted);
    assert_eq!(publish(&publisher.session, message("other", "x")).await, Published::NoMatchingSubscribers);

    let mut second = cluster.admitted(0, "worker").await;
    assert_eq!(take(&mut second).await, "job");
    drop(second.session.unsubscribe(vec![text(SHARE)]));
    say_goodbye(&second.session).await;
    assert_eq!(publish(&publisher.session, message("jobs", "x")).await, Published::NoMatchingSubscribers);
}

#[tokio::test]
async fn publishes_from_one_of_qos_2_on_arrive_in_order_although_a_disconnect_follows_at_once() {
    let cluster = single_node().await;
    let mut watcher = cluster.admitted(0, "watcher").await;
    subscribe(&watcher.session, filter("jobs")).await;
    let device = cluster.admitted(0, "device").await;
    drop(device.session.publish(Message { qos: QoS::ExactlyOnce, ..message("jobs", "first") }, PacketId::new(1)));
    drop(device.session.publish(message("jobs", "second"), None));
    say_goodbye(&device.session).await;
    let next = cluster.admitted(0, "device").await;
    publish(&next.session, message("jobs", "third")).await;
    for expected in ["first", "second", "third"] {
        assert_eq!(take(&mut watcher).await, expected);
    }
}
