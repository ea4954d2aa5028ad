//! Users and rules in a database.
//!
//! A login costs two queries, unless the same client was read less than `cacheTtl` ago. While a client is connected, it is
//! read again each time after `cacheTtl`, so that a publish costs no query and a changed row is enforced.
//!
//! ```text
//!  CONNECT -> read a moment ago, and the password matched then? -- yes -------------------------> grant
//!                         | no                                                                      ^
//!                         '-> query of the user -> hash (shared workers) -> query of its rules -----'
//!  follow  -> connected clients whose time has come -> both queries -> grant changed or taken back
//! ```
//! Invariant: while the database does not answer, nobody new enters, and connected clients keep their rules.

mod cache;
mod rows;

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use covey_contract::access::{MAX_PASSWORD_BYTES, SharedUser, User};
use covey_contract::config::{Credentials, Sql as Settings};
use covey_mqtt::scheduler::urgent;
use covey_sql::{CONNECTIONS, Database, Error, Query, Table, Values};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::cache::{Answer, Cache, Key};
use self::rows::Found;
use super::emqx;
use super::hash::{Hash, Work};
use super::observer::{AuthMethod, Source, SourceResult};
use super::refusals::log_refusal;
use super::remote::{PROBE, RETRY, Remote};
use super::user_source::{Client, Refused, SourceContext, UserSource};
use super::users::{Principal, compile_rules};

/// Clients that are read again at a time. Logins need the other connections.
const RENEWALS: u32 = 4;
/// Time after which connections are told of changed rules, while more clients are read again.
const ANNOUNCE: Duration = Duration::from_secs(1);
/// No user has an empty name, and rows for "$all" are for every client.
const NO_USERS: [&str; 2] = ["", "$all"];

/// Users in a database.
pub(super) struct Sql {
    settings: Settings,
    database: Arc<Database>,
    user_query: Query,
    acl_query: Query,
    cache: Mutex<Cache>,
    /// What a wrong password costs, whatever the user: all functions of the hashes that were read.
    work: Mutex<Work>,
    remote: Remote,
    context: SourceContext,
}

impl Sql {
    /// Opens the database with the credentials in `folder`. Blocks on file I/O, and must be called in a runtime.
    pub(super) fn open(settings: &Settings, folder: &Path, context: SourceContext) -> Self {
        let database = Arc::new(Database::open(settings, folder));
        Self {
            user_query: database.query(&settings.user_query),
            acl_query: database.query(&settings.acl_query),
            database,
            cache: Mutex::default(),
            work: Mutex::new(Work::new(settings.password_hash.function())),
            remote: Remote::new(Source::Sql, CONNECTIONS as usize, context.clone()),
            context,
            settings: settings.clone(),
        }
    }

    async fn login(&self, client: Client<'_>) -> Result<Arc<Principal>, Refused> {
        if NO_USERS.contains(&client.username) {
            return Err(Refused::Unknown);
        }
        // It may be a token for the next source.
        if client.password.len() > MAX_PASSWORD_BYTES {
            return Err(Refused::Unknown);
        }
        let (begin, key, passwords) = (Instant::now(), Key::of(&client), &self.context.passwords);
        let fresh = self.cache.lock().fresh(&key, self.settings.cache_ttl);
        if let Some((hash, grant)) = fresh
            && passwords.cached(&client, &[&hash]).is_some()
        {
            self.context.observer.checked(AuthMethod::Cache, begin.elapsed());
            self.remote.note_cached_login(client.username);
            return Principal::granted(client.username, &grant, &self.context.observer).ok_or(Refused::Unknown);
        }
        // Bounds the queries for one address too.
        if passwords.is_limited(&client) {
            return Err(Refused::Limited);
        }
        let found = urgent(self.find_for_login(&client)).await?;
        let hashes: Vec<&Hash> = found.iter().filter_map(|found| found.hash.as_ref().ok()).collect();
        let work = self.work(&hashes);
        let compared = passwords.compare(&client, &hashes, &work).await;
        let Some(found) = &found else {
            // Nothing was compared that could match.
            return Err(compared.err().filter(|refused| *refused != Refused::Wrong).unwrap_or(Refused::Unknown));
        };
        if let Err(problem) = &found.hash {
            log_refusal!(client.username, problem = problem, "the password of a user in the database cannot be used");
        }
        compared?;
        let hash = found.hash.as_ref().map_err(|_| Refused::Wrong)?;
        let answer = urgent(self.rules_for_login(&key, hash, found.is_superuser)).await?;
        let (grant, is_changed) = self.cache.lock().put(&key, answer, self.settings.cache_ttl);
        if is_changed {
            self.context.announce();
        }
        let Some(grant) = grant else {
            log_refusal!(
                client.username,
                problem = "the cache is full",
                "no room for the rules of a user in the database"
            );
            return Err(Refused::Busy);
        };
        Principal::granted(client.username, &grant, &self.context.observer).ok_or(Refused::Unknown)
    }

    /// Makes the query and the work of a login with an unknown name: no user has an empty one.
    async fn refuse(&self, client: Client<'_>) {
        let unnamed = Client { username: "", ..client };
        if urgent(self.find_for_login(&unnamed)).await.is_ok() {
            self.context.passwords.compare(&unnamed, &[], &self.work(&[])).await.ok();
        }
    }

    /// Returns the work of a failure, which has the functions of these hashes from now on.
    fn work(&self, hashes: &[&Hash]) -> Work {
        let mut work = self.work.lock();
        work.raise(&Work::of(hashes.iter().copied()));
        work.clone()
    }

    /// Waits for a turn, and reads the user of a client that has proved nothing yet.
    async fn find_for_login(&self, client: &Client<'_>) -> Result<Option<Found>, Refused> {
        let (_turn, passwords) = (self.remote.turn().await?, &self.context.passwords);
        // Guesses that came at once have all passed the limit before the first of them failed.
        if passwords.is_limited(client) {
            return Err(Refused::Limited);
        }
        let found = self.find(&Key::of(client)).await;
        // A stranger can choose a name for which the query fails. The caller counts only clear refusals.
        if found.is_err() && !self.remote.is_down() {
            passwords.note_failure(client);
        }
        found
    }

    /// Waits for a turn, and reads the rules of a client whose password has matched.
    async fn rules_for_login(&self, client: &Key, hash: &Hash, is_superuser: bool) -> Result<Answer, Refused> {
        let _turn = self.remote.turn().await?;
        Ok(self.rules(client, hash.clone(), is_superuser).await?.1)
    }

    /// Reads the user of a client. `None` if there is none.
    async fn find(&self, client: &Key) -> Result<Option<Found>, Refused> {
        let table = self.ask(&self.user_query, client).await?;
        Ok(rows::user(&table, self.settings.password_hash, &client.username))
    }

    /// Reads the rules of a client whose user has this hash.
    async fn rules(&self, client: &Key, hash: Hash, is_superuser: bool) -> Result<(User, Answer), Refused> {
        let asked = Instant::now();
        let ruled = if is_superuser && self.settings.superusers {
            Ok(emqx::superuser(&client.username))
        } else {
            rows::ruled(&self.ask(&self.acl_query, client).await?, client)
        };
        let compiled = ruled.and_then(|user| compile_rules(&user).map(|rules| (user, Answer { hash, rules, asked })));
        compiled.map_err(|problem| {
            log_refusal!(client.username, problem = problem, "the rules of a user in the database cannot be used");
            Refused::Unavailable
        })
    }

    /// Makes a query for a client. The caller has a turn.
    async fn ask(&self, query: &Query, client: &Key) -> Result<Table, Refused> {
        let address = client.peer.to_string();
        let values = Values { username: &client.username, client_id: &client.client_id, address: &address };
        let answer = self.database.rows(query, values).await;
        self.remote.count(SourceResult::of(&answer));
        answer.map_err(|error| {
            if error.is_outage() {
                self.set_down(Some(&error));
            } else {
                // Only this client may have a name that the database cannot compare.
                log_refusal!(client.username, error = error, "failed to look up a user in the database");
            }
            Refused::Unavailable
        })
    }

    /// Notes whether the database answers, and reports changes.
    fn set_down(&self, error: Option<&Error>) {
        if !self.remote.set_down(error.is_some()) {
            return;
        }
        if let Some(error) = error {
            warn!(%error, "the database of users does not answer, new clients are refused");
        } else {
            info!("the database of users answers");
        }
    }

    /// Makes both queries for a client that does not exist. Both must succeed: a table that is missing refuses all clients too.
    async fn probe(&self) {
        let database = self.database.clone();
        // A panic leaves the credentials as they are.
        tokio::task::spawn_blocking(move || database.reload()).await.ok();
        // Logins use all connections, and would notice.
        let Some(_turn) = self.remote.probing_turn().await else { return };
        let address = IpAddr::from(Ipv4Addr::LOCALHOST).to_string();
        let nobody = Values { username: "", client_id: "", address: &address };
        for query in [&self.user_query, &self.acl_query] {
            match self.database.rows(query, nobody).await {
                // The empty names find all rows that have an empty text in place of NULL. No login asks for those.
                Ok(_) | Err(Error::TooLarge) => {}
                Err(error) => return self.set_down(Some(&error)),
            }
        }
        self.set_down(None);
    }

    /// Reads the connected clients again whose time has come.
    async fn renew_due(&self) {
        let due = self.cache.lock().due();
        if due.is_empty() {
            return;
        }
        // For all of them: otherwise each query would wait behind the logins, and a flood of those would delay every revocation.
        let _turns = self.remote.reserve(RENEWALS).await;
        let (mut is_changed, mut announced) = (false, Instant::now());
        for clients in due.chunks(RENEWALS as usize).take_while(|_| !self.remote.is_down()) {
            let changes = join_all(clients.iter().map(|client| self.renew(client))).await;
            is_changed |= changes.contains(&Ok(true));
            if is_changed && announced.elapsed() >= ANNOUNCE {
                self.context.announce();
                (is_changed, announced) = (false, Instant::now());
            }
        }
        if is_changed {
            self.context.announce();
        }
    }

    /// Reads a client again. Returns whether its rules have changed, or were taken back because the user is gone.
    async fn renew(&self, client: &Key) -> Result<bool, Refused> {
        let read = self.read(client).await.inspect_err(|_| self.cache.lock().postpone(client))?;
        let Some((_, answer)) = read else {
            self.cache.lock().revoke(client);
            return Ok(true);
        };
        Ok(self.cache.lock().put(client, answer, self.settings.cache_ttl).1)
    }

    /// Reads everything about a client. `None` if its user is gone or no longer has a password.
    async fn read(&self, client: &Key) -> Result<Option<(User, Answer)>, Refused> {
        let Some(Found { hash: Ok(hash), is_superuser }) = self.find(client).await? else { return Ok(None) };
        self.rules(client, hash, is_superuser).await.map(Some)
    }

    /// Watches the database, and keeps the rules of connected clients up to date.
    async fn keep_up(&self) {
        let mut probed: Option<Instant> = None;
        loop {
            if self.remote.is_down() || probed.is_none_or(|probed| probed.elapsed() >= PROBE) {
                self.probe().await;
                probed = Some(Instant::now());
            }
            if !self.remote.is_down() {
                self.renew_due().await;
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

impl UserSource for Sql {
    fn kind(&self) -> Credentials {
        Credentials::Sql
    }

    fn authenticate<'a>(&'a self, client: Client<'a>) -> BoxFuture<'a, Result<Arc<Principal>, Refused>> {
        Box::pin(self.login(client))
    }

    fn describe<'a>(&'a self, client: Client<'a>) -> BoxFuture<'a, Result<Option<SharedUser>, Refused>> {
        Box::pin(async move {
            if NO_USERS.contains(&client.username) {
                return Ok(None);
            }
            let _turn = self.remote.turn().await?;
            Ok(self.read(&Key::of(&client)).await?.map(|(user, _)| user.into()))
        })
    }

    fn reload<'a>(&'a self, client: Client<'a>) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(urgent(async move {
            let key = Key::of(&client);
            // Otherwise another source has admitted the client.
            if self.cache.lock().is_used(&key) {
                let _turn = self.remote.turn().await?;
                if self.renew(&key).await? {
                    self.context.announce();
                }
            }
            Ok(())
        }))
    }

    fn pretend<'a>(&'a self, client: Client<'a>) -> BoxFuture<'a, ()> {
        Box::pin(self.refuse(client))
    }

    fn follow(self: Arc<Self>, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            shutdown.run_until_cancelled(self.keep_up()).await;
        })
    }
}

#[cfg(test)]
mod tests;
