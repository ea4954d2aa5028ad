//! One timer for the heartbeats of all groups of a node (docs/adr/0031-quiet-groups.md).
//!
//! Each engine has a timer of its own, which fires about 15 times a second. It is stopped while the node leads the group or
//! hears its leader. Heartbeats of all groups then leave at the same moment, and share their wake-ups and TCP segments.
//!
//! Invariant: on a node that does not hear a leader, the engine's timer runs again within three heartbeat intervals. Elections
//! are its work.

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

/// Sends the heartbeats of a group while this node leads it, and starts and stops the engine's timer.
async fn beat(group: &Group, start: Instant, interval: Duration) -> Result<(), Fatal<Types>> {
    let (mut ticks, server, mut has_timer) = (interval_at(start, interval), group.raft.server_metrics(), true);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let leads = server.borrow_watched().state == ServerState::Leader;
        let needs_timer = !leads && !group.heard.is_within(2 * interval);
        if std::mem::replace(&mut has_timer, needs_timer) != needs_timer {
            group.raft.runtime_config().tick(needs_timer);
        }
        if leads {
            group.raft.trigger().heartbeat().await?;
        }
    }
}
