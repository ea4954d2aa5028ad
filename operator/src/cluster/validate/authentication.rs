//! Parses and checks `spec.authentication`.

use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use covey_contract::config::{self, Dialect, Driver, SqlQuery};
use covey_contract::names;
use covey_crds::{HttpDialect, MqttClusterSpec, Sql, SqlDriver, format};
use http::Uri;

use super::Problems;

/// The database of users, and where its credentials are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatedSql {
    pub settings: config::Sql,
    /// Name of the Secret with the credentials.
    pub secret: String,
}

/// The issuer of tokens, and where its keys are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatedJwt {
    pub settings: config::Jwt,
    /// Name of the Secret with the keys, or with the authority of their URL.
    pub secret: Option<String>,
}

/// The HTTP service of users, and where its credentials are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatedHttp {
    pub settings: config::Http,
    /// Name of the Secret with the credentials.
    pub secret: Option<String>,
}

fn is_url(text: &str) -> bool {
    text.parse::<Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some())
}

pub(super) fn http(spec: &MqttClusterSpec, problems: &mut Problems) -> Option<ValidatedHttp> {
    let http = spec.authentication.http.as_ref()?;
    problems.expect(is_url(&http.url), "authentication.http.url must be a URL as in https://users.example/mqtt");
    problems.expect(
        http.secret_name.as_deref().is_none_or(format::is_object_name),
        "authentication.http.secretName must be the name of a Secret",
    );
    let dialect = match http.dialect {
        HttpDialect::Emqx5 => Dialect::Emqx5,
        HttpDialect::Emqx4 => Dialect::Emqx4,
    };
    if dialect == Dialect::Emqx4 {
        problems.expect(
            !http.groups.is_empty(),
            "authentication.http.dialect Emqx4 needs groups: its answers have no rules",
        );
        problems.expect(!http.superusers, "authentication.http.superusers needs the dialect Emqx5");
    }
    let (url, credentials, groups) = (http.url.clone(), names::PATH_HTTP.into(), http.groups.clone());
    let settings = config::Http { url, credentials, superusers: http.superusers, dialect, groups };
    Some(ValidatedHttp { settings, secret: http.secret_name.clone() })
}

pub(super) fn jwt(spec: &MqttClusterSpec, problems: &mut Problems) -> Option<ValidatedJwt> {
    let jwt = spec.authentication.jwt.as_ref()?;
    problems.expect(
        jwt.secret_name.as_deref().is_none_or(format::is_object_name),
        "authentication.jwt.secretName must be the name of a Secret",
    );
    problems
        .expect(jwt.secret_name.is_some() || jwt.jwks_url.is_some(), "authentication.jwt needs secretName or jwksUrl");
    problems.expect(
        jwt.jwks_url.as_deref().is_none_or(is_url),
        "authentication.jwt.jwksUrl must be a URL as in https://login.example/keys",
    );
    problems.expect(!jwt.issuer.is_empty(), "authentication.jwt.issuer must be the claim iss of the tokens");
    problems.expect(!jwt.audience.is_empty(), "authentication.jwt.audience must be in the claim aud of the tokens");
    let has_claims = !jwt.username_claim.is_empty() && jwt.client_id_claim.as_deref() != Some("");
    problems.expect(has_claims, "authentication.jwt.usernameClaim and clientIdClaim must be names of claims");
    problems
        .expect(jwt.groups_claim.as_deref() != Some(""), "authentication.jwt.groupsClaim must be the name of a claim");
    let settings = config::Jwt {
        keys: names::PATH_JWT.into(),
        jwks_url: jwt.jwks_url.clone(),
        issuer: jwt.issuer.clone(),
        audience: jwt.audience.clone(),
        username_claim: jwt.username_claim.clone(),
        client_id_claim: jwt.client_id_claim.clone(),
        groups_claim: jwt.groups_claim.clone(),
    };
    Some(ValidatedJwt { settings, secret: jwt.secret_name.clone() })
}

pub(super) fn sql(spec: &MqttClusterSpec, problems: &mut Problems) -> Option<ValidatedSql> {
    let sql = spec.authentication.sql.as_ref()?;
    let (driver, port) = match sql.driver {
        SqlDriver::MySQL => (Driver::MySQL, 3306),
        SqlDriver::PostgreSQL => (Driver::PostgreSQL, 5432),
    };
    check_names(sql, problems);
    let cache_ttl = problems.time("authentication.sql.cacheTtl", &sql.cache_ttl);
    problems.expect(
        (Duration::from_secs(5)..=Duration::from_hours(1)).contains(&cache_ttl),
        "authentication.sql.cacheTtl must be between 5s and 1h",
    );
    let user_query: Option<SqlQuery> = parsed("userQuery", &sql.user_query, problems);
    let acl_query: Option<SqlQuery> = parsed("aclQuery", &sql.acl_query, problems);
    let password_hash = parsed("passwordHash", &sql.password_hash, problems);
    let settings = config::Sql {
        driver,
        host: sql.host.clone(),
        port: sql.port.unwrap_or(port),
        database: sql.database.clone(),
        tls: sql.tls,
        user_query: user_query?,
        acl_query: acl_query?,
        password_hash: password_hash?,
        superusers: sql.superusers,
        cache_ttl,
    };
    Some(ValidatedSql { settings, secret: sql.secret_name.clone() })
}

fn check_names(sql: &Sql, problems: &mut Problems) {
    problems.expect(!sql.host.is_empty(), "authentication.sql.host must name the server");
    problems.expect(sql.port != Some(0), "authentication.sql.port must be between 1 and 65535");
    problems.expect(!sql.database.is_empty(), "authentication.sql.database must name the database");
    problems
        .expect(format::is_object_name(&sql.secret_name), "authentication.sql.secretName must be the name of a Secret");
}

fn parsed<T: FromStr<Err: Display>>(field: &str, text: &str, problems: &mut Problems) -> Option<T> {
    let parsed = text.parse::<T>();
    parsed.map_err(|problem| problems.0.push(format!("authentication.sql.{field} {problem}"))).ok()
}
