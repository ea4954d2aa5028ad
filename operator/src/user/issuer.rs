//! The API server as the issuer of ServiceAccount tokens. The operator reads its public keys, and the access document brings them
//! to the brokers.
//!
//! Kubernetes lets every ServiceAccount read both paths, by the ClusterRole `system:service-account-issuer-discovery`.

use std::time::Duration;

use covey_contract::access::{ServiceAccount, checksum};
use covey_crds::MqttUser;
use kube::{Client, ResourceExt as _};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::credentials::Problem;
use crate::access::{Credential, Origin};

/// Interval between two reads, while a user has a ServiceAccount.
const REFRESH: Duration = Duration::from_secs(30);
/// Time for a read. Changes of access wait for it.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What was last read.
#[derive(Debug, Default)]
pub(crate) struct Issuer(Option<(Instant, Result<Discovery, String>)>);

#[derive(Debug)]
struct Discovery {
    issuer: String,
    /// The JSON Web Key Set.
    keys: String,
}

impl Issuer {
    /// Reads the keys if one of the users needs them and they are not recent.
    pub(crate) async fn refresh(&mut self, client: &Client, users: &[MqttUser]) {
        let is_recent = self.0.as_ref().is_some_and(|(read, _)| read.elapsed() < REFRESH);
        if !is_recent && users.iter().any(|user| user.spec.authentication.service_account.is_some()) {
            let found = timeout(TIMEOUT, discover(client)).await.unwrap_or_else(|late| Err(late.to_string()));
            self.0 = Some((Instant::now(), found));
        }
    }

    /// Returns the credential of a user; `None` if it has no ServiceAccount.
    pub(crate) fn credential(&self, user: &MqttUser) -> Option<Result<Credential, Problem>> {
        let (account, (_, found)) = user.spec.authentication.service_account.as_ref().zip(self.0.as_ref())?;
        let namespace = user.namespace().unwrap_or_default();
        let credential = |Discovery { issuer, keys }: &Discovery| {
            let subject = format!("system:serviceaccount:{namespace}:{}", account.name);
            // With an audience of its own, a token for a broker is of no use at the API server or at another cluster.
            let audience = format!("covey://{}/{}", user.cluster_namespace(), user.spec.cluster_ref.name);
            let source = format!("serviceaccount:{}", checksum(format!("{subject} {issuer} {keys}").as_bytes()));
            let account = ServiceAccount { subject, issuer: issuer.clone(), audience, keys: keys.clone() };
            Credential { source, origin: Origin::ServiceAccount(Box::new(account)), password: vec![] }
        };
        Some(found.as_ref().map(credential).map_err(|problem| Problem::NoKeys(problem.clone())))
    }
}

async fn discover(client: &Client) -> Result<Discovery, String> {
    let configuration = get(client, "/.well-known/openid-configuration").await?;
    let issuer = configuration.get("issuer").and_then(Value::as_str).ok_or("it names no issuer")?;
    // Not `jwks_uri`, which may lead out of the cluster.
    let set = get(client, "/openid/v1/jwks").await?;
    // Brokers verify no token with other keys, which must not replace the last ones.
    let is_public = |key: &&Value| matches!(key.get("kty").and_then(Value::as_str), Some("RSA" | "EC" | "OKP"));
    set.get("keys").and_then(Value::as_array).into_iter().flatten().find(is_public).ok_or("it has no public key")?;
    Ok(Discovery { issuer: issuer.to_owned(), keys: set.to_string() })
}

async fn get(client: &Client, path: &str) -> Result<Value, String> {
    let request = http::Request::get(path).body(vec![]).map_err(|error| error.to_string())?;
    client.request(request).await.map_err(|error| format!("GET {path}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_api_server_that_fails_hangs_or_answers_wrongly_gives_no_keys() {
        let users = [crate::test_support::user("a", "authentication: {serviceAccount: {name: a}}")];
        let right = r#"{"issuer": "api", "keys": [{"kty": "RSA"}]}"#;
        for (delay, status, body, has_keys) in [
            (0, 200, right, true),
            (60, 200, right, false),
            (0, 503, right, false),
            (0, 200, "<html>", false),
            (0, 200, r#"{"issuer": "api", "keys": []}"#, false),
        ] {
            let service = tower::service_fn(move |_: http::Request<Body>| async move {
                tokio::time::sleep(Duration::from_secs(delay)).await;
                Ok::<_, Infallible>(http::Response::builder().status(status).body(Body::from(Vec::from(body))).unwrap())
            });
            let mut issuer = Issuer::default();
            issuer.refresh(&Client::new(service, "floor"), &users).await;
            assert_eq!(issuer.credential(&users[0]).unwrap().is_ok(), has_keys, "{status} after {delay} s: {body}");
        }
    }
}
