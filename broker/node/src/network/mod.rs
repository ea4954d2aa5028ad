//! Requests and streams to other nodes: to the leaders of shards, to the meta leader and to nodes with transient
//! sessions.

mod shard_leader;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use covey_contract::proto::{AwaitRouteRequest, Frame};
use covey_raft::{Channels, Purpose, RaftGroups, unless_replaced};
use covey_rpc::Client;
use covey_types::{GroupId, Knob, NodeId, ShardId};
use futures::future::{BoxFuture, join_all};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::Observer;
use crate::channel::outgoing_or;
use crate::frame;
use crate::lease::{Grant, Renewal, Report, Request};
use crate::shard::{FromShard, Inbound, LeaderEnd, LinkId};
use crate::state::MetaReplica;
use crate::transient::{self, PeerDialer, Stream};

/// Most calls that wait for a route at the meta leader. Each change of routes makes one, and all of them wait for the lease of a dead node. They
/// must not use up the calls of their connection, which also carries the renewals.
const MAX_ROUTE_CALLS: Knob = Knob::new(256, 1);

/// The report of each other member; `None` for one that was not reached.
pub(crate) type Reports = BTreeMap<NodeId, Option<Report>>;

/// Reaches the services of other nodes, and the same services of this one.
pub(crate) struct Network {
    /// This node.
    node: NodeId,
    /// The Raft groups: their leaders and members.
    raft: RaftGroups,
    /// Ordinals of the members.
    meta: Arc<MetaReplica>,
    /// Connections to other nodes.
    channels: Arc<dyn Channels>,
    /// Inputs of the leader tasks of this node, by shard number.
    leaders: Vec<mpsc::UnboundedSender<Inbound>>,
    /// Input of the lease grantor, which answers while this node leads meta.
    grantor: mpsc::Sender<Request>,
    /// Number of the next link.
    links: AtomicU64,
    /// Set when another node asks this one for a lease or forwards a command.
    is_called: AtomicBool,
    /// Has [`MAX_ROUTE_CALLS`] permits.
    route_calls: Semaphore,
    /// Counts the QoS 0 messages that a stream has not taken.
    observer: Arc<dyn Observer>,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Network").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Network {
    pub(crate) fn new(
        node: NodeId,
        raft: RaftGroups,
        meta: Arc<MetaReplica>,
        channels: Arc<dyn Channels>,
        leaders: Vec<mpsc::UnboundedSender<Inbound>>,
        grantor: mpsc::Sender<Request>,
        observer: Arc<dyn Observer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node,
            raft,
            meta,
            channels,
            leaders,
            grantor,
            links: AtomicU64::new(1),
            is_called: AtomicBool::new(false),
            route_calls: Semaphore::new(MAX_ROUTE_CALLS.get()),
            observer,
        })
    }

    /// Returns the frames of a channel for a stream to another node. QoS 0 messages are not sent again, so those that are left at
    /// its end count as dropped.
    pub(crate) fn frames_of<T, F: Fn(&T) -> usize>(
        &self,
        channel: mpsc::UnboundedReceiver<T>,
        qos0_messages: F,
    ) -> impl futures::Stream<Item = T> + use<T, F> {
        let observer = self.observer.clone();
        outgoing_or(channel, move |frame| (0..qos0_messages(&frame)).for_each(|_| observer.dropped_unreachable()))
    }

    /// Notes that another node has asked this one for a lease, or has forwarded a command such as its request for an epoch.
    pub(crate) fn note_called(&self) {
        self.is_called.store(true, Ordering::Relaxed);
    }

    /// Returns whether there was such a call since this was last asked.
    pub(crate) fn take_called(&self) -> bool {
        self.is_called.swap(false, Ordering::Relaxed)
    }

    /// Returns a client of the node's peer service, over the connection for data; `None` if the node is not a member
    /// or not reachable.
    async fn peer(&self, node: NodeId) -> Option<Client> {
        let ordinal = self.meta.state.read().member(node)?.ordinal;
        self.channels.channel(node, ordinal, Purpose::Data).await.ok()
    }

    /// Asks the lease grantor of this node; `None` if this node does not lead meta or has no majority.
    pub(crate) async fn ask_grantor<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Option<T> {
        let (answer, receiver) = oneshot::channel();
        self.grantor.send(request(answer)).await.ok()?;
        receiver.await.ok()
    }

    /// Asks the meta leader, on this node or another one, for a lease. Returns `None` if there is no answer.
    pub(crate) async fn renew(&self, renewal: Renewal) -> Option<Grant> {
        let leadership = self.raft.leadership(GroupId::META);
        let known = *leadership.borrow();
        let leader = known.leader?;
        if leader == self.node {
            return self.ask_grantor(|answer| Request::Renew(renewal, answer)).await;
        }
        let asked = async { self.peer(leader).await?.renew(frame::encode(&renewal)).await.ok() };
        // While renewals are unanswered, the holder would not ask the next leader before its next tick.
        frame::decode(&unless_replaced(leadership, leader, known, asked).await??).ok()
    }

    /// Asks all other members for their reports. A member that does not answer within `timeout` has `None`.
    pub(crate) async fn reports(&self, timeout: Duration) -> Reports {
        let others: Vec<NodeId> = self.meta.roster(&self.raft).nodes().filter(|node| *node != self.node).collect();
        self.reports_of(others, timeout).await
    }

    /// Asks only these members.
    pub(crate) async fn reports_of(&self, others: Vec<NodeId>, timeout: Duration) -> Reports {
        let ask = |node| async move { (node, tokio::time::timeout(timeout, self.report(node)).await.ok().flatten()) };
        join_all(others.into_iter().map(ask)).await.into_iter().collect()
    }

    async fn report(&self, node: NodeId) -> Option<Report> {
        match self.peer(node).await?.renew(Frame::default()).await {
            Ok(answer) => frame::decode(&answer).ok(),
            // A version without reports takes the question for an unreadable renewal. It was reached nevertheless.
            Err(status) => (status.code() == tonic::Code::InvalidArgument).then(Report::default),
        }
    }

    /// Asks the meta leader once to wait until every leased node has applied meta up to the index. Returns `false`
    /// without a confirmation within `timeout`, or once another node leads.
    pub(crate) async fn await_route(&self, index: u64, timeout: Duration) -> bool {
        let leadership = self.raft.leadership(GroupId::META);
        let known = *leadership.borrow();
        let Some(leader) = known.leader else { return false };
        let asked = async {
            if leader == self.node {
                return self.ask_grantor(|answer| Request::AwaitRoute(index, answer)).await;
            }
            let _permit = self.route_calls.acquire().await.ok()?;
            self.peer(leader).await?.await_route(AwaitRouteRequest { index }).await.ok().map(|_| ())
        };
        // A leader that lost its majority does not answer.
        let answer = tokio::time::timeout(timeout, unless_replaced(leadership, leader, known, asked)).await;
        matches!(answer, Ok(Some(Some(()))))
    }

    fn next_link(&self) -> LinkId {
        self.links.fetch_add(1, Ordering::Relaxed)
    }

    /// Opens a link to the leader of the shard on this node. The leader drops `replies` if it does not lead. Returns
    /// `None` if there is no such shard.
    pub(crate) fn link_to_leader(
        &self,
        shard: ShardId,
        replies: mpsc::UnboundedSender<FromShard>,
    ) -> Option<LeaderEnd> {
        let leader = self.leaders.get(shard.index())?.clone();
        LeaderEnd::open(self.next_link(), leader, replies)
    }
}

impl PeerDialer for Network {
    fn dial(&self, node: NodeId) -> BoxFuture<'_, Option<Stream>> {
        Box::pin(async move {
            let peer = self.peer(node).await?;
            let (to, frames) = mpsc::unbounded_channel::<Frame>();
            let from = peer.transient(self.frames_of(frames, |frame| transient::is_qos0(frame).into())).await.ok()?;
            Some(Stream { to, from })
        })
    }
}
