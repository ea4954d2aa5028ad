//! Users whom an HTTP service admits. It answers as it does to EMQX 5, or to EMQX 4 ([`emqx4`]).
//!
//! ```text
//!  CONNECT -> POST with user name, password, client id and address -> allow  --> the rules in the answer
//!                                                                      deny   --> refused
//!                                                                      ignore --> the next source
//! ```
//! The service is asked at the login only. Its client keeps the rules until it disconnects or its login expires.
//! Invariant: without an answer that allows it, nobody enters.

mod answer;
mod emqx4;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::Method;
use covey_contract::access::MAX_PASSWORD_BYTES;
use covey_contract::config::{Credentials, Dialect, Http as Settings};
use covey_mqtt::scheduler::urgent;
use futures::future::BoxFuture;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::answer::{Answer, Verdict};
use super::endpoint::{AT_A_TIME, Endpoint, Error, JSON};
use super::observer::{Source, SourceResult};
use super::refusals::log_refusal;
use super::remote::Remote;
use super::user_source::{Client, Refused, SourceContext, UserSource};
use super::users::Principal;

/// What the service is told about a client, with the names that EMQX has for it.
#[derive(Debug, Default, Serialize)]
struct Login<'a> {
    username: &'a str,
    password: &'a str,
    clientid: &'a str,
    peerhost: &'a str,
}

/// Users whom an HTTP service admits.
pub(super) struct Http {
    endpoint: Arc<Endpoint>,
    dialect: Dialect,
    superusers: bool,
    /// Groups of every client.
    groups: Arc<[Box<str>]>,
    /// Whether a service for EMQX 4 has refused a client without a name when it was last asked. Until then it admits nobody.
    is_selective: AtomicBool,
    remote: Remote,
    context: SourceContext,
}

impl Http {
    /// Reads the headers of requests and the authority of the service. Blocks on file I/O.
    pub(super) fn open(settings: &Settings, context: SourceContext) -> Self {
        Self {
            endpoint: Arc::new(Endpoint::open(settings.url.clone(), settings.credentials.clone())),
            dialect: settings.dialect,
            superusers: settings.superusers,
            groups: settings.groups.iter().map(|group| group.as_str().into()).collect(),
            is_selective: AtomicBool::new(false),
            remote: Remote::new(Source::Http, AT_A_TIME, context.clone()),
            context,
        }
    }

    async fn login(&self, client: Client<'_>) -> Result<Arc<Principal>, Refused> {
        // No user has an empty name, and "$all" stands for all users in rules of EMQX.
        if matches!(client.username, "" | "$all") {
            return Err(Refused::Unknown);
        }
        // It may be a token for the next source.
        if client.password.len() > MAX_PASSWORD_BYTES {
            return Err(Refused::Unknown);
        }
        // Bounds the requests for one address too.
        if self.context.passwords.is_limited(&client) {
            return Err(Refused::Limited);
        }
        let answer = self.ask(&client).await?;
        match answer.result {
            // Many servers answer 200 at a wrong URL, and a login can come before the first probe.
            Verdict::Allow if self.dialect == Dialect::Emqx4 && !self.is_selective.load(Ordering::Relaxed) => {
                self.ask(&without_credentials(&client)).await?;
            }
            Verdict::Allow => {}
            Verdict::Deny => return Err(Refused::Wrong),
            Verdict::Ignore => return Err(Refused::Unknown),
        }
        let grant = answer.grant(&client, self.superusers, self.groups.clone()).map_err(|problem| {
            log_refusal!(client.username, problem = problem, "the answer of the HTTP service of users cannot be used");
            Refused::Unavailable
        })?;
        Principal::granted(client.username, &grant, &self.context.observer).ok_or(Refused::Unavailable)
    }

    async fn post(&self, login: &Login<'_>) -> Result<Answer, Error> {
        let answer = if self.dialect == Dialect::Emqx4 && !self.endpoint.wants_json() {
            self.endpoint.request(Method::POST, emqx4::FORM, emqx4::form(login)).await
        } else {
            self.endpoint.request(Method::POST, JSON, serde_json::to_vec(login)?).await
        };
        match self.dialect {
            Dialect::Emqx5 => Ok(serde_json::from_slice(&answer?)?),
            Dialect::Emqx4 => {
                let verdict = emqx4::verdict(answer)?;
                if login.username.is_empty() {
                    self.is_selective.store(verdict != Verdict::Allow, Ordering::Relaxed);
                    if verdict == Verdict::Allow {
                        return Err(Error::AdmitsAll);
                    }
                }
                Ok(verdict.into())
            }
        }
    }

    /// Asks the service about a client, unless it is known to be down.
    async fn ask(&self, client: &Client<'_>) -> Result<Answer, Refused> {
        let Ok(password) = std::str::from_utf8(client.password) else {
            // A user of the document takes this time too.
            let asked = Box::pin(self.ask(&without_credentials(client))).await;
            let not_asked = asked.err().filter(|refused| matches!(refused, Refused::Limited | Refused::Busy));
            return Err(not_asked.unwrap_or(Refused::Wrong));
        };
        let peerhost = client.peer.to_canonical().to_string();
        let login = Login { username: client.username, password, clientid: client.client_id, peerhost: &peerhost };
        urgent(self.ask_in_turn(client, &login)).await
    }

    /// Waits for a turn, and makes the request for a client.
    async fn ask_in_turn(&self, client: &Client<'_>, login: &Login<'_>) -> Result<Answer, Refused> {
        let turn = self.remote.turn().await?;
        // Guesses that came at once have all passed the limit before the first of them failed.
        if self.context.passwords.is_limited(client) {
            return Err(Refused::Limited);
        }
        let answer = self.post(login).await;
        self.remote.count(SourceResult::of(&answer));
        let error = match answer {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        // The service may fail for this client only: it may delay a wrong password, or close the connection for a large request.
        // So the request of the probe decides.
        if error.is_outage()
            && let Some(error) = self.post(&Login::default()).await.err().filter(Error::is_outage)
        {
            self.set_down(Some(&error));
            return Err(Refused::Unavailable);
        }
        if matches!(error, Error::Timeout) {
            turn.back_off();
        }
        log_refusal!(client.username, error = error, "failed to look up a user at the HTTP service");
        // A service may refuse a wrong password in this way, such as with status 401. The caller counts only clear refusals.
        if !error.is_failure() && !client.username.is_empty() {
            self.context.passwords.note_failure(client);
        }
        Err(Refused::Unavailable)
    }

    /// Notes whether the service answers, and reports changes.
    fn set_down(&self, error: Option<&Error>) {
        if !self.remote.set_down(error.is_some()) {
            return;
        }
        if let Some(error) = error {
            warn!(%error, "the HTTP service of users does not answer, new clients are refused");
        } else {
            info!("the HTTP service of users answers");
        }
    }

    /// Asks about a client without a name. The service may refuse that in any way, but it must not fail.
    async fn probe(&self) {
        let endpoint = self.endpoint.clone();
        // A panic leaves the headers as they are.
        tokio::task::spawn_blocking(move || endpoint.reload()).await.ok();
        // Logins take all turns, and would notice.
        let Some(_turn) = self.remote.probing_turn().await else { return };
        let answer = self.post(&Login::default()).await;
        self.set_down(answer.err().filter(|error| error.is_outage() || error.is_failure()).as_ref());
    }
}

/// Returns a login from the same address with an empty user name, password and client id.
fn without_credentials<'a>(client: &Client<'a>) -> Client<'a> {
    Client { username: "", password: &[], client_id: "", ..*client }
}

impl UserSource for Http {
    fn kind(&self) -> Credentials {
        Credentials::Http
    }

    fn authenticate<'a>(&'a self, client: Client<'a>) -> BoxFuture<'a, Result<Arc<Principal>, Refused>> {
        Box::pin(self.login(client))
    }

    fn pretend<'a>(&'a self, client: Client<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // Only the duration of the request matters.
            self.ask(&without_credentials(&client)).await.ok();
        })
    }

    fn follow(self: Arc<Self>, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let keep_up = async {
                loop {
                    self.probe().await;
                    self.remote.until_probe().await;
                }
            };
            shutdown.run_until_cancelled(keep_up).await;
        })
    }
}

#[cfg(test)]
mod tests;
