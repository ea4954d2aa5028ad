//! Finds the leader of a shard, opens a link to it, and ends that link when another node leads.
//!
//! A node sends `Attach` to all members at once, and takes the one that answers: a node that does not lead closes the link. So a member
//! that is dead or silent delays nothing (docs/adr/0064-search-for-a-leader.md). While the voters change, any member can lead, and a
//! replica can name an outdated leader.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use covey_raft::{Purpose, until_replaced};
use covey_types::{GroupId, NodeId, ShardId};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, once};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::Network;
use crate::frame;
use crate::membership::has_replica;
use crate::shard::{Link, LinkSender, ShardDialer, ToShard};

/// Timeout of the connection to a node, and of the opening of a stream on it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a node with a replica asks only the leader that it follows. A deposed leader might answer sooner.
const HEAD_START: Duration = Duration::from_millis(100);
/// Shortest pause before a member is asked again.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Longest such pause.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Between these, the pause is the time that the search has taken, divided by this.
const PAUSE_DIVISOR: u32 = 16;
/// Shortest time for which a successor is sought after the pings of the leader have stopped.
const SUCCESSOR_SEARCH: Duration = Duration::from_secs(3);

impl ShardDialer for Network {
    fn dial(self: Arc<Self>, shard: ShardId, attach: ToShard) -> BoxFuture<'static, Option<Link>> {
        Box::pin(async move {
            let (mut leadership, mut members) = (self.raft.leadership(GroupId::shard(shard)), self.meta.changes());
            let known = *leadership.borrow_and_update();
            if known.ours {
                return self.local_link(shard).filter(|link| link.to.send(attach));
            }
            let followed = known.leader.filter(|leader| *leader != self.node && self.has_replica(shard));
            let (leader, Link { to, from }) = tokio::select! {
                found = self.find(&attach, followed) => found?,
                // This node may lead now.
                Ok(()) = leadership.changed() => return None,
                Ok(()) = members.changed() => return None,
            };
            // The connection to a node that has fallen silent lasts for seconds.
            let replaced = async move {
                tokio::select! {
                    () = until_replaced(leadership, leader, known) => {}
                    () = self.until_successor_answers(&attach, leader) => {}
                }
            };
            Some(Link { to, from: from.take_until(replaced).boxed() })
        })
    }
}

impl Network {
    fn has_replica(&self, shard: ShardId) -> bool {
        has_replica(&self.raft, self.node, GroupId::shard(shard), &self.meta.roster(&self.raft))
    }

    /// Like [`search`](Self::search) among all members, with a [`HEAD_START`] for `followed`.
    async fn find(&self, attach: &ToShard, followed: Option<NodeId>) -> Option<(NodeId, Link)> {
        let Some(leader) = followed else { return self.search(attach, None).await };
        tokio::select! {
            found = self.ask_until_attached(leader, attach) => Some(found),
            Some(found) = sleep(HEAD_START).then(|()| self.search(attach, followed)) => Some(found),
        }
    }

    /// Asks all other members but `except` until one leads the shard, and returns it with its link. `None` if there is none to ask.
    async fn search(&self, attach: &ToShard, except: Option<NodeId>) -> Option<(NodeId, Link)> {
        let roster = self.meta.roster(&self.raft);
        let asked = roster.nodes().filter(|node| *node != self.node && Some(*node) != except);
        let mut answers: FuturesUnordered<_> = asked.map(|node| self.ask_until_attached(node, attach)).collect();
        answers.next().await
    }

    /// Opens links to a node until it answers as the leader. The link that it returns still has that answer.
    async fn ask_until_attached(&self, node: NodeId, attach: &ToShard) -> (NodeId, Link) {
        let began = Instant::now();
        loop {
            if let Some(Link { to, mut from }) = self.remote_link(node, attach).await
                && let Some(answer) = from.next().await
            {
                return (node, Link { to, from: once(ready(answer)).chain(from).boxed() });
            }
            sleep((began.elapsed() / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }

    /// Resolves when the pings of `leader` have stopped and another node answers in its place. Lost
    /// pings alone must not end the link, because the node would send all again over a network that may be saturated.
    async fn until_successor_answers(&self, attach: &ToShard, leader: NodeId) {
        let Some(ordinal) = self.meta.state.read().member(leader).map(|member| member.ordinal) else { return };
        loop {
            // A leader that cannot be reached for pings is under suspicion too.
            drop(self.channels.ended(leader, ordinal).await);
            // The search goes on meanwhile, since connecting to a silent node takes a second.
            let reached = async {
                sleep(SUCCESSOR_SEARCH).await;
                while self.channels.channel(leader, ordinal, Purpose::Watch).await.is_err() {
                    sleep(SUCCESSOR_SEARCH).await;
                }
            };
            tokio::select! {
                Some(_) = self.search(attach, Some(leader)) => return,
                () = reached => {}
            }
        }
    }

    fn local_link(&self, shard: ShardId) -> Option<Link> {
        let (replies, from) = mpsc::unbounded_channel();
        let end = self.link_to_leader(shard, replies)?;
        Some(Link { to: LinkSender::Local(Arc::new(end)), from: UnboundedReceiverStream::new(from).boxed() })
    }

    /// Opens a link to another node and sends `attach` on it; `None` if the node is not reached.
    async fn remote_link(&self, node: NodeId, attach: &ToShard) -> Option<Link> {
        let (to, frames) = mpsc::unbounded_channel();
        let frames = self.frames_of(frames, |(frame, _)| matches!(frame, ToShard::Qos0 { .. }).into());
        let frames = frames.map(|(frame, _charge)| frame::encode(&frame));
        let opening = async { self.peer(node).await?.shard(frames).await.ok() };
        let answers = timeout(OPEN_TIMEOUT, opening).await.ok()??;
        let from = tokio_stream::StreamExt::map_while(answers, |answer| frame::receive(answer).ok());
        Some(Link { to: LinkSender::Remote(to), from: from.boxed() }).filter(|link| link.to.send(attach.clone()))
    }
}
