//! Finds out who a client is, with the credentials that its listener accepts.
//!
//! Invariants: no source admits a client under the name of a user of the document, on no listener. Credentials that a listener
//! does not accept fail like wrong ones.

use std::net::IpAddr;
use std::sync::Arc;

use covey_contract::access::{CertificateName, MAX_PASSWORD_BYTES};
use covey_contract::config::Credentials;
use covey_mqtt::connection::{AuthRequest, AuthStep};
use futures::future::try_join_all;

use super::proof::Proof;
use super::refusals::log_refusal;
use super::scram::{self, Exchange};
use super::user_source::{Client, Refused, UserSource};
use super::users::{Principal, Users};
use super::{Access, AuthResult, Failure};

/// Authentication Method whose data is a token, of `authentication.jwt` or of a ServiceAccount.
const JWT: &str = "JWT";

type Identified = Result<Arc<Principal>, Refused>;

impl Access {
    /// Returns a handle that accepts only these credentials, and asks the sources of users in their order.
    #[must_use]
    pub fn accepting(&self, accepted: &[Credentials]) -> Self {
        Self { inner: self.inner.clone(), accepted: accepted.into() }
    }

    /// Authenticates a client and checks that the user may use the client id. `certificate` has the names in the client's
    /// certificate, which was verified; without one it is empty.
    ///
    /// # Errors
    /// Returns [`Failure`] if the client must be refused; [`Failure::reason_code`] is the code for CONNACK.
    pub async fn authenticate(
        &self,
        username: Option<&str>,
        password: Option<&[u8]>,
        client_id: &str,
        peer: IpAddr,
        certificate: &[CertificateName],
    ) -> Result<Arc<Principal>, Failure> {
        let (name, secret) = (username.unwrap_or_default(), password.unwrap_or_default());
        let client = Client { username: name, password: secret, client_id, peer, certificate, is_counted: false };
        self.conclude(self.identify(client).await, client_id)
    }

    /// Performs one step of an enhanced authentication with the method `SCRAM-SHA-256` or `JWT`. `exchange` is the state after
    /// the previous step.
    ///
    /// # Errors
    /// Returns [`Failure`] if the client must be refused.
    pub fn authenticate_step(
        &self,
        exchange: Option<Exchange>,
        request: AuthRequest<'_>,
    ) -> Result<AuthStep<Exchange, Principal>, Failure> {
        let AuthRequest { method, data, username, client_id, peer } = request;
        let client = Client { username, password: data, client_id, peer, certificate: &[], is_counted: false };
        let step = match method {
            scram::METHOD if self.accepts(Credentials::Scram) => self.scram_step(exchange, &client),
            JWT if self.accepts(Credentials::Jwt) || self.accepts(Credentials::ServiceAccount) => {
                self.identify_by_token(&client).map(|principal| AuthStep::Done(principal, None))
            }
            _ => return Err(Failure::BadMethod),
        };
        let (identified, data) = match step {
            Ok(challenge @ AuthStep::Challenge(..)) => return Ok(challenge),
            Ok(AuthStep::Done(principal, data)) => (Ok(principal), data),
            Err(refused) => (Err(refused), None),
        };
        if matches!(identified, Err(Refused::Unknown | Refused::Wrong)) {
            self.inner.passwords.note_failure(&client);
        }
        Ok(AuthStep::Done(self.conclude(identified, client_id)?, data))
    }

    /// Reads the rules of a client that has logged in again, if its source caches them. Returns `false` if the source does not answer.
    pub async fn reload(&self, principal: &Principal, client_id: &str, peer: IpAddr) -> bool {
        let username = principal.name();
        let client = Client { username, password: &[], client_id, peer, certificate: &[], is_counted: false };
        let reloads = self.sources().into_iter().map(|source| source.reload(client));
        principal.is_in_document() || try_join_all(reloads).await.is_ok()
    }

    /// Checks the client id and counts the result of a login.
    fn conclude(&self, identified: Identified, client_id: &str) -> Result<Arc<Principal>, Failure> {
        let (result, counted) = match identified {
            Ok(principal) if principal.may_take(client_id) => (Ok(principal), AuthResult::Success),
            Ok(_) => (Err(Failure::NotAuthorized), AuthResult::NotAuthorized),
            Err(Refused::Unknown | Refused::Wrong) => (Err(Failure::BadCredentials), AuthResult::BadCredentials),
            Err(Refused::Busy) => (Err(Failure::Busy), AuthResult::Busy),
            Err(Refused::Limited) => (Err(Failure::Busy), AuthResult::RateLimit),
            Err(Refused::Unavailable) => (Err(Failure::Unavailable), AuthResult::Unavailable),
        };
        self.inner.options.observer.authenticated(counted);
        result
    }

    fn accepts(&self, credentials: Credentials) -> bool {
        self.accepted.contains(&credentials)
    }

    pub(super) fn users(&self) -> Result<Arc<Users>, Refused> {
        self.inner.users.load_full().ok_or(Refused::Unavailable)
    }

    /// Returns the sources that the listener accepts, in its order.
    fn sources(&self) -> Vec<&dyn UserSource> {
        let of_kind = |kind: &Credentials| self.inner.sources.iter().find(|source| source.kind() == *kind);
        self.accepted.iter().filter_map(of_kind).map(Arc::as_ref).collect()
    }

    /// Finds out who a client is by what its CONNECT has.
    async fn identify(&self, client: Client<'_>) -> Identified {
        let users = self.users()?;
        let certified = users.certified(client.username, client.certificate);
        if let Some(principal) = certified.filter(|_| client.password.is_empty() && self.accepts(Credentials::X509)) {
            return Ok(principal.clone());
        }
        // Some libraries send empty fields instead of none.
        let is_anonymous = client.username.is_empty() && client.password.is_empty();
        if is_anonymous && self.inner.options.anonymous && self.accepts(Credentials::Anonymous) {
            return users.anonymous().ok_or(Refused::Unknown);
        }
        match self.service_account(&users, &client) {
            Some(principal) => Ok(principal),
            None => self.identify_by_password(&users, client).await,
        }
    }

    /// A user of the document is never looked up elsewhere, whatever its password is. A failure takes the time of the document and
    /// that of the sources, wherever the user is, and counts for the address.
    async fn identify_by_password(&self, users: &Users, client: Client<'_>) -> Identified {
        let (sources, passwords) = (self.sources(), &self.inner.passwords);
        let is_in_document = sources.is_empty() || users.has(client.username);
        let was_limited = passwords.is_limited(&client);
        let (found, asked) = if is_in_document {
            // No password matches the user "".
            let username = if self.accepts(Credentials::Password) { client.username } else { "" };
            (passwords.check(users, &Client { username, ..client }).await, 0)
        } else {
            look_up(&sources, users, client).await
        };
        if !matches!(found, Err(Refused::Unknown | Refused::Wrong)) {
            return found;
        }
        // Nobody hashes a password that is longer.
        if client.password.len() > MAX_PASSWORD_BYTES {
            passwords.note_failure(&client);
            return found;
        }
        let (asked, others) = sources.split_at(asked);
        // A source may refuse without a look at the limit, as one of tokens does. The hashes of the document then come first, so that
        // this name meets the limit in the same way as those of the document.
        let is_document_next =
            !is_in_document && (was_limited || asked.iter().all(|source| source.kind() == Credentials::Jwt));
        if is_document_next && passwords.compare(&client, &[], &users.work).await == Err(Refused::Limited) {
            return Err(Refused::Limited);
        }
        // Count the failure first. The remaining work queues behind other guesses, which would pass the limit meanwhile.
        passwords.note_failure(&client);
        let client = Client { is_counted: true, ..client };
        for source in others {
            source.pretend(client).await;
        }
        if !is_in_document && !is_document_next {
            // The login has failed already, so only the duration of this comparison matters.
            passwords.compare(&client, &[], &users.work).await.ok();
        }
        found
    }

    fn identify_by_token(&self, client: &Client<'_>) -> Identified {
        let users = self.users()?;
        if let Some(principal) = self.service_account(&users, client) {
            return Ok(principal);
        }
        let issuer = self.sources().into_iter().find(|source| source.kind() == Credentials::Jwt);
        complete(&issuer.ok_or(Refused::Unknown)?.verify_token(client)?, &users)
    }

    /// Returns the user of the document if the password is a token of its ServiceAccount.
    fn service_account(&self, users: &Users, client: &Client<'_>) -> Option<Arc<Principal>> {
        let user = users.get(client.username).filter(|_| self.accepts(Credentials::ServiceAccount))?;
        let verified = user.proofs.valid().find_map(Proof::service_account)?.verify(client.password);
        let log =
            |problem: &String| log_refusal!(client.username, problem = problem, "the token of a client is refused");
        verified.inspect_err(log).ok().map(|ends| user.until(ends))
    }

    /// Both steps read the document in force, so a user that is deleted between them is refused. The message of a step takes
    /// the place of the client's password.
    fn scram_step(
        &self,
        exchange: Option<Exchange>,
        client: &Client<'_>,
    ) -> Result<AuthStep<Exchange, Principal>, Refused> {
        let (users, passwords) = (self.users()?, &self.inner.passwords);
        let Some(exchange) = exchange else {
            let salt_of = |name: &str| {
                let unknown = scram::salt_of_unknown(&(self.inner.options.secret)(), name);
                let keys = users.get(name).and_then(|user| user.proofs.valid().find_map(Proof::scram));
                keys.map_or(unknown, |keys| keys.salt.clone())
            };
            let (exchange, challenge) =
                Exchange::begin(client.password, &scram::nonce(), salt_of).ok_or(Refused::Wrong)?;
            let is_same_user = client.username.is_empty() || client.username == exchange.username();
            return if is_same_user {
                Ok(AuthStep::Challenge(exchange, challenge.into()))
            } else {
                Err(Refused::Wrong)
            };
        };
        let answer = exchange.read(client.password).ok_or(Refused::Wrong)?;
        let user = users.get(exchange.username());
        let proved = user.zip(answer.verify(user.iter().flat_map(|user| user.proofs.valid())));
        // Here and not in the first step, or a client could begin many exchanges before its first failure. Generated passwords
        // are exempt, so that clients behind one address do not lock each other out.
        let is_exempt = proved.as_ref().and_then(|(_, (proof, _))| proof.scram()).is_some_and(|keys| keys.is_generated);
        if passwords.is_limited(client) && !is_exempt {
            return Err(Refused::Limited);
        }
        let (user, (proof, signature)) = proved.ok_or(Refused::Wrong)?;
        user.proofs.note_use(proof);
        Ok(AuthStep::Done(user.clone(), Some(signature.into())))
    }
}

/// Asks the sources for a user that the document does not have, until one decides. Also returns how many were asked.
async fn look_up(sources: &[&dyn UserSource], users: &Users, client: Client<'_>) -> (Identified, usize) {
    for (position, source) in sources.iter().enumerate() {
        match source.authenticate(client).await {
            Err(Refused::Unknown) => {}
            decided => return (decided.and_then(|principal| complete(&principal, users)), position + 1),
        }
    }
    (Err(Refused::Unknown), sources.len())
}

/// Returns the user of a source with the rules of its groups. Refuses it if the document has its name: a token may name another
/// user than CONNECT.
fn complete(principal: &Arc<Principal>, users: &Users) -> Identified {
    principal.with_present_rules(users).filter(|_| !users.has(principal.name())).ok_or(Refused::Wrong)
}
