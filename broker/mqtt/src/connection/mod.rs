//! One client's connection: the protocols MQTT 5 and MQTT 3.1.1 between a byte stream and a
//! [`Session`](crate::session::Session).
//!
//! The listener runs [`serve`] in one task per socket; that task spawns no other. Invariants:
//!
//! - Packets of a client are handled in the order in which they arrive.
//! - Acknowledgements are sent in the order of their PUBLISH.
//! - Work of the session starts when its packet is read and is not awaited in line, so a delayed acknowledgement stops
//!   neither the client's own acknowledgements nor its pings.
//! - Every buffer and queue that a client can grow has a bound.
//!
//! ```text
//! socket -> Input -> on_packet --(calls)--> Session --(futures)--> Replies -> Output -> socket
//!                                  Session --(Event)-----------> on_event -> Output
//!
//! handshake --CONNECT accepted--> Connection --Ending--> closed
//!          \--Refusal--> closed
//! ```
//!
//! Each turn of the loop handles one event, then what else is ready, up to a number of packets, and then writes once.

mod accepts;
mod aliases;
mod arrival;
mod auth;
mod checks;
mod close;
mod connack;
mod deadlines;
mod deliveries;
mod denials;
mod drain;
mod filters;
mod flapping;
mod forwarded;
mod goodbye;
mod guard;
mod handshake;
mod inbound;
mod keep_alive;
mod limits;
mod memory;
mod meter;
mod open;
mod outbound;
mod owned;
mod pace;
mod packet_ids;
mod quota;
mod refusals;
mod replies;
mod rest;
mod resume;
mod rules;
mod shared_rate;
mod slots;
mod subscribe;
#[cfg(test)]
mod tests;
mod wire;

use std::net::IpAddr;
use std::sync::Arc;

use covey_contract::config::Listener;
use covey_supervise::caught;
use futures::future::OptionFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tracing::{Instrument, Span, error, info_span};

pub use arrival::ClientCount;
pub(crate) use arrival::{Arrival, Places};
pub use close::{Closed, Rejected};
pub use drain::Drain;
pub use guard::{AuthRequest, AuthStep, Denial, Denied, Guard, Observer, Principal};
pub use limits::Limits;
pub use meter::{UserRate, UserRates};

use self::arrival::CountedClient;
use self::close::Ending;
use self::flapping::Detector;
use self::meter::Meters;
use self::open::Connection;
use self::quota::Accounts;
use self::refusals::{RefusalLog, for_log};
use self::slots::{Slots, permits};
use crate::eviction::{Eviction, Footprint};
use crate::listener::SendBuffers;
use crate::scheduler::{Class, Scheduler};
use crate::session::Sessions;

/// State shared by the connections of a listener.
pub struct Context<N, G> {
    /// The node.
    sessions: Arc<N>,
    /// Access control.
    guard: Arc<G>,
    /// Counters.
    observer: Arc<dyn Observer>,
    /// Bounds of each connection.
    limits: Limits,
    /// Clients that may still connect.
    slots: Arc<Slots>,
    /// One permit per byte that CONNECTs of clients that are not admitted may still occupy.
    connect_bytes: Arc<Semaphore>,
    /// Unsent bytes that the kernel holds for clients that are behind.
    send_buffers: Arc<SendBuffers>,
    /// Closes connections while the process is short of memory.
    eviction: Eviction,
    /// The places of sockets whose clients are not admitted.
    places: Places,
    /// The rates of users, of addresses and of the listener.
    meters: Meters,
    /// Recent connections by client; `None` if flapping is not detected.
    flapping: Option<Arc<Detector>>,
    /// What users with quotas take of the node.
    accounts: Arc<Accounts>,
    /// Bounds the log lines about refused sockets.
    refusals: Arc<RefusalLog>,
    closer: goodbye::Closer,
    /// Ends the connections when the node stops.
    drain: Drain,
}

impl<N, G> std::fmt::Debug for Context<N, G> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("limits", &self.limits).field("drain", &self.drain).finish_non_exhaustive()
    }
}

impl<N: Sessions, G: Guard> Context<N, G> {
    /// Creates the state of a node. `drain` ends its connections.
    pub fn new(
        sessions: Arc<N>,
        guard: Arc<G>,
        observer: Arc<dyn Observer>,
        limits: Limits,
        drain: Drain,
    ) -> Arc<Self> {
        Arc::new(Self {
            slots: Slots::new(limits.max_connections),
            connect_bytes: Arc::new(permits(limits.connect_bytes_max)),
            send_buffers: SendBuffers::new(limits.send_buffer_bytes_max),
            places: Places::new(limits.waiting_max),
            meters: Meters::new(limits.rates),
            flapping: limits.flapping.map(|settings| Arc::new(Detector::new(settings))),
            accounts: Arc::default(),
            refusals: Arc::default(),
            closer: goodbye::Closer::new(),
            eviction: Eviction::default(),
            sessions,
            guard,
            observer,
            limits,
            drain,
        })
    }

    /// Returns the state for a listener with its own access control and bounds. It shares the budgets of the node.
    pub fn of_listener(&self, listener: &Listener, guard: Arc<G>) -> Arc<Self> {
        let limits = self.limits.of_listener(listener);
        Arc::new(Self {
            sessions: self.sessions.clone(),
            observer: self.observer.clone(),
            slots: self.slots.of_listener(limits.max_connections),
            connect_bytes: self.connect_bytes.clone(),
            send_buffers: self.send_buffers.clone(),
            eviction: self.eviction.clone(),
            places: self.places.clone(),
            meters: self.meters.of_listener(listener.rates, self.limits.rates),
            flapping: self.flapping.clone(),
            accounts: self.accounts.clone(),
            refusals: self.refusals.clone(),
            closer: self.closer.clone(),
            drain: self.drain.clone(),
            guard,
            limits,
        })
    }

    /// Returns the eviction that all listeners of the node share.
    pub fn eviction(&self) -> &Eviction {
        &self.eviction
    }

    /// Sets whether the process is above its memory watermark. While it is, the send buffers of the node have a quarter of their budget.
    pub fn set_memory_pressure(&self, is_high: bool) {
        self.send_buffers.budget.set_limit(self.limits.send_buffer_bytes_max / if is_high { 4 } else { 1 });
    }

    /// Sets whether all listeners of the node close new sockets at once, and count them as [`Rejected::Overload`].
    pub fn set_refusing(&self, is_refusing: bool) {
        self.places.set_closed(is_refusing);
    }

    pub(crate) fn send_buffers(&self) -> &Arc<SendBuffers> {
        &self.send_buffers
    }

    pub(crate) fn scheduler(&self) -> &Scheduler {
        self.sessions.scheduler()
    }

    pub(crate) fn places(&self) -> &Places {
        &self.places
    }

    pub(crate) fn guard(&self) -> &G {
        &self.guard
    }

    /// Frees what is kept about users and addresses that have left, as far as their limits allow.
    pub(crate) fn release(&self) {
        self.meters.release();
        self.accounts.release();
        self.places.release();
        if let Some(flapping) = &self.flapping {
            flapping.release();
        }
    }

    pub(crate) fn meters(&self) -> &Meters {
        &self.meters
    }

    pub(crate) fn observer(&self) -> &dyn Observer {
        self.observer.as_ref()
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) fn refusals(&self) -> &RefusalLog {
        &self.refusals
    }

    pub(crate) fn drain(&self) -> &Drain {
        &self.drain
    }
}

/// Serves one client until its connection ends. Aborting the task ends the session as if the connection had broken.
pub(crate) fn serve<IO, N, G>(io: IO, arrival: Arrival, context: Arc<Context<N, G>>) -> impl Future<Output = ()> + Send
where
    IO: AsyncRead + AsyncWrite + Unpin + Send,
    N: Sessions,
    G: Guard,
{
    let span = info_span!("connection", peer = %arrival.address, client_id = tracing::field::Empty);
    // The handshake and the end are boxed, so that an idle connection keeps no memory for them, for these parameters or for a span.
    let scheduler = context.scheduler().clone();
    let handshake =
        Box::pin(scheduler.proceed(Class::Handshake, accept_or_refuse(io, arrival, context).instrument(span)));
    async move {
        let Some((mut io, mut open, (_counted, footprint))) = handshake.await else { return };
        let user = scheduler.user(open.principal.name());
        footprint.set_user(user);
        let served = scheduler.proceed(user, caught("connection", open.serve(&mut io, &footprint))).await;
        footprint.set_buffers(0, 0);
        Box::pin(scheduler.proceed(user, finish(open, &mut io, served.ok().and_then(Result::err)))).await;
    }
}

/// Makes the handshake of MQTT. Returns `None` for a client that is refused, once it has its answer.
async fn accept_or_refuse<IO, N, G>(
    mut io: IO,
    arrival: Arrival,
    context: Arc<Context<N, G>>,
) -> Option<(IO, Box<Connection<N, G>>, (CountedClient, Arc<Footprint>))>
where
    IO: AsyncRead + AsyncWrite + Unpin + Send,
    N: Sessions,
    G: Guard,
{
    let accepted = caught("handshake", handshake::accept(&mut io, &arrival, &context)).await;
    match accepted {
        Ok(Ok(open)) => return Some((io, open, arrival.admit())),
        Ok(Err(refused)) => {
            let handshake::RefusedClient { refusal, output } = *refused;
            context.observer.rejected(refusal.rejected);
            context.refusals.write(None, refusal.rejected, &refusal.detail);
            context.closer.say_goodbye(io, output, None).await;
        }
        Err(_) => context.observer.rejected(Rejected::InternalError),
    }
    None
}

/// Closes a connection. `ending` is `None` after a panic; the connection is then only dropped, since its state may be broken.
async fn finish<IO, N, G>(open: Box<Connection<N, G>>, io: &mut IO, ending: Option<Ending>)
where
    IO: AsyncRead + AsyncWrite + Unpin + Send,
    N: Sessions,
    G: Guard,
{
    let (observer, peer, client_id) = (open.context.observer.clone(), open.peer, open.client_id.clone());
    let closing = async move { OptionFuture::from(ending.map(|ending| open.close(io, ending))).await };
    if !matches!(caught("connection", closing).await, Ok(Some(()))) {
        observer.closed(Closed::InternalError);
        span_of(peer, &client_id).in_scope(|| error!(reason = Closed::InternalError.text(), "connection closed"));
    }
}

/// Returns the span for a log line of an open connection. One that lasted would take a tenth of an idle connection's memory.
fn span_of(peer: IpAddr, client_id: &str) -> Span {
    info_span!("connection", %peer, client_id = %for_log(client_id))
}
