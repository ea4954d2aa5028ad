//! Runs the operator until shutdown: the HTTP server, and, while this process holds the Lease, the controllers of each
//! watched namespace.
//!
//! `covey operator` calls [`run`]; tests call [`run_with`] with their own client.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderValue;
use http::header::USER_AGENT;
use kube::Client;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::controllers::{RETRY, scopes, unreadable, watch};
use crate::http::{Readiness, serve};
use crate::lease::Candidate;
use crate::liveness::Liveness;
use crate::metrics::{self, Metrics};
use crate::options::Options;

const AGENT: &str = concat!("covey-operator/", env!("CARGO_PKG_VERSION"));

/// Why the operator stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to configure the Kubernetes client: {0}")]
    Config(#[source] Box<kube::Error>),
    #[error(transparent)]
    Metrics(#[from] metrics::Error),
    #[error("failed to serve HTTP on {address}: {source}")]
    Http { address: SocketAddr, source: std::io::Error },
    #[error(
        "another operator has taken the Lease, because this one had not renewed it in time; started again, it stands by"
    )]
    LostLease,
}

/// Runs until `shutdown` is cancelled, with a client configured by the pod's environment or by a kubeconfig.
///
/// The future is boxed so that its code is generated in this crate and not in the one that polls it.
///
/// # Errors
/// If the client cannot be configured, or as [`run_with`].
pub fn run(options: Options, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        let config = kube::Config::infer().await.map_err(kube::Error::InferConfig);
        let mut config = config.map_err(|error| Error::Config(Box::new(error)))?;
        // The client would repeat a request that is answered with 429, as a refused eviction is, up to 15 times and for
        // minutes. Access changes of the cluster would wait for that; the next pass asks again.
        config.default_retry = false;
        // Names the operator in the audit log and, up to the slash, as the manager of its Lease.
        config.headers.push((USER_AGENT, HeaderValue::from_static(AGENT)));
        let client = Client::try_from(config).map_err(|error| Error::Config(Box::new(error)))?;
        run_with(client, options, shutdown).await
    })
}

/// Runs until `shutdown` is cancelled, with the given client.
///
/// # Errors
/// If the metrics cannot be registered, the HTTP server fails, or another operator has taken the Lease: what this process
/// remembers of the clusters is old then. A failed reconcile is logged and tried again.
pub async fn run_with(client: Client, options: Options, shutdown: CancellationToken) -> Result<(), Error> {
    let client = crate::sanitize::sanitized(crate::silence::limited(client));
    let metrics = Metrics::new(env!("CARGO_PKG_VERSION"))?;
    let readiness = Readiness::waiting(vec!["starting".into()]);
    let liveness = Liveness::default();
    let address = options.http;
    let server = serve(address, metrics.clone(), readiness.clone(), liveness.clone(), shutdown.clone());
    let (served, worked) = tokio::join!(
        async {
            let served = server.await;
            // Without probes and metrics the process cannot be supervised. Stop it, so that it is restarted.
            shutdown.cancel();
            served
        },
        async {
            let worked = Box::pin(work(client, &options, &metrics, &readiness, liveness, &shutdown)).await;
            shutdown.cancel();
            worked
        }
    );
    served.map_err(|source| Error::Http { address, source })?;
    worked
}

/// Waits for the custom resources and for the Lease, and runs the controllers until `shutdown` is cancelled.
///
/// # Errors
/// If the Lease is lost.
async fn work(
    client: Client,
    options: &Options,
    metrics: &Metrics,
    readiness: &Readiness,
    liveness: Liveness,
    shutdown: &CancellationToken,
) -> Result<(), Error> {
    let mut candidate = Candidate::new(client.clone(), options);
    let holds = async {
        await_definitions(&client, options, readiness).await;
        candidate.until(true, readiness).await;
    };
    let holds = tokio::select! {
        () = holds => true,
        () = shutdown.cancelled() => false,
    };
    if holds {
        tracing::info!("this operator holds the Lease and works");
        metrics.leads();
        let mut context = Context::new(client, candidate.permit(), metrics.clone(), options);
        context.liveness = liveness;
        let context = Arc::new(context);
        tokio::select! {
            // Ends after the passes that are under way, so that the next operator does not meet their requests.
            () = learn_platform(&context, shutdown).then(|()| watch(&context, options, shutdown)) => {}
            () = candidate.until(false, readiness) => return Err(Error::LostLease),
        }
    }
    candidate.release().await;
    Ok(())
}

/// Asks the API server for its platform until it answers, or `shutdown` is cancelled.
async fn learn_platform(context: &Context, shutdown: &CancellationToken) {
    while let Err(error) = context.learn_platform().await {
        tracing::warn!(%error, "failed to read the API groups; trying again");
        tokio::select! {
            () = tokio::time::sleep(RETRY) => {}
            () = shutdown.cancelled() => return,
        }
    }
}

/// Waits until the API server serves the custom resources. Meanwhile `/readyz` reports which are missing. One namespace
/// that can be read is enough: the others, for example one whose Role is gone, must not hold it up.
async fn await_definitions(client: &Client, options: &Options, readiness: &Readiness) {
    loop {
        let mut missing = Vec::new();
        for namespace in scopes(options) {
            let unreadable = unreadable(client, namespace).await;
            if unreadable.is_empty() {
                return;
            }
            missing.extend(unreadable);
        }
        tracing::warn!(missing = missing.join("; "), "waiting for the custom resources");
        readiness.set(missing);
        tokio::time::sleep(RETRY).await;
    }
}
