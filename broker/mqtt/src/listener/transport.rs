//! The steps between accepting a socket and its first MQTT packet: PROXY header, TLS and WebSocket.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use covey_contract::address::Block;
use covey_contract::config::WebSocket as WebSocketSettings;
use covey_supervise::caught;
use futures::future::{FutureExt as _, OptionFuture};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_tungstenite::tungstenite;
use tokio_util::either::Either;
use tracing::debug;

use super::certificate::Certificate;
use super::proxy;
use super::tls::{Socket, Tls};
use super::web_socket::{self, WebSocket};
use crate::connection::{self, Arrival, Context, Guard, Rejected};
use crate::scheduler::Class;
use crate::session::Sessions;

/// Bytes that a TLS session holds while the socket takes none.
const TLS_BUFFER: usize = 16 * 1024;

/// How the sockets of a port become streams of MQTT packets.
#[derive(Debug, Default)]
pub struct Transport {
    /// Certificate of the port; `None` without TLS.
    pub certificate: Option<Certificate>,
    /// Requests that are accepted; `None` without WebSocket.
    pub web_socket: Option<WebSocketSettings>,
    /// Proxies that begin each connection with a PROXY header.
    pub proxies: Vec<Block>,
}

type Channel<IO> = Either<IO, Box<Tls<IO>>>;
type Stream<IO> = Either<Channel<IO>, Box<WebSocket<Channel<IO>>>>;

/// Why a socket did not become a stream of packets.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refused {
    #[error("no valid proxy header: {0}")]
    Proxy(io::Error),
    #[error("{0}")]
    Banned(String),
    #[error("{0}")]
    TooFast(&'static str),
    #[error("too many sockets wait for their admission, or few file descriptors or little memory are left")]
    NoPlace,
    #[error("too many clients of the address wait for their admission")]
    Crowded,
    #[error("too many sockets wait for their proxy header, and this one is the oldest")]
    Displaced,
    #[error("the listener has no usable certificate")]
    NoCertificate,
    #[error("tls handshake failed: {0}")]
    Tls(io::Error),
    #[error("websocket handshake failed: {0}")]
    WebSocket(Box<tungstenite::Error>),
    #[error("the handshake took too long")]
    Late,
    #[error("the node is stopping")]
    Stopping,
}

impl Refused {
    /// Counts and logs the refusal of a socket from this address.
    pub(super) fn report<N: Sessions, G: Guard>(&self, peer: IpAddr, context: &Context<N, G>) {
        let reason = self.reason();
        context.observer().rejected(reason);
        if matches!(reason, Rejected::Lost | Rejected::Banned | Rejected::ConnectionRate | Rejected::Overload) {
            // Load balancers open connections to see whether the port is open, and an address that is kept out must not fill
            // the log.
            debug!(%peer, detail = %self, "connection refused");
        } else {
            context.refusals().write(Some(peer), reason, self);
        }
    }

    fn io_error(&self) -> Option<&io::Error> {
        match self {
            Self::Proxy(error) | Self::Tls(error) => Some(error),
            Self::WebSocket(error) if let tungstenite::Error::Io(error) = &**error => Some(error),
            _ => None,
        }
    }

    fn reason(&self) -> Rejected {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, OutOfMemory, UnexpectedEof};
        let kind = self.io_error().map(io::Error::kind);
        match self {
            _ if matches!(kind, Some(BrokenPipe | ConnectionReset | UnexpectedEof)) => Rejected::Lost,
            _ if kind == Some(OutOfMemory) => Rejected::Overload,
            Self::Tls(_) => Rejected::Tls,
            Self::Proxy(_) | Self::WebSocket(_) => Rejected::BadProtocol,
            Self::Banned(_) => Rejected::Banned,
            Self::TooFast(_) => Rejected::ConnectionRate,
            Self::NoPlace | Self::Crowded | Self::Displaced => Rejected::Overload,
            Self::Late => Rejected::Timeout,
            Self::NoCertificate | Self::Stopping => Rejected::Unavailable,
        }
    }
}

/// Counts a new socket in the rates of connections.
///
/// # Errors
/// Fails if the address is banned, or if it or the listener exceeds its rate.
pub(super) fn admit_address<N: Sessions, G: Guard>(address: IpAddr, context: &Context<N, G>) -> Result<(), Refused> {
    if let Some(ban) = context.guard().ban_of_address(address) {
        return Err(Refused::Banned(ban));
    }
    context.meters().admit_socket(address).map_err(Refused::TooFast)
}

impl Transport {
    /// Returns whether connections from this address begin with a PROXY header.
    pub(super) fn is_proxy(&self, peer: IpAddr) -> bool {
        self.proxies.iter().any(|block| block.contains(peer))
    }

    /// Serves a client from its first byte to the end of its connection.
    pub(crate) fn serve<IO: AsyncRead + AsyncWrite + Unpin + Send, N: Sessions, G: Guard>(
        self: Arc<Self>,
        socket: IO,
        arrival: Arrival,
        context: Arc<Context<N, G>>,
    ) -> impl Future<Output = ()> + Send {
        // Boxed, so that an idle connection keeps neither the memory of its handshakes nor that of these parameters.
        let scheduler = context.scheduler().clone();
        let opening = Box::pin(scheduler.run(Class::Handshake, self.open_or_refuse(socket, arrival, context)));
        opening
            .then(|opened| {
                OptionFuture::from(opened.map(|(stream, arrival, context)| connection::serve(stream, arrival, context)))
            })
            .map(drop)
    }

    /// Makes the handshakes in front of MQTT within the connect timeout. Returns `None` for a socket that is refused, which it counts and logs.
    async fn open_or_refuse<IO: AsyncRead + AsyncWrite + Unpin + Send, N: Sessions, G: Guard>(
        self: Arc<Self>,
        socket: IO,
        mut arrival: Arrival,
        context: Arc<Context<N, G>>,
    ) -> Option<(Stream<IO>, Arrival, Arc<Context<N, G>>)> {
        let (stopped, limit) = (context.drain().stopped(), context.limits().connect_timeout);
        let opening = timeout(limit, self.open(socket, &mut arrival, &context));
        let opened = caught("transport", stopped.run_until_cancelled(opening)).await;
        let refused = match opened {
            Ok(Some(Ok(Ok(stream)))) => return Some((stream, arrival, context)),
            Ok(Some(Ok(Err(refused)))) => refused,
            Ok(Some(Err(_))) => Refused::Late,
            Ok(None) => Refused::Stopping,
            Err(_) => {
                context.observer().rejected(Rejected::InternalError);
                return None;
            }
        };
        refused.report(arrival.address, &context);
        None
    }

    /// Makes the handshakes in front of MQTT. Sets the address of the client to that which a proxy names, and its
    /// certificate.
    async fn open<IO: AsyncRead + AsyncWrite + Unpin, N: Sessions, G: Guard>(
        &self,
        mut socket: IO,
        arrival: &mut Arrival,
        context: &Context<N, G>,
    ) -> Result<Stream<IO>, Refused> {
        // The listener has checked the address of any other socket.
        if self.is_proxy(arrival.address) {
            let named = tokio::select! {
                biased;
                header = proxy::read(&mut socket) => header.map_err(Refused::Proxy)?,
                () = arrival.place.displaced() => return Err(Refused::Displaced),
            };
            // A proxy that speaks for itself looks whether the port is open.
            if let Some(address) = named {
                arrival.address = address;
                admit_address(address, context)?;
                if !arrival.place.assign(address) {
                    return Err(Refused::Crowded);
                }
            }
        }
        let channel = match &self.certificate {
            None => Channel::Left(socket),
            Some(certificate) => {
                let socket = Socket::new(socket, Arc::clone(&arrival.footprint));
                let begun = LazyConfigAcceptor::new(Acceptor::default(), socket).await.map_err(Refused::Tls)?;
                let material =
                    certificate.material(begun.client_hello().server_name()).ok_or(Refused::NoCertificate)?;
                let config = Arc::clone(&material.config);
                let accepting = begun.into_stream_with(config, |session| session.set_buffer_limit(Some(TLS_BUFFER)));
                let accepted = accepting.await.map_err(Refused::Tls)?;
                let chain = accepted.get_ref().1.peer_certificates();
                arrival.certificate = chain.map(|chain| certificate.track(chain, &material));
                Channel::Right(Box::new(Tls::new(accepted)))
            }
        };
        match &self.web_socket {
            None => Ok(Stream::Left(channel)),
            Some(settings) => {
                let accepted = web_socket::accept(channel, settings).await;
                Ok(Stream::Right(Box::new(accepted.map_err(|error| Refused::WebSocket(Box::new(error)))?)))
            }
        }
    }
}
