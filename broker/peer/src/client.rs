//! Establishes one connection to a broker.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use covey_contract::names;
use futures::future::{BoxFuture, select_ok};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::identity::{self, Role};
use super::stream::{Stream, tune};
use super::tls::Tls;

/// Timeout of name resolution, TCP and TLS together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which the addresses that the host name has are tried beside the one from which the peer has called. The
/// Connection Attempt Delay of RFC 8305, section 5.
const NAME_DELAY: Duration = Duration::from_millis(250);
/// Pause between attempts at the address from which the peer has called.
const CALLER_PAUSE: Duration = Duration::from_millis(50);
/// Interval of HTTP/2 pings.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Time to wait for the reply to a ping before the connection is closed.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pings of [`Purpose::Watch`] in the time that is waited for a reply to one.
const WATCH_PINGS: u32 = 5;
/// HTTP/2 receive window of a stream in bytes.
const STREAM_WINDOW: u32 = 4 << 20;
/// HTTP/2 receive window of the connection in bytes.
const CONNECTION_WINDOW: u32 = 32 << 20;

/// Error of [`connect`].
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("failed to resolve {host}: {source}")]
    Resolve { host: String, source: io::Error },
    #[error("{0} has no address")]
    NoAddress(String),
    #[error("failed to connect: {0}")]
    Connect(io::Error),
    #[error("tls handshake failed: {0}")]
    Tls(io::Error),
    #[error("peer has another identity: {0}")]
    Identity(#[from] identity::Error),
    #[error("connection timed out")]
    TimedOut,
    /// The connection of this channel has ended. The pool makes the next one.
    #[error("connection has ended")]
    Over,
    #[error("failed to start HTTP/2: {0}")]
    Http(#[from] tonic::transport::Error),
}

/// Where a peer listens.
#[derive(Debug, Clone)]
pub(super) struct Place {
    /// Its host name.
    pub(super) host: Arc<str>,
    pub(super) port: u16,
    /// Address from which it has called. Its name can still resolve to the one that it had before a restart.
    pub(super) called_from: Option<IpAddr>,
}

/// Resolves to the byte stream of a new connection.
type Opening<S> = BoxFuture<'static, Result<S, ConnectError>>;

/// Opens a byte stream to a place and calls [`connect`] with it.
pub(super) type Dial = dyn Fn(Place, Option<Duration>) -> BoxFuture<'static, Result<(Channel, CancellationToken), ConnectError>>
    + Send
    + Sync;

/// Dials over TCP and TLS.
pub(super) fn over_tls(tls: Tls) -> Box<Dial> {
    over(move |place| {
        let tls = tls.clone();
        Box::pin(async move { open(&tls, &place).await })
    })
}

/// Dials over the byte streams of `open`.
pub(super) fn over<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    open: impl Fn(Place) -> Opening<S> + Send + Sync + 'static,
) -> Box<Dial> {
    Box::new(move |place, watch| Box::pin(connect(open(place), watch)))
}

/// Returns a channel over exactly one connection, and a token that is cancelled when that connection ends. With `watch` it ends
/// when the peer has not replied to a ping for that long.
///
/// tonic reconnects channels by itself. The [`Connector`] prevents that, since requests would run before a `Hello`.
async fn connect<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    opening: Opening<S>,
    watch: Option<Duration>,
) -> Result<(Channel, CancellationToken), ConnectError> {
    let interval = watch.map_or(KEEP_ALIVE, |timeout| timeout / WATCH_PINGS);
    let over = CancellationToken::new();
    let connector = Connector { opening: Some(opening), over: over.clone() };
    let endpoint = Endpoint::from_static("http://peer")
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(watch.unwrap_or(KEEP_ALIVE_TIMEOUT))
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let connecting = endpoint.connect_with_connector(connector);
    let channel = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| ConnectError::TimedOut)??;
    Ok((channel, over))
}

/// Connects once; every further call fails.
struct Connector<S> {
    /// `None` once the connector was called.
    opening: Option<Opening<S>>,
    /// Cancelled when the connection has ended or a second one is asked for.
    over: CancellationToken,
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> Service<Uri> for Connector<S> {
    type Response = TokioIo<Stream<S, DropGuard>>;
    type Error = ConnectError;
    type Future = Opening<Self::Response>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (opening, over) = (self.opening.take(), self.over.clone());
        Box::pin(async move {
            let Some(opening) = opening else {
                // The connection accepts no more requests, although its streams may keep it open.
                over.cancel();
                return Err(ConnectError::Over);
            };
            let io = opening.await?;
            Ok(TokioIo::new(Stream::new(io, over.drop_guard())))
        })
    }
}

/// Connects to the address from which the peer has called, or to those of its name, whichever answers first.
async fn open(tls: &Tls, place: &Place) -> Result<TlsStream<TcpStream>, ConnectError> {
    let named = open_by_name(tls, &place.host, place.port);
    let Some(address) = place.called_from else { return named.await };
    let direct: BoxFuture<'_, _> = Box::pin(async move {
        loop {
            if let Ok(io) = open_at(tls, SocketAddr::new(address, place.port)).await {
                return Ok(io);
            }
            // A node calls before it listens.
            tokio::time::sleep(CALLER_PAUSE).await;
        }
    });
    let named: BoxFuture<'_, _> = Box::pin(async move {
        tokio::time::sleep(NAME_DELAY).await;
        named.await
    });
    select_ok([direct, named]).await.map(|(io, _)| io)
}

/// Resolves the host and connects to its addresses in turn.
async fn open_by_name(tls: &Tls, host: &str, port: u16) -> Result<TlsStream<TcpStream>, ConnectError> {
    let resolved = tokio::net::lookup_host((host, port)).await;
    let addresses = resolved.map_err(|source| ConnectError::Resolve { host: host.into(), source })?;
    let mut outcome = Err(ConnectError::NoAddress(host.into()));
    for address in addresses {
        outcome = open_at(tls, address).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Connects to an address and checks the identity of the peer.
async fn open_at(tls: &Tls, address: SocketAddr) -> Result<TlsStream<TcpStream>, ConnectError> {
    let socket = TcpStream::connect(address).await.map_err(ConnectError::Connect)?;
    tune(&socket).map_err(ConnectError::Connect)?;
    let name =
        ServerName::try_from(names::PEER_TLS_NAME).map_err(|error| ConnectError::Tls(io::Error::other(error)))?;
    let io = TlsConnector::from(tls.client()).connect(name, socket).await.map_err(ConnectError::Tls)?;
    let certificate = io.get_ref().1.peer_certificates().and_then(<[_]>::first);
    identity::check_uri(certificate, &tls.uri(Role::Broker))?;
    Ok(io)
}
