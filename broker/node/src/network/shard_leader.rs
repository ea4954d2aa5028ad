//! Finds the leader of a shard, opens a link to it, and ends that link when another node leads.
//!
//! A node with a replica learns the leader from Raft. Any other node sends `Attach` to all voters at once, and takes the one that answers:
//! a node that does not lead closes the link. So a voter that is dead or silent delays nothing (docs/adr/0064-search-for-a-leader.md).

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use covey_raft::until_replaced;
use covey_types::{GroupId, NodeId, ShardId};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, once};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::Network;
use crate::channel::outgoing;
use crate::frame;
use crate::membership::{has_replica, voters_of};
use crate::shard::{Link, LinkSender, ShardDialer, ToShard};

/// Timeout of the connection to a node, and of the opening of a stream on it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before a voter is asked again.
const VOTER_PAUSE: Duration = Duration::from_millis(20);
/// Pause before each question to another member. It leads only while the voters change.
const MEMBER_PAUSE: Duration = Duration::from_millis(250);
/// Time for which a successor is sought after the pings of the leader have stopped. If it stays silent, its link ends by then.
const SUSPICION: Duration = Duration::from_secs(3);

impl ShardDialer for Network {
    fn dial(self: Arc<Self>, shard: ShardId, attach: ToShard) -> BoxFuture<'static, Option<Link>> {
        Box::pin(async move {
            let (mut leadership, mut members) = (self.raft.leadership(GroupId::shard(shard)), self.meta.changes());
            let known = *leadership.borrow_and_update();
            let has_replica = self.has_replica(shard);
            if has_replica && known.leader == Some(self.node) {
                return self.local_link(shard).filter(|link| link.to.send(attach));
            }
            let opening = async {
                if has_replica {
                    Some((known.leader?, self.remote_link(known.leader?, &attach).await?))
                } else {
                    self.search(shard, &attach, None).await
                }
            };
            let (leader, Link { to, from }) = tokio::select! {
                opened = opening => opened?,
                // Connecting to a node that is gone takes a second, and its groups have another leader long before.
                Ok(()) = leadership.changed() => return None,
                // The shard may have other voters now.
                Ok(()) = members.changed(), if !has_replica => return None,
            };
            // The connection to a node that has fallen silent lasts for seconds.
            let replaced = async move {
                tokio::select! {
                    () = until_replaced(leadership, leader, known.term) => {}
                    () = self.until_successor_answers(shard, &attach, leader) => {}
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

    /// Asks all other members but `except` until one leads the shard, and returns it with its link. `None` if there is none to ask.
    async fn search(&self, shard: ShardId, attach: &ToShard, except: Option<NodeId>) -> Option<(NodeId, Link)> {
        let roster = self.meta.roster(&self.raft);
        let (voters, _) = voters_of(GroupId::shard(shard), &roster);
        let asked = roster.nodes().filter(|node| *node != self.node && Some(*node) != except);
        let mut answers: FuturesUnordered<_> =
            asked.map(|node| self.ask_until_attached(node, voters.contains_key(&node), attach)).collect();
        answers.next().await
    }

    /// Opens links to a node until it answers as the leader. The link that it returns still has that answer.
    async fn ask_until_attached(&self, node: NodeId, is_voter: bool, attach: &ToShard) -> (NodeId, Link) {
        loop {
            if !is_voter {
                sleep(MEMBER_PAUSE).await;
            }
            if let Some(Link { to, mut from }) = self.remote_link(node, attach).await
                && let Some(answer) = from.next().await
            {
                return (node, Link { to, from: once(ready(answer)).chain(from).boxed() });
            }
            sleep(VOTER_PAUSE).await;
        }
    }

    /// Resolves when the pings of `leader` have stopped and another node answers in its place; never on a node with a replica. Lost
    /// pings alone must not end the link, because the node would send all again over a network that may be saturated.
    async fn until_successor_answers(&self, shard: ShardId, attach: &ToShard, leader: NodeId) {
        let Some(ordinal) = self.meta.state.read().member(leader).map(|member| member.ordinal) else { return };
        loop {
            // A leader that cannot be reached for pings is under suspicion too.
            drop(self.channels.ended(leader, ordinal).await);
            let successor = async {
                // Asked each time: the node may have given its replica up since it opened the link.
                if self.has_replica(shard) || self.search(shard, attach, Some(leader)).await.is_none() {
                    pending::<()>().await;
                }
            };
            if timeout(SUSPICION, successor).await.is_ok() {
                return;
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
        let frames = outgoing(frames).map(|(frame, _charge)| frame::encode(&frame));
        let opening = async { self.peer(node).await?.shard(frames).await.ok() };
        let answers = timeout(OPEN_TIMEOUT, opening).await.ok()??;
        let from = tokio_stream::StreamExt::map_while(answers, |answer| frame::receive(answer).ok());
        Some(Link { to: LinkSender::Remote(to), from: from.boxed() }).filter(|link| link.to.send(attach.clone()))
    }
}
