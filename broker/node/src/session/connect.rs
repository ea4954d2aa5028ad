//! CONNECT: a session is claimed in its shard and registered on this node.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_codec::topic::is_shared;
use covey_contract::log_limited;
use covey_contract::rate::{NAME_BYTES, cut};
use covey_core::shard::{Claim, Claimed, End, Operation, Outcome, Will};
use covey_mqtt::budget::{Backlog, Budget};
use covey_mqtt::events;
use covey_mqtt::scheduler::{Scheduler, let_others_pass};
use covey_mqtt::session::{Close, ConnectRequest, Connected, Ended, Message, Session as _, Sessions};
use covey_types::{ConnectionId, NodeEpoch};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tracing::{debug, info};

use super::context::SessionContext;
use super::inflight::Inflight;
use super::local::{LocalSession, SessionState};
use super::node_session::NodeSession;
use super::unanswered::Unanswered;
use super::will_wait::WillTopic;
use crate::clock::whole_seconds;
use crate::lease::EpochOver;
use crate::publish::{WillAuthor, message};
use crate::shard::HeldSession;
use crate::transient::TransientSession;

/// Time that a CONNECT waits for its shard and for meta.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// The part of it in which it may wait for earlier CONNECTs with its client id. A later claim would only close their connection.
const TURN_TIMEOUT: Duration = Duration::from_secs(4);
/// Time that it waits for meta and for a lease at least. On a busy node its claim may be committed long before it runs again.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a CONNECT gives the former connection of its client no further turn. That one may never stop sending.
const FORMER_PATIENCE: Duration = Duration::from_secs(1);
/// Pause between two looks at that connection.
const FORMER_INTERVAL: Duration = Duration::from_millis(2);

/// The node's sessions, as connections use them.
#[derive(Debug, Clone)]
pub struct NodeSessions(Arc<SessionContext>);

impl Sessions for NodeSessions {
    type Session = NodeSession;

    fn is_serving(&self) -> bool {
        self.0.lease.valid_epoch().is_some() && !self.0.tasks.shutdown().is_cancelled()
    }

    fn scheduler(&self) -> &Scheduler {
        self.0.tasks.scheduler()
    }

    fn highest_access_revision(&self) -> impl Future<Output = u64> + Send {
        self.0.access_revisions.highest_of_others()
    }

    async fn connect(&self, request: ConnectRequest) -> Result<Connected<NodeSession>, ReasonCode> {
        let context = &self.0;
        let Some(epoch) = context.lease.valid_epoch() else { return Err(ReasonCode::ServerUnavailable) };
        let until = Instant::now() + CLAIM_TIMEOUT;
        let answered = self.claim(&request, epoch, until).await;
        let client_id = || cut(&request.client_id, NAME_BYTES);
        let user = || cut(&request.principal, NAME_BYTES);
        let (connection, claimed) = match answered {
            Some((connection, Outcome::Claimed(claimed))) => (connection, claimed),
            Some((_, Outcome::WrongPrincipal)) => {
                log_limited!(
                    INFO,
                    client_id = client_id(),
                    user = user(),
                    "refused: the session belongs to another user"
                );
                return Err(ReasonCode::ClientIdentifierNotValid);
            }
            Some((_, Outcome::Known(false))) => {
                log_limited!(
                    INFO,
                    client_id = client_id(),
                    user = user(),
                    "refused: the user has sessions.maxPerUser sessions, the session or its will does not fit into memory, or \
                     a volume with its shard is nearly full"
                );
                return Err(ReasonCode::QuotaExceeded);
            }
            Some(_) => {
                debug!(client_id = client_id(), "refused: the claim was overtaken, or the node's epoch has ended");
                return Err(ReasonCode::ServerUnavailable);
            }
            None => {
                debug!(client_id = client_id(), "refused: the session's shard did not answer in time");
                return Err(ReasonCode::ServerUnavailable);
            }
        };
        if claimed.missed > 0 {
            info!(client_id = client_id(), missed = claimed.missed, "the session's full queue missed messages");
        }
        let connected = self.open(&request, &claimed, epoch, connection);
        let session = &connected.session;
        let is_ready = async {
            // The messages and the will of the former connection may have been stored as hints before the claim was answered.
            context.handoff.barrier(epoch).await;
            context.lease.until_valid(epoch).await
        };
        match timeout_at(until.max(Instant::now() + BARRIER_TIMEOUT), is_ready).await {
            Ok(Ok(())) => {
                // Shares open last. Otherwise they would assign messages to a connection that cannot deliver them yet.
                context.open_shares(&session.local);
                return Ok(connected);
            }
            // `open` may have registered the session in the next epoch, and no connection will end it.
            Ok(Err(EpochOver)) => session.shard().let_go(&session.local.client, session.local.owner),
            Err(_) => {
                debug!(client_id = client_id(), "refused: this node has no lease, or has not caught up with meta");
                session.end(Ended::refused(claimed.present));
            }
        }
        Err(ReasonCode::ServerUnavailable)
    }
}

impl NodeSessions {
    pub(crate) fn new(context: SessionContext) -> Self {
        Self(Arc::new(context))
    }

    /// Returns the publishes that wait for their acknowledgement.
    pub(crate) fn unanswered(&self) -> &Unanswered {
        &self.0.unanswered
    }

    /// Waits for the work that outlives its connection: ends with a will or a new expiry, until they are committed, and
    /// changes of durable subscriptions.
    pub(crate) async fn finish_deferred_ends(&self) {
        self.0.deferred_ends.close();
        self.0.deferred_ends.wait().await;
    }

    /// Returns the budget of all connections.
    pub(crate) fn budget(&self) -> &Budget {
        self.0.overdraft.node()
    }

    /// Commits a claim, and returns its connection and its outcome. Returns `None` if the shard did not answer in time; a
    /// claim that is committed nevertheless is ended.
    async fn claim(
        &self,
        request: &ConnectRequest,
        epoch: NodeEpoch,
        until: Instant,
    ) -> Option<(ConnectionId, Outcome)> {
        let shard = self.0.shard_client_of(&request.client_id).clone();
        let in_turn = async {
            let turn = shard.turn_to_claim(&request.principal, &request.client_id).await;
            self.0.format_level.until_known().await;
            self.let_former_connection_finish(&request.client_id).await;
            turn
        };
        let turn = tokio::time::timeout(TURN_TIMEOUT, in_turn).await;
        let turn = turn.ok().filter(|_| self.0.lease.epoch() == Some(epoch) && Instant::now() < until)?;
        let client: Box<str> = request.client_id.as_str().into();
        let will = request.will.as_ref().map(|will| will_of(will, request));
        let claim = |connection| Claim {
            client: client.clone(),
            principal: request.principal.as_ref().into(),
            node: self.0.node,
            epoch,
            connection,
            clean_start: request.clean_start,
            expiry: whole_seconds(request.expiry),
            will,
            limits: self.0.limits(),
        };
        let mut pending = shard.claim(claim, &self.0.connections, until, turn);
        let (holder, answered) = (pending.holder, timeout_at(until, &mut pending.answer).await);
        if let Ok(Ok(outcome)) = answered {
            return Some((holder.connection, outcome));
        }
        // At once, or the client's next attempt would make the will of this one due.
        let is_withdrawn = shard.withdraw(client.clone(), &pending);
        if !is_withdrawn && answered.is_err() {
            self.0.tasks.spawn("late claim", async move {
                if let Ok(Outcome::Claimed(claimed)) = pending.answer.await {
                    drop(shard.call(Operation::End(End::of_refused(client, claimed.owner, claimed.present))));
                }
            });
        }
        None
    }

    /// Gives a connection with this client id the turns that it needs for its packets. The last one may be a DISCONNECT, which drops its
    /// will ([MQTT-3.14.4-3]).
    async fn let_former_connection_finish(&self, client: &str) {
        let began = Instant::now();
        while let Some(former) = self.0.registry.backlog_of(client) {
            // Before a turn it does not know of new packets.
            let_others_pass().await;
            if !former.is_busy() || began.elapsed() >= FORMER_PATIENCE {
                return;
            }
            tokio::time::sleep(FORMER_INTERVAL).await;
        }
    }

    /// Registers a session whose claim is committed and returns it for the connection.
    fn open(
        &self,
        request: &ConnectRequest,
        claimed: &Claimed,
        epoch: NodeEpoch,
        connection: ConnectionId,
    ) -> Connected<NodeSession> {
        let context = &self.0;
        let (events, receiver) = events::channel();
        let backlog = Backlog::new(context.overdraft.clone(), &request.principal);
        let state = if claimed.durable {
            SessionState::Durable(Inflight::default())
        } else {
            SessionState::Transient(TransientSession::new(connection, request.receive_maximum, backlog.records()))
        };
        let client: Box<str> = request.client_id.as_str().into();
        let local = Arc::new(LocalSession {
            client: client.clone(),
            principal: request.principal.clone(),
            is_in_document: request.access_revision.is_some(),
            is_durable: claimed.durable,
            owner: claimed.owner,
            epoch,
            connection,
            version: request.version,
            receive_maximum: request.receive_maximum,
            will_topic: request.will.as_ref().map(|will| WillTopic::of(&will.topic)),
            events,
            state: Mutex::new(state),
            taken: Notify::new(),
            shares: OnceLock::new(),
            backlog,
        });
        claimed.filters.iter().filter(|filter| is_shared(filter)).for_each(|share| local.shares().join(share));
        context.registry.insert(local.clone());
        if !context.lease.is_valid(epoch) && context.lease.epoch() != Some(epoch) {
            context.registry.evict(&local, Close::Fenced);
        }
        let window = request.receive_maximum;
        if !context.shard_client_of(&client).hold(HeldSession { client, owner: claimed.owner, window }) {
            // The registry does not know the later connection if that was taken over as well.
            context.registry.evict(&local, Close::TakenOver);
        }
        Connected {
            session_present: claimed.present,
            missed: claimed.missed,
            filters: claimed.filters.iter().map(|filter| message::text(filter)).collect(),
            backlog: local.backlog.clone(),
            session: NodeSession { context: context.clone(), local, queue: Arc::default() },
            events: receiver,
        }
    }
}

fn will_of(will: &Message, request: &ConnectRequest) -> Will {
    let mut body = message::encode(will);
    if let Some(revision) = request.access_revision {
        body = WillAuthor { revision, username: &request.principal, client_id: &request.client_id }.append_to(&body);
    }
    Will {
        topic: will.topic.as_str().into(),
        qos: will.qos,
        retain: will.retain,
        delay: whole_seconds(request.will_delay),
        body,
    }
}
