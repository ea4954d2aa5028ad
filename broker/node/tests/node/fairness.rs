//! The retained messages of one user do not wait behind the writes and the searches of another.

use covey_mqtt::session::{ConnectRequest, Connected, Message, Session as _};
use covey_node::NodeSession;
use futures::FutureExt as _;
use futures::future::join_all;

use crate::one_shard::{publish, single_node, subscribe, take};
use crate::test_cluster::{TestCluster, filter, message, request};

fn retained(topic: &str, payload: &str) -> Message {
    Message { retain: true, ..message(topic, payload) }
}

/// Returns durable sessions of one user, and one of another user.
async fn crowd_and_other(cluster: &TestCluster, count: usize) -> (Vec<Connected<NodeSession>>, Connected<NodeSession>) {
    let crowd = join_all((0..count).map(|number| cluster.admit(0, request(&format!("crowd-{number}"), 600)))).await;
    (crowd, cluster.admit(0, ConnectRequest { principal: "other".into(), ..request("other", 600) }).await)
}

/// An entry takes one of the writes to a topic, and 32 of them are as large as the window of the node.
#[tokio::test]
async fn writes_to_one_topic_do_not_fill_the_window_for_another_user() {
    let cluster = single_node().await;
    let ((crowd, other), hot) = (crowd_and_other(&cluster, 100).await, retained("hot", &"x".repeat(256 << 10)));
    let writes: Vec<_> = crowd.iter().map(|client| client.session.publish(hot.clone(), None)).collect();
    tokio::task::yield_now().await;
    publish(&other.session, retained("cold", "x")).await;
    let before = writes.into_iter().filter_map(|write| tokio::task::unconstrained(write).now_or_never()).count();
    assert!(before < 30, "{before} writes of the crowd came first");
}

/// Each search takes ten steps, and finds a message in the last one.
#[tokio::test]
async fn a_search_does_not_wait_for_each_of_those_of_another_user() {
    let cluster = single_node().await;
    let (mut crowd, mut other) = crowd_and_other(&cluster, 16).await;
    let topics = (0..2400).map(|number| format!("a/{number}")).chain((0..128).map(|number| format!("a/z/{number}")));
    join_all(topics.map(|topic| other.session.publish(retained(&topic, "x"), None))).await;
    let filters: Vec<_> = (0..128).map(|number| filter(&format!("a/+/{number}"))).collect();
    let searches = join_all(crowd.iter().map(|client| client.session.subscribe(filters.clone())));
    tokio::join!(biased; searches, subscribe(&other.session, filter("a/+/0")));
    assert_eq!(take(&mut other).await, "x");
    assert!(crowd.iter_mut().all(|client| client.events.try_recv().is_none()), "the crowd came first");
}
