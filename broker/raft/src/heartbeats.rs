//! One timer for the heartbeats of all groups of a node (docs/adr/0031-quiet-groups.md).
//!
//! It replaces the heartbeat timers of the engines. Heartbeats of all groups leave at the same moment, and share their wake-ups and
//! TCP segments.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::group::{Group, NodeContext};
use super::raft::Types;

/// Runs until the node stops.
pub(super) async fn run(groups: Vec<Arc<Group>>, interval: Duration, context: Arc<NodeContext>) {
    let start = Instant::now();
    // Beside each other: an engine whose queue is full must not delay the heartbeats of the others.
    let all = join_all(groups.iter().map(|group| beat(group, start, interval)));
    context.stop.run_until_cancelled(all).await;
}

/// Sends the heartbeats of a group while this node leads it.
async fn beat(group: &Group, start: Instant, interval: Duration) -> Result<(), Fatal<Types>> {
    let (mut ticks, server) = (interval_at(start, interval), group.raft.server_metrics());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let leads = server.borrow_watched().state == ServerState::Leader;
        if leads {
            group.raft.trigger().heartbeat().await?;
        }
    }
}
