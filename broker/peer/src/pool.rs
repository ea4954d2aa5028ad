//! Keeps one connection per peer and purpose on which `Hello` was accepted.
//!
//! ```text
//!  idle --channel()--> connect, Hello --accepted--> ready --connection ends--> idle
//!                          +--failed--> pause (50 ms, doubled up to 1 s) --> idle
//! ```

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use covey_contract::config::{Peers, Raft as Timing};
use covey_contract::proto::HelloReply;
use covey_raft::{ChannelError, Channels, Purpose};
use covey_rpc::{Client, Liveness};
use covey_types::{NodeId, Ordinal};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tracing::{debug, info, warn};

use super::client::{self, ConnectError, Dial, Place};
use super::protocol::Protocol;
use super::tls::Tls;

/// Pause after the first failed attempt, and the least time between two connections.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause after repeated failures.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Timeout of `Hello`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends `Hello` to the peer with the given ordinal over a new connection, and returns its reply.
pub type Greet = dyn Fn(Ordinal, Client) -> BoxFuture<'static, Result<HelloReply, Status>> + Send + Sync;

/// Error of [`Pool::channel`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("hello failed: {0}")]
    Hello(Box<Status>),
    #[error("hello was not answered in time")]
    HelloTimedOut,
    /// The peer is of another cluster, or has seen a later incarnation of this node.
    #[error("peer refused: {0}")]
    Refused(String),
    /// The peer with the ordinal has another disk.
    #[error("node {found} answers in place of node {wanted}")]
    OtherNode { wanted: NodeId, found: NodeId },
    /// The address that the peer had now belongs to another one.
    #[error("the peer with ordinal {found} answers in place of that with ordinal {wanted}")]
    OtherOrdinal { wanted: Ordinal, found: Ordinal },
    /// The pause after the last attempt is not over.
    #[error("waiting before the next attempt")]
    Pausing,
    #[error("connecting was interrupted")]
    Interrupted,
}

/// Handle on all connections to peers; cheap to clone.
#[derive(Clone)]
pub struct Pool {
    inner: Arc<Inner>,
}

struct Inner {
    /// Makes a connection.
    dial: Box<Dial>,
    /// Host names and ports of the peers.
    peers: Peers,
    /// Pings of [`Purpose::Watch`].
    watch: Liveness,
    /// Sends `Hello`.
    greet: Box<Greet>,
    /// Connections by ordinal and purpose.
    slots: Mutex<HashMap<(Ordinal, Purpose), Arc<Slot>>>,
}

/// The connection of one peer and purpose.
#[derive(Default)]
struct Slot {
    /// The last connection on which `Hello` was accepted; it may have ended.
    ready: ArcSwapOption<Ready>,
    /// Held while connecting, so that there is one attempt at a time.
    pause: tokio::sync::Mutex<Pause>,
    /// Address from which the peer has called last. `None` until then.
    called_from: watch::Sender<Option<IpAddr>>,
}

/// A connection on which `Hello` was accepted.
struct Ready {
    channel: Client,
    /// Node id from the reply to `Hello`.
    node: NodeId,
}

/// Pause before the next attempt.
#[derive(Default)]
struct Pause {
    /// End of the pause.
    until: Option<Instant>,
    /// Length of the pause after the last failure; zero after a success.
    length: Duration,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool").field("peers", &self.inner.peers).finish_non_exhaustive()
    }
}

impl Pool {
    /// Creates a pool without connections. A peer is gone ([`Channels::ended`]) if its ping is late by
    /// the mean election timeout. `greet` sends `Hello` on each new connection.
    pub fn new(
        tls: Tls,
        peers: Peers,
        timing: &Timing,
        greet: impl Fn(Ordinal, Client) -> BoxFuture<'static, Result<HelloReply, Status>> + Send + Sync + 'static,
    ) -> Self {
        Self::with_dial(client::over_tls(tls), peers, timing, Box::new(greet))
    }

    /// Creates a pool whose connections are the byte streams that `open` returns for the port of a peer. For simulations:
    /// the pool checks no certificate.
    pub fn over_streams<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        open: impl Fn(u16) -> BoxFuture<'static, Result<(S, Protocol), ConnectError>> + Send + Sync + 'static,
        peers: Peers,
        timing: &Timing,
        greet: Box<Greet>,
    ) -> Self {
        Self::with_dial(client::over(move |place| open(place.port)), peers, timing, greet)
    }

    fn with_dial(dial: Box<Dial>, peers: Peers, timing: &Timing, greet: Box<Greet>) -> Self {
        // The pings share their wake-ups with the heartbeats.
        let watch = Liveness { interval: timing.heartbeat, timeout: (timing.election_min + timing.election_max) / 2 };
        Self { inner: Arc::new(Inner { dial, peers, watch, greet, slots: Mutex::default() }) }
    }

    /// Returns a channel to the broker with the given ordinal, and connects first if there is none. If `node` is set,
    /// the peer must have this node id. Dropping the future does not abort the attempt.
    ///
    /// # Errors
    /// Fails if the peer cannot be reached, refuses `Hello`, has another node id, or if the pause is not over.
    pub fn channel(
        &self,
        node: Option<NodeId>,
        ordinal: Ordinal,
        purpose: Purpose,
    ) -> BoxFuture<'_, Result<Client, Error>> {
        Box::pin(async move { Ok(self.ready(node, ordinal, purpose).await?.channel.clone()) })
    }

    /// Returns the open connection to the broker, or a new one.
    async fn ready(&self, node: Option<NodeId>, ordinal: Ordinal, purpose: Purpose) -> Result<Arc<Ready>, Error> {
        let slot = self.inner.slot(ordinal, purpose);
        let ready = if let Some(ready) = slot.ready() {
            ready
        } else {
            let inner = self.inner.clone();
            let attempt = tokio::spawn(async move { inner.connect(&slot, ordinal, purpose).await });
            attempt.await.map_err(|_| Error::Interrupted)??
        };
        match node {
            Some(wanted) if wanted != ready.node => Err(Error::OtherNode { wanted, found: ready.node }),
            _ => Ok(ready),
        }
    }

    /// Notes that the peer with the ordinal has called from this address: it runs, so it is connected to without a further
    /// pause. For some seconds after its restart its name can resolve to the address that it had before.
    pub fn on_call(&self, ordinal: Ordinal, address: IpAddr) {
        for purpose in Purpose::ALL {
            let slot = self.inner.slot(ordinal, purpose);
            slot.called_from.send_if_modified(|known| known.replace(address) != Some(address));
            // It is locked while an attempt is under way, which begins again if the address is new.
            if let Ok(mut pause) = slot.pause.try_lock() {
                pause.until = None;
            }
        }
    }

    /// Forgets the connections to other nodes with the ordinal of this one. The process that it has replaced may still run, and the
    /// connections to that one would then never end.
    pub fn prefer(&self, node: NodeId, ordinal: Ordinal) {
        for slot in Purpose::ALL.map(|purpose| self.inner.slot(ordinal, purpose)) {
            let ready = slot.ready.load();
            if ready.as_ref().is_some_and(|ready| ready.node != node) {
                slot.ready.compare_and_swap(&ready, None);
            }
        }
    }

    /// Returns whether there is a connection to the node for this purpose.
    pub fn is_connected(&self, node: NodeId, ordinal: Ordinal, purpose: Purpose) -> bool {
        let ready = self.inner.slots.lock().get(&(ordinal, purpose)).and_then(|slot| slot.ready());
        ready.is_some_and(|ready| ready.node == node)
    }
}

impl Channels for Pool {
    fn channel(&self, node: NodeId, ordinal: Ordinal, purpose: Purpose) -> BoxFuture<'_, Result<Client, ChannelError>> {
        // The inherent method, not this one.
        Box::pin(async move { self.channel(Some(node), ordinal, purpose).await.map_err(Into::into) })
    }

    fn ended(&self, node: NodeId, ordinal: Ordinal) -> BoxFuture<'_, Result<(), ChannelError>> {
        Box::pin(async move {
            self.ready(Some(node), ordinal, Purpose::Watch).await?.channel.ended().await;
            Ok(())
        })
    }
}

impl Slot {
    fn ready(&self) -> Option<Arc<Ready>> {
        self.ready.load_full().filter(|ready| !ready.channel.has_ended())
    }
}

impl Inner {
    fn slot(&self, ordinal: Ordinal, purpose: Purpose) -> Arc<Slot> {
        self.slots.lock().entry((ordinal, purpose)).or_default().clone()
    }

    async fn connect(&self, slot: &Slot, ordinal: Ordinal, purpose: Purpose) -> Result<Arc<Ready>, Error> {
        let mut pause = slot.pause.lock().await;
        if let Some(ready) = slot.ready() {
            return Ok(ready);
        }
        if pause.until.is_some_and(|until| Instant::now() < until) {
            return Err(Error::Pausing);
        }
        match self.attempt(slot, ordinal, purpose).await {
            Ok(ready) => {
                let protocol = ready.channel.protocol();
                info!(ordinal = ordinal.get(), ?purpose, node = %ready.node, protocol, "connected to a peer");
                let ready = Arc::new(ready);
                slot.ready.store(Some(ready.clone()));
                // A pause after a success as well, in case the connection ends immediately.
                *pause = Pause { until: Some(Instant::now() + PAUSE_MIN), length: Duration::ZERO };
                Ok(ready)
            }
            Err(error) => {
                let former = pause.length;
                pause.length = (former * 2).clamp(PAUSE_MIN, PAUSE_MAX);
                // Once for each outage, when it has lasted for about a second.
                if former < PAUSE_MAX && pause.length == PAUSE_MAX {
                    warn!(ordinal = ordinal.get(), ?purpose, %error, "failed to connect to a peer; still trying");
                } else {
                    debug!(ordinal = ordinal.get(), ?purpose, %error, "failed to connect to a peer");
                }
                pause.until = Some(Instant::now() + pause.length);
                Err(error)
            }
        }
    }

    /// Connects to a peer. Begins again if the peer calls from a new address meanwhile.
    async fn attempt(&self, slot: &Slot, ordinal: Ordinal, purpose: Purpose) -> Result<Ready, Error> {
        let mut called_from = slot.called_from.subscribe();
        loop {
            let address = *called_from.borrow_and_update();
            let outcome = tokio::select! {
                outcome = self.connect_to(ordinal, purpose, address) => outcome,
                Ok(()) = called_from.changed() => continue,
            };
            return match outcome {
                // Behind a service mesh all peers call from the same address, which leads to this node.
                Err(Error::OtherOrdinal { .. }) if address.is_some() => self.connect_to(ordinal, purpose, None).await,
                outcome => outcome,
            };
        }
    }

    async fn connect_to(
        &self,
        ordinal: Ordinal,
        purpose: Purpose,
        called_from: Option<IpAddr>,
    ) -> Result<Ready, Error> {
        let host = self.peers.host_of(ordinal.get()).into();
        let port = self.peers.port_of(self.peers.port, ordinal.get());
        let liveness = match purpose {
            Purpose::Watch => self.watch,
            _ => Liveness::DEFAULT,
        };
        let channel = (self.dial)(Place { host, port, called_from }, liveness).await?;
        let reply =
            timeout(HELLO_TIMEOUT, (self.greet)(ordinal, channel.clone())).await.map_err(|_| Error::HelloTimedOut)?;
        let reply = reply.map_err(|status| Error::Hello(Box::new(status)))?;
        if let Some(found) = reply.ordinal.map(Ordinal::new).filter(|found| *found != ordinal) {
            return Err(Error::OtherOrdinal { wanted: ordinal, found });
        }
        if !reply.refused.is_empty() {
            return Err(Error::Refused(reply.refused));
        }
        Ok(Ready { channel, node: NodeId::new(reply.node_id) })
    }
}
