//! Access control: authentication and authorization by the loaded access document with the highest revision.
//!
//! Each CONNECT is authenticated here. The connection then checks every publish and subscription against its
//! [`Principal`], which it refreshes after each change of the revision.
//! Invariant: without a document every client is refused. The enforced rules always come from one complete document.
//! `docs/design/access.md` describes the way of a rule from the custom resource to the decision.
//!
//! ```text
//!  disk copy (at start) --+
//!  mounted Secret (1 s) --+--> higher revision? --> compiles? --> enforced, kept on disk, revision announced
//!  operator (gRPC) -------+        no: ignored        no: the old rules stay in force, rejected_revision is set
//! ```

mod bans;
mod candidate;
mod denials;
pub mod emqx;
mod endpoint;
mod hash;
mod hashing;
mod http;
mod jwt;
mod login;
mod membership;
mod observer;
mod password_cache;
mod proof;
mod question;
mod refusals;
mod remote;
mod review;
mod scram;
mod sql;
#[cfg(test)]
mod tests;
mod user_source;
mod users;
mod verify;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use covey_codec::ReasonCode;
use covey_contract::access::{Document, Error as DocumentError, display_revision};
use covey_contract::config::{Authentication, Config, Credentials};
use covey_contract::proto::{AccessChanges, AccessStatus};
use covey_core::shard::Will;
use covey_mqtt::listener::Secret;
use covey_node::WillAuthor;
use covey_supervise::sleep_period;
use futures::future::{join, join_all};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

pub use self::denials::Denials;
pub use self::observer::{AuthMethod, AuthResult, Observer, Source, SourceResult};
pub use self::question::{Decision, Question, answer, decide, refusal};
pub use self::review::{Review, ReviewError};
pub use self::scram::Exchange;
pub use self::users::Principal;

use self::bans::Bans;
use self::candidate::{Candidate, Keep, Mount};
use self::http::Http;
use self::jwt::Jwt;
use self::sql::Sql;
use self::user_source::{SourceContext, UserSource};
use self::users::Users;
use self::verify::Passwords;

/// Interval between reads of the mounted Secret.
const POLL: Duration = Duration::from_secs(1);

/// Parameters of [`Access::open`].
#[derive(Clone)]
pub struct Options {
    /// Directory on the data disk for the copy of the last document that was enforced.
    pub data: PathBuf,
    /// Directory where the access Secret is mounted. It may be missing.
    pub mount: PathBuf,
    /// Whether clients without user name and password get the rights of the user "".
    pub anonymous: bool,
    /// Where users are looked up that the document does not have.
    pub authentication: Authentication,
    /// Directory with the credentials for the database of users.
    pub credentials: PathBuf,
    /// Secret that all brokers share. SCRAM derives the salts of unknown users from it, so every broker names the same one.
    pub secret: Secret,
    /// Bytes that the hashes of passwords may take while they are computed.
    pub hash_bytes: u64,
    pub observer: Arc<dyn Observer>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("data", &self.data).field("mount", &self.mount).finish_non_exhaustive()
    }
}

impl Options {
    /// Returns the parameters that a broker's configuration has.
    pub fn new(config: &Config, secret: Secret, observer: Arc<dyn Observer>) -> Self {
        Self {
            data: config.paths.data.clone(),
            mount: config.paths.access.clone(),
            anonymous: config.anonymous,
            authentication: config.authentication.clone(),
            credentials: config.paths.sql.clone(),
            secret,
            // A separate budget of the same size as that of the connections, which is an eighth of the memory limit.
            hash_bytes: config.mqtt.max_buffered_bytes,
            observer,
        }
    }
}

/// Reason why a client is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The user is unknown or the password is wrong. The two cases are not told apart.
    #[error("bad user name or password")]
    BadCredentials,
    /// The user may not use the client id.
    #[error("client id is not the user's")]
    NotAuthorized,
    /// Too many password checks are queued, or the address failed too often.
    #[error("busy")]
    Busy,
    /// No access document has been loaded, or the source of the user does not answer.
    #[error("users cannot be looked up now")]
    Unavailable,
    /// The listener does not accept the Authentication Method.
    #[error("bad authentication method")]
    BadMethod,
}

impl Failure {
    /// Returns the reason code for CONNACK.
    pub fn reason_code(self) -> ReasonCode {
        match self {
            Self::BadCredentials => ReasonCode::BadUserNameOrPassword,
            Self::NotAuthorized => ReasonCode::NotAuthorized,
            Self::Busy => ReasonCode::ServerBusy,
            Self::Unavailable => ReasonCode::ServerUnavailable,
            Self::BadMethod => ReasonCode::BadAuthenticationMethod,
        }
    }
}

/// Handle on the enforced access document; cheap to clone.
#[derive(Clone)]
pub struct Access {
    inner: Arc<Inner>,
    /// Credentials that this handle accepts. Sources of users are asked in this order.
    accepted: Arc<[Credentials]>,
}

struct Inner {
    /// Parameters given to [`Access::open`].
    options: Options,
    /// Users and rules in force; `None` until a document has been loaded.
    users: ArcSwapOption<Users>,
    /// Revision in force; 0 means none.
    revision: watch::Sender<u64>,
    /// Password checks, their cache and their rate limits.
    passwords: Arc<Passwords>,
    bans: Bans,
    denials: Denials,
    /// Where users are looked up that the document does not have.
    sources: Vec<Arc<dyn UserSource>>,
    /// Revision of the last refused document that is newer than the enforced one, and why it was refused.
    rejected: ArcSwapOption<(u64, String)>,
    /// Held while a document is read and compiled. Callers lock it before they start a blocking thread, which cannot be cancelled.
    loading: Arc<tokio::sync::Mutex<Loading>>,
}

/// State of document loading.
#[derive(Default)]
struct Loading {
    /// The mounted Secret as it was last read.
    mount: Mount,
    /// Problems already logged since the last document was enforced; each is logged once.
    problems: BTreeSet<String>,
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Access").field("revision", &self.current_revision()).finish_non_exhaustive()
    }
}

impl Access {
    /// Loads the disk copy and the mounted Secret and enforces the one with the higher revision. Both may be missing.
    /// Blocks on file I/O, and must be called in a runtime.
    pub fn open(options: Options) -> Self {
        let (authentication, credentials) = (options.authentication.clone(), options.credentials.clone());
        Self::open_with(options, |context| {
            let mut sources: Vec<Arc<dyn UserSource>> = vec![];
            if let Some(settings) = &authentication.jwt {
                sources.push(Arc::new(Jwt::open(settings, context.clone())));
            }
            if let Some(settings) = &authentication.sql {
                sources.push(Arc::new(Sql::open(settings, &credentials, context.clone())));
            }
            if let Some(settings) = &authentication.http {
                sources.push(Arc::new(Http::open(settings, context)));
            }
            sources
        })
    }

    fn open_with(options: Options, sources: impl FnOnce(SourceContext) -> Vec<Arc<dyn UserSource>>) -> Self {
        let context = SourceContext::new(options.observer.clone(), options.hash_bytes);
        let mut inner = Inner {
            passwords: context.passwords.clone(),
            revision: context.revision.clone(),
            sources: sources(context),
            options,
            users: ArcSwapOption::empty(),
            bans: Bans::default(),
            denials: Denials::default(),
            rejected: ArcSwapOption::empty(),
            loading: Arc::default(),
        };
        let mut loading = Loading::default();
        if let Some((candidate, keep)) = candidate::read_copy(&inner.options.data) {
            inner.consider(&mut loading, candidate, keep);
        }
        inner.look_at_mount(&mut loading);
        inner.look_at_bans(&mut loading);
        inner.loading = Arc::new(loading.into());
        Self { inner: Arc::new(inner), accepted: Credentials::ALL.into() }
    }

    /// Polls the mounted Secret until shutdown and enforces newer documents and other bans. Keeps the rules of users from other
    /// sources up to date meanwhile, and forgets old failures and denials.
    pub async fn follow(self, shutdown: CancellationToken) {
        let sources = join_all(self.inner.sources.iter().map(|source| source.clone().follow(shutdown.clone())));
        join(self.clone().follow_mount(shutdown.clone()), sources).await;
    }

    async fn follow_mount(self, shutdown: CancellationToken) {
        // The first look is at once: the files were read before the disk was opened, which may have taken minutes.
        let mut pause = Duration::ZERO;
        while shutdown.run_until_cancelled(sleep_period(pause)).await.is_some() {
            pause = POLL;
            self.inner.passwords.release();
            self.inner.denials.release(jiff::Timestamp::now());
            let look = self.load(|inner, loading| {
                inner.look_at_mount(loading);
                inner.look_at_bans(loading);
            });
            if let Err(error) = look.await {
                warn!(%error, "failed to read the access secret, the rules in force stay");
            }
        }
    }

    /// Enforces the JSON document if it compiles and its revision is higher than the one in force. Returns the
    /// resulting status.
    pub async fn apply(&self, json: Bytes) -> AccessStatus {
        let apply = self.load(move |inner, loading| inner.consider(loading, Candidate::parse(&json), Keep::Yes));
        if let Err(error) = apply.await {
            warn!(%error, "failed to apply an access document, the rules in force stay");
        }
        self.status()
    }

    /// Enforces the document that the changes make of the enforced one. Changes nothing if another document is enforced, or
    /// if the result is not the document that was meant; then the whole document is needed. Returns the resulting status.
    pub async fn apply_changes(&self, changes: AccessChanges) -> AccessStatus {
        let apply = self.load(move |inner, loading| {
            let present = inner.users.load_full();
            if let Some(candidate) = present.and_then(|users| Candidate::changed(&users, &changes)) {
                inner.consider(loading, candidate, Keep::Yes);
            }
        });
        if let Err(error) = apply.await {
            warn!(%error, "failed to apply changes of access, the rules in force stay");
        }
        self.status()
    }

    /// Runs a step of loading on a blocking thread, after the earlier ones. Fails if the step panics.
    async fn load(
        &self,
        step: impl FnOnce(&Inner, &mut Loading) + Send + 'static,
    ) -> Result<(), tokio::task::JoinError> {
        let (inner, mut loading) = (self.inner.clone(), self.inner.loading.clone().lock_owned().await);
        tokio::task::spawn_blocking(move || step(&inner, &mut loading)).await
    }

    /// Returns the enforced revision with its size, and the last refused revision if it is newer.
    pub fn status(&self) -> AccessStatus {
        let rejected = self.inner.rejected.load();
        let (rejected_revision, rejected_reason) = rejected.as_deref().cloned().unwrap_or_default();
        let mut status =
            AccessStatus { rejected_revision, rejected_reason, takes_changes: true, ..AccessStatus::default() };
        if let Some(users) = &*self.inner.users.load() {
            status.revision = users.revision;
            status.hash.clone_from(&users.hash);
            status.users = users.len();
            status.rules = users.rules;
            status.previous_password_uses = users.previous_password_uses().collect();
        }
        status
    }

    /// Returns whether a document is enforced.
    pub fn is_loaded(&self) -> bool {
        self.inner.users.load().is_some()
    }

    /// Returns a receiver of the enforced revision; 0 means none. It is notified too of other bans, and when another source has
    /// changed the rules of its users. Connections then check their rights again.
    pub fn revision(&self) -> watch::Receiver<u64> {
        self.inner.revision.subscribe()
    }

    /// Makes all connections check their rights and their certificates again.
    pub fn notify_connections(&self) {
        self.inner.revision.send_modify(|_| {});
    }

    fn current_revision(&self) -> u64 {
        *self.inner.revision.borrow()
    }

    /// Returns the ban of a client, as text for the log.
    pub fn ban_of(&self, user: &str, client_id: &str, peer: IpAddr) -> Option<String> {
        self.inner.bans.of(user, client_id, peer)
    }

    /// Returns the ban of all clients with this address, as text for the log.
    pub fn ban_of_address(&self, peer: IpAddr) -> Option<String> {
        self.inner.bans.of_address(peer)
    }

    /// Returns the latest denials of this node.
    pub fn denials(&self) -> &Denials {
        &self.inner.denials
    }

    /// Returns whether a will that is due may still be published. A document that is no newer than the one that accepted it has no
    /// say: it may not have the user yet.
    pub fn allows_will(&self, author: &WillAuthor<'_>, will: &Will) -> bool {
        let Some(users) = self.inner.users.load_full().filter(|users| users.revision > author.revision) else {
            return true;
        };
        let user = users.get(author.username).filter(|user| user.may_take(author.client_id));
        user.is_some_and(|user| user.may_publish(author.client_id, &will.topic, will.qos, will.retain).is_allowed())
    }

    /// Returns the principal with the rights that are in force now, or `None` if the user no longer exists or may no longer
    /// use the client id. Whose rights have not changed stays the same principal. A user name that the document has got
    /// meanwhile belongs to another user, and so does one that another `MqttUser` has taken.
    pub fn refresh(&self, principal: &Arc<Principal>, client_id: &str) -> Option<Arc<Principal>> {
        let users = self.inner.users.load();
        let users = users.as_ref()?;
        let present = if !principal.is_in_document() {
            principal.with_present_rules(users).filter(|_| users.get(principal.name()).is_none())
        } else if principal.is_anonymous() {
            users.anonymous().filter(|_| self.inner.options.anonymous)
        } else {
            let present = users.get(principal.name());
            let same = present.filter(|present| present.entry().is_of_object(principal.entry().object()));
            same.map(|present| principal.with_rights_of(present))
        };
        present.filter(|principal| principal.may_take(client_id))
    }
}

impl Inner {
    fn look_at_mount(&self, loading: &mut Loading) {
        let current = *self.revision.borrow();
        if let Some(candidate) = loading.mount.look(&self.options.mount, current) {
            self.consider(loading, candidate, Keep::Yes);
        }
    }

    /// Puts the bans beside the document in force, and tells the connections. Each problem is logged once.
    fn look_at_bans(&self, loading: &mut Loading) {
        match self.bans.look(&self.options.mount, jiff::Timestamp::now()) {
            Ok(true) => self.revision.send_modify(|_| {}),
            Ok(false) => {}
            Err(problem) => {
                if loading.problems.insert(problem.clone()) {
                    warn!(%problem, "the bans in force stay");
                }
            }
        }
    }

    /// Enforces the document if its revision is higher than the enforced one and it compiles.
    fn consider(&self, loading: &mut Loading, candidate: Candidate, keep: Keep) {
        let current = *self.revision.borrow();
        if candidate.revision.is_some_and(|revision| revision <= current) {
            return;
        }
        let compiled = candidate.document.and_then(|document| {
            let users = Users::compile(&document, self.users.load().as_deref(), &self.options.observer)?;
            Ok((document, users))
        });
        match compiled {
            // The revision could not be read before the document was parsed.
            Ok((document, _)) if document.revision <= current => {}
            Ok((document, users)) => self.enforce(loading, &document, users, keep),
            Err(error) => self.reject(loading, candidate.revision, &error),
        }
    }

    /// Puts compiled rules in force, announces their revision and saves the document.
    fn enforce(&self, loading: &mut Loading, document: &Document, users: Users, keep: Keep) {
        let revision = document.revision;
        info!(
            revision = %display_revision(revision, &users.hash),
            users = users.len(), rules = users.rules, "access document enforced"
        );
        self.users.store(Some(Arc::new(users)));
        self.revision.send_replace(revision);
        loading.problems.clear();
        if self.rejected.load().as_ref().is_some_and(|rejected| rejected.0 <= revision) {
            self.note_rejected(None);
        }
        self.options.observer.enforced(revision);
        if keep == Keep::Yes
            && let Err(error) = candidate::write_copy(&self.options.data, document)
        {
            warn!(%error, "failed to save the access document to the data disk, it is enforced from memory");
        }
    }

    /// Records why a document was refused. Each problem is logged and counted once.
    fn reject(&self, loading: &mut Loading, revision: Option<u64>, error: &DocumentError) {
        let problem = error.to_string();
        if loading.problems.insert(problem.clone()) {
            warn!(revision = revision.unwrap_or(0), %error, "access document refused, the rules in force stay");
            self.options.observer.load_failed();
        }
        // The kubelet or the operator is still writing the other parts.
        let incomplete = matches!(error, DocumentError::Incomplete(_));
        if let Some(revision) = revision.filter(|_| !incomplete) {
            self.note_rejected(Some((revision, problem)));
        }
    }

    fn note_rejected(&self, rejected: Option<(u64, String)>) {
        let revision = rejected.as_ref().map_or(0, |(revision, _)| *revision);
        self.options.observer.rejected(revision);
        self.rejected.store(rejected.map(Arc::new));
    }
}
