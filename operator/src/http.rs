//! The operator's HTTP server: `/metrics`, `/healthz` (passes go on), `/readyz` (the API server answers and has its
//! CRDs).

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use covey_contract::listen::listen;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::liveness::{LIMIT, Liveness};
use crate::metrics::Metrics;

/// The state that `/readyz` reports.
#[derive(Debug, Clone)]
pub struct Readiness(Arc<Mutex<Vec<String>>>);

impl Readiness {
    /// Creates a state that is not ready for these reasons.
    pub fn waiting(reasons: Vec<String>) -> Self {
        Self(Arc::new(Mutex::new(reasons)))
    }

    /// Replaces the reasons. The operator is ready if there are none.
    pub fn set(&self, reasons: Vec<String>) {
        *self.0.lock() = reasons;
    }
}

#[derive(Debug, Clone)]
struct Shared {
    readiness: Readiness,
    liveness: Liveness,
}

/// Serves HTTP on `address` until `shutdown` is cancelled.
///
/// # Errors
/// If the address cannot be bound.
pub async fn serve(
    address: SocketAddr,
    metrics: Metrics,
    readiness: Readiness,
    liveness: Liveness,
    shutdown: CancellationToken,
) -> std::io::Result<()> {
    let app = Router::new()
        .route("/healthz", get(|State(shared): State<Shared>| async move { health(&shared.liveness, Instant::now()) }))
        .route("/readyz", get(ready))
        .with_state(Shared { readiness, liveness })
        .route("/metrics", covey_contract::http::metrics(move || metrics.render()));
    covey_contract::http::serve(listen(address)?, app, shutdown).await;
    Ok(())
}

fn health(liveness: &Liveness, now: Instant) -> (StatusCode, String) {
    if liveness.hangs(now) {
        let minutes = LIMIT.as_secs() / 60;
        (StatusCode::SERVICE_UNAVAILABLE, format!("no pass over a cluster has ended for {minutes} minutes\n"))
    } else {
        (StatusCode::OK, "ok\n".into())
    }
}

async fn ready(State(shared): State<Shared>) -> (StatusCode, String) {
    let reasons = shared.readiness.0.lock().clone();
    if reasons.is_empty() {
        (StatusCode::OK, "ok\n".into())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", reasons.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_whose_passes_do_not_end_is_not_healthy() {
        let (liveness, now) = (Liveness::default(), Instant::now());
        assert_eq!(health(&liveness, now + LIMIT).0, StatusCode::OK, "it stands by");
        liveness.begin(&("iot".into(), "prod".into()));
        assert_eq!(health(&liveness, now).0, StatusCode::OK);
        let (status, text) = health(&liveness, Instant::now() + LIMIT);
        assert_eq!(
            (status, text.as_str()),
            (StatusCode::SERVICE_UNAVAILABLE, "no pass over a cluster has ended for 15 minutes\n")
        );
    }
}
