//! Links between nodes are cut or slow and nodes die, while every message is counted.

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::time::Duration;

use covey_codec::{PacketId, QoS};
use covey_contract::config::Config;
use covey_mqtt::session::{Message, Published, Session, Sessions};
use covey_types::{GroupId, ShardId};
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::one_shard::{SHARD, during, term_of, undisturbed};
use crate::test_cluster::{TestCluster, filter, message, receive, request, text, until, within};

const SHARDS: u16 = 3;

fn short_lease(config: &mut Config) {
    config.fence.lease = Duration::from_secs(3);
    config.fence.close_clients_after = Duration::from_secs(1);
}

/// Returns three nodes of which each leads the shard with its ordinal.
async fn cluster() -> TestCluster {
    let cluster = TestCluster::with_links(|config| {
        config.cluster.shards = SHARDS;
        short_lease(config);
    })
    .await;
    join_all(ShardId::all(SHARDS).map(|shard| cluster.lead(GroupId::shard(shard), shard.index()))).await;
    cluster
}

/// Returns a client whose session is in the shard.
fn client(role: &str, shard: usize, nodes: &[usize]) -> Client {
    let is_there = |name: &String| crc32c::crc32c(name.as_bytes()) as usize % usize::from(SHARDS) == shard;
    Client::new(&(0..1000).map(|number| format!("{role}-{number}")).find(is_there).unwrap(), nodes)
}

/// Returns a subscriber of `jobs` in each shard.
async fn workers(cluster: &TestCluster, nodes: &[usize]) -> Vec<Client> {
    let mut workers: Vec<_> = ShardId::all(SHARDS).map(|shard| client("worker", shard.index(), nodes)).collect();
    join_all(workers.iter_mut().map(|worker| worker.subscribe(cluster, "jobs"))).await;
    workers
}

/// A job is retained, so that it needs the retained group as well as all shards.
fn job(number: u16) -> Message {
    Message { qos: QoS::ExactlyOnce, retain: true, ..message("jobs", &number.to_string()) }
}

async fn publish(cluster: &TestCluster, publisher: &mut Client, numbers: RangeInclusive<u16>) {
    for number in numbers {
        assert_eq!(publisher.publish(cluster, job(number), number).await, Published::Accepted, "{number}");
        publisher.release(cluster, number).await;
    }
}

/// Checks that each worker gets the jobs up to `last` once, in order, and nothing else.
async fn count(cluster: &TestCluster, workers: &mut [Client], last: u16) {
    let expected: Vec<String> = (1..=last).map(|number| number.to_string()).collect();
    join_all(workers.iter_mut().map(|worker| worker.take_until(cluster, expected.last().unwrap()))).await;
    for worker in workers {
        assert_eq!(worker.taken, expected);
    }
}

/// Cuts the link between nodes 0 and 1. The clients use only these two.
async fn cut_one_link(is_meta_led_by_third: bool) {
    let cluster = cluster().await;
    let mut pair = [0, 1];
    pair.sort_by_key(|ordinal| cluster.node(*ordinal).id());
    let [serving, fenced] = pair;
    cluster.lead(GroupId::META, if is_meta_led_by_third { 2 } else { serving }).await;
    cluster.lead(GroupId::RETAINED, fenced).await;
    let mut workers = workers(&cluster, &[fenced, serving]).await;
    let mut publisher = client("publisher", serving, &pair);
    publish(&cluster, &mut publisher, 1..=3).await;
    cluster.links().cut(0, 1);
    publish(&cluster, &mut publisher, 4..=6).await;
    count(&cluster, &mut workers, 6).await;
    until("one of the two is fenced", || cluster.node(0).has_lease() != cluster.node(1).has_lease()).await;
    cluster.links().heal();
    publisher.move_to(&[fenced]);
    publish(&cluster, &mut publisher, 7..=9).await;
    count(&cluster, &mut workers, 9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_go_on_while_a_node_does_not_reach_the_meta_leader() {
    Box::pin(cut_one_link(false)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_go_on_while_two_nodes_reach_only_the_meta_leader() {
    Box::pin(cut_one_link(true)).await;
}

/// Lets no call reach node 0, whose own calls are answered. The clients use the other two.
async fn cut_calls_to_one_node(meta_leader: usize) {
    let cluster = cluster().await;
    cluster.lead(GroupId::META, meta_leader).await;
    let mut workers = workers(&cluster, &[1, 2]).await;
    let mut publisher = client("publisher", 1, &[2, 1]);
    publish(&cluster, &mut publisher, 1..=3).await;
    let leases = || [0, 1, 2].map(|ordinal| cluster.node(ordinal).has_lease());
    // One after the other: two followers that lose their connections together may elect one of them.
    cluster.links().cut_calls(1, 0);
    until("a node is fenced", || leases().contains(&false)).await;
    cluster.links().cut_calls(2, 0);
    until("only the node that cannot be called is fenced", || leases() == [false, true, true]).await;
    publish(&cluster, &mut publisher, 4..=6).await;
    count(&cluster, &mut workers, 6).await;
    assert!(!cluster.node(0).has_lease(), "it stays fenced");
    cluster.links().heal();
    publisher.move_to(&[0]);
    publish(&cluster, &mut publisher, 7..=9).await;
    count(&cluster, &mut workers, 9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_go_on_while_no_node_can_call_the_meta_leader() {
    Box::pin(cut_calls_to_one_node(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_go_on_while_no_node_can_call_the_leader_of_a_shard() {
    Box::pin(cut_calls_to_one_node(1)).await;
}

/// A node that has had no lease since its start knows of no leased node, so it suspects no cut.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_gets_no_lease_hands_its_shard_over() {
    undisturbed(short_lease, async |cluster| {
        cluster.lead(SHARD, 1).await;
        cluster.stop(2).await;
        let meta = term_of(cluster, GroupId::META, 0).await;
        cluster.links().cut(0, 2);
        cluster.start(2).await;
        let handover = async {
            // The others replace a leader at once while they have not reconnected to it.
            while !cluster.node(2).leads(SHARD) {
                cluster.lead(SHARD, 2).await;
                sleep(Duration::from_secs(1)).await;
            }
            until("another node leads the shard", || (0..2).any(|other| cluster.node(other).leads(SHARD))).await;
        };
        during(cluster, &[meta], within("the handover", handover)).await?;
        assert!(!cluster.node(2).has_lease());
        cluster.admit(0, request("worker", 600)).await;
        Some(())
    })
    .await;
}

/// The other node cannot follow meta, so it would lose its lease too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_meta_leader_keeps_its_lease_if_it_cannot_call_a_node_with_a_lower_id() {
    undisturbed(short_lease, async |cluster| {
        let mut ordinals = [0, 1, 2];
        ordinals.sort_by_key(|ordinal| cluster.node(*ordinal).id());
        let [uncalled, _, leader] = ordinals;
        let term = term_of(cluster, GroupId::META, leader).await;
        cluster.all_serve().await;
        cluster.links().cut_calls(leader, uncalled);
        let leases = || [leader, uncalled].map(|ordinal| cluster.node(ordinal).has_lease());
        during(cluster, &[term], until("a node is fenced", || leases().contains(&false))).await?;
        assert_eq!(leases(), [true, false]);
        Some(())
    })
    .await;
}

/// A node with a longer lease would acknowledge publishes after the others have stopped waiting for it to learn new routes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_another_length_of_the_lease_serves_only_when_a_majority_has_that_length() {
    let mut cluster = cluster().await;
    cluster.stop(2).await;
    cluster.reconfigure(|config| config.fence.lease = Duration::from_secs(6));
    cluster.start(2).await;
    // Only time can show that it does not serve.
    let serving = tokio::time::timeout(Duration::from_secs(5), until("it serves", || cluster.node(2).has_lease()));
    serving.await.unwrap_err();
    for ordinal in [0, 1] {
        cluster.stop(ordinal).await;
    }
    for ordinal in [0, 1] {
        cluster.start(ordinal).await;
    }
    cluster.all_serve().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_that_are_each_alone_acknowledge_nothing_and_lose_nothing() {
    let cluster = cluster().await;
    let mut workers = workers(&cluster, &[1]).await;
    let mut publisher = client("publisher", 0, &[0]);
    publish(&cluster, &mut publisher, 1..=3).await;
    let session = publisher.ask(&cluster, async |session| session.clone()).await;
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        cluster.links().cut(one, other);
    }
    let unanswered = session.publish(job(4), PacketId::new(4));
    let is_closed = |ordinal| !cluster.node(ordinal).has_lease() && cluster.node(ordinal).sessions_here() == 0;
    until("all nodes have closed their clients", || (0..3).all(is_closed)).await;
    assert_eq!(unanswered.now_or_never(), None);
    for ordinal in 0..3 {
        assert!(cluster.sessions(ordinal).connect(request("late", 0)).await.is_err());
    }
    cluster.links().heal();
    publish(&cluster, &mut publisher, 4..=6).await;
    count(&cluster, &mut workers, 6).await;
}

/// Waits until the meta leader grants leases to node 0, and counts that of node 2 as over.
async fn until_node_2_is_not_leased(cluster: &TestCluster) {
    let (restarted, cut_off) = (cluster.node(0).id(), cluster.node(2).id());
    loop {
        for leader in [cluster.node(0), cluster.node(1)] {
            if leader.may_hold_lease(cut_off).await == Some(false)
                && leader.may_hold_lease(restarted).await == Some(true)
            {
                return;
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Node 2 is cut off for longer than its lease, but keeps its epoch and its clients. Meanwhile node 0 starts again, which makes it
/// forget the filters of node 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transient_session_that_outlives_a_lapse_of_its_lease_misses_nothing() {
    let lease = Duration::from_secs(3);
    let mut cluster = TestCluster::with_links(|config| {
        config.fence.lease = lease;
        config.fence.close_clients_after = Duration::from_mins(1);
    })
    .await;
    let mut subscriber = cluster.admit(2, request("subscriber", 0)).await;
    subscriber.session.subscribe(vec![filter("jobs")]).await;
    cluster.links().cut(2, 0);
    cluster.links().cut(2, 1);
    cluster.stop(0).await;
    cluster.start(0).await;
    let publish = async { cluster.admitted(0, "publisher").await.session.publish(message("jobs", "1"), None).await };
    let heal = async {
        within("node 2 is not leased any more", until_node_2_is_not_leased(&cluster)).await;
        // Node 0 learns that from its next grant, and must not serve then. Only time can show that it does not.
        sleep(lease).await;
        cluster.links().heal();
    };
    assert_eq!(tokio::join!(publish, heal).0, Published::Accepted);
    assert_eq!(receive(&mut subscriber).await.0, "1");
}

/// Node 2 leads the shard of the worker, and misses its second UNSUBSCRIBE.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_unsubscribed_before_or_during_a_split_stays_unsubscribed() {
    let cluster = cluster().await;
    let mut worker = client("worker", 2, &[0]);
    for topic in ["jobs", "before", "during"] {
        worker.subscribe(&cluster, topic).await;
    }
    worker.ask(&cluster, async |session| session.unsubscribe(vec![text("before")]).await).await;
    cluster.links().cut(2, 0);
    cluster.links().cut(2, 1);
    worker.ask(&cluster, async |session| session.unsubscribe(vec![text("during")]).await).await;
    cluster.links().heal();
    cluster.lead(GroupId::shard(ShardId::new(2)), 2).await;
    for (ordinal, number) in (0..3).zip(1..) {
        let mut publisher = client("publisher", ordinal, &[ordinal]);
        for (topic, packet) in [("before", 10), ("during", 11)] {
            publisher.publish(&cluster, message(topic, topic), packet).await;
        }
        publish(&cluster, &mut publisher, number..=number).await;
    }
    count(&cluster, &mut [worker], 3).await;
}

/// The node also leads the shard of the publisher.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_2_arrives_once_over_the_death_of_the_node_of_its_publisher() {
    let mut cluster = cluster().await;
    let mut workers = workers(&cluster, &[1]).await;
    let mut publisher = client("publisher", 0, &[0]);
    // At the death PUBREL of 1 is under way, PUBREC of 2 has not reached the client, and PUBLISH of 3 is under way.
    for number in [1, 2] {
        publisher.publish(&cluster, job(number), number).await;
    }
    let session = publisher.ask(&cluster, async |session| session.clone()).await;
    session.release(PacketId::new(1).unwrap()).now_or_never();
    session.publish(job(3), PacketId::new(3)).now_or_never();
    cluster.stop(0).await;
    publisher.move_to(&[2]);
    publisher.release(&cluster, 1).await;
    publish(&cluster, &mut publisher, 2..=4).await;
    // A packet id that was released names a new message.
    publisher.publish(&cluster, job(5), 1).await;
    count(&cluster, &mut workers, 5).await;
}

/// The node also leads the shard of the first worker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_2_arrives_once_over_the_death_of_the_node_of_its_subscriber() {
    let mut cluster = cluster().await;
    let mut workers = workers(&cluster, &[0]).await;
    let mut publisher = client("publisher", 1, &[1]);
    publish(&cluster, &mut publisher, 1..=4).await;
    // At the death 1 is complete, 2 lacks its PUBCOMP, PUBREC of 3 is under way, and 4 is not read.
    let mut last = Vec::new();
    for worker in &mut workers {
        let packet = worker.take_until(&cluster, "2").await;
        worker.pubrec(packet).await;
        last.push(worker.take_until(&cluster, "3").await);
    }
    for (worker, packet) in workers.iter_mut().zip(last) {
        worker.pubrec(packet).now_or_never();
        worker.move_to(&[2]);
    }
    cluster.stop(0).await;
    publish(&cluster, &mut publisher, 5..=6).await;
    count(&cluster, &mut workers, 6).await;
}

/// Publishers that send one job after the other at QoS 2.
#[derive(Default)]
struct Load {
    completed: Cell<usize>,
    is_over: Cell<bool>,
}

impl Load {
    /// Runs beside the faults, and checks that each worker gets each job once and in order. Returns the time of each
    /// job.
    ///
    /// Node 0 leads meta and node 1 the retained group, so jobs, deliveries and leases all need the link between the
    /// two.
    async fn run(&self, cluster: &TestCluster, faults: impl Future<Output = ()>) -> Vec<Duration> {
        join_all([cluster.lead(GroupId::META, 0), cluster.lead(GroupId::RETAINED, 1)]).await;
        let mut workers = workers(cluster, &[1]).await;
        let publishing = async {
            let streams = join_all([(0, 1), (1, 0), (2, 0)].map(|(shard, node)| self.stream(cluster, shard, node)));
            let striking = async {
                self.progress().await;
                faults.await;
                self.is_over.set(true);
            };
            let (times, ()) = tokio::join!(streams, striking);
            let last = client("closer", 0, &[0]).publish(cluster, message("jobs", "last"), 1).await;
            assert_eq!(last, Published::Accepted);
            times
        };
        let taking = join_all(workers.iter_mut().map(|worker| worker.take_until(cluster, "last")));
        let (times, _) = tokio::join!(Box::pin(publishing), taking);
        for worker in &workers {
            for (shard, of_stream) in times.iter().enumerate() {
                let prefix = format!("{shard}:");
                let taken = worker.taken.iter().filter_map(|payload| payload.strip_prefix(prefix.as_str()));
                let expected: Vec<String> = (0..of_stream.len()).map(|number| number.to_string()).collect();
                assert_eq!(taken.collect::<Vec<_>>(), expected, "jobs of the publisher in shard {shard}");
            }
        }
        times.concat()
    }

    /// All jobs have the same packet id: a PUBLISH or PUBREL that takes effect late would double or drop one.
    async fn stream(&self, cluster: &TestCluster, shard: usize, node: usize) -> Vec<Duration> {
        let (mut publisher, mut times) = (client("publisher", shard, &[node]), Vec::new());
        while !self.is_over.get() {
            let began = Instant::now();
            let next = Message { retain: true, ..message("jobs", &format!("{shard}:{}", times.len())) };
            assert_eq!(publisher.publish(cluster, next, 1).await, Published::Accepted);
            publisher.release(cluster, 1).await;
            times.push(began.elapsed());
            self.completed.set(self.completed.get() + 1);
        }
        times
    }

    /// Waits for more jobs than can be under way at a time.
    async fn progress(&self) {
        let next = self.completed.get() + 4;
        until("jobs are completed", || self.completed.get() >= next).await;
    }
}

/// Each cut loses what is on its way, and ends with a reset of the connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_2_arrives_once_and_in_order_while_a_link_flaps() {
    let (cluster, load) = (cluster().await, Load::default());
    let flapping = async {
        for down in [50, 300, 20, 1000, 100, 500, 20, 300].map(Duration::from_millis) {
            // An election may have moved the leaders to where no job needs this link.
            cluster.lead(GroupId::RETAINED, 1).await;
            cluster.links().cut(0, 1);
            sleep(down).await;
            cluster.links().heal();
            load.progress().await;
        }
    };
    let times = Box::pin(load.run(&cluster, flapping)).await;
    let held_up = times.iter().filter(|time| **time >= Duration::from_millis(250)).count();
    assert!(held_up >= 4, "the four long cuts have held up only {held_up} jobs");
}

/// Adds 200 ms to the round trips between node 0 and these nodes, for longer than a lease, with some stalls.
async fn delay_links(others: &[usize]) {
    let (cluster, load) = (cluster().await, Load::default());
    let delaying = async {
        for _ in 0..3 {
            for (each_way, lasts) in [(400, 100), (100, 1000)] {
                for other in others {
                    cluster.links().delay(0, *other, Duration::from_millis(each_way));
                }
                sleep(Duration::from_millis(lasts)).await;
            }
        }
        load.progress().await;
    };
    let times = Box::pin(load.run(&cluster, delaying)).await;
    let delayed = times.iter().filter(|time| **time >= Duration::from_millis(200)).count();
    assert!(delayed >= 3, "only {delayed} jobs were delayed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_2_arrives_once_and_in_order_over_a_link_that_is_slow_and_stalls() {
    Box::pin(delay_links(&[1])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_2_arrives_once_and_in_order_while_all_links_of_the_meta_leader_are_slow() {
    Box::pin(delay_links(&[1, 2])).await;
}

/// Both other voters have all entries, and the one with the lower id would win the tie.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_hands_its_shard_to_one_with_a_lease() {
    undisturbed(short_lease, async |cluster| {
        let mut ordinals = [0, 1, 2];
        ordinals.sort_by_key(|ordinal| cluster.node(*ordinal).id());
        let [fenced, leased, stopping] = ordinals.map(|ordinal| cluster.node(ordinal));
        let terms = [term_of(cluster, GroupId::META, ordinals[1]).await, term_of(cluster, SHARD, ordinals[2]).await];
        cluster.all_serve().await;
        cluster.links().cut(ordinals[0], ordinals[1]);
        // The SUBACK of a durable session waits until the lease has expired. That of a transient one waits for a grant, which says so.
        for expiry in [600, 0] {
            let client = cluster.admit(ordinals[2], request(&format!("client-{expiry}"), expiry)).await;
            during(cluster, &terms, within("SUBACK", client.session.subscribe(vec![filter("jobs")]))).await?;
        }
        assert!(!fenced.has_lease());
        stopping.transfer_leaders().await;
        assert_eq!(stopping.leader_of(SHARD), Some(leased.id()));
        Some(())
    })
    .await;
}
