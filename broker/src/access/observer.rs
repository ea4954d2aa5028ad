//! Events of access control, for counting.

use std::fmt;
use std::time::Duration;

use covey_core::access::{Action, Decision};

/// Result of the authentication of a CONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AuthResult {
    /// The client was authenticated, or is anonymous and anonymous clients are allowed.
    Success,
    /// The user is unknown or the password is wrong.
    BadCredentials,
    /// The user may not use the client id.
    NotAuthorized,
    /// Too many password checks are queued.
    Busy,
    /// The address failed too often.
    RateLimit,
    /// There is no access document, or the source of the user does not answer.
    Unavailable,
}

/// Method by which credentials were checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AuthMethod {
    /// A success that was cached.
    Cache,
    /// HMAC-SHA-256, for generated passwords.
    HmacSha256,
    /// argon2id or the function of an imported hash, for passwords chosen by people.
    PasswordHash,
}

/// Another program that is asked about users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Source {
    /// The database.
    Sql,
    /// The HTTP service.
    Http,
    /// The issuer of tokens, which is asked for its keys.
    Jwks,
}

/// Result of a question to another program that has users, such as a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SourceResult {
    /// It was answered.
    Success,
    /// Too many queries waited.
    Busy,
    /// There was no answer in time, or an error.
    Error,
    /// The program is down, and a client was admitted by an earlier answer.
    Cached,
}

impl SourceResult {
    /// Returns the result of a question that did not have to wait too long.
    pub(super) fn of<T, E>(answer: &Result<T, E>) -> Self {
        if answer.is_ok() { Self::Success } else { Self::Error }
    }
}

/// Receives the events of access control, to count them. Methods may be called from any task and must not block.
pub trait Observer: fmt::Debug + Send + Sync + 'static {
    /// The credentials of a CONNECT were checked.
    fn authenticated(&self, result: AuthResult);

    /// A password was checked in this time, including the wait for a free worker.
    fn checked(&self, method: AuthMethod, duration: Duration);

    /// The rules decided on a publish or a filter.
    fn decided(&self, action: Action, decision: Decision);

    /// The document of this revision was put in force.
    fn enforced(&self, revision: u64);

    /// A document was refused for a reason that was not reported since the last enforced document.
    fn load_failed(&self);

    /// Another program was asked about a user.
    fn source_asked(&self, source: Source, result: SourceResult);

    /// One of these programs stopped answering, or answers again.
    fn source_down(&self, source: Source, is_down: bool);

    /// The last refused revision above the enforced one changed; 0 means none.
    fn rejected(&self, revision: u64);
}
