//! Retained writes of a former connection that arrive after those of the next one (docs/adr/0061-retained-fences.md).

use std::sync::atomic::Ordering;

use covey_codec::{PacketId, QoS};
use covey_mqtt::session::{Ended, Message, Session, Subscription};
use covey_types::GroupId;
use futures::FutureExt as _;

use crate::one_shard::{SHARD, during, keep_clients, publish, single_node, subscribe, take, term_of, undisturbed};
use crate::test_cluster::{TestCluster, delivery, filter, message, request, until};

fn retained(topic: &str, payload: &str) -> Message {
    Message { retain: true, ..message(topic, payload) }
}

/// Node 2 cannot reach the leader of the retained group, and its client moves to node 1. An empty `newer` deletes the message.
async fn move_during_a_write(cluster: &TestCluster, qos: QoS, newer: &str, disconnects: bool) -> Option<()> {
    let terms = [
        term_of(cluster, GroupId::RETAINED, 0).await,
        term_of(cluster, SHARD, 1).await,
        term_of(cluster, GroupId::META, 1).await,
    ];
    let mut watcher = cluster.admit(2, request("watcher", 0)).await;
    // A search for retained messages could outlast the cut, and find those below.
    subscribe(&watcher.session, Subscription { retain_handling: 2, ..filter("state/+") }).await;
    let former = cluster.admit(2, request("device", 0)).await;
    cluster.links().cut_calls(2, 0);
    let packet = PacketId::new(1).filter(|_| qos == QoS::ExactlyOnce);
    let late = former.session.publish(Message { qos, ..retained("state/a", "late") }, packet);
    drop(former.session.publish(retained("state/b", "other topic"), None));
    former.session.end(Ended { drop_will: disconnects, expiry: None });
    let moving = async {
        let next = cluster.admit(1, request("device", 0)).await;
        publish(&next.session, retained("state/a", newer)).await;
    };
    during(cluster, &terms, Box::pin(moving)).await?;
    cluster.links().heal();

    for expected in [newer, "late", "other topic"].into_iter().filter(|payload| disconnects || *payload != "late") {
        assert_eq!(delivery(&mut watcher).await.message.payload, expected, "a live copy");
    }
    subscribe(&watcher.session, filter("state/+")).await;
    for expected in [newer, "other topic"].into_iter().filter(|payload| !payload.is_empty()) {
        assert_eq!(take(&mut watcher).await, expected, "a retained copy");
    }
    assert!(disconnects || late.now_or_never().is_none(), "a dropped publish is acknowledged");
    assert_eq!(cluster.counts.outdated.load(Ordering::Relaxed), u64::from(!disconnects));
    Some(())
}

#[tokio::test]
async fn a_late_retained_write_does_not_replace_one_that_its_client_has_made_through_another_node() {
    for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
        Box::pin(undisturbed(keep_clients, async |cluster| move_during_a_write(cluster, qos, "newer", false).await))
            .await;
    }
}

#[tokio::test]
async fn a_late_retained_write_does_not_undo_a_deletion_by_the_next_connection() {
    Box::pin(undisturbed(keep_clients, async |cluster| {
        move_during_a_write(cluster, QoS::AtLeastOnce, "", false).await
    }))
    .await;
}

#[tokio::test]
async fn a_late_retained_publish_before_a_disconnect_is_delivered_but_not_stored() {
    Box::pin(undisturbed(keep_clients, async |cluster| {
        move_during_a_write(cluster, QoS::AtLeastOnce, "newer", true).await
    }))
    .await;
}

/// The former connection has not handled its takeover yet.
#[tokio::test]
async fn nothing_behind_a_fenced_publish_of_a_durable_session_overtakes_its_repetition() {
    let cluster = single_node().await;
    let (former, mut next) = (cluster.admitted(0, "device").await, cluster.admitted(0, "device").await);
    subscribe(&next.session, Subscription { retain_handling: 2, ..filter("state") }).await;
    publish(&next.session, retained("state", "1")).await;
    let unanswered = [retained("state", "2"), message("state", "3")];
    drop(unanswered.clone().map(|message| former.session.publish(message, None)));
    until("the write is fenced", || cluster.counts.outdated.load(Ordering::Relaxed) == 1).await;
    for message in unanswered {
        publish(&next.session, message).await;
    }
    for expected in ["1", "2", "3"] {
        assert_eq!(take(&mut next).await, expected);
    }
}
