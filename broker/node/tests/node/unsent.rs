//! QoS 0 messages that wait for a link when it ends, or that arrive on it afterwards, are counted.

use std::sync::atomic::Ordering;

use covey_codec::QoS;
use covey_contract::proto::Frame;
use covey_mqtt::session::{Message, Session};
use covey_node::peer_service;
use futures::StreamExt as _;
use futures::channel::mpsc;

use crate::one_shard::{self, SHARD, keep_clients};
use crate::shard_links::readers_of_news;
use crate::test_cluster::{message, until, within};

/// Messages of 64 KiB. Together they fit into the window of a link.
const MESSAGES: u64 = 120;
/// Most of them that a stream takes without an answer: 4 MiB, and some more. They may have arrived, so they are not counted.
const TAKEN: u64 = 70;

/// Publishes on a node while the link to the subscriber's node is cut. Node 2 leads the shard.
async fn assert_counted(publisher: usize, subscriber: usize, session_expiry: u64, readers: u64) {
    let mut cluster = one_shard::cluster(keep_clients).await;
    let _readers = readers_of_news(&cluster, subscriber, session_expiry, readers).await;
    let writer = cluster.admitted(publisher, "publisher").await;
    let news = Message { qos: QoS::AtMostOnce, ..message("news", &"x".repeat(64 << 10)) };
    cluster.links().cut(publisher, subscriber);
    for _ in 0..MESSAGES {
        writer.session.publish_unanswered(news.clone());
    }
    let counted = || cluster.counts.unreachable.load(Ordering::Relaxed);
    until("the messages are counted", || counted() >= readers * (MESSAGES - TAKEN)).await;
    assert!(counted() <= readers * MESSAGES, "{} messages are counted", counted());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_0_messages_on_their_way_to_a_shard_are_counted_when_the_link_ends() {
    Box::pin(assert_counted(1, 2, 600, 1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_0_messages_on_their_way_from_a_shard_are_counted_when_the_link_ends() {
    Box::pin(assert_counted(2, 1, 600, 1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_for_several_sessions_is_counted_for_each_when_the_link_ends() {
    Box::pin(assert_counted(2, 1, 600, 3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_0_messages_for_transient_sessions_are_counted_when_the_stream_ends() {
    Box::pin(assert_counted(2, 1, 0, 1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_qos_0_message_on_a_link_that_has_ended_is_counted_whether_or_not_the_node_leads_the_shard() {
    // `ToShard::Attach` for shard 0 and `ToShard::Qos0`, as in src/format.txt. The type is private.
    let (attach, qos0) = (b"\x00\x00\x01\x01\x00", b"\x04\x03a/b\x09publisher\x01\x03\x01\xf4\x07\x04body");
    let cluster = one_shard::cluster(keep_clients).await;
    let (follower, (link, frames)) = (cluster.nodes[1].as_ref().unwrap(), mpsc::unbounded());
    let send = |data: &'static [u8]| link.unbounded_send(Ok(Frame { data: data.into() })).unwrap();
    let mut answers = peer_service(&follower.node, follower.membership.clone()).shard(frames.boxed());
    send(attach);
    assert!(within("the end of the link", answers.next()).await.is_none());
    let counted = || cluster.counts.unreachable.load(Ordering::Relaxed);
    send(qos0);
    until("the follower has counted it", || counted() == 1).await;
    cluster.lead(SHARD, 1).await;
    // The term has begun once it admits a client.
    cluster.admitted(1, "client").await;
    send(qos0);
    until("the leader has counted it", || counted() == 2).await;
}
