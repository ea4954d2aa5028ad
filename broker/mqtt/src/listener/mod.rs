//! Accepts client sockets and spawns a connection task for each.
//!
//! ```text
//! socket -> place among those that wait -> PROXY header, if any -> bans and rates -> TLS -> WebSocket -> connection::serve
//! ```
//!
//! There is one [`Listener`] per configured port. Invariants: every socket is either served by one task of the node's
//! [`Drain`](crate::connection::Drain), or closed at once and counted. Running out of file descriptors slows down
//! accepting but never ends it. Clients never get the last eighth of them, because a node that cannot open a file ends.

pub(crate) mod certificate;
mod certificate_names;
mod proxy;
mod send_buffer;
mod tickets;
mod tls;
mod transport;
mod web_socket;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::listen::listen;
use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::yield_now;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::{debug, warn};

pub use certificate::{Certificate, CertificateStatus};
pub(crate) use send_buffer::SendBuffers;
pub use tickets::{Secret, Tickets};
pub use transport::Transport;

use self::send_buffer::BoundedSocket;
use self::transport::{Refused, admit_address};
use crate::connection::{Arrival, ClientCount, Context, Guard};
use crate::scheduler::Class;
use crate::session::Sessions;

/// Pause after the first failed accept.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Longest pause after repeated failures.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Interval at which the records of users and addresses that have left are freed.
const RELEASE: Duration = Duration::from_secs(10);
/// Silence after which the kernel asks whether the other end is still there, for clients without keep alive.
const PROBE_AFTER: Duration = Duration::from_mins(1);
/// Interval between these questions. After three without an answer the connection is broken.
const PROBE_EVERY: Duration = Duration::from_secs(20);
const PROBES: u32 = 3;
/// Time after which a connection whose other end acknowledges no data is broken. The kernel sends no probes while data waits,
/// and would repeat it for a quarter of an hour.
const USER_TIMEOUT: Duration = Duration::from_mins(2);

/// A port on which clients are served.
#[derive(Debug)]
pub struct Listener<N, G> {
    /// The bound socket.
    socket: TcpListener,
    /// How a socket becomes a stream of packets.
    transport: Arc<Transport>,
    /// State shared by the connections of this listener.
    context: Arc<Context<N, G>>,
    /// Clients that are connected to this port.
    clients: ClientCount,
}

impl<N: Sessions, G: Guard> Listener<N, G> {
    /// Binds the port. Nothing is accepted before [`Listener::run`]. `clients` counts those that are connected.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn bind(
        address: SocketAddr,
        transport: Transport,
        context: Arc<Context<N, G>>,
        clients: ClientCount,
    ) -> io::Result<Self> {
        let socket = listen(address)?;
        if let Err(error) = tune(&SockRef::from(&socket)) {
            debug!(%error, "failed to set options of a listening socket");
        }
        Ok(Self { socket, transport: Arc::new(transport), context, clients })
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Fails if the system cannot report the address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Accepts until the node drains.
    pub async fn run(self) {
        // Behind the handshakes. Sockets that are accepted faster would use up the places, while they can wait in the kernel.
        self.context.scheduler().run(Class::Handshake, self.accept()).await;
    }

    async fn accept(&self) {
        let stopped = self.context.drain().stopped().clone();
        let (mut backoff, mut releases) = (BACKOFF_MIN, interval(RELEASE));
        releases.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut credit = Duration::ZERO;
        loop {
            let accepted = tokio::select! {
                () = stopped.cancelled() => return,
                accepted = self.socket.accept() => accepted,
                _ = releases.tick() => {
                    self.context.release();
                    continue;
                }
            };
            match accepted {
                Ok((stream, peer)) => {
                    backoff = BACKOFF_MIN;
                    let (peer, began) = (peer.ip().to_canonical(), Instant::now());
                    if let Err(refused) = self.serve(stream, peer) {
                        refused.report(peer, &self.context);
                        credit = share_thread(credit.saturating_sub(began.elapsed())).await;
                    }
                }
                Err(error) if is_of_one_peer(&error) => debug!(%error, "socket closed before it was accepted"),
                Err(error) => {
                    warn!(%error, pause = ?backoff, "failed to accept a client socket, accepting pauses");
                    tokio::select! {
                        () = stopped.cancelled() => return,
                        () = sleep(backoff) => {}
                    }
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    /// Spawns the task of a socket.
    ///
    /// # Errors
    /// Closes the socket if it gets no place, or if its address is banned or exceeds a rate.
    fn serve(&self, socket: TcpStream, peer: IpAddr) -> Result<(), Refused> {
        // Proxies forward the clients of many addresses.
        let source = Some(peer).filter(|peer| !self.transport.is_proxy(*peer));
        let place = self.context.places().take(source).filter(|_| !is_in_reserve(&socket)).ok_or(Refused::NoPlace)?;
        source.map_or(Ok(()), |address| admit_address(address, &self.context))?;
        // It inherits the options of the listener, unless it has connected before they were set.
        if !socket.nodelay().is_ok_and(|is_tuned| is_tuned)
            && let Err(error) = tune(&SockRef::from(&socket))
        {
            debug!(%error, "failed to set options of a client socket");
        }
        let socket = BoundedSocket::new(socket, self.context.send_buffers().clone(), self.context.eviction());
        let (footprint, clients) = (Arc::clone(socket.footprint()), self.clients.clone());
        let arrival = Arrival { address: peer, since: Instant::now(), certificate: None, place, clients, footprint };
        let (transport, context) = (Arc::clone(&self.transport), Arc::clone(&self.context));
        self.context.drain().tasks().spawn(transport.serve(socket, arrival, context));
        Ok(())
    }
}

/// Yields if the listener has no `credit` left, and returns its credit: the time that it may spend on refusals before it yields again.
///
/// A flood of refused sockets must not delay admitted clients, and must not fill the backlog of a busy node either. So the listener gets as
/// much time as the other tasks have just taken. That is one refusal on an idle node, and many on a busy one.
async fn share_thread(credit: Duration) -> Duration {
    if !credit.is_zero() {
        return credit;
    }
    let began = Instant::now();
    yield_now().await;
    began.elapsed()
}

/// Returns whether the socket has one of the last eighth of the file descriptors. A new one has the lowest free number.
fn is_in_reserve(socket: &TcpStream) -> bool {
    let number = u64::from(socket.as_raw_fd().unsigned_abs());
    getrlimit(Resource::Nofile).current.is_some_and(|limit| number >= limit - limit / 8)
}

/// Sends small packets at once, and finds out when the other end is gone.
fn tune(socket: &SockRef<'_>) -> io::Result<()> {
    let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_EVERY).with_retries(PROBES);
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
    socket.set_tcp_keepalive(&probes)?;
    // Last, since it shows that the others are set.
    socket.set_tcp_nodelay(true)
}

/// Returns whether the error concerns one socket only, so that the next accept may succeed at once.
fn is_of_one_peer(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_gives_up_on_a_client_that_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        tune(&SockRef::from(&listener)).unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let options = SockRef::from(&socket);
        assert!(options.keepalive().unwrap() && options.tcp_nodelay().unwrap());
        assert_eq!(options.tcp_keepalive_interval().unwrap(), PROBE_EVERY);
        assert_eq!(options.tcp_keepalive_retries().unwrap(), PROBES);
        assert_eq!(options.tcp_keepalive_time().unwrap(), Duration::from_mins(1));
        assert_eq!(options.tcp_user_timeout().unwrap(), Some(Duration::from_mins(2)));
    }
}
