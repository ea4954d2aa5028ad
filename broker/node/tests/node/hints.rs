//! Messages for the transient sessions of an unreachable node are acknowledged, arrive later, and are not overtaken
//! (docs/adr/0071-hinted-handoff.md).
//!
//! Node 0 leads meta and is cut off from node 2, which so gets neither its messages nor the hints. Node 2 keeps its lease, and both
//! reach node 1, which leads the other groups.

use std::time::Duration;

use covey_codec::ReasonCode;
use covey_contract::config::Config;
use covey_mqtt::session::{ConnectRequest, Connected, Message, Published, Session, Sessions};
use covey_node::{MemoryKind, MemoryUse, NodeSession};
use covey_types::GroupId;
use futures::FutureExt as _;
use tokio::time::{sleep, timeout};

use crate::one_shard::{self, SHARD, disconnect, keep_clients, publish, subscribe, take};
use crate::test_cluster::{TestCluster, delivery, filter, message, request, until, within};

/// Time that a later message gets to overtake a hint. Only time can show that it does not.
const CHANCE: Duration = Duration::from_secs(1);

struct Scene {
    cluster: TestCluster,
    /// A durable session on node 0, with a will.
    publisher: Connected<NodeSession>,
    /// A transient session on node 2, which subscribes to `state`.
    subscriber: Connected<NodeSession>,
}

impl Scene {
    async fn new(configure: fn(&mut Config)) -> Self {
        let starting = one_shard::cluster(|config| {
            config.fence.lease = Duration::from_secs(30);
            keep_clients(config);
            configure(config);
        });
        let cluster = Box::pin(starting).await;
        tokio::join!(cluster.lead(SHARD, 1), cluster.lead(GroupId::RETAINED, 1));
        let subscriber = cluster.admit(2, request("subscriber", 0)).await;
        subscribe(&subscriber.session, filter("state")).await;
        let with_will = ConnectRequest { will: Some(message("state", "will")), ..request("publisher", 600) };
        Self { publisher: cluster.admit(0, with_will).await, subscriber, cluster }
    }

    /// Cuts the link, and publishes `first`.
    async fn store_a_hint(&self) {
        self.cluster.links().cut(0, 2);
        assert_eq!(publish(&self.publisher.session, message("state", "first")).await, Published::Accepted);
    }

    /// Runs work that may have to wait until node 2 has its hints, and ends the cut meanwhile.
    async fn heal_during(&self, work: impl Future) {
        let heal = sleep(CHANCE).map(|()| self.cluster.links().heal());
        tokio::join!(Box::pin(work), heal);
    }

    async fn expect(&mut self, payloads: &[&str]) {
        for payload in payloads {
            assert_eq!(take(&mut self.subscriber).await, *payload);
        }
    }

    fn hint_bytes(&self, ordinal: usize) -> u64 {
        MemoryUse::read(self.cluster.node(ordinal), MemoryKind::Hints).used
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hint_outlives_its_sender_and_is_deleted_after_its_delivery() {
    let mut scene = Scene::new(|_| ()).await;
    scene.store_a_hint().await;
    scene.cluster.stop(0).await;
    scene.expect(&["first"]).await;
    until("the hint is deleted", || scene.hint_bytes(1) + scene.hint_bytes(2) == 0).await;
}

/// The hint takes more than 3 s to the leader of meta, and as long from there to a follower.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_hint_is_stored_over_slow_links() {
    let scene = Scene::new(|_| ()).await;
    let publisher = scene.cluster.admit(1, request("far from meta", 0)).await;
    scene.cluster.links().throttle(300_000);
    scene.cluster.links().cut(1, 2);
    assert_eq!(publish(&publisher.session, message("state", &"x".repeat(1_000_000))).await, Published::Accepted);
}

/// The publisher moves to a node that has applied the hint, or to its receiver, which knows nothing of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_connection_of_a_publisher_does_not_overtake_its_hints() {
    for ordinal in [1, 2] {
        let mut scene = Scene::new(|_| ()).await;
        scene.publisher = scene.cluster.admit(0, request("mover", 600)).await;
        scene.store_a_hint().await;
        let moved = async {
            let publisher = scene.cluster.admit(ordinal, request("mover", 600)).await;
            publish(&publisher.session, message("state", "second")).await
        };
        scene.heal_during(moved).await;
        scene.expect(&["first", "second"]).await;
        scene.cluster.stop_all().await;
    }
}

/// The former connection publishes until the claim is committed, so a barrier that begins with the CONNECT is too early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_does_not_overtake_a_hint_that_was_stored_during_its_claim() {
    let mut scene = Scene::new(|_| ()).await;
    scene.publisher = scene.cluster.admit(0, request("mover", 600)).await;
    let links = scene.cluster.links();
    links.cut_calls(2, 1);
    let moved = async {
        let publisher = scene.cluster.admit(2, request("mover", 600)).await;
        publish(&publisher.session, message("state", "second")).await
    };
    let meanwhile = async {
        sleep(CHANCE / 4).await;
        scene.store_a_hint().await;
        links.heal_calls(2, 1);
        sleep(CHANCE).await;
        links.heal();
    };
    tokio::join!(Box::pin(moved), Box::pin(meanwhile));
    scene.expect(&["first", "second"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_does_not_overtake_the_hints_of_its_connection() {
    let mut scene = Scene::new(|_| ()).await;
    scene.cluster.lead(SHARD, 2).await;
    // A leader serves once it has its fence in meta.
    scene.cluster.admit(1, request("other", 0)).await;
    scene.store_a_hint().await;
    // The takeover has node 2 publish the will.
    scene.heal_during(scene.cluster.admit(1, request("publisher", 600))).await;
    scene.expect(&["first", "will"]).await;
}

/// The retained messages of the second filter are read only when the client has taken those of the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_copy_does_not_overtake_the_hints_of_its_topic() {
    let mut scene = Scene::new(|_| ()).await;
    let retained = |topic, payload| Message { retain: true, ..message(topic, payload) };
    for topic in ["old/1", "old/2"] {
        publish(&scene.publisher.session, retained(topic, "old")).await;
    }
    let mut reader = scene.cluster.admit(2, ConnectRequest { receive_maximum: 1, ..request("reader", 0) }).await;
    within("SUBACK", reader.session.subscribe(vec![filter("old/+"), filter("new")])).await;
    let held = delivery(&mut reader).await.packet_id.unwrap();
    scene.store_a_hint().await;
    for payload in ["1", "2"] {
        publish(&scene.publisher.session, retained("new", payload)).await;
    }
    reader.session.acknowledge(held);
    scene.heal_during(take(&mut reader)).await;
    scene.subscriber = reader;
    scene.expect(&["1", "2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishers_wait_only_for_a_message_that_does_not_fit_into_the_hints() {
    let mut scene = Scene::new(|config| config.mqtt.max_buffered_bytes = 2 << 20).await;
    scene.cluster.links().cut(0, 2);
    let large = "x".repeat(150_000);
    let [first, mut answer] =
        ["first", &large].map(|payload| Box::pin(scene.publisher.session.publish(message("state", payload), None)));
    assert_eq!(within("PUBACK of the message that fits", first).await, Published::Accepted);
    assert_eq!(timeout(CHANCE, &mut answer).await.ok(), None);
    scene.cluster.links().heal();
    assert_eq!(within("PUBACK", answer).await, Published::Accepted);
    scene.expect(&["first", &large]).await;
}

/// The answer is a success if the transient session gets the message, and otherwise the refusal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_a_full_queue_has_refused_waits_for_the_receiver_of_its_hint() {
    for expected in [Published::Accepted, Published::QuotaExceeded] {
        let mut scene = Scene::new(|config| config.sessions.max_queued_messages = 1).await;
        let worker = scene.cluster.admit(1, request("worker", 600)).await;
        subscribe(&worker.session, filter("state")).await;
        disconnect(&worker.session).await;
        scene.store_a_hint().await;
        let before = scene.hint_bytes(0);
        let answer = scene.publisher.session.publish(message("state", "second"), None);
        until("the message is a hint", || scene.hint_bytes(0) > before).await;
        if expected == Published::QuotaExceeded {
            scene.cluster.stop(2).await;
            scene.cluster.start(2).await;
        }
        scene.cluster.links().heal();
        assert_eq!(within("PUBACK", answer).await, expected);
        scene.cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_catch_up_refuses_a_connect_without_its_will() {
    let mut scene = Scene::new(|_| ()).await;
    scene.store_a_hint().await;
    let device = ConnectRequest { will: Some(message("state", "will")), ..request("device", 600) };
    let answer = within("CONNACK", scene.cluster.sessions(2).connect(device.clone())).await;
    assert_eq!(answer.err(), Some(ReasonCode::ServerUnavailable));
    scene.cluster.links().heal();
    let device = scene.cluster.admit(2, device).await;
    assert!(!device.session_present, "the refused CONNECT has left a session");
    publish(&device.session, message("state", "second")).await;
    scene.expect(&["first", "second"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connect_whose_task_runs_late_after_its_claim_still_gets_time_for_the_barrier() {
    let scene = Scene::new(|_| ()).await;
    let mut connecting = Box::pin(scene.cluster.sessions(0).connect(request("late", 600)));
    assert!(futures::poll!(&mut connecting).is_pending());
    // The wait for a turn. A CONNECT has 5 s.
    sleep(Duration::from_millis(5100)).await;
    assert_eq!(connecting.await.err(), None);
}
