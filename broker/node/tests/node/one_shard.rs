//! One or three nodes with one shard and known leaders, and requests of clients with a deadline.

use std::time::Duration;

use covey_codec::ReasonCode;
use covey_contract::config::Config;
use covey_mqtt::session::{Connected, Ended, Message, Published, Session, Subscription};
use covey_node::{DurableTotals, Durables};
use covey_types::{GroupId, ShardId};
use futures::future::join_all;

use crate::test_cluster::{TestCluster, filter, message, receive, request, text, until, within};

/// The shard of all sessions.
pub(crate) const SHARD: GroupId = GroupId::shard(ShardId::new(0));

/// Returns three nodes with links. Node 2 leads the shard, node 0 the other groups.
pub(crate) async fn cluster(configure: impl FnOnce(&mut Config)) -> TestCluster {
    let starting = TestCluster::with_links(|config| {
        config.cluster.shards = 1;
        configure(config);
    });
    let cluster = Box::pin(starting).await;
    until("the versions are known", || (0..3).all(|ordinal| cluster.node(ordinal).is_format_level_current())).await;
    let leaders = [(GroupId::META, 0), (GroupId::RETAINED, 0), (SHARD, 2)];
    join_all(leaders.map(|(group, ordinal)| cluster.lead(group, ordinal))).await;
    cluster
}

/// Returns one node that serves.
pub(crate) async fn single_node() -> TestCluster {
    single_node_with(|_| ()).await
}

/// The same with another configuration, which may have more shards.
pub(crate) async fn single_node_with(configure: impl FnOnce(&mut Config)) -> TestCluster {
    let mut cluster = TestCluster::configured(1, |config| {
        config.cluster.shards = 1;
        keep_clients(config);
        configure(config);
    })
    .await;
    cluster.form().await;
    cluster.all_serve().await;
    until("the format level is known", || cluster.node(0).is_format_level_current()).await;
    cluster
}

/// Runs a scenario on a new [`cluster`] until it returns `Some`, at most three times. It returns `None` if a stall or an
/// extra election has kept it from setting its situation up. A failed assertion fails the test at once.
pub(crate) async fn undisturbed(configure: fn(&mut Config), scenario: impl AsyncFn(&mut TestCluster) -> Option<()>) {
    for _ in 0..3 {
        let mut attempt = Box::pin(cluster(configure)).await;
        if Box::pin(scenario(&mut attempt)).await.is_some() {
            return;
        }
        attempt.stop_all().await;
    }
    panic!("the scenario has not set its situation up in three attempts");
}

/// A group and one of its Raft terms.
pub(crate) type Term = (GroupId, u64);

/// Moves the leadership of a group to a node, and returns the term in which that node leads.
pub(crate) async fn term_of(cluster: &TestCluster, group: GroupId, ordinal: usize) -> Term {
    cluster.lead(group, ordinal).await;
    (group, cluster.node(ordinal).group_status(group).term)
}

/// Waits for work that relies on the leaders of these terms. Returns `None` if one of the terms is over before the work.
pub(crate) async fn during<T>(cluster: &TestCluster, terms: &[Term], work: impl Future<Output = T>) -> Option<T> {
    let is_over = || {
        let mut nodes = cluster.nodes.iter().flatten();
        nodes.any(|running| terms.iter().any(|(group, term)| running.node.group_status(*group).term > *term))
    };
    let election = async {
        while !is_over() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        done = work => (!is_over()).then_some(done),
        () = election => None,
    }
}

/// Makes nodes keep their clients over a lapse of their lease. Not for a test that stops a node: a lease that has
/// lapsed returns only when the epoch of that node is over.
pub(crate) fn keep_clients(config: &mut Config) {
    config.fence.close_clients_after = Duration::from_mins(1);
}

/// Cuts the calls of one node to another, so that its messages for transient sessions there get neither receipts nor hints. They
/// wait behind one that is too large for a hint.
pub(crate) async fn withhold_receipts(cluster: &TestCluster, from: usize, to: usize) {
    subscribe(&cluster.admit(to, request("large-subscriber", 0)).await.session, filter("large")).await;
    let publisher = cluster.admit(from, request("large-publisher", 0)).await;
    cluster.links().cut_calls(from, to);
    drop(publisher.session.publish(message("large", &"x".repeat(1 << 20)), None));
}

/// Returns what the leader of the shard has applied; `None` while no running node leads it.
pub(crate) fn totals(cluster: &TestCluster) -> Option<Durables> {
    let leader = cluster.nodes.iter().flatten().find(|running| running.node.leads(SHARD))?;
    DurableTotals::default().steps(&leader.node).last()
}

/// Waits until all queues together hold this many messages.
pub(crate) async fn until_queued(cluster: &TestCluster, count: usize) {
    let what = format!("{count} messages are queued");
    until(&what, || totals(cluster).is_some_and(|totals| totals.queued == count)).await;
}

pub(crate) async fn subscribe(session: &impl Session, wanted: Subscription) {
    assert_eq!(within("SUBACK", session.subscribe(vec![wanted])).await, [ReasonCode::GrantedQos1]);
}

pub(crate) async fn unsubscribe(session: &impl Session, filter: &str) {
    within("UNSUBACK", session.unsubscribe(vec![text(filter)])).await;
}

pub(crate) async fn publish(session: &impl Session, message: Message) -> Published {
    within("PUBACK", session.publish(message, None)).await
}

/// Breaks the connection of a durable session, and waits until that is committed.
pub(crate) async fn disconnect(session: &impl Session) {
    within("the end is committed", session.end(Ended { drop_will: false, expiry: None }).unwrap()).await;
}

/// Receives the next delivery and acknowledges it. Returns its payload.
pub(crate) async fn take(connected: &mut Connected<impl Session>) -> String {
    let (payload, packet) = receive(connected).await;
    connected.session.acknowledge(packet);
    payload
}
