//! Retained messages at `mqtt.maxRetainedBytes`.

use std::sync::atomic::Ordering;

use covey_codec::{PacketId, ProtocolVersion, QoS};
use covey_mqtt::session::{ConnectRequest, Message, Published, Session};
use futures::future::{join, join_all};

use crate::client::Client;
use crate::one_shard::{disconnect, publish, single_node_with, subscribe, take};
use crate::test_cluster::{TestCluster, filter, message, request, until, within};

fn retained(topic: &str, payload: &str) -> Message {
    Message { retain: true, ..message(topic, payload) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_lower_limit_keeps_the_same_retained_messages() {
    let mut cluster = TestCluster::configured(3, |config| config.cluster.shards = 1).await;
    cluster.stop(2).await;
    cluster.reconfigure(|config| config.mqtt.max_retained_bytes = 1);
    cluster.start(2).await;
    cluster.form().await;
    let state = retained("state", "on");
    assert_eq!(Client::new("device", &[0]).publish(&cluster, state, 1).await, Published::NoMatchingSubscribers);
    until("every node has the message", || (0..3).all(|ordinal| cluster.node(ordinal).retained_size().0 == 1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn above_a_lowered_limit_a_retained_message_can_be_replaced_by_one_that_is_no_larger() {
    let mut cluster = TestCluster::formed(1).await;
    let state = |payload| retained("state", payload);
    cluster.connect(0, "device", 0).await.session.publish(state("online"), None).await;
    cluster.stop(0).await;
    cluster.reconfigure(|config| config.mqtt.max_retained_bytes = 1);
    cluster.start(0).await;
    let device = cluster.admitted(0, "device").await.session;
    assert_eq!(device.publish(state("closed"), None).await, Published::NoMatchingSubscribers);
    assert_ne!(device.publish(state("larger than before"), None).await, Published::NoMatchingSubscribers);
    device.publish(Message { qos: QoS::AtMostOnce, ..state("larger than before") }, None).await;
    assert_eq!(cluster.counts.no_room.load(Ordering::Relaxed), 1, "only the publisher of QoS 0 learns nothing");
    let together = ["new", "state", "newer"].map(|topic| device.publish(retained(topic, "opened"), None));
    let expected = [Published::QuotaExceeded, Published::NoMatchingSubscribers, Published::QuotaExceeded];
    assert_eq!(within("the answers", join_all(together)).await, expected, "new topics in the same batch");
}

/// A client sends two messages of one topic at QoS 2, of which the first does not fit. It gets no answers, and repeats both when there
/// is room. Returns the answer to the first one, and demands that the second one is retained.
///
/// The connection ends before the packet id is released. ADR 46 has the other case.
async fn repeat_behind_a_refusal(version: ProtocolVersion) -> Published {
    let cluster = single_node_with(|config| config.mqtt.max_retained_bytes = 10_000).await;
    let (mut other, large) = (cluster.admitted(0, "other").await, "x".repeat(6000));
    publish(&other.session, retained("filler", &large)).await;
    let connect = async || cluster.admit(0, ConnectRequest { version, ..request("publisher", 600) }).await.session;
    let [first, second] = [&*large, "second"].map(exactly_once);

    let broken = connect().await;
    drop((broken.publish(first.clone(), PacketId::new(1)), broken.publish(second.clone(), PacketId::new(2))));
    disconnect(&broken).await;
    publish(&other.session, retained("filler", "")).await;
    let again = connect().await;
    let answers = join(again.publish(first, PacketId::new(1)), again.publish(second, PacketId::new(2)));
    let (first, second) = within("the answers", answers).await;

    assert_eq!(second, Published::NoMatchingSubscribers);
    subscribe(&other.session, filter("state")).await;
    assert!(take(&mut other).await == "second", "the first message has replaced the second");
    first
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_qos_2_publish_that_did_not_fit_is_refused_again_and_does_not_replace_its_successor() {
    assert_eq!(repeat_behind_a_refusal(ProtocolVersion::V5).await, Published::QuotaExceeded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_mqtt_3_1_1_no_publish_of_its_topic_overtakes_a_retained_one_that_did_not_fit() {
    assert_eq!(repeat_behind_a_refusal(ProtocolVersion::V311).await, Published::NoMatchingSubscribers);
}

/// Bytes of a payload that does not fit, and whose commit still overlaps with others.
const TOO_LARGE: usize = 12_000;

fn exactly_once(payload: &str) -> Message {
    Message { qos: QoS::ExactlyOnce, ..retained("state", payload) }
}

#[tokio::test]
async fn a_refusal_with_mqtt_3_1_1_stops_qos_1_to_its_topic_but_nothing_before_that() {
    let cluster = single_node_with(|config| config.mqtt.max_retained_bytes = 10_000).await;
    for is_answered in [false, true] {
        let old = ConnectRequest { version: ProtocolVersion::V311, ..request(&is_answered.to_string(), 600) };
        let device = cluster.admit(0, old).await;
        let refused = device.session.publish(exactly_once(&"x".repeat(TOO_LARGE)), PacketId::new(1));
        if is_answered {
            assert_eq!(within("the refusal", refused).await, Published::QuotaExceeded);
        }
        let [other, _held] = ["other", "state"].map(|topic| device.session.publish(retained(topic, "on"), None));
        assert_eq!(within("PUBACK", other).await, Published::NoMatchingSubscribers);
        disconnect(&device.session).await;
        assert_eq!(cluster.node(0).retained_size().0, 1);
    }
}

#[tokio::test]
async fn a_transient_session_goes_on_after_a_refusal_and_stores_no_repetition() {
    let cluster = single_node_with(|config| config.mqtt.max_retained_bytes = 10_000).await;
    let mut device = cluster.admit(0, ConnectRequest { version: ProtocolVersion::V311, ..request("device", 0) }).await;
    let large = "x".repeat(TOO_LARGE);
    let answers = [(&*large, 1), ("old", 2), ("new", 3), ("old", 2)]
        .map(|(payload, packet)| device.session.publish(exactly_once(payload), PacketId::new(packet)));
    assert_eq!(within("the answers", join_all(answers)).await[0], Published::QuotaExceeded);
    subscribe(&device.session, filter("state")).await;
    assert_eq!(take(&mut device).await, "new");
}
