//! Gives up a request to which the API server says nothing.
//!
//! kube limits neither the wait for an answer nor that for the rest of a list. If the machine of an API server loses power after it
//! has taken a request, the connection stays open. The Lease is renewed over other connections, so no other operator would take over.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use http::Request;
use kube::Client;
use kube::client::Body;
use tokio::time::timeout;
use tower::BoxError;

/// Longest silence in a request. The API server ends one after 60 s by default.
const REQUEST: Duration = Duration::from_secs(70);
/// Longest silence in a watch, which kube asks the API server to end after 290 s.
const WATCH: Duration = Duration::from_secs(310);

#[derive(Debug, thiserror::Error)]
#[error("the API server has sent nothing for {} s", .0.as_secs())]
struct Silent(Duration);

/// Returns a client whose requests fail if the answer, or its next part, takes too long.
pub(crate) fn limited(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request: Request<Body>| {
        let client = client.clone();
        let is_watch = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "watch=true"));
        let limit = if is_watch { WATCH } else { REQUEST };
        async move {
            let answer = timeout(limit, client.send(request)).await;
            let response = answer.map_err(|_| kube::Error::Service(Silent(limit).into()))??;
            Ok::<_, kube::Error>(response.map(|body| limited_body(body, limit)))
        }
    });
    Client::new(service, namespace)
}

fn limited_body(body: Body, limit: Duration) -> axum::body::Body {
    let chunks = axum::body::Body::new(body).into_data_stream();
    axum::body::Body::from_stream(stream::try_unfold(chunks, move |mut chunks| async move {
        let chunk = timeout(limit, chunks.next()).await.map_err(|_| Silent(limit))?.transpose()?;
        Ok::<_, BoxError>(chunk.map(|chunk| (chunk, chunks)))
    }))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::pending;

    use futures::TryStreamExt as _;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::Api;
    use kube::api::{ListParams, WatchParams};
    use tokio::time::Instant;

    use super::*;

    /// Returns the API of a server that falls silent before its answer, or in the middle of it.
    fn silent_server(begins_answer: bool) -> Api<ConfigMap> {
        let service = tower::service_fn(move |_: Request<Body>| async move {
            if !begins_answer {
                pending::<()>().await;
            }
            let chunks = stream::iter([Ok::<_, Infallible>("{")]).chain(stream::pending());
            Ok::<_, Infallible>(http::Response::new(axum::body::Body::from_stream(chunks)))
        });
        Api::default_namespaced(limited(Client::new(service, "floor")))
    }

    /// Returns after how long the request has failed for silence.
    async fn given_up<T: std::fmt::Debug>(request: impl Future<Output = kube::Result<T>>) -> Duration {
        let began = Instant::now();
        let error = timeout(Duration::from_hours(1), request).await.expect("the request ends").unwrap_err();
        assert!(error.to_string().contains("has sent nothing"), "{error}");
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_list_and_a_watch_end_when_the_api_server_falls_silent() {
        for api in [false, true].map(silent_server) {
            assert_eq!(given_up(api.list(&ListParams::default())).await, REQUEST);
            let watch = async { api.watch(&WatchParams::default(), "0").await?.boxed().try_next().await };
            assert_eq!(given_up(watch).await, WATCH);
        }
    }
}
