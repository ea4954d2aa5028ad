//! The plain HTTP port: `/metrics` for Prometheus, `/livez` and `/readyz` for the kubelet.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::metrics::Metrics;
use crate::readiness::Readiness;

/// Serves the HTTP port until shutdown.
pub async fn serve(listener: TcpListener, metrics: Arc<Metrics>, readiness: Readiness, shutdown: CancellationToken) {
    let router = Router::new()
        .route("/metrics", covey_contract::http::metrics(move || metrics.encode()))
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(show_readiness).with_state(readiness));
    covey_contract::http::serve(listener, router, shutdown).await;
}

async fn show_readiness(State(readiness): State<Readiness>) -> Response {
    let failing = readiness.failing_texts();
    if failing.is_empty() {
        return "ready\n".into_response();
    }
    (StatusCode::SERVICE_UNAVAILABLE, failing.join("\n") + "\n").into_response()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio_util::sync::DropGuard;

    use super::*;
    use crate::metrics::{Check, Label as _};

    struct Server {
        address: std::net::SocketAddr,
        readiness: Readiness,
        _stop: DropGuard,
    }

    async fn start() -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let metrics = Metrics::new("0", "0").unwrap();
        let readiness = Readiness::new(metrics.clone());
        let shutdown = CancellationToken::new();
        tokio::spawn(serve(listener, metrics, readiness.clone(), shutdown.clone()));
        Server { address, readiness, _stop: shutdown.drop_guard() }
    }

    /// Returns the HTTP status and the body.
    async fn get(server: &Server, path: &str) -> (u16, String) {
        let mut socket = TcpStream::connect(server.address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    #[tokio::test]
    async fn readiness_names_what_fails() {
        let server = start().await;
        assert_eq!(get(&server, "/livez").await, (200, "ok\n".into()));
        let all = "disk\njoined\nlease\naccess\ncertificate\nnot_draining\n";
        assert_eq!(get(&server, "/readyz").await, (503, all.into()));
        server.readiness.set_joined(false, "node 2 does not answer".into());
        assert!(get(&server, "/readyz").await.1.contains("\njoined (node 2 does not answer)\n"));
        for check in Check::ALL {
            assert!(!server.readiness.is_ready());
            server.readiness.set(*check, true);
        }
        assert_eq!(get(&server, "/readyz").await, (200, "ready\n".into()));
        server.readiness.set(Check::Lease, false);
        server.readiness.set(Check::Lease, false);
        assert_eq!(get(&server, "/readyz").await, (503, "lease\n".into()));
        assert_eq!(server.readiness.failing(), [Check::Lease]);
    }

    #[tokio::test]
    async fn metrics_follow_readiness() {
        let server = start().await;
        let (status, text) = get(&server, "/metrics").await;
        assert_eq!(status, 200);
        assert!(text.contains("mqtt_broker_ready 0\n"), "{text}");
        for check in Check::ALL {
            server.readiness.set(*check, true);
        }
        let (_, text) = get(&server, "/metrics").await;
        assert!(text.contains("mqtt_broker_ready 1\n"), "{text}");
        assert!(text.contains("mqtt_broker_readiness_check{check=\"lease\"} 1\n"), "{text}");
        assert_eq!(get(&server, "/elsewhere").await.0, 404);
    }
}
