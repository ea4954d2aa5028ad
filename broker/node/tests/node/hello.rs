//! Repeated hellos on one connection, with the test as the other node.

use std::time::Duration;

use covey_contract::proto::{Frame, HelloReply, HelloRequest};
use covey_peer::Pool;
use covey_raft::Purpose;
use covey_types::Ordinal;
use futures::FutureExt as _;
use tonic::Code;

use crate::test_cluster::{TestCluster, within};

/// Says hello as each of these starts of one disk, and returns whether a call was served after it. Returns `None` if a stall
/// breaks the connection.
async fn served_after(pool: &Pool, starts: [u64; 3]) -> Option<Vec<bool>> {
    let peer = pool.channel(None, Ordinal::new(0), Purpose::Data).await.ok()?;
    let mut served = Vec::new();
    for incarnation in starts {
        peer.hello(HelloRequest { node_id: 99, ordinal: 1, incarnation, ..HelloRequest::default() }).await.ok()?;
        match peer.renew(Frame::default()).await {
            Ok(_) => served.push(true),
            Err(status) if status.code() == Code::FailedPrecondition => served.push(false),
            Err(_) => return None,
        }
    }
    Some(served)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_are_served_only_while_the_last_hello_of_their_connection_was_accepted() {
    // A node of a formed cluster forgets the disks of those that are not members.
    let cluster = TestCluster::fresh(1).await;
    let peers = cluster.node(0).config().peers.clone();
    let pool = Pool::new(cluster.tls(), peers, &cluster.node(0).config().raft, |_, _| {
        async { Ok(HelloReply::default()) }.boxed()
    });
    let asking = async {
        loop {
            match served_after(&pool, [2, 1, 2]).await {
                Some(served) => return served,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    assert_eq!(within("a connection lasts", Box::pin(asking)).await, [true, false, true]);
}
