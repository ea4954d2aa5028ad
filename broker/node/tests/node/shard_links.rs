//! Links of nodes to the leaders of shards of which they have no replica.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_codec::QoS;
use covey_mqtt::session::{Connected, Message, Published, Session, Sessions, Subscription};
use covey_node::NodeSession;
use covey_types::{GroupId, ShardId};
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, timeout};

use crate::one_shard::{self, SHARD, keep_clients, publish, subscribe, take, undisturbed};
use crate::test_cluster::{TestCluster, delivery, filter, message, receive, request, until, within};

const WORKERS: usize = 64;

/// Returns the group that has the session of a client, with the default number of shards.
pub(crate) fn shard_of(name: &str) -> GroupId {
    GroupId::shard(ShardId::new((crc32c::crc32c(name.as_bytes()) % 8) as u16))
}

/// The groups are formed with five voters and keep three. The other two nodes may never receive the entry that removes them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_were_removed_from_a_shard_find_its_next_leader() {
    let mut cluster = TestCluster::formed(5).await;
    let shards_led =
        |ordinal: &usize| cluster.node(*ordinal).groups_led().filter(|group| group.as_shard().is_some()).count();
    let victim = (0..5).max_by_key(shards_led).unwrap();
    let others: Vec<usize> = (0..5).filter(|ordinal| *ordinal != victim).collect();
    // On each node, client ids of all shards.
    let mut workers = Vec::new();
    for worker in 0..WORKERS {
        let session = cluster.admitted(others[worker % 4], &format!("worker-{worker}")).await;
        session.session.subscribe(vec![filter(&format!("jobs/{worker}"))]).await;
        workers.push(session);
    }
    let publisher = cluster.admitted(others[0], "publisher").await;
    cluster.stop(victim).await;
    for (worker, session) in workers.iter_mut().enumerate() {
        let published = publisher.session.publish(message(&format!("jobs/{worker}"), "after"), None);
        let published = tokio::time::timeout(Duration::from_secs(20), published).await;
        assert_eq!(published.expect("no acknowledgement within 20 s"), Published::Accepted, "worker {worker}");
        assert_eq!(receive(session).await.0, "after", "worker {worker}");
    }
}

/// Returns five nodes with one shard, which node 0 leads, and a durable subscriber of `jobs` on node 4, which has no replica.
async fn worker_without_replica() -> (TestCluster, Connected<NodeSession>) {
    let cluster = Box::pin(TestCluster::linked(5, |config| config.cluster.shards = 1)).await;
    let leaders = [(GroupId::META, 1), (GroupId::RETAINED, 1), (SHARD, 0)];
    join_all(leaders.map(|(group, ordinal)| cluster.lead(group, ordinal))).await;
    let worker = cluster.admit(4, request("worker", 600)).await;
    subscribe(&worker.session, filter("jobs")).await;
    (cluster, worker)
}

/// Lets the leader fail. Returns how long after the election of the next one a publish on node 4 is acknowledged.
async fn delay_without_replica(fail: impl AsyncFnOnce(&mut TestCluster)) -> Duration {
    let (mut cluster, mut worker) = worker_without_replica().await;
    // The election lasts long enough for node 4 to ask the former leader again.
    cluster.links().delay(1, 2, Duration::from_millis(20));
    fail(&mut cluster).await;
    let elected = async {
        until("another node leads", || (1..3).any(|ordinal| cluster.node(ordinal).leads(SHARD))).await;
        Instant::now()
    };
    let acknowledged = async {
        assert_eq!(publish(&worker.session, message("jobs", "job")).await, Published::Accepted);
        Instant::now()
    };
    let (elected, acknowledged) = tokio::join!(elected, acknowledged);
    assert_eq!(take(&mut worker).await, "job");
    cluster.stop_all().await;
    acknowledged - elected
}

/// Connecting to the former leader takes a second, and its silent connection lasts for up to three. The machine may be busy, so one
/// of three attempts has to stay below half a second.
async fn assert_prompt(fail: impl AsyncFn(&mut TestCluster)) {
    let mut delays = Vec::new();
    while delays.last().is_none_or(|delay| *delay > Duration::from_millis(500)) {
        assert!(delays.len() < 3, "the node has found the next leader after {delays:?}");
        delays.push(Box::pin(delay_without_replica(&fail)).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_replica_finds_the_successor_of_a_dead_leader_at_once() {
    assert_prompt(async |cluster| cluster.stop(0).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_replica_finds_the_successor_of_a_silent_leader_at_once() {
    assert_prompt(async |cluster| (1..5).for_each(|other| cluster.links().cut(0, other))).await;
}

/// A round trip of 1.2 s is too long for the pings that watch a leader, and short enough for the connection of the link. A QoS 0
/// message that finds no link is counted. A stall of the machine can end the link too, so there are three attempts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_replica_keeps_its_link_to_a_leader_whose_pings_are_late() {
    for _ in 0..3 {
        let (mut cluster, worker) = worker_without_replica().await;
        cluster.links().delay(0, 4, Duration::from_millis(600));
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        for _ in 0..150 {
            pace.tick().await;
            worker.session.publish_unanswered(Message { qos: QoS::AtMostOnce, ..message("jobs", "") });
        }
        let without_link = cluster.counts.unreachable.load(Ordering::Relaxed);
        cluster.stop_all().await;
        if without_link == 0 {
            return;
        }
    }
    panic!("the link has ended in each attempt");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_a_majority_is_unreachable() {
    lose_two_voters(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_whose_leader_is_left_without_a_majority_is_unreachable() {
    lose_two_voters(true).await;
}

/// Stops two of the three voters of a shard, and starts one of them again.
async fn lose_two_voters(is_leader_left: bool) {
    // A second shard with these voters would be reported too.
    let mut cluster = TestCluster::configured(5, |config| config.cluster.shards = 1).await;
    cluster.form().await;
    cluster.all_serve().await;
    cluster.settled().await;
    assert!((0..5).all(|ordinal| cluster.node(ordinal).unreachable_shards() == 0));
    let shard = GroupId::shard(ShardId::new(0));
    let leader = (0..5).find(|ordinal| cluster.node(*ordinal).leads(shard)).unwrap();
    let voters = cluster.node(leader).group_status(shard).voters;
    let mut voters: Vec<usize> = voters.values().map(|member| member.ordinal.get() as usize).collect();
    voters.sort_by_key(|ordinal| (*ordinal == leader) == is_leader_left);
    voters.truncate(2);
    for ordinal in &voters {
        cluster.stop(*ordinal).await;
    }
    let others: Vec<usize> = (0..5).filter(|ordinal| !voters.contains(ordinal)).collect();
    // The other three are a majority of meta, so they go on to serve clients.
    let unreachable = |ordinal: &usize| cluster.node(*ordinal).unreachable_shards() > 0;
    until("the shard is reported", || others.iter().all(unreachable)).await;
    assert!(others.iter().all(|ordinal| cluster.sessions(*ordinal).is_serving()));
    assert!(!others.iter().any(|ordinal| cluster.node(*ordinal).leads(shard)), "a leader has not stepped down");
    cluster.start(u32::try_from(voters[0]).unwrap()).await;
    until("the shard is reached", || others.iter().all(|ordinal| cluster.node(*ordinal).unreachable_shards() == 0))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_counts_the_qos_0_messages_of_a_session_whose_node_has_no_link() {
    // Node 2 leads the shard, so the publisher always reaches it.
    let mut cluster = one_shard::cluster(|_| ()).await;
    let (subscriber, publisher) = (cluster.admitted(1, "subscriber").await, cluster.admitted(2, "publisher").await);
    subscriber.session.subscribe(vec![filter("news")]).await;
    cluster.stop(1).await;
    until("a message is counted", || {
        publisher.session.publish_unanswered(Message { qos: QoS::AtMostOnce, ..message("news", "") });
        cluster.counts.unreachable.load(Ordering::Relaxed) > 0
    })
    .await;
}

/// HTTP/2 lets 4 MiB of the entries wait in a connection. A heartbeat behind them would get its answer too late. Each read of retained
/// messages needs a round of heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_are_answered_while_large_entries_cross_slow_links() {
    let scenario = async |cluster: &mut TestCluster| {
        cluster.lead(GroupId::RETAINED, 2).await;
        let (worker, mut reader) = (cluster.admitted(2, "worker").await, cluster.admit(2, request("reader", 0)).await);
        worker.session.subscribe(vec![filter("jobs")]).await;
        worker.session.publish(Message { retain: true, ..message("state", "on") }, None).await;
        cluster.links().throttle(4_000_000);
        let mut published =
            join_all([(); 2].map(|()| worker.session.publish(message("jobs", &"x".repeat(12 << 20)), None)));
        let mut longest = Duration::ZERO;
        let reading = async {
            loop {
                if let Ok(answers) = timeout(Duration::from_millis(100), &mut published).await {
                    return answers;
                }
                let began = Instant::now();
                reader.session.subscribe(vec![filter("state")]).await;
                let (_, packet) = receive(&mut reader).await;
                reader.session.acknowledge(packet);
                longest = longest.max(began.elapsed());
            }
        };
        assert_eq!(within("PUBACK", reading).await, [Published::Accepted; 2]);
        tracing::warn!(?longest, "the longest read; an attempt counts if it is below 3 s");
        // A follower may still write, and would fail without its directory.
        for ordinal in 0..3 {
            cluster.stop(ordinal).await;
        }
        (longest < Duration::from_secs(3)).then_some(())
    };
    undisturbed(|_| (), scenario).await;
}

/// Each node sends more than the shard commits in the time after which a link without answers is opened again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_messages_wait_behind_a_long_queue_gets_their_answers() {
    let mut cluster = one_shard::cluster(one_shard::keep_clients).await;
    // With 1,024 matching filters an entry takes three messages, and with this delay the shard commits 240 a second.
    let level = |pattern: u32, bit: u32| if pattern >> bit & 1 == 1 { "+" } else { "a" };
    let overlapping =
        (0..1024).map(|pattern| filter(&(0..10).map(|bit| level(pattern, bit)).collect::<Vec<_>>().join("/")));
    let subscriber = cluster.admitted(2, "subscriber").await;
    within("SUBACK", subscriber.session.subscribe(overlapping.collect())).await;
    one_shard::disconnect(&subscriber.session).await;
    let (near, far) = (cluster.admitted(2, "near").await, cluster.admitted(1, "far").await);
    (0..2).for_each(|other| cluster.links().delay(2, other, Duration::from_millis(50)));
    let job = message(&["a"; 10].join("/"), "job");
    let [_ahead, mut behind] =
        [&near, &far].map(|client| (0..5000).map(|_| client.session.publish(job.clone(), None)).collect::<Vec<_>>());
    assert_eq!(within("the first PUBACK", behind.remove(0)).await, Published::Accepted);
    for ordinal in 0..3 {
        cluster.stop(ordinal).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_publishes_of_connections_that_are_ready_together_share_an_entry() {
    let cluster = TestCluster::formed(1).await;
    let worker = cluster.connect(0, "worker", 600).await;
    worker.session.subscribe(vec![filter("jobs/#")]).await;
    let session = cluster.admit(0, request("publisher", 0)).await.session;
    let last = || cluster.node(0).group_status(shard_of("worker")).applied;
    let (before, rounds) = (last(), 20);
    for _ in 0..rounds {
        let publish =
            |session: NodeSession| tokio::spawn(async move { session.publish(message("jobs/a", "1"), None).await });
        let sessions = vec![session.clone(); 4];
        // From a task, so that all four are ready before the first one runs.
        let published = tokio::spawn(async move { try_join_all(sessions.into_iter().map(publish)).await });
        assert_eq!(published.await.unwrap().unwrap(), [Published::Accepted; 4]);
    }
    // The runtime ends a yield early when it looks at its timers and sockets.
    assert!(last() - before < rounds * 3 / 2, "{} entries", last() - before);
}

/// Connects clients to a node and subscribes them to `news` at QoS 0.
pub(crate) async fn readers_of_news(
    cluster: &TestCluster,
    node: usize,
    session_expiry: u64,
    count: u64,
) -> Vec<Connected<NodeSession>> {
    let read = async |number| {
        let reader = cluster.admit(node, request(&format!("reader-{number}"), session_expiry)).await;
        within("SUBACK", reader.session.subscribe(vec![Subscription { qos: QoS::AtMostOnce, ..filter("news") }])).await;
        reader
    };
    join_all((0..count).map(read)).await
}

/// With a copy for each reader, the link would take 30 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_qos_0_message_for_many_durable_sessions_of_a_node_crosses_its_link_once() {
    const MESSAGES: usize = 3;
    let cluster = one_shard::cluster(keep_clients).await;
    let mut readers = readers_of_news(&cluster, 1, 600, 200).await;
    let writer = cluster.admitted(2, "writer").await;
    cluster.links().throttle(2_000_000);
    let (began, payload) = (Instant::now(), |number: usize| number.to_string().repeat(100_000));
    for number in 0..MESSAGES {
        writer.session.publish_unanswered(Message { qos: QoS::AtMostOnce, ..message("news", &payload(number)) });
        for reader in &mut readers {
            assert!(delivery(reader).await.message.payload == payload(number));
        }
    }
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
}
