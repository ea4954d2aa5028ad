//! How long the next CONNECT of a device waits for the receivers of its will.
//!
//! A will can be far back in a stream, behind the wills of a whole fleet. The device's `online` may take another stream, so it must
//! wait while that backlog shrinks. It must not wait for a receiver on a node that has died.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use covey_core::topic::Name;

use crate::shard::ShardClient;
use crate::transient::Peers;

/// Time without any answer after which the receivers count as stalled.
const RECEIPT_PATIENCE: Duration = Duration::from_secs(1);

/// Resolves when the streams on which a will was just sent have stalled, or at once if no stream is open to a node whose transient
/// sessions subscribe to the topic. After the death of a node, all its devices would otherwise wait for a subscriber that was on it too.
/// `shards` are the clients of the shards to which it was sent.
pub(crate) async fn allow_for_receipts(peers: &Peers, shards: &[Arc<ShardClient>], topic: &str) {
    let Ok(peers) = Name::borrowed(topic).map(|name| peers.wanting(&name)) else { return };
    if peers.iter().all(|(peer, _)| peer.is_linked()) {
        let of_peers = || peers.iter().map(|(peer, _)| peer.unanswered_numbers());
        until_stalled(|| of_peers().chain(shards.iter().map(|shard| shard.unanswered_numbers()))).await;
    }
}

/// Resolves after [`RECEIPT_PATIENCE`] without an answer to a message that is unanswered now. `streams` returns the numbers of the
/// unanswered messages of each stream.
async fn until_stalled<I: Iterator<Item = Range<u64>>>(streams: impl Fn() -> I) {
    let mut awaited: Vec<_> = streams().collect();
    loop {
        tokio::time::sleep(RECEIPT_PATIENCE).await;
        let mut has_progress = false;
        for (awaited, unanswered) in awaited.iter_mut().zip(streams()) {
            // The numbers begin again with a new epoch.
            let start = unanswered.start.min(awaited.end).max(awaited.start);
            has_progress |= std::mem::replace(&mut awaited.start, start) < start;
        }
        if !has_progress {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Returns the seconds of the wait for streams whose unanswered numbers depend on the seconds so far.
    async fn seconds_for<const N: usize>(streams: impl Fn(u64) -> [Range<u64>; N]) -> u64 {
        let began = Instant::now();
        until_stalled(|| streams(began.elapsed().as_secs()).into_iter()).await;
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_lasts_while_earlier_messages_are_answered_and_not_for_later_ones() {
        assert_eq!(seconds_for(|_| [1..100, 7..7]).await, 1, "no answer");
        assert_eq!(seconds_for(|second| [1..100, 7 + second..7 + second]).await, 1, "only later messages");
        assert_eq!(seconds_for(|second| [1 + second.min(3)..100, 7..7]).await, 4, "a backlog, and then a stall");
        assert_eq!(seconds_for(|second| [1..100, second..5 + second]).await, 6, "a backlog beside a stall");
        let restarted = |second| if second < 2 { 900..900 } else { 1..1 };
        assert_eq!(seconds_for(|second| [restarted(second), second.min(5)..5]).await, 6, "a backlog beside a restart");
    }
}
