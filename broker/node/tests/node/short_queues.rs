//! Large messages and subscriptions wait at their clients instead of in a shard (docs/adr/0062-short-queues.md). On one thread, the shard
//! answers nothing before a test waits.

use covey_mqtt::session::{ConnectRequest, Connected, Ended, Published, Session};
use covey_node::NodeSession;
use futures::future::join_all;

use crate::bounds::clients_of;
use crate::one_shard::{publish, single_node, single_node_with, subscribe, take};
use crate::test_cluster::{TestCluster, filter, message, request, within};

/// Large messages of a test. They fit into the window of a shard.
const BURST: usize = 20;
/// Those that fit into its part for large messages.
const PART: usize = 4;

/// Returns a node, a publisher with a will, and a client that gets all messages.
async fn start() -> (TestCluster, Connected<NodeSession>, Connected<NodeSession>) {
    let cluster = single_node().await;
    let with_will = ConnectRequest { will: Some(message("state", "gone")), ..request("publisher", 0) };
    let (publisher, watcher) = (cluster.admit(0, with_will).await, cluster.admit(0, request("watcher", 600)).await);
    subscribe(&watcher.session, filter("#")).await;
    (cluster, publisher, watcher)
}

fn upload(session: &NodeSession) -> impl Future<Output = Vec<Published>> {
    let large = |number: usize| message("files", &(number.to_string() + &" ".repeat(256 << 10)));
    join_all((0..BURST).map(|number| session.publish(large(number), None)))
}

/// Takes the large messages, which must be in order, and returns the position of another one among them.
async fn position_of(other: &str, watcher: &mut Connected<NodeSession>) -> usize {
    let mut payloads = Vec::new();
    for _ in 0..=BURST {
        payloads.push(take(watcher).await.trim_end().to_owned());
    }
    let position = payloads.iter().position(|payload| payload == other).unwrap();
    payloads.remove(position);
    assert_eq!(payloads, (0..BURST).map(|number| number.to_string()).collect::<Vec<_>>());
    position
}

#[tokio::test]
async fn a_small_message_passes_the_large_ones_of_other_clients_but_not_those_of_its_own() {
    let (_cluster, publisher, mut watcher) = start().await;
    for (sender, position) in [(watcher.session.clone(), PART), (publisher.session.clone(), BURST)] {
        let answers = upload(&publisher.session);
        publish(&sender, message("jobs", "job")).await;
        assert_eq!(position_of("job", &mut watcher).await, position);
        assert_eq!(within("PUBACKs", answers).await, [Published::Accepted; BURST]);
    }
}

/// The parts of two shards might never have room at the same time.
#[tokio::test]
async fn a_large_message_for_several_shards_waits_only_for_the_first() {
    let cluster = single_node_with(|config| config.cluster.shards = 8).await;
    let [first, second] = [0, 1].map(|shard| clients_of(shard, "watcher").next().unwrap());
    let admit = |client: &str| cluster.admit(0, request(client, 600));
    let (first, mut second) = (admit(&first).await, admit(&second).await);
    subscribe(&first.session, filter("both")).await;
    subscribe(&second.session, filter("#")).await;
    let publisher = admit("publisher").await;
    let _answers = upload(&publisher.session);
    publish(&first.session, message("both", &format!("both{}", " ".repeat(256 << 10)))).await;
    assert_eq!(position_of("both", &mut second).await, PART);
}

#[tokio::test]
async fn large_messages_that_wait_when_their_connection_breaks_precede_its_will() {
    let (_cluster, publisher, mut watcher) = start().await;
    drop(upload(&publisher.session));
    drop(publisher.session.end(Ended { drop_will: false, expiry: None }));
    drop(publisher);
    assert_eq!(position_of("gone", &mut watcher).await, BURST);
}

#[tokio::test]
async fn durable_sessions_are_congested_while_the_subscriptions_of_their_node_have_no_answer() {
    let (cluster, transient, durable) = start().await;
    let (busy, congested) =
        (cluster.admitted(0, "busy").await, || [&transient, &durable].map(|one| one.session.is_congested()));
    let answer = busy.session.subscribe((0..1500).map(|number| filter(&format!("device/{number}"))).collect());
    assert_eq!(congested(), [false, true]);
    within("SUBACK", answer).await;
    assert_eq!(congested(), [false, false]);
}
