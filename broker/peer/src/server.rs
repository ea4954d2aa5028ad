//! Accepts the connections of other brokers on one port, and those of the operator on another.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::rate::{LogLimit, PROBLEM_BYTES, cut};
use covey_contract::strangers::{MAX_STRANGERS, Strangers};
use covey_rpc::{Caller, Liveness, Service, grpc_routes};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tracing::{debug, warn};

use super::identity::{self, Role};
use super::protocol::{CONNECTION_WINDOW, Protocol, STREAM_WINDOW};
use super::stream::{Stream, tune};
use super::tls::Tls;

/// HTTP/2 streams that a peer may reset before they are accepted.
const PENDING_RESETS: usize = 4096;
/// TLS handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, for example for want of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Time for gRPC requests in progress after shutdown began. Streams do not end by themselves.
const GRACE: Duration = Duration::from_secs(2);

/// Serves until shutdown, and fails if the gRPC server fails.
type Serving = BoxFuture<'static, Result<(), tonic::transport::Error>>;

/// A connection whose client is authenticated.
#[derive(Debug)]
pub struct Accepted<S> {
    /// Its byte stream.
    pub io: S,
    /// Address of the client.
    pub address: SocketAddr,
    /// The protocol on which both ends have agreed.
    pub protocol: Protocol,
}

/// Serves the other brokers of the cluster until shutdown.
///
/// # Errors
/// Fails if the server fails.
pub fn serve_peers(listener: TcpListener, tls: Tls, service: Arc<dyn Service>, shutdown: CancellationToken) -> Serving {
    let (sender, incoming) = mpsc::channel(MAX_STRANGERS);
    let serving = serve_streams(incoming, service, shutdown.clone());
    beside(serving, accept(listener, tls, Role::Broker, sender), shutdown)
}

/// Serves `routes` to the operator until shutdown.
///
/// # Errors
/// Fails if the server fails.
pub fn serve_admin(listener: TcpListener, tls: Tls, routes: Routes, shutdown: CancellationToken) -> Serving {
    let (sender, incoming) = mpsc::channel(MAX_STRANGERS);
    let incoming = ReceiverStream::new(incoming).map(|Accepted { io, .. }| Stream { io, held: () });
    beside(serve_grpc(incoming, routes, shutdown.clone()), accept(listener, tls, Role::Operator, sender), shutdown)
}

/// The part of [`serve_peers`] behind the handshake. The caller has made sure that the clients are brokers of the cluster.
///
/// # Errors
/// Fails if the server fails.
pub fn serve_streams<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    mut incoming: mpsc::Receiver<Accepted<S>>,
    service: Arc<dyn Service>,
    shutdown: CancellationToken,
) -> Serving {
    let (to_grpc, grpc) = mpsc::channel(1);
    let dispatching = async move {
        let mut connections = JoinSet::new();
        while let Some(Accepted { io, address, protocol }) = incoming.recv().await {
            while connections.try_join_next().is_some() {}
            let caller = Caller::new(Arc::clone(&service), address);
            match protocol {
                Protocol::Frames => drop(connections.spawn(caller.serve_frames(io))),
                // Fails only if the server has stopped.
                Protocol::Grpc => drop(to_grpc.send(Stream { io, held: caller }).await),
            }
        }
    };
    beside(serve_grpc(ReceiverStream::new(grpc), grpc_routes(), shutdown.clone()), dispatching, shutdown)
}

/// Runs the source of a server's connections until shutdown, in the server's task, so that a panic reaches its supervisor.
fn beside(serving: Serving, source: impl Future + Send + 'static, shutdown: CancellationToken) -> Serving {
    let source = async move {
        shutdown.run_until_cancelled(Box::pin(source)).await;
        std::future::pending().await
    };
    Box::pin(async move {
        tokio::select! {
            result = serving => result,
            never = source => never,
        }
    })
}

fn serve_grpc<S: AsyncRead + AsyncWrite + Send + Unpin + 'static, T: Clone + Send + Sync + Unpin + 'static>(
    incoming: impl futures::Stream<Item = Stream<S, T>> + Send + 'static,
    routes: Routes,
    shutdown: CancellationToken,
) -> Serving {
    Box::pin(async move {
        let serving = Server::builder()
            // Peers are trusted. A busy node cancels many calls at once, and the connection must survive that.
            .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS))
            .http2_keepalive_interval(Some(Liveness::DEFAULT.interval))
            .http2_keepalive_timeout(Some(Liveness::DEFAULT.timeout))
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming.map(io::Result::Ok), shutdown.clone().cancelled_owned());
        tokio::select! {
            result = serving => result,
            () = async { shutdown.cancelled().await; tokio::time::sleep(GRACE).await } => Ok(()),
        }
    })
}

/// Accepts connections and sends them to the server after their handshake.
async fn accept(listener: TcpListener, tls: Tls, role: Role, sender: mpsc::Sender<Accepted<TlsStream<TcpStream>>>) {
    let (mut handshakes, lines) = (Strangers::default(), Arc::new(LogLimit::default()));
    loop {
        let (socket, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "failed to accept a connection, accepting pauses");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // An IPv4 address in its usual form, although the socket takes both families.
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let (tls, sender, lines) = (tls.clone(), sender.clone(), Arc::clone(&lines));
        let greeting = async move {
            match timeout(HANDSHAKE_TIMEOUT, handshake(socket, &tls, role)).await {
                Ok(Ok(io)) => {
                    let protocol = Protocol::agreed(io.get_ref().1);
                    // Fails only if the server has stopped.
                    sender.send(Accepted { io, address, protocol }).await.ok();
                }
                Ok(Err(error)) => log_refusal(&lines, address, &error, role),
                Err(_) => debug!(%address, "tls handshake timed out"),
            }
        };
        handshakes.spawn(address.ip(), greeting).await;
    }
}

/// Logs a refused connection. Any host that reaches the port can cause that, so lines above the limit have the level debug.
fn log_refusal(lines: &LogLimit, address: SocketAddr, error: &HandshakeError, role: Role) {
    let error = cut(error, PROBLEM_BYTES);
    if let Some(left_out) = lines.take_line() {
        warn!(%address, %error, ?role, left_out = (left_out > 0).then_some(left_out), "connection refused");
    } else {
        debug!(%address, %error, ?role, "connection refused");
    }
}

#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error("tls handshake failed: {0}")]
    Tls(#[from] io::Error),
    #[error(transparent)]
    Identity(#[from] identity::Error),
}

async fn handshake(socket: TcpStream, tls: &Tls, role: Role) -> Result<TlsStream<TcpStream>, HandshakeError> {
    tune(&socket)?;
    let io = TlsAcceptor::from(tls.server()).accept(socket).await?;
    let certificate = io.get_ref().1.peer_certificates().and_then(<[_]>::first);
    identity::check_uri(certificate, &tls.uri(role))?;
    Ok(io)
}
