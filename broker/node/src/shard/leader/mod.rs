//! The leader of a shard: takes operations from all nodes, commits them in batches, answers, delivers, publishes
//! routes and wills, and runs timers. One task per shard; its state is rebuilt in every term.

mod audit;
mod batch;
mod bodies;
mod commit;
mod context;
mod delivery;
mod expiry;
mod flow;
mod frames;
mod loads;
mod memory;
mod qos0;
mod retained;
mod routes;
mod sent;
mod shares;
mod timers;
mod turn;
mod users;
mod wills;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use covey_core::shard::Effect;
use covey_mqtt::budget::{Budget, Charge};
use covey_raft::{Leadership, Pipeline, RaftGroups};
use covey_supervise::ticks;
use covey_types::{GroupId, NodeEpoch, NodeId, ShardId};
use tokio::sync::mpsc;
use tracing::info;

pub(crate) use context::LeaderContext;
pub(crate) use loads::StoredBodies;
pub(crate) use memory::Memory;

use audit::Audit;
use batch::Batch;
use delivery::{Deliveries, Output};
use expiry::Expiry;
use flow::Pool;
use loads::Loads;
use memory::Limits;
use qos0::HeldCopies;
use retained::Readings;
use routes::Routes;
use shares::Shares;
use timers::DueSessions;
use turn::Input;
use users::UserQuota;
use wills::Wills;

use super::link::{Inbound, LinkId};
use super::wire::{FromShard, ToShard};
use crate::membership::FormatLevel;
use crate::shedding::FrameDelay;
use crate::state::{MetaReplica, ShardReplica};
use crate::turn::Turn;
use crate::usage::ClusterUsage;
use crate::window::window;

/// Longest time that acknowledgements wait for another operation before they get an entry of their own.
const ACK_MAX_DELAY: Duration = Duration::from_millis(200);
/// Pause before the leader begins again if it still leads: when Raft rejected an entry on an overloaded machine, all
/// nodes resend, which adds to the load.
const REENTRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a node that does not lead the shard checks that it still has a replica.
const UNLOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The task of one shard's leader.
pub(crate) struct Leader {
    /// Number of the shard.
    pub shard: ShardId,
    /// Commits entries, and tells whether this node leads.
    pub raft: RaftGroups,
    /// Reads message bodies that are not in memory.
    pub bodies: StoredBodies,
    /// Applied state of the shard.
    pub replica: Arc<ShardReplica>,
    /// Members, their epochs, and the routes.
    pub meta: Arc<MetaReplica>,
    /// Which operations all members can apply.
    pub format_level: FormatLevel,
    /// Memory of this node for subscriptions, queues and wills.
    pub memory: Memory,
    /// Space and memory on the other replicas.
    pub usage: Arc<ClusterUsage>,
    /// Most bytes that the shard queues for one user; `None` for any number.
    pub user_quota: Option<u64>,
    /// Callbacks into the node.
    pub context: Arc<dyn LeaderContext>,
    /// Frames of nodes, and beginnings and ends of links.
    pub inbound: mpsc::UnboundedReceiver<Inbound>,
    /// Effects of applied entries.
    pub effects: mpsc::UnboundedReceiver<Vec<Effect>>,
    /// Highest number of a route change that this process has used.
    pub order: u64,
}

/// State that the leader holds in memory during one Raft term. It is dropped when the term ends.
struct Term {
    /// Raft term.
    number: u64,
    /// Commits the entries of `batch`, none without those before it.
    pipeline: Pipeline,
    /// Format level that the shard has, or that this term has proposed.
    format_level: u32,
    /// Limits of the memory that the shard takes.
    limits: Limits,
    /// Limit of the queues of each user.
    user_quota: UserQuota,
    /// Message bodies that are being read from the disk.
    loads: Loads,
    /// Open links, from this node and from others.
    links: HashMap<LinkId, LinkState>,
    /// Operations on their way into the log.
    batch: Batch,
    /// Messages on their way to the sessions' holders.
    deliveries: Deliveries,
    /// Messages on their way to the members of shares.
    shares: Shares,
    /// Search for expired messages of offline sessions.
    expiry: Expiry,
    /// Pass over the sessions that have expired or whose will is due.
    due_sessions: DueSessions,
    /// Questions about members of shares.
    audit: Audit,
    /// Routes of the shard in meta.
    routes: Routes,
    /// Reading of retained messages for new subscriptions.
    readings: Readings,
    /// QoS 0 messages that wait behind retained messages.
    held: HeldCopies,
    /// Time for which frames wait for the leader.
    frame_delay: FrameDelay,
    /// Wills that are being published.
    wills: Wills,
    /// When the collected acknowledgements get an entry of their own; `None` if there are none.
    acknowledge_at: Option<tokio::time::Instant>,
    /// When deliveries are resumed that were postponed, of sessions and of shares; `None` if there are none.
    resume_at: Option<tokio::time::Instant>,
}

#[derive(Debug)]
struct LinkState {
    /// Sends to the node. Dropping it closes the link.
    replies: mpsc::UnboundedSender<FromShard>,
    /// Node and epoch from `Attach`; `None` before.
    node: Option<(NodeId, NodeEpoch)>,
    /// Frames that arrived before the fence was committed, in order.
    early: Vec<(ToShard, Option<Charge>)>,
    /// Counts the QoS 0 messages that the link has not taken.
    qos0_window: Budget,
    /// Counts what shares hold for the link: messages and long texts that it has not taken, and its
    /// acknowledgements that are not committed. Its members get no messages while this is exceeded.
    share_window: Budget,
    /// Counts the deliveries that the node may hold for its clients.
    pool: Pool,
}

/// The entries that an ended [`Term`] has left in flight.
///
/// A term begins with the applied state, and with its time. Raft applies all earlier entries before a new Raft term is ours, but
/// within the same one the leader has to wait for them itself.
struct Former {
    /// Raft term.
    number: u64,
    /// Has the entries.
    batch: Batch,
}

impl Former {
    /// Waits until each entry is applied or has failed, and then sets `former` to `None`. Pending if that is `None` already.
    async fn finish(former: &mut Option<Self>) {
        match former {
            Some(former) => former.batch.drain().await,
            None => std::future::pending().await,
        }
        *former = None;
    }
}

impl Leader {
    /// Leads whenever this node is the group's leader. It never returns.
    pub(crate) async fn run(mut self) {
        let mut leadership = self.raft.leadership(GroupId::shard(self.shard));
        let mut changes = self.meta.changes();
        let (mut tick, mut unload) = (ticks(Duration::from_secs(1)), ticks(UNLOAD_INTERVAL));
        let (mut term, mut former, mut turn): (Option<Term>, Option<Former>, Turn) = Default::default();
        loop {
            let now = *leadership.borrow_and_update();
            if !term.as_ref().is_some_and(|term| now.ours && term.number == now.term) {
                former = self.end(&mut term).or(former).filter(|former| former.number == now.term);
                term = (now.ours && former.is_none()).then(|| self.begin(now));
            }
            let Some(current) = &mut term else {
                tokio::select! {
                    // Links that were opened meanwhile are kept if the next term can begin.
                    biased;
                    () = Former::finish(&mut former) => {}
                    _ = leadership.changed() => {}
                    _ = self.effects.recv() => {}
                    // Dropping the sender in `Opened` closes the link: the client looks for another leader.
                    Some(inbound) = self.inbound.recv() => {
                        if let Inbound::Frame { frame, .. } = inbound {
                            self.discard(&frame);
                        }
                    }
                    // In this task, so that the state never vanishes during a term.
                    _ = unload.tick() => self.unload_if_given_up().await,
                }
                continue;
            };
            let acknowledge_at = current.acknowledge_at.filter(|_| !current.batch.is_due());
            let reports_end = current.shares.reports_end();
            let input = tokio::select! {
                _ = leadership.changed() => continue,
                Some(inbound) = self.inbound.recv() => Input::Inbound(inbound),
                Some(effects) = self.effects.recv() => Input::Effects(effects),
                completed = current.batch.next() => Input::Completed(completed),
                step = current.routes.next() => Input::Step(step),
                Some(slice) = current.readings.next(&mut turn) => Input::Slice(slice),
                Some(index) = current.held.inherit() => Input::Inherited(index),
                Some((consumer, loaded)) = current.loads.next() => Input::Loaded(consumer, loaded),
                Some(progress) = current.wills.next() => Input::Will(progress),
                Some(answer) = current.audit.answer() => Input::Audit(answer),
                _ = changes.changed() => Input::Members,
                _ = tick.tick() => Input::Tick,
                () = sleep_until(acknowledge_at) => Input::AcknowledgementsDue,
                () = sleep_until(current.resume_at) => Input::Resume,
                () = sleep_until(reports_end) => Input::ReportsEnd,
            };
            self.gather_frames(&input).await;
            if !turn.run(|| self.take_turn(current, input)).await {
                former = self.end(&mut term);
                tokio::time::sleep(REENTRY_DELAY).await;
            }
        }
    }

    /// Ends the term. All links are closed, and clients look for the new leader.
    fn end(&mut self, term: &mut Option<Term>) -> Option<Former> {
        let term = term.take()?;
        self.order = term.routes.order();
        self.replica.set_led(false);
        Some(Former { number: term.number, batch: term.batch })
    }

    fn begin(&self, leadership: Leadership) -> Term {
        info!(shard = self.shard.get(), term = leadership.term, "leading the shard");
        let (group, sharing) = (GroupId::shard(self.shard), self.sharing());
        self.replica.set_led(true);
        let state = self.replica.state.lock();
        Term {
            number: leadership.term,
            pipeline: self.raft.pipeline(group, leadership.term),
            format_level: state.format_level(),
            limits: Limits::of(&state, sharing),
            user_quota: UserQuota::of(&state),
            loads: Loads::default(),
            links: HashMap::new(),
            batch: Batch::new(state.time()),
            deliveries: Deliveries::new(&state),
            shares: Shares::new(&state),
            expiry: Expiry::default(),
            due_sessions: DueSessions::default(),
            audit: Audit::new(),
            routes: Routes::new(self.shard, leadership.term, self.order, self.meta.clone(), self.context.clone()),
            readings: Readings::default(),
            held: HeldCopies::new((state.session_count() > 0).then(|| self.context.retained_index())),
            frame_delay: FrameDelay::new(),
            wills: Wills::new(self.memory.will_part()),
            acknowledge_at: None,
            resume_at: None,
        }
    }

    fn on_inbound(&self, term: &mut Term, inbound: Inbound) {
        term.frame_delay.note_taken();
        match inbound {
            Inbound::Opened { link, replies } => {
                let (qos0_window, share_window) = (window(), window());
                let pool = self.memory.pool(self.format_level.clone());
                let state = LinkState { replies, node: None, early: Vec::new(), qos0_window, share_window, pool };
                term.links.insert(link, state);
            }
            Inbound::Closed { link } => {
                drop_link(term, link);
            }
            Inbound::Frame { link, frame, charge } => {
                let serving = term.routes.is_serving();
                match term.links.get_mut(&link) {
                    Some(state) if !serving => state.early.push((frame, charge)),
                    Some(_) => self.on_frame(term, link, frame),
                    None => self.discard(&frame),
                }
            }
        }
    }

    /// Drops a frame of a link that has ended. Its node sends it again, unless it is a QoS 0 message.
    fn discard(&self, frame: &ToShard) {
        if matches!(frame, ToShard::Qos0 { .. }) {
            self.context.on_unreachable();
        }
    }
}

/// Sets the time at which acknowledgements get an entry of their own, if there are any.
fn note_acknowledged(term: &mut Term) {
    if term.acknowledge_at.is_none() && term.deliveries.has_acknowledged() {
        term.acknowledge_at = Some(tokio::time::Instant::now() + ACK_MAX_DELAY);
    }
}

fn send(term: &mut Term, link: LinkId, frame: FromShard) {
    let gone = term.links.get(&link).is_some_and(|state| state.replies.send(frame).is_err());
    if gone {
        drop_link(term, link);
    }
}

fn drop_link(term: &mut Term, link: LinkId) {
    term.links.remove(&link);
    term.batch.drop_messages_of(link);
    term.deliveries.drop_link(link);
    term.shares.drop_link(link);
}

fn send_all(term: &mut Term, output: Vec<Output>) {
    for (link, frame) in output {
        send(term, link, frame);
    }
}

async fn sleep_until(when: Option<tokio::time::Instant>) {
    match when {
        Some(when) => tokio::time::sleep_until(when).await,
        None => std::future::pending().await,
    }
}
