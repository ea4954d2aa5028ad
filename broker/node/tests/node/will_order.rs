//! A device publishes its state and leaves `offline` as its will. The last word must be that of its last connection.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::{QoS, ReasonCode};
use covey_contract::config::Config;
use covey_mqtt::session::{
    ConnectRequest, Connected, Ended, Event, Message, Published, Session, Sessions, Subscription,
};
use covey_node::NodeSession;
use futures::FutureExt as _;
use tokio::time::timeout;

use crate::one_shard::{
    self, disconnect, keep_clients, publish, single_node, single_node_with, subscribe, take, undisturbed,
};
use crate::test_cluster::{TestCluster, filter, message, request, text, until, within};

const STATE: &str = "device/state";

fn state(payload: &str) -> Message {
    Message { retain: true, ..message(STATE, payload) }
}

/// Asks for no retained messages. They are read after the SUBACK, so one that is published then could arrive twice.
fn live_state() -> Subscription {
    Subscription { retain_handling: 2, ..filter(STATE) }
}

fn device() -> ConnectRequest {
    ConnectRequest { will: Some(state("offline")), ..request("device", 600) }
}

/// Returns the retained state.
async fn stored(cluster: &TestCluster) -> String {
    let mut reader = cluster.admit(0, request("reader", 0)).await;
    subscribe(&reader.session, filter(STATE)).await;
    take(&mut reader).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_follows_the_retained_publishes_of_its_connection() {
    const COUNT: usize = 10;
    let cluster = one_shard::cluster(keep_clients).await;
    let mut watcher = cluster.admit(0, request("watcher", 600)).await;
    subscribe(&watcher.session, live_state()).await;
    let device = cluster.admit(1, device()).await;
    // Each of them needs a commit of its own.
    (0..COUNT).for_each(|number| drop(device.session.publish(state(&number.to_string()), None)));
    disconnect(&device.session).await;
    for _ in 0..=COUNT {
        take(&mut watcher).await;
    }
    assert_eq!(stored(&cluster).await, "offline");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_of_retained_publishes_that_outlasts_the_patience_of_a_will_does_not_replace_it() {
    const COUNT: usize = 1500;
    let cluster = one_shard::cluster(keep_clients).await;
    let mut watcher = cluster.admit(0, request("watcher", 600)).await;
    subscribe(&watcher.session, live_state()).await;
    subscribe(&watcher.session, Subscription { retain_handling: 2, ..filter("last") }).await;
    let device = cluster.admit(1, device()).await;
    // Each state needs a commit of its own, at node 0. All of them would take 6 s or more.
    cluster.links().delay(1, 0, Duration::from_millis(2));
    for number in 0..COUNT {
        drop(device.session.publish(Message { qos: QoS::AtMostOnce, ..state("online") }, None));
        let other = Message { qos: QoS::AtMostOnce, retain: true, ..message(&format!("other/{number}"), "x") };
        drop(device.session.publish(other, None));
    }
    drop(device.session.publish(message("last", "last"), None));
    disconnect(&device.session).await;
    let mut awaited = vec!["last", "offline"];
    while !awaited.is_empty() {
        if let Some(Event::Deliver(delivery)) = within("a delivery", watcher.events.recv()).await {
            awaited.retain(|payload| delivery.message.payload != payload);
        }
    }
    assert_eq!(stored(&cluster).await, "offline");
    assert_eq!(cluster.node(1).retained_size().0, COUNT + 1, "the other topics have their messages");
    assert!(cluster.counts.outdated.load(Ordering::Relaxed) > 0);
}

/// The end of a transient session with many filters takes its thread some time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_claim_does_not_overtake_a_disconnect_on_another_thread() {
    let cluster = single_node_with(|config| config.sessions.max_subscriptions = 50_000).await;
    let mut watcher = cluster.admit(0, request("watcher", 600)).await;
    subscribe(&watcher.session, live_state()).await;
    let transient = || ConnectRequest { will: Some(state("offline")), ..request("device", 0) };
    let former = cluster.admit(0, transient()).await;
    for part in 0..50 {
        let wanted = |number| Subscription { retain_handling: 2, ..filter(&format!("{part}/{number}")) };
        within("SUBACK", former.session.subscribe((0..1000).map(wanted).collect())).await;
    }
    former.backlog.set_busy(true);
    let ending = tokio::task::spawn_blocking(move || drop(former.session.end(Ended { drop_will: true, expiry: None })));
    while cluster.node(0).sessions_here() > 1 {
        tokio::task::yield_now().await;
    }
    let next = cluster.admit(0, transient()).await;
    ending.await.unwrap();
    publish(&next.session, state("online")).await;
    assert_eq!(take(&mut watcher).await, "online");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_reaches_a_distant_subscriber_before_the_next_connection_publishes() {
    let cluster = one_shard::cluster(keep_clients).await;
    let mut watcher = cluster.admit(1, request("watcher", 0)).await;
    subscribe(&watcher.session, live_state()).await;
    let _former = cluster.admit(0, device()).await;
    // Node 2 publishes the will.
    cluster.links().delay(2, 1, Duration::from_millis(150));
    let device = cluster.admit(0, device()).await;
    assert_eq!(publish(&device.session, message(STATE, "online")).await, Published::Accepted);
    assert_eq!([take(&mut watcher).await, take(&mut watcher).await], ["offline", "online"]);
}

/// A connected device whose will, which node 2 publishes, has to follow seconds of other messages to its watcher.
struct Backlog {
    watcher: Connected<NodeSession>,
    former: Connected<NodeSession>,
    _publisher: Connected<NodeSession>,
}

impl Backlog {
    async fn new(cluster: &TestCluster, seconds: usize) -> Self {
        let watcher = cluster.admit(1, request("watcher", 0)).await;
        subscribe(&watcher.session, live_state()).await;
        let (former, publisher) = (cluster.admit(0, device()).await, cluster.admit(2, request("publisher", 0)).await);
        cluster.links().throttle(100_000);
        (0..10 * seconds).for_each(|_| drop(publisher.session.publish(message(STATE, &"x".repeat(10_000)), None)));
        Self { watcher, former, _publisher: publisher }
    }

    /// Connects the device through node 0 and publishes `online`. Returns the states that the watcher gets before that one.
    async fn states_before_online(&mut self, cluster: &TestCluster) -> Vec<String> {
        let (device, mut states) = (cluster.admit(0, device()).await, Vec::new());
        assert_eq!(publish(&device.session, message(STATE, "online")).await, Published::Accepted);
        while states.last().is_none_or(|last| last != "online") {
            states.push(take(&mut self.watcher).await);
        }
        states.retain(|state| state.starts_with("off"));
        states
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_behind_a_long_backlog_reaches_its_subscriber_before_the_next_connection_publishes() {
    let cluster = one_shard::cluster(keep_clients).await;
    assert_eq!(Backlog::new(&cluster, 2).await.states_before_online(&cluster).await, ["offline"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connect_that_is_repeated_while_its_connack_waits_for_a_will_leaves_no_will() {
    let cluster = one_shard::cluster(keep_clients).await;
    let (mut backlog, sessions) = (Backlog::new(&cluster, 2).await, cluster.sessions(2).clone());
    let abandoned = tokio::spawn(async move { sessions.connect(device()).await.map(drop) });
    assert!(matches!(within("the takeover", backlog.former.events.recv()).await, Some(Event::Close(_))));
    assert_eq!(backlog.states_before_online(&cluster).await, ["offline"]);
    assert_eq!(abandoned.await.unwrap(), Err(ReasonCode::ServerUnavailable));
}

/// A client that is told of a session may never subscribe.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connect_that_is_refused_while_its_connack_waits_for_a_will_leaves_no_new_session() {
    for is_overtaken in [true, false] {
        let mut cluster = one_shard::cluster(keep_clients).await;
        let mut backlog = Backlog::new(&cluster, if is_overtaken { 2 } else { 7 }).await;
        let (sessions, anew) = (cluster.sessions(2).clone(), ConnectRequest { clean_start: true, ..device() });
        let refused = tokio::spawn(async move { sessions.connect(anew).await.map(drop) });
        assert!(matches!(within("the takeover", backlog.former.events.recv()).await, Some(Event::Close(_))));
        until("the CONNECT has timed out", || is_overtaken || refused.is_finished()).await;
        let next = cluster.admit(if is_overtaken { 0 } else { 2 }, device()).await;
        assert_eq!(refused.await.unwrap(), Err(ReasonCode::ServerUnavailable));
        assert!(!next.session_present, "overtaken: {is_overtaken}");
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_connection_has_left_on_a_node_without_a_lease_does_not_follow_its_successor() {
    let cluster = one_shard::cluster(keep_clients).await;
    let former = cluster.admit(1, request("device", 600)).await;
    cluster.links().cut(1, 0);
    cluster.links().cut(1, 2);
    until("the lease has lapsed", || !cluster.sessions(1).is_serving()).await;
    assert_eq!(former.session.publish(state("old"), None).now_or_never(), None);
    assert_eq!(former.session.publish(Message { qos: QoS::AtMostOnce, ..state("old") }, None).now_or_never(), None);
    former.session.end(Ended { drop_will: false, expiry: None });
    drop(former);
    let device = cluster.admit(0, request("device", 600)).await;
    assert_ne!(publish(&device.session, state("new")).await, Published::QuotaExceeded);

    cluster.links().heal();
    // A node commits its retained writes in order.
    let other = cluster.admitted(1, "other").await;
    publish(&other.session, Message { retain: true, ..message("other", "later") }).await;
    assert_eq!(stored(&cluster).await, "new");
    assert_eq!(cluster.counts.unrouted.load(Ordering::Relaxed), 1, "the publish of QoS 0 is counted");
}

/// On one thread, the queues of the two connections run in the order of their publishes.
#[tokio::test]
async fn a_publish_behind_an_unanswered_request_does_not_follow_the_next_connection() {
    let cluster = single_node().await;
    let former = cluster.admit(0, request("device", 600)).await;
    let device = cluster.admit(0, request("device", 600)).await;
    // The session was taken over, so this is never answered.
    drop(former.session.unsubscribe(vec![text("$share/workers/jobs")]));
    let old = former.session.publish(state("old"), None);
    former.session.end(Ended { drop_will: false, expiry: None });
    drop(former.events);
    assert_ne!(publish(&device.session, state("new")).await, Published::QuotaExceeded);
    // It gets no answer if it was dropped during a lapse of the lease.
    timeout(Duration::from_secs(10), old).await.ok();
    assert_eq!(stored(&cluster).await, "new");
}

/// On one thread, the publish is still queued when the connection ends.
#[tokio::test]
async fn a_node_that_stops_can_wait_for_an_end_that_follows_its_publishes() {
    let cluster = single_node().await;
    let device = cluster.admit(0, device()).await;
    drop(device.session.publish(state("online"), None));
    let committed = device.session.end(Ended { drop_will: false, expiry: None }).unwrap();
    within("the deferred ends are committed", cluster.node(0).prepare_stop()).await;
    assert_eq!(committed.now_or_never(), Some(()));
}

/// The client closes its socket at once, so no connection waits for the end.
#[tokio::test]
async fn a_stop_waits_for_the_end_that_drops_a_will() {
    let cluster = single_node().await;
    let device = cluster.admit(0, device()).await;
    let committed = device.session.end(Ended { drop_will: true, expiry: None }).unwrap();
    within("the end is committed", cluster.node(0).prepare_stop()).await;
    assert_eq!(committed.now_or_never(), Some(()));
}

/// On one thread, the next claim is sent before any task of the former connection runs.
#[tokio::test]
async fn the_expiry_of_a_disconnect_is_not_lost_to_the_next_claim() {
    let cluster = single_node().await;
    let former = cluster.admit(0, device()).await;
    drop(former.session.publish(state("online"), None));
    former.session.end(Ended { drop_will: false, expiry: Some(Duration::ZERO) });
    assert!(!cluster.admit(0, request("device", 0)).await.session_present);
}

/// Node 1 stores a message at node 0 after its lease has lapsed and the connection has ended.
async fn store_without_a_lease(cluster: &mut TestCluster) -> Option<()> {
    let mut watcher = cluster.admit(0, request("watcher", 600)).await;
    subscribe(&watcher.session, live_state()).await;
    let device = cluster.admitted(1, "device").await;
    cluster.links().cut(1, 0);
    cluster.links().cut(1, 2);
    drop(device.session.publish(state("online"), None));
    until("the lease has lapsed", || !cluster.sessions(1).is_serving()).await;
    device.session.end(Ended { drop_will: false, expiry: None });
    drop(device);

    // Node 1 uses no lease before it has the filters of node 2.
    cluster.links().heal();
    cluster.links().cut(1, 2);
    // It is not stored if the lease had lapsed before the publish, or if node 2 has been elected.
    let is_stored = until("the message is stored", || cluster.node(1).retained_size().0 == 1);
    timeout(Duration::from_secs(15), is_stored).await.ok()?;
    cluster.links().heal();
    assert_eq!(take(&mut watcher).await, "online");
    Some(())
}

fn short_lease(config: &mut Config) {
    keep_clients(config);
    config.fence.lease = Duration::from_secs(4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_that_is_stored_is_routed_although_its_connection_has_ended_without_a_lease() {
    undisturbed(short_lease, store_without_a_lease).await;
}

/// The leader looks for due wills only once a second.
#[tokio::test]
async fn a_will_is_published_although_its_client_returns_right_after_the_delay() {
    const DELAY: Duration = Duration::from_secs(1);
    let cluster = single_node().await;
    let mut watcher = cluster.admitted(0, "watcher").await;
    subscribe(&watcher.session, live_state()).await;
    let former = cluster.admit(0, ConnectRequest { will_delay: DELAY, ..device() }).await;
    disconnect(&former.session).await;
    tokio::time::sleep(DELAY + Duration::from_millis(10)).await;
    let next = cluster.admit(0, device()).await;
    publish(&next.session, state("online")).await;
    assert_eq!(take(&mut watcher).await, "offline");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_will_that_does_not_fit_deletes_the_message_that_it_would_replace() {
    let cluster = one_shard::cluster(|config| config.mqtt.max_retained_bytes = 10_000).await;
    let mut watcher = cluster.admit(0, request("watcher", 600)).await;
    subscribe(&watcher.session, live_state()).await;
    let will = "offline".repeat(2000);
    let device = cluster.admit(0, ConnectRequest { will: Some(state(&will)), ..device() }).await;
    publish(&device.session, state("online")).await;
    disconnect(&device.session).await;
    assert_eq!([take(&mut watcher).await, take(&mut watcher).await], ["online", &will]);
    until("nothing is retained", || cluster.node(0).retained_size().0 == 0).await;
}
