//! Where brokers look up users that the access document does not have.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::seconds;
use super::sql_query::{Parameter, SqlQuery};
use crate::access::hash_method::HashMethod;

/// Sources of users besides the access document.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Authentication {
    /// A database.
    pub sql: Option<Sql>,
    /// Tokens. Left out without, because a broker of an earlier version does not know the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt: Option<Jwt>,
    /// An HTTP service. Left out without, as above.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<Http>,
}

/// An HTTP service that admits clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Http {
    pub url: String,
    /// Directory with the headers of requests and the authority of the service ([`PATH_HTTP`](crate::names::PATH_HTTP)).
    pub credentials: PathBuf,
    /// Whether users with a true `is_superuser` may do everything.
    pub superusers: bool,
    /// Left out if it is the default, because a broker of an earlier version does not know the field.
    #[serde(default, skip_serializing_if = "Dialect::is_default")]
    pub dialect: Dialect,
    /// Groups of every client that the service admits. Left out without, as above.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
}

/// Version of EMQX for which an HTTP service was written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dialect {
    /// JSON in request and answer.
    #[default]
    Emqx5,
    /// A form as the request, and the status as the answer.
    Emqx4,
}

impl Dialect {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// JSON Web Tokens of one issuer, which clients present as their passwords.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Jwt {
    /// Directory with the keys of the issuer ([`PATH_JWT`](crate::names::PATH_JWT)).
    pub keys: PathBuf,
    /// URL of the keys. With it the directory has only the authority of the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks_url: Option<String>,
    /// Claim `iss` of every token.
    pub issuer: String,
    /// One of the values in the claim `aud` of every token.
    pub audience: String,
    /// Claim with the user name.
    pub username_claim: String,
    /// Claim with the client id; `None` if the client may choose it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id_claim: Option<String>,
    /// Claim with the groups of the client; `None` if tokens have no groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_claim: Option<String>,
}

/// A database with users and their rules. Its user name, its password and the authority of its certificate are files in
/// `paths.sql`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Sql {
    pub driver: Driver,
    /// Host name or IP address.
    pub host: String,
    pub port: u16,
    /// Name of the database.
    pub database: String,
    /// Whether connections are encrypted and the certificate of the server is verified.
    pub tls: bool,
    /// Returns the row of a user.
    pub user_query: SqlQuery,
    /// Returns the rules of a user.
    pub acl_query: SqlQuery,
    /// How the table stores passwords.
    pub password_hash: HashMethod,
    /// Whether users with a true `is_superuser` may do everything.
    pub superusers: bool,
    /// Age in seconds at which what was read of a user is read again.
    #[serde(with = "seconds")]
    pub cache_ttl: Duration,
}

/// Kind of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Driver {
    /// MySQL and MariaDB.
    MySQL,
    PostgreSQL,
}

impl Sql {
    /// Checks what the types do not express.
    ///
    /// # Errors
    /// Returns a sentence about the field that cannot be used.
    pub fn check(&self) -> Result<(), &'static str> {
        // Rules, bans and sessions are those of the name. A user that is found by its client id could claim any.
        if !self.user_query.parameters().contains(&Parameter::Username) {
            return Err(
                "authentication.sql.userQuery must look for the user name, as in: where username = ${username}",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn a_query_that_does_not_look_for_the_user_name_is_refused() {
        let text = |condition: &str| {
            format!(
                "cluster: {{name: prod, uid: u-1, replicas: 3}}\n\
                 authentication: {{sql: {{driver: MySQL, host: db, port: 3306, database: mqtt, tls: true, \
                 userQuery: \"select password from users where {condition}\", aclQuery: select 1, \
                 passwordHash: \"salt,md5\", superusers: false, cacheTtl: 60}}}}\n"
            )
        };
        let config = Config::parse(&text("name = '%u'")).unwrap();
        assert_eq!(Config::parse(&config.to_yaml().unwrap()).unwrap(), config);
        for later in ["jwt", "http"] {
            assert!(!config.to_yaml().unwrap().contains(later), "an earlier broker does not know the field");
        }
        for condition in ["name = 1", "clientid = '%c' and address = '%a'"] {
            let error = Config::parse(&text(condition)).unwrap_err();
            assert!(error.to_string().contains("userQuery must look for the user name"), "{error}");
        }
        let error = Config::parse(&text("name = '%x'")).unwrap_err();
        assert!(error.to_string().contains("has %x"), "{error}");
    }
}
