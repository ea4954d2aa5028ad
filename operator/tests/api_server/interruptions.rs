//! Operators that are interrupted at a chosen moment: killed at a certain request, with an eviction that is late, or with
//! watches that fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use axum::http::{Request, Response};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The life of an operator that is killed at one of its requests to the API server and the nodes.
#[derive(Debug)]
pub(crate) struct Lifetime {
    left: AtomicI64,
    over: Notify,
}

impl Lifetime {
    /// A life that ends with this request.
    pub(crate) fn of(requests: i64) -> Arc<Self> {
        Arc::new(Self { left: AtomicI64::new(requests), over: Notify::new() })
    }

    /// Makes a request. The last one is carried out, but the operator does not see the answer. Later ones are not made.
    pub(crate) async fn spend<T>(&self, request: impl Future<Output = T>) -> T {
        let left = self.left.fetch_sub(1, Ordering::Relaxed);
        if left > 1 {
            return request.await;
        }
        if left == 1 {
            drop(request.await);
            self.over.notify_one();
        }
        std::future::pending().await
    }

    /// Returns when the last request was carried out.
    pub(crate) async fn ended(&self) {
        self.over.notified().await;
    }
}

/// Returns a client whose requests end with `lifetime`.
pub(crate) fn mortal(client: Client, lifetime: &Arc<Lifetime>) -> Client {
    let lifetime = Arc::clone(lifetime);
    through(client, move |client, request| {
        let lifetime = Arc::clone(&lifetime);
        async move { lifetime.spend(client.send(request)).await }
    })
}

/// An eviction that reaches the API server only after a test has released it.
#[derive(Debug, Default)]
pub(crate) struct Late {
    /// Path of the request, once it was made.
    pub(crate) path: Mutex<Option<String>>,
    pub(crate) released: Notify,
    /// HTTP status of the answer.
    pub(crate) answer: Mutex<Option<u16>>,
}

/// Returns a client whose evictions are late.
pub(crate) fn delayed(client: Client, late: &Arc<Late>) -> Client {
    let late = Arc::clone(late);
    through(client, move |client, request| {
        let late = Arc::clone(&late);
        async move {
            let path = request.uri().path().to_owned();
            if !path.ends_with("/eviction") {
                return client.send(request).await;
            }
            *late.path.lock() = Some(path);
            late.released.notified().await;
            let answer = client.send(request).await?;
            *late.answer.lock() = Some(answer.status().as_u16());
            Ok(answer)
        }
    })
}

/// The answer to a watch whose resource version the API server has forgotten.
const EXPIRED: &[u8] = br#"{"type": "ERROR", "object": {"status": "Failure", "reason": "Expired", "code": 410}}"#;

/// Returns a client whose watches fail at once while `fail` is true.
pub(crate) fn unwatched(client: Client, fail: &Arc<AtomicBool>) -> Client {
    let fail = Arc::clone(fail);
    through(client, move |client, request| {
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        let fails = is_watch && fail.load(Ordering::Relaxed);
        async move { if fails { Ok(Response::new(Body::from(EXPIRED.to_vec()))) } else { client.send(request).await } }
    })
}

/// Returns a client whose requests take this way.
pub(crate) fn through<F>(client: Client, way: impl Fn(Client, Request<Body>) -> F + Send + 'static) -> Client
where
    F: Future<Output = Result<Response<Body>, kube::Error>> + Send + 'static,
{
    Client::new(tower::service_fn(move |request| way(client.clone(), request)), "default")
}
