//! Serves the plain HTTP port of a broker or of the operator: metrics and probes.
//!
//! Anyone may connect to that port, so connections are bounded in number, size and time.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncReadExt as _, copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::strangers::Strangers;

/// Most bytes of a request line with its headers.
const REQUEST_BYTES: usize = 16 << 10;
/// Time in which a client must have sent its request and taken the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for responses in progress after shutdown began.
const GRACE: Duration = Duration::from_secs(1);
/// Ratio of the pause after a rendering of the metrics to its duration.
const PAUSE_FACTOR: u32 = 10;
/// Longest such pause. The operator gives a scrape 2 s.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Answers one request on each connection, until `shutdown` is cancelled. After an error of `listener` it pauses and goes on.
pub async fn serve(mut listener: TcpListener, router: Router, shutdown: CancellationToken) {
    let mut connections = Strangers::default();
    while let Some((socket, from)) = shutdown.run_until_cancelled(Listener::accept(&mut listener)).await {
        connections.spawn(from.ip(), exchange(socket, router.clone())).await;
    }
    timeout(GRACE, connections.finish()).await.ok();
}

async fn exchange(mut socket: TcpStream, router: Router) {
    // The kernel would keep a response that its client does not take for minutes after the close, outside of all bounds. So the
    // connection counts until the client closes it, and the close discards what is left.
    let serving = async {
        socket.set_zero_linger().ok()?;
        let mut builder = http1::Builder::new();
        builder.keep_alive(false).max_buf_size(REQUEST_BYTES);
        builder.serve_connection(TokioIo::new(&mut socket), TowerToHyperService::new(router)).await.ok()?;
        copy(&mut (&mut socket).take(REQUEST_BYTES as u64), &mut sink()).await.ok()
    };
    // Errors are those of the client. Logging them would let anyone fill the log.
    drop(timeout(EXCHANGE_TIMEOUT, serving).await);
}

/// The last page of metrics.
struct Page {
    /// The text, or why it could not be made.
    text: Result<Bytes, String>,
    /// When its rendering began.
    began: Instant,
    /// When the next one may begin.
    next: Instant,
}

/// Returns the route of a page of metrics in the text format of Prometheus. `render` may block.
///
/// Every response is newer than its request. Requests that wait together share one, and a pause follows each rendering: listing
/// the descriptors of 20,000 connections takes tens of milliseconds, and anyone may ask.
pub fn metrics<T: Into<Bytes>, E: Display>(
    render: impl Fn() -> Result<T, E> + Clone + Send + Sync + 'static,
) -> MethodRouter {
    let last = Arc::new(Mutex::new(None::<Page>));
    get(async move || {
        let asked = Instant::now();
        let mut last = last.lock_owned().await;
        if let Some(page) = &*last {
            if page.began > asked {
                return response(page.text.clone());
            }
            sleep_until(page.next).await;
        }
        // The thread holds the lock, so that a client that leaves does not let a second rendering begin.
        let rendered = spawn_blocking(move || {
            let began = Instant::now();
            let text = render().map(Into::into).map_err(|error| error.to_string());
            let next = Instant::now() + (began.elapsed() * PAUSE_FACTOR).min(LONGEST_PAUSE);
            last.insert(Page { text, began, next }).text.clone()
        });
        response(rendered.await.unwrap_or_else(|error| Err(error.to_string())))
    })
}

fn response(text: Result<Bytes, String>) -> Response {
    match text {
        Ok(text) => ([(CONTENT_TYPE, "text/plain; version=0.0.4")], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::net::SocketAddr;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpSocket;
    use tokio::task::JoinSet;

    use super::*;
    use crate::listen::listen;
    use crate::strangers::MAX_STRANGERS;

    fn start() -> SocketAddr {
        start_with(get(async || "ok"))
    }

    fn start_with(route: MethodRouter) -> SocketAddr {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Router::new().route("/", route), CancellationToken::new()));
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

    /// Returns the number of sockets of a server that hold unsent bytes.
    fn sending(server: SocketAddr) -> usize {
        let (table, port) = (std::fs::read_to_string("/proc/net/tcp").unwrap(), format!(":{:04X}", server.port()));
        let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        rows.filter(|row| row[1].ends_with(&port) && !row[4].starts_with("00000000")).count()
    }

    #[tokio::test]
    async fn responses_that_are_not_read_do_not_pile_up_in_the_kernel() {
        let (address, mut clients) = (start_with(get(async || "x".repeat(12_000))), vec![]);
        for _ in 0..3 * MAX_STRANGERS {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_recv_buffer_size(1024).unwrap();
            let mut client = socket.connect(address).await.unwrap();
            client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
            client.readable().await.unwrap();
            clients.push(client);
        }
        let sending = sending(address);
        assert!((1..=MAX_STRANGERS + 1).contains(&sending), "{sending}");
    }

    #[tokio::test]
    async fn requests_for_metrics_share_a_rendering_and_get_none_that_is_older() {
        static RENDERED: AtomicUsize = AtomicUsize::new(0);
        let address = start_with(metrics(|| {
            let number = RENDERED.fetch_add(1, Ordering::Relaxed) + 1;
            std::thread::sleep(Duration::from_millis(50));
            Ok::<_, String>(format!("page {number}"))
        }));
        let ask = || async move { answer(TcpStream::connect(address).await.unwrap(), "GET / HTTP/1.1\r\n\r\n").await };
        let began = Instant::now();
        assert!(ask().await.ends_with("page 1") && ask().await.ends_with("page 2"));
        assert!(began.elapsed() >= LONGEST_PAUSE, "no pause");
        let answers = (0..50).map(|_| ask()).collect::<JoinSet<_>>().join_all().await;
        assert!(answers.iter().all(|answer| answer.contains("\r\n\r\npage ")));
        assert!(RENDERED.load(Ordering::Relaxed) < 10);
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
        assert_eq!(socket.read(&mut [0]).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
        assert_eq!(began.elapsed().as_secs(), EXCHANGE_TIMEOUT.as_secs());
    }
}
