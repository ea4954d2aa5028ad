//! Serves the plain HTTP port of a broker or of the operator: metrics and probes.
//!
//! Anyone may connect to that port, so connections are bounded in number, size and time.

use std::time::Duration;

use axum::Router;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::strangers::Strangers;

/// Most bytes of a request line with its headers.
const REQUEST_BYTES: usize = 16 << 10;
/// Time in which a client must have sent its request and taken the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for responses in progress after shutdown began.
const GRACE: Duration = Duration::from_secs(1);

/// Answers one request on each connection, until `shutdown` is cancelled. After an error of `listener` it pauses and goes on.
pub async fn serve(mut listener: TcpListener, router: Router, shutdown: CancellationToken) {
    let mut connections = Strangers::default();
    while let Some((socket, from)) = shutdown.run_until_cancelled(Listener::accept(&mut listener)).await {
        connections.spawn(from.ip(), exchange(socket, router.clone())).await;
    }
    timeout(GRACE, connections.finish()).await.ok();
}

async fn exchange(socket: TcpStream, router: Router) {
    let serving = http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(REQUEST_BYTES)
        .serve_connection(TokioIo::new(socket), TowerToHyperService::new(router));
    // Errors are those of the client. Logging them would let anyone fill the log.
    drop(timeout(EXCHANGE_TIMEOUT, serving).await);
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::net::SocketAddr;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::Instant;

    use super::*;
    use crate::listen::listen;
    use crate::strangers::MAX_STRANGERS;

    fn start() -> SocketAddr {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Router::new().route("/", get(async || "ok")), CancellationToken::new()));
        address
    }

    /// Sends `request`, and returns what the server sends until it closes the connection.
    async fn answer(mut socket: TcpStream, request: &str) -> String {
        let mut answer = String::new();
        // The server resets a connection whose request it has not read to its end.
        drop(socket.write_all(request.as_bytes()).await);
        drop(timeout(EXCHANGE_TIMEOUT / 2, socket.read_to_string(&mut answer)).await.expect("the connection is open"));
        answer
    }

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest_one_and_is_answered() {
        let (address, request) = (start(), "GET / HTTP/1.1\r\n\r\n");
        let mut idle = VecDeque::new();
        for _ in 0..MAX_STRANGERS {
            idle.push_back(TcpStream::connect(address).await.unwrap());
        }
        assert!(answer(TcpStream::connect(address).await.unwrap(), request).await.ends_with("\r\n\r\nok"));
        assert_eq!(answer(idle.pop_front().unwrap(), request).await, "");
        assert!(answer(idle.pop_front().unwrap(), request).await.ends_with("\r\n\r\nok"));
    }

    #[tokio::test]
    async fn requests_that_have_queued_up_are_all_answered() {
        let address = start();
        // The server does not run before the next await.
        let send = |_| {
            let mut socket = std::net::TcpStream::connect(address).unwrap();
            std::io::Write::write_all(&mut socket, b"GET / HTTP/1.1\r\n\r\n").unwrap();
            socket.set_nonblocking(true).unwrap();
            TcpStream::from_std(socket).unwrap()
        };
        for socket in (0..3 * MAX_STRANGERS).map(send).collect::<Vec<_>>() {
            assert!(answer(socket, "").await.ends_with("\r\n\r\nok"));
        }
    }

    #[tokio::test]
    async fn a_long_request_is_refused() {
        let request = format!("GET / HTTP/1.1\r\nName: {}\r\n\r\n", "x".repeat(4 * REQUEST_BYTES));
        let answer = answer(TcpStream::connect(start()).await.unwrap(), &request).await;
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 431 "), "{answer}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_is_closed() {
        let (mut socket, began) = (TcpStream::connect(start()).await.unwrap(), Instant::now());
        assert_eq!(socket.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(began.elapsed().as_secs(), EXCHANGE_TIMEOUT.as_secs());
    }
}
